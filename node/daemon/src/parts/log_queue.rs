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
const LINES_MAX: usize = 4_096;
/// Retry delay after a failed write.
const AGAIN: Duration = Duration::from_millis(250);
/// Maximum wait at exit for the remaining lines to be written.
const FINISH_MAX: Duration = Duration::from_millis(500);
/// Interval for checking at exit whether the remaining lines have been written.
const FINISH_LOOK: Duration = Duration::from_millis(5);

static LOG: OnceLock<LogQueue> = OnceLock::new();

/// State shared between the log thread and the threads that log.
#[derive(Debug, Default)]
struct LogState {
    waiting: AtomicUsize,
    /// True if a write failed or the queue was full, and no line has been written since.
    fails: AtomicBool,
    /// Total number of dropped lines. `unsaid` counts those not yet reported in the log.
    lost: AtomicU64,
    unsaid: AtomicU64,
}

/// A handle for queueing log lines.
#[derive(Clone, Debug)]
pub(crate) struct LogQueue {
    lines: SyncSender<Vec<u8>>,
    state: Arc<LogState>,
    /// True if the output goes to the systemd journal.
    in_journal: bool,
}

/// A writer for one log line, which adds the level prefix for the journal.
pub(crate) struct LogLine<'a> {
    queue: &'a LogQueue,
    level: &'static str,
}

impl LogQueue {
    /// Returns the process-wide queue, which writes to stderr.
    pub(crate) fn to_stderr() -> LogQueue {
        let begin = || {
            let journal = std::env::var_os("JOURNAL_STREAM");
            LogQueue::begin(io::stderr(), journal.is_some_and(|it| is_journal(&it, io::stderr())))
        };
        LOG.get_or_init(begin).clone()
    }

    fn begin(out: impl Write + Send + 'static, in_journal: bool) -> LogQueue {
        let (lines, queue) = mpsc::sync_channel(LINES_MAX);
        let state = Arc::<LogState>::default();
        let of_thread = state.clone();
        let thread = std::thread::Builder::new().name("log".to_owned());
        if thread.spawn(move || write_all(&queue, &of_thread, out)).is_err() {
            // Nothing can be written without the thread, but callers continue.
            state.fails.store(true, Ordering::Relaxed);
        }
        LogQueue { lines, state, in_journal }
    }

