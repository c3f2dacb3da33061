//! Pending operator requests and joining machines.

use crate::node::RaftSimNode;
use std::collections::BTreeMap;
use tidegate_sync::cluster::{Command, NodeId, Proposal, RequestId, Role, StoreId, TokenId};
use tidegate_test_support::SeededRng;

/// The kind of an operator request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RequestKind {
    /// Applies a new policy. With `confirm`, the policy uses commit-confirm and the operator usually confirms
    /// it.
    Apply {
        confirm: bool,
    },
    Confirm(u32),
    Rollback,
    /// Creates a token for the joiner with this number.
    CreateToken(u64),
    /// Redeems the token of the joiner with this number.
    RedeemToken(u64),
    Remove(NodeId),
    Read,
}

/// A pending operator request.
pub(super) struct SimRequest {
    pub(super) node: NodeId,
    pub(super) kind: RequestKind,
    pub(super) proposal: Option<Proposal>,
    /// The newest revision that any client had seen when the request started.
    pub(super) min_revision: u32,
    pub(super) deadline: u64,
}

/// A machine that wants to join.
pub(super) struct Joiner {
    pub(super) token: TokenId,
    pub(super) secret_sha256: [u8; 32],
    pub(super) key_sha256: [u8; 32],
    pub(super) store: StoreId,
    pub(super) role: Role,
    pub(super) admitted_as: Option<NodeId>,
    /// True once the joiner has a token, after which it may be a member without knowing it.
    pub(super) has_token: bool,
}

/// The state of all simulated operators and joiners.
#[derive(Default)]
pub(super) struct Clients {
    pub(super) pending: BTreeMap<u64, SimRequest>,
    pub(super) joiners: BTreeMap<u64, Joiner>,
    last_number: u64,
}

impl Clients {
    /// Returns the number of the operation that is waiting at `node` for the proposal `request`.
    pub(super) fn find_pending(&self, node: NodeId, request: &RequestId) -> Option<u64> {
        let is_match =
            |op: &SimRequest| op.node == node && op.proposal.as_ref().is_some_and(|p| p.id == *request);
        self.pending.iter().find(|(_, op)| is_match(op)).map(|(number, _)| *number)
    }

    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }
}

/// Wraps `command` in a proposal from `node`, with a random request ID.
pub(super) fn new_proposal(rng: &mut SeededRng, node: &RaftSimNode, now: u64, command: Command) -> Proposal {
    let at_unix_ms = wall_clock_ms(node, now);
    Proposal {
        id: RequestId(rng.bytes()),
        requested_by: "sim".to_owned(),
        via_node: node.id,
        at_unix_ms,
        command,
    }
}

/// Returns the node's wall clock, in Unix milliseconds.
fn wall_clock_ms(node: &RaftSimNode, now: u64) -> u64 {
    1_700_000_000_000 + monotonic_ms(node, now)
}

/// Returns the node's monotonic clock, in milliseconds.
pub(super) fn monotonic_ms(node: &RaftSimNode, now: u64) -> u64 {
    // The clock drifts at the same rate as the node's ticks.
    node.clock_offset_ms + now * 50_000 / node.tick_interval_us / 1_000
}
