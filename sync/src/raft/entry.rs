//! Encoding of proposals as Raft log entries.
//!
//! An ordinary proposal is stored as the data of a normal entry. A membership proposal is stored as the
//! context of a `ConfChangeV2` entry whose data is only a placeholder. The real configuration change is
//! derived from the proposal's effect on the state, so a rejected proposal leaves the Raft configuration
//! unchanged.

use crate::cluster::{ClusterState, Command, NodeId, PolicyLog, Proposal};
use crate::codec;
use crate::format::{Format, NewerFormatError};
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use std::collections::BTreeMap;

/// Maximum length of an encoded proposal in bytes: the longest policy plus space for the request metadata.
pub(super) const PROPOSAL_BYTES_MAX: usize = PolicyLog::POLICY_BYTES_MAX + (64 << 10);

/// An error decoding a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    /// The entry was written in the format of a newer release.
    #[error(transparent)]
    NewerFormat(#[from] NewerFormatError),
    /// The entry is malformed: no release writes such an entry.
    #[error("not a valid Tidegate entry")]
    Malformed,
}

/// A decoded log entry.
#[derive(Debug)]
pub(super) enum DecodedEntry {
    /// The no-op entry that a new leader appends.
    Empty,
    /// A proposal that does not affect the membership.
    Normal(Proposal),
    /// A proposal that changes the members or the voters.
    Membership(Proposal),
    /// The entry that leaves a joint configuration.
    LeaveJoint,
}

/// Returns true if `command` changes the set of members or the set of voters.
pub(super) fn is_membership_change(command: &Command) -> bool {
    matches!(command, Command::RedeemToken { .. } | Command::RemoveMember { .. } | Command::SetVoters { .. })
}

/// Returns the placeholder `ConfChangeV2` for a membership entry. It is non-empty only because raft-rs treats
/// an empty change as leaving a joint configuration.
pub(super) fn placeholder_conf_change() -> ConfChangeV2 {
    let mut placeholder = ConfChangeSingle::default();
    placeholder.set_change_type(ConfChangeType::AddNode);
    ConfChangeV2 { changes: vec![placeholder], ..ConfChangeV2::default() }
}

/// Encodes a proposal in the cluster's format. `RaiseFormat` is the first entry of its new format.
pub(super) fn encode_proposal(proposal: &Proposal, cluster_format: Format) -> Vec<u8> {
    let format = match proposal.command {
        Command::RaiseFormat { format, .. } => format.max(cluster_format),
        _ => cluster_format,
    };
    format.prepend_header(codec::encode(proposal))
}

fn decode_proposal(bytes: &[u8]) -> Result<Proposal, EntryError> {
    let (_, body) = Format::parse_header(bytes)?;
    codec::decode::<Proposal, PROPOSAL_BYTES_MAX>(body).map_err(|_| EntryError::Malformed)
}

/// Decodes and validates a log entry.
pub(super) fn decode(entry: &Entry) -> Result<DecodedEntry, EntryError> {
    match EntryType::from_i32(entry.entry_type).ok_or(EntryError::Malformed)? {
        EntryType::EntryNormal if !entry.context.is_empty() => Err(EntryError::Malformed),
        EntryType::EntryNormal if entry.data.is_empty() => Ok(DecodedEntry::Empty),
        EntryType::EntryNormal => match decode_proposal(&entry.data)? {
            proposal if is_membership_change(&proposal.command) => Err(EntryError::Malformed),
            proposal => Ok(DecodedEntry::Normal(proposal)),
        },
        EntryType::EntryConfChange => Err(EntryError::Malformed),
        EntryType::EntryConfChangeV2 => {
            let change = ConfChangeV2::decode(entry.data.as_slice()).map_err(|_| EntryError::Malformed)?;
            if change == ConfChangeV2::default() && entry.context.is_empty() {
                return Ok(DecodedEntry::LeaveJoint);
            }
            let proposal = decode_proposal(&entry.context)?;
            match is_membership_change(&proposal.command) && change == placeholder_conf_change() {
                true => Ok(DecodedEntry::Membership(proposal)),
                false => Err(EntryError::Malformed),
            }
        }
    }
}

/// Applies `tail` to `state` as if its entries were committed, for forced recovery. Skips entries that carry
/// no proposal or cannot be decoded.
pub fn apply_log_tail_as_committed(state: &mut ClusterState, tail: &[Entry]) {
    for entry in tail {
        match decode(entry) {
            Ok(DecodedEntry::Normal(proposal) | DecodedEntry::Membership(proposal)) => {
                state.apply_proposal(entry.index, &proposal);
            }
            Ok(DecodedEntry::Empty | DecodedEntry::LeaveJoint) | Err(_) => state.skip_entry(entry.index),
        }
    }
}

/// Returns a map from each member to true if it is a voter.
pub(super) fn voter_flag_by_member(state: &ClusterState) -> BTreeMap<NodeId, bool> {
    state.members.iter().map(|(id, m)| (*id, m.voter)).collect()
}

/// Returns the Raft configuration change from `before` to `after`, or `None` if they are equal. A change of
/// more than one member uses joint consensus.
pub(super) fn conf_change_between(
    before: &BTreeMap<NodeId, bool>,
    after: &BTreeMap<NodeId, bool>,
) -> Option<ConfChangeV2> {
    let removed = before.keys().filter(|id| !after.contains_key(id)).map(|id| (id, None));
    let changed =
        after.iter().filter(|(id, is_voter)| before.get(id) != Some(is_voter)).map(|(id, v)| (id, Some(*v)));
    let changes: Vec<_> = removed
        .chain(changed)
        .map(|(id, is_voter)| {
            let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
            single.set_change_type(match is_voter {
                None => ConfChangeType::RemoveNode,
                Some(true) => ConfChangeType::AddNode,
                Some(false) => ConfChangeType::AddLearnerNode,
            });
            single
        })
        .collect();
    (!changes.is_empty()).then(|| ConfChangeV2 { changes, ..ConfChangeV2::default() })
}

/// Encodes the context of a ReadIndex request. `node` distinguishes the request from those of other nodes.
/// `run_seed`, this member's random seed, distinguishes it from requests made before a restart.
pub(super) fn encode_read_context(node: NodeId, run_seed: u64, read_id: ReadId) -> Vec<u8> {
    [node.0, run_seed, read_id.0].iter().flat_map(|n| n.to_le_bytes()).collect()
}

/// Decodes the result of `encode_read_context` into node ID, run seed and read ID. Returns `None` if the
/// length is wrong.
pub(super) fn decode_read_context(bytes: &[u8]) -> Option<(NodeId, u64, ReadId)> {
    let (chunks, []) = bytes.as_chunks::<8>() else { return None };
    let [node, run_seed, read_id] = chunks else { return None };
    let to_u64 = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
    Some((NodeId(to_u64(node)), to_u64(run_seed), ReadId(to_u64(read_id))))
}

/// Identifies a linearizable read. Must be unique for the lifetime of a `RaftMember`, so a retry needs a new
/// ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId(pub u64);
