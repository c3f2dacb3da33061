//! The packet fields that a route lookup depends on, and the selector for those of the transport layer.

use super::PortId;
use crate::addr::{Addr, Tuple, proto};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteKey {
    /// In the request of a NAT64 flow, this is the IPv6 client, which no IPv4 rule selects by its source.
    pub src: Addr,
    pub dst: Addr,
    pub protocol: u8,
    /// The source and the destination port.
    pub ports: [u16; 2],
    /// The ingress interface, if known.
    pub ingress_port: Option<PortId>,
}

impl RouteKey {
    #[inline]
    pub fn new(tuple: &Tuple, ingress_port: Option<PortId>) -> RouteKey {
        let Tuple { src, dst, src_port, dst_port, protocol } = *tuple;
        RouteKey { src, dst, protocol, ports: [src_port, dst_port], ingress_port }
    }

    /// Returns the key for the replies to a flow that arrives with the tuple `received`, and whose hosts have the
    /// addresses in `real`. The replies of a NAT64 flow are routed as IPv6 packets.
    #[inline]
    pub fn of_reply(received: &Tuple, real: &Tuple, ingress_port: Option<PortId>) -> RouteKey {
        RouteKey::new(&real.on_client_side(received).reversed(), ingress_port)
    }

    /// Returns the key for traffic that no rule selects by protocol or port.
    pub fn between(src: Addr, dst: Addr, ingress_port: Option<PortId>) -> RouteKey {
        RouteKey { src, dst, protocol: 0, ports: [0; 2], ingress_port }
    }
}

/// The `ipproto`, `sport` and `dport` of a routing rule. The default matches every packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct TransportSelector {
    pub protocol: Option<u8>,
    /// The source and the destination port.
    pub ports: [PortSelector; 2],
}

/// Matches a port whose bits in `mask` give a number from `first` to `last`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PortSelector {
    pub first: u16,
    pub last: u16,
    pub mask: u16,
}

impl TransportSelector {
    pub(super) fn matches(&self, key: &RouteKey) -> bool {
        // The tuple of an ICMP query has pseudo ports.
        let ports =
            if matches!(key.protocol, proto::TCP | proto::UDP | proto::SCTP) { key.ports } else { [0; 2] };
        self.protocol.is_none_or(|protocol| protocol == key.protocol)
            && self.ports.iter().zip(ports).all(|(it, port)| (it.first..=it.last).contains(&(port & it.mask)))
    }

    /// Returns `key` with a protocol and ports that match.
    pub(super) fn example(&self, key: RouteKey) -> RouteKey {
        RouteKey {
            protocol: self.protocol.unwrap_or(proto::TCP),
            ports: self.ports.map(|it| it.first),
            ..key
        }
    }
}
