//! The compiled `[[static_nat]]`, `[[destination_nat]]` and `[[source_nat]]` rules, which determine a flow's
//! translated addresses and ports. IPv6 supports only prefix translation (see [`PrefixMap`]).

use crate::addr::{Addr, Tuple};
use crate::destination_nat::{DestinationNat, StaticNat};
use crate::intervals::{PrefixesByFamily, families};
use crate::model::PolicyFile;
use crate::names::{Names, NamesFull, ZoneId};
use crate::objects::{AddressRef, PortRange, ZoneRef};
use crate::prefix_nat::PrefixMap;
use crate::source_nat::NatAddress;
use ipnet::{IpNet, Ipv4Net};
use std::net::IpAddr;

/// The NAT rules in the form that engines use. Static NAT takes precedence over all other rules.
#[derive(Debug)]
pub struct Nat {
    statics: Box<[StaticMatch]>,
    destinations: Box<[DestinationMatch]>,
    sources: Box<[SourceMatch]>,
    pools: Box<[PoolAddresses]>,
    /// All addresses that IPv4 NAT may use as a translated source, except interface addresses, as sorted
    /// ranges.
    outside: Box<[(u128, u128)]>,
    /// All public addresses of static and destination NAT rules, as sorted ranges.
    public: Box<[(u128, u128)]>,
    /// All real addresses of static and destination NAT rules, as sorted ranges.
    servers: Box<[(u128, u128)]>,
    shares_interfaces: bool,
    /// IPv6 prefix mappings, each with the zone that sees the public prefix (`None` for any zone).
    prefixes: Box<[(Option<ZoneId>, PrefixMap)]>,
}

/// A `[[static_nat]]`, compiled.
#[derive(Debug)]
struct StaticMatch {
    /// `None` matches any zone.
    zone: Option<ZoneId>,
    outside: (u128, u128),
    inside: (u128, u128),
}

/// A `[[destination_nat]]`, compiled.
#[derive(Debug)]
struct DestinationMatch {
    /// `None` matches any zone.
    zone: Option<ZoneId>,
    /// Sorted ranges. `None` matches any source.
    source: Option<Box<[(u128, u128)]>>,
    /// Sorted ranges.
    destination: Box<[(u128, u128)]>,
    of_interfaces: bool,
    /// Empty matches any protocol.
    protocols: Box<[u8]>,
    /// Empty matches any port.
    ports: Box<[PortRange]>,
    /// The server's address. `None` exempts matching flows from translation.
    address: Option<Addr>,
    /// Offset added to the destination port, with wraparound.
    shift: u16,
}

impl DestinationMatch {
    /// Returns true if `address` is one of this rule's public addresses. `is_own` is true if it is an
    /// interface address.
    fn names(&self, address: Addr, is_own: bool) -> bool {
        is_own && self.of_interfaces || holds(&self.destination, address)
    }

    fn has_protocol(&self, protocol: u8) -> bool {
        self.protocols.is_empty() || self.protocols.contains(&protocol)
    }

    fn has_port(&self, port: u16) -> bool {
        self.ports.is_empty() || self.ports.iter().any(|ports| ports.contains(port))
    }

    /// Returns the public port that this rule maps to the given server address and port, if any.
    fn named_port(&self, address: Addr, port: u16, protocol: u8) -> Option<u16> {
        let named = port.wrapping_sub(self.shift);
        (self.address == Some(address) && self.has_protocol(protocol) && self.has_port(named))
            .then_some(named)
    }
}

/// The result of translating a flow's public destination.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RealDestination {
    /// The flow's tuple with the server's real address and port.
    pub tuple: Tuple,
    /// True if the public address and port may also be the translated source of outbound flows. This is so
    /// for a destination NAT rule that lists no ports and for a full-cone mapping, but never for static NAT.
    pub is_shared: bool,
}

/// A `[[source_nat]]` with its references resolved.
#[derive(Debug)]
struct SourceMatch {
    /// The source and destination zone. `None` matches any zone.
    zones: [Option<ZoneId>; 2],
    /// Sorted ranges. `None` matches any address.
    source: Option<Box<[(u128, u128)]>>,
    destination: Option<Box<[(u128, u128)]>>,
    address: NatAddress,
}

/// The addresses of a NAT pool, accessible by index.
#[derive(Debug)]
pub struct PoolAddresses {
    /// Sorted ranges.
    ranges: Box<[(u128, u128)]>,
    count: u32,
    full_cone: bool,
}

impl PoolAddresses {
    /// Returns the number of addresses, which is at least 1.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the address at index `number`, modulo the size of the pool.
    pub fn address(&self, number: u32) -> Addr {
        let mut left = u128::from(number % self.count.max(1));
        for (first, last) in &self.ranges {
            let width = last - first + 1;
            if left < width {
                return Addr(first + left);
            }
            left -= width;
        }
        Addr::default()
    }

