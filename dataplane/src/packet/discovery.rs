//! Parses link-level control messages: ARP (RFC 826), neighbour and router discovery (RFC 4861), and IPv6
//! ping, which may use link-local addresses.
//!
//! A node reads these messages to answer for its virtual addresses. They are not transit traffic, and
//! [`super::parse`] rejects ARP and link-local addresses.

use super::{checksum, ethernet, ipv6};
use crate::addr::{Addr, Mac, proto};

pub(super) const ETHERTYPE_ARP: u16 = 0x0806;
/// The fixed start of an ARP packet, up to the operation: hardware type Ethernet, protocol type IPv4, and the
/// two address lengths.
pub(super) const ARP_FIXED_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
pub(super) const ARP_REQUEST: u8 = 1;
pub(super) const ARP_REPLY: u8 = 2;

const ECHO_REQUEST: u8 = 128;
const ROUTER_SOLICITATION: u8 = 133;
pub(super) const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
/// The O flag of a neighbour advertisement.
pub(super) const FLAG_OVERRIDE: u8 = 0x20;
/// Neighbour discovery option types for the source and target link-layer address.
pub(super) const OPTION_SOURCE_MAC: u8 = 1;
pub(super) const OPTION_TARGET_MAC: u8 = 2;
/// The required hop limit. Routers decrement it, so 255 proves that the sender is on the link (RFC 4861
/// section 3.1).
pub(super) const ND_HOP_LIMIT: u8 = 255;
/// The solicited-node multicast prefix `ff02::1:ff00:0/104`, shifted right by 24 bits (RFC 4291 section
/// 2.7.1).
pub(super) const SOLICITED_NODE_PREFIX: u128 = 0xff02_0000_0000_0000_0000_0001_ff00_0000 >> 24;

/// A control message between hosts on the same link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnLinkControlMessage {
    /// An ARP request or a neighbour solicitation.
    AddressRequest {
        /// The address to resolve.
        target: Addr,
        requester: NeighbourRequester,
    },
    /// An ARP reply or a neighbour advertisement, which maps `address` to `mac`.
    AddressReply { address: Addr, mac: Mac },
    /// A router solicitation.
    RouterSolicitation { requester: NeighbourRequester },
    /// An ICMPv6 echo request.
    Ping { target: Addr, source: Addr },
}

/// The sender of an ARP request or a solicitation, to which the reply is addressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NeighbourRequester {
    /// `None` if the sender has no address yet, as in duplicate address detection.
    pub address: Option<Addr>,
    /// Always a unicast address.
    pub mac: Mac,
}

impl OnLinkControlMessage {
    /// Parses a frame. Returns `None` if the frame is not one of these messages or fails validation (RFC 4861
    /// sections 6.1.1, 7.1.1 and 7.1.2).
    pub fn parse(frame: &[u8]) -> Option<OnLinkControlMessage> {
        let (link, rest) = frame.split_first_chunk::<{ ethernet::HEADER_LEN }>()?;
        let sender = unicast_mac(link[6..12].first_chunk()?)?;
        match u16::from_be_bytes([link[12], link[13]]) {
            ETHERTYPE_ARP => parse_arp(rest),
            ethernet::ETHERTYPE_IPV6 => parse_icmpv6(rest, sender),
            _ => None,
        }
    }

    /// Returns the IP address that an [`AddressReply`](Self::AddressReply) in `frame` is sent to.
    pub(crate) fn reply_recipient(frame: &[u8]) -> Option<Addr> {
        let packet = frame.get(ethernet::HEADER_LEN..)?;
        let address = packet.get(24..)?;
        match packet.starts_with(&ARP_FIXED_HEADER) {
            true => address.first_chunk().copied().map(Addr::from_v4),
            false => address.first_chunk().copied().map(Addr::from_v6),
        }
    }

    /// Returns false if this message, which was parsed from `frame`, is an advertisement that changes no host's entry.
    pub(crate) fn overrides(&self, frame: &[u8]) -> bool {
        let packet: &[u8] = &frame[ethernet::HEADER_LEN..];
        !matches!(self, Self::AddressReply { .. })
            || packet.starts_with(&ARP_FIXED_HEADER)
            || packet[ipv6::HEADER_LEN + 4] & FLAG_OVERRIDE != 0
    }

