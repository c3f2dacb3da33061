//! The interfaces, neighbours and routes of the site.

use super::*;
use crate::route::{BackupHop, RouteDetails, TableId};
use ipnet::IpNet;
use strum::VariantArray;

const LAN: PortId = IN;
pub(super) const WAN1: PortId = OUT;
pub(super) const WAN2: PortId = PortId(2);

/// The name and addresses of each interface. The first addresses of `WAN1` are not those for the Internet.
const INTERFACES: [(PortId, &str, &[&str]); 3] = [
    (LAN, "lan", &["10.2.0.1/24", "fd81:2::1/64"]),
    (WAN1, "wan1", &["192.168.100.2/24", "192.0.2.2/24", "100.64.0.2/24", "fd99::2/64", "2001:db8:a::2/64"]),
    (WAN2, "wan2", &["198.51.100.2/24", "2001:db8:b::2/64"]),
];

/// A second host on the LAN.
pub(super) const OTHER_HOST_V6: &str = "fd81:2::11";

/// Selects whether `WAN2` shares the zone `outside` with `WAN1`, or has the zone `backup`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ZoneLayout {
    OneZone,
    TwoZones,
}

/// A directly connected host or router. Tests identify the next hop of a frame by its MAC address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub(super) enum Neighbour {
    /// Any host on the LAN.
    Lan,
    /// A router on `WAN1`.
    ProviderA,
    /// A second router in the subnet of `ProviderA`.
    ProviderASpare,
    /// The router on `WAN2`.
    ProviderB,
    /// A router in another subnet of `WAN1`.
    ProviderC,
    /// A host in the first subnet of `WAN1`.
    Modem,
}

impl Neighbour {
    const ALL: [Neighbour; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the neighbour that receives a frame sent on `port`, or `None` if no neighbour there does.
    pub(super) fn receiving(port: PortId, frame: &[u8]) -> Option<Neighbour> {
        Neighbour::ALL.into_iter().find(|it| it.port() == port && frame[..6] == it.mac().0)
    }

    pub(super) fn port(self) -> PortId {
        match self {
            Lan => LAN,
            ProviderB => WAN2,
            ProviderA | ProviderASpare | ProviderC | Modem => WAN1,
        }
    }

    pub(super) fn mac(self) -> Mac {
        Mac([2, 0xa, 0, 0, 0, self as u8])
    }

    pub(super) fn address(self, family: usize) -> Addr {
        let addresses = match self {
            Lan => HOST,
            ProviderA => ["192.0.2.254", "fe80::a"],
            ProviderASpare => ["192.0.2.253", "fe80::aa"],
            ProviderB => ["198.51.100.254", "fe80::b"],
            ProviderC => ["100.64.0.254", "fe80::c"],
            Modem => ["192.168.100.1", "fd99::1"],
        };
        ip(addresses[family])
    }

    pub(super) fn next_hop(self, family: usize) -> NextHop {
        NextHop { port: Some(self.port()), gateway: Some(self.address(family)), weight: 1, mtu: None }
    }
}

/// Adds the interfaces with their addresses, connected routes and neighbours. `down_port` has no carrier.
pub(super) fn add_interfaces(
    builder: &mut SnapshotBuilder,
    names: &NameRegistry,
    layout: ZoneLayout,
    down_port: Option<PortId>,
) {
    for (id, name, addresses) in INTERFACES {
        let addresses: Vec<IpNet> = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let first_address = |is_v4: bool| {
            addresses.iter().map(|net| Addr::from(net.addr())).find(|address| address.is_v4() == is_v4)
        };
        let zone = match (id, layout) {
            (LAN, _) => "inside",
            (WAN2, TwoZones) => "backup",
            _ => "outside",
        };
        builder.port(PortInfo {
            id,
            name: name.into(),
            mac: port_mac(id),
            mtu: 1500,
            up: down_port != Some(id),
            zone: names.find_zone(zone),
            icmp_source_v4: first_address(true),
            icmp_source_v6: first_address(false),
            accepts_partial_checksums: false,
        });
        for address in addresses {
            let on_link = NextHop { port: Some(id), gateway: None, weight: 1, mtu: None };
            builder.local_address(address.addr().into());
            builder.add_source_address(id, address);
            builder.add_route(address.trunc(), Route::Via(vec![on_link]));
        }
    }
    for neighbour in Neighbour::ALL {
        for family in [V4, V6] {
            builder.add_neighbour(neighbour.port(), neighbour.address(family), neighbour.mac());
        }
    }
    builder.add_neighbour(LAN, ip(OTHER_HOST_V6), Lan.mac());
}

/// Adds default routes for both families. The best route shares the load among `best`, and each of `backups`
/// has a route with a higher metric. Adds nothing if `best` is empty.
pub(super) fn add_default_routes(builder: &mut SnapshotBuilder, best: &[Neighbour], backups: &[Neighbour]) {
    if best.is_empty() {
        return;
    }
    for (family, prefix) in [(V4, "0.0.0.0/0"), (V6, "::/0")] {
        let prefix: IpNet = prefix.parse().unwrap();
        builder.add_route(prefix, Route::Via(best.iter().map(|it| it.next_hop(family)).collect()));
        if !backups.is_empty() {
            let backups =
                backups.iter().map(|it| BackupHop { hop: it.next_hop(family), preferred_source: None });
            let details = RouteDetails { backups: backups.collect(), ..RouteDetails::default() };
            builder.add_route_details(TableId::MAIN, prefix, details);
        }
    }
}

/// Declares `providers` as uplinks in both families.
pub(super) fn declare_uplinks(builder: &mut SnapshotBuilder, providers: &[Neighbour], is_up: bool) {
    for provider in providers {
        for family in [V4, V6] {
            builder.declare_uplink(provider.port(), provider.address(family), is_up);
        }
    }
}
