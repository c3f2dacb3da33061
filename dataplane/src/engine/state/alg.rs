//! FTP ALG operations that also evaluate the policy, replicate a session or end one.

use crate::engine::ShardState;
use crate::engine::alg::{
    AlgRefusal, FtpDataAnnouncements, OpenPinhole, OutOfOrderSegmentWaits, PinholeMatch, SharedAlgState,
    pinhole_for_announcement,
};
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::Ending;
use crate::engine::state::borrowers::Evaluator;
use crate::engine::state::borrowers::ReplicaReader;
use crate::names::ZoneId;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::session::replica::PinholeRecord;
use crate::session::{Direction, EndReason, State};
use crate::table::SlotId;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::{Action, Flow, PolicyDecision, TimedRules};

impl ShardState {
    /// Shares the FTP ALG state with the node's other engines. Call this before the first packet.
    pub fn set_shared_alg_state(&mut self, shared: Arc<SharedAlgState>) {
        self.alg.set_shared_alg_state(shared);
    }

    /// Runs the FTP ALG's periodic work as part of the sweep: parses buffered segments, expires pinholes, and
    /// updates children and parents.
    pub(in crate::engine) fn maintain_alg(&mut self, now: Now) {
        if self.alg.has_out_of_order_waits() {
            self.parse_buffered_ftp_segments(now);
        }
        if !self.alg.begin_maintenance_if_due(&mut self.counters.alg, now) {
            return;
        }
        self.ending().maintain_ftp_data_sessions();
        self.alg.refresh_parent_idle_timers(&mut self.sessions);
    }
}

impl ShardState {
    /// Parses a packet of a control session and opens the pinholes that it announces. Runs before the packet
    /// is forwarded, so that the data connection cannot arrive before its pinhole.
    #[cold]
    pub(in crate::engine) fn parse_ftp_control(
        &mut self,
        data: &[u8],
        ctx: &PacketContext,
        slot: SlotId,
        direction: Direction,
        now: Now,
    ) {
        let L4::Tcp(segment) = &ctx.packet.l4_info else { return };
        if ctx.packet.fragmentation != Fragment::Unfragmented || segment.flags & tcp_flags::SYN != 0 {
            return;
        }
        let state = State::from_u8(self.sessions.hot(slot).connection_state);
        if state == State::HalfClosed || state.is_closing() {
            return self.alg.close_pinholes(
                &self.sessions,
                &self.nat,
                &self.routes,
                &mut self.counters.alg,
                slot,
            );
        }
        let end = usize::from(ctx.packet.ip_end_offset);
        let bytes = data.get(end - usize::from(segment.payload_len)..end).unwrap_or_default();
        if !self.alg.admit_ftp_parser(&mut self.counters.alg, slot, bytes) {
            return;
        }
        let announcements: FtpDataAnnouncements =
            self.alg.parse_segment(&self.sessions, slot, direction, segment.seq, bytes, now);
        self.open_announced_pinholes(slot, announcements, now);
    }

    /// Parses buffered out-of-order segments of control sessions that other nodes also forward. After
    /// `SEGMENT_REORDER_WAIT_MS`, the missing data is assumed to have passed through another node.
    #[cold]
    fn parse_buffered_ftp_segments(&mut self, now: Now) {
        let mut waits: OutOfOrderSegmentWaits = self.alg.take_out_of_order_waits();
        waits.resume_overdue_parsers(now, |slot| {
            let is_resumed: bool = self.is_also_forwarded_by_peers(slot);
            if is_resumed {
                let announcements: FtpDataAnnouncements = self.alg.resume_ftp_parsing(slot);
                self.open_announced_pinholes(slot, announcements, now);
            }
            is_resumed
        });
        self.alg.restore_out_of_order_waits(waits);
    }

    /// Returns true if other nodes have also forwarded packets of the session.
    fn is_also_forwarded_by_peers(&self, slot: SlotId) -> bool {
        self.replication.peer_packets_and_bytes(slot).0 != [0; 2]
    }

    /// Returns the time within which the sweep must run to parse buffered out-of-order segments of FTP
    /// control sessions, or `None` if there are none.
    pub fn alg_poll_delay_ms(&self) -> Option<u32> {
        self.alg.alg_poll_delay_ms()
    }