    /// Returns true if the pool contains `address`.
    pub fn holds(&self, address: Addr) -> bool {
        holds(&self.ranges, address)
    }
}

impl Nat {
    /// Compiles the NAT rules of a policy. Returns `None` if there are none.
    pub(crate) fn new(file: &PolicyFile, names: &mut Names) -> Result<Option<Nat>, NamesFull> {
        let has_none =
            file.source_nat.is_empty() && file.destination_nat.is_empty() && file.static_nat.is_empty();
        if has_none && file.prefix_nat.is_empty() {
            return Ok(None);
        }
        let mut zone = |zone| match zone {
            ZoneRef::Any => Ok(None),
            zone => names.zone(file.zone_name(zone)).map(Some),
        };
        let ranges = |addresses: &[AddressRef]| {
            let prefixes: Option<Vec<_>> = addresses.iter().map(|address| file.prefixes(address)).collect();
            prefixes.map(|prefixes| v4(families(&prefixes.concat())))
        };
        let sources = file.source_nat.iter().map(|nat| {
            Ok(SourceMatch {
                zones: [zone(nat.from)?, zone(nat.to)?],
                source: ranges(&nat.source),
                destination: ranges(&nat.destination),
                address: nat.address,
            })
        });
        let sources = sources.collect::<Result<Box<[_]>, NamesFull>>()?;
        let statics = file.static_nat.iter().map(|nat| {
            Ok(StaticMatch { zone: zone(nat.zone)?, outside: range(nat.outside), inside: range(nat.inside) })
        });
        let statics = statics.collect::<Result<Box<[_]>, NamesFull>>()?;
        let destinations = file.destination_nat.iter().map(|nat| {
            let first = nat.ports.first().map_or(0, |ports| ports.first);
            Ok(DestinationMatch {
                zone: zone(nat.from)?,
                source: ranges(&nat.source),
                destination: ranges_of(&nat.destination),
                of_interfaces: nat.of_interfaces,
                protocols: nat.protocols.as_slice().into(),
                ports: nat.ports.as_slice().into(),
                address: nat.address.map(|address| Addr::from_v4(address.octets())),
                shift: nat.port.map_or(0, |port| port.wrapping_sub(first)),
            })
        });
        let destinations = destinations.collect::<Result<Box<[_]>, NamesFull>>()?;
        let pools = file.nat_pools.iter().map(|pool| {
            let ranges = ranges_of(&pool.addresses);
            PoolAddresses {
                count: ranges.iter().map(|(first, last)| (last - first + 1) as u32).sum(),
                ranges,
                full_cone: pool.full_cone,
            }
        });
        let pools: Box<[_]> = pools.collect();
        let of_statics = |side: fn(&StaticNat) -> Ipv4Net| file.static_nat.iter().map(side);
        let mut outside: Vec<Ipv4Net> = of_statics(|nat| nat.outside).collect();
        let mut shares_groups = !file.destination_nat.is_empty() || !file.static_nat.is_empty();
        for address in sources.iter().map(|nat| nat.address) {
            match address {
                NatAddress::Keep | NatAddress::Interface => {}
                NatAddress::Pool(pool) => outside.extend(&file.nat_pools[usize::from(pool)].addresses),
                NatAddress::Group => shares_groups = true,
            }
        }
        if shares_groups {
            // Hairpin NAT also uses the redundancy groups' virtual addresses, for clients that reach a server
            // by its public address from the server's own network.
            let addresses = file.groups.iter().flat_map(|group| &group.addresses);
            outside.extend(addresses.filter_map(|(_, address)| match address {
                IpAddr::V4(v4) => Some(Ipv4Net::from(*v4)),
                IpAddr::V6(_) => None,
            }));
        }
        let named = file.destination_nat.iter().flat_map(|nat: &DestinationNat| &nat.destination);
        let public: Vec<Ipv4Net> = of_statics(|nat| nat.outside).chain(named.copied()).collect();
        let forwarded = file.destination_nat.iter().filter_map(|nat| nat.address).map(Ipv4Net::from);
        let servers: Vec<Ipv4Net> = of_statics(|nat| nat.inside).chain(forwarded).collect();
        let prefixes = file.prefix_nat.iter().map(|nat| Ok((zone(nat.zone)?, nat.map)));
        let prefixes = prefixes.collect::<Result<Box<[_]>, NamesFull>>()?;
        Ok(Some(Nat {
            prefixes,
            statics,
            destinations,
            sources,
            pools,
            outside: ranges_of(&outside),
            public: ranges_of(&public),
            servers: ranges_of(&servers),
            shares_interfaces: file.shares_interfaces(),
        }))
    }

