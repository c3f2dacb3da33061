//! Exports and restores the sessions that a standalone node keeps across a restart.

use crate::addr::Tuple;
use crate::engine::state::dummy_sessions::is_dummy;
use crate::engine::state::multicast::is_multicast_session;
use crate::engine::{ShardState, shard_for_flow_hash};
use crate::route::TUNNEL_PORT;
use crate::session::State;
use crate::session::record::local_flag;
use crate::session::replica::SessionRecord;
use crate::table::SlotId;
use crate::time::Now;
use tidegate_rules::Action;

const ADDRESS_WAIT_MS: u64 = 60_000;

impl ShardState {
    /// Returns true if a restored session may need an interface address that DHCP has yet to assign.
    pub(in crate::engine) fn awaits_interface_address(&self, slot: SlotId) -> bool {
        let zones = self.sessions.hot(slot).ingress_zones.map(Some);
        self.sessions.cold_lines(slot).has_local_flag(local_flag::RESTORED)
            && self.clock.0 < ADDRESS_WAIT_MS
            && self.nat.nat_rules().is_some_and(|nat| nat.uses_interface_addresses())
            && self.routes.ports().any(|port| {
                port.id != TUNNEL_PORT && zones.contains(&port.zone) && !self.routes.has_ipv4_address(port.id)
            })
    }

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
                .filter_map(|slot| self.replica_reader().session_record(slot, now))
                .collect(),
            next,
        )
    }

    /// Returns the shard to which the session with this original tuple belongs.
    pub fn shard_of(&self, tuple: &Tuple) -> u16 {
        shard_for_flow_hash(self.sessions.hash(&tuple.key_and_forward_flag().0), self.config.shard_count)
    }

    /// Inserts an exported session, unless the table is full, or the session is denied or expired under the active
    /// policy. Returns true if it was inserted. Its next packet checks the NAT mapping, which needs the routes.
    pub fn restore_session(&mut self, record: &SessionRecord, now: Now) -> bool {
        self.clock = now;
        let (key, is_key_forward) = record.origin.tuple.key_and_forward_flag();
        let hash: u64 = self.sessions.hash(&key);
        if record.origin.nat_endpoints.is_some() && self.nat.nat_rules().is_none()
            || self.sessions.find(&key, hash).is_some()
        {
            return false;
        }
        let Ok(slot) = self.sessions.insert(&key, hash) else { return false };
        let last_seen_ms: u32 = self.replica_applier().init_slot_from_record(slot, record, is_key_forward);
        self.replica_applier().merge_directions_and_replicate(slot, &record.direction_states, [true; 2]);
        let cold = self.sessions.cold_mut(slot);
        cold.set_local_flag(local_flag::RESTORED, true);
        cold.created_ms = now.0.wrapping_sub(record.age_ms);
        (cold.packets_by_direction, cold.bytes_by_direction) =
            (record.forwarded_packets, record.forwarded_bytes);
        cold.tcp_last_seen_locally_ms =
            record.directions_seen_by_sender.map(|was_seen| if was_seen { last_seen_ms.max(1) } else { 0 });
        self.settings().apply_policy_to_replica(slot, false);
        let decision =
            self.policy.as_ref().map(|policy| self.evaluator().policy_input(slot).evaluate(policy));
        match decision
            .filter(|it| it.action == Action::Permit && !self.sessions.is_past_timeout(slot, self.clock))
        {
            Some(decision) => self.record_policy_decision(slot, &decision),
            None => self.ending().remove_local(slot),
        }
        self.sessions.hot(slot).in_use()
    }
}
