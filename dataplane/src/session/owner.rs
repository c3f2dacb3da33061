//! Session ownership. Each node computes the owner of a session from its view of the live nodes, so ownership
//! is never announced (`docs/internals/replication.md#who-decides`).

use super::record::SessionId;
use crate::addr::Addr;
use crate::splitmix;
use std::cmp::Reverse;

/// Maximum number of firewall nodes in a cluster, including this node. Witnesses do not count.
pub const NODES_MAX: usize = 16;

/// One incarnation of a node. A node gets a new incarnation each time it starts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct NodeIncarnation {
    /// Node ID.
    pub node: u16,
    /// Incarnation number: normally the node's start time in Unix seconds, by its own clock. A cluster member
    /// uses its previous number plus one if that is higher, so it never reuses a number. The number is part
    /// of the ID of every session that the node creates.
    pub incarnation: u32,
}

/// One node's view of which nodes are alive and in sync. A node failure only removes an entry from the view,
/// and modifies no session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterLivenessView {
    /// This node.
    pub local_node: NodeIncarnation,
    /// Nodes that are alive *and in sync*, sorted and deduplicated. Includes this node if it is in sync.
    in_sync_nodes: Vec<NodeIncarnation>,
    /// All live nodes, in sync or not, sorted and deduplicated. Always includes this node.
    alive_nodes: Vec<NodeIncarnation>,
    /// Failure detection time in milliseconds. It is part of a replica's staleness bound.
    pub failure_detection_ms: u32,
    /// True if some firewall node of the cluster is unreachable. That node may still be running on the other
    /// side of a partition.
    pub has_unreachable_members: bool,
    /// True if this node and the live members, including witnesses, are a majority. Otherwise the others can commit a
    /// policy of which this node hears nothing.
    pub has_quorum: bool,
    /// The newest policy revision that this node or a reachable member knows to be committed, or 0.
    pub newest_policy_revision: u32,
    pub restart: RestartProgress,
}

/// What remains to be done about the sessions that nodes saved before a restart.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct RestartProgress {
    /// This node left its sessions to a peer, which may have saved them and may yet restore them.
    pub awaits_saved_sessions: bool,
    /// This node has saved or restored sessions that a connected peer has not received.
    pub owes_restored_sessions: bool,
    /// Some live node may owe restored sessions to another, so the cluster is not redundant.
    pub is_handover_running: bool,
}

impl ClusterLivenessView {
    /// Creates a view. `local` and the nodes in `in_sync` count as alive even if `alive` omits them.
    pub fn new(
        local_node: NodeIncarnation,
        alive: impl IntoIterator<Item = NodeIncarnation>,
        in_sync: impl IntoIterator<Item = NodeIncarnation>,
        failure_detection_ms: u32,
    ) -> Self {
        let sorted = |mut incarnations: Vec<NodeIncarnation>| {
            incarnations.sort_unstable();
            incarnations.dedup();
            incarnations
        };
        let in_sync_nodes = sorted(in_sync.into_iter().collect());
        let alive_nodes =
            sorted(alive.into_iter().chain(in_sync_nodes.iter().copied()).chain([local_node]).collect());
        ClusterLivenessView {
            local_node,
            in_sync_nodes,
            alive_nodes,
            failure_detection_ms,
            has_unreachable_members: false,
            has_quorum: true,
            newest_policy_revision: 0,
            restart: RestartProgress::default(),
        }
    }

    /// Creates the view of a node without peers.
    pub fn standalone(local: NodeIncarnation) -> Self {
        ClusterLivenessView::new(local, [], [local], 0)
    }

    /// Returns the nodes that are alive and in sync, sorted.
    pub fn in_sync_nodes(&self) -> &[NodeIncarnation] {
        &self.in_sync_nodes
    }

    /// Returns the live nodes, sorted.
    pub fn alive_nodes(&self) -> &[NodeIncarnation] {
        &self.alive_nodes
    }

    /// Returns the nodes that can own sessions, sorted: the nodes that are in sync, or all live nodes if none
    /// is in sync.
    #[inline]
    pub fn owner_candidates(&self) -> &[NodeIncarnation] {
        if self.in_sync_nodes.is_empty() { &self.alive_nodes } else { &self.in_sync_nodes }
    }

    /// Returns true if the given incarnation is alive.
    #[inline]
    pub fn is_alive(&self, incarnation: NodeIncarnation) -> bool {
        self.alive_nodes.contains(&incarnation)
    }

