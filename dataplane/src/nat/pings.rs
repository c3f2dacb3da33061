//! Tells the XDP programs which ICMP queries NAT has translated.
//!
//! If NAT uses one of the node's own addresses, a reply to that address may be for a host or for a program on the
//! node. The XDP programs can look up TCP and UDP sockets, but not those of ICMP. They consult this table instead.

use crate::addr::{Tuple, proto};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// NAT to one of the node's own addresses uses the identifiers from this one up. The kernel assigns its own upwards
/// from 1. The layout of the table must match `is_translated_query` in `xdp/bpf/classify.h`.
pub const FIRST_NAT_ICMP_ID: u16 = 0xf000;
const BUCKET_BITS: u32 = 5;
/// The length of the table in 64-bit words.
pub const NAT_PING_WORDS: usize = ((1 << 16) - FIRST_NAT_ICMP_ID as usize) << BUCKET_BITS;

/// Counts the translated sessions by their identifier and a hash of their two addresses. A collision can give
/// the workers a reply that is for the node, but never gives the node a host's reply.
#[derive(Clone, Copy)]
pub struct NatPingTable(pub &'static [AtomicU64]);

impl NatPingTable {
    pub fn add_session(self, nat_tuple: &Tuple) {
        if let Some(counter) = self.counter(nat_tuple) {
            counter.fetch_add(1, Relaxed);
        }
    }

    pub fn remove_session(self, nat_tuple: &Tuple) {
        if let Some(counter) = self.counter(nat_tuple) {
            counter.fetch_sub(1, Relaxed);
        }
    }

    /// Returns `None` unless the tuple is that of an ICMP query with one of NAT's identifiers.
    #[inline]
    fn counter(self, nat_tuple: &Tuple) -> Option<&'static AtomicU64> {
        let id: u16 = nat_tuple
            .src_port
            .checked_sub(FIRST_NAT_ICMP_ID)
            .filter(|_| nat_tuple.protocol == proto::ICMP)?;
        let addresses: u32 = (nat_tuple.src.0 ^ nat_tuple.dst.0) as u32;
        let bucket: u32 = addresses.wrapping_mul(0x9e37_79b1) >> (32 - BUCKET_BITS);
        self.0.get(usize::from(id) << BUCKET_BITS | bucket as usize)
    }
}
