//! Remembers the flows whose denial was logged, because a denied flow has no session that would show it.

use crate::time::Now;

/// A tuple is logged again after this time at the earliest.
const REPEAT_INTERVAL_MS: u32 = 10_000;
const BUCKETS: usize = 8_192;
const ENTRIES_PER_BUCKET: usize = 8;
/// The lowest bit of `Entry::tag`, which is set once the tuple has been denied again.
const HAS_REPEATED: u32 = 1;
/// The second bit, which tells a used entry from an empty one.
const IN_USE: u32 = 2;

#[derive(Clone, Copy, Default)]
struct Entry {
    /// The upper bits of the tuple's hash, and two flags.
    tag: u32,
    logged_at_ms: u32,
}

/// The kind of log record that a denial gets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum DenialRecord {
    First,
    /// The tuple has been denied again since its last record, which the log may have discarded.
    Repeat,
}

/// A table of 65,536 tuples. If it is full, a new tuple is still logged, and replaces the oldest one of its bucket that
/// has not repeated. A scan therefore does not make the table forget a stream.
pub(super) struct LoggedDenials(Vec<[Entry; ENTRIES_PER_BUCKET]>);

impl Default for LoggedDenials {
    fn default() -> LoggedDenials {
        LoggedDenials(vec![Default::default(); BUCKETS])
    }
}

impl LoggedDenials {
    /// Records a denial of the tuple with this keyed hash. Returns `None` if the denial is not to be logged.
    pub(super) fn record(&mut self, hash: u64, now: Now) -> Option<DenialRecord> {
        let (tag, now_ms) = ((hash >> 32) as u32 & !HAS_REPEATED | IN_USE, now.wrapping_ms_u32());
        let bucket: &mut [Entry; ENTRIES_PER_BUCKET] = &mut self.0[hash as usize % BUCKETS];
        let age_ms = |entry: &Entry| now_ms.wrapping_sub(entry.logged_at_ms);
        let is_recent = |entry: &Entry| entry.tag != 0 && age_ms(entry) < REPEAT_INTERVAL_MS;
        if let Some(entry) = bucket.iter_mut().find(|it| it.tag & !HAS_REPEATED == tag) {
            if is_recent(entry) {
                entry.tag |= HAS_REPEATED;
                return None;
            }
            let has_continued: bool = entry.tag & HAS_REPEATED != 0 && age_ms(entry) < 2 * REPEAT_INTERVAL_MS;
            *entry = Entry { tag, logged_at_ms: now_ms };
            return Some(if has_continued { DenialRecord::Repeat } else { DenialRecord::First });
        }
        let replaced =
            bucket.iter_mut().max_by_key(|it| (!is_recent(it), it.tag & HAS_REPEATED == 0, age_ms(it)));
        replaced.into_iter().for_each(|entry| *entry = Entry { tag, logged_at_ms: now_ms });
        Some(DenialRecord::First)
    }
}

#[cfg(test)]
mod tests {
    use super::DenialRecord::{First, Repeat};
    use super::*;
    use crate::splitmix;

    /// Fails if a scan that overflows the table makes it forget the stream, or if a tuple of the scan is not logged.
    #[test]
    fn stream_is_logged_every_ten_seconds_during_a_scan() {
        let mut denials = LoggedDenials::default();
        let (mut scanned, mut stream_logged_at) = (1, Vec::new());
        for ms in 0..25_000 {
            for _ in 0..30 {
                scanned += 1;
                assert_eq!(denials.record(splitmix::finalize(scanned), Now(ms)), Some(First));
            }
            if ms >= 4_000
                && ms % 100 == 0
                && let Some(record) = denials.record(splitmix::finalize(1), Now(ms))
            {
                stream_logged_at.push((ms, record));
            }
        }
        assert_eq!(stream_logged_at, [(4_000, First), (14_000, Repeat), (24_000, Repeat)]);
    }

    /// Fails if a scan that comes round again gets the share of streams, with or without retransmissions.
    #[test]
    fn returning_scan_is_no_stream() {
        let mut denials = LoggedDenials::default();
        let records = [0, 15_000, 16_000, 60_000].map(|ms| denials.record(splitmix::finalize(1), Now(ms)));
        assert_eq!(records, [Some(First), Some(First), None, Some(First)]);
    }
}
