//! The receiving end of a replication stream: decodes and validates a peer's batches, and splits them by
//! shard.
//!
//! Malformed data closes the link ([`BatchReadError`]). A well-formed but implausible record is rejected
//! individually and counted by reason ([`RejectReason`]), with no other effect. `ShardState` checks
//! whether the peer has authority over a session, because that check depends on which nodes are alive.

mod dictionary;
#[cfg(test)]
mod tests;
mod validator;

pub use dictionary::{MAX_LEARNED_NAMES_PER_PEER, NameTable, PeerNameTable};

use super::comparison_message::{ComparisonMessage, RoundStep};
use super::frame::FrameError;
use super::message::{MAX_IDLE_QUERIES_PER_REQUEST, PolicyObjectKind, WireBatchItem, read_item, read_value};
use super::record::{WireClaim, WireDeletion, WireIdleQuery, WireSession, WireSummary};
use super::shard::ReceivedBatchItem;
use super::supplement::WireSupplement;
use dictionary::NameDictionary;
use strum::VariantArray;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::replica::SessionSummary;
use tidegate_dataplane::time::Now;
use validator::{RecordValidator, validate_dual_stack_tuple, validate_ipv4_tuple, validate_ipv6_tuple};

/// A record with the tuple that selects its shard, or the reason why it was rejected.
type ValidatedRecord = Result<(Tuple, ReceivedBatchItem), RejectReason>;

/// Configuration of a [`BatchReader`].
#[derive(Clone, Copy, Debug)]
pub struct BatchReaderConfig {
    /// The sending node and its incarnation.
    pub sender: NodeIncarnation,
    /// This node and its incarnation.
    pub local_incarnation: NodeIncarnation,
    /// Stream number, which is the index of the sender's shard.
    pub stream_index: u16,
    /// Number of shards on this node.
    pub local_shard_count: u16,
    /// The sender's uptime when the link came up, in ms.
    pub sender_uptime_ms: u64,
    /// Local time at which the link came up.
    pub link_up_at: Now,
    /// Rate limit for this stream, in records per second. Excess records are rejected. Name definitions and
    /// control items, such as resync markers, do not count.
    pub max_records_per_s: u32,
}

impl BatchReaderConfig {
    /// A rate limit above what any worker can produce. A resync at full speed sends about 2 million records
    /// per second.
    pub const MAX_RECORDS_PER_S: u32 = 8_000_000;
}

/// Approximate encoded size of a record, used to preallocate a batch's item vectors.
const TYPICAL_RECORD_BYTES: usize = 96;

/// The reason that a record from a peer was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, VariantArray, strum::IntoStaticStr)]
#[repr(u8)]
#[strum(const_into_str)]
pub enum RejectReason {
    /// The addresses, ports or protocol cannot occur in a forwarded packet.
    #[strum(serialize = "tuple")]
    InvalidTuple,
    /// The stream never defined the zone, rule or application ID, or its name is not valid in any policy.
    #[strum(serialize = "name")]
    InvalidName,
    /// No local ID is available for a name.
    #[strum(serialize = "names_full")]
    NameTableFull,
    /// The idle time exceeds the session's age, or the age or timeout is out of range.
    #[strum(serialize = "age")]
    InvalidAge,
    /// The session's age contradicts the uptime of the node that created it, or the session names itself as
    /// its parent or as the session that it supersedes.
    #[strum(serialize = "identity")]
    InvalidSessionId,
    /// The TCP state is impossible, or a non-TCP session has TCP state.
    #[strum(serialize = "facts")]
    InvalidTcpState,
    /// The packet and byte counts are inconsistent, or exceed what any link can carry.
    #[strum(serialize = "counters")]
    InvalidCounters,
    /// A session deletion has an unknown reason code.
    #[strum(serialize = "reason")]
    UnknownDeletionReason,
    /// The stream exceeded its rate limit.
    #[strum(serialize = "flood")]
    RateLimited,
    /// The session's uplink has an invalid encoding.
    #[strum(serialize = "uplink")]
    InvalidUplink,
}

impl RejectReason {
    /// All variants, in discriminant order.
    pub const ALL: [RejectReason; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

/// A protocol error in a batch. The link must be closed.
#[derive(Debug, thiserror::Error)]
pub enum BatchReadError {
    /// The batch is malformed.
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// A batch was skipped or duplicated.
    #[error(
        "replication is out of sequence: received batch {received} on stream {stream_index}, but expected batch {expected}"
    )]
    OutOfSequence {
        stream_index: u16,
        /// The batch number that was received.
        received: u64,
        expected: u64,
    },
    /// A reply to an idle query names a shard that this node does not have.
    #[error("received a reply for session table shard {0}, which does not exist on this node")]
    UnknownShard(u16),
    /// A request names too many sessions.
    #[error("the peer asked about {0} sessions in one request; the limit is {MAX_IDLE_QUERIES_PER_REQUEST}")]
    TooManyQueries(usize),
    /// A name definition has an unknown kind or an out-of-range ID.
    #[error("the peer sent an invalid ID ({kind}/{number}) for a zone, rule or application")]
    InvalidNameId {
        /// Wire value of the `PolicyObjectKind`.
        kind: u8,
        /// The sender's ID for the name.
        number: u32,
    },
}

