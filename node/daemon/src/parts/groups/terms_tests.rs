use super::*;
use crate::parts::ports::PortRuntime;
use tidegate_api::PortDownCause;
use tidegate_config::{PartialChecksumsConfig, Select};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::route::{NextHop, PortInfo};
use tidegate_netlink::{KernelLink, PortState};
use tidegate_policy::check;

const POLICY: &str = r#"
[[group]]
id = 1
addresses = { inside = ["10.0.2.1", "fe80::1"], outside = "10.0.1.1" }
priority = { fw-1 = 200, fw-2 = 0 }
monitors = [{ neighbour = "10.0.1.9" }, { route = "0.0.0.0/0" }]
advertise = true
"#;

fn groups() -> Vec<Group> {
    check(POLICY, "p").file.unwrap().groups
}

fn port(name: &str) -> PortConfig {
    let select = Select::Interface(name.to_owned());
    let partial_checksums = PartialChecksumsConfig::Auto;
    PortConfig { name: name.to_owned(), zone: "z".to_owned(), select, partial_checksums }
}

/// Returns a healthy network state: two interfaces with carrier, a neighbour and a default route.
fn well() -> Derived {
    let mut derived = Derived::default();
    let nets = [vec!["10.0.1.2/24"], vec!["10.0.2.2/24", "2001:db8:2::2/64", "fe80::2/64", "fd00::2/48"]];
    for (at, nets) in nets.into_iter().enumerate() {
        let id = PortId(at as u8);
        let addresses = nets.iter().map(|net| net.parse().unwrap()).collect();
        let state = PortState { id, link: None, problem: None, partial_checksums: false, addresses };
        derived.ports.push(state);
        derived.infos.push(PortInfo {
            id,
            name: "".into(),
            mac: Mac::default(),
            mtu: 1500,
            up: true,
            zone: None,
            ipv4: None,
            ipv6: None,
            partial_checksums: false,
        });
    }
    let neighbour = Addr::from("10.0.1.9".parse::<IpAddr>().unwrap());
    derived.neighbours.insert((PortId(0), neighbour), Mac::default());
    let hop = NextHop { port: Some(PortId(0)), gateway: Some(neighbour), weight: 1, mtu: None };
    derived.routes.main.insert("0.0.0.0/0".parse().unwrap(), Route::Via(vec![hop]));
    derived
}

fn judge(failures: &mut Failures, derived: &Derived, drained: bool, now: u64) -> Own {
    judge_beside(failures, derived, drained, &[], now)
}

fn judge_beside(failures: &mut Failures, derived: &Derived, drained: bool, common: &[Lack], now: u64) -> Own {
    let ports = [port("outside"), port("inside")];
    let out = DrainedWhy { drained, ..DrainedWhy::default() };
    let runtimes = PortRuntimes::default();
    let facts =
        TermFacts { node: "fw-1", ports: &ports, derived, runtimes: &runtimes, out, common, now: Now(now) };
    failures.judge(&groups(), &facts)
}

#[test]
fn a_node_that_has_everything_has_no_trouble() {
    let own = judge(&mut Failures::default(), &well(), false, 0);
    let [terms] = own.terms[..] else { panic!("{own:?}") };
    assert_eq!((terms.priority, terms.trouble, terms.hold_ms, terms.preempt), (200, 0, 10_000, false));
    assert!(own.all_lacks.is_empty(), "{own:?}");
    let placed = own.addresses.addresses.iter().map(|it| (it.port.0, it.address.to_string()));
    let placed: Vec<_> = placed.collect();
    assert_eq!(placed, [(1, "10.0.2.1".into()), (1, "fe80::1".into()), (0, "10.0.1.1".into())]);
    // Only /64 prefixes are advertised, because SLAAC uses no others. The link-local prefix is excluded.
    let [router] = &own.addresses.advertised[..] else { panic!("{own:?}") };
    assert_eq!(router.prefixes, ["2001:db8:2::/64".parse::<Ipv6Net>().unwrap()]);
}

