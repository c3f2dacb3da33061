//! Addresses, ports and tuples, which identify a flow in the packet path.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// An IPv4 or IPv6 address as one 128-bit value. IPv4 addresses are stored v4-mapped (`::ffff:a.b.c.d`, RFC
/// 4291 section 2.5.5.2). The parser rejects IPv6 packets with v4-mapped addresses, so the value determines
/// the family.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, FromBytes, IntoBytes, Immutable, KnownLayout,
)]
#[repr(transparent)]
pub struct Addr(pub u128);

const V4_MAPPED_PREFIX: u128 = 0xffff << 32;

impl Addr {
    /// Creates an address from IPv4 bytes in network order.
    #[inline]
    pub fn from_v4(bytes: [u8; 4]) -> Self {
        Addr(V4_MAPPED_PREFIX | u128::from(u32::from_be_bytes(bytes)))
    }

    /// Creates an address from IPv6 bytes in network order.
    #[inline]
    pub fn from_v6(bytes: [u8; 16]) -> Self {
        Addr(u128::from_be_bytes(bytes))
    }

    #[inline]
    pub fn is_v4(self) -> bool {
        self.0 >> 32 == 0xffff
    }

    /// Returns the bytes of an IPv4 address, or `None` for IPv6.
    #[inline]
    pub fn to_v4(self) -> Option<[u8; 4]> {
        self.is_v4().then_some((self.0 as u32).to_be_bytes())
    }

    /// Returns the IPv4 address in the last 32 bits, where a /96 NAT64 prefix has it (RFC 6052 section 2.2).
    #[inline]
    pub fn embedded_v4(self) -> Addr {
        Addr::from_v4((self.0 as u32).to_be_bytes())
    }

    /// Returns true for a multicast address of either family (RFC 5771, RFC 4291 section 2.7).
    #[inline]
    pub fn is_multicast(self) -> bool {
        self.0 >> 120 == 0xff || (self.0 >> 28) == ((V4_MAPPED_PREFIX >> 28) | 0xe)
    }

    pub fn is_ipv6_link_local(self) -> bool {
        Ipv6Addr::from(self.0).is_unicast_link_local()
    }

    /// Returns true for an address that no provider can reach (RFC 1918, RFC 4193).
    pub fn is_private(self) -> bool {
        match self.to_ip() {
            IpAddr::V4(v4) => v4.is_private(),
            IpAddr::V6(v6) => v6.is_unique_local(),
        }
    }

    /// Returns true unless the address is private, link-local, or in the providers' shared range (RFC 6598).
    pub fn is_public(self) -> bool {
        !self.is_private()
            && !self.is_ipv6_link_local()
            && !matches!(self.to_v4(), Some([100, 64..=127, ..] | [169, 254, ..]))
    }

    pub fn to_ip(self) -> IpAddr {
        match self.to_v4() {
            Some(v4) => IpAddr::V4(Ipv4Addr::from(v4)),
            None => IpAddr::V6(Ipv6Addr::from(self.0)),
        }
    }
}

impl From<IpAddr> for Addr {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(v4) => Addr::from_v4(v4.octets()),
            IpAddr::V6(v6) => Addr::from_v6(v6.octets()),
        }
    }
}

impl fmt::Display for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_ip().fmt(f)
    }
}

impl fmt::Debug for Addr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An Ethernet address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// Returns true for the broadcast address and for multicast addresses.
    pub fn is_group(self) -> bool {
        self.0[0] & 1 != 0
    }

    /// Returns the MAC address of a multicast group (RFC 1112 section 6.4, RFC 2464 section 7).
    #[inline]
    pub fn for_multicast_group(group: Addr) -> Mac {
        match group.to_v4() {
            Some([_, b, c, d]) => Mac([0x01, 0x00, 0x5e, b & 0x7f, c, d]),
            None => {
                let [a, b, c, d] = (group.0 as u32).to_be_bytes();
                Mac([0x33, 0x33, a, b, c, d])
            }
        }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl fmt::Debug for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The IP protocol numbers that Tidegate treats specially (IANA registry).
pub mod proto {
    pub const ICMP: u8 = 1;
    pub const TCP: u8 = 6;
    pub const UDP: u8 = 17;
    /// Generic routing encapsulation.
    pub const GRE: u8 = 47;
    /// IPsec encapsulating security payload.
    pub const ESP: u8 = 50;
    pub const ICMPV6: u8 = 58;
    pub const SCTP: u8 = 132;

    /// Returns the number that a protocol has after translation to IPv4.
    #[inline]
    pub fn in_ipv4(protocol: u8) -> u8 {
        if protocol == ICMPV6 { ICMP } else { protocol }
    }
}

/// ICMP and ICMPv6 queries whose replies are matched by identifier, as (protocol, request type, reply type).
pub const ICMP_QUERY_TYPES: [(u8, u8, u8); 7] = [
    (proto::ICMP, 8, 0),
    (proto::ICMP, 13, 14),
    (proto::ICMP, 15, 16),
    (proto::ICMP, 17, 18),
    (proto::ICMP, 42, 43),
    (proto::ICMPV6, 128, 129),
    (proto::ICMPV6, 160, 161),
];

/// The pseudo destination port of an echo request (see [`icmp_query_port`]).
pub const ICMP_ECHO_PSEUDO_PORT: u16 = 0xffff;

/// Returns the pseudo destination port for an ICMP query of type `kind`. Rules distinguish query types by
/// this port.
///
/// The identifier serves as the source port, so the session key includes the direction: a ping from A to B
/// and a ping from B to A are separate sessions even if they use the same identifier.
pub const fn icmp_query_port(protocol: u8, kind: u8) -> u16 {
    match (protocol, kind) {
        (proto::ICMP, 8) | (proto::ICMPV6, 128) => ICMP_ECHO_PSEUDO_PORT,
        _ => 0xff00 | kind as u16,
    }
}

/// Returns true if `port` is the pseudo destination port of a known ICMP query type.
pub fn is_icmp_query_port(protocol: u8, port: u16) -> bool {
    ICMP_QUERY_TYPES.iter().any(|(query_protocol, kind, _)| {
        *query_protocol == protocol && icmp_query_port(protocol, *kind) == port
    })
}

/// One direction of a flow, as read from a packet.
///
/// Both ports are 0 for protocols without ports. An ICMP query, such as echo or timestamp, has `src_port =
/// identifier` and `dst_port = icmp_query_port(..)`. In the reply they are swapped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Tuple {
    pub src: Addr,
    pub dst: Addr,
    pub src_port: u16,
    pub dst_port: u16,
    /// Upper-layer protocol number.
    pub protocol: u8,
}

