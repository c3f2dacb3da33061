//! Admission of clients, by full authentication or by reconnect token.

use super::{APPS_PER_FEDERATION_MAX, FEDERATIONS_MAX, FederationTable, federation_lookup_key};
use crate::federation::{AppTunnel, Federation, LocalAuthentication, TunnelId};
use crate::lifecycle::{LifecycleEvent, LifecycleState};
use crate::login::{LoginCredentials, RadiusGrant};
use crate::record::{AppRecord, Identity};
use crate::token::{FederationId, Seed, TlsExporterValue, Token};
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use strum::VariantArray;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// Random values that the caller generates for one admission.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRandomValues {
    /// The ID to use if a new federation (shared login) is created.
    pub new_federation_id: FederationId,
    /// The reconnect seed for the new authentication.
    pub reconnect_seed: Seed,
}

/// A tunnel request from a client that has valid credentials or presents a token.
#[derive(Clone, Debug)]
pub struct AdmissionRequest {
    /// The app name, or an empty string if the client sent none.
    pub app_name: String,
    /// True if the client requests a full tunnel.
    pub is_full_tunnel: bool,
    /// True if the tunnel can carry 1280-byte packets, as IPv6 requires (RFC 8200 section 5).
    pub supports_ipv6: bool,
    /// True if the client supports reconnect seeds.
    pub supports_reconnect_seed: bool,
    pub tunnel_id: TunnelId,
    /// Attributes that a RADIUS server granted for this login.
    pub radius_grant: RadiusGrant,
}

/// The result of a successful admission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AdmittedClient {
    pub federation: FederationId,
    /// The assigned IPv4 and IPv6 addresses, in that order.
    pub assigned_ipv4_and_ipv6: [Option<IpAddr>; 2],
    /// The reconnect seed to send to the client.
    pub reconnect_seed: Option<Seed>,
    /// An earlier tunnel of the same app, which the caller must close.
    pub replaced_tunnel: Option<TunnelId>,
    /// Tunnels of the other apps that share this login. The caller must send them the new reconnect seed.
    pub tunnels_needing_reconnect_seed: Vec<TunnelId>,
}

/// The reason why a client with valid credentials gets no tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AdmissionError {
    /// A policy change removed the authentication group during the login.
    #[error("the user's authentication group is no longer in the policy")]
    GroupRemoved,
    /// A policy change invalidated the credentials during the login.
    #[error("the policy changed during the login, and no longer accepts these credentials")]
    CredentialsRevoked,
    /// The group's address pools are exhausted.
    #[error("the authentication group's address pool is exhausted")]
    NoAddress,
    /// [`FEDERATIONS_MAX`] or [`APPS_PER_FEDERATION_MAX`] has been reached.
    #[error(
        "too many VPN clients are logged in. The gateway allows {FEDERATIONS_MAX} logins, with up to \
         {APPS_PER_FEDERATION_MAX} tunnels each"
    )]
    LimitReached,
}

/// The reason why a reconnect token was rejected (B7). It is not disclosed to the client.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TokenRefusal {
    /// The token is malformed or names a different app than the request, or its federation (shared login),
    /// app or authentication group does not exist.
    Unknown,
    /// The token was not signed for this connection with a seed that is still accepted.
    #[strum(serialize = "forged")]
    BadSignature,
    /// This token or a later one has already been used.
    #[strum(serialize = "used")]
    Replayed,
    /// The last full authentication has expired.
    Expired,
    /// The policy no longer accepts the credentials of the original login.
    #[strum(serialize = "withdrawn")]
    CredentialsRevoked,
    /// Reconnect tokens are disabled for the authentication group, or the tunnel request would also be
    /// refused with credentials.
    #[strum(serialize = "off")]
    Disabled,
    /// The group has no free address.
    NoAddress,
}

