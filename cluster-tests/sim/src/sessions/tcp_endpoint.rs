//! A minimal stop-and-wait TCP endpoint for the simulated hosts. It sends one segment at a time and
//! retransmits the segment until it is acknowledged.

use super::frame::{ACK, RST, SYN, SimSegment};

/// The number of retransmissions before a host gives up.
const MAX_RETRANSMISSIONS: u32 = 14;
/// The maximum retransmission timeout, in microseconds.
const MAX_RTO_US: u64 = 1_000_000;
/// The initial retransmission timeout, in microseconds.
const INITIAL_RTO_US: u64 = 200_000;

/// The event that a received segment causes for the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EndpointEvent {
    Nothing,
    /// The outstanding segment was acknowledged.
    Acknowledged,
    Reset,
}

/// One endpoint of a TCP connection.
#[derive(Clone, Debug, Default)]
pub(super) struct TcpEndpoint {
    /// The next sequence number to send. `rcv_nxt` is the next one to receive.
    snd_nxt: u32,
    rcv_nxt: u32,
    /// True once the endpoint has sent a segment. `synchronized` is true once it has received the peer's SYN.
    has_sent: bool,
    synchronized: bool,
    /// The unacknowledged segment.
    unacked: Option<SimSegment>,
    retransmissions: u32,
    /// True once the retransmission limit has been exceeded.
    pub(super) gave_up: bool,
}

impl TcpEndpoint {
    pub(super) fn new(isn: u32) -> Self {
        TcpEndpoint { snd_nxt: isn, ..TcpEndpoint::default() }
    }

    /// Returns true if this endpoint expects a sequence number that the peer will never send. Successive
    /// connections of a flow use sequence numbers that are far apart.
    pub(super) fn is_desynchronized_from(&self, other: &TcpEndpoint) -> bool {
        let offset = self.rcv_nxt.wrapping_sub(other.snd_nxt) as i32;
        self.synchronized && offset.unsigned_abs() > 0x0400_0000
    }

    /// Returns true if a segment is unacknowledged.
    pub(super) fn has_unacked_segment(&self) -> bool {
        self.unacked.is_some()
    }

    /// Sends a new segment. The previous segment must have been acknowledged.
    pub(super) fn send(&mut self, flags: u8, len: u16) -> SimSegment {
        let flags = if self.synchronized { flags | ACK } else { flags };
        let segment = SimSegment { flags, seq: self.snd_nxt, ack: self.ack_number(), len };
        self.snd_nxt = self.snd_nxt.wrapping_add(segment.seq_len());
        self.retransmissions = 0;
        self.has_sent = true;
        self.unacked = Some(segment);
        segment
    }

    /// Returns a RST with exactly the sequence number that the peer expects.
    pub(super) fn reset(&mut self) -> SimSegment {
        self.unacked = None;
        SimSegment { flags: RST | ACK, seq: self.snd_nxt, ack: self.ack_number(), len: 0 }
    }

    fn ack_number(&self) -> u32 {
        if self.synchronized { self.rcv_nxt } else { 0 }
    }

    /// Returns the segment to retransmit and the next retransmission timeout in microseconds. Returns `None`
    /// if nothing is unacknowledged or the host gives up.
    pub(super) fn retransmit(&mut self) -> Option<(SimSegment, u64)> {
        let unacked = self.unacked.as_mut()?;
        self.retransmissions += 1;
        if self.retransmissions > MAX_RETRANSMISSIONS {
            self.gave_up = true;
            self.unacked = None;
            return None;
        }
        if self.synchronized {
            unacked.flags |= ACK;
            unacked.ack = self.rcv_nxt;
        }
        Some((*unacked, (INITIAL_RTO_US << self.retransmissions.min(4)).min(MAX_RTO_US)))
    }

    /// Returns the initial retransmission timeout, in microseconds.
    pub(super) fn initial_rto_us() -> u64 {
        INITIAL_RTO_US
    }

