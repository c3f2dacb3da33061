//! The gateway's table of federations (logins that several apps on a device can share): admission, address
//! assignment and expiry (B3 to B9).
//!
//! The active node of the gateway's redundancy group modifies the federations. The other nodes keep replicas
//! so that they can take over.

mod admit;
mod copies;
#[cfg(test)]
mod tests;

pub use admit::{Arrival, Entry, Fresh, NoEntry, TokenRefusal};

use crate::federation::{App, Federation, TunnelId};
use crate::pool::TakenAddresses;
use crate::record::Identity;
use crate::stage::{Stage, Turn};
use crate::tally::StageTallies;
use crate::token::FederationId;
use ipnet::IpNet;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AuthGroup, GatewaySettings};

/// Maximum number of federations (shared logins), including replicas from other nodes.
pub const FEDERATIONS_MAX: usize = 100_000;
/// Maximum number of apps per federation.
pub const APPS_MAX: usize = 64;
/// Lifetime of a tombstone, which prevents other nodes from resurrecting an ended federation. This is longer
/// than the maximum `dormant_timeout` of seven days.
const ENDED_FOR_MS: u64 = 8 * 24 * 3_600_000;

/// Maximum number of tombstones. Above this limit, at least the older half is discarded.
const ENDED_MAX: usize = 200_000;

/// Tombstone of an ended federation.
#[derive(Clone, Copy, Debug)]
struct Ended {
    at: Now,
    /// Number of the federation's last authentication.
    number: u32,
    change: u64,
}

/// The table of all federations (logins) of a gateway.
///
/// Admit a client with [`Federations::enter`] or [`Federations::come_back`], and report the state of its
/// tunnel with [`Federations::up`], [`Federations::pass`] and [`Federations::down`]. Call
/// [`Federations::age`] about once a second, and [`Federations::go_by`] when the policy changes. Replicate
/// with [`Federations::changes_after`] and [`Federations::learn`].
#[derive(Debug, Default)]
pub struct Federations {
    all: BTreeMap<FederationId, Federation>,
    ended: BTreeMap<FederationId, Ended>,
    /// Index for finding the federation of an app that logs in with credentials. `place` computes the key.
    by_identity: BTreeMap<(Identity, String), FederationId>,
    by_tunnel: BTreeMap<TunnelId, (FederationId, String)>,
    addresses: TakenAddresses<(FederationId, String)>,
    tallies: StageTallies,
    changes: u64,
    /// True if this node is the gateway's active node.
    is_holder: bool,
}

/// Returns the key by which an app finds its federation in `by_identity`.
///
/// Returns `None` if the client sent neither a device name nor a federation name. Such a client always gets a
/// new federation, because it cannot be distinguished from the user's other devices. Without a federation
/// name, the key includes the app name, so that apps do not share a login (B3).
fn place(identity: &Identity, app: &str) -> Option<(Identity, String)> {
    let own = if identity.federation.is_some() { String::new() } else { app.to_owned() };
    (identity.device.is_some() || identity.federation.is_some()).then(|| (identity.clone(), own))
}

impl Federations {
    fn find(&self, identity: &Identity, app: &str) -> Option<FederationId> {
        self.by_identity.get(&place(identity, app)?).copied()
    }

    fn index(&mut self, id: FederationId) {
        let Some(federation) = self.all.get(&id) else { return };
        let app = federation.apps.keys().next().map_or("", String::as_str);
        if let Some(place) = place(&federation.identity, app) {
            self.by_identity.insert(place, id);
        }
    }

    /// Marks a tunnel as up. Call this when the client has received its addresses.
    pub fn up(&mut self, tunnel: TunnelId, now: Now) {
        let Some((id, name)) = self.by_tunnel.get(&tunnel).cloned() else { return };
        let Some(federation) = self.all.get_mut(&id) else { return };
        federation.last_packet = now;
        if let Some(app) = federation.apps.get_mut(&name) {
            app.tunnel = Some((tunnel, true));
        }
        self.turn(id, Turn::TunnelUp, now);
    }

