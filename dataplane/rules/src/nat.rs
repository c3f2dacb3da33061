//! The compiled `[[static_nat]]`, `[[destination_nat]]` and `[[source_nat]]` rules, which determine a flow's
//! translated addresses and ports. For IPv6, see [`NatPrefixMapping`] and [`Nat64Rules`].

use crate::addr::{Addr, Tuple};
use crate::destination_nat::{DestinationNat, StaticNat};
use crate::intervals::{RangesByFamily, ranges_by_family};
use crate::model::PolicyFile;
use crate::names::{IdsExhausted, NameRegistry, ZoneId};
use crate::nat64::Nat64Rules;
use crate::objects::{AddressRef, PortRange, ZoneRef};
use crate::prefix_nat::NatPrefixMapping;
use crate::source_nat::SourceNatAddress;
use ipnet::{IpNet, Ipv4Net};
use std::net::IpAddr;

/// The NAT rules in the form that engines use. Static NAT takes precedence over all other rules.
#[derive(Debug)]
pub struct NatRules {
    static_rules: Box<[StaticNatRule]>,
    destination_rules: Box<[DestinationNatRule]>,
    source_rules: Box<[SourceNatRule]>,
    nat64: Nat64Rules,
    pools: Box<[PoolAddresses]>,
    /// All addresses that IPv4 NAT may use as a translated source, except interface addresses, as sorted
    /// ranges.
    snat_addresses: Box<[(u128, u128)]>,
    /// All public addresses of static and destination NAT rules, as sorted ranges.
    public_addresses: Box<[(u128, u128)]>,
    /// All real addresses of static and destination NAT rules, as sorted ranges.
    real_server_addresses: Box<[(u128, u128)]>,
    uses_interface_addresses: bool,
    virtual_services: std::sync::Arc<crate::VirtualServices>,
    /// IPv6 prefix mappings, each with the zone that sees the public prefix (`None` for any zone).
    prefix_maps: Box<[(Option<ZoneId>, NatPrefixMapping)]>,
}

/// A `[[static_nat]]`, compiled.
#[derive(Debug)]
struct StaticNatRule {
    /// `None` matches any zone.
    zone: Option<ZoneId>,
    public_range: PrefixRange,
    private_range: PrefixRange,
}

/// A `[[destination_nat]]`, compiled.
#[derive(Debug)]
struct DestinationNatRule {
    /// `None` matches any zone.
    zone: Option<ZoneId>,
    /// Sorted ranges. `None` matches any source.
    source_ranges: Option<Box<[(u128, u128)]>>,
    /// Sorted ranges.
    destination_ranges: Box<[(u128, u128)]>,
    matches_interface_addresses: bool,
    /// Empty matches any protocol.
    protocols: Box<[u8]>,
    /// Empty matches any port.
    ports: Box<[PortRange]>,
    /// The server's address. `None` exempts matching flows from translation.
    server_address: Option<Addr>,
    /// Offset added to the destination port, with wraparound.
    dst_port_offset: u16,
}

impl DestinationNatRule {
    /// Returns true if `address` is one of this rule's public addresses. `is_interface_address` is true if it
    /// is an interface address.
    fn matches_public_address(&self, address: Addr, is_interface_address: bool) -> bool {
        is_interface_address && self.matches_interface_addresses
            || ranges_contain(&self.destination_ranges, address)
    }

    fn has_protocol(&self, protocol: u8) -> bool {
        self.protocols.is_empty() || self.protocols.contains(&protocol)
    }

    fn matches_port(&self, port: u16) -> bool {
        self.ports.is_empty() || self.ports.iter().any(|ports| ports.contains(port))
    }

    /// Returns the public port that this rule maps to the given server address and port, if any.
    fn public_port_for_server(&self, address: Addr, port: u16, protocol: u8) -> Option<u16> {
        let public_port = port.wrapping_sub(self.dst_port_offset);
        (self.server_address == Some(address)
            && self.has_protocol(protocol)
            && self.matches_port(public_port))
        .then_some(public_port)
    }
}

