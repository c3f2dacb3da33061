//! The `[aging]` and `[limits]` settings: when aggressive ageing starts and which sessions it ends first (J20
//! to J22), and the limits that keep the session table from filling up. Per-application and per-protocol
//! cutoffs are compiled into timeout classes.

use crate::objects::ApplicationRef;
use crate::timeouts::AgeoutCutoff;

/// Maximum number of entries in `aging.early`.
pub const EARLY_AGEOUT_ENTRIES_MAX: usize = 16;

/// `[aging]` (J20 to J22).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgingSettings {
    /// Session table occupancy, in percent, above which aggressive ageing starts. 100 disables aggressive
    /// ageing.
    pub high_watermark: u32,
    /// Session table occupancy, in percent, below which aggressive ageing stops.
    pub low_watermark: u32,
    /// During aggressive ageing, a session ends when less than this many seconds of its timeout remain.
    pub early_ageout_s: u32,
    /// Minimum duration of aggressive ageing, in seconds.
    pub dwell_s: u32,
    /// Cutoffs that override `early_ageout` for specific sessions.
    pub early_ageout_overrides: Vec<EarlyAgeout>,
    /// During aggressive ageing, a new flow may displace an established session that has been idle this long.
    pub displace_idle: Option<AgeoutCutoff>,
}

impl Default for AgingSettings {
    fn default() -> Self {
        AgingSettings {
            high_watermark: 100,
            low_watermark: 100,
            early_ageout_s: 20,
            dwell_s: 2,
            early_ageout_overrides: Vec::new(),
            displace_idle: None,
        }
    }
}

impl AgingSettings {
    /// Returns true if aggressive ageing is disabled.
    pub fn is_aggressive_ageing_disabled(&self) -> bool {
        self.high_watermark >= 100
    }
}

/// One entry of `aging.early`, which sets the aggressive-ageing cutoff for some sessions (J22).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EarlyAgeout {
    pub scope: EarlyAgeoutScope,
    /// During aggressive ageing, a session in `scope` ends when less than this much of its timeout remains.
    pub remaining_timeout_cutoff: AgeoutCutoff,
}

/// The sessions to which an aggressive-ageing cutoff applies. The most specific scope takes precedence.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EarlyAgeoutScope {
    Application(ApplicationRef),
    /// Sessions with this IP protocol number.
    Protocol(u8),
    /// Sessions that use their protocol's default timeout.
    Defaults,
}

/// `[limits]`: restrictions on the use of the session table. 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionLimitSettings {
    /// Percentage of the session table reserved for sessions replicated from peers and those of `critical`
    /// rules. `None` means 2 in a cluster and 0 on a standalone node.
    pub reserve_percent: Option<u32>,
    /// Maximum number of sessions per source address (or IPv6 /64) in each zone.
    pub sessions_per_source: u32,
    /// Maximum percentage of the session table that half-open TCP connections may use. Beyond that, the
    /// oldest are displaced.
    pub half_open_percent: u32,
    /// True if the policy sets `fair_share = false`.
    pub is_fair_share_disabled: bool,
}

/// Default of `reserve_percent` in a cluster.
pub const CLUSTER_RESERVE_PERCENT_DEFAULT: u32 = 2;

impl SessionLimitSettings {
    /// Returns the effective percentage of the session table that is reserved (see `reserve_percent`).
    pub fn effective_reserve_percent(&self, clustered: bool) -> u32 {
        self.reserve_percent.unwrap_or(if clustered { CLUSTER_RESERVE_PERCENT_DEFAULT } else { 0 })
    }
}
