//! A shard's replication state for one peer.

use super::delay::Delay;
use super::status::{PeerStatus, Received, SentRecords};
use super::usual_delay::UsualDelay;
use super::{ResyncWhy, SOON_MS, ShardConfig};
use crate::replication::batch_writer::BatchWriter;
use std::collections::{BTreeMap, VecDeque};
use tidegate_dataplane::engine::{Book, Peer};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// Number of pending changes from which `gather_many_ms` replaces `gather_ms` as the batch interval. This
/// corresponds to 8,000 changes per second.
const MANY: usize = 64;
/// Maximum backoff between repeated resync requests.
const WANT_PAUSE_MS_MAX: u64 = 10_000;
/// Initial backoff between repeated resync requests.
const WANT_PAUSE_MS: u64 = 100;
/// Maximum number of a peer's query rounds with unsent answers. Further rounds are not answered, and time out
/// at the peer.
const ANSWERS_MAX: usize = 256;

/// Maximum interval between batches that request an immediate acknowledgement, while there are changes to
/// send.
const AWAITED_MS: u64 = 100;
/// Approximate size of an encoded record.
const RECORD_BYTES: usize = 96;
/// How long a peer counts as forwarding packets of sessions that it does not own, after it last sent an
/// update of such a session. During this time, the short batch interval applies.
const SHARES_MS: u64 = 10_000;

/// A pending resync request, which is repeated with exponential backoff.
#[derive(Debug)]
pub(super) struct Want {
    pub(super) why: ResyncWhy,
    pub(super) since: Now,
    next_at: Now,
    pause_ms: u64,
}

impl Want {
    /// Creates a request that is due at `since`.
    fn new(why: ResyncWhy, since: Now) -> Self {
        Want { why, since, next_at: since, pause_ms: WANT_PAUSE_MS }
    }

    /// Delays the first request by the initial backoff.
    fn after_pause(self) -> Self {
        Want { next_at: Now(self.since.0 + WANT_PAUSE_MS), ..self }
    }

    /// Returns true if the request is due, and in that case schedules the next one and doubles the backoff.
    pub(super) fn is_due(&mut self, now: Now) -> bool {
        let due = now >= self.next_at;
        if due {
            self.next_at = Now(now.0 + self.pause_ms);
            self.pause_ms = (2 * self.pause_ms).min(WANT_PAUSE_MS_MAX);
        }
        due
    }
}

/// An outgoing resync.
#[derive(Debug)]
pub(super) struct ResyncOut {
    pub(super) number: u64,
    /// Digest of the view when the resync began. `None` before the begin marker is sent, and after a view
    /// change.
    pub(super) view: Option<u64>,
    /// Sessions that other nodes own are also sent if this node logged a change to them at or after this log
    /// sequence number.
    pub(super) observed_since: u64,
    pub(super) phase: Phase,
    pub(super) since: Now,
    pub(super) told: u64,
}

/// The progress of a [`ResyncOut`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The begin marker has yet to be sent.
    Begin,
    /// Scanning the session table, from this slot.
    Scan(u32),
    /// Scanning the tombstones, from this index.
    Tombstones(u32),
    /// Sending the changes made up to the end of the scan, which are the log entries below this sequence
    /// number.
    CatchUp(u64),
}

/// An incoming resync.
#[derive(Debug)]
pub(super) struct ResyncIn {
    pub(super) number: u64,
    /// The mark-and-sweep generation for sessions received since the resync began.
    pub(super) mark: u32,
    pub(super) began: Vec<bool>,
    pub(super) ended: Vec<bool>,
    /// Whether the two nodes' views have matched throughout the resync.
    pub(super) agreed: bool,
    pub(super) since: Now,
    /// The next slot to sweep. `None` until all streams have ended the resync.
    pub(super) sweep: Option<u32>,
}

/// A batch that has not been acknowledged.
#[derive(Debug)]
pub(super) struct Unacked {
    pub(super) number: u64,
    /// This batch and its predecessors cover all log entries below this sequence number.
    pub(super) cursor: u64,
    pub(super) bytes: usize,
    /// When the first item was added to the batch.
    pub(super) since: Now,
    /// Number of the resync whose end marker is in this batch.
    pub(super) completes_resync: Option<u64>,
    /// Whether the peer applies the batch immediately, which makes its acknowledgement a valid round-trip
    /// sample.
    pub(super) awaited: bool,
}

/// A pending answer to a peer's idle queries. It is sent once the change log has been sent up to sequence
/// number `after`, so that it follows the session updates that the queries caused.
#[derive(Debug)]
pub(super) struct DueAnswer {
    pub(super) after: u64,
    pub(super) shard: u16,
    pub(super) number: u64,
    pub(super) count: u32,
}

