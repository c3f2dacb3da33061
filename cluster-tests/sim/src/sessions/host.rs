//! A minimal stop-and-wait TCP endpoint for the simulated hosts. It sends one segment at a time and
//! retransmits the segment until it is acknowledged.

use super::frame::{ACK, RST, SYN, SimSegment};

/// The number of retransmissions before a host gives up.
const TRIES: u32 = 14;
/// The maximum retransmission timeout, in microseconds.
const PAUSE_MAX: u64 = 1_000_000;
/// The initial retransmission timeout, in microseconds.
const PAUSE: u64 = 200_000;

/// The event that a received segment causes for the application.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Learned {
    Nothing,
    /// The outstanding segment was acknowledged.
    Acknowledged,
    Reset,
}

/// One endpoint of a TCP connection.
#[derive(Clone, Debug, Default)]
pub(super) struct HostEnd {
    /// The next sequence number to send. `expects` is the next one to receive.
    next: u32,
    expects: u32,
    /// True once the endpoint has sent a segment. `synchronized` is true once it has received the peer's SYN.
    begun: bool,
    synchronized: bool,
    /// The unacknowledged segment.
    open: Option<SimSegment>,
    tries: u32,
    /// True once the retransmission limit has been exceeded.
    pub(super) gave_up: bool,
}

impl HostEnd {
    pub(super) fn new(first: u32) -> Self {
        HostEnd { next: first, ..HostEnd::default() }
    }

    /// Returns true if this endpoint expects a sequence number that the peer will never send. Successive
    /// connections of a flow use sequence numbers that are far apart.
    pub(super) fn is_beside(&self, other: &HostEnd) -> bool {
        let off = self.expects.wrapping_sub(other.next) as i32;
        self.synchronized && off.unsigned_abs() > 0x0400_0000
    }

    /// Returns true if a segment is unacknowledged.
    pub(super) fn is_waiting(&self) -> bool {
        self.open.is_some()
    }

    /// Sends a new segment. The previous segment must have been acknowledged.
    pub(super) fn send(&mut self, flags: u8, len: u16) -> SimSegment {
        let flags = if self.synchronized { flags | ACK } else { flags };
        let segment = SimSegment { flags, seq: self.next, ack: self.acknowledged(), len };
        self.next = self.next.wrapping_add(segment.space());
        self.tries = 0;
        self.begun = true;
        self.open = Some(segment);
        segment
    }

    /// Returns a RST with exactly the sequence number that the peer expects.
    pub(super) fn reset(&mut self) -> SimSegment {
        self.open = None;
        SimSegment { flags: RST | ACK, seq: self.next, ack: self.acknowledged(), len: 0 }
    }

    fn acknowledged(&self) -> u32 {
        if self.synchronized { self.expects } else { 0 }
    }

    /// Returns the segment to retransmit and the next retransmission timeout in microseconds. Returns `None`
    /// if nothing is unacknowledged or the host gives up.
    pub(super) fn repeat(&mut self) -> Option<(SimSegment, u64)> {
        let open = self.open.as_mut()?;
        self.tries += 1;
        if self.tries > TRIES {
            self.gave_up = true;
            self.open = None;
            return None;
        }
        if self.synchronized {
            open.flags |= ACK;
            open.ack = self.expects;
        }
        Some((*open, (PAUSE << self.tries.min(4)).min(PAUSE_MAX)))
    }

    /// Returns the initial retransmission timeout, in microseconds.
    pub(super) fn first_pause() -> u64 {
        PAUSE
    }

    /// Processes a received segment. Returns the response, if any, and the event for the application.
    pub(super) fn take(&mut self, segment: &SimSegment) -> (Option<SimSegment>, Learned) {
        if segment.has(RST) {
            self.open = None;
            return (None, Learned::Reset);
        }
        let mut learned = Learned::Nothing;
        if let Some(open) = self.open
            && segment.has(ACK)
            && segment.ack == self.next
        {
            // In a simultaneous open, the peer's SYN-ACK acknowledges the SYN.
            debug_assert!(open.space() > 0);
            self.open = None;
            learned = Learned::Acknowledged;
        }
        if segment.has(SYN) && !self.synchronized {
            self.synchronized = true;
            self.expects = segment.seq.wrapping_add(1);
            return (Some(self.answer_syn()), learned);
        }
        if segment.space() == 0 {
            return (None, learned);
        }
        if segment.seq == self.expects {
            self.expects = self.expects.wrapping_add(segment.space());
        }
        (Some(self.plain_ack()), learned)
    }

    fn plain_ack(&self) -> SimSegment {
        SimSegment { flags: ACK, seq: self.next, ack: self.expects, len: 0 }
    }

    /// Returns the response to a SYN. A listener sends its own SYN, and an endpoint that has already sent a
    /// SYN acknowledges the peer's.
    fn answer_syn(&mut self) -> SimSegment {
        match self.open {
            Some(mine) if mine.has(SYN) => {
                SimSegment { flags: SYN | ACK, seq: mine.seq, ack: self.expects, len: 0 }
            }
            _ if !self.begun => self.send(SYN, 0),
            _ => self.plain_ack(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frame::FIN;
    use super::*;

    #[test]
    fn two_ends_open_say_something_and_close() {
        let (mut a, mut b) = (HostEnd::new(100), HostEnd::new(900));
        let syn = a.send(SYN, 0);
        let (syn_ack, _) = b.take(&syn);
        let (ack, learned) = a.take(&syn_ack.unwrap());
        assert_eq!(learned, Learned::Acknowledged);
        assert_eq!(b.take(&ack.unwrap()), (None, Learned::Acknowledged));
        for (flags, len) in [(0, 300), (FIN, 0)] {
            let said = b.send(flags, len);
            // A retransmission gets the same ACK and does not advance the receiver.
            let (ack, _) = a.take(&said);
            assert_eq!(a.take(&b.repeat().unwrap().0).0, ack);
            assert_eq!(b.take(&ack.unwrap()).1, Learned::Acknowledged);
            assert!(!b.is_waiting());
        }
    }

    #[test]
    fn two_ends_that_open_at_once_are_connected() {
        let (mut a, mut b) = (HostEnd::new(100), HostEnd::new(900));
        let (from_a, from_b) = (a.send(SYN, 0), b.send(SYN, 0));
        let (to_b, to_a) = (a.take(&from_b).0.unwrap(), b.take(&from_a).0.unwrap());
        assert_eq!(a.take(&to_a).1, Learned::Acknowledged);
        assert_eq!(b.take(&to_b).1, Learned::Acknowledged);
    }
}