    /// Returns true if source NAT allocates ports, which must not collide with those of other nodes.
    pub fn draws_ports(&self) -> bool {
        self.sources.iter().any(|source| source.address != NatAddress::Keep)
    }

    /// Returns true if any NAT rule uses the addresses of this node's interfaces.
    #[inline]
    pub fn shares_interfaces(&self) -> bool {
        self.shares_interfaces
    }

    /// Translates the destination of a new IPv4 flow from zone `from`. Static NAT applies first, whatever the
    /// zone, and then the first matching destination NAT rule. Returns `None` if no rule matches or the rule
    /// exempts the flow. `is_own` is true if the destination is an interface address.
    pub fn destination(&self, from: ZoneId, tuple: &Tuple, is_own: bool) -> Option<RealDestination> {
        if !is_own && !holds(&self.public, tuple.dst) {
            return None;
        }
        if let Some(nat) = self.statics.iter().find(|nat| is_in(nat.outside, tuple.dst)) {
            let dst = moved(tuple.dst, nat.outside, nat.inside);
            return Some(RealDestination { tuple: Tuple { dst, ..*tuple }, is_shared: false });
        }
        let nat = self.destinations.iter().find(|nat| {
            nat.zone.is_none_or(|zone| zone == from)
                && nat.has_protocol(tuple.protocol)
                && nat.has_port(tuple.dst_port)
                && nat.names(tuple.dst, is_own)
                && nat.source.as_ref().is_none_or(|ranges| holds(ranges, tuple.src))
        })?;
        let dst_port = tuple.dst_port.wrapping_add(nat.shift);
        let tuple = Tuple { dst: nat.address?, dst_port, ..*tuple };
        Some(RealDestination { tuple, is_shared: nat.ports.is_empty() })
    }

    /// Returns true if the flow's destination is also reachable through a public address. A direct flow and a
    /// translated flow could then have the same tuple.
    pub fn is_server(&self, tuple: &Tuple) -> bool {
        self.leads_to(tuple.dst)
            && (self.statics.iter().any(|nat| is_in(nat.inside, tuple.dst))
                || self.is_forwarded_to(tuple.dst, tuple.dst_port, tuple.protocol))
    }

    /// Returns true if a destination NAT rule forwards to this server address and port.
    pub fn is_forwarded_to(&self, address: Addr, port: u16, protocol: u8) -> bool {
        self.leads_to(address)
            && self.destinations.iter().any(|nat| nat.named_port(address, port, protocol).is_some())
    }

    /// Returns the port of the public address `outside` that destination NAT forwards to the flow's source
    /// address and port. The server's own outbound flows use this port as well. `is_own` is true if `outside`
    /// is an interface address.
    pub fn named_port(&self, outside: Addr, is_own: bool, flow: &Tuple) -> Option<u16> {
        if !self.leads_to(flow.src) {
            return None;
        }
        let mut naming = self.destinations.iter().filter(|nat| nat.names(outside, is_own));
        naming.find_map(|nat| nat.named_port(flow.src, flow.src_port, flow.protocol))
    }

    /// Returns true if a destination NAT rule lists this port of a public address and forwards it to a
    /// server. Source NAT must not allocate such a port to another host. `is_own` is true if `address` is an
    /// interface address.
    pub fn is_forwarded(&self, address: Addr, port: u16, protocol: u8, is_own: bool) -> bool {
        (is_own || holds(&self.public, address))
            && self.destinations.iter().any(|nat| {
                !nat.ports.is_empty()
                    && nat.address.is_some()
                    && nat.has_port(port)
                    && nat.has_protocol(protocol)
                    && nat.names(address, is_own)
            })
    }

    /// Returns true if `address` is the real address of a static or destination NAT rule.
    #[inline]
    pub fn leads_to(&self, address: Addr) -> bool {
        holds(&self.servers, address)
    }

    /// Returns the public address that static NAT gives `host` in zone `to`.
    pub fn own_address(&self, to: ZoneId, host: Addr) -> Option<Addr> {
        let is_its = |nat: &&StaticMatch| nat.zone.is_none_or(|zone| zone == to) && is_in(nat.inside, host);
        self.statics.iter().find(is_its).map(|nat| moved(host, nat.inside, nat.outside))
    }

    /// Returns true if `address` is a public address of a static NAT rule, and thus belongs to a single host.
    pub fn is_own_address(&self, address: Addr) -> bool {
        self.statics.iter().any(|nat| is_in(nat.outside, address))
    }

