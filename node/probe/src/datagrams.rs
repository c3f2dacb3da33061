//! Tracks which of a UDP flow's datagrams are answered, in flight or lost.

use std::collections::VecDeque;
use std::time::Duration;
use tidegate_api::DATAGRAM_LOST_S;

/// Time after which an unanswered datagram counts as lost (see [`DATAGRAM_LOST_S`]).
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(DATAGRAM_LOST_S);

/// The datagram accounting of one flow. Only the last few seconds of datagrams are kept.
#[derive(Clone, Debug, Default)]
pub(crate) struct Datagrams {
    /// Send times, starting at sequence number `first`. `None` marks an answered datagram.
    on_their_way: VecDeque<Option<Duration>>,
    first: u64,
    /// One more than the highest answered sequence number.
    newest: u64,
    looked_at: Duration,
    /// Datagrams that were not answered in time.
    pub(crate) lost: u64,
    /// Duplicate replies for datagrams that are still tracked.
    pub(crate) doubled: u64,
    /// Replies that arrived after the reply to a later datagram.
    pub(crate) overtaken: u64,
    /// Replies for datagrams that are no longer tracked, such as those counted as lost.
    pub(crate) late: u64,
}

impl Datagrams {
    /// Records a sent datagram and returns its sequence number.
    pub(crate) fn send(&mut self, now: Duration) -> u64 {
        self.on_their_way.push_back(Some(now));
        self.first + self.on_their_way.len() as u64 - 1
    }

    /// Records a reply. Returns false if it is a duplicate, is late or has an unknown sequence number.
    pub(crate) fn come_back(&mut self, number: u64) -> bool {
        let Some(place) = number.checked_sub(self.first) else {
            self.late += 1;
            return false;
        };
        // A sequence number that was never sent must be corrupted.
        let Some(sent_at) = self.on_their_way.get_mut(place as usize) else { return false };
        if sent_at.take().is_none() {
            self.doubled += 1;
            return false;
        }
        self.overtaken += u64::from(number < self.newest);
        self.newest = self.newest.max(number + 1);
        true
    }

    /// Marks timed-out datagrams as lost, and returns their number.
    ///
    /// Timeouts are measured against the time of the previous call instead of `now`, so that replies queued
    /// during a stall of this process are read first.
    pub(crate) fn look(&mut self, now: Duration) -> u64 {
        let seen_until = std::mem::replace(&mut self.looked_at, now);
        let is_over = |sent_at: &Duration| *sent_at + LOST_AFTER <= seen_until;
        let before = self.lost;
        while let Some(sent_at) = self.on_their_way.pop_front_if(|one| one.as_ref().is_none_or(is_over)) {
            self.first += 1;
            self.lost += u64::from(sent_at.is_some());
        }
        self.lost - before
    }

    /// Marks all datagrams in flight as lost, at the end of the run.
    pub(crate) fn end(&mut self) {
        self.lost += self.missing();
        self.first += self.on_their_way.len() as u64;
        self.on_their_way.clear();
    }

    /// Returns the number of datagrams in flight.
    pub(crate) fn missing(&self) -> u64 {
        self.on_their_way.iter().flatten().count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Ten datagrams, 10 ms apart.
    fn ten() -> Datagrams {
        let mut datagrams = Datagrams::default();
        for number in 0..10 {
            assert_eq!(datagrams.send(ms(number * 10)), number);
        }
        datagrams
    }

    /// Fails if a reordered or duplicate reply hides a loss or counts as one.
    #[test]
    fn order_and_copies_do_not_matter() {
        let mut datagrams = ten();
        for number in [0, 1, 2, 2, 6, 4, 4, 9, 8, 7, 5] {
            datagrams.come_back(number);
        }
        assert_eq!(datagrams.missing(), 1);
        assert_eq!((datagrams.doubled, datagrams.overtaken), (2, 4));
        // The first call only records the time up to which replies have been read.
        assert_eq!(datagrams.look(LOST_AFTER + ms(500)), 0);
        assert_eq!(datagrams.look(LOST_AFTER + ms(510)), 1);
        assert_eq!((datagrams.lost, datagrams.missing(), datagrams.late), (1, 0, 0));
        // Datagram 3 arrives late and stays counted as lost.
        assert!(!datagrams.come_back(3));
        assert_eq!((datagrams.lost, datagrams.late), (1, 1));
    }

    /// Fails if replies that were queued during a stall count as lost before they are read.
    #[test]
    fn a_pause_of_this_process_loses_nothing() {
        let mut datagrams = ten();
        datagrams.look(ms(100));
        // The process stalls for a minute, and reads the queued replies only after the next check.
        assert_eq!(datagrams.look(ms(60_000)), 0);
        (0..10).for_each(|number| assert!(datagrams.come_back(number)));
        assert_eq!(datagrams.look(ms(60_010)), 0);
        assert_eq!((datagrams.lost, datagrams.late), (0, 0));
    }

    /// Fails if answered datagrams stay in memory, or if a sequence number that was never sent is accepted.
    #[test]
    fn memory_ends_with_the_time_to_wait() {
        let mut datagrams = Datagrams::default();
        for number in 0..100_000 {
            let now = ms(number * 10);
            datagrams.send(now);
            // Every tenth datagram is lost.
            if number % 10 > 0 {
                assert!(datagrams.come_back(number));
            }
            datagrams.look(now);
            assert!(datagrams.on_their_way.len() <= 502, "{}", datagrams.on_their_way.len());
        }
        assert!(!datagrams.come_back(u64::MAX));
        datagrams.end();
        assert_eq!((datagrams.lost, datagrams.missing()), (10_000, 0));
    }
}
