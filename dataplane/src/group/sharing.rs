//! How the hosts of a group with `balance` are divided among the nodes.

use super::{load_atomic_timestamp, store_timestamp};
use crate::addr::Mac;
use crate::route::PortId;
use crate::session::owner::NODES_MAX;
use crate::splitmix;
use crate::time::Now;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicU16, AtomicU32, AtomicU64};

/// A standby stops sharing when the active node has answered no probe on one of the group's interfaces for this long.
const PORT_SILENCE_MS: u64 = 3_000;

/// The IDs of the sharing standbys and of the active node, padded with zeros. Empty unless a standby shares.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct SharingNodes([u16; NODES_MAX]);

impl SharingNodes {
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        self.0.iter().copied().take_while(|node| *node != 0)
    }

    /// Selects by rendezvous hashing, so that a further node takes hosts but moves none between the others.
    pub fn node_for(&self, host: Mac) -> Option<u16> {
        self.iter().max_by_key(|node| splitmix::next_output(pack(host) << 16 | u64::from(*node)))
    }
}

impl FromIterator<u16> for SharingNodes {
    fn from_iter<I: IntoIterator<Item = u16>>(nodes: I) -> SharingNodes {
        let mut nodes = nodes.into_iter().fuse();
        SharingNodes(std::array::from_fn(|_| nodes.next().unwrap_or(0)))
    }
}

/// The election's decision about one group's hosts.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HostSharing {
    pub nodes: SharingNodes,
    /// This node's ID, if it is a standby that may invite hosts.
    pub invites_as: Option<u16>,
    /// The active node announces the addresses again whenever this changes.
    pub recall_number: u32,
}

impl HostSharing {
    pub fn invites(&self, host: Mac) -> bool {
        self.invites_as.is_some() && self.nodes.node_for(host) == self.invites_as
    }
}

/// A [`HostSharing`] that the engines read without a lock, and what they have heard from the active node.
#[derive(Debug)]
pub struct SharedHosts {
    nodes: [AtomicU16; NODES_MAX],
    invites_as: AtomicU16,
    recall_number: AtomicU32,
    last_recall_at: AtomicU64,
    active_mac_by_port: [AtomicU64; 256],
    answered_at_by_port: [AtomicU64; 256],
}

impl Default for SharedHosts {
    fn default() -> SharedHosts {
        SharedHosts {
            nodes: Default::default(),
            invites_as: AtomicU16::new(0),
            recall_number: AtomicU32::new(0),
            last_recall_at: AtomicU64::new(0),
            active_mac_by_port: [const { AtomicU64::new(0) }; 256],
            answered_at_by_port: [const { AtomicU64::new(0) }; 256],
        }
    }
}

impl SharedHosts {
    /// Returns true if the decision has changed. A reader may see half of a change, and then invites one host too many.
    pub fn publish(&self, sharing: HostSharing) -> bool {
        let has_changed: bool = self.load() != sharing;
        if has_changed {
            self.invites_as.store(sharing.invites_as.unwrap_or(0), Release);
            self.nodes.iter().zip(sharing.nodes.0).for_each(|(slot, node)| slot.store(node, Release));
            self.recall_number.store(sharing.recall_number, Release);
        }
        has_changed
    }

    pub(crate) fn load(&self) -> HostSharing {
        HostSharing {
            nodes: self.nodes.iter().map(|it| it.load(Acquire)).collect(),
            invites_as: self.invites_as(),
            recall_number: self.recall_number.load(Acquire),
        }
    }

    pub(super) fn invites_as(&self) -> Option<u16> {
        Some(self.invites_as.load(Acquire)).filter(|node| *node != 0)
    }

    /// Returns true if any standby shares.
    pub(crate) fn is_shared(&self) -> bool {
        self.nodes[0].load(Acquire) != 0
    }

    /// Records an announcement or a reply of the active node.
    pub(crate) fn record_claim(&self, port: PortId, mac: Mac, is_recall: bool, now: Now) {
        self.active_mac_by_port[usize::from(port.0)].store(pack(mac), Release);
        if is_recall {
            store_timestamp(&self.last_recall_at, now);
        }
    }

    pub(crate) fn last_recall_at(&self) -> Option<Now> {
        load_atomic_timestamp(&self.last_recall_at)
    }

    /// Records that the active node has answered this node, so `port` works in both directions.
    pub(crate) fn record_answer(&self, port: PortId, now: Now) {
        store_timestamp(&self.answered_at_by_port[usize::from(port.0)], now);
    }

    pub fn answered_at(&self, port: PortId) -> Option<Now> {
        load_atomic_timestamp(&self.answered_at_by_port[usize::from(port.0)])
    }

    pub(crate) fn has_answer_within(&self, port: PortId, ms: u64, now: Now) -> bool {
        self.answered_at(port).is_some_and(|at| now.ms_since(at) <= ms)
    }

    pub fn is_port_silent(&self, port: PortId, now: Now) -> bool {
        !self.has_answer_within(port, PORT_SILENCE_MS, now)
    }

    pub(crate) fn active_mac(&self, port: PortId) -> Option<Mac> {
        let [_, _, bytes @ ..] = self.active_mac_by_port[usize::from(port.0)].load(Acquire).to_be_bytes();
        Some(Mac(bytes)).filter(|mac| *mac != Mac::default())
    }
}

pub(super) fn pack(mac: Mac) -> u64 {
    mac.0.iter().fold(0, |packed, byte| packed << 8 | u64::from(*byte))
}
