//! Session ownership. Each node computes the owner of a session from its view of the live nodes, so ownership
//! is never announced (`docs/internals/replication.md#who-decides`).

use super::record::SessionId;
use crate::addr::Addr;
use std::cmp::Reverse;

/// Maximum number of firewall nodes in a cluster, including this node. Witnesses do not count.
pub const NODES_MAX: usize = 16;

/// One incarnation of a node. A node gets a new incarnation each time it starts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Boot {
    /// Node ID.
    pub node: u16,
    /// Incarnation number: normally the node's start time in Unix seconds, by its own clock. A cluster member
    /// uses its previous number plus one if that is higher, so it never reuses a number. The number is part
    /// of the ID of every session that the node creates.
    pub boot: u32,
}

/// One node's view of which nodes are alive and in sync. A node failure only removes an entry from the view,
/// and modifies no session.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterView {
    /// This node.
    pub me: Boot,
    /// Nodes that are alive *and in sync*, sorted and deduplicated. Includes this node if it is in sync.
    in_sync: Vec<Boot>,
    /// All live nodes, in sync or not, sorted and deduplicated. Always includes this node.
    alive: Vec<Boot>,
    /// Failure detection time in milliseconds. It is part of a replica's staleness bound.
    pub detection_ms: u32,
    /// True if some firewall node of the cluster is unreachable. That node may still be running on the other
    /// side of a partition.
    pub lacks_members: bool,
}

impl ClusterView {
    /// Creates a view. `me` and the nodes in `in_sync` count as alive even if `alive` omits them.
    pub fn new(
        me: Boot,
        alive: impl IntoIterator<Item = Boot>,
        in_sync: impl IntoIterator<Item = Boot>,
        detection_ms: u32,
    ) -> Self {
        let sorted = |mut boots: Vec<Boot>| {
            boots.sort_unstable();
            boots.dedup();
            boots
        };
        let in_sync = sorted(in_sync.into_iter().collect());
        let alive = sorted(alive.into_iter().chain(in_sync.iter().copied()).chain([me]).collect());
        ClusterView { me, in_sync, alive, detection_ms, lacks_members: false }
    }

    /// Creates the view of a node without peers.
    pub fn alone(me: Boot) -> Self {
        ClusterView::new(me, [], [me], 0)
    }

    /// Returns the nodes that are alive and in sync, sorted.
    pub fn in_sync(&self) -> &[Boot] {
        &self.in_sync
    }

    /// Returns the live nodes, sorted.
    pub fn alive(&self) -> &[Boot] {
        &self.alive
    }

    /// Returns the nodes that can own sessions, sorted: the nodes that are in sync, or all live nodes if none
    /// is in sync.
    #[inline]
    pub fn owners(&self) -> &[Boot] {
        if self.in_sync.is_empty() { &self.alive } else { &self.in_sync }
    }

    /// Returns true if the given incarnation is alive.
    #[inline]
    pub fn is_alive(&self, boot: Boot) -> bool {
        self.alive.contains(&boot)
    }

    /// Returns the owner of a session.
    ///
    /// The incarnation that created the session owns it while that incarnation is alive and in sync.
    /// Otherwise the owner is the in-sync node with the highest rendezvous weight (Thaler and Ravishankar
    /// 1998). Nodes that started after the session was created rank below all others, the most recently
    /// started last, so that sessions do not move back when a node restarts. If no node is in sync, all live
    /// nodes are candidates.
    #[inline]
    pub fn owner(&self, id: SessionId) -> Boot {
        let origin = Boot { node: id.origin, boot: id.boot };
        let among = self.owners();
        if among.contains(&origin) {
            return origin;
        }
        let late = |b: &Boot| (u64::from(b.boot) > id.made_s()).then_some(b.boot);
        let rank = |b: &Boot| (Reverse(late(b)), weight(id, b.node), *b);
        among.iter().copied().max_by_key(rank).unwrap_or(self.me)
    }

    /// Returns true if this node owns the session.
    #[inline]
    pub fn is_mine(&self, id: SessionId) -> bool {
        self.owner(id) == self.me
    }

    /// Returns the node that creates the session for a multicast stream, which all nodes receive (J13). This
    /// is the node in [`ClusterView::owners`] with the highest rendezvous weight for the source and group.
    pub fn first_for(&self, source: Addr, group: Addr) -> Boot {
        let words = [source.0 >> 64, source.0, group.0 >> 64, group.0].map(|word| word as u64);
        let stream = words.iter().fold(0x6d63_6173, |sum, word| mix(sum ^ word));
        let rank = |b: &Boot| (mix(stream ^ u64::from(b.node)), *b);
        self.owners().iter().copied().max_by_key(rank).unwrap_or(self.me)
    }

    /// Returns a hash of the set of possible owners. Two nodes have the same digest if they agree on session
    /// ownership.
    pub fn digest(&self) -> u64 {
        let start = if self.in_sync.is_empty() { 0x6e6f_6e65 } else { 0x7469_6465 };
        self.owners().iter().fold(start, |sum, b| mix(sum ^ (u64::from(b.node) << 32 | u64::from(b.boot))))
    }
}

