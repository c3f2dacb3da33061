//! Assigns the blocks of source NAT ports to nodes (`dataplane/src/nat/port_blocks.rs`).
//!
//! Each block has exactly one owner. When a node joins, some blocks are reserved for it, and it receives them
//! once their owner has stopped allocating from them. A node failure moves no blocks, because the node may
//! still be running on the other side of a partition. Removing a node distributes its blocks among the
//! others, because the operator thereby asserts that the node is off.

use super::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tidegate_dataplane::nat::port_blocks::PortBlocks;

/// The ownership of one port block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct BlockOwner {
    node: NodeId,
    /// The node that receives the block once `node` has released it.
    reserved_for: Option<NodeId>,
}

impl BlockOwner {
    /// Returns the node that owns the block after any pending transfer.
    fn owner_after_transfer(&self) -> NodeId {
        self.reserved_for.unwrap_or(self.node)
    }
}

/// The owner of every NAT port block.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NatPortAssignments {
    blocks: BTreeMap<u8, BlockOwner>,
}

impl NatPortAssignments {
    /// Distributes all blocks round-robin among `nodes`, none of which may have allocated a port yet.
    pub(super) fn distribute_blocks_round_robin(nodes: &[NodeId]) -> NatPortAssignments {
        let owners = nodes.iter().cycle().map(|node| BlockOwner { node: *node, reserved_for: None });
        NatPortAssignments { blocks: PortBlocks::ALL.iter().zip(owners).collect() }
    }

    /// Returns the blocks from which `node` may allocate ports.
    pub fn blocks_usable_by(&self, node: NodeId) -> PortBlocks {
        self.blocks_where(|owner| owner.node == node && owner.reserved_for.is_none())
    }

    /// Returns the blocks that `node` must still release to other nodes.
    pub fn blocks_awaiting_release_from(&self, node: NodeId) -> PortBlocks {
        self.blocks_where(|owner| owner.node == node && owner.reserved_for.is_some())
    }

    fn blocks_where(&self, predicate: impl Fn(&BlockOwner) -> bool) -> PortBlocks {
        self.blocks.iter().filter(|(_, owner)| predicate(owner)).map(|(block, _)| *block).collect()
    }

    /// Returns the number of blocks that each node owns after all pending transfers.
    fn block_counts_after_transfers(&self) -> BTreeMap<NodeId, usize> {
        let mut block_counts = BTreeMap::new();
        self.blocks
            .values()
            .for_each(|owner| *block_counts.entry(owner.owner_after_transfer()).or_default() += 1);
        block_counts
    }

    /// Reserves an equal share of the blocks for a new node, taking them from the nodes that have the most.
    pub(super) fn add_node(&mut self, node: NodeId) {
        let fair_share = self.blocks.len() / (self.block_counts_after_transfers().len() + 1);
        for _ in 0..fair_share {
            let donor = self
                .block_counts_after_transfers()
                .into_iter()
                .filter(|(id, _)| *id != node)
                .max_by_key(|(_, n)| *n);
            let Some((donor, _)) = donor else { return };
            let mut owners = self.blocks.values_mut().rev();
            if let Some(owner) = owners.find(|owner| owner.owner_after_transfer() == donor) {
                owner.reserved_for = Some(node);
            }
        }
    }

    /// Completes the pending transfers from `node`, which has stopped allocating from those blocks.
    pub(super) fn complete_block_transfers_from(&mut self, node: NodeId) {
        for owner in self.blocks.values_mut().filter(|owner| owner.node == node) {
            *owner = BlockOwner { node: owner.owner_after_transfer(), reserved_for: None };
        }
    }

    /// Handles the removal of the node `removed`. Cancels the transfers to it, completes the transfers from
    /// it, and gives each of its other blocks to the node in `remaining` that has the fewest.
    pub(super) fn remove_node(&mut self, removed: NodeId, remaining: &[NodeId]) {
        for owner in self.blocks.values_mut() {
            owner.reserved_for = owner.reserved_for.filter(|to| *to != removed);
        }
        self.complete_block_transfers_from(removed);
        while let Some(block) = self.blocks.iter().find(|(_, owner)| owner.node == removed).map(|(at, _)| *at)
        {
            let block_counts = self.block_counts_after_transfers();
            let recipient = remaining.iter().min_by_key(|node| block_counts.get(node).copied().unwrap_or(0));
            let Some(node) = recipient.copied() else { return };
            self.blocks.insert(block, BlockOwner { node, reserved_for: None });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    /// Returns the number of blocks from which each node allocates, and asserts that every block has exactly
    /// one owner.
    fn usable_counts(ports: &NatPortAssignments) -> [u32; 3] {
        let sets = NODES.map(|node| ports.blocks_usable_by(node));
        let reserved: u32 =
            NODES.iter().map(|node| ports.blocks_awaiting_release_from(*node).block_count()).sum();
        let all: PortBlocks = sets.iter().flat_map(|set| set.iter()).collect();
        let counts = sets.map(PortBlocks::block_count);
        assert_eq!(
            (all.block_count(), all.block_count() + reserved),
            (counts.iter().sum(), PortBlocks::ALL.block_count())
        );
        counts
    }

    // Fails if two nodes allocate the same port, if a new node gets a block before the previous owner has
    // released it, or if a block is left without an owner.
    #[test]
    fn blocks_have_one_owner_until_released() {
        let [a, b, c] = NODES;
        let mut ports = NatPortAssignments::distribute_blocks_round_robin(&[a]);
        assert_eq!(usable_counts(&ports), [252, 0, 0]);
        ports.add_node(b);
        assert_eq!(usable_counts(&ports), [126, 0, 0]);
        ports.complete_block_transfers_from(a);
        assert_eq!(usable_counts(&ports), [126, 126, 0]);
        ports.add_node(c);
        ports.complete_block_transfers_from(a);
        assert_eq!(usable_counts(&ports), [84, 84, 42], "one of two has let go");
        // Removing a node also releases the blocks that it never released itself.
        ports.remove_node(b, &[a, c]);
        assert_eq!(usable_counts(&ports), [126, 0, 126]);
        // A new node is removed before it has received any block.
        ports.add_node(b);
        ports.remove_node(b, &[a, c]);
        assert_eq!(usable_counts(&ports), [126, 0, 126]);
        assert_eq!(usable_counts(&NatPortAssignments::distribute_blocks_round_robin(&NODES)), [84, 84, 84]);
    }
}
