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
//! | `upper`, `payload`, `tcp`, `sctp`, `icmp`, `icmp_type`, `embedded`, `tunnel` | Upper-layer headers and single-pass checksum verification |
//! | `inner` | Offloaded checksums inside tunnels |
//! | `discovery` | ARP and neighbour discovery, which are never transit traffic |
//! | `glance` | Tuple extraction from possibly malformed packets, for diagnostics |
//! | [`checksum`] | One's complement sums |
//! | [`rewrite`] | In-place changes to forwarded packets |
//! | [`build`] | ICMP errors, resets, fragments and address announcements |

use crate::addr::Tuple;
use crate::drops::DropReason;

pub mod build;
pub mod checksum;
mod discovery;
mod embedded;
mod ethernet;
mod glance;
mod icmp;
mod icmp_type;
mod inner;
mod ipv4;
mod ipv6;
mod network;
mod payload;
#[cfg(all(feature = "planted-panic", fuzzing))]
mod planted;
pub mod rewrite;
mod sctp;
mod tcp;
#[cfg(test)]
mod tests;
mod tunnel;
mod types;
mod upper;
pub use discovery::{LinkMessage, NeighbourAsker};
pub use glance::glance;
pub use network::is_routed_group;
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
    read::<false>(frame, options)
}

/// Parses a multicast frame (J13) with the same checks as [`parse`]. The destination must be a routable
/// multicast group.
pub fn parse_to_group(frame: &[u8], options: ParseOptions) -> Result<Packet, DropReason> {
    read::<true>(frame, options)
}

/// Parses and validates a frame. `TO_GROUP` selects multicast parsing at compile time, so the unicast path
/// has no branch for it.
#[inline]
fn read<const TO_GROUP: bool>(frame: &[u8], options: ParseOptions) -> Result<Packet, DropReason> {
    let link = ethernet::parse::<TO_GROUP>(frame)?;
    let net = match link.v4 {
        true => ipv4::parse::<TO_GROUP>(frame, link.l3),
        false => ipv6::parse::<TO_GROUP>(frame, link.l3),
    }?;
    let upper = upper::parse(frame, &net)?;
    if net.src == net.dst && is_land(&upper) {
        return Err(DropReason::Land);
    }
    let completion = upper::verify(frame, &net, &upper.cover, options)?;
    let (complete_checksum, complete_crc) = match completion {
        payload::Completion::Nothing => (None, None),
        payload::Completion::Checksum(missing) => (Some(missing), None),
        payload::Completion::Crc32c(crc) => (None, Some(crc)),
    };
    Ok(Packet {
        l3: net.l3 as u16,
        l4: net.l4 as u16,
        end: net.end as u16,
        v4: net.v4,
        ttl: net.ttl,
        dont_fragment: net.dont_fragment,
        vlan: link.vlan,
        fragment: net.fragment,
        tuple: Tuple {
            src: net.src,
            dst: net.dst,
            src_port: upper.src_port,
            dst_port: upper.dst_port,
            protocol: net.protocol,
        },
        l4_info: upper.info,
        complete_checksum,
        complete_crc,
    })
}

/// Returns true if a packet with equal source and destination addresses is a LAND attack, that is, if its
/// ports are also equal or it has no ports. The pseudo ports of an ICMP query do not count, because they only
/// distinguish requester from responder. A non-first fragment passes, because the check applies to the first
/// fragment.
fn is_land(upper: &payload::Upper) -> bool {
    match upper.info {
        L4::IcmpQuery { .. } => true,
        L4::LaterFragment => false,
        _ => upper.src_port == upper.dst_port,
    }
}
