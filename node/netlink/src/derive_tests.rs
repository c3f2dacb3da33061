use super::*;
use crate::kernel_route::KernelRoute;
use tidegate_dataplane::addr::Mac;

fn net(s: &str) -> IpNet {
    s.parse().unwrap()
}

fn ethernet_link(ifindex: u32, name: &str) -> KernelLink {
    KernelLink {
        ifindex,
        name: name.into(),
        mac: Some(Mac([2, 0, 0, 0, 0, ifindex as u8])),
        mtu: 1500,
        admin_up: true,
        oper_up: true,
        carrier_changes: 0,
        is_vlan: false,
        in_vrf: false,
        master: None,
        alternative_names: Vec::new(),
    }
}

fn link_address(ifindex: u32, address: &str) -> LinkAddress {
    LinkAddress {
        ifindex,
        address_with_prefix_len: net(address),
        is_usable_as_source: true,
        is_secondary_or_deprecated: false,
        has_global_scope: !address.starts_with("fe80:"),
    }
}

fn sample_kernel_tables() -> KernelTables {
    let mut kernel = KernelTables::default();
    for l in [ethernet_link(1, "veth1"), ethernet_link(2, "eth2"), ethernet_link(3, "eth3")] {
        kernel.links_by_ifindex.insert(l.ifindex, l);
    }
    for (l, n) in [(1, "10.1.0.1/24"), (1, "fe80::1/64"), (1, "2001:db8:1::1/64"), (2, "10.2.0.1/24")] {
        kernel.addresses.push(link_address(l, n));
    }
    kernel
}

fn port_binding(id: u8, selector: InterfaceSelector) -> PortZoneBinding {
    let config = PortConfig {
        name: format!("p{id}"),
        zone: "z".into(),
        selector,
        partial_checksums: PartialChecksumsConfig::Auto,
        hook: Default::default(),
        accept_ra: None,
    };
    PortZoneBinding { id: PortId(id), config, zone: Some(ZoneId(0)) }
}

fn derive_with_two_ports(kernel: &KernelTables) -> ForwardingState {
    let bindings = [
        port_binding(0, InterfaceSelector::Interface("veth1".into())),
        port_binding(1, InterfaceSelector::Prefix(net("10.2.0.0/24"))),
    ];
    derive_forwarding_state(kernel, &bindings, &|_, _| true)
}

#[test]
fn port_selectors_match_each_interface_once() {
    // Without the `taken` map, two `[[port]]` entries could open the same interface.
    let kernel = sample_kernel_tables();
    let state = derive_with_two_ports(&kernel);
    assert_eq!(state.ports[0].link.as_ref().unwrap().ifindex, 1);
    assert_eq!(state.ports[1].link.as_ref().unwrap().ifindex, 2);
    let duplicate_bindings = [
        port_binding(0, InterfaceSelector::Interface("veth1".into())),
        port_binding(1, InterfaceSelector::Address("10.1.0.1".parse().unwrap())),
    ];
    let state = derive_forwarding_state(&kernel, &duplicate_bindings, &|_, _| true);
    assert_eq!(state.ports[1].no_link_reason.as_deref(), Some("veth1 is already used by port \"p0\""));
    let state = derive_forwarding_state(
        &kernel,
        &[port_binding(0, InterfaceSelector::Prefix(net("10.0.0.0/8")))],
        &|_, _| false,
    );
    assert!(state.ports[0].no_link_reason.as_deref().unwrap().contains("more than one"));
}

