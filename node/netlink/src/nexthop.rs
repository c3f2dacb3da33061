//! Parses nexthop objects (`ip nexthop`), which routes refer to by id.
//!
//! A route normally includes the next hops of its object. With `net.ipv4.nexthop_compat_mode` set to 0, it has only the id.

use super::kernel_route::{KernelNextHop, NextHopObject};
use rtnetlink::packet_core::NlasIterator;
use std::net::IpAddr;

/// `struct nhmsg`: family, scope, protocol, a reserved byte, flags.
const NHMSG_HEADER_BYTES: usize = 8;
/// NLA_F_NESTED and NLA_F_NET_BYTEORDER.
const NLA_FLAGS_MASK: u16 = 0xc000;

/// Parses an object in the format of the kernel's `nh_fill_node`.
pub(super) fn parse_nexthop_object(payload: &[u8]) -> Option<(u32, NextHopObject)> {
    let (mut id, mut group, mut is_supported) = (None, None, true);
    let mut hop = KernelNextHop { ifindex: 0, gateway: None, weight: 1, dead: false, encapsulated: false };
    for attribute in NlasIterator::new(payload.get(NHMSG_HEADER_BYTES..)?) {
        let attribute = attribute.ok()?;
        let (kind, value) = (attribute.kind() & !NLA_FLAGS_MASK, attribute.value());
        match kind {
            1 => id = parse_u32(value),
            2 => group = Some(value.as_chunks().0.iter().map(parse_group_member).collect()),
            5 => hop.ifindex = parse_u32(value)?,
            6 => hop.gateway = parse_address(value),
            7 | 8 => hop.encapsulated = true,
            // NHA_BLACKHOLE, and NHA_FDB for objects in a bridge's forwarding database.
            4 | 11 => is_supported = false,
            _ => {}
        }
    }
    let object = match group {
        Some(members) => NextHopObject::Group(members),
        None if is_supported && hop.ifindex != 0 => NextHopObject::Single(hop),
        None => NextHopObject::Unsupported,
    };
    Some((id?, object))
}

/// Parses `struct nexthop_grp`: the id, the weight minus one and, since Linux 6.12, the weight's high byte.
fn parse_group_member(bytes: &[u8; 8]) -> (u32, u16) {
    let id = parse_u32(&bytes[..4]).unwrap_or(0);
    (id, u16::from_le_bytes([bytes[4], bytes[5]]).saturating_add(1))
}

pub(super) fn parse_u32(value: &[u8]) -> Option<u32> {
    value.try_into().ok().map(u32::from_ne_bytes)
}

pub(super) fn parse_address(value: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(value).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(value).map(IpAddr::from)).ok()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Encodes a netlink attribute.
    pub(crate) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = [(4 + value.len() as u16).to_ne_bytes(), kind.to_ne_bytes()].concat();
        bytes.extend(value);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn parse_attributes(attributes: &[Vec<u8>]) -> Option<(u32, NextHopObject)> {
        parse_nexthop_object(&[vec![0; NHMSG_HEADER_BYTES], attributes.concat()].concat())
    }

    #[test]
    fn nexthop_objects_are_parsed() {
        // Fails if the gateway's family is taken from the header, a weight is off by one, or a blackhole is
        // parsed as a next hop.
        let id = encode_attribute(1, &7u32.to_ne_bytes());
        let oif = encode_attribute(5, &3u32.to_ne_bytes());
        let hop_via = |gateway: &str| KernelNextHop {
            ifindex: 3,
            gateway: Some(gateway.parse().unwrap()),
            weight: 1,
            dead: false,
            encapsulated: false,
        };
        let v4 = parse_attributes(&[id.clone(), oif.clone(), encode_attribute(6, &[10, 0, 0, 9])]);
        assert_eq!(v4, Some((7, NextHopObject::Single(hop_via("10.0.0.9")))));
        let gateway: std::net::Ipv6Addr = "fd01::9".parse().unwrap();
        let v6 = parse_attributes(&[id.clone(), oif, encode_attribute(6, &gateway.octets())]);
        assert_eq!(v6, Some((7, NextHopObject::Single(hop_via("fd01::9")))));
        let members = [1u32.to_ne_bytes(), [0; 4], 2u32.to_ne_bytes(), [4, 0, 0, 0]].concat();
        let group = parse_attributes(&[id.clone(), encode_attribute(2, &members)]);
        assert_eq!(group, Some((7, NextHopObject::Group(vec![(1, 1), (2, 5)]))));
        assert_eq!(parse_attributes(&[id, encode_attribute(4, &[])]), Some((7, NextHopObject::Unsupported)));
        assert_eq!(parse_nexthop_object(&[0; 3]), None);
    }
}
