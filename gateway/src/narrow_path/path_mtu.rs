//! Path MTU discovery for IPv6 (RFC 8201).

use super::fragments::{FRAGMENT_HEADER_LEN, IPV6_FRAGMENT};
use crate::datagram::{IPV6_HEADER_LEN, UDP_HEADER_LEN, src_and_dst_addresses};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use tidegate_dataplane::addr::proto;
use tidegate_dataplane::time::Now;

const ICMPV6_PACKET_TOO_BIG: u8 = 2;
const IPV6_MIN_MTU: usize = 1_280;
/// Time after which a path MTU is forgotten, in case the path has become wider (RFC 8201 section 4).
pub(super) const PATH_MTU_LIFETIME_MS: u64 = 600_000;
/// Maximum number of addresses with a path MTU. A further address replaces the oldest one.
pub(super) const MAX_PATHS: usize = 16_384;

/// An ICMPv6 "packet too big" error about a UDP datagram.
#[derive(PartialEq, Eq, Debug)]
pub struct PacketTooBig<'a> {
    /// The destination of the quoted datagram.
    pub remote: SocketAddr,
    pub mtu: usize,
    /// The start of the quoted datagram's UDP payload.
    pub quoted_payload: &'a [u8],
}

impl<'a> PacketTooBig<'a> {
    /// Parses an IP packet. Returns `None` unless it is such an error and quotes a whole datagram or a first
    /// fragment.
    pub fn parse(packet: &'a [u8]) -> Option<PacketTooBig<'a>> {
        let (header, message): (&[u8; IPV6_HEADER_LEN], &[u8]) = packet.split_first_chunk()?;
        let (icmp, quote): (&[u8; 8], &[u8]) = message.split_first_chunk()?;
        if header[0] >> 4 != 6 || header[6] != proto::ICMPV6 || icmp[0] != ICMPV6_PACKET_TOO_BIG {
            return None;
        }
        let address: IpAddr = src_and_dst_addresses(quote).map(|(_, dst)| dst).filter(IpAddr::is_ipv6)?;
        let udp_offset: usize = match (quote[6], &quote[IPV6_HEADER_LEN..]) {
            (proto::UDP, _) => IPV6_HEADER_LEN,
            (IPV6_FRAGMENT, [proto::UDP, _, 0, 0 | 1, ..]) => IPV6_HEADER_LEN + FRAGMENT_HEADER_LEN,
            _ => return None,
        };
        let (udp, quoted_payload): (&[u8; UDP_HEADER_LEN], &[u8]) =
            quote.get(udp_offset..)?.split_first_chunk()?;
        Some(PacketTooBig {
            remote: SocketAddr::new(address, u16::from_be_bytes([udp[2], udp[3]])),
            mtu: u32::from_be_bytes([icmp[4], icmp[5], icmp[6], icmp[7]]) as usize,
            quoted_payload,
        })
    }
}

/// The path MTUs of the remote addresses for which a router has reported one.
#[derive(Default)]
pub struct PathMtuCache {
    mtu_and_learned_ms: BTreeMap<IpAddr, (usize, u64)>,
    oldest_first: BTreeSet<(u64, IpAddr)>,
}

impl PathMtuCache {
    pub fn get(&self, remote: IpAddr) -> Option<usize> {
        self.mtu_and_learned_ms.get(&remote).map(|(mtu, _)| *mtu)
    }

    /// Records a reported MTU, but never raises a path MTU or lowers it below the minimum for IPv6.
    pub fn lower(&mut self, remote: IpAddr, reported_mtu: usize, now: Now) {
        let mtu: usize = reported_mtu.max(IPV6_MIN_MTU);
        if self.get(remote).is_some_and(|known| known <= mtu) {
            return;
        }
        if let Some((_, learned_ms)) = self.mtu_and_learned_ms.insert(remote, (mtu, now.0)) {
            self.oldest_first.remove(&(learned_ms, remote));
        }
        if self.mtu_and_learned_ms.len() > MAX_PATHS {
            self.remove_oldest();
        }
        self.oldest_first.insert((now.0, remote));
    }

    /// Removes the path MTUs that have reached the end of their lifetime.
    pub fn expire(&mut self, now: Now) {
        while self
            .oldest_first
            .first()
            .is_some_and(|(learned_ms, _)| learned_ms + PATH_MTU_LIFETIME_MS <= now.0)
        {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        if let Some((_, remote)) = self.oldest_first.pop_first() {
            self.mtu_and_learned_ms.remove(&remote);
        }
    }
}
