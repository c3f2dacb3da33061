//! State of one federation: a group of apps on one user's device that share a login and are logged out
//! together.

use crate::lifecycle::LifecycleState;
use crate::login::LoginCredentials;
use crate::record::{AppRecord, Authentication, FederationRecord, Identity};
use crate::token::{FederationId, Seed, TlsExporterValue, Token};
use std::collections::BTreeMap;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// A tunnel ID, assigned by the caller that runs the gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TunnelId(pub u64);

/// An app and its tunnel.
#[derive(Clone, Debug, Default)]
pub struct FederationApp {
    /// The state that is replicated to other nodes.
    pub replicated_record: AppRecord,
    /// The app's tunnel on this node, if any.
    pub tunnel: Option<AppTunnel>,
}

/// An app's tunnel on this node.
#[derive(Clone, Copy, Debug)]
pub struct AppTunnel {
    pub id: TunnelId,
    /// True once the client has received its addresses.
    pub is_up: bool,
}

/// A login shared by one or more apps on a device.
#[derive(Clone, Debug)]
pub struct Federation {
    pub user_and_device: Identity,
    pub state: LifecycleState,
    /// Apps, keyed by name.
    pub apps: BTreeMap<String, FederationApp>,
    /// Time of the last reported tunnel traffic.
    pub last_packet_at: Now,
    /// Time at which the federation became dormant (lost its last tunnel or went idle), or `None` if it is
    /// not dormant.
    pub(crate) dormant_since: Option<Now>,
    pub(crate) latest_auth: LocalAuthentication,
    /// The authentication before the latest, whose seed stays valid for apps that have not used the new one.
    pub(crate) previous_auth: Option<LocalAuthentication>,
    /// Sequence number of the latest change that must be replicated.
    pub(crate) replication_change_seq: u64,
}

/// A full authentication, with its time on this node's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalAuthentication {
    pub(crate) auth_number: u32,
    pub(crate) reconnect_seed: Option<Seed>,
    pub(crate) authenticated_at: Now,
    pub(crate) login_credentials: Option<LoginCredentials>,
    pub(crate) session_timeout_s: Option<u32>,
}

impl LocalAuthentication {
    fn to_record(self, now: Now) -> Authentication {
        let LocalAuthentication {
            auth_number,
            reconnect_seed,
            authenticated_at,
            login_credentials,
            session_timeout_s,
        } = self;
        Authentication {
            sequence_number: auth_number,
            seed: reconnect_seed,
            age_ms: now.ms_since(authenticated_at),
            login: login_credentials,
            radius_session_timeout_s: session_timeout_s,
        }
    }

    pub(crate) fn from_record(record: Authentication, now: Now) -> LocalAuthentication {
        let Authentication {
            sequence_number: auth_number,
            seed: reconnect_seed,
            age_ms,
            login: login_credentials,
            radius_session_timeout_s: session_timeout_s,
        } = record;
        LocalAuthentication {
            auth_number,
            reconnect_seed,
            authenticated_at: Now(now.0.saturating_sub(age_ms)),
            login_credentials,
            session_timeout_s,
        }
    }

    fn is_signer_of_token(self, token: &Token, exporter: &TlsExporterValue) -> bool {
        self.reconnect_seed.is_some_and(|seed| token.is_signed_with(&seed, exporter))
    }
}

impl Federation {
    /// Returns true if the policy still accepts the credentials of the last login.
    pub(crate) fn is_login_valid(&self, settings: &GatewaySettings) -> bool {
        self.latest_auth.login_credentials.is_some_and(|login| {
            login.is_still_valid(&self.user_and_device.user, &self.user_and_device.auth_group, settings)
        })
    }

    /// Returns the time at which the login expires, regardless of activity, or `None` if it never expires
    /// (B6).
    pub fn login_expires_at(&self, group: &AuthGroup) -> Option<Now> {
        let group_limit_s = (group.max_duration_minutes > 0).then_some(group.max_duration_minutes * 60);
        let limit_s = group_limit_s.into_iter().chain(self.latest_auth.session_timeout_s).min()?;
        Some(Now(self.latest_auth.authenticated_at.0 + u64::from(limit_s) * 1_000))
    }

    /// Returns the time at which the dormant timeout destroys the federation, or `None` if the federation is
    /// not dormant (B6).
    pub fn dormant_expires_at(&self, group: &AuthGroup) -> Option<Now> {
        self.dormant_since.map(|since| Now(since.0 + u64::from(group.dormant_timeout_s) * 1_000))
    }

    /// Verifies an app's reconnect token, and returns the number of the authentication whose seed signed it
    /// (B7).
    ///
    /// The latest seed is always accepted. The previous seed is accepted only if the app has not used the
    /// latest one yet, and only within the dormant timeout after the latest authentication.
    pub(crate) fn verify_token(
        &self,
        app: &AppRecord,
        token: &Token,
        exporter: &TlsExporterValue,
        group: &AuthGroup,
        now: Now,
    ) -> Option<u32> {
        let accepts_previous_seed = app.seed_auth_number < self.latest_auth.auth_number
            && now.ms_since(self.latest_auth.authenticated_at) < u64::from(group.dormant_timeout_s) * 1_000;
        let candidates =
            std::iter::once(self.latest_auth).chain(self.previous_auth.filter(|_| accepts_previous_seed));
        candidates
            .into_iter()
            .find(|auth| auth.is_signer_of_token(token, exporter))
            .map(|auth| auth.auth_number)
    }

    /// Returns the federation's tunnels on this node.
    pub fn local_tunnel_ids(&self) -> impl Iterator<Item = TunnelId> {
        self.apps.values().filter_map(|app| app.tunnel.map(|tunnel| tunnel.id))
    }

    pub(crate) fn has_tunnel(&self) -> bool {
        self.local_tunnel_ids().next().is_some()
    }

    pub(crate) fn to_record(&self, id: FederationId, now: Now) -> FederationRecord {
        let apps = self.apps.iter().map(|(name, app)| (name.clone(), app.replicated_record.clone()));
        FederationRecord {
            id,
            identity: Some(self.user_and_device.clone()),
            latest_auth: self.latest_auth.to_record(now),
            previous_auth: self.previous_auth.map(|previous_auth| previous_auth.to_record(now)),
            dormant_for_ms: self.dormant_since.map(|since| now.ms_since(since)),
            apps: apps.collect(),
        }
    }
}
