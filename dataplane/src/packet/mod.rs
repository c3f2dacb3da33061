//! Packet parsing, rewriting and generation. Each frame is parsed once into a trusted type, so later stages
//! do not check lengths again.
//!
//! [`parse`] validates a frame, including its checksums, and returns either a [`Packet`] or a drop reason.
//! [`build`] writes the packets that the firewall generates. No function in this module panics on any input,
//! which a fuzz target and property tests verify.
//!
//! | Module | Contents |
//! |---|---|
//! | `ethernet`, `ipv4`, `ipv6`, `network` | Link and network headers, extension headers, fragments, martian addresses |
//! | `upper_layer`, `payload`, `tcp`, `sctp`, `icmp`, `icmp_type`, `embedded`, `tunnel` | Upper-layer headers and single-pass checksum verification |
//! | `inner_checksum` | Offloaded checksums inside tunnels |
//! | `discovery` | ARP and neighbour discovery, which are never transit traffic |
//! | `truncated` | Headers of packets that were too large to receive in full |
//! | `peek` | Tuple extraction from possibly malformed packets, for diagnostics |
//! | [`checksum`] | One's complement sums |
//! | [`rewrite`] | In-place changes to forwarded packets |
//! | [`nat64`] | Translation between IPv6 and IPv4 |
//! | [`build`] | ICMP errors, resets, fragments and address announcements |

use crate::addr::Tuple;
use crate::drops::DropReason;

pub mod build;
pub mod checksum;
mod discovery;
mod embedded;
mod ethernet;
mod icmp;
mod icmp_type;
#[cfg(all(feature = "injected-panic", fuzzing))]
mod injected_bug;
mod inner_checksum;
mod ipv4;
mod ipv6;
pub mod nat64;
mod network;
mod payload;
mod peek;
pub mod rewrite;
mod sctp;
mod tcp;
#[cfg(test)]
mod tests;
mod truncated;
mod tunnel;
mod types;
mod upper_layer;
pub use discovery::{NeighbourRequester, OnLinkControlMessage};
pub use network::{is_martian_v4, is_routable_multicast};
pub use peek::peek_tuple;
pub use truncated::{TruncatedPacket, parse_truncated};
pub use types::*;

/// Parses a unicast Ethernet frame. Returns a packet whose lengths, flags and checksums are valid, or the
/// reason to drop the frame. The upper-layer checksum of a fragment cannot be verified, and `options` may
/// allow a checksum that the sender left for offload.
///
/// The function is pure and its cost is bounded. It does not allocate, and it makes one pass over the payload
/// for the checksum, or two if a tunnel may carry an offloaded inner checksum. Every walk over options,
/// extension headers or chunks stops at the end of the packet.
#[inline]
pub fn parse(frame: &[u8], options: ParseOptions) -> Result<Packet, DropReason> {
    parse_frame::<false>(frame, options)
}

/// Parses a multicast frame (J13) with the same checks as [`parse`]. The destination must be a routable
/// multicast group.
pub fn parse_multicast(frame: &[u8], options: ParseOptions) -> Result<Packet, DropReason> {
    parse_frame::<true>(frame, options)
}

/// Parses and validates a frame. `MULTICAST` selects multicast parsing at compile time, so the unicast path
/// has no branch for it.
#[inline]
fn parse_frame<const MULTICAST: bool>(frame: &[u8], options: ParseOptions) -> Result<Packet, DropReason> {
    let link = ethernet::parse::<MULTICAST>(frame)?;
    let net = match link.is_v4 {
        true => ipv4::parse::<MULTICAST>(frame, link.l3_offset),
        false => ipv6::parse::<MULTICAST>(frame, link.l3_offset),
    }?;
    let upper = upper_layer::parse(frame, &net)?;
    if net.src == net.dst && is_land_attack(&upper) {
        return Err(DropReason::Land);
    }
    let completion = upper_layer::verify_checksum(frame, &net, &upper.checksum_coverage, options)?;
    let (pending_checksum, pending_sctp_crc) = match completion {
        payload::ChecksumCompletion::NotNeeded => (None, None),
        payload::ChecksumCompletion::Checksum(missing) => (Some(missing), None),
        payload::ChecksumCompletion::Crc32c(crc) => (None, Some(crc)),
    };
    Ok(Packet {
        l3_offset: net.l3_offset as u16,
        l4_offset: net.l4_offset as u16,
        ip_end_offset: net.packet_end_offset as u16,
        is_v4: net.is_v4,
        ttl: net.ttl,
        dont_fragment: net.dont_fragment,
        has_vlan: link.has_vlan,
        fragmentation: net.fragment,
        tuple: Tuple {
            src: net.src,
            dst: net.dst,
            src_port: upper.src_port,
            dst_port: upper.dst_port,
            protocol: net.protocol,
        },
        l4_info: upper.l4_info,
        pending_checksum,
        pending_sctp_crc,
    })
}

/// Returns true if a packet with equal source and destination addresses is a LAND attack, that is, if its
/// ports are also equal or it has no ports. The pseudo ports of an ICMP query do not count, because they only
/// distinguish requester from responder. A non-first fragment passes, because the check applies to the first
/// fragment.
fn is_land_attack(upper: &payload::UpperLayerHeader) -> bool {
    match upper.l4_info {
        L4::IcmpQuery { .. } => true,
        L4::LaterFragment => false,
        _ => upper.src_port == upper.dst_port,
    }
}
