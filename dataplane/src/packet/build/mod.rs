//! Builds the packets that the firewall generates: ICMP errors, TCP resets, fragments of packets that exceed
//! the egress MTU, and announcements of virtual addresses.
//!
//! Each function writes one complete Ethernet frame into the caller's buffer and returns its length, or
//! `None` if the packet must not be sent or does not fit. The engine decides whether to send a packet, and
//! rate-limits ICMP errors and resets. No frame is longer than [`FRAME_LEN_MAX`].

mod announcement;
mod fragments;
mod icmp_error;
mod reset;
mod router_advertisement;

pub(crate) use announcement::is_foreign_arp;
pub use announcement::{
    GratuitousArpKind, address_request, arp_reply, gratuitous_arp, neighbour_advertisement, switch_update,
};
pub use fragments::{FragmentWriter, ipv4_fragments};
pub use icmp_error::{IcmpErrorKind, icmp_error};
pub use reset::{SynChallenge, TcpReset, tcp_reset};
pub use router_advertisement::{
    Advertised, DEPRECATED_PREFIX_LIFETIME_S, HostSettings, RouterAdvertisement, router_advertisement,
};

use super::{checksum, ethernet, ipv4, ipv6};
use crate::addr::{Addr, Mac};

/// Maximum length of a frame that this module writes. A buffer of this size is always sufficient.
pub const FRAME_LEN_MAX: usize = 1792;

const DONT_FRAGMENT: [u8; 2] = [0x40, 0];

/// The Ethernet and IP header fields of a locally generated packet.
struct FrameHeaders {
    src_mac: Mac,
    dst_mac: Mac,
    src: Addr,
    dst: Addr,
    protocol: u8,
    /// Type of service or traffic class.
    traffic_class: u8,
    hop_limit: u8,
}

impl FrameHeaders {
    /// Writes the Ethernet and IP headers for a payload of `payload_len` bytes, and returns the payload's
    /// offset. IPv4 packets are atomic datagrams (RFC 6864): DF is set and the identification is 0.
    fn write(&self, out: &mut [u8], payload_len: usize) -> Option<usize> {
        let (link, rest) = out.split_first_chunk_mut::<{ ethernet::HEADER_LEN }>()?;
        link[..6].copy_from_slice(&self.dst_mac.0);
        link[6..12].copy_from_slice(&self.src_mac.0);
        let (ethertype, header_len) = match (self.src.to_v4(), self.dst.to_v4()) {
            (Some(src), Some(dst)) => {
                let total_len = u16::try_from(ipv4::HEADER_LEN + payload_len).ok()?;
                let h = rest.first_chunk_mut::<{ ipv4::HEADER_LEN }>()?;
                h[..2].copy_from_slice(&[0x45, self.traffic_class]);
                h[2..4].copy_from_slice(&total_len.to_be_bytes());
                h[4..6].fill(0);
                h[6..8].copy_from_slice(&DONT_FRAGMENT);
                h[8..12].copy_from_slice(&[self.hop_limit, self.protocol, 0, 0]);
                h[12..16].copy_from_slice(&src);
                h[16..20].copy_from_slice(&dst);
                let field = checksum::fold_and_complement(checksum::ones_complement_sum(h));
                h[10..12].copy_from_slice(&field.to_be_bytes());
                (ethernet::ETHERTYPE_IPV4, ipv4::HEADER_LEN)
            }
            (None, None) => {
                let h = rest.first_chunk_mut::<{ ipv6::HEADER_LEN }>()?;
                h[..4].copy_from_slice(&[0x60 | self.traffic_class >> 4, self.traffic_class << 4, 0, 0]);
                h[4..6].copy_from_slice(&u16::try_from(payload_len).ok()?.to_be_bytes());
                h[6..8].copy_from_slice(&[self.protocol, self.hop_limit]);
                h[8..24].copy_from_slice(&self.src.0.to_be_bytes());
                h[24..40].copy_from_slice(&self.dst.0.to_be_bytes());
                (ethernet::ETHERTYPE_IPV6, ipv6::HEADER_LEN)
            }
            _ => return None,
        };
        link[12..14].copy_from_slice(&ethertype.to_be_bytes());
        Some(ethernet::HEADER_LEN + header_len)
    }

    /// Returns the pseudo-header sum for an upper-layer packet of `len` bytes.
    fn pseudo_header_sum(&self, len: usize) -> u32 {
        checksum::pseudo_header_sum(self.src, self.dst, self.protocol, len as u32)
    }
}