    /// Returns the source translation for a new flow, from the first matching rule. Returns `Keep` if no rule
    /// matches.
    pub fn source(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> NatAddress {
        let is = |zone: Option<ZoneId>, other| zone.is_none_or(|zone| zone == other);
        let has =
            |ranges: &Option<Box<[_]>>, address| ranges.as_ref().is_none_or(|ranges| holds(ranges, address));
        let matching = self.sources.iter().find(|nat| {
            is(nat.zones[0], from)
                && is(nat.zones[1], to)
                && has(&nat.source, tuple.src)
                && has(&nat.destination, tuple.dst)
        });
        matching.map_or(NatAddress::Keep, |nat| nat.address)
    }

    /// Returns the pool with this index.
    pub fn pool(&self, pool: u16) -> Option<&PoolAddresses> {
        self.pools.get(usize::from(pool))
    }

    /// Returns true if any pool contains `address`.
    pub fn is_of_pool(&self, address: Addr) -> bool {
        self.pools.iter().any(|pool| pool.holds(address))
    }

    /// Returns true if `address` is in a full-cone pool, so that any remote host may send to its mapped
    /// ports.
    pub fn is_full_cone(&self, address: Addr) -> bool {
        self.pools.iter().any(|pool| pool.full_cone && pool.holds(address))
    }

    /// Returns true if there is a full-cone pool.
    pub fn has_full_cone(&self) -> bool {
        self.pools.iter().any(|pool| pool.full_cone)
    }

    /// Returns true if there is any IPv6 prefix translation.
    #[inline]
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }

    /// Translates an internal IPv6 address to the public address that zone `to` sees.
    pub fn outward(&self, to: ZoneId, address: Addr) -> Option<Addr> {
        let mut its = self.prefixes.iter().filter(|(zone, _)| zone.is_none_or(|zone| zone == to));
        its.find_map(|(_, map)| map.outward(address))
    }

    /// Like `outward`, but ignores the zone. This is for hairpin traffic, where an internal host has
    /// addressed another by its public address.
    pub fn outward_anywhere(&self, address: Addr) -> Option<Addr> {
        self.prefixes.iter().find_map(|(_, map)| map.outward(address))
    }

    /// Translates a public IPv6 address to its internal address.
    pub fn inward(&self, address: Addr) -> Option<Addr> {
        self.prefixes.iter().find_map(|(_, map)| map.inward(address))
    }

    /// Returns true if IPv4 NAT may use `address` as a translated source. This does not cover interface
    /// addresses, which the caller must check if `shares_interfaces` is true.
    #[inline]
    pub fn gives_out(&self, address: Addr) -> bool {
        holds(&self.outside, address)
    }
}

fn v4(families: PrefixesByFamily) -> Box<[(u128, u128)]> {
    let [v4, _] = families;
    v4.into()
}

fn ranges_of(prefixes: &[Ipv4Net]) -> Box<[(u128, u128)]> {
    v4(families(&prefixes.iter().copied().map(IpNet::from).collect::<Vec<_>>()))
}

fn range(prefix: Ipv4Net) -> (u128, u128) {
    (Addr::from_v4(prefix.network().octets()).0, Addr::from_v4(prefix.broadcast().octets()).0)
}

#[inline]
fn is_in((first, last): (u128, u128), address: Addr) -> bool {
    (first..=last).contains(&address.0)
}

/// Maps an address to the same offset in another range.
fn moved(address: Addr, (from, _): (u128, u128), (to, _): (u128, u128)) -> Addr {
    Addr(address.0 - from + to)
}

/// Returns true if one of the sorted `ranges` contains `address`.
#[inline]
fn holds(ranges: &[(u128, u128)], address: Addr) -> bool {
    let behind = ranges.partition_point(|(first, _)| *first <= address.0);
    behind.checked_sub(1).is_some_and(|at| address.0 <= ranges[at].1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    // Fails if a pool skips one of its addresses, or returns an address that it does not contain.
    #[test]
    fn a_pool_has_each_of_its_addresses_once() {
        let prefixes = ["192.0.2.10/31", "192.0.2.20/32"].map(|text| text.parse().unwrap());
        let ranges = v4(families(&prefixes));
        let pool = PoolAddresses { count: 3, ranges, full_cone: false };
        let given: Vec<Addr> = (2..6).map(|number| pool.address(number)).collect();
        assert_eq!(given, ["192.0.2.20", "192.0.2.10", "192.0.2.11", "192.0.2.20"].map(ip));
        let inside = ["192.0.2.9", "192.0.2.10", "192.0.2.11", "192.0.2.12", "192.0.2.20"];
        assert_eq!(inside.map(|text| holds(&pool.ranges, ip(text))), [false, true, true, false, true]);
    }
}
