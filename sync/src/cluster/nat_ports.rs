//! Assigns the blocks of source NAT ports to nodes (`dataplane/src/port_blocks.rs`).
//!
//! Each block has exactly one owner. When a node joins, some blocks are reserved for it, and it receives them
//! once their owner has stopped allocating from them. A node failure moves no blocks, because the node may
//! still be running on the other side of a partition. Removing a node distributes its blocks among the
//! others, because the operator thereby asserts that the node is off.

use super::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidegate_dataplane::port_blocks::PortBlocks;

/// The ownership of one port block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct BlockOwner {
    node: NodeId,
    /// The node that receives the block once `node` has released it.
    promised: Option<NodeId>,
}

impl BlockOwner {
    /// Returns the node that owns the block after any pending transfer.
    fn last(&self) -> NodeId {
        self.promised.unwrap_or(self.node)
    }
}

/// The owner of every NAT port block. Empty before cluster format 3, which introduces NAT.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NatPorts {
    blocks: BTreeMap<u8, BlockOwner>,
}

impl NatPorts {
    /// Distributes all blocks round-robin among `nodes`, none of which may have allocated a port yet.
    pub(super) fn among(nodes: &[NodeId]) -> NatPorts {
        let owners = nodes.iter().cycle().map(|node| BlockOwner { node: *node, promised: None });
        NatPorts { blocks: PortBlocks::ALL.iter().zip(owners).collect() }
    }

    /// Returns the blocks from which `node` may allocate ports.
    pub fn drawn_by(&self, node: NodeId) -> PortBlocks {
        self.of(|owner| owner.node == node && owner.promised.is_none())
    }

    /// Returns the blocks that `node` must still release to other nodes.
    pub fn promised_by(&self, node: NodeId) -> PortBlocks {
        self.of(|owner| owner.node == node && owner.promised.is_some())
    }

    fn of(&self, is_wanted: impl Fn(&BlockOwner) -> bool) -> PortBlocks {
        self.blocks.iter().filter(|(_, owner)| is_wanted(owner)).map(|(block, _)| *block).collect()
    }

    /// Returns the number of blocks that each node owns after all pending transfers.
    fn shares(&self) -> BTreeMap<NodeId, usize> {
        let mut shares = BTreeMap::new();
        self.blocks.values().for_each(|owner| *shares.entry(owner.last()).or_default() += 1);
        shares
    }

    /// Reserves an equal share of the blocks for a new node, taking them from the nodes that have the most.
    pub(super) fn join(&mut self, node: NodeId) {
        let fair = self.blocks.len() / (self.shares().len() + 1);
        for _ in 0..fair {
            let richest = self.shares().into_iter().filter(|(id, _)| *id != node).max_by_key(|(_, n)| *n);
            let Some((richest, _)) = richest else { return };
            let mut from = self.blocks.values_mut().rev();
            if let Some(owner) = from.find(|owner| owner.last() == richest) {
                owner.promised = Some(node);
            }
        }
    }

    /// Completes the pending transfers from `node`, which has stopped allocating from those blocks.
    pub(super) fn let_go(&mut self, node: NodeId) {
        for owner in self.blocks.values_mut().filter(|owner| owner.node == node) {
            *owner = BlockOwner { node: owner.last(), promised: None };
        }
    }

    /// Handles the removal of the node `gone`. Cancels the transfers to it, completes the transfers from it,
    /// and gives each of its other blocks to the node in `left` that has the fewest.
    pub(super) fn leave(&mut self, gone: NodeId, left: &[NodeId]) {
        for owner in self.blocks.values_mut() {
            owner.promised = owner.promised.filter(|to| *to != gone);
        }
        self.let_go(gone);
        while let Some(block) = self.blocks.iter().find(|(_, owner)| owner.node == gone).map(|(at, _)| *at) {
            let shares = self.shares();
            let poorest = left.iter().min_by_key(|node| shares.get(node).copied().unwrap_or(0));
            let Some(node) = poorest.copied() else { return };
            self.blocks.insert(block, BlockOwner { node, promised: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Returns the number of blocks from which each node allocates, and asserts that every block has exactly
    /// one owner.
    fn counts(ports: &NatPorts) -> [u32; 3] {
        let sets = NODES.map(|node| ports.drawn_by(node));
        let promised: u32 = NODES.iter().map(|node| ports.promised_by(*node).count()).sum();
        let all: PortBlocks = sets.iter().flat_map(|set| set.iter()).collect();
        let counts = sets.map(PortBlocks::count);
        assert_eq!((all.count(), all.count() + promised), (counts.iter().sum(), PortBlocks::ALL.count()));
        counts
    }

    // Fails if two nodes allocate the same port, if a new node gets a block before the previous owner has
    // released it, or if a block is left without an owner.
    #[test]
    fn every_port_is_one_nodes_and_moves_only_when_that_has_let_go() {
        let [a, b, c] = NODES;
        let mut ports = NatPorts::among(&[a]);
        assert_eq!(counts(&ports), [252, 0, 0]);
        ports.join(b);
        assert_eq!(counts(&ports), [126, 0, 0]);
        ports.let_go(a);
        assert_eq!(counts(&ports), [126, 126, 0]);
        ports.join(c);
        ports.let_go(a);
        assert_eq!(counts(&ports), [84, 84, 42], "one of two has let go");
        // Removing a node also releases the blocks that it never released itself.
        ports.leave(b, &[a, c]);
        assert_eq!(counts(&ports), [126, 0, 126]);
        // A new node is removed before it has received any block.
        ports.join(b);
        ports.leave(b, &[a, c]);
        assert_eq!(counts(&ports), [126, 0, 126]);
        assert_eq!(counts(&NatPorts::among(&NODES)), [84, 84, 84]);
    }
}
