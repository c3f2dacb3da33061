//! The receiving end of a replication stream: decodes and validates a peer's batches, and splits them by
//! shard.
//!
//! Malformed data closes the link ([`BatchReadError`]). A well-formed but implausible record is rejected
//! individually and counted by reason ([`Doubt`]), with no other effect. The shard state (`Book`) checks
//! whether the peer has authority over a session, because that check depends on which nodes are alive.

mod dictionary;
mod judge;
#[cfg(test)]
mod tests;

pub use dictionary::{LEARNED_MAX, NameTable, PeerNames};

use super::frame::FrameError;
use super::message::{NameKind, QUESTIONS_MAX, WireItem, read_item, take};
use super::record::QuestionRecord;
use super::shard::Item;
use dictionary::Dictionary;
use judge::Judge;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// Configuration of a [`BatchReader`].
#[derive(Clone, Copy, Debug)]
pub struct BatchReaderConfig {
    /// The sending node and its incarnation.
    pub sender: Boot,
    /// This node and its incarnation.
    pub me: Boot,
    /// Stream number, which is the index of the sender's shard.
    pub stream: u16,
    /// Number of shards on this node.
    pub shards: u16,
    /// The sender's uptime when the link came up, in ms.
    pub uptime_ms: u64,
    /// Local time at which the link came up.
    pub up_at: Now,
    /// Rate limit for this stream, in records per second. Excess records are rejected. Name definitions and
    /// control items, such as resync markers, do not count.
    pub records_per_s_max: u32,
}

impl BatchReaderConfig {
    /// A rate limit above what any worker can produce. A resync at full speed sends about 2 million records
    /// per second.
    pub const RECORDS_PER_S_MAX: u32 = 8_000_000;
}

/// Approximate encoded size of a record, used to preallocate a batch's item vectors.
const RECORD_BYTES: usize = 96;

/// The reason that a record from a peer was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Doubt {
    /// The addresses, ports or protocol cannot occur in a forwarded packet.
    Tuple,
    /// The stream never defined the zone, rule or application ID, or its name is not valid in any policy.
    Name,
    /// No local ID is available for a name.
    NamesFull,
    /// The idle time exceeds the session's age, or the age or timeout is out of range.
    Age,
    /// The session's age contradicts the uptime of the node that created it, or the session names itself as
    /// its parent or as the session that it supersedes.
    Identity,
    /// The TCP state is impossible, or a non-TCP session has TCP state.
    Facts,
    /// The packet and byte counts are inconsistent, or exceed what any link can carry.
    Counters,
    /// A session deletion has an unknown reason code.
    Reason,
    /// The stream exceeded its rate limit.
    Flood,
}

impl Doubt {
    /// All variants, in discriminant order.
    pub const ALL: [Doubt; 9] = [
        Doubt::Tuple,
        Doubt::Name,
        Doubt::NamesFull,
        Doubt::Age,
        Doubt::Identity,
        Doubt::Facts,
        Doubt::Counters,
        Doubt::Reason,
        Doubt::Flood,
    ];

    /// Returns the stable, externally visible name of the reason.
    pub fn name(self) -> &'static str {
        match self {
            Doubt::Tuple => "tuple",
            Doubt::Name => "name",
            Doubt::NamesFull => "names_full",
            Doubt::Age => "age",
            Doubt::Identity => "identity",
            Doubt::Facts => "facts",
            Doubt::Counters => "counters",
            Doubt::Reason => "reason",
            Doubt::Flood => "flood",
        }
    }
}

/// A protocol error in a batch. The link must be closed.
#[derive(Debug, thiserror::Error)]
pub enum BatchReadError {
    /// The batch is malformed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A batch was skipped or duplicated.
    #[error(
        "replication is out of sequence: received batch {came} on stream {stream}, but expected batch {expected}"
    )]
    Number {
        stream: u16,
        /// The batch number that was received.
        came: u64,
        expected: u64,
    },
    /// A reply to an idle query names a shard that this node does not have.
    #[error("received a reply for session table shard {0}, which does not exist on this node")]
    Shard(u16),
    /// A request contains too many idle queries.
    #[error("the peer asked about {0} sessions in one request; the limit is {QUESTIONS_MAX}")]
    Questions(usize),
    /// A name definition has an unknown kind or an out-of-range ID.
    #[error("the peer sent an invalid ID ({kind}/{number}) for a zone, rule or application")]
    Name {
        /// Wire value of the [`NameKind`].
        kind: u8,
        /// The sender's ID for the name.
        number: u32,
    },
}

