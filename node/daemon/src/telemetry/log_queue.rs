//! Writes the daemon's log on a dedicated thread, so that logging never blocks on a slow or absent reader.
//! Lines for the systemd journal are prefixed with their level, as described in sd-daemon(3).

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Queue capacity in lines. Further lines are dropped and counted.
pub(crate) const MAX_QUEUED_LINES: usize = 4_096;
/// Retry delay after a failed write.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Maximum wait at exit for the remaining lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval for checking at exit whether the remaining lines have been written.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

static LOG_QUEUE: OnceLock<LogQueue> = OnceLock::new();

/// State shared between the log thread and the threads that log.
#[derive(Debug, Default)]
struct LogQueueState {
    queued_lines: AtomicUsize,
    /// True if a write failed or the queue was full, and no line has been written since.
    is_output_failing: AtomicBool,
    /// Total number of dropped lines. `unreported_dropped_lines` counts those not yet reported in the log.
    dropped_lines: AtomicU64,
    unreported_dropped_lines: AtomicU64,
}

/// A handle for queueing log lines.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue {
    sender: SyncSender<Vec<u8>>,
    state: Arc<LogQueueState>,
    /// True if the output goes to the systemd journal.
    writes_to_systemd_journal: bool,
}

/// A writer for one log line, which adds the level prefix for the journal.
pub(crate) struct LineWriter<'a> {
    queue: &'a LogQueue,
    level_prefix: &'static str,
}

impl LogQueue {
    /// Returns the process-wide queue, which writes to stderr.
    pub(crate) fn to_stderr() -> LogQueue {
        let create = || {
            let journal = std::env::var_os("JOURNAL_STREAM");
            LogQueue::spawn(io::stderr(), journal.is_some_and(|it| is_journal_stream(&it, io::stderr())))
        };
        LOG_QUEUE.get_or_init(create).clone()
    }

    fn spawn(out: impl Write + Send + 'static, writes_to_systemd_journal: bool) -> LogQueue {
        let (sender, queue) = mpsc::sync_channel(MAX_QUEUED_LINES);
        let state = Arc::<LogQueueState>::default();
        let thread_state = state.clone();
        let thread = std::thread::Builder::new().name("log".to_owned());
        if thread.spawn(move || run_writer(&queue, &thread_state, out)).is_err() {
            // Nothing can be written without the thread, but callers continue.
            state.is_output_failing.store(true, Ordering::Relaxed);
        }
        LogQueue { sender, state, writes_to_systemd_journal }
    }