    /// Returns the owner of a session.
    ///
    /// The incarnation that created the session owns it while that incarnation is alive and in sync.
    /// Otherwise the owner is the in-sync node with the highest rendezvous weight (Thaler and Ravishankar
    /// 1998). Nodes that started after the session was created rank below all others, the most recently
    /// started last, so that sessions do not move back when a node restarts. If no node is in sync, all live
    /// nodes are candidates.
    #[inline]
    pub fn owner(&self, id: SessionId) -> NodeIncarnation {
        let origin = NodeIncarnation { node: id.origin_node, incarnation: id.incarnation };
        let candidates = self.owner_candidates();
        if candidates.contains(&origin) {
            return origin;
        }
        let late_start = |candidate: &NodeIncarnation| {
            (u64::from(candidate.incarnation) > id.created_unix_s()).then_some(candidate.incarnation)
        };
        let rank = |candidate: &NodeIncarnation| {
            (Reverse(late_start(candidate)), rendezvous_weight(id, candidate.node), *candidate)
        };
        candidates.iter().copied().max_by_key(rank).unwrap_or(self.local_node)
    }

    /// Returns true if this node owns the session.
    #[inline]
    pub fn is_owned_locally(&self, id: SessionId) -> bool {
        self.owner(id) == self.local_node
    }

    /// Selects one node for a multicast stream, which all nodes receive (J13). This is the node in
    /// [`ClusterLivenessView::owner_candidates`] with the highest rendezvous weight for the source and group,
    /// among those that `is_able` accepts.
    pub fn multicast_forwarder(
        &self,
        source: Addr,
        group: Addr,
        is_able: impl Fn(u16) -> bool,
    ) -> Option<NodeIncarnation> {
        let words = [source.0 >> 64, source.0, group.0 >> 64, group.0].map(|word| word as u64);
        let stream = words.iter().fold(0x6d63_6173, |sum, word| splitmix::next_output(sum ^ word));
        let rank = |candidate: &NodeIncarnation| {
            (splitmix::next_output(stream ^ u64::from(candidate.node)), *candidate)
        };
        self.owner_candidates().iter().copied().filter(|it| is_able(it.node)).max_by_key(rank)
    }

    /// Returns a hash of the set of possible owners. Two nodes have the same digest if they agree on session
    /// ownership.
    pub fn owner_candidates_digest(&self) -> u64 {
        let start = if self.in_sync_nodes.is_empty() { 0x6e6f_6e65 } else { 0x7469_6465 };
        self.owner_candidates().iter().fold(start, |sum, candidate| {
            splitmix::next_output(sum ^ (u64::from(candidate.node) << 32 | u64::from(candidate.incarnation)))
        })
    }
}

