//! The resolved neighbours. Clones share their memory, and a change copies only one bucket. A neighbour keeps its
//! index in later versions of the table, so that sessions can keep their cached egress.

use super::{PortId, TUNNEL_PORT};
use crate::addr::{Addr, Mac};
use crate::names::ZoneId;
use crate::splitmix;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

pub(super) const ADJACENCY_INDEX_BITS: u32 = 24;
const BUCKETS: usize = 256;
/// The highest index stays free, because it marks an unresolved egress.
const BUCKET_LEN_MAX: usize = (1 << ADJACENCY_INDEX_BITS) / BUCKETS - 1;

/// A handle to a resolved egress, cached in a session. `SnapshotChanges` says when it becomes invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EgressId(pub u32);

impl EgressId {
    /// Marks an egress that has not been resolved.
    pub const UNRESOLVED: EgressId = EgressId(u32::MAX);

    #[inline]
    pub(super) fn adjacency_index(self) -> u32 {
        self.0 & ((1 << ADJACENCY_INDEX_BITS) - 1)
    }
}

/// A neighbour's interface and address.
type NeighbourKey = (PortId, Addr);
/// Tunnels in different zones can share a next hop, which then has an adjacency for each zone.
pub(super) type AdjacencyKey = (NeighbourKey, Option<ZoneId>);

/// A resolved neighbour: its MAC address and the interface that reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Adjacency {
    pub(super) port: PortId,
    pub(super) mac: Mac,
    /// True if the neighbour is the node that terminates the destination's tunnel.
    pub(super) is_relay: bool,
    /// If set, overrides the interface's zone for destinations reached through this neighbour.
    pub(super) zone: Option<ZoneId>,
}

#[derive(Clone, Debug)]
pub(super) struct NeighbourEntry {
    pub(super) adjacency: Adjacency,
    /// Set when packets are sent to the neighbour.
    pub(super) is_used: Arc<AtomicBool>,
}

#[derive(Clone, Debug, Default)]
struct Bucket {
    positions: BTreeMap<AdjacencyKey, usize>,
    entries: Vec<Option<NeighbourEntry>>,
}

#[derive(Clone, Debug)]
pub struct NeighbourTable(Arc<[Option<Arc<Bucket>>; BUCKETS]>);

impl Default for NeighbourTable {
    fn default() -> NeighbourTable {
        NeighbourTable(Arc::new([const { None }; BUCKETS]))
    }
}

impl NeighbourTable {
    pub fn get(&self, neighbour: &NeighbourKey) -> Option<&Mac> {
        self.entry(self.index_of(&(*neighbour, None))?).map(|entry| &entry.adjacency.mac)
    }

    pub fn contains_key(&self, neighbour: &NeighbourKey) -> bool {
        self.get(neighbour).is_some()
    }

    pub fn count(&self) -> usize {
        self.0.iter().flatten().map(|bucket| bucket.positions.len()).sum()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&NeighbourKey, &Mac)> + Clone {
        self.0.iter().flatten().flat_map(|bucket| bucket.adjacencies()).map(|((key, _), it)| (key, &it.mac))
    }

    pub(super) fn next_from(&self, cursor: usize) -> Option<(PortId, Mac, usize)> {
        let (first_bucket, first_position) = (cursor / (BUCKET_LEN_MAX + 1), cursor % (BUCKET_LEN_MAX + 1));
        (first_bucket.max(1)..BUCKETS).find_map(|bucket| {
            let skipped: usize = if bucket == first_bucket { first_position } else { 0 };
            self.0[bucket].as_ref()?.entries.iter().enumerate().skip(skipped).find_map(|(position, entry)| {
                let Adjacency { port, mac, .. } = entry.as_ref()?.adjacency;
                Some((port, mac, bucket * (BUCKET_LEN_MAX + 1) + position + 1))
            })
        })
    }

