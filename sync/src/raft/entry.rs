//! Encoding of proposals as Raft log entries.
//!
//! An ordinary proposal is stored as the data of a normal entry. A membership proposal is stored as the
//! context of a `ConfChangeV2` entry whose data is only a placeholder. The real configuration change is
//! derived from the proposal's effect on the state, so a rejected proposal leaves the Raft configuration
//! unchanged.

use crate::cluster::{ClusterState, Command, NodeId, PolicyLog, Proposal};
use crate::codec;
use crate::format::{Format, NewerFormat};
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType};
use std::collections::BTreeMap;

/// Maximum length of an encoded proposal in bytes: the longest policy plus space for the request metadata.
pub(super) const LONGEST: usize = PolicyLog::LONGEST + (64 << 10);

/// An error decoding a log entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EntryError {
    /// The entry was written in the format of a newer release.
    #[error(transparent)]
    Newer(#[from] NewerFormat),
    /// The entry is malformed: no release writes such an entry.
    #[error("not a valid Tidegate entry")]
    Foreign,
}

/// A decoded log entry.
#[derive(Debug)]
pub(super) enum EntryKind {
    /// The no-op entry that a new leader appends.
    Empty,
    /// A proposal that does not affect the membership.
    Ordinary(Proposal),
    /// A proposal that changes the members or the voters.
    Membership(Proposal),
    /// The entry that leaves a joint configuration.
    LeaveJoint,
}

/// Returns true if `command` changes the set of members or the set of voters.
pub(super) fn is_membership(command: &Command) -> bool {
    matches!(command, Command::Redeem { .. } | Command::Remove { .. } | Command::SetVoters { .. })
}

/// Returns the placeholder `ConfChangeV2` for a membership entry. It is non-empty only because raft-rs treats
/// an empty change as leaving a joint configuration.
pub(super) fn change_marker() -> ConfChangeV2 {
    let mut nobody = ConfChangeSingle::default();
    nobody.set_change_type(ConfChangeType::AddNode);
    ConfChangeV2 { changes: vec![nobody], ..ConfChangeV2::default() }
}

/// Encodes a proposal in the cluster format `agreed`, or in the command's minimum format if that is newer.
pub(super) fn write(proposal: &Proposal, agreed: Format) -> Vec<u8> {
    agreed.max(proposal.command.format()).with_header(codec::encode(proposal))
}

fn read_proposal(bytes: &[u8]) -> Result<Proposal, EntryError> {
    let (_, body) = Format::open(bytes)?;
    codec::decode::<Proposal, LONGEST>(body).map_err(|_| EntryError::Foreign)
}

/// Decodes and validates a log entry.
pub(super) fn read(entry: &Entry) -> Result<EntryKind, EntryError> {
    match EntryType::from_i32(entry.entry_type).ok_or(EntryError::Foreign)? {
        EntryType::EntryNormal if !entry.context.is_empty() => Err(EntryError::Foreign),
        EntryType::EntryNormal if entry.data.is_empty() => Ok(EntryKind::Empty),
        EntryType::EntryNormal => match read_proposal(&entry.data)? {
            proposal if is_membership(&proposal.command) => Err(EntryError::Foreign),
            proposal => Ok(EntryKind::Ordinary(proposal)),
        },
        EntryType::EntryConfChange => Err(EntryError::Foreign),
        EntryType::EntryConfChangeV2 => {
            let change = ConfChangeV2::decode(entry.data.as_slice()).map_err(|_| EntryError::Foreign)?;
            if change == ConfChangeV2::default() && entry.context.is_empty() {
                return Ok(EntryKind::LeaveJoint);
            }
            let proposal = read_proposal(&entry.context)?;
            match is_membership(&proposal.command) && change == change_marker() {
                true => Ok(EntryKind::Membership(proposal)),
                false => Err(EntryError::Foreign),
            }
        }
    }
}

/// Applies `tail` to `state` as if its entries were committed, for forced recovery. Skips entries that carry
/// no proposal or cannot be decoded.
pub fn apply_tail(state: &mut ClusterState, tail: &[Entry]) {
    for entry in tail {
        match read(entry) {
            Ok(EntryKind::Ordinary(proposal) | EntryKind::Membership(proposal)) => {
                state.apply(entry.index, &proposal);
            }
            Ok(EntryKind::Empty | EntryKind::LeaveJoint) | Err(_) => state.pass(entry.index),
        }
    }
}

/// Returns a map from each member to true if it is a voter.
pub(super) fn votes(state: &ClusterState) -> BTreeMap<NodeId, bool> {
    state.members.iter().map(|(id, m)| (*id, m.voter)).collect()
}

/// Returns the Raft configuration change from `before` to `after`, or `None` if they are equal. A change of
/// more than one member uses joint consensus.
pub(super) fn difference(
    before: &BTreeMap<NodeId, bool>,
    after: &BTreeMap<NodeId, bool>,
) -> Option<ConfChangeV2> {
    let gone = before.keys().filter(|id| !after.contains_key(id)).map(|id| (id, None));
    let new = after.iter().filter(|(id, votes)| before.get(id) != Some(votes)).map(|(id, v)| (id, Some(*v)));
    let changes: Vec<_> = gone
        .chain(new)
        .map(|(id, votes)| {
            let mut single = ConfChangeSingle { node_id: id.0, ..ConfChangeSingle::default() };
            single.set_change_type(match votes {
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
/// `run`, this member's random seed, distinguishes it from requests made before a restart.
pub(super) fn read_context(node: NodeId, run: u64, read: ReadId) -> Vec<u8> {
    [node.0, run, read.0].iter().flat_map(|n| n.to_le_bytes()).collect()
}

/// Decodes the result of `read_context` into node, run and read ID. Returns `None` if the length is wrong.
pub(super) fn parse_context(bytes: &[u8]) -> Option<(NodeId, u64, ReadId)> {
    let (words, []) = bytes.as_chunks::<8>() else { return None };
    let [node, run, read] = words else { return None };
    let word = |bytes: &[u8; 8]| u64::from_le_bytes(*bytes);
    Some((NodeId(word(node)), word(run), ReadId(word(read))))
}

/// Identifies a linearizable read. Must be unique for the lifetime of a `RaftMember`, so a retry needs a new
/// ID.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ReadId(pub u64);
