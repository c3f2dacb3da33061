//! Replication of federations (shared logins): sending changes to other nodes and merging the records
//! received from them (B8).

use super::{APPS_MAX, FEDERATIONS_MAX, Federations};
use crate::federation::{Federation, Moment, TunnelId};
use crate::record::FederationRecord;
use crate::stage::Stage;
use std::collections::BTreeMap;
use tidegate_dataplane::time::Now;
use tidegate_rules::GatewaySettings;

/// Extra time for which a standby node keeps a replica after the federation has expired.
const COPY_MARGIN_MS: u64 = 60_000;

impl Federations {
    /// Returns records for all federations that changed or ended after sequence number `change`, and the
    /// latest sequence number.
    pub fn changes_after(&self, change: u64, now: Now) -> (Vec<FederationRecord>, u64) {
        let live = self.all.iter().filter(|(_, it)| it.change > change).map(|(id, it)| it.record(*id, now));
        let ended = self.ended.iter().filter(|(_, it)| it.change > change);
        let ended = ended.map(|(id, it)| FederationRecord::over(*id, it.number));
        (live.chain(ended).collect(), self.changes)
    }

    /// Merges a record from another node. Returns the local tunnels that the caller must close as a result.
    /// The record is ignored if the federation has a tombstone, or if it is new and the table is full.
    pub fn learn(&mut self, record: FederationRecord, now: Now) -> Vec<TunnelId> {
        let id = record.id;
        if self.ended.contains_key(&id) {
            return Vec::new();
        }
        let mine = self.all.get(&id).map(|it| it.record(id, now));
        let merged = mine.clone().map_or(record.clone(), |mine| mine.merged(record));
        let Some(identity) = merged.identity.clone() else { return self.end(id, merged.last.number, now) };
        if mine.is_none() && self.all.len() >= FEDERATIONS_MAX {
            return Vec::new();
        }
        let last = Moment::read(merged.last, now);
        let before = merged.before.map(|it| Moment::read(it, now));
        self.all.entry(id).or_insert_with(|| Federation {
            identity,
            stage: Stage::ShortLived,
            apps: BTreeMap::new(),
            last_packet: now,
            dormant_since: None,
            last,
            before,
            change: 0,
        });
        let replaced = self.learn_apps(&merged);
        let Some(federation) = self.all.get_mut(&id) else { return replaced };
        (federation.last, federation.before) = (last, before);
        if !federation.has_tunnel() {
            // On the active node, a federation without a local tunnel has no tunnel anywhere, so it is
            // dormant.
            let since = merged.dormant_ms.or(self.is_holder.then_some(0));
            let since = since.map(|ms| Now(now.0.saturating_sub(ms)));
            let stage = if since.is_some() { Stage::Dormant } else { Stage::Cached };
            federation.dormant_since = since;
            self.tallies.step(Some(std::mem::replace(&mut federation.stage, stage)), Some(stage));
        }
        self.index(id);
        if mine.is_none_or(|mine| says_more(&mine, &merged)) {
            self.changed(id);
        }
        replaced
    }

    /// Applies the app records, and returns the tunnels of apps whose addresses changed. If two nodes
    /// assigned the same address, one app gets a different address when it reconnects.
    fn learn_apps(&mut self, record: &FederationRecord) -> Vec<TunnelId> {
        let Some(federation) = self.all.get_mut(&record.id) else { return Vec::new() };
        let mut replaced = Vec::new();
        for (name, record_of_app) in record.apps.iter().take(APPS_MAX) {
            let owner = (record.id, name.clone());
            let app = federation.apps.entry(name.clone()).or_default();
            if app.record.addresses != record_of_app.addresses {
                replaced.extend(app.tunnel.map(|(tunnel, _)| tunnel));
                app.record.addresses.iter().flatten().for_each(|ip| self.addresses.free(*ip, &owner));
                record_of_app.addresses.iter().flatten().for_each(|ip| {
                    self.addresses.claim(*ip, &owner);
                });
            }
            app.record = record_of_app.clone();
        }
        replaced
    }

    /// Makes this node the active gateway. Federations without a local tunnel become dormant, because their
    /// tunnels to the previous node are lost.
    pub fn take_over(&mut self, now: Now) {
        self.is_holder = true;
        for federation in self.all.values_mut().filter(|it| it.stage != Stage::Dormant && !it.has_tunnel()) {
            self.tallies.step(Some(federation.stage), Some(Stage::Dormant));
            (federation.stage, federation.dormant_since) = (Stage::Dormant, Some(now));
        }
    }

    /// Marks this node as a standby, because another node now runs the gateway.
    pub fn let_go(&mut self) {
        self.is_holder = false;
    }

    /// Removes replicas that expired at least `COPY_MARGIN_MS` ago, without writing tombstones. All other
    /// expiry is left to the active node.
    pub(super) fn age_copies(&mut self, settings: &GatewaySettings, now: Now) {
        let earlier = Now(now.0.saturating_sub(COPY_MARGIN_MS));
        let is_over = |it: &Federation| {
            let group = settings.auth_group(&it.identity.group);
            let ends = group.map(|group| [it.ends_at(group), it.destroyed_at(group)]);
            ends.into_iter().flatten().flatten().any(|end| earlier >= end)
        };
        let over: Vec<_> = self.all.iter().filter(|(_, it)| is_over(it)).map(|(id, _)| *id).collect();
        over.into_iter().for_each(|id| drop(self.forget(id)));
    }
}

/// Returns true if `merged` differs from `known` in a way that must be replicated to other nodes.
fn says_more(known: &FederationRecord, merged: &FederationRecord) -> bool {
    let seed = |it: &FederationRecord| (it.last.number, it.last.seed);
    seed(known) != seed(merged) || known.apps != merged.apps
}
