//! Chooses among an interface's addresses as Linux does, for source NAT and for ICMP errors.

use super::table::{NextHop, Route, RouteDetails, RouteMatch};
use super::{PortId, PortInfo, RouteKey, RouteSnapshot};
use crate::addr::Addr;
use ipnet::IpNet;
use std::net::IpAddr;

impl RouteSnapshot {
    /// Returns the address of the interface `port` for a packet that leaves through `next_hop`. In order of
    /// preference, this is the route's `src`, the first address in the next hop's subnet, for IPv6 the address
    /// with the longest prefix in common with the destination, and the interface's first address.
    pub fn interface_address_towards(&self, key: &RouteKey, port: PortId, next_hop: Addr) -> Option<Addr> {
        let info: &PortInfo = self.port(port)?;
        let is_v4: bool = key.dst.is_v4();
        let default: Option<Addr> = if is_v4 { info.icmp_source_v4 } else { info.icmp_source_v6 };
        let subnets = self.subnets(port).iter().filter(|subnet| subnet.addr().is_ipv4() == is_v4);
        let addresses = subnets.clone().map(|subnet| Addr::from(subnet.addr()));
        if addresses.clone().all(|address| Some(address) == default) {
            return default;
        }
        let next_hop_ip: IpAddr = next_hop.to_ip();
        let in_next_hop_subnet = || {
            subnets.clone().find(|subnet| subnet.contains(&next_hop_ip)).map(|subnet| subnet.addr().into())
        };
        // The smaller the exclusive OR, the longer the common prefix (RFC 6724 section 5, rule 8).
        let nearest = || {
            addresses
                .filter(|_| !is_v4)
                .min_by_key(|address| u128::BITS - (address.0 ^ key.dst.0).leading_zeros())
        };
        self.preferred_source(key, port, next_hop)
            .filter(|source| self.has_interface_address(port, *source))
            .or_else(in_next_hop_subnet)
            .or_else(nearest)
            .or(default)
    }

    /// Returns true if `address` is one of the node's own addresses on the interface `port`.
    #[inline]
    pub fn has_interface_address(&self, port: PortId, address: Addr) -> bool {
        self.port(port).is_some_and(|info| info.icmp_source_v4 == Some(address))
            || self.subnets(port).iter().any(|subnet| Addr::from(subnet.addr()) == address)
    }

    /// Returns true if one of the subnets of the interface `port` contains both addresses.
    pub fn shares_subnet(&self, port: PortId, first: Addr, second: Addr) -> bool {
        self.subnets(port)
            .iter()
            .any(|subnet| subnet.contains(&first.to_ip()) && subnet.contains(&second.to_ip()))
    }

    pub fn has_ipv4_address(&self, port: PortId) -> bool {
        self.subnets(port).iter().any(|subnet| subnet.addr().is_ipv4())
    }

    fn subnets(&self, port: PortId) -> &[IpNet] {
        self.source_addresses_by_port.get(usize::from(port.0)).map_or(&[], Vec::as_slice)
    }

    /// Returns the `src` of the route that leads to `key.dst` through the given next hop.
    fn preferred_source(&self, key: &RouteKey, port: PortId, next_hop: Addr) -> Option<Addr> {
        let matched: RouteMatch<'_> = self.match_route(key)?;
        let details: &RouteDetails = matched.details?;
        let is_taken = |hop: &NextHop| hop.port == Some(port) && hop.gateway.unwrap_or(key.dst) == next_hop;
        match matched.route {
            Route::Via(hops) if hops.iter().any(is_taken) => details.preferred_source,
            _ => details.backups.iter().find(|backup| is_taken(&backup.hop))?.preferred_source,
        }
    }
}