/// The result of translating a flow's public destination.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TranslatedDestination {
    /// The flow's tuple with the server's real address and port.
    pub tuple: Tuple,
    /// True if the public address and port may also be the translated source of outbound flows. This is so
    /// for a destination NAT rule that lists no ports and for a full-cone mapping, but never for static NAT.
    pub may_be_snat_endpoint: bool,
}

/// A `[[source_nat]]` with its references resolved.
#[derive(Debug)]
struct SourceNatRule {
    /// The source and destination zone. `None` matches any zone.
    from_and_to_zones: [Option<ZoneId>; 2],
    /// Sorted ranges. `None` matches any address.
    source_ranges: Option<Box<[(u128, u128)]>>,
    destination_ranges: Option<Box<[(u128, u128)]>>,
    address: SourceNatAddress,
}

/// The addresses of a NAT pool, accessible by index.
#[derive(Debug)]
pub struct PoolAddresses {
    /// Sorted ranges.
    ranges: Box<[(u128, u128)]>,
    address_count: u32,
    full_cone: bool,
}

impl PoolAddresses {
    /// Returns the number of addresses, which is at least 1.
    pub fn address_count(&self) -> u32 {
        self.address_count
    }

    /// Returns the address at index `index`, modulo the size of the pool.
    pub fn address(&self, index: u32) -> Addr {
        let mut remaining = u128::from(index % self.address_count.max(1));
        for (first, last) in &self.ranges {
            let width = last - first + 1;
            if remaining < width {
                return Addr(first + remaining);
            }
            remaining -= width;
        }
        Addr::default()
    }

    pub fn contains(&self, address: Addr) -> bool {
        ranges_contain(&self.ranges, address)
    }
}

