//! State of one federation: a group of apps on one user's device that share a login and are logged out
//! together.

use crate::login::Login;
use crate::record::{AppRecord, Authentication, FederationRecord, Identity};
use crate::stage::Stage;
use crate::token::{Exporter, FederationId, Seed, Token};
use std::collections::BTreeMap;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// A tunnel ID, assigned by the caller that runs the gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TunnelId(pub u64);

/// An app and its tunnel.
#[derive(Clone, Debug, Default)]
pub struct App {
    /// The state that is replicated to other nodes.
    pub record: AppRecord,
    /// The app's tunnel on this node, if any, and whether that tunnel is up.
    pub tunnel: Option<(TunnelId, bool)>,
}

/// A login shared by one or more apps on a device.
#[derive(Clone, Debug)]
pub struct Federation {
    pub identity: Identity,
    /// Lifecycle state.
    pub stage: Stage,
    /// Apps, keyed by name.
    pub apps: BTreeMap<String, App>,
    /// Time of the last reported tunnel traffic.
    pub last_packet: Now,
    /// Time at which the federation became dormant (lost its last tunnel or went idle), or `None` if it is
    /// not dormant.
    pub(crate) dormant_since: Option<Now>,
    pub(crate) last: Moment,
    pub(crate) before: Option<Moment>,
    /// Sequence number of the latest change that must be replicated.
    pub(crate) change: u64,
}

/// A full authentication, with its time on this node's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) number: u32,
    pub(crate) seed: Option<Seed>,
    pub(crate) at: Now,
    pub(crate) login: Option<Login>,
    pub(crate) timeout_s: Option<u32>,
}

impl Moment {
    fn record(self, now: Now) -> Authentication {
        let Moment { number, seed, at, login, timeout_s } = self;
        Authentication { number, seed, age_ms: now.since(at), login, timeout_s }
    }

    pub(crate) fn read(record: Authentication, now: Now) -> Moment {
        let Authentication { number, seed, age_ms, login, timeout_s } = record;
        Moment { number, seed, at: Now(now.0.saturating_sub(age_ms)), login, timeout_s }
    }

    fn signed(self, token: &Token, exporter: &Exporter) -> bool {
        self.seed.is_some_and(|seed| token.is_signed(&seed, exporter))
    }
}

impl Federation {
    /// Returns true if the policy still accepts the credentials of the last login.
    pub(crate) fn may_stay(&self, settings: &GatewaySettings) -> bool {
        Login::still_holds(self.last.login, (&self.identity.user, &self.identity.group), settings)
    }

    /// Returns the time at which the login expires, regardless of activity, or `None` if it never expires
    /// (B6).
    pub fn ends_at(&self, group: &AuthGroup) -> Option<Now> {
        let by_group_s = (group.max_duration_min > 0).then_some(group.max_duration_min * 60);
        let limit_s = by_group_s.into_iter().chain(self.last.timeout_s).min()?;
        Some(Now(self.last.at.0 + u64::from(limit_s) * 1_000))
    }

    /// Returns the time at which the dormant timeout destroys the federation, or `None` if the federation is
    /// not dormant (B6).
    pub fn destroyed_at(&self, group: &AuthGroup) -> Option<Now> {
        self.dormant_since.map(|since| Now(since.0 + u64::from(group.dormant_timeout_s) * 1_000))
    }

    /// Verifies an app's reconnect token, and returns the number of the authentication whose seed signed it
    /// (B7).
    ///
    /// The latest seed is always accepted. The previous seed is accepted only if the app has not used the
    /// latest one yet, and only within the dormant timeout after the latest authentication.
    pub(crate) fn signed_by(
        &self,
        app: &AppRecord,
        token: &Token,
        exporter: &Exporter,
        group: &AuthGroup,
        now: Now,
    ) -> Option<u32> {
        let earlier_holds = app.seed_of < self.last.number
            && now.since(self.last.at) < u64::from(group.dormant_timeout_s) * 1_000;
        let seeds = std::iter::once(self.last).chain(self.before.filter(|_| earlier_holds));
        seeds.into_iter().find(|moment| moment.signed(token, exporter)).map(|moment| moment.number)
    }

    /// Returns the federation's tunnels on this node.
    pub fn tunnels(&self) -> impl Iterator<Item = TunnelId> {
        self.apps.values().filter_map(|app| app.tunnel.map(|(tunnel, _)| tunnel))
    }

    pub(crate) fn has_tunnel(&self) -> bool {
        self.tunnels().next().is_some()
    }

    pub(crate) fn record(&self, id: FederationId, now: Now) -> FederationRecord {
        let apps = self.apps.iter().map(|(name, app)| (name.clone(), app.record.clone()));
        FederationRecord {
            id,
            identity: Some(self.identity.clone()),
            last: self.last.record(now),
            before: self.before.map(|before| before.record(now)),
            dormant_ms: self.dormant_since.map(|since| now.since(since)),
            apps: apps.collect(),
        }
    }
}