    /// Processes a received segment. Returns the response, if any, and the event for the application.
    pub(super) fn receive(&mut self, segment: &SimSegment) -> (Option<SimSegment>, EndpointEvent) {
        if segment.has_flag(RST) {
            self.unacked = None;
            return (None, EndpointEvent::Reset);
        }
        let mut event = EndpointEvent::Nothing;
        if let Some(unacked) = self.unacked
            && segment.has_flag(ACK)
            && segment.ack == self.snd_nxt
        {
            // In a simultaneous open, the peer's SYN-ACK acknowledges the SYN.
            assert!(unacked.seq_len() > 0);
            self.unacked = None;
            event = EndpointEvent::Acknowledged;
        }
        if segment.has_flag(SYN) && !self.synchronized {
            self.synchronized = true;
            self.rcv_nxt = segment.seq.wrapping_add(1);
            return (Some(self.respond_to_syn()), event);
        }
        if segment.seq_len() == 0 {
            return (None, event);
        }
        if segment.seq == self.rcv_nxt {
            self.rcv_nxt = self.rcv_nxt.wrapping_add(segment.seq_len());
        }
        (Some(self.pure_ack()), event)
    }

    /// Like `receive`, but a RST needs the exact sequence number (RFC 5961), and a keepalive gets an answer.
    pub(super) fn receive_strictly(&mut self, segment: &SimSegment) -> (Option<SimSegment>, EndpointEvent) {
        let offset: i32 = segment.seq.wrapping_sub(self.rcv_nxt) as i32;
        let is_answered: bool = match segment.has_flag(RST) {
            _ if !self.synchronized || offset == 0 => return self.receive(segment),
            true => offset > 0,
            false if segment.seq_len() == 0 && offset < 0 => true,
            false => return self.receive(segment),
        };
        (is_answered.then(|| self.pure_ack()), EndpointEvent::Nothing)
    }

    /// Returns the unacknowledged segment, for a host that never gives up.
    pub(super) fn repeat(&mut self) -> Option<SimSegment> {
        self.retransmissions = 0;
        self.retransmit().map(|(segment, _)| segment)
    }

    pub(super) fn pure_ack(&self) -> SimSegment {
        SimSegment { flags: ACK, seq: self.snd_nxt, ack: self.rcv_nxt, len: 0 }
    }

    /// Returns the response to a SYN. A listener sends its own SYN, and an endpoint that has already sent a
    /// SYN acknowledges the peer's.
    fn respond_to_syn(&mut self) -> SimSegment {
        match self.unacked {
            Some(own_syn) if own_syn.has_flag(SYN) => {
                SimSegment { flags: SYN | ACK, seq: own_syn.seq, ack: self.rcv_nxt, len: 0 }
            }
            _ if !self.has_sent => self.send(SYN, 0),
            _ => self.pure_ack(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::FIN;
    use super::*;

    #[test]
    fn endpoints_connect_send_data_and_close() {
        let (mut a, mut b) = (TcpEndpoint::new(100), TcpEndpoint::new(900));
        let syn = a.send(SYN, 0);
        let (syn_ack, _) = b.receive(&syn);
        let (ack, event) = a.receive(&syn_ack.unwrap());
        assert_eq!(event, EndpointEvent::Acknowledged);
        assert_eq!(b.receive(&ack.unwrap()), (None, EndpointEvent::Acknowledged));
        for (flags, len) in [(0, 300), (FIN, 0)] {
            let segment = b.send(flags, len);
            // A retransmission gets the same ACK and does not advance the receiver.
            let (ack, _) = a.receive(&segment);
            assert_eq!(a.receive(&b.retransmit().unwrap().0).0, ack);
            assert_eq!(b.receive(&ack.unwrap()).1, EndpointEvent::Acknowledged);
            assert!(!b.has_unacked_segment());
        }
    }

    #[test]
    fn simultaneous_open_connects_both_endpoints() {
        let (mut a, mut b) = (TcpEndpoint::new(100), TcpEndpoint::new(900));
        let (from_a, from_b) = (a.send(SYN, 0), b.send(SYN, 0));
        let (to_b, to_a) = (a.receive(&from_b).0.unwrap(), b.receive(&from_a).0.unwrap());
        assert_eq!(a.receive(&to_a).1, EndpointEvent::Acknowledged);
        assert_eq!(b.receive(&to_b).1, EndpointEvent::Acknowledged);
    }
}
