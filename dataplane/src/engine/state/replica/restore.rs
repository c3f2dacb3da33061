//! Exports and restores the sessions that a node keeps across a restart.

use crate::addr::Tuple;
use crate::engine::state::borrowers::Ownership;
use crate::engine::state::borrowers::ReplicaReader;
use crate::engine::state::dummy_sessions::is_dummy;
use crate::engine::state::multicast::is_multicast_session;
use crate::engine::{ShardState, shard_for_flow_hash};
use crate::nat::full_cone::TransportEndpoint;
use crate::route::TUNNEL_PORT;
use crate::session::State;
use crate::session::owner::NodeIncarnation;
use crate::session::record::local_flag;
use crate::session::replica::SessionRecord;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::Action;

const ADDRESS_WAIT_MS: u64 = 60_000;

impl ShardState {
    /// Returns the shard to which the session with this original tuple belongs.
    pub fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_for_flow_hash(self.sessions.hash(&tuple.key_and_forward_flag().0), self.config.shard_count)
    }

    /// Inserts an exported session, unless the table is full, or the session is denied or expired under the active
    /// policy, has been deleted, or conflicts with another. Returns true if it was inserted.
    /// Its next packet checks the NAT mapping, which needs the routes. A session that only the time denies is inserted,
    /// so that the sweep resets its endpoints.
    pub fn restore_session(&mut self, record: &SessionRecord, now: Now) -> bool {
        self.clock = now;
        let (key, is_key_forward) = record.origin.tuple.key_and_forward_flag();
        let hash: u64 = self.sessions.hash(&key);
        if !self.replica_reader().is_nat_mapping_available(record)
            || self.replication.stored_deletion(record.origin.id, now).is_some()
            || self.replication.has_ended_without_tombstone(record.origin.id)
            || self.sessions.find(&key, hash).is_some()
        {
            return false;
        }
        let Ok(slot) = self.sessions.insert(&key, hash) else { return false };
        let last_seen_ms: u32 = self.replica_applier().init_slot_from_record(slot, record, is_key_forward);
        self.sessions.mark_dormant(slot);
        self.replica_applier().merge_directions_and_replicate(slot, &record.direction_states, [true; 2]);
        let cold = self.sessions.cold_mut(slot);
        cold.set_local_flag(local_flag::RESTORED, !self.replication.is_enabled());
        cold.created_ms = now.0.wrapping_sub(record.age_ms);
        (cold.packets_by_direction, cold.bytes_by_direction) =
            (record.forwarded_packets, record.forwarded_bytes);
        cold.tcp_last_seen_locally_ms =
            record.directions_seen_by_sender.map(|was_seen| if was_seen { last_seen_ms.max(1) } else { 0 });
        self.settings().apply_policy_to_replica(slot);
        let input = self.evaluator().policy_input(slot);
        let decision = self.policy.as_ref().map(|it| input.decision_for_settings(it, input.evaluate(it)));
        // Only its owner lists, clears and revokes a session, so the owner must be able to have it.
        let is_usable: bool = !self.sessions.is_past_timeout(slot, now)
            && (!self.sessions.is_local_only(slot) || self.replica_reader().is_oldest_live_node());
        let Some(decision) = decision.filter(|it| it.action == Action::Permit && is_usable) else {
            self.ending().remove_local(slot);
            return false;
        };
        self.record_policy_decision(slot, &decision);
        self.replication.add_restored_session(&self.sessions, slot);
        true
    }
}

impl ReplicaReader<'_> {
    /// Returns the live unicast sessions in up to `scan_max` slots from `cursor`, and the next cursor.
    pub fn export_sessions(
        &self,
        cursor: u32,
        scan_max: u32,
        selects: impl Fn(State) -> bool,
        now: Now,
    ) -> (Vec<SessionRecord>, Option<u32>) {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        let is_kept = |slot: &SlotId| {
            let hot = self.sessions.hot(*slot);
            hot.in_use()
                && selects(State::from_u8(hot.connection_state))
                && !is_dummy(hot)
                && !is_multicast_session(hot)
                && !self.sessions.is_expired(*slot, now)
        };
        (
            (cursor..end)
                .map(SlotId)
                .filter(is_kept)
                .filter_map(|slot| self.session_record(slot, now))
                .collect(),
            next,
        )
    }

    /// Returns true if this node started before all live peers, and so owns the restored sessions once it is in sync.
    fn is_oldest_live_node(&self) -> bool {
        self.cluster_view.as_ref().is_none_or(|view| {
            view.alive_nodes()
                .iter()
                .all(|it| *it == view.local_node || it.incarnation > view.local_node.incarnation)
        })
    }

    /// Returns false if the session is translated, and either the policy has no NAT, or another session or another
    /// host's full-cone mapping has its port.
    fn is_nat_mapping_available(&self, record: &SessionRecord) -> bool {
        let flow: &Tuple = &record.origin.tuple;
        let Some(nat_tuple) = record.origin.nat_endpoints.map(|it| it.tuple(flow.protocol)) else {
            return true;
        };
        self.nat.nat_rules().is_some()
            && self.nat.find_by_nat_tuple(self.sessions, &nat_tuple).is_none()
            && (!self.nat.has_full_cone_mapping(&nat_tuple)
                || self.nat.full_cone_mapping(flow) == TransportEndpoint::source(&nat_tuple))
    }

    /// Returns true if a session from before the start may need an interface address that DHCP has yet to assign.
    pub(in crate::engine) fn awaits_interface_address(&self, slot: SlotId) -> bool {
        let zones = self.sessions.hot(slot).ingress_zones.map(Some);
        let cold = self.sessions.cold_lines(slot);
        (cold.has_local_flag(local_flag::RESTORED) || cold.age_ms(self.clock) > self.clock.0)
            && self.clock.0 < ADDRESS_WAIT_MS
            && self.nat.nat_rules().is_some_and(|nat| nat.uses_interface_addresses())
            && self.routes.ports().any(|port| {
                port.id != TUNNEL_PORT && zones.contains(&port.zone) && !self.routes.has_ipv4_address(port.id)
            })
    }
}

impl Ownership<'_> {
    /// Returns true if this node's resyncs include the saved session, whichever node owns it. With several peers, that
    /// also holds if one of them had it first, because interrupted transfers have left each with a different part.
    pub(super) fn is_being_handed_over(&self, slot: SlotId) -> bool {
        let Some(view) = self.cluster_view.as_ref().filter(|it| it.restart.owes_restored_sessions) else {
            return false;
        };
        let id = self.sessions.cold_lines(slot).id();
        self.replication.is_dormant_from_own_file(self.sessions, slot)
            || view.alive_nodes().len() > 2
                && !view.is_alive(NodeIncarnation { node: id.origin_node, incarnation: id.incarnation })
    }
}
