//! Translates packets between IPv6 and IPv4 (RFC 7915). The caller's session supplies the addresses and ports.
//!
//! A translated packet has another length, so it is written into a new frame. IPv4 options and IPv6 extension
//! headers are left out.
//!
//! | Module | Contents |
//! |---|---|
//! | This module | Ordinary packets and fragments, and the MTU |
//! | `ip_header` | The IP header |
//! | `upper_layer` | Ports, echo types and checksums |
//! | `missing_checksums` | The checksums of fragmented UDP datagrams that have none |
//! | `icmp_error` | ICMP errors and the packets that they quote |

mod icmp_error;
mod ip_header;
mod missing_checksums;
mod upper_layer;

pub use icmp_error::translate_error;
pub use missing_checksums::{FirstFrame, MissingChecksums, WAITING_DATAGRAMS_MAX};

use super::{Fragment, L4, Packet, ethernet, ipv4};
use crate::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use ip_header::{FragmentPosition, IpFields, header_growth};

/// The MTU that every IPv6 link has (RFC 8200 section 5).
const IPV6_MTU_MIN: u32 = 1280;

/// Returns true for TCP, UDP and echo, and their fragments. The tuple of `packet` must have its datagram's ports.
pub fn is_translatable(packet: &Packet) -> bool {
    let Tuple { src_port, dst_port, protocol, .. } = packet.tuple;
    match packet.l4_info {
        // The checksum of ICMPv6 covers the length of the whole datagram, which no fragment has.
        L4::IcmpQuery { is_reply } => {
            packet.fragmentation == Fragment::Unfragmented
                && ICMP_ECHO_PSEUDO_PORT == if is_reply { src_port } else { dst_port }
        }
        // Leaving out an extension header behind the fragment header would shift all offsets.
        _ => {
            matches!(protocol, proto::TCP | proto::UDP)
                && packet.fragmentation.info().is_none_or(|fragment| fragment.next_header == protocol)
        }
    }
}

/// Returns the MTU to report to the sender, if the translation of `packet` exceeds `egress_mtu` and must not be
/// fragmented.
#[inline]
pub fn mtu_to_report(packet: &Packet, egress_mtu: u32) -> Option<u32> {
    let is_fragment: bool = packet.fragmentation != Fragment::Unfragmented;
    let growth: u32 = header_growth(is_fragment);
    let ipv4_len: u32 = ipv4::HEADER_LEN as u32 + u32::from(packet.ip_end_offset - packet.l4_offset);
    if packet.is_v4 {
        (packet.dont_fragment && ipv4_len + growth > egress_mtu).then_some(egress_mtu.saturating_sub(growth))
    } else {
        (ip_header::needs_dont_fragment(ipv4_len, is_fragment) && ipv4_len > egress_mtu)
            .then(|| ipv6_mtu_for(egress_mtu))
    }
}

/// Returns the MTU that an IPv6 host may use on an IPv4 path. Packets up to the IPv6 minimum are fragmented on the way.
fn ipv6_mtu_for(ipv4_mtu: u32) -> u32 {
    (ipv4_mtu + header_growth(false)).max(IPV6_MTU_MIN)
}

/// Writes a translated packet as one frame, or as several fragments.
#[derive(Clone, Debug)]
pub struct TranslatedPacket<'a> {
    macs: &'a [u8; 12],
    tuple: Tuple,
    /// The header of a packet with all of `remaining_payload`.
    fields: IpFields,
    remaining_payload: &'a [u8],
    payload_len_per_frame: usize,
    lacks_checksum: bool,
}

