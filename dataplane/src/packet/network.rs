//! Code shared by IPv4 and IPv6: the parsed network header, fragment validation, and martian address checks.

use super::{Fragment, FragmentInfo};
use crate::addr::{Addr, proto};
use crate::drops::DropReason;

/// TTL and hop limit of locally generated packets (IANA's recommended default, RFC 1700).
pub(super) const DEFAULT_TTL: u8 = 64;

/// Maximum length of an IP packet, including a reassembled one.
pub(super) const IP_LEN_MAX: u32 = 65_535;

/// A validated IPv4 or IPv6 header.
pub(super) struct IpHeader {
    pub(super) is_v4: bool,
    pub(super) l3_offset: usize,
    pub(super) l4_offset: usize,
    pub(super) packet_end_offset: usize,
    pub(super) protocol: u8,
    pub(super) src: Addr,
    pub(super) dst: Addr,
    pub(super) ttl: u8,
    pub(super) dont_fragment: bool,
    pub(super) fragment: Fragment,
}

/// The fragment fields of an IPv4 or IPv6 packet, before validation.
pub(super) struct FragmentFields {
    pub(super) id: u32,
    /// Offset of this fragment in the datagram's payload, in bytes.
    pub(super) offset: u32,
    pub(super) more_fragments: bool,
    /// Payload length of this fragment in bytes.
    pub(super) payload_len: u32,
    /// Header bytes that count towards the 16-bit length field of the reassembled packet.
    pub(super) reassembled_header_len: u32,
    pub(super) protocol: u8,
}

impl FragmentFields {
    /// Validates the fields and classifies the packet. Rejects inconsistent lengths, datagrams that would
    /// exceed 65,535 bytes, and fragments that would overwrite the upper-layer header in the first fragment
    /// (RFC 1858, RFC 3128).
    pub(super) fn validate(self) -> Result<Fragment, DropReason> {
        let FragmentFields { id, offset, more_fragments, payload_len, reassembled_header_len, protocol } =
            self;
        if offset == 0 && !more_fragments {
            return Ok(Fragment::Unfragmented);
        }
        if payload_len == 0
            || (more_fragments && payload_len % 8 != 0)
            || reassembled_header_len + offset + payload_len > IP_LEN_MAX
        {
            return Err(DropReason::FragmentMalformed);
        }
        let fragment = FragmentInfo { id, offset, len: payload_len, more_fragments, next_header: protocol };
        if offset == 0 {
            return Ok(Fragment::First(fragment));
        }
        if offset < l4_header_len_min(protocol) {
            return Err(DropReason::FragmentTiny);
        }
        Ok(Fragment::Later(fragment))
    }
}

/// Returns the number of upper-layer bytes that the first fragment must contain. No later fragment may start
/// within them.
fn l4_header_len_min(protocol: u8) -> u32 {
    match protocol {
        proto::TCP => 20,
        proto::SCTP => 16,
        _ => 8,
    }
}

/// Rejects IPv4 addresses that are never forwarded: 0/8, 127/8, 169.254/16, multicast, and 240/4 including
/// the limited broadcast (RFC 1812 sections 4.2.2.11, 5.3.7; RFC 3927; RFC 6890). If `MULTICAST` is set, the
/// destination must be a routable multicast group instead.
///
/// Providers and cloud tunnels number their routers from 169.254/16 and 240/4, and path MTU discovery needs the
/// errors of these routers. An ICMP error passes only with a session, and never opens one.
#[inline(always)]
pub(super) fn reject_martian_v4<const MULTICAST: bool>(
    src: [u8; 4],
    dst: [u8; 4],
    is_icmp_error: impl Fn() -> bool,
) -> Result<(), DropReason> {
    let is_invalid_dst =
        if MULTICAST { !is_routable_multicast(Addr::from_v4(dst)) } else { is_martian_v4(dst) };
    let is_error_from_router = || {
        !MULTICAST && matches!(src, [240..=255, ..] | [169, 254, ..]) && src != [255; 4] && is_icmp_error()
    };
    if is_martian_v4(src) && !is_error_from_router() || is_invalid_dst {
        Err(DropReason::Martian)
    } else {
        Ok(())
    }
}

/// Rejects IPv6 addresses that are never forwarded: unspecified, loopback and IPv4-compatible (::/96),
/// IPv4-mapped (which [`Addr`] uses to represent IPv4), link-local and multicast (RFC 4291, RFC 6890). If
/// `MULTICAST` is set, the destination must be a routable multicast group instead.
pub(super) fn reject_martian_v6<const MULTICAST: bool>(src: Addr, dst: Addr) -> Result<(), DropReason> {
    let is_invalid_dst =
        if MULTICAST { dst.is_v4() || !is_routable_multicast(dst) } else { is_martian_v6(dst) };
    if is_martian_v6(src) || is_invalid_dst { Err(DropReason::Martian) } else { Ok(()) }
}

/// Returns true if `addr` is a multicast group that routers forward. That excludes link-local groups
/// (224.0.0.0/24 in IPv4, RFC 5771 section 4), interface-local groups and reserved scopes (RFC 7346 section
/// 2).
pub fn is_routable_multicast(addr: Addr) -> bool {
    match addr.to_v4() {
        Some(v4) => addr.is_multicast() && v4[..3] != [224, 0, 0],
        None => addr.is_multicast() && matches!(addr.0 >> 112 & 0xf, 3..=14),
    }
}

/// Returns true for an IPv4 address that is not valid in a unicast transit packet.
#[inline]
pub fn is_martian_v4(address: [u8; 4]) -> bool {
    matches!(address, [0 | 127 | 224.., ..] | [169, 254, ..])
}

#[inline]
fn is_martian_v6(addr: Addr) -> bool {
    let top = addr.0 >> 32;
    top == 0 || top == 0xffff || addr.0 >> 118 == 0xfe80 >> 6 || addr.0 >> 120 == 0xff
}