    /// Removes a closed tunnel (B5). If it was the last one, the federation becomes dormant or ends.
    pub fn down(&mut self, tunnel: TunnelId, now: Now) {
        let Some((id, name)) = self.by_tunnel.remove(&tunnel) else { return };
        let Some(federation) = self.all.get_mut(&id) else { return };
        if let Some(app) = federation.apps.get_mut(&name) {
            app.tunnel = None;
        }
        if !federation.has_tunnel() {
            // A federation with neither a lookup key nor a seed can never be resumed, so end it now.
            let is_findable = place(&federation.identity, &name).is_some() || federation.last.seed.is_some();
            self.turn(id, if is_findable { Turn::LastTunnelGone } else { Turn::Cleared }, now);
        }
    }

    /// Records that a tunnel carried traffic at time `at`.
    pub fn pass(&mut self, tunnel: TunnelId, at: Now) {
        let Some(id) = self.by_tunnel.get(&tunnel).map(|(id, _)| *id) else { return };
        let Some(federation) = self.all.get_mut(&id).filter(|it| at > it.last_packet) else { return };
        federation.last_packet = at;
        self.turn(id, Turn::Packet, at);
    }

    /// Applies timeouts, and returns the tunnels that the caller must close. Call this about once a second.
    pub fn age(&mut self, settings: &GatewaySettings, now: Now) -> Vec<TunnelId> {
        self.ended.retain(|_, it| now.since(it.at) < ENDED_FOR_MS);
        if !self.is_holder {
            self.age_copies(settings, now);
            return Vec::new();
        }
        let due = |it: &Federation| {
            let group = settings.auth_group(&it.identity.group)?;
            let quiet_ms = u64::from(group.inactivity_s) * 1_000;
            if it.ends_at(group).is_some_and(|end| now >= end) {
                Some(Turn::TooOld)
            } else if it.destroyed_at(group).is_some_and(|end| now >= end) {
                Some(Turn::DormantTooLong)
            } else {
                let is_quiet = quiet_ms > 0 && now.since(it.last_packet) >= quiet_ms;
                (it.stage == Stage::Cached && is_quiet).then_some(Turn::Quiet)
            }
        };
        let turns: Vec<_> = self.all.iter().filter_map(|(id, it)| Some((*id, due(it)?))).collect();
        turns.into_iter().flat_map(|(id, turn)| self.turn(id, turn, now)).collect()
    }

    /// Immediately ends the federations that match `wanted` (B9). Returns the tunnels to close and the number
    /// of federations ended.
    pub fn clear(
        &mut self,
        wanted: impl Fn(&FederationId, &Federation) -> bool,
        now: Now,
    ) -> (Vec<TunnelId>, usize) {
        let ids: Vec<_> = self.all.iter().filter(|(id, it)| wanted(id, it)).map(|(id, _)| *id).collect();
        let count = ids.len();
        (ids.into_iter().flat_map(|id| self.turn(id, Turn::Cleared, now)).collect(), count)
    }