/// Record counts for one batch by type, including rejected records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecordCounts {
    pub sessions: u64,
    pub deletions: u64,
    /// Idle queries, in which the peer asks whether this node has seen more recent packets of a session.
    pub idle_queries: u64,
    /// Name definitions.
    pub names: u64,
    /// ALG pinholes, retained timeouts, supplements and the sessions of a background comparison.
    pub others: u64,
}

/// A decoded and validated batch.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct DecodedBatch {
    /// Sequence number. The batch is acknowledged once every shard has applied its items.
    pub batch_number: u64,
    /// Send time on the sender's clock.
    pub sent_at: Now,
    /// The items for each local shard, indexed by shard. A shard without items has an empty vector.
    pub items_by_shard: Vec<Vec<ReceivedBatchItem>>,
    pub record_counts: RecordCounts,
    /// Counts of rejected records, indexed by [`RejectReason`].
    pub rejected_by_reason: [u64; RejectReason::ALL.len()],
    /// True if the sender marked this batch as urgent, because it is waiting for the acknowledgement.
    pub is_urgent: bool,
    /// True if names were added to the name table. The shards must then receive the new table before their
    /// items.
    pub has_new_names: bool,
}

impl DecodedBatch {
    /// Returns the total number of rejected records.
    pub fn rejected_total(&self) -> u64 {
        self.rejected_by_reason.iter().sum()
    }
}

/// Decodes the batches of one stream on one link.
#[derive(Debug)]
pub struct BatchReader {
    config: BatchReaderConfig,
    dictionary: NameDictionary,
    validator: RecordValidator,
    /// Expected sequence number of the next batch.
    next_batch_number: u64,
    /// Number of records that the rate limit still allows in the current one-second window.
    records_left_in_rate_window: u32,
    rate_window_start: Now,
    /// The session of the preceding record, unless that was rejected or of another kind.
    preceding_session: Option<(SessionId, Tuple)>,
}

impl BatchReader {
    /// Creates a reader for a new stream, which starts at batch 1.
    pub fn new(config: BatchReaderConfig) -> Self {
        BatchReader {
            dictionary: NameDictionary::default(),
            validator: RecordValidator::new(&config),
            next_batch_number: 1,
            records_left_in_rate_window: config.max_records_per_s,
            rate_window_start: config.link_up_at,
            preceding_session: None,
            config,
        }
    }

    /// Decodes the body of a batch frame. `now` must come from the same local clock as
    /// [`BatchReaderConfig::link_up_at`]. `shard_of` maps a tuple to its local shard.
    ///
    /// # Errors
    /// Fails if the batch is malformed or out of sequence. The caller must discard the batch and close the
    /// link.
    pub fn decode_batch(
        &mut self,
        body: &[u8],
        now: Now,
        names: &mut dyn NameTable,
        shard_of: &dyn Fn(&Tuple) -> u16,
    ) -> Result<DecodedBatch, BatchReadError> {
        let mut rest = body;
        let (batch_number, sent_at) = read_value(&mut rest)?;
        if batch_number != self.next_batch_number {
            return Err(BatchReadError::OutOfSequence {
                stream_index: self.config.stream_index,
                received: batch_number,
                expected: self.next_batch_number,
            });
        }
        self.next_batch_number += 1;
        if now.ms_since(self.rate_window_start) >= 1000 {
            self.records_left_in_rate_window = self.config.max_records_per_s;
            self.rate_window_start = now;
        }
        self.validator.set_now(now);
        self.dictionary.invalidate_mappings_on_id_reuse(names.names());
        let shards = usize::from(self.config.local_shard_count);
        // Skip the hash if there is only one shard.
        let shard_of = if shards == 1 { &|_: &Tuple| 0 } else { shard_of };
        // A small batch has no items for most shards.
        let items_per_shard = match rest.len() / TYPICAL_RECORD_BYTES / shards.max(1) {
            0 => 0,
            expected => expected + 8,
        };
        let by_shard = (0..shards).map(|_| Vec::with_capacity(items_per_shard)).collect();
        let mut decoded = DecodedBatch {
            batch_number,
            sent_at: Now(sent_at),
            items_by_shard: by_shard,
            ..DecodedBatch::default()
        };
        while !rest.is_empty() {
            let item = read_item(&mut rest)?;
            self.process_item(item, &mut decoded, names, shard_of)?;
        }
        Ok(decoded)
    }