/// Returns the rendezvous weight of a node for a session. This hash must be the same on every node and in
/// every release.
fn rendezvous_weight(id: SessionId, node: u16) -> u64 {
    splitmix::next_output(id.stable_hash() ^ u64::from(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Now;

    const NODE_A: NodeIncarnation = NodeIncarnation { node: 1, incarnation: 10 };
    const NODE_B: NodeIncarnation = NodeIncarnation { node: 2, incarnation: 20 };
    const NODE_C: NodeIncarnation = NodeIncarnation { node: 3, incarnation: 30 };

    /// Returns the ID of a session created 100 s after `origin` started.
    fn session_id(origin: NodeIncarnation, number: u64) -> SessionId {
        let creation_time_and_serial = SessionId::counter_from_uptime_and_serial(Now(100_000), number);
        SessionId { origin_node: origin.node, incarnation: origin.incarnation, creation_time_and_serial }
    }

    #[test]
    fn creator_owns_session_while_in_sync() {
        let all = ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_B, NODE_C], 100);
        assert!((0..100).all(|n| all.owner(session_id(NODE_B, n)) == NODE_B));
        // A new incarnation counts as a different node, and a node that is alive but not in sync owns
        // nothing.
        let restarted = ClusterLivenessView::new(
            NODE_A,
            [NodeIncarnation { incarnation: 21, ..NODE_B }],
            [NODE_A, NODE_C],
            100,
        );
        assert!((0..100).all(|n| restarted.owner(session_id(NODE_B, n)).node != NODE_B.node));
    }

    #[test]
    fn failure_redistributes_only_failed_nodes_sessions() {
        let (without_b, with_b) = (
            ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_C], 100),
            ClusterLivenessView::new(NODE_C, [], [NODE_A, NODE_B, NODE_C], 100),
        );
        let moved: Vec<NodeIncarnation> = (0..1000).map(|n| without_b.owner(session_id(NODE_B, n))).collect();
        let to_a = moved.iter().filter(|candidate| **candidate == NODE_A).count();
        // Fails if all sessions go to the same node.
        assert!((400..600).contains(&to_a), "{to_a} of 1000");
        assert!(
            (0..100).all(|n| without_b.owner(session_id(NODE_A, n)) == with_b.owner(session_id(NODE_A, n)))
        );
    }

    /// Fails if a node that started after the session was created is ranked by weight like the others, or
    /// ranks above a node that started earlier.
    #[test]
    fn ownership_does_not_move_to_newer_nodes() {
        let (b, d) =
            (NodeIncarnation { incarnation: 200, ..NODE_B }, NodeIncarnation { node: 4, incarnation: 300 });
        let (after_failure, after_restart) = (
            ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_C], 100),
            ClusterLivenessView::new(NODE_A, [], [NODE_A, b, NODE_C, d], 100),
        );
        assert!((0..100).all(
            |n| after_failure.owner(session_id(NODE_B, n)) == after_restart.owner(session_id(NODE_B, n))
        ));
        // If all of the original nodes are gone too, the node that started first is the owner.
        assert!(
            (0..100).all(|n| ClusterLivenessView::new(b, [], [b, d], 100).owner(session_id(NODE_B, n)) == b)
        );
        assert!((0..100).all(|n| {
            ClusterLivenessView::new(d, [], [NodeIncarnation { incarnation: 400, ..NODE_B }, d], 100)
                .owner(session_id(NODE_B, n))
                == d
        }));
        // A node that started later owns the session if it is the only candidate.
        assert_eq!(ClusterLivenessView::new(d, [], [d], 100).owner(session_id(NODE_B, 1)), d);
    }

    /// Fails if one node is selected for all streams, or if two nodes disagree about a stream.
    #[test]
    fn multicast_creators_are_balanced_and_consistent() {
        let (view_a, view_b) = (
            ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_B, NODE_C], 100),
            ClusterLivenessView::new(NODE_B, [], [NODE_A, NODE_B, NODE_C], 100),
        );
        let group = Addr::from_v4([239, 1, 1, 1]);
        let creator = |view: &ClusterLivenessView, n: u8| {
            view.multicast_forwarder(Addr::from_v4([10, 0, 0, n]), group, |_| true).unwrap()
        };
        assert!((0..200).all(|n| creator(&view_a, n) == creator(&view_b, n)));
        for node in [NODE_A, NODE_B, NODE_C] {
            let created_count = (0..200).filter(|n| creator(&view_a, *n) == node).count();
            assert!((40..100).contains(&created_count), "{node:?} begins {created_count} of 200");
        }
        // A node failure moves only the streams of the failed node.
        let without_c = ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_B], 100);
        assert!(
            (0..200).all(|n| creator(&view_a, n) == NODE_C || creator(&view_a, n) == creator(&without_c, n))
        );
    }

    #[test]
    fn views_of_two_nodes_agree() {
        let (view_a, view_c) = (
            ClusterLivenessView::new(NODE_A, [NODE_B], [NODE_C, NODE_A], 100),
            ClusterLivenessView::new(NODE_C, [], [NODE_A, NODE_C, NODE_C], 50),
        );
        assert_eq!(view_a.owner_candidates_digest(), view_c.owner_candidates_digest());
        assert!((0..100).all(|n| view_a.owner(session_id(NODE_B, n)) == view_c.owner(session_id(NODE_B, n))));
        assert_ne!(
            view_a.owner_candidates_digest(),
            ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_B], 100).owner_candidates_digest()
        );
    }

    #[test]
    fn sessions_have_owner_without_in_sync_nodes() {
        let unsynced_view = ClusterLivenessView::new(NODE_A, [NODE_B], [], 100);
        assert_eq!(unsynced_view.owner(session_id(NODE_A, 1)), NODE_A);
        assert!([NODE_A, NODE_B].contains(&unsynced_view.owner(session_id(NODE_C, 1))));
        // Fails if the digest covers only the in-sync nodes: two nodes would then have equal digests but
        // compute different owners.
        assert_ne!(
            unsynced_view.owner_candidates_digest(),
            ClusterLivenessView::new(NODE_A, [NODE_B, NODE_C], [], 100).owner_candidates_digest()
        );
        assert_eq!(
            unsynced_view.owner_candidates_digest(),
            ClusterLivenessView::new(NODE_B, [NODE_A], [], 100).owner_candidates_digest()
        );
        assert_ne!(
            unsynced_view.owner_candidates_digest(),
            ClusterLivenessView::new(NODE_A, [], [NODE_A, NODE_B], 100).owner_candidates_digest()
        );
    }
}