    /// Stores the MAC address of a neighbour. `None` removes the neighbour.
    pub fn set(&mut self, neighbour: NeighbourKey, mac: Option<Mac>) {
        self.set_adjacency(
            (neighbour, None),
            mac.map(|mac| Adjacency { port: neighbour.0, mac, is_relay: false, zone: None }),
        );
    }

    /// Ignores a new neighbour if its bucket is full.
    pub(super) fn set_adjacency(&mut self, key: AdjacencyKey, adjacency: Option<Adjacency>) {
        if self.index_of(&key).and_then(|index| self.adjacency(index)) == adjacency.as_ref() {
            return;
        }
        let Bucket { positions, entries } =
            Arc::make_mut(Arc::make_mut(&mut self.0)[bucket_of(&key)].get_or_insert_default());
        let position: usize = positions
            .remove(&key)
            .or_else(|| entries.iter().position(Option::is_none))
            .unwrap_or(entries.len());
        if position < BUCKET_LEN_MAX {
            entries.resize(entries.len().max(position + 1), None);
            entries[position] =
                adjacency.map(|adjacency| NeighbourEntry { adjacency, is_used: Arc::default() });
            positions.extend(adjacency.map(|_| (key, position)));
        }
    }

    pub(super) fn tunnel_adjacencies(&self) -> Vec<(NeighbourKey, Adjacency)> {
        self.0[0].iter().flat_map(|bucket| bucket.adjacencies()).map(|((key, _), it)| (*key, *it)).collect()
    }

    #[inline]
    pub(super) fn index_of(&self, key: &AdjacencyKey) -> Option<u32> {
        let bucket: usize = bucket_of(key);
        self.0[bucket].as_ref()?.positions.get(key).map(|position| (position * BUCKETS + bucket) as u32)
    }

    #[inline]
    pub(super) fn entry(&self, index: u32) -> Option<&NeighbourEntry> {
        self.0[index as usize % BUCKETS].as_ref()?.entries.get(index as usize / BUCKETS)?.as_ref()
    }

    #[inline]
    pub(super) fn adjacency(&self, index: u32) -> Option<&Adjacency> {
        self.entry(index).map(|entry| &entry.adjacency)
    }

    /// Returns the indexes of this table that mean something else in `other`.
    pub(super) fn indexes_changed_in(&self, other: &NeighbourTable) -> impl Iterator<Item = u32> {
        let unshared = self.0.iter().zip(&*other.0).filter_map(|(own, other)| {
            own.as_ref().filter(|own| other.as_ref().is_none_or(|other| !Arc::ptr_eq(own, other)))
        });
        unshared.flat_map(|bucket| bucket.positions.keys()).filter_map(|key| {
            self.index_of(key).filter(|index| {
                other.index_of(key) != Some(*index) || other.adjacency(*index) != self.adjacency(*index)
            })
        })
    }
}

impl Bucket {
    fn adjacencies(&self) -> impl Iterator<Item = (&AdjacencyKey, &Adjacency)> + Clone {
        self.positions
            .iter()
            .filter_map(|(key, position)| Some((key, &self.entries[*position].as_ref()?.adjacency)))
    }
}

/// Two tables are equal only if their neighbours also have the same indexes.
impl PartialEq for NeighbourTable {
    fn eq(&self, other: &NeighbourTable) -> bool {
        self.indexes_changed_in(other).chain(other.indexes_changed_in(self)).next().is_none()
    }
}

impl Eq for NeighbourTable {}

/// Tunnels have bucket 0 to themselves. They are added to each snapshot anew, and must get the same indexes.
#[inline]
fn bucket_of(((port, address), _): &AdjacencyKey) -> usize {
    let hash: u64 = ((address.0 >> 64) as u64 ^ address.0 as u64).wrapping_mul(splitmix::GOLDEN_GAMMA);
    if *port == TUNNEL_PORT { 0 } else { ((hash >> 56) as usize).max(1) }
}
