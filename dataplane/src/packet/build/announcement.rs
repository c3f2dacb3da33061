//! Builds the packets that announce and probe for virtual addresses: ARP (RFC 826), neighbour discovery and
//! router advertisements (RFC 4861).

use super::FrameHeaders;
use crate::addr::{Addr, Mac, proto};
use crate::packet::discovery::{
    ARP_FIXED_HEADER, ARP_REPLY, ARP_REQUEST, ETHERTYPE_ARP, FLAG_OVERRIDE, ND_HOP_LIMIT,
    NEIGHBOUR_SOLICITATION, NeighbourRequester, OPTION_SOURCE_MAC, OPTION_TARGET_MAC, SOLICITED_NODE_PREFIX,
};
use crate::packet::{checksum, ethernet};
use ipnet::Ipv6Net;

/// `ff02::1`.
const ALL_NODES_MULTICAST: Addr = Addr(0xff02_0000_0000_0000_0000_0000_0000_0001);

const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// Neighbour advertisement flags (R and S).
const FLAG_ROUTER: u8 = 0x80;
const FLAG_SOLICITED: u8 = 0x40;

const OPTION_PREFIX: u8 = 3;
/// Flags of the prefix information option (L and A).
const FLAG_ON_LINK: u8 = 0x80;
const FLAG_AUTONOMOUS: u8 = 0x40;
/// AdvValidLifetime and AdvPreferredLifetime of RFC 4861 section 6.2.1: 30 and 7 days.
const PREFIX_VALID_LIFETIME_S: u32 = 2_592_000;
const PREFIX_PREFERRED_LIFETIME_S: u32 = 604_800;
/// Valid lifetime of a deprecated prefix, during which existing connections can keep using it (RFC 9096
/// section 3.4). Hosts do not let an advertisement reduce the lifetime below these two hours.
pub const DEPRECATED_PREFIX_LIFETIME_S: u32 = 7_200;
/// Maximum number of prefixes in a router advertisement, so that it fits the IPv6 minimum MTU. Further
/// prefixes are omitted.
const MAX_PREFIXES_PER_ADVERTISEMENT: usize = 32;
/// The prefix length that address autoconfiguration requires on Ethernet (RFC 2464 section 4).
const SLAAC_PREFIX_LEN: u8 = 64;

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

/// The contents of a router advertisement.
#[derive(Clone, Copy, Debug)]
pub struct RouterAdvertisement<'a> {
    /// The router's link-local address, which hosts use as their default gateway.
    pub source: Addr,
    /// The router's MAC address.
    pub mac: Mac,
    /// If false, hosts keep another MAC address that they have (RFC 4861 section 6.2.3).
    pub has_mac_option: bool,
    /// Router lifetime in seconds. 0 withdraws the router.
    pub lifetime_s: u16,
    /// On-link prefixes.
    pub prefixes: &'a [Ipv6Net],
    /// Recently removed prefixes, which are advertised as deprecated.
    pub deprecated_prefixes: &'a [Ipv6Net],
}

/// Writes a router advertisement to `requester`, or to all nodes if `requester` is `None`. If `requester` has
/// no IP address, the packet goes to the all-nodes address in a unicast frame, so that no other host receives
/// it (RFC 6085).
pub fn router_advertisement(
    out: &mut [u8],
    router: &RouterAdvertisement<'_>,
    requester: Option<NeighbourRequester>,
) -> Option<usize> {
    let mut buffer = [0; 24 + 32 * MAX_PREFIXES_PER_ADVERTISEMENT];
    let current_prefixes =
        router.prefixes.iter().map(|prefix| (prefix, [PREFIX_VALID_LIFETIME_S, PREFIX_PREFERRED_LIFETIME_S]));
    let deprecated_prefixes =
        router.deprecated_prefixes.iter().map(|prefix| (prefix, [DEPRECATED_PREFIX_LIFETIME_S, 0]));
    let count =
        (router.prefixes.len() + router.deprecated_prefixes.len()).min(MAX_PREFIXES_PER_ADVERTISEMENT);
    let message = buffer.get_mut(..24 + 32 * count)?;
    let (head, options) = message.split_first_chunk_mut::<24>()?;
    head[..2].copy_from_slice(&[ROUTER_ADVERTISEMENT, 0]);
    head[4] = crate::packet::network::DEFAULT_TTL;
    head[6..8].copy_from_slice(&router.lifetime_s.to_be_bytes());
    head[16..18].copy_from_slice(&[OPTION_SOURCE_MAC, 1]);
    head[18..].copy_from_slice(&router.mac.0);
    for (option, (prefix, [valid_s, preferred_s])) in
        options.as_chunks_mut::<32>().0.iter_mut().zip(current_prefixes.chain(deprecated_prefixes))
    {
        let len = prefix.prefix_len();
        let flags = if len == SLAAC_PREFIX_LEN { FLAG_ON_LINK | FLAG_AUTONOMOUS } else { FLAG_ON_LINK };
        option[..4].copy_from_slice(&[OPTION_PREFIX, 4, len, flags]);
        option[4..8].copy_from_slice(&valid_s.to_be_bytes());
        option[8..12].copy_from_slice(&preferred_s.to_be_bytes());
        option[16..].copy_from_slice(&prefix.network().octets());
    }
    let omitted_len: usize = if router.has_mac_option { 0 } else { 8 };
    message.copy_within(..16, omitted_len);
    let to_mac = requester.map_or(Mac::for_multicast_group(ALL_NODES_MULTICAST), |requester| requester.mac);
    let dst = requester.and_then(|requester| requester.address).unwrap_or(ALL_NODES_MULTICAST);
    write_icmpv6_frame(out, [router.mac, to_mac], [router.source, dst], &mut message[omitted_len..])
}

/// Writes a frame with an ICMPv6 message and fills in the checksum field, which must be 0 on entry. `macs`
/// and `addresses` each hold the source and then the destination.
fn write_icmpv6_frame(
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
