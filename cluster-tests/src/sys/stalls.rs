//! Measures machine stalls: how long a runnable thread has to wait for a CPU.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Sleep interval of the measuring thread.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(10);

/// Records the longest scheduling delay of a background thread, until dropped.
#[derive(Debug)]
pub struct StallMonitor {
    longest_us: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl StallMonitor {
    /// Starts measuring.
    pub fn start() -> StallMonitor {
        let (longest_us, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (shared, should_stop) = (longest_us.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            while !should_stop.load(Ordering::Relaxed) {
                let start = Instant::now();
                std::thread::sleep(SAMPLE_INTERVAL);
                let stall = start.elapsed().saturating_sub(SAMPLE_INTERVAL);
                shared.fetch_max(stall.as_micros() as u64, Ordering::Relaxed);
            }
        });
        StallMonitor { longest_us, stop, thread: Some(thread) }
    }

    /// Returns the longest stall since the start or the last [`StallMonitor::reset`].
    pub fn longest(&self) -> Duration {
        Duration::from_micros(self.longest_us.load(Ordering::Relaxed))
    }

    /// Resets the longest stall to zero.
    pub fn reset(&self) {
        self.longest_us.store(0, Ordering::Relaxed);
    }
}

impl Drop for StallMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // The thread cannot panic.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}