/// Send and receive state for one peer.
#[derive(Debug)]
pub(super) struct PeerExchange {
    pub(super) peer: Peer,
    pub(super) it: Boot,
    pub(super) link: Option<u64>,
    pub(super) down_at: Now,

    // Send state.
    pub(super) writer: BatchWriter,
    /// When the first item was added to the open batch.
    pub(super) first_at: Now,
    /// When the previous batch was finished.
    pub(super) finished_at: Now,
    /// When the last batch that requests an immediate acknowledgement was finished.
    pub(super) awaited_at: Now,
    /// A finished batch that has not been written to the outgoing ring yet, usually because the ring is full.
    pub(super) blocked_batch: Option<(Unacked, Vec<u8>)>,
    /// Sequence number of the next log entry to send.
    pub(super) cursor: u64,
    /// The last `Shard::run` exhausted its record budget before it reached the head of the change log.
    pub(super) is_behind: bool,
    /// All sent entries below this sequence number are acknowledged. A new link to the same incarnation
    /// resumes here.
    pub(super) acked_below: u64,
    /// The peer is known to have all changes below this sequence number. Does not advance while a resync is
    /// needed.
    pub(super) complete_below: u64,
    /// The peer is missing records that only a resync can deliver.
    pub(super) needs_resync: bool,
    /// While `needs_resync` is set, the log sequence number from which the peer may have missed this node's
    /// changes, including those to sessions that other nodes own.
    pub(super) unheard_from: u64,
    /// The peer has no capacity for some of this node's sessions.
    pub(super) peer_is_full: bool,
    pub(super) unacked: VecDeque<Unacked>,
    pub(super) unacked_bytes: usize,
    pub(super) delay: Delay,
    /// Start time and acknowledgement time of the newest round-trip sample that `delay` has not yet consumed.
    pub(super) last_ack: Option<(Now, Now)>,
    pub(super) resync: Option<ResyncOut>,
    /// Number of the resync whose end marker is in the open batch.
    pub(super) completes_resync: Option<u64>,
    pub(super) want_out: Option<Want>,
    pub(super) due_answers: VecDeque<DueAnswer>,
    /// When the peer last sent an update of a session that it neither created nor owns. The peer forwards
    /// packets of that session, so it needs updates without delay.
    pub(super) shares_at: Option<Now>,

    // Receive state.
    pub(super) usual_delay: UsualDelay,
    /// The newest mark-and-sweep generation. Received sessions are marked with a generation, so that the
    /// sweep after a resync can find those that the resync omitted. It only increases during the life of the
    /// process.
    pub(super) mark: u32,
    /// The first mark-and-sweep generation of the peer's current incarnation.
    pub(super) boot_mark: u32,
    /// The mark-and-sweep generation assigned to received sessions, by stream.
    pub(super) marks: Vec<u32>,
    pub(super) resync_in: Option<ResyncIn>,
    pub(super) want_in: Option<Want>,
    /// Number of the peer's sessions dropped because the local table was full, since the peer's latest resync
    /// began.
    pub(super) missed: u64,
    /// Whether `ShardNews::NoRoom` has been reported for the peer's sessions, and `ShardNews::Room` has not
    /// followed yet.
    pub(super) no_room: bool,

    pub(super) sent: SentRecords,
    pub(super) received: Received,
    pub(super) refused: BTreeMap<&'static str, u64>,
    pub(super) resyncs: [u64; ResyncWhy::ALL.len()],
}

impl PeerExchange {
    pub(super) fn new(peer: Peer, it: Boot, config: &ShardConfig) -> Self {
        PeerExchange {
            peer,
            it,
            link: None,
            down_at: Now(0),
            writer: BatchWriter::new(config.flush_bytes),
            first_at: Now(0),
            finished_at: Now(0),
            awaited_at: Now(0),
            blocked_batch: None,
            cursor: 0,
            is_behind: false,
            acked_below: 0,
            complete_below: 0,
            needs_resync: true,
            unheard_from: u64::MAX,
            peer_is_full: false,
            unacked: VecDeque::new(),
            unacked_bytes: 0,
            delay: Delay::default(),
            last_ack: None,
            resync: None,
            completes_resync: None,
            want_out: None,
            due_answers: VecDeque::new(),
            shares_at: None,
            usual_delay: UsualDelay::default(),
            mark: 0,
            boot_mark: 0,
            marks: Vec::new(),
            resync_in: None,
            want_in: None,
            missed: 0,
            no_room: false,
            sent: SentRecords::default(),
            received: Received::default(),
            refused: BTreeMap::new(),
            resyncs: [0; ResyncWhy::ALL.len()],
        }
    }

