//! Chooses the number of workers for `workers.count = "auto"`.

use crate::{Config, FRAGMENT_CACHE_DATAGRAMS_MIN, FRAMES_TOTAL_MAX, SESSION_CAPACITY_MIN, WORKERS_MAX};

/// Returns the number of CPUs that this process may use, according to its affinity and its cgroup's CPU quota.
pub fn usable_cpu_count() -> u32 {
    std::thread::available_parallelism().map_or(1, |count| u32::try_from(count.get()).unwrap_or(u32::MAX))
}

/// Returns the number of workers for `config` on `cpu_count` CPUs, which is at least 1.
///
/// A quarter of the CPUs, rounded up, is left for the kernel, which runs the fast path, and for the control
/// plane. No worker's share of the session table or the fragment cache is smaller than the minimum for a node.
pub(super) fn auto_worker_count(config: &Config, cpu_count: u32) -> u16 {
    let count: u32 = (cpu_count - cpu_count.div_ceil(4))
        .min(config.session_table_capacity / SESSION_CAPACITY_MIN)
        .min(config.fragments.max_datagrams / FRAGMENT_CACHE_DATAGRAMS_MIN)
        .min(config.frames.per_worker.map_or(u32::MAX, |frames| FRAMES_TOTAL_MAX / frames.max(1)));
    count.clamp(1, u32::from(WORKERS_MAX)) as u16
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ConfigError;
    use std::path::Path;

    /// Parses a configuration whose last section is `[workers]`, followed by `rest`.
    fn parse_with_workers(rest: &str) -> Result<Config, ConfigError> {
        let start = "policy = \"p\"\n[[port]]\nname = \"a\"\nzone = \"z\"\ninterface = \"eth0\"\n[workers]\n";
        crate::parse(Path::new("node.toml"), format!("{start}{rest}\n"))
    }

    #[test]
    fn auto_leaves_a_quarter_of_the_cpus() {
        let config = parse_with_workers("").unwrap();
        assert_eq!(config.workers.worker_count, 1, "the default is one worker");
        let counts = [0, 1, 2, 3, 4, 8, 32, 256].map(|cpus| auto_worker_count(&config, cpus));
        assert_eq!(counts, [1, 1, 1, 2, 3, 6, 24, 64]);
    }

    #[test]
    fn auto_respects_other_limits() {
        let count = |section: &str| auto_worker_count(&parse_with_workers(section).unwrap(), 64);
        assert_eq!(count("[table]\ncapacity = 5500"), 5);
        assert_eq!(count("[fragments]\ndatagrams = 128"), 2);
        assert_eq!(count("[frames]\nper_worker = 1048576"), 4);
    }

    #[test]
    fn auto_uses_the_usable_cpus() {
        let config = parse_with_workers("count = \"auto\"").unwrap();
        assert_eq!(config.workers.worker_count, auto_worker_count(&config, usable_cpu_count()));
    }

    #[test]
    fn auto_starts_one_worker_per_listed_cpu() {
        let workers = parse_with_workers("count = \"auto\"\ncpus = [2, 3, 5]").unwrap().workers;
        assert_eq!((workers.worker_count, workers.cpus), (3, Some(vec![2, 3, 5])));
        for cpus in [Vec::new(), (0..=WORKERS_MAX).collect::<Vec<u16>>()] {
            let error = parse_with_workers(&format!("count = \"auto\"\ncpus = {cpus:?}")).err().unwrap();
            assert!(error.to_string().contains("must list 1 to 64 CPUs"), "{error}");
        }
    }

    #[test]
    fn misspelt_auto_is_rejected() {
        let error = parse_with_workers("count = \"Auto\"").err().unwrap();
        assert!(error.to_string().contains("write \"auto\""), "{error}");
    }
}