/// Returns the rendezvous weight of a node for a session. This hash must be the same on every node and in
/// every release.
fn weight(id: SessionId, node: u16) -> u64 {
    mix(mix(mix(u64::from(id.origin) << 32 | u64::from(id.boot)) ^ id.counter) ^ u64::from(node))
}

/// The finalizer of SplitMix64 (Steele, Lea and Flood 2014).
fn mix(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Now;

    const A: Boot = Boot { node: 1, boot: 10 };
    const B: Boot = Boot { node: 2, boot: 20 };
    const C: Boot = Boot { node: 3, boot: 30 };

    /// Returns the ID of a session created 100 s after `origin` started.
    fn id(origin: Boot, number: u64) -> SessionId {
        let counter = SessionId::counter_of(Now(100_000), number);
        SessionId { origin: origin.node, boot: origin.boot, counter }
    }

    #[test]
    fn the_origin_owns_while_that_boot_of_it_is_in_sync() {
        let all = ClusterView::new(A, [], [A, B, C], 100);
        assert!((0..100).all(|n| all.owner(id(B, n)) == B));
        // A new incarnation counts as a different node, and a node that is alive but not in sync owns
        // nothing.
        let reborn = ClusterView::new(A, [Boot { boot: 21, ..B }], [A, C], 100);
        assert!((0..100).all(|n| reborn.owner(id(B, n)).node != B.node));
    }

    #[test]
    fn a_death_moves_only_the_dead_nodes_sessions_and_shares_them_out() {
        let (two, three) = (ClusterView::new(A, [], [A, C], 100), ClusterView::new(C, [], [A, B, C], 100));
        let moved: Vec<Boot> = (0..1000).map(|n| two.owner(id(B, n))).collect();
        let to_a = moved.iter().filter(|b| **b == A).count();
        // Fails if all sessions go to the same node.
        assert!((400..600).contains(&to_a), "{to_a} of 1000");
        assert!((0..100).all(|n| two.owner(id(A, n)) == three.owner(id(A, n))));
    }

    /// Fails if a node that started after the session was created is ranked by weight like the others, or
    /// ranks above a node that started earlier.
    #[test]
    fn what_a_node_left_stays_where_it_went_whoever_comes() {
        let (b, d) = (Boot { boot: 200, ..B }, Boot { node: 4, boot: 300 });
        let (dead, back) = (ClusterView::new(A, [], [A, C], 100), ClusterView::new(A, [], [A, b, C, d], 100));
        assert!((0..100).all(|n| dead.owner(id(B, n)) == back.owner(id(B, n))));
        // If all of the original nodes are gone too, the node that started first is the owner.
        assert!((0..100).all(|n| ClusterView::new(b, [], [b, d], 100).owner(id(B, n)) == b));
        assert!(
            (0..100).all(|n| ClusterView::new(d, [], [Boot { boot: 400, ..B }, d], 100).owner(id(B, n)) == d)
        );
        // A node that started later owns the session if it is the only candidate.
        assert_eq!(ClusterView::new(d, [], [d], 100).owner(id(B, 1)), d);
    }

    /// Fails if one node is selected for all streams, or if two nodes disagree about a stream.
    #[test]
    fn streams_are_shared_out_and_all_agree_on_who_begins_one() {
        let (at_a, at_b) = (ClusterView::new(A, [], [A, B, C], 100), ClusterView::new(B, [], [A, B, C], 100));
        let group = Addr::from_v4([239, 1, 1, 1]);
        let first = |view: &ClusterView, n: u8| view.first_for(Addr::from_v4([10, 0, 0, n]), group);
        assert!((0..200).all(|n| first(&at_a, n) == first(&at_b, n)));
        for node in [A, B, C] {
            let begins = (0..200).filter(|n| first(&at_a, *n) == node).count();
            assert!((40..100).contains(&begins), "{node:?} begins {begins} of 200");
        }
        // A node failure moves only the streams of the failed node.
        let without_c = ClusterView::new(A, [], [A, B], 100);
        assert!((0..200).all(|n| first(&at_a, n) == C || first(&at_a, n) == first(&without_c, n)));
    }

    #[test]
    fn views_of_two_nodes_agree() {
        let (at_a, at_c) = (ClusterView::new(A, [B], [C, A], 100), ClusterView::new(C, [], [A, C, C], 50));
        assert_eq!(at_a.digest(), at_c.digest());
        assert!((0..100).all(|n| at_a.owner(id(B, n)) == at_c.owner(id(B, n))));
        assert_ne!(at_a.digest(), ClusterView::new(A, [], [A, B], 100).digest());
    }

    #[test]
    fn somebody_owns_even_when_nobody_is_in_sync() {
        let none = ClusterView::new(A, [B], [], 100);
        assert_eq!(none.owner(id(A, 1)), A);
        assert!([A, B].contains(&none.owner(id(C, 1))));
        // Fails if the digest covers only the in-sync nodes: two nodes would then have equal digests but
        // compute different owners.
        assert_ne!(none.digest(), ClusterView::new(A, [B, C], [], 100).digest());
        assert_eq!(none.digest(), ClusterView::new(B, [A], [], 100).digest());
        assert_ne!(none.digest(), ClusterView::new(A, [], [A, B], 100).digest());
    }
}