    fn send(&self, line: Vec<u8>) {
        self.state.queued_lines.fetch_add(1, Ordering::SeqCst);
        if self.sender.try_send(line).is_err() {
            self.state.queued_lines.fetch_sub(1, Ordering::SeqCst);
            self.state.is_output_failing.store(true, Ordering::Relaxed);
            self.state.dropped_lines.fetch_add(1, Ordering::Relaxed);
            self.state.unreported_dropped_lines.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to `FLUSH_TIMEOUT` for the queue to drain.
    fn flush(&self) {
        let started_at = Instant::now();
        while self.state.queued_lines.load(Ordering::SeqCst) > 0 && started_at.elapsed() < FLUSH_TIMEOUT {
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }
}

/// Returns true if `out` is the stream named by `JOURNAL_STREAM` (systemd.exec(5)). The output may have been
/// redirected since systemd set the variable.
fn is_journal_stream(stream_id: &OsStr, out: impl AsFd) -> bool {
    let file = out.as_fd().try_clone_to_owned().map(File::from);
    file.and_then(|file| file.metadata()).is_ok_and(|it| *stream_id == *format!("{}:{}", it.dev(), it.ino()))
}

/// Returns the syslog priority prefix for a level.
fn priority_prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// Waits briefly at process exit for the queued lines to be written.
pub(crate) fn flush() {
    if let Some(log) = LOG_QUEUE.get() {
        log.flush();
    }
}

/// Returns the number of further lines that the queue can hold.
pub(crate) fn free_slots() -> usize {
    MAX_QUEUED_LINES
        .saturating_sub(LOG_QUEUE.get().map_or(0, |log| log.state.queued_lines.load(Ordering::Relaxed)))
}

/// Returns the total number of dropped lines.
pub(crate) fn dropped_line_count() -> u64 {
    LOG_QUEUE.get().map_or(0, |log| log.state.dropped_lines.load(Ordering::Relaxed))
}

/// Returns an error message if the log currently cannot be written.
pub(crate) fn output_failure_message() -> Option<String> {
    LOG_QUEUE.get().filter(|log| log.state.is_output_failing.load(Ordering::Relaxed)).map(|_| {
        format!(
            "cannot write the log: either the disk is full, or the process that reads the daemon's output \
             has stopped (lines lost so far: {})",
            dropped_line_count()
        )
    })
}

fn run_writer(queue: &Receiver<Vec<u8>>, state: &LogQueueState, mut out: impl Write) {
    for line in queue {
        while out.write_all(&line).and_then(|()| out.flush()).is_err() {
            state.is_output_failing.store(true, Ordering::Relaxed);
            std::thread::sleep(WRITE_RETRY_DELAY);
        }
        state.is_output_failing.store(false, Ordering::Relaxed);
        state.queued_lines.fetch_sub(1, Ordering::SeqCst);
        let dropped = state.unreported_dropped_lines.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            tracing::warn!(
                lines = dropped,
                "log lines were dropped because they could not be written in time"
            );
        }
    }
}

impl Write for LineWriter<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.send([self.level_prefix.as_bytes(), line].concat());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = LineWriter<'a>;

    fn make_writer(&'a self) -> LineWriter<'a> {
        LineWriter { queue: self, level_prefix: "" }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> LineWriter<'a> {
        LineWriter {
            queue: self,
            level_prefix: if self.writes_to_systemd_journal {
                priority_prefix(*metadata.level())
            } else {
                ""
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tracing_subscriber::layer::SubscriberExt;

    /// A fake disk with a "full" flag and the bytes written. Writes fail while the flag is set.
    #[derive(Clone, Default)]
    struct FakeDisk(Arc<Mutex<(bool, Vec<u8>)>>);

    impl Write for FakeDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let mut disk = self.0.lock().unwrap();
            if disk.0 {
                return Err(io::ErrorKind::StorageFull.into());
            }
            disk.1.extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written_lines(disk: &FakeDisk) -> Vec<String> {
        String::from_utf8(disk.0.lock().unwrap().1.clone()).unwrap().lines().map(str::to_owned).collect()
    }

    fn wait_until_written(log: &LogQueue) {
        while log.state.queued_lines.load(Ordering::SeqCst) > 0 {
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }

    /// Fails if `journalctl -p warning` would find no warnings, or if other readers get level prefixes.
    #[test]
    fn only_journal_output_gets_level_prefixes() {
        for (writes_to_journal, prefixes) in [(true, ["<3>", "<4>", "<6>"]), (false, [""; 3])] {
            let disk = FakeDisk::default();
            let log = LogQueue::spawn(disk.clone(), writes_to_journal);
            let layer = tracing_subscriber::fmt::layer().with_writer(log.clone()).without_time();
            let subscriber = tracing_subscriber::registry().with(layer.with_ansi(false).with_level(false));
            tracing::subscriber::with_default(subscriber, || {
                tracing::error!(target: "t", "one");
                tracing::warn!(target: "t", "two");
                tracing::info!(target: "t", "three");
            });
            wait_until_written(&log);
            let expected = prefixes
                .iter()
                .zip(["one", "two", "three"])
                .map(|(expected_prefix, text)| format!("{expected_prefix}t: {text}"));
            assert_eq!(written_lines(&disk), expected.collect::<Vec<_>>());
        }
        let file = File::open("/dev/null").unwrap();
        let stream_id = file.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap();
        assert!(is_journal_stream(OsStr::new(&stream_id), &file));
        assert!(!is_journal_stream(OsStr::new("8:1"), &file));
    }

    /// Fails if a full disk blocks callers or ends the log, if lines that fit in the queue are lost, or if
    /// dropped lines are not counted.
    #[test]
    fn full_disk_drops_lines_without_blocking() {
        let disk = FakeDisk::default();
        let log = LogQueue::spawn(disk.clone(), false);
        let wait_until_written = || wait_until_written(&log);
        log.make_writer().write_all(b"first\n").unwrap();
        wait_until_written();
        disk.0.lock().unwrap().0 = true;
        let sent = MAX_QUEUED_LINES + 100;
        (0..sent).for_each(|n| log.make_writer().write_all(format!("{n}\n").as_bytes()).unwrap());
        assert!(log.state.is_output_failing.load(Ordering::Relaxed));
        let dropped = log.state.dropped_lines.load(Ordering::Relaxed) as usize;
        // The log thread may already have dequeued one line.
        assert!((99..=100).contains(&dropped), "{dropped}");
        disk.0.lock().unwrap().0 = false;
        wait_until_written();
        assert_eq!(written_lines(&disk).len(), 1 + sent - dropped);
        assert!(!log.state.is_output_failing.load(Ordering::Relaxed));
    }
}
