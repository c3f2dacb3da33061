//! The gateway's table of federations (logins that several apps on a device can share): admission, address
//! assignment and expiry (B3 to B9).
//!
//! The active node of the gateway's redundancy group modifies the federations. The other nodes keep replicas
//! so that they can take over.

mod admit;
mod replication;
#[cfg(test)]
mod tests;

pub use admit::{AdmissionError, AdmissionRandomValues, AdmissionRequest, AdmittedClient, TokenRefusal};

use crate::federation::{AppTunnel, Federation, FederationApp, TunnelId};
use crate::gauge::FederationLifecycleGauges;
use crate::lifecycle::{LifecycleEvent, LifecycleState};
use crate::pool::AddressAllocator;
use crate::record::Identity;
use crate::token::FederationId;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// Maximum number of federations (shared logins), including replicas from other nodes.
pub const FEDERATIONS_MAX: usize = 100_000;
/// Maximum number of apps per federation.
pub const APPS_PER_FEDERATION_MAX: usize = 64;
/// Minimum lifetime of a tombstone, which prevents other nodes from resurrecting an ended federation. This is
/// longer than the maximum `dormant_timeout` of seven days.
const TOMBSTONE_LIFETIME_MS_MIN: u64 = 8 * 24 * 3_600_000;

/// Maximum number of tombstones. Above this limit, at least the older half is discarded.
const MAX_TOMBSTONES: usize = 200_000;

/// Tombstone of an ended federation.
#[derive(Clone, Copy, Debug)]
struct Tombstone {
    ended_at: Now,
    /// Number of the federation's last authentication.
    last_auth_number: u32,
    replication_change_seq: u64,
}

/// The table of all federations (logins) of a gateway.
///
/// Admit a client with [`FederationTable::admit_by_login`] or [`FederationTable::admit_by_token`], and report
/// the state of its tunnel with [`FederationTable::mark_tunnel_up`], [`FederationTable::record_traffic`] and
/// [`FederationTable::remove_closed_tunnel`]. Call [`FederationTable::apply_timeouts`] about once a second, and
/// [`FederationTable::apply_settings`] when the policy changes. Replicate with
/// [`FederationTable::changes_after`] and [`FederationTable::merge_record`].
#[derive(Debug, Default)]
pub struct FederationTable {
    by_id: BTreeMap<FederationId, Federation>,
    tombstones: BTreeMap<FederationId, Tombstone>,
    /// Index for finding the federation of an app that logs in with credentials. `federation_lookup_key` computes the
    /// key.
    federation_by_identity_and_app: BTreeMap<(Identity, String), FederationId>,
    federation_and_app_by_tunnel: BTreeMap<TunnelId, (FederationId, String)>,
    address_allocator: AddressAllocator<(FederationId, String)>,
    gauges: FederationLifecycleGauges,
    latest_change_seq: u64,
    /// True if this node is the gateway's active node.
    is_active_node: bool,
}

/// Returns how long tombstones are kept. A tombstone must outlast the longest login, because a partitioned
/// node keeps its replica until the login expires. If logins never expire, only `MAX_TOMBSTONES` applies.
fn tombstone_lifetime_ms(settings: &GatewaySettings) -> u64 {
    let login_lifetime_ms: fn(&AuthGroup) -> u64 = |group| match group.max_duration_minutes {
        0 => u64::MAX,
        minutes => u64::from(minutes) * 60_000,
    };
    settings.auth_groups.iter().map(login_lifetime_ms).fold(TOMBSTONE_LIFETIME_MS_MIN, u64::max)
}

/// Returns the key by which an app finds its federation in `federation_by_identity_and_app`.
///
/// Returns `None` if the client sent neither a device name nor a federation name. Such a client always gets a
/// new federation, because it cannot be distinguished from the user's other devices. Without a federation
/// name, the key includes the app name, so that apps do not share a login (B3).
fn federation_lookup_key(identity: &Identity, app: &str) -> Option<(Identity, String)> {
    let app_key = if identity.federation_header.is_some() { String::new() } else { app.to_owned() };
    (identity.device.is_some() || identity.federation_header.is_some()).then(|| (identity.clone(), app_key))
}

impl FederationTable {
    fn find_by_identity(&self, identity: &Identity, app: &str) -> Option<FederationId> {
        self.federation_by_identity_and_app.get(&federation_lookup_key(identity, app)?).copied()
    }

    fn add_to_identity_index(&mut self, id: FederationId) {
        let Some(federation) = self.by_id.get(&id) else { return };
        let app = federation.apps.keys().next().map_or("", String::as_str);
        if let Some(key) = federation_lookup_key(&federation.user_and_device, app) {
            self.federation_by_identity_and_app.insert(key, id);
        }
    }