    /// Resets the state for a new incarnation of the peer. The peer has no sessions and needs a resync. A new
    /// mark-and-sweep generation distinguishes its sessions from those that its previous incarnation sent.
    pub(super) fn begin_boot(&mut self, it: Boot, head: u64, now: Now) {
        self.it = it;
        self.mark += 1;
        self.boot_mark = self.mark;
        self.peer_is_full = false;
        (self.missed, self.no_room) = (0, false);
        (self.resync_in, self.want_in) = (None, None);
        (self.acked_below, self.unheard_from) = (u64::MAX, u64::MAX);
        self.lose(ResyncWhy::Joined, head, now);
    }

    /// Starts a link to the current incarnation. Sending resumes after the last acknowledged change.
    pub(super) fn begin_link(&mut self, link: u64, streams: u16, config: &ShardConfig, now: Now) {
        self.end_link(config, now);
        self.link = Some(link);
        // The clock of a paused VM may have stopped too. Reset the transit delay baseline, so that the peer's
        // batches do not appear late.
        self.usual_delay = UsualDelay::default();
        self.marks = vec![self.mark; usize::from(streams)];
        self.cursor = self.acked_below;
        if self.needs_resync {
            let why = self.want_out.as_ref().map_or(ResyncWhy::Interrupted, |w| w.why);
            self.want_out = Some(Want::new(why, now));
        }
        // Discard a partly received resync. The sender knows that it has to start again.
        self.resync_in = self.resync_in.take().filter(|r| r.sweep.is_some());
    }

    /// Marks the link as down, and discards unsent and unacknowledged batches and any outgoing resync.
    pub(super) fn end_link(&mut self, config: &ShardConfig, now: Now) {
        self.link = None;
        self.down_at = now;
        self.writer = BatchWriter::new(config.flush_bytes);
        (self.blocked_batch, self.resync, self.completes_resync) = (None, None, None);
        self.unacked.clear();
        self.unacked_bytes = 0;
        self.due_answers.clear();
    }

    /// Records that the peer has missed log entries: requests an outgoing resync and moves the cursor to
    /// `head`.
    pub(super) fn lose(&mut self, why: ResyncWhy, head: u64, now: Now) {
        self.needs_resync = true;
        self.unheard_from = self.unheard_from.min(self.acked_below);
        (self.cursor, self.acked_below) = (head, head);
        (self.resync, self.completes_resync) = (None, None);
        // A resync that is already in flight does not cover the missed entries.
        self.unacked.iter_mut().for_each(|batch| batch.completes_resync = None);
        self.blocked_batch.iter_mut().for_each(|(batch, _)| batch.completes_resync = None);
        self.due_answers.clear();
        self.resyncs[why as usize] += 1;
        self.want_out = Some(Want::new(why, now));
    }

    /// Schedules a request for a resync from the peer, after a backoff.
    pub(super) fn want_in(&mut self, why: ResyncWhy, now: Now) {
        self.resyncs[why as usize] += 1;
        match &mut self.want_in {
            // Keep the current backoff.
            Some(want) => want.why = why,
            None => self.want_in = Some(Want::new(why, now).after_pause()),
        }
    }

    /// Queues the answer to a round of idle queries, or drops it if the queue is full.
    pub(super) fn answer(&mut self, answer: DueAnswer) {
        if self.due_answers.len() < ANSWERS_MAX {
            self.due_answers.push_back(answer);
        }
    }

    /// Updates the round-trip estimate from the newest acknowledgement, and returns the estimate in
    /// microseconds.
    pub(super) fn measure(&mut self, now: Now) -> u64 {
        if let Some((since, at)) = self.last_ack.take() {
            self.delay.take(since, at);
        }
        self.delay.us(self.unacked.iter().find(|b| b.awaited).map(|b| b.since), now)
    }

    /// Returns how much longer pending changes should be delayed for batching, or 0 if they are due.
    pub(super) fn pause_ms(&self, book: &Book, config: &ShardConfig, now: Now) -> u64 {
        let waiting = book.log_head().saturating_sub(self.cursor) as usize;
        let is_waited_for = self.is_waited_for(book, now);
        let batches = if is_waited_for { 1 } else { config.gather_batches };
        if self.is_behind || self.writer.len() + waiting * RECORD_BYTES >= batches * config.flush_bytes {
            return 0;
        }
        let from_one_to_the_next = match is_waited_for {
            true => config.flush_ms,
            false if waiting >= MANY => config.gather_many_ms,
            false => config.gather_ms,
        };
        from_one_to_the_next.saturating_sub(now.since(self.finished_at))
    }