impl NatRules {
    /// Compiles the NAT rules of a policy. Returns `None` if there are none.
    pub(crate) fn new(file: &PolicyFile, names: &mut NameRegistry) -> Result<Option<NatRules>, IdsExhausted> {
        let has_no_ipv4_rules =
            file.source_nat.is_empty() && file.destination_nat.is_empty() && file.static_nat.is_empty();
        if has_no_ipv4_rules && file.prefix_nat.is_empty() && file.nat64.is_empty() {
            return Ok(None);
        }
        let mut zone = |zone| match zone {
            ZoneRef::Any => Ok(None),
            zone => names.intern_zone(file.zone_name(zone)).map(Some),
        };
        let ranges = |addresses: &[AddressRef]| {
            let prefixes: Option<Vec<_>> =
                addresses.iter().map(|address| file.address_prefixes(address)).collect();
            prefixes.map(|prefixes| ipv4_ranges(ranges_by_family(&prefixes.concat())))
        };
        let source_rules = file.source_nat.iter().map(|nat| {
            Ok(SourceNatRule {
                from_and_to_zones: [zone(nat.from)?, zone(nat.to)?],
                source_ranges: ranges(&nat.source),
                destination_ranges: ranges(&nat.destination),
                address: nat.address,
            })
        });
        let source_rules = source_rules.collect::<Result<Box<[_]>, IdsExhausted>>()?;
        let static_rules = file.static_nat.iter().map(|nat| {
            Ok(StaticNatRule {
                zone: zone(nat.zone)?,
                public_range: PrefixRange::new(nat.public_prefix),
                private_range: PrefixRange::new(nat.internal_prefix),
            })
        });
        let static_rules = static_rules.collect::<Result<Box<[_]>, IdsExhausted>>()?;
        let destination_rules = file.destination_nat.iter().map(|nat| {
            let first = nat.destination_ports.first().map_or(0, |ports| ports.first);
            Ok(DestinationNatRule {
                zone: zone(nat.from)?,
                source_ranges: ranges(&nat.source_addresses),
                destination_ranges: prefixes_to_ranges(&nat.destination_addresses),
                matches_interface_addresses: nat.matches_interface_addresses,
                protocols: nat.protocols.as_slice().into(),
                ports: nat.destination_ports.as_slice().into(),
                server_address: nat.address.map(|address| Addr::from_v4(address.octets())),
                dst_port_offset: nat.translated_port.map_or(0, |port| port.wrapping_sub(first)),
            })
        });
        let destination_rules = destination_rules.collect::<Result<Box<[_]>, IdsExhausted>>()?;
        let pools = file.nat_pools.iter().map(|pool| {
            let ranges = prefixes_to_ranges(&pool.addresses);
            PoolAddresses {
                address_count: ranges.iter().map(|(first, last)| (last - first + 1) as u32).sum(),
                ranges,
                full_cone: pool.full_cone,
            }
        });
        let pools: Box<[_]> = pools.collect();
        let static_prefixes = |side: fn(&StaticNat) -> Ipv4Net| file.static_nat.iter().map(side);
        let mut snat_addresses: Vec<Ipv4Net> = static_prefixes(|nat| nat.public_prefix).collect();
        let mut uses_virtual_addresses = !file.destination_nat.is_empty() || !file.static_nat.is_empty();
        for (_, nat) in file.source_translations() {
            match nat.address {
                SourceNatAddress::Keep | SourceNatAddress::Interface => {}
                SourceNatAddress::Pool(pool) => {
                    snat_addresses.extend(&file.nat_pools[usize::from(pool)].addresses)
                }
                SourceNatAddress::Group => uses_virtual_addresses = true,
            }
        }
        if uses_virtual_addresses {
            // Hairpin NAT also uses the redundancy groups' virtual addresses, for clients that reach a server
            // by its public address from the server's own network.
            let addresses = file.groups.iter().flat_map(|group| &group.virtual_addresses);
            snat_addresses.extend(addresses.filter_map(|(_, address)| match address {
                IpAddr::V4(v4) => Some(Ipv4Net::from(*v4)),
                IpAddr::V6(_) => None,
            }));
        }
        let dnat_public =
            file.destination_nat.iter().flat_map(|nat: &DestinationNat| &nat.destination_addresses);
        let public: Vec<Ipv4Net> =
            static_prefixes(|nat| nat.public_prefix).chain(dnat_public.copied()).collect();
        let forwarded = file.destination_nat.iter().filter_map(|nat| nat.address).map(Ipv4Net::from);
        let server_addresses: Vec<Ipv4Net> =
            static_prefixes(|nat| nat.internal_prefix).chain(forwarded).collect();
        let prefix_maps = file.prefix_nat.iter().map(|nat| Ok((zone(nat.zone)?, nat.prefix_map)));
        let prefix_maps = prefix_maps.collect::<Result<Box<[_]>, IdsExhausted>>()?;
        Ok(Some(NatRules {
            prefix_maps,
            static_rules,
            destination_rules,
            source_rules,
            nat64: Nat64Rules::new(file, names)?,
            pools,
            snat_addresses: prefixes_to_ranges(&snat_addresses),
            public_addresses: prefixes_to_ranges(&public),
            virtual_services: file.virtual_services.clone(),
            real_server_addresses: prefixes_to_ranges(&server_addresses),
            uses_interface_addresses: file.nat_uses_interface_addresses(),
        }))
    }

    /// Returns true if source NAT allocates ports, which must not collide with those of other nodes.
    pub fn allocates_ports(&self) -> bool {
        self.source_rules.iter().any(|source| source.address != SourceNatAddress::Keep)
            || !self.nat64.is_empty()
    }

    #[inline]
    pub fn nat64(&self) -> &Nat64Rules {
        &self.nat64
    }

    /// Returns true if any NAT rule uses the addresses of this node's interfaces.
    #[inline]
    pub fn uses_interface_addresses(&self) -> bool {
        self.uses_interface_addresses
    }

