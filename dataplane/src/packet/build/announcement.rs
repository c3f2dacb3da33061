//! Builds the packets that announce and probe for virtual addresses: ARP (RFC 826) and neighbour discovery
//! (RFC 4861).

use super::FrameHeaders;
use crate::addr::{Addr, Mac, proto};
use crate::packet::discovery::{
    ARP_FIXED_HEADER, ARP_REPLY, ARP_REQUEST, ETHERTYPE_ARP, FLAG_OVERRIDE, ND_HOP_LIMIT,
    NEIGHBOUR_SOLICITATION, NeighbourRequester, OPTION_SOURCE_MAC, OPTION_TARGET_MAC, SOLICITED_NODE_PREFIX,
};
use crate::packet::{checksum, ethernet};

/// `ff02::1`.
pub(super) const ALL_NODES_MULTICAST: Addr = Addr(0xff02_0000_0000_0000_0000_0000_0000_0001);

const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// Neighbour advertisement flags (R and S).
const FLAG_ROUTER: u8 = 0x80;
const FLAG_SOLICITED: u8 = 0x40;

/// The two forms of gratuitous ARP. Some hosts accept only one form, and some only the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GratuitousArpKind {
    /// A request for the sender's own address (RFC 5227 section 2.3).
    Request,
    /// An unsolicited reply (RFC 5944 section 4.6).
    Reply,
}

/// Writes an ARP reply to `requester` that maps `address` to the MAC address `own_mac`.
pub fn arp_reply(
    out: &mut [u8],
    address: Addr,
    own_mac: Mac,
    requester: NeighbourRequester,
) -> Option<usize> {
    let target = requester.address.map_or(Some([0; 4]), Addr::to_v4)?;
    write_arp_frame(out, ARP_REPLY, [own_mac, requester.mac], address.to_v4()?, (requester.mac, target))
}

/// Writes a broadcast gratuitous ARP that maps `address` to the MAC address `own_mac`.
pub fn gratuitous_arp(out: &mut [u8], address: Addr, own_mac: Mac, form: GratuitousArpKind) -> Option<usize> {
    let (operation, target_mac) = match form {
        GratuitousArpKind::Request => (ARP_REQUEST, Mac::default()),
        GratuitousArpKind::Reply => (ARP_REPLY, own_mac),
    };
    let v4 = address.to_v4()?;
    write_arp_frame(out, operation, [own_mac, Mac([0xff; 6])], v4, (target_mac, v4))
}

/// Returns true if `frame` is ARP with a target MAC address that [`gratuitous_arp`] and [`address_request`] never
/// write. keepalived, for example, writes the broadcast address there.
pub(crate) fn is_foreign_arp(frame: &[u8]) -> bool {
    frame.first_chunk::<{ ethernet::HEADER_LEN + 28 }>().is_some_and(|frame| {
        let own_target_mac: &[u8] = if frame[21] == ARP_REQUEST { &[0; 6] } else { &frame[22..28] };
        frame[12..14] == ETHERTYPE_ARP.to_be_bytes() && frame[32..38] != *own_target_mac
    })
}

/// Writes an ARP request or neighbour solicitation for `address`. Without a `sender`, it is a probe, so hosts
/// do not update their neighbour caches (RFC 5227 section 2.1.1, RFC 4861 section 7.2.3).
pub fn address_request(out: &mut [u8], address: Addr, sender: Option<Addr>, own_mac: Mac) -> Option<usize> {
    if let Some(v4) = address.to_v4() {
        let sender = sender.map_or(Some([0; 4]), Addr::to_v4)?;
        return write_arp_frame(out, ARP_REQUEST, [own_mac, Mac([0xff; 6])], sender, (Mac::default(), v4));
    }
    let group = Addr(SOLICITED_NODE_PREFIX << 24 | address.0 & 0xff_ffff);
    let mut message = [0; 32];
    message[0] = NEIGHBOUR_SOLICITATION;
    message[8..24].copy_from_slice(&address.0.to_be_bytes());
    message[24..26].copy_from_slice(&[OPTION_SOURCE_MAC, 1]);
    message[26..].copy_from_slice(&own_mac.0);
    let message = &mut message[..if sender.is_some() { 32 } else { 24 }];
    write_icmpv6_frame(
        out,
        [own_mac, Mac::for_multicast_group(group)],
        [sender.unwrap_or(Addr(0)), group],
        message,
    )
}