    /// Marks a tunnel as up. Call this when the client has received its addresses.
    pub fn mark_tunnel_up(&mut self, tunnel: TunnelId, now: Now) {
        let Some((id, name)) = self.federation_and_app_by_tunnel.get(&tunnel).cloned() else { return };
        let Some(federation) = self.by_id.get_mut(&id) else { return };
        federation.last_packet_at = now;
        if let Some(app) = federation.apps.get_mut(&name) {
            app.tunnel = Some(AppTunnel { id: tunnel, is_up: true });
        }
        self.apply_lifecycle_event(id, LifecycleEvent::TunnelUp, now);
    }

    /// Removes a closed tunnel (B5). If it was the last one, the federation becomes dormant or ends.
    pub fn remove_closed_tunnel(&mut self, tunnel: TunnelId, now: Now) {
        let Some((id, name)) = self.federation_and_app_by_tunnel.remove(&tunnel) else { return };
        let Some(federation) = self.by_id.get_mut(&id) else { return };
        if let Some(app) = federation.apps.get_mut(&name) {
            app.tunnel = None;
        }
        if !federation.has_tunnel() {
            // A federation with neither a lookup key nor a seed can never be resumed, so end it now.
            let is_resumable = federation_lookup_key(&federation.user_and_device, &name).is_some()
                || federation.latest_auth.reconnect_seed.is_some();
            self.apply_lifecycle_event(
                id,
                if is_resumable { LifecycleEvent::LastTunnelClosed } else { LifecycleEvent::Cleared },
                now,
            );
        }
    }

    /// Records that a tunnel carried traffic at time `at`.
    pub fn record_traffic(&mut self, tunnel: TunnelId, at: Now) {
        let Some(id) = self.federation_and_app_by_tunnel.get(&tunnel).map(|(id, _)| *id) else { return };
        let Some(federation) = self.by_id.get_mut(&id).filter(|it| at > it.last_packet_at) else { return };
        federation.last_packet_at = at;
        self.apply_lifecycle_event(id, LifecycleEvent::Traffic, at);
    }

    /// Applies timeouts, and returns the tunnels that the caller must close. Call this about once a second.
    pub fn apply_timeouts(&mut self, settings: &GatewaySettings, now: Now) -> Vec<TunnelId> {
        let lifetime_ms: u64 = tombstone_lifetime_ms(settings);
        self.tombstones.retain(|_, it| now.ms_since(it.ended_at) < lifetime_ms);
        if !self.is_active_node {
            self.expire_replicas(settings, now);
            return Vec::new();
        }
        let due_event = |it: &Federation| {
            let group = settings.auth_group(&it.user_and_device.auth_group)?;
            let inactivity_ms = u64::from(group.inactivity_timeout_s) * 1_000;
            if it.login_expires_at(group).is_some_and(|deadline| now >= deadline) {
                Some(LifecycleEvent::LoginExpired)
            } else if it.dormant_expires_at(group).is_some_and(|deadline| now >= deadline) {
                Some(LifecycleEvent::DormantTimeout)
            } else {
                let is_inactive = inactivity_ms > 0 && now.ms_since(it.last_packet_at) >= inactivity_ms;
                (it.state == LifecycleState::Cached && is_inactive)
                    .then_some(LifecycleEvent::InactivityTimeout)
            }
        };
        let events: Vec<_> = self.by_id.iter().filter_map(|(id, it)| Some((*id, due_event(it)?))).collect();
        events.into_iter().flat_map(|(id, event)| self.apply_lifecycle_event(id, event, now)).collect()
    }

    /// Immediately ends the federations for which `matches` returns true (B9). Returns the tunnels to close
    /// and the number of federations ended.
    pub fn end_matching_federations(
        &mut self,
        matches: impl Fn(&FederationId, &Federation) -> bool,
        now: Now,
    ) -> (Vec<TunnelId>, usize) {
        let ids: Vec<_> = self.by_id.iter().filter(|(id, it)| matches(id, it)).map(|(id, _)| *id).collect();
        let count = ids.len();
        (
            ids.into_iter()
                .flat_map(|id| self.apply_lifecycle_event(id, LifecycleEvent::Cleared, now))
                .collect(),
            count,
        )
    }

