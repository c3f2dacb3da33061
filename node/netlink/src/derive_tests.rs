use super::*;
use crate::kernel::{KernelRoute, Neighbour};

fn net(s: &str) -> IpNet {
    s.parse().unwrap()
}

fn link(index: u32, name: &str) -> KernelLink {
    KernelLink {
        index,
        name: name.into(),
        mac: Some(Mac([2, 0, 0, 0, 0, index as u8])),
        mtu: 1500,
        admin_up: true,
        up: true,
        is_vlan: false,
        in_vrf: false,
    }
}

fn kernel() -> Kernel {
    let mut k = Kernel::default();
    for l in [link(1, "veth1"), link(2, "eth2"), link(3, "eth3")] {
        k.links.insert(l.index, l);
    }
    for (l, n) in [(1, "10.1.0.1/24"), (1, "fe80::1/64"), (1, "2001:db8:1::1/64"), (2, "10.2.0.1/24")] {
        k.addresses.push(LinkAddress { link: l, net: net(n), usable: true, secondary: false });
    }
    k
}

fn binding(id: u8, select: Select) -> PortBinding {
    let config = PortConfig {
        name: format!("p{id}"),
        zone: "z".into(),
        select,
        partial_checksums: PartialChecksumsConfig::Auto,
    };
    PortBinding { id: PortId(id), config, zone: Some(ZoneId(0)) }
}

fn derived(k: &Kernel) -> Derived {
    let bindings =
        [binding(0, Select::Interface("veth1".into())), binding(1, Select::Prefix(net("10.2.0.0/24")))];
    derive(k, &bindings, &|_, _| true)
}

#[test]
fn ports_are_found_by_name_address_and_prefix_and_never_twice() {
    // Without the `taken` map, two `[[port]]` entries could open the same interface.
    let k = kernel();
    let d = derived(&k);
    assert_eq!(d.ports[0].link.as_ref().unwrap().index, 1);
    assert_eq!(d.ports[1].link.as_ref().unwrap().index, 2);
    let twice = [
        binding(0, Select::Interface("veth1".into())),
        binding(1, Select::Address("10.1.0.1".parse().unwrap())),
    ];
    let d = derive(&k, &twice, &|_, _| true);
    assert_eq!(d.ports[1].problem.as_deref(), Some("veth1 is already used by port \"p0\""));
    let d = derive(&k, &[binding(0, Select::Prefix(net("10.0.0.0/8")))], &|_, _| false);
    assert!(d.ports[0].problem.as_deref().unwrap().contains("more than one"));
}

#[test]
fn addresses_that_come_elsewhere_leave_a_port_its_interface() {
    // Fails if an address on an unusable interface such as `lo` makes the selection ambiguous, or if an open
    // interface is not preferred when another NIC gets a matching address.
    let mut k = kernel();
    k.links.insert(9, KernelLink { mac: None, ..link(9, "lo") });
    let add = |k: &mut Kernel, link, address| {
        k.addresses.push(LinkAddress { link, net: net(address), usable: true, secondary: false });
    };
    let ports = [binding(0, Select::Prefix(net("10.2.0.0/24")))];
    let chosen =
        |k: &Kernel, open: bool| derive(k, &ports, &|_, link| open && link == 2).ports[0].link.clone();
    add(&mut k, 9, "10.2.0.100/32");
    assert_eq!(chosen(&k, false).map(|link| link.index), Some(2));
    add(&mut k, 3, "10.2.0.101/32");
    assert_eq!(chosen(&k, true).map(|link| link.index), Some(2));
    assert_eq!(chosen(&k, false), None, "which of two is meant, nobody can know");
    let only = derive(&k, &[binding(0, Select::Address("10.2.0.100".parse().unwrap()))], &|_, _| false);
    assert_eq!(only.ports[0].problem.as_deref(), Some("lo is not an Ethernet interface"));
}

