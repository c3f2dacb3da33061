//! Remembers the SYNs that arrive on open connections, and shares them with the peers, which may get the answer.
//!
//! A SYN alone may be forged. An endpoint that still has the connection never answers it with a SYN-ACK (RFC 5961
//! section 4), so such an answer proves that the old connection is gone.

use crate::addr::SessionKey;
use crate::engine::ShardState;
use crate::engine::limits::RateLimit;
use crate::engine::packet_context::{PacketContext, is_opening_packet};
use crate::packet::{Fragment, L4, TcpHeaderFields, tcp_flags};
use crate::session::record::{DirectionState, SessionId, local_flag};
use crate::session::tcp::track_flag;
use crate::session::{Direction, State};
use crate::table::SlotId;
use crate::time::Now;

/// Number of SYNs that a worker remembers. A newer one may replace a SYN that has not been answered yet.
const REMEMBERED_SYNS: usize = 1_024;
/// Number of SYNs per second that a worker sends to its peers. A tenth of them may come at once.
const SHARED_SYNS_PER_S: u32 = 5_000;
/// Time for which a node expects a peer to replace the session. The client then repeats its SYN.
const REPLACEMENT_WAIT_MS: u64 = 1_000;

#[derive(Clone, Copy)]
pub(in crate::engine) struct RememberedSyn {
    session: SessionId,
    received_at: Now,
    pub(in crate::engine) segment: TcpHeaderFields,
    pub(in crate::engine) is_from_peer: bool,
}

pub(super) struct ReconnectingSyns {
    entries: Box<[Option<RememberedSyn>]>,
    sharing_limit: RateLimit,
}

impl Default for ReconnectingSyns {
    fn default() -> Self {
        ReconnectingSyns {
            entries: vec![None; REMEMBERED_SYNS].into(),
            sharing_limit: RateLimit::new(SHARED_SYNS_PER_S),
        }
    }
}

/// Returns true if `number` is the sequence number that follows the SYN, with or without its data.
fn follows(syn: &TcpHeaderFields, number: u32) -> bool {
    (1..=syn.sequence_space_len()).contains(&number.wrapping_sub(syn.seq))
}

impl ShardState {
    /// Observes a segment with the SYN flag. Returns the remembered SYN if the segment is its SYN-ACK.
    #[cold]
    pub(in crate::engine) fn observe_reconnection(
        &mut self,
        slot: SlotId,
        direction: Direction,
        ctx: &PacketContext,
    ) -> Option<RememberedSyn> {
        let (L4::Tcp(segment), Fragment::Unfragmented) = (ctx.packet.l4_info, ctx.packet.fragmentation)
        else {
            return None;
        };
        let is_open: bool = matches!(
            State::from_u8(self.sessions.hot(slot).connection_state),
            State::Established | State::HalfClosed
        );
        if direction == Direction::Reply {
            let is_syn_ack: bool = segment.flags & (tcp_flags::ACK | tcp_flags::RST) == tcp_flags::ACK;
            // The client may since have reset the old connection, and repeated its SYN through the peer.
            return self.remembered_syn(slot).filter(|syn| {
                (is_open || syn.is_from_peer) && is_syn_ack && follows(&syn.segment, segment.ack)
            });
        }
        // A pinhole admits only one connection.
        if !is_open || self.alg.parent_of(slot).is_some() {
            return None;
        }
        if is_opening_packet(ctx)
            && segment.seq != self.sessions.cold_lines(slot).tracking_by_direction[direction].isn
        {
            self.remember_syn(slot, segment, false);
            if self.reconnecting_syns.sharing_limit.try_acquire(self.clock)
                && self.replication.log_session(
                    &self.sessions,
                    &mut self.counters.replication,
                    slot,
                    self.clock,
                )
            {
                self.sessions.cold_mut(slot).set_local_flag(local_flag::RECONNECTING, true);
            }
        }
        None
    }

    /// Returns true if the client has received a SYN-ACK through a peer, whose new session has yet to arrive.
    #[inline]
    pub(in crate::engine) fn is_ahead_of_replacement(
        &self,
        slot: SlotId,
        direction: Direction,
        segment: &TcpHeaderFields,
    ) -> bool {
        self.shared_reconnecting_syn(slot).is_some_and(|syn| {
            let reply: &DirectionState =
                &self.sessions.cold_lines(slot).tracking_by_direction[Direction::Reply];
            // Replies that bypass the cluster replace nothing.
            direction == Direction::Original && follows(&syn, segment.seq) && reply.has_flags(track_flag::SYN)
        })
    }

    /// Returns the SYN that this node has just forwarded and logged for its peers.
    #[inline]
    pub(super) fn shared_reconnecting_syn(&self, slot: SlotId) -> Option<TcpHeaderFields> {
        if !self.sessions.cold_lines(slot).has_local_flag(local_flag::RECONNECTING) {
            return None;
        }
        let syn: RememberedSyn = self.remembered_syn(slot)?;
        (!syn.is_from_peer && self.clock.ms_since(syn.received_at) < REPLACEMENT_WAIT_MS)
            .then_some(syn.segment)
    }

    /// Also releases the SYN-ACK, if it is parked.
    pub(super) fn remember_syn_of_peer(&mut self, slot: SlotId, segment: TcpHeaderFields) {
        self.remember_syn(slot, segment, true);
        let key: SessionKey = self.sessions.hot(slot).key();
        let hash: u64 = self.sessions.hash(&key);
        self.replica_applier().note_new_replica(key, hash);
    }

    fn remember_syn(&mut self, slot: SlotId, segment: TcpHeaderFields, is_from_peer: bool) {
        let session: SessionId = self.sessions.cold_lines(slot).id();
        self.reconnecting_syns.entries[slot.0 as usize % REMEMBERED_SYNS] =
            Some(RememberedSyn { session, received_at: self.clock, segment, is_from_peer });
    }

    #[cold]
    fn remembered_syn(&self, slot: SlotId) -> Option<RememberedSyn> {
        self.reconnecting_syns.entries[slot.0 as usize % REMEMBERED_SYNS]
            .filter(|syn| syn.session == self.sessions.cold_lines(slot).id())
    }
}
