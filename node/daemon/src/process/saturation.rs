//! Detects workers that are saturated while CPUs are idle, and words the note that `status` shows.

use rustix::thread::{CpuSet, sched_getaffinity};
use tidegate_config::WORKERS_MAX;

/// Number of consecutive sampling intervals for which a worker must be saturated.
pub(super) const SATURATED_INTERVALS_MIN: usize = 5;
/// A worker is saturated if it is busy for at least this share of an interval.
const SATURATED_PERCENT: u64 = 90;
/// A worker has spare capacity if it is busy for less than this share of the time.
const SPARE_CAPACITY_PERCENT: u64 = 50;
/// Idle time that is worth another worker, as a percentage of one CPU.
const IDLE_PERCENT_MIN: u64 = 75;
/// The unit of `/proc/stat` (`USER_HZ` is 100), in microseconds.
const CPU_TICK_US: u64 = 10_000;

/// The cumulative load counters at one point in time, in microseconds.
pub(super) struct LoadSample {
    pub(super) uptime_us: u64,
    pub(super) busy_us_by_worker: Vec<u64>,
    /// Idle time, summed over the CPUs on which the daemon may run.
    pub(super) cpu_idle_us: u64,
}

/// Returns the total idle time of the CPUs on which the daemon may run, or `None` if it cannot be read.
pub(super) fn read_cpu_idle_us() -> Option<u64> {
    let allowed: CpuSet = sched_getaffinity(None).ok()?;
    let proc_stat: String = std::fs::read_to_string("/proc/stat").ok()?;
    Some(sum_idle_us(&proc_stat, |cpu| cpu < CpuSet::MAX_CPU && allowed.is_set(cpu)))
}

/// Sums the `idle` and `iowait` columns of the allowed CPUs in the text of `/proc/stat`.
fn sum_idle_us(proc_stat: &str, is_allowed: impl Fn(usize) -> bool) -> u64 {
    proc_stat
        .lines()
        .filter_map(|line| line.strip_prefix("cpu")?.split_once(' '))
        .filter(|(cpu, _)| cpu.parse::<usize>().is_ok_and(&is_allowed))
        .flat_map(|(_, columns)| columns.split_whitespace().skip(3).take(2))
        .filter_map(|ticks| ticks.parse::<u64>().ok())
        .fold(0, u64::saturating_add)
        .saturating_mul(CPU_TICK_US)
}

/// Returns the increase of `counter` between two samples, as a percentage of the time between them.
fn percent_of_interval(from: &LoadSample, to: &LoadSample, counter: impl Fn(&LoadSample) -> u64) -> u64 {
    let increase: u64 = counter(to).saturating_sub(counter(from));
    increase.saturating_mul(100).checked_div(to.uptime_us.saturating_sub(from.uptime_us)).unwrap_or(0)
}

fn busy_percent(from: &LoadSample, to: &LoadSample, worker: usize) -> u64 {
    percent_of_interval(from, to, |sample| sample.busy_us_by_worker.get(worker).copied().unwrap_or(0))
}