impl TokenRefusal {
    pub const ALL: [TokenRefusal; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

impl FederationTable {
    /// Admits a client after a full authentication (B2, B3). The client joins a matching federation (shared
    /// login) if one exists, and otherwise gets a new one.
    ///
    /// # Errors
    /// Fails if a limit has been reached, no address is free, or the policy no longer accepts the login.
    pub fn admit_by_login(
        &mut self,
        user_and_device: Identity,
        login: LoginCredentials,
        request: &AdmissionRequest,
        settings: &GatewaySettings,
        random: AdmissionRandomValues,
        now: Now,
    ) -> Result<AdmittedClient, AdmissionError> {
        let group = settings.auth_group(&user_and_device.auth_group).ok_or(AdmissionError::GroupRemoved)?;
        // The policy may have changed while the credentials were being verified.
        if !login.is_still_valid(&user_and_device.user, &user_and_device.auth_group, settings) {
            return Err(AdmissionError::CredentialsRevoked);
        }
        let id =
            self.find_by_identity(&user_and_device, &request.app_name).unwrap_or(random.new_federation_id);
        let is_at_limit = match self.by_id.get(&id) {
            None => self.by_id.len() >= FEDERATIONS_MAX,
            Some(it) => it.apps.len() >= APPS_PER_FEDERATION_MAX && !it.apps.contains_key(&request.app_name),
        };
        if is_at_limit {
            return Err(AdmissionError::LimitReached);
        }
        let assigned_ipv4_and_ipv6 = self
            .assign_addresses(id, request, &user_and_device.user, settings, group, now)
            .ok_or(AdmissionError::NoAddress)?;
        // Even if this client cannot use a seed, another app may find the federation by name and need one.
        let needs_seed = request.supports_reconnect_seed
            || federation_lookup_key(&user_and_device, &request.app_name).is_some();
        let reconnect_seed = (group.reconnect_enable && needs_seed).then_some(random.reconnect_seed);
        let federation = self.by_id.entry(id).or_insert_with(|| Federation {
            user_and_device,
            state: LifecycleState::ShortLived,
            apps: BTreeMap::new(),
            last_packet_at: now,
            dormant_since: None,
            latest_auth: LocalAuthentication {
                auth_number: 0,
                reconnect_seed: None,
                authenticated_at: now,
                login_credentials: None,
                session_timeout_s: None,
            },
            previous_auth: None,
            replication_change_seq: 0,
        });
        let auth_number = federation.latest_auth.auth_number + 1;
        federation.previous_auth = (federation.latest_auth.auth_number > 0).then_some(federation.latest_auth);
        federation.latest_auth = LocalAuthentication {
            auth_number,
            reconnect_seed,
            authenticated_at: now,
            login_credentials: Some(login),
            session_timeout_s: request.radius_grant.session_timeout_s,
        };
        let others =
            federation.apps.iter().filter(|(name, _)| **name != request.app_name && reconnect_seed.is_some());
        let tunnels_to_reseed =
            others.filter_map(|(_, app)| app.tunnel.filter(|tunnel| tunnel.is_up)).map(|tunnel| tunnel.id);
        let tunnels_needing_reconnect_seed = tunnels_to_reseed.collect();
        let app = federation.apps.entry(request.app_name.clone()).or_default();
        app.replicated_record = AppRecord {
            addresses: assigned_ipv4_and_ipv6,
            is_full_tunnel: request.is_full_tunnel,
            highest_token_counter: 0,
            seed_auth_number: auth_number,
        };
        let replaced_tunnel = self.attach_tunnel(id, request);
        self.add_to_identity_index(id);
        Ok(AdmittedClient {
            federation: id,
            assigned_ipv4_and_ipv6,
            reconnect_seed,
            replaced_tunnel,
            tunnels_needing_reconnect_seed,
        })
    }

    /// Admits an app that presents a reconnect token (B7). This does not extend the lifetime of the login.
    ///
    /// # Errors
    /// The rejection reason is for counters only, and must not be sent to the client.
    pub fn admit_by_token(
        &mut self,
        token: &Token,
        exporter: &TlsExporterValue,
        request: &AdmissionRequest,
        settings: &GatewaySettings,
        now: Now,
    ) -> Result<AdmittedClient, TokenRefusal> {
        let id = token.federation_id;
        let federation = self.by_id.get(&id).ok_or(TokenRefusal::Unknown)?;
        let group =
            settings.auth_group(&federation.user_and_device.auth_group).ok_or(TokenRefusal::Unknown)?;
        if token.app != request.app_name {
            return Err(TokenRefusal::Unknown);
        }
        let app = match federation.apps.get(&token.app) {
            Some(app) => app.replicated_record.clone(),
            // The apps of a named federation share one login, so a new app may join with a token.
            None if federation.user_and_device.federation_header.is_some()
                && federation.apps.len() < APPS_PER_FEDERATION_MAX =>
            {
                AppRecord::default()
            }
            None => return Err(TokenRefusal::Unknown),
        };
        if !group.reconnect_enable {
            return Err(TokenRefusal::Disabled);
        }
        if federation.login_expires_at(group).is_some_and(|deadline| now >= deadline) {
            return Err(TokenRefusal::Expired);
        }
        if !federation.is_login_valid(settings) {
            return Err(TokenRefusal::CredentialsRevoked);
        }
        let seed_auth_number =
            federation.verify_token(&app, token, exporter, group, now).ok_or(TokenRefusal::BadSignature)?;
        // Each seed has its own counter sequence.
        if (seed_auth_number, token.replay_counter) <= (app.seed_auth_number, app.highest_token_counter) {
            return Err(TokenRefusal::Replayed);
        }
        let (reconnect_seed, user) =
            (federation.latest_auth.reconnect_seed, federation.user_and_device.user.clone());
        let assigned_ipv4_and_ipv6 =
            self.assign_addresses(id, request, &user, settings, group, now).ok_or(TokenRefusal::NoAddress)?;
        if let Some(federation) = self.by_id.get_mut(&id) {
            federation.apps.entry(token.app.clone()).or_default().replicated_record = AppRecord {
                addresses: assigned_ipv4_and_ipv6,
                is_full_tunnel: request.is_full_tunnel,
                highest_token_counter: token.replay_counter,
                seed_auth_number,
            };
        }
        let replaced_tunnel = self.attach_tunnel(id, request);
        Ok(AdmittedClient {
            federation: id,
            assigned_ipv4_and_ipv6,
            reconnect_seed,
            replaced_tunnel,
            tunnels_needing_reconnect_seed: Vec::new(),
        })
    }

    /// Assigns the app an address of each family for which its group has a pool. IPv6 also requires
    /// `request.supports_ipv6`. Returns `None` if no address of either family is available.
    ///
    /// Only addresses inside the pools are used, in this order of preference: the user's reserved address,
    /// the address granted by RADIUS, the app's previous address, and any free address. If the pools are
    /// exhausted, a dormant federation may be ended to free an address.
    fn assign_addresses(
        &mut self,
        id: FederationId,
        request: &AdmissionRequest,
        user: &str,
        settings: &GatewaySettings,
        group: &AuthGroup,
        now: Now,
    ) -> Option<[Option<IpAddr>; 2]> {
        let owner = (id, request.app_name.clone());
        let previous = self
            .by_id
            .get(&id)
            .and_then(|it| it.apps.get(&request.app_name))
            .map(|app| app.replicated_record.addresses);
        let user_addresses = settings
            .find_user_with_auth_group(user)
            .map(|(user, _)| user.fixed_addresses)
            .unwrap_or_default();
        let reserved = settings.users_by_reserved_address();
        let is_allowed = |ip: &IpAddr| reserved.get(ip).is_none_or(|owner| *owner == user);
        let mut found = [None; 2];
        for (family, found) in found.iter_mut().enumerate() {
            let pools = group.pool.iter().filter(|pool| pool.addr().is_ipv6() == (family == 1));
            let pools: Vec<_> = pools.copied().collect();
            let previous_address = previous.and_then(|previous| previous[family]);
            if pools.is_empty() || (family == 1 && !request.supports_ipv6) {
                continue;
            }
            let preferred = user_addresses[family]
                .into_iter()
                .chain(request.radius_grant.framed_address.map(IpAddr::V4))
                .chain(previous_address);
            let mut candidates =
                preferred.filter(|ip| pools.iter().any(|pool| pool.contains(ip)) && is_allowed(ip));
            *found = candidates.find(|ip| self.address_allocator.allocate_specific(*ip, &owner));
            if found.is_none() {
                *found = self.address_allocator.allocate(&pools, &owner, is_allowed);
            }
            if found.is_none() && self.evict_dormant_to_free_address(&pools, id, now) {
                *found = self.address_allocator.allocate(&pools, &owner, is_allowed);
            }
            if *found != previous_address {
                previous_address.inspect(|ip| self.address_allocator.free(*ip, &owner));
            }
        }
        found.iter().any(Option::is_some).then_some(found)
    }

    /// Frees an address in `pools` by ending the longest-dormant federation, other than `except`, that has
    /// such an address and no tunnel. Returns false if there is no such federation.
    fn evict_dormant_to_free_address(&mut self, pools: &[IpNet], except: FederationId, now: Now) -> bool {
        let has_pool_address = |it: &Federation| {
            let mut addresses = it.apps.values().flat_map(|app| app.replicated_record.addresses).flatten();
            addresses.any(|ip| pools.iter().any(|pool| pool.contains(&ip)))
        };
        let idle =
            self.by_id.iter().filter(|(id, it)| **id != except && !it.has_tunnel() && has_pool_address(it));
        let idle = idle.filter_map(|(id, it)| Some((it.dormant_since?, *id))).min();
        idle.inspect(|(_, id)| drop(self.apply_lifecycle_event(*id, LifecycleEvent::Cleared, now))).is_some()
    }

    /// Attaches the new tunnel to its app, and returns the app's previous tunnel.
    fn attach_tunnel(&mut self, id: FederationId, request: &AdmissionRequest) -> Option<TunnelId> {
        let app = self.by_id.get_mut(&id)?.apps.get_mut(&request.app_name)?;
        let previous: Option<TunnelId> =
            app.tunnel.replace(AppTunnel { id: request.tunnel_id, is_up: false }).map(|tunnel| tunnel.id);
        self.federation_and_app_by_tunnel.insert(request.tunnel_id, (id, request.app_name.clone()));
        previous.inspect(|tunnel| drop(self.federation_and_app_by_tunnel.remove(tunnel)));
        self.mark_changed(id);
        previous
    }
}