#[test]
fn port_keeps_interface_when_others_match() {
    // Fails if an address on an unusable interface such as `lo` makes the selection ambiguous, or if an open
    // interface is not preferred when another NIC gets a matching address.
    let mut kernel = sample_kernel_tables();
    kernel.links_by_ifindex.insert(9, KernelLink { mac: None, ..ethernet_link(9, "lo") });
    let add = |kernel: &mut KernelTables, ifindex, address| {
        kernel.addresses.push(link_address(ifindex, address));
    };
    let ports = [port_binding(0, InterfaceSelector::Prefix(net("10.2.0.0/24")))];
    let chosen = |kernel: &KernelTables, open: bool| {
        derive_forwarding_state(kernel, &ports, &|_, link| open && link == 2).ports[0].link.clone()
    };
    add(&mut kernel, 9, "10.2.0.100/32");
    assert_eq!(chosen(&kernel, false).map(|link| link.ifindex), Some(2));
    add(&mut kernel, 3, "10.2.0.101/32");
    assert_eq!(chosen(&kernel, true).map(|link| link.ifindex), Some(2));
    assert_eq!(chosen(&kernel, false), None, "which of two is meant, nobody can know");
    let loopback_only = derive_forwarding_state(
        &kernel,
        &[port_binding(0, InterfaceSelector::Address("10.2.0.100".parse().unwrap()))],
        &|_, _| false,
    );
    assert_eq!(loopback_only.ports[0].no_link_reason.as_deref(), Some("lo is not an Ethernet interface"));
}

#[test]
fn partial_checksums_are_accepted_unless_disabled() {
    // Fails if the default depends on the interface type, which stalls TCP from a local sender behind a
    // macvlan or bridge.
    let partial_checksums_with = |setting| {
        let mut port = port_binding(0, InterfaceSelector::Interface("eth2".into()));
        port.config.partial_checksums = setting;
        derive_forwarding_state(&sample_kernel_tables(), &[port], &|_, _| true).port_infos[0]
            .accepts_partial_checksums
    };
    use PartialChecksumsConfig::{Auto, Off, On};
    assert_eq!([Auto, On, Off].map(partial_checksums_with), [true, true, false]);
}

#[test]
fn icmp_source_falls_back_to_other_interfaces() {
    // Fails if the interface's first address, which is link-local, is chosen. Also fails without a fallback
    // to other interfaces, which breaks path MTU discovery because no ICMP error can be sent.
    let mut kernel = sample_kernel_tables();
    kernel.links_by_ifindex.insert(9, KernelLink { mac: None, ..ethernet_link(9, "lo") });
    let sources = |kernel: &KernelTables| {
        let infos = derive_forwarding_state(
            kernel,
            &[port_binding(0, InterfaceSelector::Interface("eth3".into()))],
            &|_, _| true,
        )
        .port_infos;
        (infos[0].icmp_source_v4, infos[0].icmp_source_v6)
    };
    let addr = |text: &str| Some(Addr::from(text.parse::<IpAddr>().unwrap()));
    assert_eq!(derive_with_two_ports(&kernel).port_infos[0].icmp_source_v6, addr("2001:db8:1::1"));
    kernel.addresses.insert(0, link_address(0, "127.0.0.1/8"));
    assert_eq!(sources(&kernel), (addr("10.1.0.1"), addr("2001:db8:1::1")));
    // The interface's own link-local address is used only if the node has no global address.
    kernel.addresses.push(link_address(3, "fe80::3/64"));
    assert_eq!(sources(&kernel).1, addr("2001:db8:1::1"));
    kernel.addresses.retain(|a| a.address_with_prefix_len != net("2001:db8:1::1/64"));
    assert_eq!(sources(&kernel).1, addr("fe80::3"));
    kernel.addresses.push(LinkAddress { is_secondary_or_deprecated: true, ..link_address(3, "10.3.0.1/24") });
    assert_eq!(sources(&kernel).0, addr("10.3.0.1"));
}

#[test]
fn unopened_port_is_down() {
    // Fails if only the kernel's link state counts, so that packets are routed to an interface without
    // sockets.
    let state = derive_forwarding_state(
        &sample_kernel_tables(),
        &[port_binding(0, InterfaceSelector::Interface("veth1".into()))],
        &|_, _| false,
    );
    assert!(!state.port_infos[0].up);
}

