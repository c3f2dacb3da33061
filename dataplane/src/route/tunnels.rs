//! What differs from tunnel to tunnel, although all are behind one port: zone and MTU, by the addresses at their far ends.

use crate::addr::Addr;
use crate::names::ZoneId;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use prefix_trie::PrefixMap;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The tunnel that some addresses are behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TunnelEnd {
    /// The zone that they are in, if it is not that of the port.
    pub zone: Option<ZoneId>,
    /// Largest IP packet that goes into it, in bytes.
    pub mtu: u16,
}

/// By prefix; the longest counts.
#[derive(Clone, Debug, Default)]
pub(super) struct TunnelEnds {
    v4: PrefixMap<Ipv4Net, TunnelEnd>,
    v6: PrefixMap<Ipv6Net, TunnelEnd>,
    /// All that they name.
    pub(super) zones: BTreeSet<ZoneId>,
}

impl TunnelEnds {
    pub(super) fn insert(&mut self, prefix: IpNet, end: TunnelEnd) {
        self.zones.extend(end.zone);
        match prefix {
            IpNet::V4(p) => self.v4.insert(p.trunc(), end),
            IpNet::V6(p) => self.v6.insert(p.trunc(), end),
        };
    }

    pub(super) fn find(&self, host: Addr) -> Option<TunnelEnd> {
        match host.to_ip() {
            IpAddr::V4(ip) => self.v4.get_lpm(&ip.into()).map(|(_, end)| *end),
            IpAddr::V6(ip) => self.v6.get_lpm(&ip.into()).map(|(_, end)| *end),
        }
    }

    /// The zone of a host, if it has one of its own.
    pub(super) fn zone(&self, host: Addr) -> Option<ZoneId> {
        if self.zones.is_empty() { None } else { self.find(host)?.zone }
    }
}
