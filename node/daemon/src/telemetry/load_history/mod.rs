//! This node's load history for the last hour and day, kept across restarts. The status page charts it.

mod cpu;
mod series;

use crate::core::NodeCore;
use crate::services::ZoneServicesStatus;
use cpu::CpuTimes;
use series::LoadSeries;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::files::read_utf8;
use tidegate_api::{LoadSpan, LoadStep};
use tidegate_dataplane::drops::DropCounters;
use tidegate_util::files::{DEFAULT_MODE, write_durably};
use tidegate_util::{lock, unix_ms};

const SAMPLE_INTERVAL_MS: u64 = LoadSpan::Hour.step_s() * 1_000;
/// Number of samples between two writes of the file, and so the most that a crash can lose.
const SAMPLES_PER_SAVE: u32 = 6;
/// Maximum file size to read. A full history with every drop reason is smaller.
const MAX_FILE_BYTES: usize = 4 << 20;
/// Maximum wait for the disk at shutdown.
const SHUTDOWN_SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The load history and the file that persists it.
pub(crate) struct LoadHistory {
    /// The lock serializes writes to the file.
    file_path_lock: Mutex<PathBuf>,
    series: Mutex<LoadSeries>,
}

impl LoadHistory {
    /// Loads the history from the cluster directory.
    pub(crate) fn open(directory: &Path) -> Arc<LoadHistory> {
        let file = directory.join("load.json");
        // The file does not exist at the first start.
        let series = read_utf8(&file, MAX_FILE_BYTES).ok().map(|text| {
            serde_json::from_str(&text).unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot parse {}, so the charts on the status page will start empty: {error}",
                    file.display()
                );
                LoadSeries::default()
            })
        });
        Arc::new(LoadHistory {
            file_path_lock: Mutex::new(file),
            series: Mutex::new(series.unwrap_or_default()),
        })
    }

    /// Returns the samples for `span`, oldest first.
    pub(crate) fn samples(&self, span: LoadSpan) -> Vec<LoadStep> {
        lock(&self.series).steps_in_span(span)
    }

    /// Saves the history at shutdown.
    pub(crate) async fn save_at_shutdown(self: &Arc<Self>) {
        drop(tokio::time::timeout(SHUTDOWN_SAVE_TIMEOUT, self.save()).await);
    }

    async fn save(self: &Arc<Self>) -> io::Result<()> {
        let history = self.clone();
        let written = tokio::task::spawn_blocking(move || {
            let file = lock(&history.file_path_lock);
            let text = match &*lock(&history.series) {
                series if series.is_empty() => return Ok(()),
                series => serde_json::to_vec(series)?,
            };
            write_durably(&file, &text, DEFAULT_MODE)
        });
        written.await.map_err(io::Error::other)?
    }
}

/// Records one sample per interval and saves the history periodically. Never returns.
pub(crate) async fn record_load_samples(
    core: Arc<NodeCore>,
    services: Arc<ZoneServicesStatus>,
    history: Arc<LoadHistory>,
) {
    let (mut before, mut last_save_succeeded) = (CumulativeCounters::collect(&core, &services).await, true);
    for count in (0..SAMPLES_PER_SAVE).cycle() {
        // Align to the wall clock, so that all nodes use the same intervals.
        tokio::time::sleep(Duration::from_millis(SAMPLE_INTERVAL_MS - unix_ms() % SAMPLE_INTERVAL_MS)).await;
        let current = CumulativeCounters::collect(&core, &services).await;
        let sample = current.delta_since(&std::mem::replace(&mut before, current.clone()));
        lock(&history.series).add_sample(&LoadStep {
            start_unix_s: unix_ms().saturating_sub(SAMPLE_INTERVAL_MS / 2) / 1_000,
            ..sample
        });
        if count == SAMPLES_PER_SAVE - 1 {
            let written = history.save().await;
            if let (Err(error), true) = (&written, last_save_succeeded) {
                let directory = core.config.cluster.state_directory.display();
                tracing::warn!(
                    "cannot save the history for the charts on the status page in {directory}: {error}"
                );
            }
            last_save_succeeded = written.is_ok();
        }
    }
}

/// Cumulative counters since the daemon started, and the current number of sessions.
#[derive(Clone)]
struct CumulativeCounters {
    load_totals: LoadStep,
    cpu_times: CpuTimes,
}

impl CumulativeCounters {
    async fn collect(core: &NodeCore, services: &ZoneServicesStatus) -> CumulativeCounters {
        let metrics = core.workers.fresh_metrics().await;
        let mut load_totals = LoadStep { covered_ms: core.clock.now().0, ..LoadStep::default() };
        let mut drops = DropCounters::default();
        for (_, engine) in metrics.engine_metrics_by_worker() {
            load_totals.bytes += engine.counters.forwarded_bytes;
            load_totals.packets += engine.counters.forwarded_packets;
            load_totals.sessions_created += engine.counters.sessions_created;
            load_totals.peak_sessions += engine.table_summary.owned_by_this_node;
            drops.add(&engine.counters.drops);
        }
        let kernel_drops = core
            .port_control
            .metrics(&metrics.metrics_by_worker)
            .kernel_drops()
            .into_iter()
            .chain([services.drop_reason_count_and_description()]);
        let drops = drops.iter().map(|(reason, packets)| (reason.name(), packets));
        let drops = drops.chain(kernel_drops.map(|(reason, packets, _)| (reason, packets)));
        load_totals.drops =
            drops.filter(|(_, packets)| *packets > 0).map(|(it, n)| (it.to_owned(), n)).collect();
        CumulativeCounters { load_totals, cpu_times: CpuTimes::now() }
    }

    fn delta_since(&self, before: &CumulativeCounters) -> LoadStep {
        let (current, earlier) = (&self.load_totals, &before.load_totals);
        let covered_ms = current.covered_ms.saturating_sub(earlier.covered_ms);
        let dropped = |(reason, packets): (&String, &u64)| {
            let delta = packets.saturating_sub(earlier.drops.get(reason).copied().unwrap_or(0));
            (delta > 0).then(|| (reason.clone(), delta))
        };
        LoadStep {
            start_unix_s: 0,
            covered_ms,
            bytes: current.bytes.saturating_sub(earlier.bytes),
            packets: current.packets.saturating_sub(earlier.packets),
            sessions_created: current.sessions_created.saturating_sub(earlier.sessions_created),
            peak_sessions: current.peak_sessions,
            daemon_cpu_ms: self.cpu_times.daemon_cpu_ms_since(&before.cpu_times),
            machine_cpu_ms: (self.cpu_times.utilization_since(&before.cpu_times) * covered_ms as f64) as u64,
            drops: current.drops.iter().filter_map(dropped).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn history_survives_restart_and_tolerates_corrupt_file() {
        // Fails if the history is not saved, or is not loaded at startup.
        let directory = crate::fake::create_temp_dir("load");
        let history = LoadHistory::open(directory.path());
        lock(&history.series).add_sample(&LoadStep {
            start_unix_s: 600,
            covered_ms: 10_000,
            bytes: 7,
            ..LoadStep::default()
        });
        history.save().await.unwrap();
        for span in [LoadSpan::Hour, LoadSpan::Day] {
            assert_eq!(LoadHistory::open(directory.path()).samples(span)[0].bytes, 7);
        }
        std::fs::write(directory.path().join("load.json"), "{\"hour\":[{\"un").unwrap();
        assert_eq!(LoadHistory::open(directory.path()).samples(LoadSpan::Hour), []);
    }
}