/// Writes the broadcast from which switches learn where `mac` is: an IEEE 802.2 XID response, which hosts ignore and ARP
/// rate limits do not count.
pub fn switch_update(out: &mut [u8], mac: Mac) -> Option<usize> {
    let frame = out.first_chunk_mut::<60>()?;
    frame.fill(0);
    frame[..6].fill(0xff);
    frame[6..12].copy_from_slice(&mac.0);
    frame[12..20].copy_from_slice(&[0, 6, 0, 1, 0xaf, 0x81, 1, 0]);
    Some(frame.len())
}

/// Writes an ARP frame. `macs` holds the source and destination MAC addresses.
fn write_arp_frame(
    out: &mut [u8],
    operation: u8,
    macs: [Mac; 2],
    sender: [u8; 4],
    (target_mac, target): (Mac, [u8; 4]),
) -> Option<usize> {
    let [own_mac, dst_mac] = macs;
    let frame = out.first_chunk_mut::<{ ethernet::HEADER_LEN + 28 }>()?;
    frame[..6].copy_from_slice(&dst_mac.0);
    frame[6..12].copy_from_slice(&own_mac.0);
    frame[12..14].copy_from_slice(&ETHERTYPE_ARP.to_be_bytes());
    frame[14..20].copy_from_slice(&ARP_FIXED_HEADER);
    frame[20..22].copy_from_slice(&[0, operation]);
    frame[22..28].copy_from_slice(&own_mac.0);
    frame[28..32].copy_from_slice(&sender);
    frame[32..38].copy_from_slice(&target_mac.0);
    frame[38..42].copy_from_slice(&target);
    Some(frame.len())
}

/// Writes a neighbour advertisement, with the router flag set, that maps `address` to the MAC address
/// `own_mac`. It is addressed to `requester`, or to all nodes if it is unsolicited or `requester` has no
/// address yet. Unless it `overrides`, hosts keep another MAC address that they have.
pub fn neighbour_advertisement(
    out: &mut [u8],
    address: Addr,
    own_mac: Mac,
    requester: Option<NeighbourRequester>,
    overrides: bool,
) -> Option<usize> {
    let solicited = requester.and_then(|requester| Some((requester.mac, requester.address?)));
    let flags = FLAG_ROUTER
        | if overrides { FLAG_OVERRIDE } else { 0 }
        | if solicited.is_some() { FLAG_SOLICITED } else { 0 };
    let mut message = [0; 32];
    message[0] = NEIGHBOUR_ADVERTISEMENT;
    message[4] = flags;
    message[8..24].copy_from_slice(&address.0.to_be_bytes());
    message[24..26].copy_from_slice(&[OPTION_TARGET_MAC, 1]);
    message[26..].copy_from_slice(&own_mac.0);
    write_icmpv6_frame(
        out,
        [own_mac, solicited.map_or(Mac::for_multicast_group(ALL_NODES_MULTICAST), |(mac, _)| mac)],
        [address, solicited.map_or(ALL_NODES_MULTICAST, |(_, ip)| ip)],
        &mut message,
    )
}

/// Writes a frame with an ICMPv6 message and fills in the checksum field, which must be 0 on entry. `macs`
/// and `addresses` each hold the source and then the destination.
pub(super) fn write_icmpv6_frame(
    out: &mut [u8],
    macs: [Mac; 2],
    addresses: [Addr; 2],
    message: &mut [u8],
) -> Option<usize> {
    let ([src_mac, dst_mac], [src, dst]) = (macs, addresses);
    let headers = FrameHeaders {
        src_mac,
        dst_mac,
        src,
        dst,
        protocol: proto::ICMPV6,
        traffic_class: 0,
        hop_limit: ND_HOP_LIMIT,
    };
    let start = headers.write(out, message.len())?;
    let field = checksum::fold_and_complement(
        checksum::ones_complement_sum(message) + headers.pseudo_header_sum(message.len()),
    );
    message.get_mut(2..4)?.copy_from_slice(&field.to_be_bytes());
    out.get_mut(start..start + message.len())?.copy_from_slice(message);
    Some(start + message.len())
}