/// Record counts for one batch by type, including rejected records. ALG gates and retained timeouts are not
/// counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Records {
    /// Session records.
    pub copies: u64,
    /// Session deletions.
    pub ends: u64,
    /// Idle queries, in which the peer asks whether this node has seen more recent packets of a session.
    pub questions: u64,
    /// Name definitions.
    pub names: u64,
}

/// A decoded and validated batch.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Decoded {
    /// Sequence number. The batch is acknowledged once every shard has applied its items.
    pub number: u64,
    /// Send time on the sender's clock.
    pub sent_at: Now,
    /// The items for each local shard, indexed by shard. A shard without items has an empty vector.
    pub shards: Vec<Vec<Item>>,
    pub records: Records,
    /// Counts of rejected records, indexed by [`Doubt`].
    pub refused: [u64; Doubt::ALL.len()],
    /// True if the sender marked this batch as urgent, because it is waiting for the acknowledgement.
    pub awaited: bool,
    /// True if names were added to the name table. The shards must then receive the new table before their
    /// items.
    pub learned: bool,
}

impl Decoded {
    /// Returns the total number of rejected records.
    pub fn refused_total(&self) -> u64 {
        self.refused.iter().sum()
    }
}

/// Decodes the batches of one stream on one link.
#[derive(Debug)]
pub struct BatchReader {
    config: BatchReaderConfig,
    names: Dictionary,
    judge: Judge,
    /// Expected sequence number of the next batch.
    next: u64,
    /// Rate limiter: the records still allowed in the current one-second window, and the start of that
    /// window.
    allowed: (u32, Now),
}

impl BatchReader {
    /// Creates a reader for a new stream, which starts at batch 1.
    pub fn new(config: BatchReaderConfig) -> Self {
        BatchReader {
            names: Dictionary::default(),
            judge: Judge::new(&config),
            next: 1,
            allowed: (config.records_per_s_max, config.up_at),
            config,
        }
    }

    /// Decodes the body of a batch frame. `now` must come from the same local clock as
    /// [`BatchReaderConfig::up_at`]. `shard_of` maps a tuple to its local shard.
    ///
    /// # Errors
    /// Fails if the batch is malformed or out of sequence. The caller must discard the batch and close the
    /// link.
    pub fn read(
        &mut self,
        body: &[u8],
        now: Now,
        names: &mut dyn NameTable,
        shard_of: &dyn Fn(&Tuple) -> u16,
    ) -> Result<Decoded, BatchReadError> {
        let mut rest = body;
        let (number, sent_at) = take(&mut rest)?;
        if number != self.next {
            return Err(BatchReadError::Number {
                stream: self.config.stream,
                came: number,
                expected: self.next,
            });
        }
        self.next += 1;
        if now.since(self.allowed.1) >= 1000 {
            self.allowed = (self.config.records_per_s_max, now);
        }
        self.judge.set_now(now);
        self.names.follow(names.known());
        let shards = usize::from(self.config.shards);
        // Skip the hash if there is only one shard.
        let shard_of = if shards == 1 { &|_: &Tuple| 0 } else { shard_of };
        let part = rest.len() / RECORD_BYTES / shards.max(1) + 8;
        let parts = (0..shards).map(|_| Vec::with_capacity(part)).collect();
        let mut decoded = Decoded { number, sent_at: Now(sent_at), shards: parts, ..Decoded::default() };
        while !rest.is_empty() {
            let item = read_item(&mut rest)?;
            self.item(item, &mut decoded, names, shard_of)?;
        }
        Ok(decoded)
    }

