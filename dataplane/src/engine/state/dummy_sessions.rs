//! Dummy sessions, with which a drill (a failure test that an operator runs) fills the session table.
//!
//! Their addresses are in the discard prefix 100::/64 (RFC 6666), so no packet matches them. They age like
//! other sessions, but are not replicated. To remove them, clear the sessions that match
//! `dummy_session_filter`.

use crate::addr::{Addr, Tuple, proto};
use crate::engine::ShardState;
use crate::names::ZoneId;
use crate::session::State;
use crate::session::record::{ColdLines, SessionId};
use crate::table::HotLine;
use crate::time::Now;
use std::ops::Range;
use tidegate_rules::Policy;
use tidegate_rules::timeouts::TimeoutClass;

/// Destination address of all dummy sessions. Their source addresses are in the same /64.
pub(in crate::engine) const DUMMY_DESTINATION_ADDRESS: Addr = Addr(0x0100 << 112);

/// Returns the idle times, in milliseconds, at which aggressive ageing ends a dummy session and its normal
/// timeout does not. Returns `None` if the policy has no zone, or if such a session never times out.
pub fn dummy_early_ageout_range_ms(policy: &Policy) -> Option<Range<u64>> {
    let zone: ZoneId = policy.zones().first()?.id;
    let class: &TimeoutClass = policy
        .timeout_classes()
        .get(usize::from(policy.evaluate(zone, zone, &dummy_tuple(0, 1)).timeout_class.0))?;
    Some(class.aggressive_timeout_ms(policy.aging().early_ageout_s)? + 1..class.timeout_ms?)
}

/// Returns true for a dummy session. Its destination is the lower of its two addresses.
pub(in crate::engine) fn is_dummy(hot: &HotLine) -> bool {
    hot.low_addr == DUMMY_DESTINATION_ADDRESS
}

fn dummy_tuple(number: u64, src_port: u16) -> Tuple {
    // Port 9 is the discard service.
    Tuple {
        src: Addr(DUMMY_DESTINATION_ADDRESS.0 | u128::from(number)),
        dst: DUMMY_DESTINATION_ADDRESS,
        src_port,
        dst_port: 9,
        protocol: proto::UDP,
    }
}

impl ShardState {
    /// Creates up to `count` dummy sessions that have already been idle for `idle_ms`, and stops when
    /// `target_occupancy` slots are in use. Returns the number created, which is 0 if no policy is loaded or
    /// the policy has no zone.
    pub fn create_dummy_sessions(
        &mut self,
        target_occupancy: u32,
        count: u32,
        idle_ms: u32,
        now: Now,
    ) -> u32 {
        self.clock = now;
        let missing = target_occupancy.saturating_sub(self.sessions.len());
        (0..missing.min(count)).take_while(|_| self.create_dummy_session(idle_ms, now)).count() as u32
    }

    fn create_dummy_session(&mut self, idle_ms: u32, now: Now) -> bool {
        let Some(policy) = self.policy.clone() else { return false };
        let Some(zone) = policy.zones().first().map(|zone| zone.id) else { return false };
        let number = self.session_ids_allocated * u64::from(self.config.shard_count)
            + u64::from(self.config.shard_index);
        self.session_ids_allocated += 1;
        let tuple = self.dummy_tuple_for_shard(number);
        let (key, is_key_forward) = tuple.key_and_forward_flag();
        let hash = self.sessions.hash(&key);
        let Ok(slot) = self.sessions.insert(&key, hash) else { return false };
        self.counters.sessions_created += 1;
        let cold = ColdLines {
            policy_revision: policy.revision(),
            id_origin_node: self.config.node_id,
            id_incarnation: self.config.incarnation,
            id_counter: SessionId::counter_from_uptime_and_serial(now, number),
            created_ms: now.0.saturating_sub(idle_ms.into()),
            ..ColdLines::default()
        };
        let stamp = self.activation.stamp;
        let hot = self.sessions.init_slot(slot, is_key_forward, State::OneWay, cold);
        hot.ingress_zones = [zone, zone];
        hot.last_seen_ms = now.wrapping_ms_u32().wrapping_sub(idle_ms);
        hot.policy_stamp = stamp;
        self.settings().set_replicated(slot, false);
        self.settings().set_service_timeout_class(slot, policy.evaluate(zone, zone, &tuple).timeout_class);
        self.settings().update_timeout_class(slot);
        true
    }

    /// Returns a tuple that is unique to `number` and hashes to this shard.
    fn dummy_tuple_for_shard(&self, number: u64) -> Tuple {
        let tuple_with_port = |src_port: u16| dummy_tuple(number, src_port);
        let is_on_this_shard = |tuple: &Tuple| self.shard_of(tuple) == self.config.shard_index;
        // With N shards, about one source port in N hashes to this shard.
        (1..=u16::MAX).map(tuple_with_port).find(is_on_this_shard).unwrap_or_else(|| tuple_with_port(0))
    }
}
