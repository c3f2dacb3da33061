//! Dispatches to the upper-layer parsers, and verifies or completes the checksum in one pass over the
//! payload.
//!
//! Port 0 is reserved, and is rejected for TCP and SCTP and as a UDP destination (RFC 9260 section 3.1, RFC
//! 6335 section 6). It is accepted as a UDP source, where it means that no reply is expected (RFC 768).
//!
//! The checksum of a fragment is not verified, because it covers bytes in other fragments. In unfragmented
//! packets, every checksum is verified: TCP, UDP (unless it is zero), ICMP, ICMPv6, the SCTP CRC (RFC 9260
//! appendix A) and the optional GRE checksum.

use super::network::Network;
use super::payload::{ChecksumCover, Completion, Payload, UDP_CHECKSUM, Upper, finish};
use super::{Fragment, L4, MissingChecksum, ParseOptions, checksum, icmp, inner, sctp, tcp, tunnel};
use crate::addr::proto;
use crate::drops::DropReason;

const UDP_HEADER_LEN: usize = 8;

/// Parses the upper-layer header. Does not verify the checksum.
#[inline]
pub(super) fn parse(frame: &[u8], net: &Network) -> Result<Upper, DropReason> {
    if matches!(net.fragment, Fragment::Later(_)) {
        return Ok(Upper::portless(L4::LaterFragment, ChecksumCover::Nothing));
    }
    let payload = Payload {
        bytes: frame.get(net.l4..net.end).unwrap_or(&[]),
        offset: net.l4,
        v4: net.v4,
        whole: net.fragment == Fragment::Whole,
    };
    let upper = match net.protocol {
        proto::TCP => tcp::parse(&payload),
        proto::UDP => parse_udp(&payload),
        proto::ICMP | proto::ICMPV6 => icmp::parse(&payload, net.protocol),
        proto::SCTP => sctp::parse(&payload),
        proto::GRE => tunnel::parse_gre(&payload),
        proto::ESP => tunnel::parse_esp(&payload),
        _ => Ok(Upper::portless(L4::Other, ChecksumCover::Nothing)),
    }?;
    Ok(if payload.whole { upper } else { Upper { cover: ChecksumCover::Nothing, ..upper } })
}

/// Parses a UDP header (RFC 768). The length field may be less than the IP payload length, because RFC 9868
/// puts options in the surplus area. In a first fragment, it is the length of the entire datagram.
#[inline]
fn parse_udp(payload: &Payload<'_>) -> Result<Upper, DropReason> {
    let malformed = DropReason::UdpMalformed;
    let h = payload.bytes.first_chunk::<UDP_HEADER_LEN>().ok_or(payload.cut(malformed))?;
    let dst_port = u16::from_be_bytes([h[2], h[3]]);
    let len = usize::from(u16::from_be_bytes([h[4], h[5]]));
    if dst_port == 0 || len < UDP_HEADER_LEN || (payload.whole && len > payload.bytes.len()) {
        return Err(malformed);
    }
    let cover = match [h[6], h[7]] {
        // No checksum. IPv6 allows this for tunnels (RFC 6935), and only the endpoints know which ports carry
        // tunnels.
        [0, 0] => ChecksumCover::Nothing,
        _ => ChecksumCover::Offloadable { len, field: UDP_CHECKSUM },
    };
    Ok(Upper { src_port: u16::from_be_bytes([h[0], h[1]]), dst_port, info: L4::Udp, cover })
}

/// Verifies the checksum described by [`Upper::cover`] in one pass, and returns the value to fill in if it
/// was offloaded.
///
/// Let `S` be the sum of the covered bytes including the checksum field, and `P` the pseudo-header sum. The
/// checksum is valid if `S + P` folds to 0xffff. A local stack that offloads the checksum stores `P` in the
/// field. In that case, `S` already equals the sum that the NIC would compute, and its complement is the
/// checksum.
#[inline]
pub(super) fn verify(
    frame: &[u8],
    net: &Network,
    cover: &ChecksumCover,
    options: ParseOptions,
) -> Result<Completion, DropReason> {
    let bytes = frame.get(net.l4..net.end).unwrap_or(&[]);
    let (len, pseudo_header, field) = match *cover {
        ChecksumCover::Nothing if options.partial_checksums && net.fragment == Fragment::Whole => {
            return Ok(inner::missing(net.protocol, bytes).map_or(Completion::Nothing, Completion::Checksum));
        }
        ChecksumCover::Nothing => return Ok(Completion::Nothing),
        ChecksumCover::Ones { len, pseudo_header } => (len, pseudo_header, None),
        ChecksumCover::Offloadable { len, field } => (len, true, Some(field)),
        ChecksumCover::Crc32c => return sctp::verify(bytes, options),
    };
    let covered = bytes.get(..len).ok_or(DropReason::L4Checksum)?;
    let payload_sum = checksum::sum(covered);
    let pseudo_sum =
        if pseudo_header { checksum::pseudo_header(net.src, net.dst, net.protocol, len as u32) } else { 0 };
    if checksum::fold(payload_sum + pseudo_sum) == 0xffff {
        return Ok(Completion::Nothing);
    }
    if !options.partial_checksums {
        return Err(DropReason::L4Checksum);
    }
    let word =
        |at: usize| covered.get(at..).and_then(|f| f.first_chunk::<2>()).map(|f| u16::from_be_bytes(*f));
    if let Some(field) = field.filter(|field| word(*field) == Some(checksum::fold(pseudo_sum))) {
        let value = finish(net.protocol, payload_sum);
        return Ok(Completion::Checksum(MissingChecksum { at: field as u16, value }));
    }
    // The outer checksum of a tunnel may have been computed as if the offloaded inner checksum were already
    // complete.
    let inner = inner::missing(net.protocol, covered).filter(|missing| {
        let was = word(missing.at.into()).unwrap_or_default();
        let sum = payload_sum + u32::from(!was) + u32::from(missing.value);
        checksum::fold(sum + pseudo_sum) == 0xffff
    });
    inner.map(Completion::Checksum).ok_or(DropReason::L4Checksum)
}
