//! Tells from a session's own packets that its uplink no longer works for it (row 4 of the path table).

use crate::packet::{TcpHeaderFields, tcp_flags};
use crate::session::record::DirectionState;
use crate::session::tcp::seq_le;
use crate::time::Now;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

const STALL_MS: u32 = 3_000;

/// Times the oldest unanswered packet or retransmission. A reply restores the default value.
#[derive(Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub(in crate::engine) struct StallTimer {
    /// 0 while the timer is stopped.
    started_ms: u32,
    retransmitted_seq: u32,
}

impl StallTimer {
    pub(in crate::engine) fn has_expired(self, now: Now) -> bool {
        self.started_ms != 0 && now.wrapping_ms_u32().max(1).wrapping_sub(self.started_ms) >= STALL_MS
    }

    /// Records a request of any protocol but TCP. Returns true if the flow has stalled.
    pub(in crate::engine) fn observe_datagram(&mut self, now: Now) -> bool {
        if self.started_ms == 0 {
            self.started_ms = now.wrapping_ms_u32().max(1);
        }
        self.has_expired(now)
    }

    /// Records a client's segment before it is tracked. Returns true if the connection has stalled. The replies may
    /// cross another node, so only the same bytes prove that.
    pub(in crate::engine) fn observe_segment(
        &mut self,
        segment: &TcpHeaderFields,
        [client, server]: &[DirectionState; 2],
        now: Now,
    ) -> bool {
        let has_syn_or_fin: bool = segment.flags & (tcp_flags::SYN | tcp_flags::FIN) != 0;
        let len: u32 = u32::from(segment.payload_len) + u32::from(has_syn_or_fin);
        // Keepalives and window probes can have one byte.
        let is_probe: bool = len == 1
            && !has_syn_or_fin
            && (segment.flags & tcp_flags::PSH == 0 || segment.seq.wrapping_add(1) == server.ack_max);
        if len == 0 || is_probe || seq_le(client.seq_max, segment.seq) {
            return false;
        }
        if self.started_ms != 0 && self.retransmitted_seq.wrapping_sub(segment.seq) < len {
            return self.has_expired(now);
        }
        if self.started_ms == 0 || self.has_expired(now) || seq_le(segment.seq, self.retransmitted_seq) {
            *self = StallTimer { started_ms: now.wrapping_ms_u32().max(1), retransmitted_seq: segment.seq };
        }
        false
    }
}
