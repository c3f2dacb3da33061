//! Measures the CPU time of the daemon and of the whole machine. Forwarding on the fast path counts only
//! towards the latter.

use rustix::time::{ClockId, clock_gettime};
use std::fs::File;
use std::io::{BufRead, BufReader};

/// Cumulative CPU times.
#[derive(Clone, Copy)]
pub(super) struct CpuTimes {
    daemon_cpu_ms: u64,
    /// Busy ticks, summed over all CPUs.
    busy_ticks: u64,
    /// Busy and idle ticks, summed over all CPUs.
    total_ticks: u64,
}

impl CpuTimes {
    pub(super) fn now() -> CpuTimes {
        let daemon = clock_gettime(ClockId::ProcessCPUTime);
        let line = File::open("/proc/stat").ok().and_then(|it| BufReader::new(it).lines().next()?.ok());
        let (busy_ticks, total_ticks): (u64, u64) = parse_busy_and_total_ticks(&line.unwrap_or_default());
        CpuTimes {
            daemon_cpu_ms: (daemon.tv_sec * 1_000 + daemon.tv_nsec / 1_000_000) as u64,
            busy_ticks,
            total_ticks,
        }
    }

    pub(super) fn daemon_cpu_ms_since(&self, before: &CpuTimes) -> u64 {
        self.daemon_cpu_ms.saturating_sub(before.daemon_cpu_ms)
    }

    /// Returns the machine's CPU utilization since `before`, from 0 to 1.
    pub(super) fn utilization_since(&self, before: &CpuTimes) -> f64 {
        let busy = self.busy_ticks.saturating_sub(before.busy_ticks);
        (busy as f64 / self.total_ticks.saturating_sub(before.total_ticks).max(1) as f64).min(1.0)
    }
}

/// Parses the first line of proc_stat(5) into busy and total ticks. The fourth and fifth fields are idle and
/// iowait. Fields after the eighth are already included in the first two.
fn parse_busy_and_total_ticks(line: &str) -> (u64, u64) {
    let ticks: Vec<u64> = line.split_whitespace().skip(1).take(8).filter_map(|it| it.parse().ok()).collect();
    let total: u64 = ticks.iter().sum();
    (total - ticks.iter().skip(3).take(2).sum::<u64>(), total)
}

#[cfg(test)]
mod tests {
    #[test]
    fn interrupts_count_as_busy_but_iowait_does_not() {
        // Fails if only user and system time count, which would make a node with a saturated fast path
        // look idle.
        assert_eq!(super::parse_busy_and_total_ticks("cpu  1 2 4 100 200 8 16 32 1 1"), (63, 363));
        assert_eq!(super::parse_busy_and_total_ticks(""), (0, 0));
    }
}