    fn process_item(
        &mut self,
        item: WireBatchItem<'_>,
        decoded: &mut DecodedBatch,
        names: &mut dyn NameTable,
        shard_of: &dyn Fn(&Tuple) -> u16,
    ) -> Result<(), BatchReadError> {
        let validated: ValidatedRecord = match item {
            WireBatchItem::Name { kind, number, text } => {
                decoded.record_counts.names += 1;
                let added_names = self.dictionary.define_name(kind, number, text, names);
                decoded.has_new_names |= added_names.ok_or(BatchReadError::InvalidNameId { kind, number })?;
                return Ok(());
            }
            WireBatchItem::ResyncBegin { number, view_digest } => {
                push_to_all_shards(decoded, &ReceivedBatchItem::ResyncBegin { number, view_digest });
                return Ok(());
            }
            WireBatchItem::ResyncEnd { number, view_digest } => {
                push_to_all_shards(decoded, &ReceivedBatchItem::ResyncEnd { number, view_digest });
                return Ok(());
            }
            WireBatchItem::QueriesAnswered { shard, number, count } => {
                let shard_items = decoded
                    .items_by_shard
                    .get_mut(usize::from(shard))
                    .ok_or(BatchReadError::UnknownShard(shard))?;
                shard_items.push(ReceivedBatchItem::QueriesAnswered { number, count });
                return Ok(());
            }
            WireBatchItem::Urgent => {
                decoded.is_urgent = true;
                return Ok(());
            }
            WireBatchItem::Unknown => return Ok(()),
            WireBatchItem::ComparisonRound(number, step) => {
                let is_for_first_shard: bool = matches!(step, RoundStep::Digests { .. });
                let item = ReceivedBatchItem::Comparison(ComparisonMessage::Round(number, step));
                if is_for_first_shard {
                    push_to_shard(decoded, 0, item)
                } else {
                    push_to_all_shards(decoded, &item)
                }
                return Ok(());
            }
            WireBatchItem::ComparedSessions(step, sessions) => {
                decoded.record_counts.others += sessions.len() as u64;
                let validate = |_: &RecordValidator, wire: &WireSummary| {
                    let tuple: Tuple = validate_dual_stack_tuple(&wire.tuple)?;
                    Ok((
                        shard_of(&tuple),
                        SessionSummary { id: wire.id.into(), tuple, state_flags: wire.state_flags },
                    ))
                };
                return self.split_by_shard(&sessions, decoded, validate, |sessions| {
                    ReceivedBatchItem::Comparison(ComparisonMessage::Sessions(step, sessions))
                });
            }
            WireBatchItem::Pinhole(pinhole) => {
                decoded.record_counts.others += 1;
                let zones =
                    pinhole.zone_dictionary_indices.map(|zone| (PolicyObjectKind::Zone, zone.get().into()));
                decoded.has_new_names |= self.dictionary.refresh_stale_mappings(&zones, names);
                self.charge_record_to_rate_limit()
                    .and_then(|()| self.validator.validate_pinhole(&pinhole, &self.dictionary))
            }
            WireBatchItem::RetainedTimeout(retained) => {
                decoded.record_counts.others += 1;
                self.charge_record_to_rate_limit()
                    .and_then(|()| self.validator.validate_retained_timeout(&retained))
            }
            WireBatchItem::Supplement(WireSupplement::Dormant) => {
                let items = self
                    .preceding_session
                    .and_then(|(_, tuple)| decoded.items_by_shard.get_mut(usize::from(shard_of(&tuple))));
                if let Some(ReceivedBatchItem::Session(record)) = items.and_then(|it| it.last_mut()) {
                    record.is_dormant = true;
                }
                return Ok(());
            }
            WireBatchItem::Supplement(wire) => self.read_supplement(wire, decoded),
            WireBatchItem::IdleQueries { number, queries } => {
                decoded.record_counts.idle_queries += queries.len() as u64;
                let validate = |validator: &RecordValidator, wire: &WireIdleQuery| {
                    validator.validate_idle_query(wire).map(|query| (shard_of(&query.tuple), query))
                };
                return self.split_by_shard(&queries, decoded, validate, |queries| {
                    ReceivedBatchItem::IdleQueries { number, queries }
                });
            }
            WireBatchItem::SessionV4(it) => {
                self.read_session(validate_ipv4_tuple(&it.tuple), &it, decoded, names)
            }
            WireBatchItem::SessionV6(it) => {
                self.read_session(validate_ipv6_tuple(&it.tuple), &it, decoded, names)
            }
            WireBatchItem::DeletionV4(it) => {
                self.read_deletion(validate_ipv4_tuple(&it.tuple), &it, None, decoded)
            }
            WireBatchItem::DeletionV6(it) => {
                self.read_deletion(validate_ipv6_tuple(&it.tuple), &it, None, decoded)
            }
            WireBatchItem::ClaimedDeletion(it, claim) => {
                self.read_deletion(validate_dual_stack_tuple(&it.tuple), &it, Some(claim), decoded)
            }
        };
        self.preceding_session = match &validated {
            Ok((tuple, ReceivedBatchItem::Session(record))) => Some((record.origin.id, *tuple)),
            _ => None,
        };
        match validated {
            Ok((tuple, item)) => push_to_shard(decoded, shard_of(&tuple), item),
            Err(reason) => decoded.rejected_by_reason[reason as usize] += 1,
        }
        Ok(())
    }