    /// Returns true if this message, which was parsed from `frame`, is an unsolicited announcement.
    pub fn is_gratuitous(&self, frame: &[u8]) -> bool {
        let packet: &[u8] = &frame[ethernet::HEADER_LEN..];
        match *self {
            Self::AddressRequest { target, requester } => requester.address == Some(target),
            Self::AddressReply { .. } if packet.starts_with(&ARP_FIXED_HEADER) => {
                packet[14..18] == packet[24..28]
            }
            Self::AddressReply { .. } => packet[24] == 0xff,
            Self::RouterSolicitation { .. } | Self::Ping { .. } => false,
        }
    }
}

fn parse_arp(packet: &[u8]) -> Option<OnLinkControlMessage> {
    let arp = packet.first_chunk::<28>()?;
    if arp[..6] != ARP_FIXED_HEADER || arp[6] != 0 {
        return None;
    }
    let mac = unicast_mac(arp[8..14].first_chunk()?)?;
    let sender = Addr::from_v4(*arp[14..18].first_chunk()?);
    match arp[7] {
        ARP_REQUEST => {
            let address = Some(sender).filter(|sender| *sender != Addr::from_v4([0; 4]));
            let target = Addr::from_v4(*arp[24..28].first_chunk()?);
            Some(OnLinkControlMessage::AddressRequest {
                target,
                requester: NeighbourRequester { address, mac },
            })
        }
        ARP_REPLY => Some(OnLinkControlMessage::AddressReply { address: sender, mac }),
        _ => None,
    }
}

/// Parses an ICMPv6 message that directly follows the fixed header. Neighbour discovery uses no extension
/// headers in practice, and the XDP program does not parse them.
fn parse_icmpv6(packet: &[u8], sender: Mac) -> Option<OnLinkControlMessage> {
    let (ip, rest) = packet.split_first_chunk::<{ ipv6::HEADER_LEN }>()?;
    let message = rest.get(..usize::from(u16::from_be_bytes([ip[4], ip[5]])))?;
    if ip[0] >> 4 != 6 || ip[6] != proto::ICMPV6 {
        return None;
    }
    let (src, dst) = (Addr::from_v6(*ip[8..24].first_chunk()?), Addr::from_v6(*ip[24..40].first_chunk()?));
    let pseudo = checksum::pseudo_header_sum(src, dst, proto::ICMPV6, message.len() as u32);
    let head = message.first_chunk::<8>()?;
    if src.is_multicast()
        || head[1] != 0
        || checksum::fold_and_complement(checksum::ones_complement_sum(message) + pseudo) != 0
    {
        return None;
    }
    let address = Some(src).filter(|src| src.0 != 0);
    if head[0] == ECHO_REQUEST {
        return address.map(|source| OnLinkControlMessage::Ping { target: dst, source });
    }
    if ip[7] != ND_HOP_LIMIT {
        return None;
    }
    let parse_requester = |options| {
        let option_mac = find_mac_option(options, OPTION_SOURCE_MAC)?;
        // A sender without an IP address must not include a source link-layer address option.
        let is_valid = address.is_some() || option_mac.is_none();
        is_valid.then_some(NeighbourRequester { address, mac: option_mac.unwrap_or(sender) })
    };
    if head[0] == ROUTER_SOLICITATION {
        return Some(OnLinkControlMessage::RouterSolicitation { requester: parse_requester(&message[8..])? });
    }
    let (target, options) = message[8..].split_first_chunk::<16>()?;
    let target = Addr::from_v6(*target);
    match head[0] {
        NEIGHBOUR_SOLICITATION if address.is_some() || dst.0 >> 24 == SOLICITED_NODE_PREFIX => {
            Some(OnLinkControlMessage::AddressRequest { target, requester: parse_requester(options)? })
        }
        NEIGHBOUR_ADVERTISEMENT => {
            let mac = find_mac_option(options, OPTION_TARGET_MAC)?.unwrap_or(sender);
            Some(OnLinkControlMessage::AddressReply { address: target, mac })
        }
        _ => None,
    }
}

/// Returns the MAC address in the option of type `option_type`. Returns `None` if the options are malformed,
/// and `Some(None)` if the option is absent.
fn find_mac_option(mut options: &[u8], option_type: u8) -> Option<Option<Mac>> {
    let mut found = None;
    while let [kind, units, ..] = *options {
        let (option, rest) = options.split_at_checked(usize::from(units) * 8).filter(|_| units > 0)?;
        if kind == option_type && units == 1 {
            found = Some(unicast_mac(option[2..].first_chunk()?)?);
        }
        options = rest;
    }
    options.is_empty().then_some(found)
}

/// Returns the MAC address if it is unicast and nonzero.
fn unicast_mac(bytes: &[u8; 6]) -> Option<Mac> {
    (bytes[0] & 1 == 0 && *bytes != [0; 6]).then_some(Mac(*bytes))
}
