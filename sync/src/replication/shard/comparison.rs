//! Rounds of the background comparison with one peer
//! (`docs/internals/replication-exchange.md#background-comparison`).
//!
//! Nodes distribute their sessions over their shards differently, so only the digests of whole nodes are
//! comparable. The shards of one node share no state, and reach each other through the peer:
//!
//! 1. The *initiator*, shard 0 of the node with the lower ID, sends `Start` to all shards of the other node.
//!    That node's shard 0, the *reflector*, returns the message to all shards of the initiator's node.
//! 2. Every shard sends its digests to shard 0 of the other node. The reflector first combines its own with all
//!    those that it receives. Digests combine by XOR, so the initiator is left with the differences.
//! 3. The initiator sends `List`, which is reflected like `Start`. Every shard then names its sessions in the
//!    differing buckets, and `repair` takes over.

use super::repair::{RECHECK_DELAY_MS, Repairs};
use crate::replication::comparison_message::{BUCKET_BITS_RANGE, ComparisonMessage, RepairStep, RoundStep};
use tidegate_dataplane::engine::ShardState;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::replica::SessionSummary;
use tidegate_dataplane::splitmix;
use tidegate_dataplane::time::Now;

/// Number of table slots that a shard scans per millisecond for one peer.
const SLOTS_PER_STEP: u32 = 2_048;
/// The intended number of sessions in a bucket. With few, churn makes only a small share of the buckets differ.
const SESSIONS_PER_BUCKET: u64 = 8;
const DIGESTS_PER_MESSAGE: usize = 4_096;
/// A round that has not finished in this time is replaced by the next.
const ROUND_TIMEOUT_MS: u64 = 120_000;
/// Delay between a reconnection and the first round.
const FIRST_ROUND_DELAY_MS: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Role {
    Initiator,
    Reflector,
    #[default]
    Other,
}

#[derive(Debug)]
enum Phase {
    /// Computing the digests, from this slot.
    Digesting(u32),
    /// The digests are complete, but not sent yet.
    Digested,
    AwaitingDifferences,
    /// Listing the sessions in the buckets of the bitmap, from this slot.
    Listing(u32, Vec<u64>),
    /// Waiting for the peer's lists and for the second checks.
    Checking,
}

#[derive(Debug)]
struct Round {
    number: u64,
    started_at: Now,
    /// The digest of each bucket, until they are sent.
    digests: Vec<u16>,
    phase: Phase,
    /// Number of the peer's shards that have listed their sessions.
    listed_streams: u16,
    /// The time by which the second checks of all sessions listed so far have been answered.
    checked_by: Now,
}

/// Collects the digests of all the peer's shards.
#[derive(Debug)]
struct PeerDigests {
    round_number: u64,
    combined: Vec<u16>,
    outstanding: usize,
}

/// One shard's part of the comparison with one peer.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    role: Role,
    peer_streams: u16,
    round: Option<Round>,
    /// Only on shard 0.
    peer_digests: Option<PeerDigests>,
    next_round_at: Now,
    last_step_at: Now,
    pub(super) repairs: Repairs,
    /// The start of the last round that found no difference.
    pub(super) agreed_at: Option<Now>,
    /// Number of consecutive rounds, up to the latest, that have had to repair sessions.
    pub(super) rounds_with_repairs: u32,
    repaired_before_round: u64,
}

/// Returns a session's bucket among `bucket_count`, a power of two. The round number changes the assignment, so
/// that two differences that cancel each other out do so only once.
fn bucket_of(id: SessionId, round_number: u64, bucket_count: usize) -> usize {
    splitmix::next_output(id.stable_hash() ^ round_number) as usize & (bucket_count - 1)
}

fn digest_of(session: &SessionSummary, round_number: u64) -> u16 {
    let flags: u64 = u16::from_le_bytes(session.state_flags).into();
    (splitmix::next_output(session.id.stable_hash() ^ round_number ^ flags << 48) >> 48) as u16
}

fn combine(sums: &mut [u16], digests: &[u16]) {
    sums.iter_mut().zip(digests).for_each(|(sum, digest)| *sum ^= digest);
}

