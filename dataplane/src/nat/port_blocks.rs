//! Divides the NAT ports of public addresses into blocks of 256. Each node of a cluster allocates only from
//! its own blocks, so two nodes never allocate the same port and need not coordinate each allocation.

use crate::addr::proto;
use crate::nat::pings::FIRST_NAT_ICMP_ID;

/// The lowest block from which ports and ICMP identifiers are allocated. The ports below it (0-1023) are
/// reserved for services.
const FIRST_ALLOCATABLE_BLOCK: u8 = 4;
const PORTS_PER_BLOCK: u64 = 256;

/// A set of port blocks, stored as a bitmap. A block's number is the high byte of its ports.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct PortBlocks([u64; 4]);

impl PortBlocks {
    pub const NONE: PortBlocks = PortBlocks([0; 4]);
    /// All allocatable blocks: ports 1024 to 65535.
    pub const ALL: PortBlocks =
        PortBlocks([u64::MAX << FIRST_ALLOCATABLE_BLOCK, u64::MAX, u64::MAX, u64::MAX]);

    /// The blocks that contain the kernel's ephemeral ports for local programs (the default
    /// `net.ipv4.ip_local_port_range`).
    const KERNEL_EPHEMERAL: PortBlocks = PortBlocks([0, 0, u64::MAX, (1 << 47) - 1]);
    /// The blocks of ICMP query identifiers for NAT to one of the node's own addresses.
    const ICMP_QUERY_IDS: PortBlocks = PortBlocks([0, 0, 0, u64::MAX << ((FIRST_NAT_ICMP_ID >> 8) % 64)]);

    /// Returns the subset of blocks that NAT can use for `protocol` on an address that local programs also
    /// use: `ICMP_QUERY_IDS` for ICMP, and otherwise the blocks outside the kernel's ephemeral port
    /// range.
    pub(crate) fn usable_on_local_address(self, protocol: u8) -> PortBlocks {
        let usable_word = |word_index: usize| match protocol {
            proto::ICMP => self.0[word_index] & PortBlocks::ICMP_QUERY_IDS.0[word_index],
            _ => self.0[word_index] & !PortBlocks::KERNEL_EPHEMERAL.0[word_index],
        };
        PortBlocks(std::array::from_fn(usable_word))
    }

    pub fn is_empty(self) -> bool {
        self == PortBlocks::NONE
    }

    /// Returns the number of blocks in the set.
    pub fn block_count(self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    pub(crate) fn port_count(self) -> u32 {
        self.block_count() * PORTS_PER_BLOCK as u32
    }

    pub fn insert(&mut self, block: u8) {
        self.0[usize::from(block / 64)] |= 1 << (block % 64);
    }

    /// Returns true if `port` lies in one of the blocks.
    #[inline]
    pub fn contains_port(self, port: u16) -> bool {
        let block = port >> 8;
        self.0[usize::from(block / 64)] >> (block % 64) & 1 == 1
    }

    /// Returns the block numbers in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX).filter(move |block| self.contains_port(u16::from(*block) << 8))
    }

    /// Returns the port at index `index` among all ports of the set, wrapping around at the end. Returns
    /// `None` if the set is empty.
    pub(crate) fn nth_port(self, index: u64) -> Option<u16> {
        let index = index
            % (u64::from(self.block_count()).checked_mul(PORTS_PER_BLOCK).filter(|ports| *ports > 0)?);
        let mut blocks_to_skip = (index / PORTS_PER_BLOCK) as u32;
        for (word_index, word) in (0..).zip(self.0) {
            if blocks_to_skip >= word.count_ones() {
                blocks_to_skip -= word.count_ones();
                continue;
            }
            let rest = (0..blocks_to_skip).fold(word, |word, _| word & (word - 1));
            let block = word_index * 64 + rest.trailing_zeros() as u16;
            return Some(block << 8 | (index % PORTS_PER_BLOCK) as u16);
        }
        None
    }
}

impl FromIterator<u8> for PortBlocks {
    fn from_iter<T: IntoIterator<Item = u8>>(blocks: T) -> PortBlocks {
        let mut set = PortBlocks::NONE;
        blocks.into_iter().for_each(|block| set.insert(block));
        set
    }
}

impl std::fmt::Debug for PortBlocks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    // Fails if a port of another node can be allocated, or if one of the node's own ports can never be
    // allocated.
    #[test]
    fn each_port_has_exactly_one_index() {
        let subset: PortBlocks = [4, 63, 64, 200, 255].into_iter().collect();
        for (blocks, first) in [(PortBlocks::ALL, 1_024), (subset, 1_024)] {
            let ports = u64::from(blocks.block_count()) * PORTS_PER_BLOCK;
            let allocated: BTreeSet<u16> = (0..ports).filter_map(|index| blocks.nth_port(index)).collect();
            assert_eq!((allocated.len() as u64, allocated.first()), (ports, Some(&first)));
            assert!(allocated.iter().all(|port| blocks.contains_port(*port)));
            assert_eq!(blocks.nth_port(ports), Some(first));
        }
        assert!(
            subset.contains_port(0x3f07)
                && !subset.contains_port(0x4107)
                && !PortBlocks::ALL.contains_port(1_023)
        );
        let usable = |protocol| PortBlocks::ALL.usable_on_local_address(protocol);
        let ephemeral_usable = [32_768, 45_000, 60_999].map(|port| usable(proto::TCP).contains_port(port));
        assert_eq!((ephemeral_usable, usable(proto::UDP).block_count()), ([false; 3], 252 - 111));
        assert_eq!(usable(proto::ICMP).iter().collect::<Vec<_>>(), Vec::from_iter(0xf0..=0xff));
        assert_eq!((PortBlocks::NONE.nth_port(7), subset.iter().collect::<PortBlocks>()), (None, subset));
    }
}
