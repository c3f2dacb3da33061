//! Assigns the peer indexes under which the workers keep their state for other nodes.

use tidegate_dataplane::engine::{PEERS_MAX, PeerIndex};

struct Slot {
    node: u16,
    is_linked: bool,
}

/// The node of each peer index. A node keeps its index while it is a member or has a link.
#[derive(Default)]
pub(super) struct PeerSlots {
    slots: Vec<Slot>,
    members: Vec<u16>,
}

impl PeerSlots {
    pub(super) fn set_members(&mut self, members: Vec<u16>) {
        self.members = members;
    }

    pub(super) fn index_of(&self, node: u16) -> Option<PeerIndex> {
        self.slots.iter().position(|slot| slot.node == node).map(|index| PeerIndex(index as u8))
    }

    pub(super) fn node_of(&self, peer: PeerIndex) -> Option<u16> {
        self.slots.get(usize::from(peer.0)).map(|slot| slot.node)
    }

    /// Returns the index for a node whose link has come up, or `None` if all are taken. Prefers a former
    /// member's index to a new one, because each index costs memory for every session slot.
    pub(super) fn link_up(&mut self, node: u16) -> Option<PeerIndex> {
        let is_free = |slot: &Slot| !slot.is_linked && !self.members.contains(&slot.node);
        let own: Option<usize> = self.index_of(node).map(|peer| peer.0.into());
        let slot = Slot { node, is_linked: true };
        match own.or_else(|| self.slots.iter().position(is_free)) {
            Some(index) => self.slots[index] = slot,
            None if self.slots.len() < PEERS_MAX => self.slots.push(slot),
            None => {}
        }
        self.index_of(node)
    }

    /// Records that the node's link is down, and returns its index.
    pub(super) fn link_down(&mut self, node: u16) -> Option<PeerIndex> {
        self.index_of(node).inspect(|peer| self.slots[usize::from(peer.0)].is_linked = false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if former members use up the slots, or if a member that is only down loses its slot.
    #[test]
    fn replaced_nodes_free_their_slots() {
        let mut slots = PeerSlots::default();
        slots.link_up(2);
        slots.link_down(2);
        for node in 3..100 {
            slots.set_members(vec![1, 2, node]);
            assert_eq!(slots.link_up(node), Some(PeerIndex(1)));
            slots.link_down(node);
        }
        assert_eq!([0, 1].map(|index| slots.node_of(PeerIndex(index))), [Some(2), Some(99)]);
    }

    // A link can come up before the node is known to be a member. Fails if two links share a slot.
    #[test]
    fn linked_nodes_keep_their_slots() {
        let mut slots = PeerSlots::default();
        for index in 0..PEERS_MAX as u8 {
            assert_eq!(slots.link_up(u16::from(index) + 2), Some(PeerIndex(index)));
        }
        assert_eq!(slots.link_up(100), None);
    }
}