    /// Returns true if NAT may need packets that arrive from `zone` for one of the node's own addresses: replies to
    /// source NAT, and flows that are translated on arrival, whose hairpin replies arrive there too. An unknown
    /// zone may turn out to be any zone.
    pub fn shares_local_addresses_in(&self, zone: Option<ZoneId>) -> bool {
        let matches = |other: Option<ZoneId>| zone.is_none() || other.is_none() || other == zone;
        self.uses_interface_addresses
            && (self
                .source_rules
                .iter()
                .any(|nat| nat.address != SourceNatAddress::Keep && matches(nat.from_and_to_zones[1]))
                || self.nat64.destination_zones().any(matches)
                || self.destination_rules.iter().any(|nat| matches(nat.zone))
                || !self.static_rules.is_empty()
                || self.pools.iter().any(|pool| pool.full_cone))
    }

    /// Translates the destination of a new IPv4 flow from zone `from`. Static NAT applies first, whatever the
    /// zone, and then the first matching destination NAT rule. Returns `None` if no rule matches, the rule
    /// exempts the flow, or the flow is for a virtual service. `is_interface_address` is true if the destination
    /// is an interface address.
    pub fn translate_destination(
        &self,
        from: ZoneId,
        tuple: &Tuple,
        is_interface_address: bool,
    ) -> Option<TranslatedDestination> {
        if !is_interface_address && !ranges_contain(&self.public_addresses, tuple.dst) {
            return None;
        }
        if let Some(nat) = self.static_rules.iter().find(|nat| nat.public_range.contains(tuple.dst)) {
            let dst = nat.public_range.map_to(nat.private_range, tuple.dst);
            return Some(TranslatedDestination {
                tuple: Tuple { dst, ..*tuple },
                may_be_snat_endpoint: false,
            });
        }
        let nat = self.destination_rules.iter().find(|nat| {
            nat.zone.is_none_or(|zone| zone == from)
                && nat.has_protocol(tuple.protocol)
                && nat.matches_port(tuple.dst_port)
                && nat.matches_public_address(tuple.dst, is_interface_address)
                && nat.source_ranges.as_ref().is_none_or(|ranges| ranges_contain(ranges, tuple.src))
        })?;
        if self.virtual_services.contains_key(&crate::ServiceEndpoint::destination_of(tuple)) {
            return None;
        }
        let dst_port = tuple.dst_port.wrapping_add(nat.dst_port_offset);
        let tuple = Tuple { dst: nat.server_address?, dst_port, ..*tuple };
        Some(TranslatedDestination { tuple, may_be_snat_endpoint: nat.ports.is_empty() })
    }

    /// Returns true if the flow's destination is also reachable through a public address. A direct flow and a
    /// translated flow could then have the same tuple.
    pub fn targets_published_server(&self, tuple: &Tuple) -> bool {
        self.is_real_server_address(tuple.dst)
            && (self.static_rules.iter().any(|nat| nat.private_range.contains(tuple.dst))
                || self.is_dnat_target(tuple.dst, tuple.dst_port, tuple.protocol))
    }

    /// Returns true if a destination NAT rule forwards to this server address and port.
    pub fn is_dnat_target(&self, address: Addr, port: u16, protocol: u8) -> bool {
        self.is_real_server_address(address)
            && self
                .destination_rules
                .iter()
                .any(|nat| nat.public_port_for_server(address, port, protocol).is_some())
    }

    /// Returns the port of the public address `public` that destination NAT forwards to the flow's source
    /// address and port. The server's own outbound flows use this port as well. `is_interface_address` is
    /// true if `public` is an interface address.
    pub fn public_port_for_server(
        &self,
        public: Addr,
        is_interface_address: bool,
        flow: &Tuple,
    ) -> Option<u16> {
        if !self.is_real_server_address(flow.src) {
            return None;
        }
        let mut matching = self
            .destination_rules
            .iter()
            .filter(|nat| nat.matches_public_address(public, is_interface_address));
        matching.find_map(|nat| nat.public_port_for_server(flow.src, flow.src_port, flow.protocol))
    }