#[test]
fn local_table_yields_addresses_not_routes() {
    // Fails if the local table is used for forwarding, which would treat traffic to the node as transit
    // traffic.
    let mut kernel = sample_kernel_tables();
    for prefix in ["10.1.0.255/32", "127.0.0.0/8"] {
        let (prefix, kind, next_hops) = (net(prefix), RouteKind::Local, vec![]);
        let (table, source_prefix, metric, nexthop_id, mtu) = (RT_TABLE_LOCAL, None, 0, None, None);
        kernel.routes.push(KernelRoute {
            table,
            prefix,
            source_prefix,
            metric,
            preference: 0,
            is_expired: false,
            kind,
            next_hops,
            nexthop_id,
            mtu,
            preferred_source: None,
            origin: crate::kernel_route::RouteOrigin::Other,
        });
    }
    let state = derive_with_two_ports(&kernel);
    let local: Vec<String> = state.local_addresses.iter().map(ToString::to_string).collect();
    assert!(local.contains(&"10.1.0.255".to_owned()) && local.contains(&"10.1.0.1".to_owned()));
    assert_eq!(state.routes.route_count(), 0);
}

#[test]
fn source_addresses_follow_kernel_preference() {
    // Fails if a tentative or link-local address is offered, if a deprecated address precedes a preferred
    // one, or if the addresses are sorted by value.
    let mut kernel = sample_kernel_tables();
    kernel.addresses = vec![
        link_address(1, "192.168.100.2/24"),
        link_address(1, "10.1.0.1/24"),
        LinkAddress { is_secondary_or_deprecated: true, ..link_address(1, "2001:db8:1::1/64") },
        LinkAddress { is_usable_as_source: false, ..link_address(1, "2001:db8:2::1/64") },
        link_address(1, "2001:db8:3::1/64"),
        link_address(1, "fe80::1/64"),
        link_address(3, "10.3.0.1/24"),
    ];
    let expected = ["192.168.100.2/24", "10.1.0.1/24", "2001:db8:3::1/64", "2001:db8:1::1/64"];
    assert_eq!(derive_with_two_ports(&kernel).source_addresses, expected.map(|text| (PortId(0), net(text))));
}

#[test]
fn link_scope_address_yields_to_global_address() {
    // The kernel lists addresses of link scope first. Fails if such an address becomes the NAT address.
    let mut kernel = sample_kernel_tables();
    kernel
        .addresses
        .insert(0, LinkAddress { has_global_scope: false, ..link_address(1, "192.168.100.2/24") });
    let state = derive_with_two_ports(&kernel);
    assert_eq!(state.source_addresses[0], (PortId(0), net("10.1.0.1/24")));
    assert_eq!(state.port_infos[0].icmp_source_v4, Some(Addr::from(net("10.1.0.1/24").addr())));
}

#[test]
fn addresses_must_share_one_subnet() {
    // Fails if two addresses in different subnets of the interface count as neighbours.
    let mut kernel = sample_kernel_tables();
    kernel.addresses.push(link_address(1, "192.168.100.2/24"));
    let snapshot = build_snapshot(&derive_with_two_ports(&kernel), 1);
    let ip = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
    assert!(snapshot.shares_subnet(PortId(0), ip("192.168.100.7"), ip("192.168.100.1")));
    assert!(!snapshot.shares_subnet(PortId(0), ip("10.1.0.7"), ip("192.168.100.1")));
}

#[test]
fn forwarding_mtu_limits_only_its_port() {
    let mut state = derive_with_two_ports(&sample_kernel_tables());
    state.forwarding_mtus.insert(PortId(0), 1400);
    let snapshot = build_snapshot(&state, 1);
    assert_eq!([PortId(0), PortId(1)].map(|port| snapshot.mtu_limit(port)), [Some(1400), None]);
}

#[test]
fn bond_failover_changes_forwarding_state() {
    // Fails if a change of the active member is not published, because no port's own link changes with it.
    use rtnetlink::packet_route::link::{
        BondPortState, InfoBondPort, InfoPortData, LinkAttribute, LinkInfo, LinkMessage,
    };
    let derive_with_member = |state| {
        let mut message = LinkMessage::default();
        let data = InfoPortData::BondPort(vec![InfoBondPort::BondPortState(state)]);
        message.attributes =
            vec![LinkAttribute::Controller(2), LinkAttribute::LinkInfo(vec![LinkInfo::PortData(data)])];
        let mut kernel = sample_kernel_tables();
        kernel.bond_members.insert(9, crate::parse::parse_bond_member(&message).unwrap());
        derive_with_two_ports(&kernel)
    };
    assert_ne!(derive_with_member(BondPortState::Active), derive_with_member(BondPortState::Backup));
}
