//! Divides the NAT ports of public addresses into blocks of 256. Each node of a cluster allocates only from
//! its own blocks, so two nodes never allocate the same port and need not coordinate each allocation.

use crate::addr::proto;

/// The lowest block from which ports and ICMP identifiers are allocated. The ports below it (0-1023) are
/// reserved for services.
const FIRST: u8 = 4;
const BLOCK_PORTS: u64 = 256;

/// A set of port blocks, stored as a bitmap. A block's number is the high byte of its ports.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct PortBlocks([u64; 4]);

impl PortBlocks {
    pub const NONE: PortBlocks = PortBlocks([0; 4]);
    /// All allocatable blocks: ports 1024 to 65535.
    pub const ALL: PortBlocks = PortBlocks([u64::MAX << FIRST, u64::MAX, u64::MAX, u64::MAX]);

    /// The blocks that contain the kernel's ephemeral ports for local programs (the default
    /// `net.ipv4.ip_local_port_range`).
    const OF_KERNEL: PortBlocks = PortBlocks([0, 0, u64::MAX, (1 << 47) - 1]);
    /// The block of ICMP query identifiers for NAT to one of the node's own addresses. The kernel allocates
    /// its own identifiers upwards from 1, so the XDP program recognizes translated queries by this block.
    const QUERIES: PortBlocks = PortBlocks([0, 0, 0, 1 << 63]);

    /// Returns the subset of blocks that NAT can use for `protocol` on an address that local programs also
    /// use: the `QUERIES` block for ICMP, and otherwise the blocks outside the kernel's ephemeral port range.
    pub(crate) fn beside_kernel(self, protocol: u8) -> PortBlocks {
        let of = |at: usize| match protocol {
            proto::ICMP => self.0[at] & PortBlocks::QUERIES.0[at],
            _ => self.0[at] & !PortBlocks::OF_KERNEL.0[at],
        };
        PortBlocks(std::array::from_fn(of))
    }

    pub fn is_empty(self) -> bool {
        self == PortBlocks::NONE
    }

    /// Returns the number of blocks in the set.
    pub fn count(self) -> u32 {
        self.0.iter().map(|word| word.count_ones()).sum()
    }

    pub fn insert(&mut self, block: u8) {
        self.0[usize::from(block / 64)] |= 1 << (block % 64);
    }

    /// Returns true if `port` lies in one of the blocks.
    #[inline]
    pub fn holds(self, port: u16) -> bool {
        let block = port >> 8;
        self.0[usize::from(block / 64)] >> (block % 64) & 1 == 1
    }

    /// Returns the block numbers in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        (0..=u8::MAX).filter(move |block| self.holds(u16::from(*block) << 8))
    }

    /// Returns the port at index `number` among all ports of the set, wrapping around at the end. Returns
    /// `None` if the set is empty.
    pub(crate) fn port(self, number: u64) -> Option<u16> {
        let number =
            number % (u64::from(self.count()).checked_mul(BLOCK_PORTS).filter(|ports| *ports > 0)?);
        let mut left = (number / BLOCK_PORTS) as u32;
        for (at, word) in (0..).zip(self.0) {
            if left >= word.count_ones() {
                left -= word.count_ones();
                continue;
            }
            let rest = (0..left).fold(word, |word, _| word & (word - 1));
            let block = at * 64 + rest.trailing_zeros() as u16;
            return Some(block << 8 | (number % BLOCK_PORTS) as u16);
        }
        None
    }
}

impl FromIterator<u8> for PortBlocks {
    fn from_iter<T: IntoIterator<Item = u8>>(blocks: T) -> PortBlocks {
        let mut all = PortBlocks::NONE;
        blocks.into_iter().for_each(|block| all.insert(block));
        all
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
    fn each_port_of_the_blocks_has_one_number() {
        let some: PortBlocks = [4, 63, 64, 200, 255].into_iter().collect();
        for (blocks, first) in [(PortBlocks::ALL, 1_024), (some, 1_024)] {
            let ports = u64::from(blocks.count()) * BLOCK_PORTS;
            let allocated: BTreeSet<u16> = (0..ports).filter_map(|number| blocks.port(number)).collect();
            assert_eq!((allocated.len() as u64, allocated.first()), (ports, Some(&first)));
            assert!(allocated.iter().all(|port| blocks.holds(*port)));
            assert_eq!(blocks.port(ports), Some(first));
        }
        assert!(some.holds(0x3f07) && !some.holds(0x4107) && !PortBlocks::ALL.holds(1_023));
        let beside = |protocol| PortBlocks::ALL.beside_kernel(protocol);
        let kernels = [32_768, 45_000, 60_999].map(|port| beside(proto::TCP).holds(port));
        assert_eq!((kernels, beside(proto::UDP).count()), ([false; 3], 252 - 111));
        assert_eq!(beside(proto::ICMP).iter().collect::<Vec<_>>(), [0xff]);
        assert_eq!((PortBlocks::NONE.port(7), some.iter().collect::<PortBlocks>()), (None, some));
    }
}