    /// Applies new settings, and returns the tunnels that the caller must close.
    ///
    /// On the active node, ends the federations whose credentials the settings no longer accept. An app whose
    /// addresses or tunnel parameters are no longer valid loses only its tunnel, and must reconnect to get
    /// new ones.
    pub fn go_by(
        &mut self,
        settings: &GatewaySettings,
        before: Option<&GatewaySettings>,
        now: Now,
    ) -> Vec<TunnelId> {
        let is_out = |it: &Federation| !it.may_stay(settings);
        // Only the active node ends federations, because another node may briefly have an older policy.
        let is_holder = self.is_holder;
        let (mut ended, _) = self.clear(|_, it| is_holder && is_out(it), now);
        let changed = |group: &AuthGroup| {
            let before = before.and_then(|before| before.auth_group(&group.name));
            before.is_some_and(|it| {
                (&it.targets, &it.dns, &it.search) != (&group.targets, &group.dns, &group.search)
            })
        };
        let kept = settings.kept_addresses();
        for federation in self.all.values() {
            let Some(group) = settings.auth_group(&federation.identity.group) else { continue };
            let is_changed = changed(group);
            let gives = |ip: &IpAddr| group.pool.iter().any(|pool| pool.contains(ip));
            let user = &federation.identity.user;
            let has_other = |app: &&App| {
                let is_other = |ip: &IpAddr| !gives(ip) || kept.get(ip).is_some_and(|owner| *owner != user);
                let is_elsewhere = app.record.addresses.iter().flatten().any(is_other);
                is_elsewhere || (app.record.full && !group.full_tunnel) || is_changed
            };
            ended.extend(federation.apps.values().filter(has_other).filter_map(|app| Some(app.tunnel?.0)));
        }
        ended
    }

    /// Applies a lifecycle event to a federation. Returns the tunnels to close if the federation ends.
    fn turn(&mut self, id: FederationId, turn: Turn, now: Now) -> Vec<TunnelId> {
        let Some(federation) = self.all.get_mut(&id) else { return Vec::new() };
        let stage = federation.stage.after(turn);
        if stage == federation.stage {
            return Vec::new();
        }
        if stage == Stage::Destroyed {
            let number = federation.last.number;
            return self.end(id, number, now);
        }
        self.tallies.step(Some(std::mem::replace(&mut federation.stage, stage)), Some(stage));
        federation.dormant_since = (stage == Stage::Dormant).then_some(now);
        self.changed(id);
        Vec::new()
    }

    /// Ends a federation permanently on all nodes by writing a tombstone. Returns the tunnels to close.
    fn end(&mut self, id: FederationId, number: u32, now: Now) -> Vec<TunnelId> {
        self.changes += 1;
        self.ended.insert(id, Ended { at: now, number, change: self.changes });
        if self.ended.len() > ENDED_MAX {
            let oldest = self.changes - ENDED_MAX as u64 / 2;
            self.ended.retain(|_, it| it.change > oldest);
        }
        self.forget(id)
    }

    fn forget(&mut self, id: FederationId) -> Vec<TunnelId> {
        let Some(federation) = self.all.remove(&id) else { return Vec::new() };
        self.tallies.step(Some(federation.stage), None);
        for (name, app) in &federation.apps {
            let owner = (id, name.clone());
            app.record.addresses.iter().flatten().for_each(|address| self.addresses.free(*address, &owner));
            if let Some(place) = place(&federation.identity, name)
                && self.by_identity.get(&place) == Some(&id)
            {
                self.by_identity.remove(&place);
            }
        }
        let tunnels: Vec<_> = federation.tunnels().collect();
        tunnels.iter().for_each(|tunnel| drop(self.by_tunnel.remove(tunnel)));
        tunnels
    }

    fn changed(&mut self, id: FederationId) {
        self.changes += 1;
        if let Some(federation) = self.all.get_mut(&id) {
            federation.change = self.changes;
        }
    }

    /// Returns the identity and the app name to which a tunnel belongs.
    pub fn owner(&self, tunnel: TunnelId) -> Option<(&Identity, &str)> {
        let (id, app) = self.by_tunnel.get(&tunnel)?;
        Some((&self.all.get(id)?.identity, app))
    }

    pub fn get(&self, id: &FederationId) -> Option<&Federation> {
        self.all.get(id)
    }

    pub fn all(&self) -> impl Iterator<Item = (&FederationId, &Federation)> {
        self.all.iter()
    }

    /// Returns the counts of cached (active) and dormant (disconnected or idle) federations.
    pub fn tallies(&self) -> StageTallies {
        self.tallies
    }

    /// Returns the number of assigned addresses in `pool`, and the pool's size.
    pub fn use_of(&self, pool: &IpNet) -> (u64, u128) {
        self.addresses.use_of(pool)
    }
}