    fn send(&self, line: Vec<u8>) {
        self.state.waiting.fetch_add(1, Ordering::SeqCst);
        if self.lines.try_send(line).is_err() {
            self.state.waiting.fetch_sub(1, Ordering::SeqCst);
            self.state.fails.store(true, Ordering::Relaxed);
            self.state.lost.fetch_add(1, Ordering::Relaxed);
            self.state.unsaid.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to `FINISH_MAX` for the queue to drain.
    fn finish(&self) {
        let begun = Instant::now();
        while self.state.waiting.load(Ordering::SeqCst) > 0 && begun.elapsed() < FINISH_MAX {
            std::thread::sleep(FINISH_LOOK);
        }
    }
}

/// Returns true if `out` is the stream named by `JOURNAL_STREAM` (systemd.exec(5)). The output may have been
/// redirected since systemd set the variable.
fn is_journal(named: &OsStr, out: impl AsFd) -> bool {
    let file = out.as_fd().try_clone_to_owned().map(File::from);
    file.and_then(|file| file.metadata()).is_ok_and(|it| *named == *format!("{}:{}", it.dev(), it.ino()))
}

/// Returns the syslog priority prefix for a level.
fn prefix(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// Waits briefly at process exit for the queued lines to be written.
pub(crate) fn finish() {
    if let Some(log) = LOG.get() {
        log.finish();
    }
}

/// Returns the total number of dropped lines.
pub(crate) fn lines_lost() -> u64 {
    LOG.get().map_or(0, |log| log.state.lost.load(Ordering::Relaxed))
}

/// Returns an error message if the log currently cannot be written.
pub(crate) fn trouble() -> Option<String> {
    LOG.get().filter(|log| log.state.fails.load(Ordering::Relaxed)).map(|_| {
        format!(
            "cannot write the log: either the disk is full, or the process that reads the daemon's output \
             has stopped (lines lost so far: {})",
            lines_lost()
        )
    })
}

fn write_all(queue: &Receiver<Vec<u8>>, state: &LogState, mut out: impl Write) {
    for line in queue {
        while out.write_all(&line).and_then(|()| out.flush()).is_err() {
            state.fails.store(true, Ordering::Relaxed);
            std::thread::sleep(AGAIN);
        }
        state.fails.store(false, Ordering::Relaxed);
        state.waiting.fetch_sub(1, Ordering::SeqCst);
        let lost = state.unsaid.swap(0, Ordering::Relaxed);
        if lost > 0 {
            tracing::warn!(lines = lost, "log lines were dropped because they could not be written in time");
        }
    }
}

impl Write for LogLine<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.send([self.level.as_bytes(), line].concat());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogQueue {
    type Writer = LogLine<'a>;

    fn make_writer(&'a self) -> LogLine<'a> {
        LogLine { queue: self, level: "" }
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> LogLine<'a> {
        LogLine { queue: self, level: if self.in_journal { prefix(*line.level()) } else { "" } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Mutex;
    use tracing_subscriber::layer::SubscriberExt;

    /// A fake disk with a "full" flag and the bytes written. Writes fail while the flag is set.
    #[derive(Clone, Default)]
    struct Disk(Arc<Mutex<(bool, Vec<u8>)>>);

    impl Write for Disk {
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

    fn written(disk: &Disk) -> Vec<String> {
        String::from_utf8(disk.0.lock().unwrap().1.clone()).unwrap().lines().map(str::to_owned).collect()
    }

    fn wait_until_written(log: &LogQueue) {
        while log.state.waiting.load(Ordering::SeqCst) > 0 {
            std::thread::sleep(FINISH_LOOK);
        }
    }

    /// Fails if `journalctl -p warning` would find no warnings, or if other readers get level prefixes.
    #[test]
    fn the_journal_is_told_levels_and_nobody_else() {
        for (in_journal, begins) in [(true, ["<3>", "<4>", "<6>"]), (false, [""; 3])] {
            let disk = Disk::default();
            let log = LogQueue::begin(disk.clone(), in_journal);
            let layer = tracing_subscriber::fmt::layer().with_writer(log.clone()).without_time();
            let subscriber = tracing_subscriber::registry().with(layer.with_ansi(false).with_level(false));
            tracing::subscriber::with_default(subscriber, || {
                tracing::error!(target: "t", "one");
                tracing::warn!(target: "t", "two");
                tracing::info!(target: "t", "three");
            });
            wait_until_written(&log);
            let wanted =
                begins.iter().zip(["one", "two", "three"]).map(|(begin, text)| format!("{begin}t: {text}"));
            assert_eq!(written(&disk), wanted.collect::<Vec<_>>());
        }
        let file = File::open("/dev/null").unwrap();
        let own = file.metadata().map(|it| format!("{}:{}", it.dev(), it.ino())).unwrap();
        assert!(is_journal(OsStr::new(&own), &file));
        assert!(!is_journal(OsStr::new("8:1"), &file));
    }

    /// Fails if a full disk blocks callers or ends the log, if lines that fit in the queue are lost, or if
    /// dropped lines are not counted.
    #[test]
    fn a_full_disk_costs_lines_and_nothing_else() {
        let disk = Disk::default();
        let log = LogQueue::begin(disk.clone(), false);
        let wait_until_written = || wait_until_written(&log);
        log.make_writer().write_all(b"first\n").unwrap();
        wait_until_written();
        disk.0.lock().unwrap().0 = true;
        let sent = LINES_MAX + 100;
        (0..sent).for_each(|n| log.make_writer().write_all(format!("{n}\n").as_bytes()).unwrap());
        assert!(log.state.fails.load(Ordering::Relaxed));
        let lost = log.state.lost.load(Ordering::Relaxed) as usize;
        // The log thread may already have dequeued one line.
        assert!((99..=100).contains(&lost), "{lost}");
        disk.0.lock().unwrap().0 = false;
        wait_until_written();
        assert_eq!(written(&disk).len(), 1 + sent - lost);
        assert!(!log.state.fails.load(Ordering::Relaxed));
    }
}
