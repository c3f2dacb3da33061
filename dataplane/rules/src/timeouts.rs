//! Idle timeout classes: a session's timeout and the setting that it came from (J2, J3, J4, J6, F1 to F7).

/// Maximum value of any timeout setting in seconds, which is 32 days (J2, J3, F1, F2).
pub const TIMEOUT_S_MAX: u32 = 2_764_800;

/// The setting that determined a session's timeout, as printed by `session show`. The variants follow the
/// precedence of F5, and then the TCP states of J4 and J6.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum TimeoutSource {
    /// The `inactivity_timeout` of an application defined in the policy (J3, F5).
    Application,
    /// `session_ttl` of the rule (F5).
    Rule,
    /// A `[[session_ttl.port]]` entry, by its id (F2).
    SessionTtlPortEntry(u16),
    /// The policy's default session timeout, `session_ttl.default` (F1).
    SessionTtlDefault,
    /// The timeout of a predefined application (J3).
    PredefinedApplication,
    /// The protocol's default timeout (J2).
    Protocol,
    /// `timeouts.icmp_reply`: an ICMP query that was answered (J2).
    IcmpReply,
    /// `tcp.initial_timeout`: the handshake is not complete (J4).
    TcpInitial,
    /// `tcp.time_wait`: both sides have sent FIN (J6).
    TcpTimeWait,
    /// Two seconds after the final ACK of the FIN exchange (J6).
    TcpLastAck,
    /// A timeout from an earlier policy on another node. It applies until the session's next packet (F7).
    EarlierPolicy,
}

/// A part of a session's timeout, such as the part that aggressive ageing removes (J21, J22).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum AgeoutCutoff {
    Seconds(u32),
    /// A percentage of the session's timeout.
    Percent(u8),
}

impl AgeoutCutoff {
    /// Returns the length of this part of a timeout, in milliseconds.
    #[inline]
    pub fn ms_of(self, timeout_ms: u64) -> u64 {
        match self {
            AgeoutCutoff::Seconds(s) => u64::from(s) * 1000,
            AgeoutCutoff::Percent(percent) => timeout_ms * u64::from(percent) / 100,
        }
    }
}

impl std::fmt::Display for AgeoutCutoff {
    /// Formats the cutoff as it is written in the policy.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            AgeoutCutoff::Seconds(s) => write!(f, "{s}s"),
            AgeoutCutoff::Percent(p) => write!(f, "{p}%"),
        }
    }
}

/// Aggressive ageing never shortens a timeout below this many milliseconds, so that handshakes and active
/// sessions survive (J21).
pub const AGGRESSIVE_TIMEOUT_MS_MIN: u64 = 3_000;

/// A timeout class. All sessions of a class age in the same way, and an ageing epoch applies one cutoff to
/// each class.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TimeoutClass {
    /// Idle time after which the session ends, in milliseconds; `None` is `never` (F6).
    pub timeout_ms: Option<u64>,
    /// The setting that the timeout came from.
    pub source: TimeoutSource,
    /// A class-specific cutoff (J22). `None` uses `aging.early_ageout`.
    pub early_ageout_cutoff: Option<AgeoutCutoff>,
}

impl TimeoutClass {
    /// Returns the class with the maximum finite timeout that replaces this `never` class once sessions
    /// without a timeout exceed their share of the session table (F6).
    pub(crate) fn finite_fallback_class(self) -> TimeoutClass {
        TimeoutClass {
            timeout_ms: Some(u64::from(TIMEOUT_S_MAX) * 1000),
            source: self.source,
            early_ageout_cutoff: None,
        }
    }

    /// Returns the idle timeout in milliseconds during aggressive ageing, or `None` for `never`.
    #[inline]
    pub fn aggressive_timeout_ms(&self, early_ageout_s: u32) -> Option<u64> {
        let timeout_ms = self.timeout_ms?;
        let cutoff_ms =
            self.early_ageout_cutoff.unwrap_or(AgeoutCutoff::Seconds(early_ageout_s)).ms_of(timeout_ms);
        Some(timeout_ms.saturating_sub(cutoff_ms).max(timeout_ms.min(AGGRESSIVE_TIMEOUT_MS_MIN)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if ageing can shorten a timeout below `AGGRESSIVE_TIMEOUT_MS_MIN`, if a percentage is not
    /// relative to the class's own timeout, or if a `never` session expires.
    #[test]
    fn j21_j22_aggressive_ageing_shortens_timeouts() {
        use AgeoutCutoff::{Percent, Seconds};
        for (timeout_s, early_ageout_cutoff, expected_ms) in [
            (Some(1800), None, Some(1_780_000)),
            (Some(60), None, Some(40_000)),
            (Some(21), None, Some(3_000)),
            // The timeout of a TCP handshake, which equals the 20 s cutoff.
            (Some(20), None, Some(3_000)),
            (Some(4), None, Some(3_000)),
            (Some(2), None, Some(2_000)),
            (None, None, None),
            (Some(60), Some(Seconds(30)), Some(30_000)),
            (Some(60), Some(Seconds(1)), Some(59_000)),
            (Some(60), Some(Percent(40)), Some(36_000)),
            (Some(1800), Some(Percent(100)), Some(3_000)),
            (None, Some(Percent(100)), None),
        ] {
            let timeout_ms = timeout_s.map(|s: u64| s * 1000);
            let class = TimeoutClass { timeout_ms, source: TimeoutSource::Protocol, early_ageout_cutoff };
            assert_eq!(class.aggressive_timeout_ms(20), expected_ms, "{class:?}");
        }
    }
}