#[test]
fn partial_checksums_are_expected_everywhere_unless_configured() {
    // Fails if the default depends on the interface type, which stalls TCP from a local sender behind a
    // macvlan or bridge.
    let with = |word| {
        let mut port = binding(0, Select::Interface("eth2".into()));
        port.config.partial_checksums = word;
        derive(&kernel(), &[port], &|_, _| true).infos[0].partial_checksums
    };
    use PartialChecksumsConfig::{Auto, Off, On};
    assert_eq!([Auto, On, Off].map(with), [true, true, false]);
}

#[test]
fn errors_of_a_port_without_an_address_come_from_another_of_the_nodes() {
    // Fails if the interface's first address, which is link-local, is chosen. Also fails without a fallback
    // to other interfaces, which breaks path MTU discovery because no ICMP error can be sent.
    let mut k = kernel();
    k.links.insert(9, KernelLink { mac: None, ..link(9, "lo") });
    let sources = |k: &Kernel| {
        let infos = derive(k, &[binding(0, Select::Interface("eth3".into()))], &|_, _| true).infos;
        (infos[0].ipv4, infos[0].ipv6)
    };
    let addr = |text: &str| Some(Addr::from(text.parse::<IpAddr>().unwrap()));
    assert_eq!(derived(&k).infos[0].ipv6, addr("2001:db8:1::1"));
    k.addresses.insert(0, LinkAddress { link: 0, net: net("127.0.0.1/8"), usable: true, secondary: false });
    assert_eq!(sources(&k), (addr("10.1.0.1"), addr("2001:db8:1::1")));
    // The interface's own link-local address is used only if the node has no global address.
    k.addresses.push(LinkAddress { link: 3, net: net("fe80::3/64"), usable: true, secondary: false });
    assert_eq!(sources(&k).1, addr("2001:db8:1::1"));
    k.addresses.retain(|a| a.net != net("2001:db8:1::1/64"));
    assert_eq!(sources(&k).1, addr("fe80::3"));
    k.addresses.push(LinkAddress { link: 3, net: net("10.3.0.1/24"), usable: true, secondary: true });
    assert_eq!(sources(&k).0, addr("10.3.0.1"));
}

#[test]
fn a_port_that_is_not_open_is_down() {
    // Fails if only the kernel's link state counts, so that packets are routed to an interface without
    // sockets.
    let d = derive(&kernel(), &[binding(0, Select::Interface("veth1".into()))], &|_, _| false);
    assert!(!d.infos[0].up);
}

#[test]
fn local_addresses_hold_broadcasts_and_no_forwarding_route() {
    // Fails if the local table is used for forwarding, which would treat traffic to the node as transit
    // traffic.
    let mut k = kernel();
    for prefix in ["10.1.0.255/32", "127.0.0.0/8"] {
        let (prefix, kind, hops) = (net(prefix), RouteKind::Local, vec![]);
        let (table, source, metric, next_hop, mtu) = (LOCAL, None, 0, None, None);
        k.routes.push(KernelRoute {
            table,
            prefix,
            source,
            metric,
            kind,
            hops,
            next_hop,
            mtu,
            connected: false,
        });
    }
    let d = derived(&k);
    let local: Vec<String> = d.local.iter().map(ToString::to_string).collect();
    assert!(local.contains(&"10.1.0.255".to_owned()) && local.contains(&"10.1.0.1".to_owned()));
    assert_eq!(d.routes.count(), 0);
}

#[test]
fn staleness_alone_changes_nothing_that_forwarding_depends_on() {
    // Fails if `Derived` includes `stale`, which would bump the generation on every transition from REACHABLE
    // to STALE.
    let mut k = kernel();
    let key = (1, "10.1.0.9".parse().unwrap());
    k.neighbours.insert(key, Neighbour { mac: Mac([2; 6]), stale: false });
    let before = derived(&k);
    k.neighbours.insert(key, Neighbour { mac: Mac([2; 6]), stale: true });
    assert_eq!(derived(&k), before);
    k.neighbours.insert(key, Neighbour { mac: Mac([4; 6]), stale: true });
    assert_ne!(derived(&k), before);
}
