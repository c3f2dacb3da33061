//! Decides which sessions are offloaded to the XDP fast path (`docs/internals/express-lane.md`). A session
//! qualifies only if the engine is certain to forward its next ordinary packet, and knows how.

use crate::addr::proto;
use crate::engine::packet_context::Work;
use crate::engine::{Book, hot_flag};
use crate::express::{ExpressMemory, ExpressShard, LaneAdmission, PortTraffic};
use crate::route::{Egress, EgressId, PortId, PortSet, RouteKey};
use crate::session::State;
use crate::session::record::mark;
use crate::session::tcp::{LEARN_AFTER_MS, plain_shifts};
use crate::table::SlotId;

impl Book {
    /// Attaches the shared memory of the XDP fast path. Call this once, before the first packet. No session
    /// is offloaded until `set_express_ports` has enabled interfaces.
    pub fn open_express(&mut self, memory: ExpressMemory) {
        let (shard, shards) = (self.config.shard, self.config.shards);
        self.sessions.express = ExpressShard::new(memory, shard, shards, self.sessions.capacity());
    }

    /// Replaces the set of interfaces between which the fast path may forward. Takes effect with the next
    /// packet.
    pub fn set_express_ports(&mut self, ports: PortSet) {
        self.sessions.express.set_ports(ports);
    }

    /// Returns the fast path's traffic counters for each interface.
    pub fn express_traffic(&self) -> impl Iterator<Item = (PortId, PortTraffic)> {
        self.sessions.express.by_port()
    }

    /// Returns the number of offloaded sessions.
    pub fn express_sessions(&self) -> u32 {
        self.sessions.express.held_total()
    }

    /// Synchronizes with the XDP fast path on each call of the sweep: publishes the current time and the
    /// generation of valid entries, applies TCP state changes, and adds the traffic forwarded since the last
    /// call to the counters. If an idle timeout has shrunk, first invalidates all fast path entries.
    #[inline]
    pub(in crate::engine) fn tend_express(&mut self) {
        if self.sessions.expiry.take_shortened() {
            self.sessions.express.outdate();
        }
        self.sessions.settle_left();
        self.sessions.express.begin(self.clock.ms32(), false);
        if self.followed_at != self.clock {
            self.follow_lanes(self.clock);
        }
        let (packets, bytes) = self.sessions.express.take_forwarded();
        self.counters.forwarded_packets += packets;
        self.counters.forwarded_bytes += bytes;
        self.counters.express_packets += packets;
        self.counters.express_bytes += bytes;
    }

    /// Tries to offload the session after one of its packets was forwarded without being fragmented. `gap_ms`
    /// is the time since the session's previous packet.
    #[inline]
    pub(in crate::engine) fn offer_lane(&mut self, slot: SlotId, w: &Work, egress: &Egress, gap_ms: u32) {
        if self.sessions.express.joins(w.port, egress.port) {
            self.settle_lane(slot, gap_ms);
        }
    }

    fn settle_lane(&mut self, slot: SlotId, gap_ms: u32) {
        let is_closing = State::from_u8(self.sessions.hot(slot).state).is_closing();
        if self.sessions.express.is_current(slot) && !is_closing {
            self.sessions.express.wake(slot, &[0, 1].map(|wing| self.sessions.position(slot, wing)));
            return;
        }
        match self.lane_admission(slot) {
            Some(_) if self.sessions.express.would_overtake(gap_ms) => {}
            Some(by) => {
                let positions = [0, 1].map(|wing| self.sessions.position(slot, wing));
                let first = self.sessions.first_tuple(slot);
                let leaving = self.outside_ends(slot).unwrap_or(first);
                self.sessions.express.admit(slot, [&first, &leaving], positions, &by);
            }
            None => self.sessions.leave_lane(slot),
        }
    }

    /// Returns the current egress for one direction of the session. Falls back to a route lookup, because a
    /// quiet direction may have had no packet to refresh its cached egress since the routes last changed.
    fn way_of(&self, slot: SlotId, wing: usize) -> Option<Egress> {
        let hot = self.sessions.hot(slot);
        let cached = EgressId(hot.egress[wing]);
        if hot.egress_generation == self.routes.generation() && cached != EgressId::NONE {
            return self.routes.egress(cached);
        }
        let real = self.real_tuple(slot);
        let tuple = if wing == 0 { real } else { real.reversed() };
        let key = RouteKey { src: tuple.src, dst: tuple.dst, input: None };
        self.resolve(&key, self.sessions.hash(&hot.key())).ok().map(|(_, way)| way)
    }

    /// Returns the parameters for offloading the session, or `None` if its next packet may need the engine.
    fn lane_admission(&self, slot: SlotId) -> Option<LaneAdmission> {
        let (hot, cold, now_ms) = (self.sessions.hot(slot), self.sessions.cold(slot), self.clock.ms32());
        // With `half_close_time_wait`, segments from a closed direction must not restart the idle timer (J6),
        // but every fast path packet restarts it.
        let no_fins = self.policy.as_ref()?.tcp().half_close_time_wait;
        let (expiry, state) = (&self.sessions.expiry, State::from_u8(hot.state));
        let idle_ms = match (hot.protocol, state) {
            (proto::UDP, State::Replied) | (proto::TCP, State::Established) => expiry.expiry_ms(hot.class)[0],
            (proto::TCP, State::HalfClosed) if !no_fins => expiry.expiry_ms(hot.class)[0],
            (proto::TCP, State::SynReceived) if self.sessions.express.takes_handshake() => {
                expiry.handshake_lane_ms(hot.class)?
            }
            _ => return None,
        };
        let lately = |seen: u32| seen != 0 && now_ms.wrapping_sub(seen) as i32 <= LEARN_AFTER_MS;
        // The fast path measures idle time from when each direction was last seen, which must not be later
        // than the last restart of the idle timer.
        let is_seen = || cold.tcp_seen_ms.into_iter().all(lately) && hot.last_seen_ms == now_ms;
        let shifts =
            if state == State::Replied { [0; 2] } else { plain_shifts(&cold.wings).filter(|_| is_seen())? };
        let is_read = cold.marks & (mark::CONTROL | mark::MULTICAST | mark::LEAVING) != 0;
        let is_judged = hot.judged_by == self.stamp && hot.flags & (hot_flag::REJUDGE | hot_flag::HELD) == 0;
        // Only the engine performs IPv6 prefix translation.
        let is_plain = || hot.low.is_v4() || self.nat().is_none_or(|nat| !nat.has_prefixes());
        if is_read || !is_judged || self.routes.depends_on_input() || !is_plain() {
            return None;
        }
        let ways = [self.way_of(slot, 0)?, self.way_of(slot, 1)?];
        let [first, reply] = self.sessions.seen_ports(slot);
        let ports = [first?, reply?];
        let leads = |w: usize| ways[w].port == ports[1 - w] && ways[w].zone == Some(hot.zone[1 - w]);
        if !leads(0) || !leads(1) || !self.sessions.express.joins(ports[0], ports[1]) {
            return None;
        }
        Some(LaneAdmission {
            ports,
            macs: ways.map(|way| way.dst_mac),
            mtu: ways[0].mtu.min(ways[1].mtu),
            partial: ports.map(|port| self.routes.port(port).is_some_and(|port| port.partial_checksums)),
            idle_ms,
            shifts,
            no_fins,
        })
    }
}