// Fails if a prefix that the provider has withdrawn is not advertised as expired, or is advertised that way
// forever.
#[test]
fn hosts_hear_that_a_prefix_is_over() {
    let (mut failures, mut other) = (Failures::default(), well());
    let net = |text: &str| text.parse::<IpNet>().unwrap();
    for port in &mut other.ports {
        port.addresses
            .iter_mut()
            .filter(|net| net.to_string().starts_with("2001:db8:2:"))
            .for_each(|it| *it = net("2001:db8:9::1/64"));
    }
    let mut told = |derived: &Derived, now| {
        let own = judge(&mut failures, derived, false, now);
        let router = own.addresses.advertised[0].clone();
        [router.prefixes, router.over].map(|all| all.iter().map(ToString::to_string).collect::<Vec<_>>())
    };
    let (old, new) = (vec!["2001:db8:2::/64".to_owned()], vec!["2001:db8:9::/64".to_owned()]);
    assert_eq!(told(&well(), 0), [old.clone(), vec![]]);
    assert_eq!(told(&other, 1_000), [new.clone(), old.clone()]);
    assert_eq!(told(&other, 7_200_000), [new.clone(), old.clone()]);
    assert_eq!(told(&well(), 7_200_500), [old.clone(), new]);
    assert_eq!(told(&well(), 15_000_000), [old, vec![]]);
}

#[test]
fn what_fails_counts_for_a_while_after_it_is_well() {
    let mut failures = Failures::default();
    let trouble = |own: &Own| own.terms[0].trouble;
    let mut broken = well();
    broken.infos[1].up = false;
    assert_eq!(trouble(&judge(&mut failures, &broken, false, 0)), 2);
    broken.neighbours.clear();
    broken.infos[0].up = false;
    let all = judge(&mut failures, &broken, false, 1_000);
    assert_eq!((trouble(&all), all.lacks[&GroupId(1)].len()), (5, 4), "{all:?}");
    assert_eq!(trouble(&judge(&mut failures, &well(), false, 10_999)), trouble::LATELY);
    assert_eq!(trouble(&judge(&mut failures, &well(), false, 11_000)), 0);
}

#[test]
fn port_that_is_down_reports_the_true_cause() {
    let link = |admin_up: bool, up: bool| {
        Some(KernelLink {
            index: 2,
            name: "eth1".to_owned(),
            mac: None,
            mtu: 1500,
            admin_up,
            up,
            is_vlan: false,
            in_vrf: false,
        })
    };
    let cases = [
        (link(true, true), false, "port inside is still being initialised"),
        (link(true, true), true, "port inside could not be set up for forwarding"),
        (link(true, false), false, "port inside has no carrier"),
        (link(false, false), false, "port inside is administratively down"),
        (None, false, "port inside has no usable interface"),
    ];
    // The comparison with peers reports the same port with an outdated cause. It must be listed once.
    let common = [Lack::NoCarrier { port: "inside".to_owned(), cause: PortDownCause::Unknown }];
    for (link, has_open_failed, expected) in cases {
        let (mut derived, runtimes) = (well(), PortRuntimes::default());
        (derived.ports[1].link, derived.infos[1].up) = (link, false);
        runtimes.insert(PortId(1), PortRuntime { has_open_failed, ..PortRuntime::default() });
        let facts = TermFacts {
            node: "fw-1",
            ports: &[port("outside"), port("inside")],
            derived: &derived,
            runtimes: &runtimes,
            out: DrainedWhy::default(),
            common: &common,
            now: Now(0),
        };
        let own: Own = Failures::default().judge(&groups(), &facts);
        let reported: Vec<String> = own.all_lacks[&GroupId(1)].iter().map(ToString::to_string).collect();
        assert_eq!(reported, [expected]);
        assert_eq!(own.terms[0].trouble, 2, "{expected}");
    }
}

#[test]
fn interface_that_does_not_forward_counts_like_lost_carrier() {
    for port in 0..2 {
        let (mut unplugged, mut faulty) = (well(), well());
        unplugged.infos[usize::from(port)].up = false;
        faulty.not_forwarding.insert(PortId(port));
        let [unplugged, faulty] =
            [unplugged, faulty].map(|it| judge(&mut Failures::default(), &it, false, 0));
        assert_eq!(faulty.terms, unplugged.terms);
        assert!(matches!(faulty.lacks[&GroupId(1)][0], Lack::NotForwarding { .. }), "{faulty:?}");
    }
}

