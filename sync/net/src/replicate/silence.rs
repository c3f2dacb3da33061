//! Finds the local cluster addresses at which a peer's heartbeats have stopped, although they arrive at another.
//!
//! Heartbeats are counted instead of timed, so a stall of either node makes no address look silent.

use super::interfaces::HEARTBEATS_PER_INTERVAL;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use tokio::sync::Notify;

/// An address is silent once it has missed the heartbeats of five intervals.
const MISSED_HEARTBEATS_MIN: u32 = 5 * HEARTBEATS_PER_INTERVAL;
/// Further addresses are not watched.
const ADDRESSES_MAX: usize = 8;

#[derive(Default)]
struct WatchedAddress {
    missed_heartbeats: AtomicU32,
    has_ever_received: AtomicBool,
}

/// Only the heartbeat thread writes this. Addresses are given by their index among the advertised ones.
#[derive(Default)]
pub(crate) struct SilenceDetector {
    addresses: [WatchedAddress; ADDRESSES_MAX],
    last_counted_poll: AtomicU64,
    /// Notified when an address that has worked falls silent.
    pub(super) fell_silent: Notify,
}

impl SilenceDetector {
    /// Call this for the first copy of each heartbeat. Those that one poll of the sockets finds count as one,
    /// because the other sockets may not have been read yet.
    pub(super) fn expect_at_all_addresses(&self, poll_number: u64) {
        if self.last_counted_poll.swap(poll_number, Relaxed) == poll_number {
            return;
        }
        for address in
            self.addresses.iter().filter(|it| it.missed_heartbeats.load(Relaxed) < MISSED_HEARTBEATS_MIN)
        {
            if address.missed_heartbeats.fetch_add(1, Relaxed) + 1 == MISSED_HEARTBEATS_MIN
                && address.has_ever_received.load(Relaxed)
            {
                self.fell_silent.notify_one();
            }
        }
    }

    pub(super) fn record_arrival(&self, index: usize) {
        if let Some(address) = self.addresses.get(index) {
            address.missed_heartbeats.store(0, Relaxed);
            address.has_ever_received.store(true, Relaxed);
        }
    }

    pub(super) fn is_silent(&self, index: usize) -> bool {
        self.addresses
            .get(index)
            .is_some_and(|it| it.missed_heartbeats.load(Relaxed) >= MISSED_HEARTBEATS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_after_stall_is_no_silence() {
        let detector = SilenceDetector::default();
        let receive_at_first_address = |poll_number| {
            detector.expect_at_all_addresses(poll_number);
            detector.record_arrival(0);
        };
        [1; 64].into_iter().for_each(receive_at_first_address);
        assert!(!detector.is_silent(1));
        (2..=15).for_each(receive_at_first_address);
        assert!(!detector.is_silent(0) && detector.is_silent(1));
        detector.record_arrival(1);
        assert!(!detector.is_silent(1));
    }
}