    fn open_announced_pinholes(&mut self, slot: SlotId, announcements: FtpDataAnnouncements, now: Now) {
        for (speaker, announcement_seq, announcement) in announcements {
            let record: Result<PinholeRecord, AlgRefusal> = pinhole_for_announcement(
                &self.sessions,
                &self.nat,
                slot,
                speaker,
                announcement_seq,
                announcement,
            );
            match record.and_then(|record| {
                self.alg.open_pinhole(&self.sessions, &self.nat, &self.routes, &record, true, now)
            }) {
                Ok(true) => {
                    self.counters.alg.pinholes_opened += 1;
                    self.replication.log_urgent_change(
                        &self.sessions,
                        &mut self.counters.replication,
                        slot,
                        self.clock,
                    );
                }
                Ok(false) => {}
                Err(refusal) => self.counters.alg.refused_announcements_by_reason[refusal as usize] += 1,
            }
        }
    }

    /// Opens a pinhole received from a peer. The control session is checked against the policy when the data
    /// connection arrives.
    pub fn apply_peer_pinhole(&mut self, record: &PinholeRecord, now: Now) {
        if self.replication.is_enabled() {
            self.alg.open_pinhole_from_peer(&self.sessions, &self.nat, &self.routes, record, now);
        }
    }
}

impl ReplicaReader<'_> {
    /// Calls `on_pinhole` for every open pinhole of a control session. Replication sends the pinholes after the
    /// session's record.
    pub fn for_each_open_pinhole(&self, slot: SlotId, now: Now, on_pinhole: &mut dyn FnMut(&PinholeRecord)) {
        self.alg.visit_open_pinholes(self.sessions, self.nat, self.routes, slot, now, on_pinhole);
    }
}

impl Ending<'_> {
    /// Publishes the last-seen times of the next batch of children, and ends children whose parent was
    /// cleared.
    fn maintain_ftp_data_sessions(&mut self) {
        let local_seen_ms = |slot: SlotId| {
            self.replication
                .was_last_packet_local(self.sessions, slot)
                .then(|| self.sessions.hot(slot).last_seen_ms)
        };
        for slot in self.alg.publish_activity_and_find_orphans(local_seen_ms) {
            self.end_session(slot, EndReason::Cleared);
        }
    }

    /// Marks the pinhole as used and makes the new session a child of the control session. If another
    /// connection used the pinhole first, removes the session and returns false.
    pub(in crate::engine) fn consume_pinhole(&mut self, slot: SlotId, pinhole_match: &PinholeMatch) -> bool {
        if !self.alg.claim_pinhole(self.sessions, self.nat, &mut self.counters.alg, slot, pinhole_match) {
            self.counters.sessions_created -= 1;
            self.remove_local(slot);
            return false;
        }
        self.settings().set_replicated(slot, pinhole_match.decision.is_replicated);
        true
    }
}

impl Evaluator<'_> {
    /// Returns the open pinhole that matches the first packet of a flow into zone `to`. The packet must be a
    /// SYN between the pinhole's zones, and the policy must still permit the parent session and apply the FTP
    /// ALG to it.
    #[inline]
    pub(in crate::engine) fn find_pinhole(
        &self,
        ctx: &PacketContext,
        to: ZoneId,
        now: Now,
    ) -> Option<Box<PinholeMatch>> {
        if self.alg.has_pinholes() { self.find_pinhole_in_table(ctx, to, now) } else { None }
    }

    #[cold]
    fn find_pinhole_in_table(&self, ctx: &PacketContext, to: ZoneId, now: Now) -> Option<Box<PinholeMatch>> {
        let open: OpenPinhole = self.alg.match_pinhole(self.sessions, ctx, to, now)?;
        let ([from, to], control_tuple) = (open.control_zones(), open.control_tuple());
        let real = self.nat.tuple_after_dnat(self.routes, from, control_tuple);
        let policy = self.policy.as_ref()?.for_existing_sessions();
        let control = Flow::translated([from, to], &control_tuple, &real);
        // The control session may belong to another shard, so the rule that keeps it is not known.
        let decision = [TimedRules::Active, TimedRules::OrKeeping(None)]
            .into_iter()
            .map(|timed_rules| policy.evaluate_with_timed_rules(control, timed_rules))
            .find(|decision| decision.action == Action::Permit)
            .filter(|decision| decision.is_ftp_control)?;
        let decision = PolicyDecision { is_ftp_control: false, ..decision };
        Some(Box::new(open.with_control_decision(decision)))
    }
}