    /// Returns true if a virtual service would receive the replies to a translated flow.
    #[inline]
    pub fn collides_with_virtual_service(&self, translated: &Tuple) -> bool {
        !self.virtual_services.is_empty()
            && self
                .virtual_services
                .contains_key(&crate::ServiceEndpoint::destination_of(&translated.reversed()))
    }

    /// Returns true if a destination NAT rule lists this port of a public address and forwards it to a
    /// server. Source NAT must not allocate such a port to another host. `is_interface_address` is true if
    /// `address` is an interface address.
    pub fn is_forwarded_port(
        &self,
        address: Addr,
        port: u16,
        protocol: u8,
        is_interface_address: bool,
    ) -> bool {
        (is_interface_address || ranges_contain(&self.public_addresses, address))
            && self.destination_rules.iter().any(|nat| {
                !nat.ports.is_empty()
                    && nat.server_address.is_some()
                    && nat.matches_port(port)
                    && nat.has_protocol(protocol)
                    && nat.matches_public_address(address, is_interface_address)
            })
    }

    /// Returns true if `address` is the real address of a static or destination NAT rule.
    #[inline]
    pub fn is_real_server_address(&self, address: Addr) -> bool {
        ranges_contain(&self.real_server_addresses, address)
    }

    /// Returns the public address that static NAT gives `host` in zone `to`.
    pub fn static_public_address(&self, to: ZoneId, host: Addr) -> Option<Addr> {
        let matches_host =
            |nat: &&StaticNatRule| nat.zone.is_none_or(|zone| zone == to) && nat.private_range.contains(host);
        self.static_rules
            .iter()
            .find(matches_host)
            .map(|nat| nat.private_range.map_to(nat.public_range, host))
    }

    /// Returns true if `address` is a public address of a static NAT rule, and thus belongs to a single host.
    pub fn is_static_public_address(&self, address: Addr) -> bool {
        self.static_rules.iter().any(|nat| nat.public_range.contains(address))
    }

