//! Builds the packets that announce and probe for virtual addresses: ARP (RFC 826), neighbour discovery and
//! router advertisements (RFC 4861).

use super::Envelope;
use crate::addr::{Addr, Mac, proto};
use crate::packet::discovery::{
    ARP_HEAD, ARP_REPLY, ARP_REQUEST, ETHERTYPE_ARP, HOP_LIMIT, NEIGHBOUR_SOLICITATION, NeighbourAsker,
    OPTION_SOURCE_MAC, OPTION_TARGET_MAC, SOLICITED_GROUPS,
};
use crate::packet::{checksum, ethernet};
use ipnet::Ipv6Net;

/// `ff02::1`.
const ALL_NODES: Addr = Addr(0xff02_0000_0000_0000_0000_0000_0000_0001);

const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// Neighbour advertisement flags (R, S and O).
const ROUTER: u8 = 0x80;
const SOLICITED: u8 = 0x40;
const OVERRIDE: u8 = 0x20;

const OPTION_PREFIX: u8 = 3;
/// Flags of the prefix information option (L and A).
const ON_LINK: u8 = 0x80;
const AUTONOMOUS: u8 = 0x40;
/// AdvValidLifetime and AdvPreferredLifetime of RFC 4861 section 6.2.1: 30 and 7 days.
const PREFIX_VALID_S: u32 = 2_592_000;
const PREFIX_PREFERRED_S: u32 = 604_800;
/// Valid lifetime of a deprecated prefix, during which existing connections can keep using it (RFC 9096
/// section 3.4). Hosts do not let an advertisement reduce the lifetime below these two hours.
pub const PREFIX_OVER_S: u32 = 7_200;
/// Maximum number of prefixes in a router advertisement, so that it fits the IPv6 minimum MTU. Further
/// prefixes are omitted.
const PREFIXES_MAX: usize = 32;
/// The prefix length that address autoconfiguration requires on Ethernet (RFC 2464 section 4).
const AUTONOMOUS_LEN: u8 = 64;

/// The two forms of gratuitous ARP. Some hosts accept only one form, and some only the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gratuitous {
    /// A request for the sender's own address (RFC 5227 section 2.3).
    Request,
    /// An unsolicited reply (RFC 5944 section 4.6).
    Reply,
}

/// Writes an ARP reply to `asker` that maps `address` to the MAC address `own`.
pub fn arp_reply(out: &mut [u8], address: Addr, own: Mac, asker: NeighbourAsker) -> Option<usize> {
    let target = asker.address.map_or(Some([0; 4]), Addr::to_v4)?;
    arp(out, ARP_REPLY, [own, asker.mac], address.to_v4()?, (asker.mac, target))
}

/// Writes a broadcast gratuitous ARP that maps `address` to the MAC address `own`.
pub fn gratuitous_arp(out: &mut [u8], address: Addr, own: Mac, form: Gratuitous) -> Option<usize> {
    let (operation, target_mac) = match form {
        Gratuitous::Request => (ARP_REQUEST, Mac::default()),
        Gratuitous::Reply => (ARP_REPLY, own),
    };
    let v4 = address.to_v4()?;
    arp(out, operation, [own, Mac([0xff; 6])], v4, (target_mac, v4))
}

/// Writes an ARP probe or neighbour solicitation for `address`. The source address is unspecified, so hosts
/// do not update their neighbour caches (RFC 5227 section 2.1.1, RFC 4861 section 7.2.3).
pub fn question(out: &mut [u8], address: Addr, own: Mac) -> Option<usize> {
    if let Some(v4) = address.to_v4() {
        return arp(out, ARP_REQUEST, [own, Mac([0xff; 6])], [0; 4], (Mac::default(), v4));
    }
    let group = Addr(SOLICITED_GROUPS << 24 | address.0 & 0xff_ffff);
    let mut message = [0; 24];
    message[0] = NEIGHBOUR_SOLICITATION;
    message[8..].copy_from_slice(&address.0.to_be_bytes());
    icmpv6(out, [own, Mac::of_group(group)], [Addr(0), group], &mut message)
}

/// Writes an ARP frame. `link` holds the source and destination MAC addresses.
fn arp(
    out: &mut [u8],
    operation: u8,
    link: [Mac; 2],
    sender: [u8; 4],
    (target_mac, target): (Mac, [u8; 4]),
) -> Option<usize> {
    let [own, to] = link;
    let frame = out.first_chunk_mut::<{ ethernet::HEADER_LEN + 28 }>()?;
    frame[..6].copy_from_slice(&to.0);
    frame[6..12].copy_from_slice(&own.0);
    frame[12..14].copy_from_slice(&ETHERTYPE_ARP.to_be_bytes());
    frame[14..20].copy_from_slice(&ARP_HEAD);
    frame[20..22].copy_from_slice(&[0, operation]);
    frame[22..28].copy_from_slice(&own.0);
    frame[28..32].copy_from_slice(&sender);
    frame[32..38].copy_from_slice(&target_mac.0);
    frame[38..42].copy_from_slice(&target);
    Some(frame.len())
}

