//! This node's load history for the last hour and day, kept across restarts. The status page charts it.

mod cpu;
mod steps;

use crate::parts::core::NodeCore;
use crate::parts::services::Services;
use cpu::CpuTimes;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use steps::Steps;
use tidegate_api::files::read_utf8;
use tidegate_api::moment::unix_ms;
use tidegate_api::{LoadSpan, LoadStep, lock};
use tidegate_dataplane::drops::DropCounters;

const STEP_MS: u64 = LoadSpan::Hour.step_s() * 1_000;
/// Number of samples between two writes of the file, and so the most that a crash can lose.
const WRITE_EVERY: u32 = 6;
/// Maximum file size to read. A full history with every drop reason is smaller.
const FILE_BYTES_MAX: usize = 4 << 20;
/// Maximum wait for the disk at shutdown.
const FINISH_MAX: Duration = Duration::from_secs(1);

/// The load history and the file that persists it.
pub(crate) struct LoadBook {
    /// The lock serializes writes to the file.
    file: Mutex<PathBuf>,
    steps: Mutex<Steps>,
}

impl LoadBook {
    /// Loads the history from the cluster directory.
    pub(crate) fn open(directory: &Path) -> Arc<LoadBook> {
        let file = directory.join("load.json");
        // The file does not exist at the first start.
        let steps = read_utf8(&file, FILE_BYTES_MAX).ok().map(|text| {
            serde_json::from_str(&text).unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot parse {}, so the charts on the status page will start empty: {error}",
                    file.display()
                );
                Steps::default()
            })
        });
        Arc::new(LoadBook { file: Mutex::new(file), steps: Mutex::new(steps.unwrap_or_default()) })
    }

    /// Returns the samples for `span`, oldest first.
    pub(crate) fn steps(&self, span: LoadSpan) -> Vec<LoadStep> {
        lock(&self.steps).of(span)
    }

    /// Saves the history at shutdown.
    pub(crate) async fn finish(self: &Arc<Self>) {
        drop(tokio::time::timeout(FINISH_MAX, self.write()).await);
    }

    async fn write(self: &Arc<Self>) -> io::Result<()> {
        let book = self.clone();
        let written = tokio::task::spawn_blocking(move || {
            let file = lock(&book.file);
            let text = match &*lock(&book.steps) {
                steps if steps.is_empty() => return Ok(()),
                steps => serde_json::to_vec(steps)?,
            };
            let new = file.with_extension("new");
            std::fs::write(&new, text)?;
            std::fs::rename(&new, &*file)
        });
        written.await.map_err(io::Error::other)?
    }
}

/// Records one sample per interval and saves the history periodically. Never returns.
pub(crate) async fn keep(core: Arc<NodeCore>, services: Arc<Services>, book: Arc<LoadBook>) {
    let (mut before, mut was_written) = (Totals::now(&core, &services).await, true);
    for count in (0..WRITE_EVERY).cycle() {
        // Align to the wall clock, so that all nodes use the same intervals.
        tokio::time::sleep(Duration::from_millis(STEP_MS - unix_ms() % STEP_MS)).await;
        let now = Totals::now(&core, &services).await;
        let step = now.since(&std::mem::replace(&mut before, now.clone()));
        lock(&book.steps).add(&LoadStep { unix_s: unix_ms().saturating_sub(STEP_MS / 2) / 1_000, ..step });
        if count == WRITE_EVERY - 1 {
            let written = book.write().await;
            if let (Err(error), true) = (&written, was_written) {
                let directory = core.config.cluster.directory.display();
                tracing::warn!(
                    "cannot save the history for the charts on the status page in {directory}: {error}"
                );
            }
            was_written = written.is_ok();
        }
    }
}

/// Cumulative counters since the daemon started, and the current number of sessions.
#[derive(Clone)]
struct Totals {
    counted: LoadStep,
    cpu: CpuTimes,
}

impl Totals {
    async fn now(core: &NodeCore, services: &Services) -> Totals {
        let numbers = core.workers.numbers().await;
        let mut counted = LoadStep { ms: core.started.reading().0, ..LoadStep::default() };
        let mut drops = DropCounters::default();
        for (_, engine) in numbers.engines() {
            counted.bytes += engine.counters.forwarded_bytes;
            counted.packets += engine.counters.forwarded_packets;
            counted.created += engine.counters.created;
            counted.sessions += engine.summary.owned;
            drops.add(&engine.counters.drops);
        }
        let below = core.ports.numbers(&numbers.workers).lost_below().into_iter().chain([services.refused()]);
        let drops = drops.iter().map(|(reason, packets)| (reason.name(), packets));
        let drops = drops.chain(below.map(|(reason, packets, _)| (reason, packets)));
        counted.drops = drops.filter(|(_, packets)| *packets > 0).map(|(it, n)| (it.to_owned(), n)).collect();
        Totals { counted, cpu: CpuTimes::now() }
    }

    fn since(&self, before: &Totals) -> LoadStep {
        let (now, then) = (&self.counted, &before.counted);
        let ms = now.ms.saturating_sub(then.ms);
        let dropped = |(reason, packets): (&String, &u64)| {
            let more = packets.saturating_sub(then.drops.get(reason).copied().unwrap_or(0));
            (more > 0).then(|| (reason.clone(), more))
        };
        LoadStep {
            unix_s: 0,
            ms,
            bytes: now.bytes.saturating_sub(then.bytes),
            packets: now.packets.saturating_sub(then.packets),
            created: now.created.saturating_sub(then.created),
            sessions: now.sessions,
            daemon_ms: self.cpu.daemon_ms_since(&before.cpu),
            machine_ms: (self.cpu.busy_share_since(&before.cpu) * ms as f64) as u64,
            drops: now.drops.iter().filter_map(dropped).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_later_run_goes_on_and_a_damaged_file_stops_nothing() {
        // Fails if the history is not saved, or is not loaded at startup.
        let directory = crate::fake::folder("load");
        let book = LoadBook::open(&directory);
        lock(&book.steps).add(&LoadStep { unix_s: 600, ms: 10_000, bytes: 7, ..LoadStep::default() });
        book.write().await.unwrap();
        for span in [LoadSpan::Hour, LoadSpan::Day] {
            assert_eq!(LoadBook::open(&directory).steps(span)[0].bytes, 7);
        }
        std::fs::write(directory.join("load.json"), "{\"hour\":[{\"un").unwrap();
        assert_eq!(LoadBook::open(&directory).steps(LoadSpan::Hour), []);
    }
}
