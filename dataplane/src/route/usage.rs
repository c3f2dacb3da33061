//! Remembers roughly which hosts and neighbours an engine's sessions depend on, so that it can ignore changes to the
//! others. Both sets are hashed bitmaps: a collision makes an unrelated change look related, but never the reverse.

use super::EgressId;
use crate::addr::Addr;
use crate::splitmix;
use ipnet::IpNet;

/// The lengths of the networks by which hosts are remembered, in bits of an [`Addr`].
const IPV4_NETWORK_LENS: &[u8] = &[96 + 24];
const IPV6_NETWORK_LENS: &[u8] = &[32, 48, 64];
/// A prefix is split into networks only if it is at most this many bits shorter.
const SPLIT_BITS_MAX: u8 = 12;
const NETWORK_WORDS_RANGE: [usize; 2] = [1 << 10, 1 << 18];
const NEIGHBOUR_WORDS: usize = 1 << 10;

pub struct RouteUsage {
    networks: Bitmap,
    neighbours: Bitmap,
}

impl RouteUsage {
    pub fn new(session_capacity: u32) -> RouteUsage {
        let words: usize = (session_capacity as usize)
            .clamp(NETWORK_WORDS_RANGE[0], NETWORK_WORDS_RANGE[1])
            .next_power_of_two();
        RouteUsage { networks: Bitmap(vec![0; words]), neighbours: Bitmap(vec![0; NEIGHBOUR_WORDS]) }
    }

    #[inline]
    pub fn add_host(&mut self, host: Addr) {
        let lens: &[u8] = if host.is_v4() { IPV4_NETWORK_LENS } else { IPV6_NETWORK_LENS };
        lens.iter().for_each(|len| self.networks.insert(network_bit(host, *len, 0)));
    }

    #[inline]
    pub fn add_egress(&mut self, egress: EgressId) {
        self.neighbours.insert(egress.adjacency_index().into());
    }

    pub fn clear_hosts(&mut self) {
        self.networks.0.fill(0);
    }

    pub fn clear_neighbours(&mut self) {
        self.neighbours.0.fill(0);
    }

    pub(super) fn may_have_neighbour(&self, index: u32) -> bool {
        self.neighbours.contains(index.into())
    }

    pub(super) fn may_have_host_in(&self, prefix: IpNet) -> bool {
        let (lens, prefix_len): (&[u8], u8) = match prefix {
            IpNet::V4(_) => (IPV4_NETWORK_LENS, 96 + prefix.prefix_len()),
            IpNet::V6(_) => (IPV6_NETWORK_LENS, prefix.prefix_len()),
        };
        lens.iter().filter(|len| **len <= prefix_len + SPLIT_BITS_MAX).all(|len| {
            (0..1 << len.saturating_sub(prefix_len))
                .any(|offset| self.networks.contains(network_bit(prefix.network().into(), *len, offset)))
        })
    }
}

/// Returns the bit of the network that is `offset` networks after that of `address`. Adjacent networks share a cache line.
#[inline]
fn network_bit(address: Addr, len: u8, offset: u64) -> u64 {
    let network: u64 = (address.0 >> (128 - len)) as u64 + offset;
    splitmix::finalize(network >> 8 ^ u64::from(len) << 56).wrapping_add(network & 0xff)
}

/// Its length is a power of two.
struct Bitmap(Vec<u64>);

impl Bitmap {
    #[inline]
    fn word_of(&self, bit: u64) -> usize {
        (bit / 64) as usize & (self.0.len() - 1)
    }

    #[inline]
    fn insert(&mut self, bit: u64) {
        let word: usize = self.word_of(bit);
        self.0[word] |= 1 << (bit % 64);
    }

    fn contains(&self, bit: u64) -> bool {
        self.0[self.word_of(bit)] >> (bit % 64) & 1 != 0
    }
}