impl Tuple {
    /// Returns the tuple of the opposite direction.
    #[inline]
    pub fn reversed(self) -> Self {
        Tuple { src: self.dst, dst: self.src, src_port: self.dst_port, dst_port: self.src_port, ..self }
    }

    /// Returns true for the tuple by which a NAT64 flow is judged: from its IPv6 client to its IPv4 server. No
    /// packet has such a tuple.
    #[inline]
    pub fn is_nat64(&self) -> bool {
        self.dst.is_v4() && !self.src.is_v4()
    }

    /// Returns the tuple in the family that the client uses. That is `received` for NAT64, and otherwise this tuple.
    #[inline]
    pub fn on_client_side<'a>(&'a self, received: &'a Tuple) -> &'a Tuple {
        if self.is_nat64() { received } else { self }
    }

    /// Converts the tuple of a packet to a NAT64 prefix into the one that is judged, before destination NAT.
    #[inline]
    pub fn with_embedded_destination(self) -> Tuple {
        Tuple { dst: self.dst.embedded_v4(), protocol: proto::in_ipv4(self.protocol), ..self }
    }

    /// Returns true if destination NAT has made this tuple from `received`. NAT64 alone is no destination NAT.
    #[inline]
    pub fn is_dnat_of(&self, received: &Tuple) -> bool {
        *self != if self.is_nat64() { received.with_embedded_destination() } else { *received }
    }

    /// Returns the direction-independent key, and true if this tuple goes from the key's low endpoint to its
    /// high endpoint.
    #[inline]
    pub fn key_and_forward_flag(self) -> (SessionKey, bool) {
        let forward = (self.src, self.src_port) <= (self.dst, self.dst_port);
        let t = if forward { self } else { self.reversed() };
        (
            SessionKey {
                low_addr: t.src,
                high_addr: t.dst,
                low_port: t.src_port,
                high_port: t.dst_port,
                protocol: t.protocol,
            },
            forward,
        )
    }
}

/// The canonical key of a session, which is the same for both directions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct SessionKey {
    /// Address of the endpoint that sorts first by (address, port).
    pub low_addr: Addr,
    /// Address of the other endpoint.
    pub high_addr: Addr,
    pub low_port: u16,
    pub high_port: u16,
    /// Upper-layer protocol number.
    pub protocol: u8,
}

impl SessionKey {
    /// Returns the tuple from the low to the high endpoint if `forward` is true, or else the reverse.
    #[inline]
    pub fn tuple(self, forward: bool) -> Tuple {
        let t = Tuple {
            src: self.low_addr,
            dst: self.high_addr,
            src_port: self.low_port,
            dst_port: self.high_port,
            protocol: self.protocol,
        };
        if forward { t } else { t.reversed() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(s: &str) -> Addr {
        s.parse::<IpAddr>().unwrap().into()
    }

    #[test]
    fn both_directions_share_one_key() {
        let t = Tuple { src: addr("10.0.0.9"), dst: addr("10.0.0.1"), src_port: 1, dst_port: 2, protocol: 6 };
        let (k1, f1) = t.key_and_forward_flag();
        let (k2, f2) = t.reversed().key_and_forward_flag();
        assert_eq!(k1, k2);
        assert_ne!(f1, f2);
        assert_eq!(k1.tuple(f1), t);
        assert_eq!(k2.tuple(f2), t.reversed());
    }

    #[test]
    fn multicast_addresses_map_to_multicast_macs() {
        for group in ["224.0.0.1", "239.255.255.255", "ff05::1"] {
            assert!(addr(group).is_multicast(), "{group}");
        }
        for host in ["223.255.255.255", "240.0.0.1", "::1", "fe80::1", "::e000:1", "2001:db8::ff"] {
            assert!(!addr(host).is_multicast(), "{host}");
        }
        // Only the low 23 bits of an IPv4 group address appear in the MAC address.
        assert_eq!(Mac::for_multicast_group(addr("239.129.2.3")).to_string(), "01:00:5e:01:02:03");
        assert_eq!(Mac::for_multicast_group(addr("ff05::1:2345")).to_string(), "33:33:00:01:23:45");
    }

    #[test]
    fn families_do_not_mix() {
        assert!(addr("1.2.3.4").is_v4());
        assert!(!addr("::1").is_v4());
        assert_eq!(addr("1.2.3.4").to_ip().to_string(), "1.2.3.4");
    }
}