/// Writes a neighbour advertisement, with the router flag set, that maps `address` to the MAC address `own`.
/// It is addressed to `asker`, or to all nodes if it is unsolicited or `asker` has no address yet.
pub fn neighbour_advertisement(
    out: &mut [u8],
    address: Addr,
    own: Mac,
    asker: Option<NeighbourAsker>,
) -> Option<usize> {
    let solicited = asker.and_then(|asker| Some((asker.mac, asker.address?)));
    let flags = ROUTER | OVERRIDE | if solicited.is_some() { SOLICITED } else { 0 };
    let mut message = [0; 32];
    message[0] = NEIGHBOUR_ADVERTISEMENT;
    message[4] = flags;
    message[8..24].copy_from_slice(&address.0.to_be_bytes());
    message[24..26].copy_from_slice(&[OPTION_TARGET_MAC, 1]);
    message[26..].copy_from_slice(&own.0);
    icmpv6(
        out,
        [own, solicited.map_or(Mac::of_group(ALL_NODES), |to| to.0)],
        [address, solicited.map_or(ALL_NODES, |to| to.1)],
        &mut message,
    )
}

/// The contents of a router advertisement.
#[derive(Clone, Copy, Debug)]
pub struct AnnouncedRouter<'a> {
    /// The router's link-local address, which hosts use as their default gateway.
    pub source: Addr,
    /// The router's MAC address.
    pub mac: Mac,
    /// Router lifetime in seconds. 0 withdraws the router.
    pub lifetime_s: u16,
    /// On-link prefixes.
    pub prefixes: &'a [Ipv6Net],
    /// Recently removed prefixes, which are advertised as deprecated.
    pub over: &'a [Ipv6Net],
}

/// Writes a router advertisement to `asker`, or to all nodes if `asker` is `None`. If `asker` has no IP
/// address, the packet goes to the all-nodes address in a unicast frame, so that no other host receives it
/// (RFC 6085).
pub fn router_advertisement(
    out: &mut [u8],
    router: &AnnouncedRouter<'_>,
    asker: Option<NeighbourAsker>,
) -> Option<usize> {
    let mut buffer = [0; 24 + 32 * PREFIXES_MAX];
    let there = router.prefixes.iter().map(|prefix| (prefix, [PREFIX_VALID_S, PREFIX_PREFERRED_S]));
    let over = router.over.iter().map(|prefix| (prefix, [PREFIX_OVER_S, 0]));
    let count = (router.prefixes.len() + router.over.len()).min(PREFIXES_MAX);
    let message = buffer.get_mut(..24 + 32 * count)?;
    let (head, options) = message.split_first_chunk_mut::<24>()?;
    head[..2].copy_from_slice(&[ROUTER_ADVERTISEMENT, 0]);
    head[4] = crate::packet::network::TTL;
    head[6..8].copy_from_slice(&router.lifetime_s.to_be_bytes());
    head[16..18].copy_from_slice(&[OPTION_SOURCE_MAC, 1]);
    head[18..].copy_from_slice(&router.mac.0);
    for (option, (prefix, [valid_s, preferred_s])) in
        options.as_chunks_mut::<32>().0.iter_mut().zip(there.chain(over))
    {
        let len = prefix.prefix_len();
        let flags = if len == AUTONOMOUS_LEN { ON_LINK | AUTONOMOUS } else { ON_LINK };
        option[..4].copy_from_slice(&[OPTION_PREFIX, 4, len, flags]);
        option[4..8].copy_from_slice(&valid_s.to_be_bytes());
        option[8..12].copy_from_slice(&preferred_s.to_be_bytes());
        option[16..].copy_from_slice(&prefix.network().octets());
    }
    let to_mac = asker.map_or(Mac::of_group(ALL_NODES), |asker| asker.mac);
    let to = asker.and_then(|asker| asker.address).unwrap_or(ALL_NODES);
    icmpv6(out, [router.mac, to_mac], [router.source, to], message)
}

/// Writes a frame with an ICMPv6 message and fills in the checksum field, which must be 0 on entry. `link`
/// and `addresses` each hold the source and then the destination.
fn icmpv6(out: &mut [u8], link: [Mac; 2], addresses: [Addr; 2], message: &mut [u8]) -> Option<usize> {
    let ([src_mac, dst_mac], [src, dst]) = (link, addresses);
    let envelope =
        Envelope { src_mac, dst_mac, src, dst, protocol: proto::ICMPV6, class: 0, hop_limit: HOP_LIMIT };
    let start = envelope.write(out, message.len())?;
    let field = checksum::finish(checksum::sum(message) + envelope.pseudo_header(message.len()));
    message.get_mut(2..4)?.copy_from_slice(&field.to_be_bytes());
    out.get_mut(start..start + message.len())?.copy_from_slice(message);
    Some(start + message.len())
}