    fn item(
        &mut self,
        item: WireItem<'_>,
        decoded: &mut Decoded,
        names: &mut dyn NameTable,
        shard_of: &dyn Fn(&Tuple) -> u16,
    ) -> Result<(), BatchReadError> {
        let judged = match item {
            WireItem::Name { kind, number, text } => {
                decoded.records.names += 1;
                let learned = self.names.learn(kind, number, text, names);
                decoded.learned |= learned.ok_or(BatchReadError::Name { kind, number })?;
                return Ok(());
            }
            WireItem::ResyncBegin { number, view } => {
                to_all(decoded, &Item::ResyncBegin { number, view });
                return Ok(());
            }
            WireItem::ResyncEnd { number, view } => {
                to_all(decoded, &Item::ResyncEnd { number, view });
                return Ok(());
            }
            WireItem::Answered { shard, number, count } => {
                let part = decoded.shards.get_mut(usize::from(shard)).ok_or(BatchReadError::Shard(shard))?;
                part.push(Item::Answered { number, count });
                return Ok(());
            }
            WireItem::Awaited => {
                decoded.awaited = true;
                return Ok(());
            }
            WireItem::Later => return Ok(()),
            WireItem::Gate(gate) => {
                let zones = gate.zones.map(|zone| (NameKind::Zone, zone.get().into()));
                decoded.learned |= self.names.refresh(&zones, names);
                self.admit().and_then(|()| self.judge.gate(&gate, &self.names))
            }
            WireItem::KeptTimeout(kept) => self.admit().and_then(|()| self.judge.kept_timeout(&kept)),
            WireItem::Ask { number, questions } => {
                return self.questions(number, &questions, decoded, shard_of);
            }
            WireItem::Copy4(copy) => {
                decoded.records.copies += 1;
                decoded.learned |= self.names.refresh(&dictionary::numbers(&copy.head), names);
                self.admit().and_then(|()| self.judge.copy(judge::tuple4(&copy.tuple)?, &copy, &self.names))
            }
            WireItem::Copy6(copy) => {
                decoded.records.copies += 1;
                decoded.learned |= self.names.refresh(&dictionary::numbers(&copy.head), names);
                self.admit().and_then(|()| self.judge.copy(judge::tuple6(&copy.tuple)?, &copy, &self.names))
            }
            WireItem::End4(end) => {
                decoded.records.ends += 1;
                self.admit().and_then(|()| self.judge.end(judge::tuple4(&end.tuple)?, &end))
            }
            WireItem::End6(end) => {
                decoded.records.ends += 1;
                self.admit().and_then(|()| self.judge.end(judge::tuple6(&end.tuple)?, &end))
            }
        };
        match judged {
            Ok((tuple, item)) => push(decoded, shard_of(&tuple), item),
            Err(doubt) => decoded.refused[doubt as usize] += 1,
        }
        Ok(())
    }

    /// Charges one record against the rate limit.
    fn admit(&mut self) -> Result<(), Doubt> {
        self.allowed.0 = self.allowed.0.checked_sub(1).ok_or(Doubt::Flood)?;
        Ok(())
    }

    fn questions(
        &mut self,
        number: u64,
        questions: &[QuestionRecord],
        decoded: &mut Decoded,
        shard_of: &dyn Fn(&Tuple) -> u16,
    ) -> Result<(), BatchReadError> {
        if questions.len() > QUESTIONS_MAX {
            return Err(BatchReadError::Questions(questions.len()));
        }
        decoded.records.questions += questions.len() as u64;
        let mut parts = vec![Vec::new(); decoded.shards.len()];
        for question in questions {
            match self.admit().and_then(|()| self.judge.question(question)) {
                Ok(question) => {
                    if let Some(part) = parts.get_mut(usize::from(shard_of(&question.tuple))) {
                        part.push(question);
                    }
                }
                Err(doubt) => decoded.refused[doubt as usize] += 1,
            }
        }
        for (shard, questions) in parts.into_iter().enumerate() {
            if !questions.is_empty() {
                push(decoded, shard as u16, Item::Ask { number, questions });
            }
        }
        Ok(())
    }
}

fn push(decoded: &mut Decoded, shard: u16, item: Item) {
    if let Some(part) = decoded.shards.get_mut(usize::from(shard)) {
        part.push(item);
    }
}

fn to_all(decoded: &mut Decoded, item: &Item) {
    decoded.shards.iter_mut().for_each(|part| part.push(item.clone()));
}
