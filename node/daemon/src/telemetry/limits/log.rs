//! Writes the log lines about limits that new flows reach, at a limited rate (J14).

use super::hit::NamedHit;
use crate::core::display::{l4_port_for_display, protocol_name};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidegate_api::LimitAction;
use tidegate_dataplane::engine::{LimitHit, LimitKind};
use tidegate_util::log_rate_limit::LogRateLimiter;

/// Log lines per second for each kind of limit.
const LOG_LINES_PER_S: u32 = 1;

pub(super) struct LimitHitLog {
    /// Indexed by whether the limit is log-only, so that log-only hits cannot hide refusals.
    rate_limiters: [LogRateLimiter; 2],
    suppressed_lines: AtomicU64,
}

impl LimitHitLog {
    pub(super) fn new() -> LimitHitLog {
        LimitHitLog {
            rate_limiters: std::array::from_fn(|_| LogRateLimiter::per_second(LOG_LINES_PER_S)),
            suppressed_lines: AtomicU64::new(0),
        }
    }

    /// Returns the number of flows since startup that have reached a limit and got no log line.
    pub(super) fn suppressed_lines(&self) -> u64 {
        self.suppressed_lines.load(Ordering::Relaxed)
    }

    /// Logs a hit that stands for `flows` flows, unless the rate limit suppresses the line.
    pub(super) fn write(&self, named_hit: &NamedHit, flows: u32, now: Instant) {
        let Some(suppressed) = self.try_admit(&named_hit.hit, flows, now) else { return };
        let LimitHit { tuple, .. }: LimitHit = named_hit.hit;
        let (count, threshold): (Option<u32>, Option<u32>) = named_hit.count_and_threshold().unzip();
        let text: String = message(named_hit);
        tracing::warn!(
            protocol = protocol_name(tuple.protocol),
            source = %tuple.src,
            source_port = l4_port_for_display(&tuple, tuple.src_port),
            destination = %tuple.dst,
            destination_port = l4_port_for_display(&tuple, tuple.dst_port),
            zone = &*named_hit.zone_name,
            kind = named_hit.kind_name(),
            limit = named_hit.limit_name.as_deref(),
            count = count,
            threshold = threshold,
            left_out = suppressed,
            "{text}. Similar warnings left out of the log: {suppressed}"
        );
    }

    /// Returns the number of flows that got no line since the previous line, or `None` if this hit gets no
    /// line either.
    fn try_admit(&self, hit: &LimitHit, flows: u32, now: Instant) -> Option<u64> {
        let limiter: &LogRateLimiter = &self.rate_limiters[usize::from(hit.is_log_only)];
        let other_flows: u64 = flows.saturating_sub(1).into();
        let suppressed: Option<u64> = limiter.try_acquire_for_several(hit.kind.into_str(), other_flows, now);
        self.suppressed_lines.fetch_add(other_flows + u64::from(suppressed.is_none()), Ordering::Relaxed);
        suppressed
    }
}

fn message(named_hit: &NamedHit) -> String {
    match (named_hit.hit.kind, named_hit.action()) {
        (LimitKind::TableFull, _) => {
            "the session table is full: new sessions are refused (see `table.capacity`)".to_owned()
        }
        (LimitKind::TableReserve, _) => {
            "the session table is almost full. Only rules with `critical = true` can still create sessions \
             (see `limits.reserve_percent`)"
                .to_owned()
        }
        (LimitKind::SessionsPerSource, _) if named_hit.limit_name.is_none() => {
            "a source address has reached its session limit: its new sessions are refused (see \
             `limits.sessions_per_source`)"
                .to_owned()
        }
        (_, LimitAction::Logged) => format!("a log-only limit is exceeded: {}", named_hit.describe()),
        (_, LimitAction::Challenged) => format!("SYNs are challenged: {}", named_hit.describe()),
        _ => format!("new sessions are refused: {}", named_hit.describe()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::limit_hit;
    use std::time::Duration;

    #[test]
    fn j14_every_flow_is_logged_or_counted() {
        // Fails if events are counted instead of flows, or if one kind of hit uses up the lines of another.
        let (log, start) = (LimitHitLog::new(), Instant::now());
        let hit = limit_hit(LimitKind::SessionsPerSource, "10.0.0.7");
        assert_eq!(log.try_admit(&hit, 1, start), Some(0));
        assert_eq!(log.try_admit(&hit, 40, start), None);
        assert_eq!(log.try_admit(&LimitHit { is_log_only: true, ..hit }, 1, start), Some(0));
        assert_eq!(log.try_admit(&limit_hit(LimitKind::TableFull, "10.0.0.7"), 1, start), Some(0));
        assert_eq!(log.try_admit(&hit, 3, start + Duration::from_secs(1)), Some(42));
        assert_eq!(log.suppressed_lines(), 42);
    }
}