#[test]
fn a_neighbour_that_is_asked_for_the_first_time_has_time_to_answer() {
    // Fails if an unresolved neighbour counts as a fault immediately. Adding a monitor would then make groups
    // flap.
    let mut failures = Failures::default();
    let mut quiet = well();
    quiet.neighbours.clear();
    // The route monitor needs only an egress interface, not a resolved neighbour.
    let trouble = |own: &Own| own.terms[0].trouble;
    assert_eq!(trouble(&judge(&mut failures, &quiet, false, 100)), 0);
    assert_eq!(trouble(&judge(&mut failures, &quiet, false, 3_100)), 2);
    assert_eq!(trouble(&judge(&mut failures, &well(), false, 20_000)), 0);
    assert_eq!(trouble(&judge(&mut failures, &quiet, false, 20_001)), 2, "it has answered before");
}

#[test]
fn a_node_that_cannot_answer_or_was_taken_out_says_so() {
    // Fails if a virtual address that is also configured in the kernel is not a fault. The kernel would keep
    // answering for it alongside the active node.
    let trouble =
        |derived: &Derived, is_out| judge(&mut Failures::default(), derived, is_out, 0).terms[0].trouble;
    assert_eq!(trouble(&well(), true), trouble::DRAINED);
    // With one conflicting address, the node can still serve the group's other addresses.
    let mut has_it = well();
    has_it.local.insert(Addr::from("10.0.2.1".parse::<IpAddr>().unwrap()));
    assert_eq!((trouble(&has_it, false), trouble(&has_it, true)), (2, trouble::DRAINED));
    for address in ["fe80::1", "10.0.1.1"] {
        has_it.local.insert(Addr::from(address.parse::<IpAddr>().unwrap()));
    }
    assert_eq!(trouble(&has_it, true), trouble::UNABLE);
    let ports = [port("outside")];
    let derived = well();
    let out = DrainedWhy { is_behind: true, ..DrainedWhy::default() };
    let well = DrainedWhy::default();
    let runtimes = PortRuntimes::default();
    let facts = TermFacts {
        node: "fw-2",
        ports: &ports,
        derived: &derived,
        runtimes: &runtimes,
        out: well,
        common: &[],
        now: Now(0),
    };
    let own = Failures::default().judge(&groups(), &facts);
    assert_eq!((own.terms[0].priority, own.terms[0].trouble), (0, 2), "it serves the port that it has");
    assert_eq!(own.lacks[&GroupId(1)], [Lack::NoPort { port: "inside".to_owned() }]);
    let neither = [port("third")];
    let own = Failures::default().judge(&groups(), &TermFacts { ports: &neither, ..facts });
    assert_eq!(own.terms[0].trouble, trouble::UNABLE);
    let both = [port("outside"), port("inside")];
    let own = Failures::default().judge(&groups(), &TermFacts { node: "fw-1", ports: &both, out, ..facts });
    assert_eq!(own.terms[0].trouble, trouble::BEHIND);
}

#[test]
fn what_other_nodes_have_counts_less_than_a_monitor_except_for_a_ports_zone() {
    // Fails if a difference from the peers weighs as much as a failed monitor. An active node without carrier
    // would then keep the group because the standby is missing a route.
    let of = |common: &[Lack], drained| judge_beside(&mut Failures::default(), &well(), drained, common, 0);
    let route = Lack::NoRoute { prefix: "::/0".to_owned(), zone: "wan".to_owned() };
    let zone = |port: &str| Lack::OtherZone {
        port: port.to_owned(),
        zone: "wan".to_owned(),
        elsewhere: "lan".to_owned(),
    };
    let own = of(
        &[route.clone(), Lack::NoCarrier { port: "guest".to_owned(), cause: PortDownCause::NoCarrier }],
        false,
    );
    assert_eq!((own.terms[0].trouble, own.all_lacks[&GroupId(1)].len()), (trouble::LATELY, 2));
    assert!(own.lacks.is_empty(), "{own:?}");
    assert_eq!(of(&[zone("inside"), zone("guest")], false).terms[0].trouble, 2);
    let drained = of(&[route], true).terms[0];
    assert_eq!((drained.trouble, drained.trouble_undrained), (trouble::DRAINED, trouble::LATELY));
}
