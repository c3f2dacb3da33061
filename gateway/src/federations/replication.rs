//! Replication of federations (shared logins): sending changes to other nodes and merging the records
//! received from them (B8).

use super::{APPS_PER_FEDERATION_MAX, FEDERATIONS_MAX, FederationTable};
use crate::federation::{Federation, LocalAuthentication, TunnelId};
use crate::lifecycle::LifecycleState;
use crate::record::FederationRecord;
use std::collections::BTreeMap;
use tidegate_dataplane::time::Now;
use tidegate_rules::GatewaySettings;

/// Extra time for which a standby node keeps a replica after the federation has expired.
const EXPIRED_REPLICA_GRACE_PERIOD_MS: u64 = 60_000;

impl FederationTable {
    /// Returns records for all federations that changed or ended after sequence number `after_seq`, and the
    /// latest sequence number.
    pub fn changes_after(&self, after_seq: u64, now: Now) -> (Vec<FederationRecord>, u64) {
        let live = self
            .by_id
            .iter()
            .filter(|(_, it)| it.replication_change_seq > after_seq)
            .map(|(id, it)| it.to_record(*id, now));
        let tombstones = self.tombstones.iter().filter(|(_, it)| it.replication_change_seq > after_seq);
        let tombstones = tombstones.map(|(id, it)| FederationRecord::tombstone(*id, it.last_auth_number));
        (live.chain(tombstones).collect(), self.latest_change_seq)
    }

    /// Merges a record from another node. Returns the local tunnels that the caller must close as a result.
    /// The record is ignored if the federation has a tombstone, or if it is new and the table is full.
    pub fn merge_record(&mut self, record: FederationRecord, now: Now) -> Vec<TunnelId> {
        let id = record.id;
        if self.tombstones.contains_key(&id) {
            return Vec::new();
        }
        let local = self.by_id.get(&id).map(|it| it.to_record(id, now));
        let merged = local.clone().map_or(record.clone(), |local| local.merge(record));
        let Some(user_and_device) = merged.identity.clone() else {
            return self.end_with_tombstone(id, merged.latest_auth.sequence_number, now);
        };
        if local.is_none() && self.by_id.len() >= FEDERATIONS_MAX {
            return Vec::new();
        }
        let latest_auth = LocalAuthentication::from_record(merged.latest_auth, now);
        let previous_auth = merged.previous_auth.map(|it| LocalAuthentication::from_record(it, now));
        self.by_id.entry(id).or_insert_with(|| Federation {
            user_and_device,
            state: LifecycleState::ShortLived,
            apps: BTreeMap::new(),
            last_packet_at: now,
            dormant_since: None,
            latest_auth,
            previous_auth,
            replication_change_seq: 0,
        });
        let to_close = self.merge_apps(&merged);
        let Some(federation) = self.by_id.get_mut(&id) else { return to_close };
        (federation.latest_auth, federation.previous_auth) = (latest_auth, previous_auth);
        if !federation.has_tunnel() {
            // On the active node, a federation without a local tunnel has no tunnel anywhere, so it is
            // dormant.
            let since = merged.dormant_for_ms.or(self.is_active_node.then_some(0));
            let since = since.map(|ms| Now(now.0.saturating_sub(ms)));
            let state = if since.is_some() { LifecycleState::Dormant } else { LifecycleState::Cached };
            federation.dormant_since = since;
            self.gauges.record_transition(Some(std::mem::replace(&mut federation.state, state)), Some(state));
        }
        self.add_to_identity_index(id);
        if local.is_none_or(|local| needs_replication(&local, &merged)) {
            self.mark_changed(id);
        }
        to_close
    }

    /// Applies the app records, and returns the tunnels of apps whose addresses changed. If two nodes
    /// assigned the same address, one app gets a different address when it reconnects.
    fn merge_apps(&mut self, record: &FederationRecord) -> Vec<TunnelId> {
        let Some(federation) = self.by_id.get_mut(&record.id) else { return Vec::new() };
        let mut to_close = Vec::new();
        for (name, app_record) in record.apps.iter().take(APPS_PER_FEDERATION_MAX) {
            let owner = (record.id, name.clone());
            let app = federation.apps.entry(name.clone()).or_default();
            if app.replicated_record.addresses != app_record.addresses {
                to_close.extend(app.tunnel.map(|tunnel| tunnel.id));
                app.replicated_record
                    .addresses
                    .iter()
                    .flatten()
                    .for_each(|ip| self.address_allocator.free(*ip, &owner));
                app_record.addresses.iter().flatten().for_each(|ip| {
                    self.address_allocator.allocate_specific(*ip, &owner);
                });
            }
            app.replicated_record = app_record.clone();
        }
        to_close
    }

    /// Makes this node the active gateway. Federations without a local tunnel become dormant, because their
    /// tunnels to the previous node are lost.
    pub fn become_active_gateway(&mut self, now: Now) {
        self.is_active_node = true;
        for federation in
            self.by_id.values_mut().filter(|it| it.state != LifecycleState::Dormant && !it.has_tunnel())
        {
            self.gauges.record_transition(Some(federation.state), Some(LifecycleState::Dormant));
            (federation.state, federation.dormant_since) = (LifecycleState::Dormant, Some(now));
        }
    }

    /// Marks this node as a standby, because another node now runs the gateway.
    pub fn become_standby_gateway(&mut self) {
        self.is_active_node = false;
    }

    /// Removes replicas that expired at least `EXPIRED_REPLICA_GRACE_PERIOD_MS` ago, without writing tombstones. All
    /// other expiry is left to the active node.
    pub(super) fn expire_replicas(&mut self, settings: &GatewaySettings, now: Now) {
        let cutoff = Now(now.0.saturating_sub(EXPIRED_REPLICA_GRACE_PERIOD_MS));
        let is_expired = |it: &Federation| {
            let group = settings.auth_group(&it.user_and_device.auth_group);
            let deadlines = group.map(|group| [it.login_expires_at(group), it.dormant_expires_at(group)]);
            deadlines.into_iter().flatten().flatten().any(|deadline| cutoff >= deadline)
        };
        let expired: Vec<_> = self.by_id.iter().filter(|(_, it)| is_expired(it)).map(|(id, _)| *id).collect();
        expired.into_iter().for_each(|id| drop(self.remove_without_tombstone(id)));
    }
}

/// Returns true if `merged` differs from the local record, `known`, in a way that must be replicated to other
/// nodes.
fn needs_replication(known: &FederationRecord, merged: &FederationRecord) -> bool {
    let seed = |it: &FederationRecord| (it.latest_auth.sequence_number, it.latest_auth.seed);
    seed(known) != seed(merged) || known.apps != merged.apps
}