    /// Applies new settings, and returns the tunnels that the caller must close.
    ///
    /// On the active node, ends the federations whose credentials the settings no longer accept. An app whose
    /// addresses or tunnel parameters are no longer valid loses only its tunnel, and must reconnect to get
    /// new ones.
    pub fn apply_settings(
        &mut self,
        settings: &GatewaySettings,
        previous: Option<&GatewaySettings>,
        now: Now,
    ) -> Vec<TunnelId> {
        let is_revoked = |it: &Federation| !it.is_login_valid(settings);
        // Only the active node ends federations, because another node may briefly have an older policy.
        let is_active = self.is_active_node;
        let (mut to_close, _) = self.end_matching_federations(|_, it| is_active && is_revoked(it), now);
        let has_group_changed = |group: &AuthGroup| {
            let previous = previous.and_then(|previous| previous.auth_group(&group.name));
            previous.is_some_and(|it| {
                (&it.app_tunnel_destinations, &it.dns_servers, &it.search_domains)
                    != (&group.app_tunnel_destinations, &group.dns_servers, &group.search_domains)
            })
        };
        let reserved = settings.users_by_reserved_address();
        for federation in self.by_id.values() {
            let Some(group) = settings.auth_group(&federation.user_and_device.auth_group) else { continue };
            let is_changed = has_group_changed(group);
            let is_in_pool = |ip: &IpAddr| group.pool.iter().any(|pool| pool.contains(ip));
            let user = &federation.user_and_device.user;
            let needs_reconnect = |app: &&FederationApp| {
                let is_invalid =
                    |ip: &IpAddr| !is_in_pool(ip) || reserved.get(ip).is_some_and(|owner| *owner != user);
                let has_invalid_address = app.replicated_record.addresses.iter().flatten().any(is_invalid);
                has_invalid_address
                    || (app.replicated_record.is_full_tunnel && !group.full_tunnel)
                    || is_changed
            };
            to_close.extend(
                federation.apps.values().filter(needs_reconnect).filter_map(|app| Some(app.tunnel?.id)),
            );
        }
        to_close
    }

    /// Applies a lifecycle event to a federation. Returns the tunnels to close if the federation ends.
    fn apply_lifecycle_event(&mut self, id: FederationId, event: LifecycleEvent, now: Now) -> Vec<TunnelId> {
        let Some(federation) = self.by_id.get_mut(&id) else { return Vec::new() };
        let state = federation.state.next_state(event);
        if state == federation.state {
            return Vec::new();
        }
        if state == LifecycleState::Destroyed {
            let auth_number = federation.latest_auth.auth_number;
            return self.end_with_tombstone(id, auth_number, now);
        }
        self.gauges.record_transition(Some(std::mem::replace(&mut federation.state, state)), Some(state));
        federation.dormant_since = (state == LifecycleState::Dormant).then_some(now);
        self.mark_changed(id);
        Vec::new()
    }

    /// Ends a federation permanently on all nodes by writing a tombstone. Returns the tunnels to close.
    fn end_with_tombstone(&mut self, id: FederationId, last_auth_number: u32, now: Now) -> Vec<TunnelId> {
        self.latest_change_seq += 1;
        self.tombstones.insert(
            id,
            Tombstone { ended_at: now, last_auth_number, replication_change_seq: self.latest_change_seq },
        );
        if self.tombstones.len() > MAX_TOMBSTONES {
            let oldest = self.latest_change_seq - MAX_TOMBSTONES as u64 / 2;
            self.tombstones.retain(|_, it| it.replication_change_seq > oldest);
        }
        self.remove_without_tombstone(id)
    }

    fn remove_without_tombstone(&mut self, id: FederationId) -> Vec<TunnelId> {
        let Some(federation) = self.by_id.remove(&id) else { return Vec::new() };
        self.gauges.record_transition(Some(federation.state), None);
        for (name, app) in &federation.apps {
            let owner = (id, name.clone());
            app.replicated_record
                .addresses
                .iter()
                .flatten()
                .for_each(|address| self.address_allocator.free(*address, &owner));
            if let Some(key) = federation_lookup_key(&federation.user_and_device, name)
                && self.federation_by_identity_and_app.get(&key) == Some(&id)
            {
                self.federation_by_identity_and_app.remove(&key);
            }
        }
        let tunnels: Vec<_> = federation.local_tunnel_ids().collect();
        tunnels.iter().for_each(|tunnel| drop(self.federation_and_app_by_tunnel.remove(tunnel)));
        tunnels
    }

    fn mark_changed(&mut self, id: FederationId) {
        self.latest_change_seq += 1;
        if let Some(federation) = self.by_id.get_mut(&id) {
            federation.replication_change_seq = self.latest_change_seq;
        }
    }

    /// Returns the identity and the app name to which a tunnel belongs.
    pub fn tunnel_owner(&self, tunnel: TunnelId) -> Option<(&Identity, &str)> {
        let (id, app) = self.federation_and_app_by_tunnel.get(&tunnel)?;
        Some((&self.by_id.get(id)?.user_and_device, app))
    }

    pub fn get(&self, id: &FederationId) -> Option<&Federation> {
        self.by_id.get(id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&FederationId, &Federation)> {
        self.by_id.iter()
    }

    /// Returns the counts of cached (active) and dormant (disconnected or idle) federations.
    pub fn gauges(&self) -> FederationLifecycleGauges {
        self.gauges
    }

    /// Returns the number of assigned addresses in `pool`, and the pool's size.
    pub fn pool_used_and_total(&self, pool: &IpNet) -> (u64, u128) {
        self.address_allocator.used_and_total(pool)
    }
}