    #[inline]
    fn read_session<A>(
        &mut self,
        tuple: Result<Tuple, RejectReason>,
        session: &WireSession<A>,
        decoded: &mut DecodedBatch,
        names: &mut dyn NameTable,
    ) -> ValidatedRecord {
        decoded.record_counts.sessions += 1;
        let ids = dictionary::zone_rule_and_application_ids(&session.header);
        decoded.has_new_names |= self.dictionary.refresh_stale_mappings(&ids, names);
        self.charge_record_to_rate_limit()?;
        self.validator.validate_session(tuple?, session, &self.dictionary)
    }

    #[inline]
    fn read_deletion<A>(
        &mut self,
        tuple: Result<Tuple, RejectReason>,
        deletion: &WireDeletion<A>,
        claim: Option<WireClaim>,
        decoded: &mut DecodedBatch,
    ) -> ValidatedRecord {
        decoded.record_counts.deletions += 1;
        self.charge_record_to_rate_limit()?;
        self.validator.validate_deletion(tuple?, deletion, claim)
    }

    fn read_supplement(&self, wire: WireSupplement, decoded: &mut DecodedBatch) -> ValidatedRecord {
        decoded.record_counts.others += 1;
        let (id, tuple) = self.preceding_session.ok_or(RejectReason::InvalidSessionId)?;
        let supplement = wire.validate(&tuple).ok_or(match wire {
            WireSupplement::ReconnectingSyn { .. } => RejectReason::InvalidTcpState,
            _ => RejectReason::InvalidCounters,
        })?;
        Ok((tuple, ReceivedBatchItem::Supplement { id, tuple, supplement }))
    }

    /// Charges one record against the rate limit.
    fn charge_record_to_rate_limit(&mut self) -> Result<(), RejectReason> {
        self.records_left_in_rate_window =
            self.records_left_in_rate_window.checked_sub(1).ok_or(RejectReason::RateLimited)?;
        Ok(())
    }

    /// Splits a request about several sessions into one item for each shard concerned. `validate` returns the
    /// shard and the decoded form of one record.
    fn split_by_shard<W, T: Clone>(
        &mut self,
        records: &[W],
        decoded: &mut DecodedBatch,
        validate: impl Fn(&RecordValidator, &W) -> Result<(u16, T), RejectReason>,
        to_item: impl Fn(Vec<T>) -> ReceivedBatchItem,
    ) -> Result<(), BatchReadError> {
        if records.len() > MAX_IDLE_QUERIES_PER_REQUEST {
            return Err(BatchReadError::TooManyQueries(records.len()));
        }
        let mut by_shard: Vec<Vec<T>> = vec![Vec::new(); decoded.items_by_shard.len()];
        for record in records {
            match self.charge_record_to_rate_limit().and_then(|()| validate(&self.validator, record)) {
                Ok((shard, record)) => {
                    if let Some(shard_records) = by_shard.get_mut(usize::from(shard)) {
                        shard_records.push(record);
                    }
                }
                Err(reason) => decoded.rejected_by_reason[reason as usize] += 1,
            }
        }
        for (shard, records) in (0..).zip(by_shard).filter(|(_, records)| !records.is_empty()) {
            push_to_shard(decoded, shard, to_item(records));
        }
        Ok(())
    }
}

fn push_to_shard(decoded: &mut DecodedBatch, shard: u16, item: ReceivedBatchItem) {
    if let Some(shard_items) = decoded.items_by_shard.get_mut(usize::from(shard)) {
        shard_items.push(item);
    }
}

fn push_to_all_shards(decoded: &mut DecodedBatch, item: &ReceivedBatchItem) {
    decoded.items_by_shard.iter_mut().for_each(|shard_items| shard_items.push(item.clone()));
}