/// Returns a note if a worker was saturated in each of the latest intervals while CPUs were idle. `samples` is
/// ordered oldest first, and `usable_cpus` takes the daemon's CPU quota into account.
pub(super) fn saturation_note(samples: &[LoadSample], usable_cpus: u32) -> Option<String> {
    let recent: &[LoadSample] = samples.get(samples.len().checked_sub(SATURATED_INTERVALS_MIN + 1)?..)?;
    let (first, last): (&LoadSample, &LoadSample) = (recent.first()?, recent.last()?);
    let worker_count: usize = last.busy_us_by_worker.len();
    let saturated: Vec<String> = (0..worker_count)
        .filter(|&worker| {
            recent.windows(2).all(|pair| busy_percent(&pair[0], &pair[1], worker) >= SATURATED_PERCENT)
        })
        .map(|worker| worker.to_string())
        .collect();
    let has_idle_cpu: bool = saturated.len() < usable_cpus as usize
        && percent_of_interval(first, last, |sample| sample.cpu_idle_us) >= IDLE_PERCENT_MIN;
    if !has_idle_cpu {
        return None;
    }
    let subject: String = match saturated.as_slice() {
        [] => return None,
        [worker] => format!("worker {worker} is"),
        workers => format!("workers {} are", workers.join(", ")),
    };
    let useful_workers_max: usize = (usable_cpus as usize).min(usize::from(WORKERS_MAX));
    let fix: String = if (0..worker_count)
        .any(|worker| busy_percent(first, last, worker) < SPARE_CAPACITY_PERCENT)
    {
        "the load is uneven, so check with `ethtool -l` that every interface has a receive queue per worker \
             (a single flow cannot be spread over workers)"
            .to_owned()
    } else if worker_count < useful_workers_max {
        format!(
            "raise `workers.count` from {worker_count} to at most {useful_workers_max}, and restart the daemon"
        )
    } else {
        return None;
    };
    Some(format!("{subject} saturated while CPUs are idle; {fix}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the samples for intervals of one second. Each entry of `loads` has the workers' busy percentages.
    fn samples(loads: &[&[u64]], idle_percent: u64) -> Vec<LoadSample> {
        (0..=loads.len())
            .map(|second| LoadSample {
                uptime_us: second as u64 * 1_000_000,
                busy_us_by_worker: (0..loads[0].len())
                    .map(|worker| loads[..second].iter().map(|load| load[worker] * 10_000).sum())
                    .collect(),
                cpu_idle_us: second as u64 * idle_percent * 10_000,
            })
            .collect()
    }

    fn note_for_steady_load(load: &[u64], idle_percent: u64, usable_cpus: u32) -> Option<String> {
        saturation_note(&samples(&[load; SATURATED_INTERVALS_MIN], idle_percent), usable_cpus)
    }

    #[test]
    fn saturated_workers_need_more_workers() {
        assert_eq!(
            note_for_steady_load(&[95, 100], 500, 8).unwrap(),
            "workers 0, 1 are saturated while CPUs are idle; raise `workers.count` from 2 to at most 8, and \
             restart the daemon"
        );
        assert_eq!(note_for_steady_load(&[89, 89], 500, 8), None);
    }

    #[test]
    fn uneven_load_needs_more_queues() {
        let note = note_for_steady_load(&[10, 100], 500, 8).unwrap();
        assert!(note.starts_with("worker 1 is saturated") && note.contains("ethtool -l"), "{note}");
    }

    #[test]
    fn saturation_must_last() {
        let (busy, calm): (&[u64], &[u64]) = (&[100], &[80]);
        let has_note = |loads: &[&[u64]]| saturation_note(&samples(loads, 300), 4).is_some();
        assert!(has_note(&[calm, busy, busy, busy, busy, busy]));
        assert!(!has_note(&[busy, busy, busy, busy]));
        assert!(!has_note(&[busy, busy, calm, busy, busy]));
        assert!(!has_note(&[busy, busy, busy, busy, busy, calm]));
    }

    #[test]
    fn note_needs_an_idle_usable_cpu() {
        assert_eq!(note_for_steady_load(&[100], 50, 4), None, "the other CPUs are busy");
        assert_eq!(note_for_steady_load(&[100, 10], 700, 1), None, "the CPU quota is used up");
    }

    #[test]
    fn idle_time_covers_only_allowed_cpus() {
        let proc_stat = "cpu  9 9 9 900 90 9\ncpu0 1 1 1 100 10 1\ncpu1 2 2 2 200 20 2\ncpu2 3 3 3 300 30 3\n\
                         intr 5 5 5 5 5\n";
        assert_eq!(sum_idle_us(proc_stat, |cpu| cpu != 1), 440 * CPU_TICK_US);
    }
}
