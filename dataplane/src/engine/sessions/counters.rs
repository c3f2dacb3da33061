//! Counters of sessions that expired early.

crate::counters! {
    /// Counts of sessions ended before their normal timeout, by aggressive ageing or by displacement.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub struct EarlyExpiryCounters {
        /// Sessions ended by `aging.early_ageout`.
        pub early_ageout: u64,
        /// Sessions ended by aggressive ageing at a cutoff of their own (`aging.early`).
        pub early_cutoff: u64,
        /// Unfinished TCP handshakes that were displaced to free their slots.
        pub half_open: u64,
        /// Established sessions that new flows displaced (`aging.displace_idle`).
        pub displace_idle: u64,
    }
}

impl EarlyExpiryCounters {
    pub fn total(&self) -> u64 {
        self.early_ageout + self.early_cutoff + self.half_open + self.displace_idle
    }
}