impl Comparison {
    /// Discards the round of the previous link, and schedules the first round of a new one.
    pub(super) fn begin_link(&mut self, state: &ShardState, peer: NodeIncarnation, streams: u16, now: Now) {
        let local_node: u16 =
            state.cluster_view().map_or(state.config().node_id, |view| view.local_node.node);
        self.role = match state.config().shard_index {
            0 if local_node < peer.node => Role::Initiator,
            0 => Role::Reflector,
            _ => Role::Other,
        };
        (self.round, self.peer_digests, self.peer_streams) = (None, None, streams);
        self.next_round_at = Now(now.0 + FIRST_ROUND_DELAY_MS);
        self.repairs.abort();
        self.rounds_with_repairs = 0;
    }

    /// Returns true if the worker must run again within a millisecond.
    pub(super) fn has_pending_work(&self) -> bool {
        !self.repairs.outbox.is_empty()
            || self
                .round
                .as_ref()
                .is_some_and(|round| matches!(round.phase, Phase::Digesting(_) | Phase::Listing(..)))
    }

    /// Starts a round if this shard is the initiator and a round is due.
    pub(super) fn start_round_if_due(&mut self, state: &ShardState, interval_ms: u64, now: Now) {
        let is_running = |round: &Round| now.ms_since(round.started_at) < ROUND_TIMEOUT_MS;
        if self.role != Role::Initiator
            || now < self.next_round_at
            || self.round.as_ref().is_some_and(is_running)
        {
            return;
        }
        self.next_round_at = Now(now.0 + interval_ms);
        let sessions: u64 =
            u64::from(state.session_count_and_capacity().0) * u64::from(state.config().shard_count);
        let bucket_bits = (sessions / SESSIONS_PER_BUCKET).next_power_of_two().ilog2() as u8;
        self.request_digests(now.0, bucket_bits.clamp(*BUCKET_BITS_RANGE.start(), *BUCKET_BITS_RANGE.end()));
    }

    fn request_digests(&mut self, round_number: u64, bucket_bits: u8) {
        let outstanding: usize = usize::from(self.peer_streams) << bucket_bits;
        self.peer_digests =
            Some(PeerDigests { round_number, combined: vec![0; 1 << bucket_bits], outstanding });
        self.repairs.send(ComparisonMessage::Round(round_number, RoundStep::Start { bucket_bits }));
    }

    /// Handles a step from the peer. Ignores steps of other rounds, and steps with impossible sizes.
    pub(super) fn receive(&mut self, number: u64, step: RoundStep, now: Now) {
        match (step, self.round.as_mut().filter(|round| round.number == number)) {
            (RoundStep::Start { bucket_bits }, _) if BUCKET_BITS_RANGE.contains(&bucket_bits) => {
                self.round = Some(Round {
                    number,
                    started_at: now,
                    digests: vec![0; 1 << bucket_bits],
                    phase: Phase::Digesting(0),
                    listed_streams: 0,
                    checked_by: now,
                });
                self.repairs.may_differ = false;
                self.repaired_before_round = self.repairs.repaired_sessions;
                if self.role == Role::Reflector {
                    self.request_digests(number, bucket_bits);
                }
            }
            (RoundStep::Digests { first_bucket, digests }, _) => {
                self.receive_digests(number, first_bucket as usize, &digests)
            }
            (RoundStep::List { differing_buckets }, Some(round))
                if differing_buckets.len().is_power_of_two()
                    && differing_buckets.len() * 64 <= 1 << BUCKET_BITS_RANGE.end() =>
            {
                if self.role == Role::Reflector {
                    let step = RoundStep::List { differing_buckets: differing_buckets.clone() };
                    self.repairs.send(ComparisonMessage::Round(number, step));
                }
                if differing_buckets.iter().any(|word| *word != 0) {
                    round.phase = Phase::Listing(0, differing_buckets);
                } else {
                    self.agreed_at = self.round.take().map(|round| round.started_at);
                    self.rounds_with_repairs = 0;
                }
            }
            (RoundStep::Listed, Some(round)) => {
                round.listed_streams = round.listed_streams.saturating_add(1);
                round.checked_by = Now(now.0 + 2 * RECHECK_DELAY_MS);
            }
            _ => {}
        }
    }