    /// Returns true if packets depend on prompt replication: the peer forwards packets of sessions that it
    /// does not own, or this node holds first packets until their sessions are acknowledged.
    fn is_waited_for(&self, book: &Book, now: Now) -> bool {
        self.shares_at.is_some_and(|at| now.since(at) < SHARES_MS) || book.holds_packets()
    }

    /// Returns true if progress depends on the peer's acknowledgements: a resync is needed or running, or
    /// more than half of the allowed batches are unacknowledged.
    pub(super) fn waits_for_acks(&self, config: &ShardConfig) -> bool {
        let ends = self.completes_resync.is_some() || self.resync.is_some();
        ends || self.needs_resync || self.unacked.len() > config.unacked_max / 2
    }

    /// Returns true if the peer should apply and acknowledge the next batch immediately. Other batches wait
    /// until the peer's worker next runs. Also returns true every `AWAITED_MS`, to measure the round-trip
    /// time. In cluster format 0, peers apply every batch immediately.
    pub(super) fn is_awaited(&self, book: &Book, config: &ShardConfig, now: Now) -> bool {
        self.is_waited_for(book, now)
            || self.waits_for_acks(config)
            || now.since(self.awaited_at) >= AWAITED_MS
    }

    /// Returns the time until work for this peer is due, or `None` if no timer is needed.
    pub(super) fn again_ms(&self, book: &Book, config: &ShardConfig, now: Now) -> Option<u64> {
        self.link?;
        if self.blocked_batch.is_some() || self.resync.is_some() || self.resync_in.is_some() {
            return Some(SOON_MS);
        }
        let waits = !self.writer.is_empty() || self.cursor < book.log_head();
        // At the limit of unacknowledged batches, the next acknowledgement resumes sending.
        (waits && self.unacked.len() < config.unacked_max)
            .then(|| self.pause_ms(book, config, now).max(SOON_MS))
    }

    /// Returns true if records can be sent immediately.
    pub(super) fn has_more(&self, book: &Book, config: &ShardConfig, now: Now) -> bool {
        let scans = |r: &ResyncOut| !matches!(r.phase, Phase::CatchUp(_));
        let changes = self.cursor < book.log_head() && self.pause_ms(book, config, now) == 0;
        let waits = changes || self.resync.as_ref().is_some_and(scans);
        self.link.is_some()
            && waits
            && self.blocked_batch.is_none()
            && self.unacked.len() < config.unacked_max
    }

    /// Processes a cumulative acknowledgement of batch `number`, received at `at`. Returns the number of the
    /// resync whose end marker it covers, if any.
    pub(super) fn acked(&mut self, number: u64, at: Now) -> Option<u64> {
        let mut ended = None;
        while let Some(batch) = self.unacked.pop_front_if(|b| b.number <= number) {
            self.unacked_bytes -= batch.bytes;
            if batch.awaited {
                self.last_ack = Some((batch.since, at));
            }
            self.acked_below = self.acked_below.max(batch.cursor);
            if batch.completes_resync.is_some() {
                ended = batch.completes_resync;
            }
        }
        if ended.is_some() && self.resync.is_none() {
            self.needs_resync = false;
            self.unheard_from = u64::MAX;
            self.want_out = None;
        }
        if !self.needs_resync {
            self.complete_below = self.acked_below;
        }
        ended
    }

    pub(super) fn status(&self, head: u64) -> PeerStatus {
        let kept = self.blocked_batch.as_ref().map_or(0, |(_, frame)| frame.len());
        PeerStatus {
            peer: self.peer,
            it: self.it,
            link: self.link,
            lag_entries: if self.link.is_some() { head.saturating_sub(self.cursor) } else { 0 },
            pending_bytes: (self.unacked_bytes + kept + self.writer.len()) as u64,
            batches_unacked: self.unacked.len() as u64,
            acked: self.complete_below,
            resync_out: self.resync.as_ref().map(|r| (r.number, r.since.0, r.told)),
            resync_in: self.resync_in.as_ref().map(|r| (r.number, r.since.0, r.sweep.is_some())),
            wants: self.want_out.as_ref().or(self.want_in.as_ref()).map(|w| w.why),
            no_room: self.no_room,
            sent: self.sent,
            received: self.received,
            refused: self.refused.iter().map(|(why, n)| (*why, *n)).collect(),
            resyncs: self.resyncs,
        }
    }
}