/// Prepares the translation of `packet` into one with the addresses and ports of `tuple`. It must be no ICMP error,
/// and [`mtu_to_report`] must have returned `None`. Returns `None` if it cannot be translated.
///
/// [`super::rewrite::prepare_for_next_hop`] must have been applied to `frame`, whose upper-layer header this
/// function changes. `ipv4_id` identifies a new IPv4 packet that is no fragment yet.
#[inline]
pub fn translate<'a>(
    frame: &'a mut [u8],
    packet: &Packet,
    tuple: &Tuple,
    ipv4_id: u16,
    egress_mtu: u32,
) -> Option<TranslatedPacket<'a>> {
    let bytes: &mut [u8] =
        frame.get_mut(..packet.ip_end_offset.into()).filter(|_| is_translatable(packet))?;
    let (headers, payload) = bytes.split_at_mut_checked(packet.l4_offset.into())?;
    let ip: &[u8] = headers.get(packet.l3_offset.into()..)?;
    let mut fields: IpFields = IpFields::read(ip)?;
    if let Some(fragment) = packet.fragmentation.info() {
        // The total length of an IPv4 datagram includes its header, so it has room for less than an IPv6 one.
        u16::try_from(ipv4::HEADER_LEN + fragment.offset as usize + payload.len()).ok()?;
        fields.id = fragment.id;
        fields.fragment =
            Some(FragmentPosition { offset: fragment.offset, has_more: fragment.more_fragments });
    } else if !packet.is_v4 {
        fields.id = ipv4_id.into();
    }
    if packet.l4_info != L4::LaterFragment {
        upper_layer::translate_header(payload, payload.len(), ip_header::addresses(ip)?, tuple)?;
    }
    let lacks_checksum: bool = packet.is_v4
        && packet.l4_info == L4::Udp
        && upper_layer::add_missing_udp_checksum(payload, tuple).is_none();
    if lacks_checksum && fields.fragment.is_none() {
        return None;
    }
    // No router fragments an IPv6 packet, and a sender without DF does not listen for a smaller MTU. A frame that must
    // wait for its checksum has no room for more.
    let may_be_large: bool = packet.dont_fragment && !lacks_checksum;
    let mtu = if may_be_large { egress_mtu } else { egress_mtu.min(IPV6_MTU_MIN) } as usize;
    let mut payload_len_per_frame: usize = payload.len();
    if fields.header_len(tuple) + payload.len() > mtu {
        fields.fragment.get_or_insert_default();
        payload_len_per_frame = mtu.checked_sub(fields.header_len(tuple))? / 8 * 8;
    }
    let macs: &[u8; 12] = headers.first_chunk().filter(|_| payload_len_per_frame > 0)?;
    Some(TranslatedPacket {
        macs,
        tuple: *tuple,
        fields,
        remaining_payload: payload,
        payload_len_per_frame,
        lacks_checksum,
    })
}

impl TranslatedPacket<'_> {
    /// Returns true for the first fragment of a UDP datagram that needs [`MissingChecksums`].
    #[inline]
    pub fn lacks_checksum(&self) -> bool {
        self.lacks_checksum
    }

    #[inline]
    pub fn remaining_frame_count(&self) -> usize {
        self.remaining_payload.len().div_ceil(self.payload_len_per_frame)
    }

    /// Writes the next frame and returns its length. Returns `None`, without advancing, if none remains or `out` is
    /// too short.
    #[inline]
    pub fn write_next(&mut self, out: &mut [u8]) -> Option<usize> {
        let len: usize = self.remaining_payload.len().min(self.payload_len_per_frame);
        let (payload, rest) = self.remaining_payload.split_at_checked(len).filter(|_| len > 0)?;
        let fragment: Option<FragmentPosition> = self
            .fields
            .fragment
            .map(|it| FragmentPosition { has_more: it.has_more || !rest.is_empty(), ..it });
        let start: usize =
            write_headers(out, self.macs, &IpFields { fragment, ..self.fields }, &self.tuple, len)?;
        out.get_mut(start..start + len)?.copy_from_slice(payload);
        self.remaining_payload = rest;
        self.fields.fragment.iter_mut().for_each(|it| it.offset += len as u32);
        Some(start + len)
    }
}

/// Writes the Ethernet and IP headers for a payload of `payload_len` bytes, and returns the payload's offset.
#[inline]
fn write_headers(
    out: &mut [u8],
    macs: &[u8; 12],
    fields: &IpFields,
    tuple: &Tuple,
    payload_len: usize,
) -> Option<usize> {
    let (link, ip) = out.split_first_chunk_mut::<{ ethernet::HEADER_LEN }>()?;
    let ethertype: u16 = if tuple.dst.is_v4() { ethernet::ETHERTYPE_IPV4 } else { ethernet::ETHERTYPE_IPV6 };
    link[..12].copy_from_slice(macs);
    link[12..].copy_from_slice(&ethertype.to_be_bytes());
    Some(ethernet::HEADER_LEN + fields.write(ip, tuple, payload_len)?)
}