    /// Returns the source translation for a new flow, from the first matching rule. Returns `Keep` if no rule
    /// matches.
    pub fn source_nat_address(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> SourceNatAddress {
        let zone_matches = |zone: Option<ZoneId>, other| zone.is_none_or(|zone| zone == other);
        let address_matches = |ranges: &Option<Box<[_]>>, address| {
            ranges.as_ref().is_none_or(|ranges| ranges_contain(ranges, address))
        };
        let matching = self.source_rules.iter().find(|nat| {
            zone_matches(nat.from_and_to_zones[0], from)
                && zone_matches(nat.from_and_to_zones[1], to)
                && address_matches(&nat.source_ranges, tuple.src)
                && address_matches(&nat.destination_ranges, tuple.dst)
        });
        matching.map_or(SourceNatAddress::Keep, |nat| nat.address)
    }

    /// Returns the pool with this index.
    pub fn pool(&self, pool: u16) -> Option<&PoolAddresses> {
        self.pools.get(usize::from(pool))
    }

    /// Returns true if any pool contains `address`.
    pub fn is_pool_address(&self, address: Addr) -> bool {
        self.pools.iter().any(|pool| pool.contains(address))
    }

    /// Returns true if `address` is in a full-cone pool, so that any remote host may send to its mapped
    /// ports.
    pub fn is_full_cone(&self, address: Addr) -> bool {
        self.pools.iter().any(|pool| pool.full_cone && pool.contains(address))
    }

    /// Returns true if there is a full-cone pool.
    pub fn has_full_cone(&self) -> bool {
        self.pools.iter().any(|pool| pool.full_cone)
    }

    /// Returns true if there is any IPv6 prefix translation.
    #[inline]
    pub fn has_prefix_nat(&self) -> bool {
        !self.prefix_maps.is_empty()
    }

    /// Translates an internal IPv6 address to the public address that zone `to` sees.
    pub fn prefix_nat_to_public(&self, to: ZoneId, address: Addr) -> Option<Addr> {
        let mut zone_maps = self.prefix_maps.iter().filter(|(zone, _)| zone.is_none_or(|zone| zone == to));
        zone_maps.find_map(|(_, map)| map.to_public(address))
    }

    /// Like `prefix_nat_to_public`, but ignores the zone. This is for hairpin traffic, where an internal host has
    /// addressed another by its public address.
    pub fn prefix_nat_to_public_zoneless(&self, address: Addr) -> Option<Addr> {
        self.prefix_maps.iter().find_map(|(_, map)| map.to_public(address))
    }

    /// Returns the IPv6 prefix mappings of all zones.
    pub fn prefix_mappings(&self) -> impl Iterator<Item = &NatPrefixMapping> {
        self.prefix_maps.iter().map(|(_, map)| map)
    }

    /// Translates a public IPv6 address to its internal address.
    pub fn prefix_nat_to_private(&self, address: Addr) -> Option<Addr> {
        self.prefix_maps.iter().find_map(|(_, map)| map.to_private(address))
    }

    /// Returns true if IPv4 NAT may use `address` as a translated source. This does not cover interface
    /// addresses, which the caller must check if `uses_interface_addresses` is true.
    #[inline]
    pub fn is_snat_address(&self, address: Addr) -> bool {
        ranges_contain(&self.snat_addresses, address)
    }
}

fn ipv4_ranges(families: RangesByFamily) -> Box<[(u128, u128)]> {
    let [v4, _] = families;
    v4.into()
}

fn prefixes_to_ranges(prefixes: &[Ipv4Net]) -> Box<[(u128, u128)]> {
    ipv4_ranges(ranges_by_family(&prefixes.iter().copied().map(IpNet::from).collect::<Vec<_>>()))
}

/// The first and last address of an IPv4 prefix, as [`Addr`] values.
#[derive(Clone, Copy, Debug)]
struct PrefixRange {
    first_address: u128,
    last_address: u128,
}

impl PrefixRange {
    fn new(prefix: Ipv4Net) -> PrefixRange {
        PrefixRange {
            first_address: Addr::from_v4(prefix.network().octets()).0,
            last_address: Addr::from_v4(prefix.broadcast().octets()).0,
        }
    }

    #[inline]
    fn contains(self, address: Addr) -> bool {
        (self.first_address..=self.last_address).contains(&address.0)
    }

    /// Maps an address of this range to the same offset in the range `to`.
    fn map_to(self, to: PrefixRange, address: Addr) -> Addr {
        Addr(address.0 - self.first_address + to.first_address)
    }
}

/// Returns true if one of the sorted `ranges` contains `address`.
#[inline]
fn ranges_contain(ranges: &[(u128, u128)], address: Addr) -> bool {
    let after = ranges.partition_point(|(first, _)| *first <= address.0);
    after.checked_sub(1).is_some_and(|at| address.0 <= ranges[at].1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    // Fails if a pool skips one of its addresses, or returns an address that it does not contain.
    #[test]
    fn pool_yields_each_address_once() {
        let prefixes = ["192.0.2.10/31", "192.0.2.20/32"].map(|text| text.parse().unwrap());
        let ranges = ipv4_ranges(ranges_by_family(&prefixes));
        let pool = PoolAddresses { address_count: 3, ranges, full_cone: false };
        let addresses: Vec<Addr> = (2..6).map(|index| pool.address(index)).collect();
        assert_eq!(addresses, ["192.0.2.20", "192.0.2.10", "192.0.2.11", "192.0.2.20"].map(ip));
        let candidates = ["192.0.2.9", "192.0.2.10", "192.0.2.11", "192.0.2.12", "192.0.2.20"];
        assert_eq!(
            candidates.map(|text| ranges_contain(&pool.ranges, ip(text))),
            [false, true, true, false, true]
        );
    }
}