    fn receive_digests(&mut self, number: u64, first_bucket: usize, digests: &[u16]) {
        let Some(collected) = self.peer_digests.as_mut().filter(|it| it.round_number == number) else {
            return;
        };
        combine(collected.combined.get_mut(first_bucket..).unwrap_or_default(), digests);
        collected.outstanding = collected.outstanding.saturating_sub(digests.len());
        if let Some(differences) =
            self.peer_digests.take_if(|it| it.outstanding == 0 && self.role == Role::Initiator)
        {
            let to_bits = |digests: &[u16]| {
                digests.iter().rev().fold(0, |bits: u64, digest| bits << 1 | u64::from(*digest != 0))
            };
            let differing_buckets: Vec<u64> = differences.combined.chunks(64).map(to_bits).collect();
            self.repairs.send(ComparisonMessage::Round(number, RoundStep::List { differing_buckets }));
        }
    }

    /// Continues the round by one bounded step, at most once per millisecond.
    pub(super) fn advance(&mut self, state: &ShardState, peer: NodeIncarnation, now: Now) {
        if std::mem::replace(&mut self.last_step_at, now) == now {
            return;
        }
        self.repairs.recheck_suspects(state, now);
        let Some(round) = &mut self.round else { return };
        let (number, as_of) = (round.number, round.started_at);
        match &mut round.phase {
            Phase::Digesting(cursor) => {
                let digests: &mut [u16] = &mut round.digests;
                let add = |session: SessionSummary| {
                    digests[bucket_of(session.id, number, digests.len())] ^= digest_of(&session, number)
                };
                let next: Option<u32> = state.replica_reader().scan_settled_sessions(
                    *cursor,
                    SLOTS_PER_STEP,
                    peer,
                    as_of,
                    |_| true,
                    add,
                );
                round.phase = next.map_or(Phase::Digested, Phase::Digesting);
            }
            Phase::Digested => {
                if self.role == Role::Reflector {
                    let Some(collected) = self.peer_digests.take_if(|it| it.outstanding == 0) else { return };
                    combine(&mut round.digests, &collected.combined);
                }
                for (index, digests) in
                    std::mem::take(&mut round.digests).chunks(DIGESTS_PER_MESSAGE).enumerate()
                {
                    let first_bucket = (index * DIGESTS_PER_MESSAGE) as u32;
                    self.repairs.send(ComparisonMessage::Round(
                        number,
                        RoundStep::Digests { first_bucket, digests: digests.to_vec() },
                    ));
                }
                round.phase = Phase::AwaitingDifferences;
            }
            Phase::Listing(cursor, bitmap) if !self.repairs.is_backed_up() => {
                let differs = |id: SessionId| {
                    let bucket: usize = bucket_of(id, number, bitmap.len() * 64);
                    bitmap[bucket / 64] >> (bucket % 64) & 1 != 0
                };
                let mut sessions: Vec<SessionSummary> = Vec::new();
                let next: Option<u32> = state.replica_reader().scan_settled_sessions(
                    *cursor,
                    SLOTS_PER_STEP,
                    peer,
                    as_of,
                    differs,
                    |it| sessions.push(it),
                );
                self.repairs.send_sessions(RepairStep::Present, &sessions);
                if let Some(next) = next {
                    *cursor = next;
                } else {
                    self.repairs.send(ComparisonMessage::Round(number, RoundStep::Listed));
                    (round.phase, round.checked_by) = (Phase::Checking, Now(now.0 + 2 * RECHECK_DELAY_MS));
                }
            }
            Phase::Checking
                if round.listed_streams >= self.peer_streams
                    && now >= round.checked_by
                    && self.repairs.is_idle() =>
            {
                if !self.repairs.may_differ {
                    self.agreed_at = Some(as_of);
                }
                let has_repaired: bool = self.repairs.repaired_sessions > self.repaired_before_round;
                self.rounds_with_repairs = if has_repaired { self.rounds_with_repairs + 1 } else { 0 };
                self.round = None;
            }
            Phase::AwaitingDifferences | Phase::Listing(..) | Phase::Checking => {}
        }
    }
}
