use super::*;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_dataplane::addr::{Mac, proto};
use tidegate_dataplane::route::{
    BackupHop, NextHop, PortInfo, Route, RouteDetails, RouteKey, RouteResolution, SnapshotBuilder, TableId,
};

const POLICY: &str = r#"
[[zone]]
name = "lan"
services = ["any"]
[[zone]]
name = "wan1"
services = ["any"]
[[zone]]
name = "wan2"
services = ["any"]
[[rule]]
name = "out1"
from = "lan"
to = "wan1"
source = "any"
destination = "any"
application = "any"
action = "permit"
[[rule]]
name = "out2"
from = "lan"
to = "wan2"
source = "any"
destination = "any"
application = "any"
action = "permit"
[[rule]]
name = "in2"
from = "wan2"
to = "lan"
source = "any"
destination = "any"
application = "any"
action = "permit"
[[source_nat]]
name = "masquerade"
from = "lan"
to = "wan1"
address = "interface"
[[static_nat]]
name = "server"
zone = "wan2"
outside = "198.18.0.5"
inside = "10.0.0.5"
[[static_nat]]
name = "prefix"
zone = "wan2"
outside = "2001:db8:2::/48"
inside = "fd00:1::/48"
"#;

const LAN: PortId = PortId(0);
const WAN1: PortId = PortId(1);
const WAN2: PortId = PortId(2);
const GATEWAY1: &str = "198.51.100.1";
const GATEWAY2: &str = "203.0.113.1";
const REMOTE_HOST: &str = "192.0.2.10";

fn ip(text: &str) -> Addr {
    text.parse::<IpAddr>().unwrap().into()
}

fn net(text: &str) -> IpNet {
    text.parse().unwrap()
}

fn via(port: PortId, gateway: Option<&str>) -> NextHop {
    NextHop { port: Some(port), gateway: gateway.map(ip), weight: 1, mtu: None }
}

fn tcp(source: &str, source_port: u16, destination: &str) -> Tuple {
    Tuple {
        src: ip(source),
        dst: ip(destination),
        src_port: source_port,
        dst_port: 443,
        protocol: proto::TCP,
    }
}

/// The role of the second provider in the default routes.
#[derive(Clone, Copy, PartialEq)]
enum SecondProvider {
    LoadSharing,
    Backup,
    Unrouted,
}

/// A node with two providers, each in its own zone.
struct Site {
    names: NameRegistry,
    file: PolicyFile,
    policy: Policy,
    routes: RouteSnapshot,
}

impl Site {
    fn new(second_provider: SecondProvider) -> Site {
        let mut names = NameRegistry::default();
        let file = tidegate_policy::check(POLICY, "p").parsed_policy.unwrap();
        let policy = tidegate_rules::compile(&file, 1, &mut names).unwrap();
        let mut routes = SnapshotBuilder::new(1);
        for (id, name, subnet) in
            [(LAN, "lan", "10.0.0.0/24"), (WAN1, "wan1", "198.51.100.0/24"), (WAN2, "wan2", "203.0.113.0/24")]
        {
            routes.port(PortInfo {
                id,
                name: name.into(),
                mac: Mac([2, 0, 0, 0, 0, id.0]),
                mtu: 1500,
                up: true,
                zone: names.find_zone(name),
                icmp_source_v4: (id == WAN1).then(|| ip("192.168.100.2")),
                icmp_source_v6: None,
                accepts_partial_checksums: false,
            });
            routes.add_route(net(subnet), Route::Via(vec![via(id, None)]));
        }
        routes.add_route(net("fd00:1::/48"), Route::Via(vec![via(LAN, Some("fe80::9"))]));
        routes.add_route(net("10.1.0.0/16"), Route::Via(vec![via(LAN, Some("10.0.0.9"))]));
        routes.add_source_address(WAN1, net("192.168.100.2/24"));
        routes.add_source_address(WAN1, net("198.51.100.2/24")).local_address(ip("198.51.100.2"));
        for (prefix, gateway1, gateway2) in
            [("0.0.0.0/0", GATEWAY1, GATEWAY2), ("::/0", "fe80::1", "fe80::2")]
        {
            let (first, second) = (via(WAN1, Some(gateway1)), via(WAN2, Some(gateway2)));
            let is_shared = second_provider == SecondProvider::LoadSharing;
            routes.add_route(
                net(prefix),
                Route::Via(if is_shared { vec![first, second] } else { vec![first] }),
            );
            if second_provider == SecondProvider::Backup {
                let backups = vec![BackupHop { hop: second, preferred_source: None }];
                let details = RouteDetails { backups, ..RouteDetails::default() };
                routes.add_route_details(TableId::MAIN, net(prefix), details);
            }
        }
        for (port, neighbour) in [(WAN1, GATEWAY1), (WAN2, GATEWAY2), (LAN, "10.0.0.5"), (LAN, "fe80::9")] {
            routes.add_neighbour(port, ip(neighbour), Mac([2, 0, 0, 0, 9, port.0]));
        }
        Site { names, file, policy, routes: routes.build() }
    }

    fn explain(
        &self,
        tuple: Tuple,
        ingress: Option<PortId>,
        live_prediction: Option<FlowPrediction>,
    ) -> Explanation {
        let tracer = FlowTracer {
            routes: &self.routes,
            names: &self.names,
            policy: &self.policy,
            time: None,
            address_lists: &Default::default(),
            policy_file: &self.file,
            local_delivery_state: &LocalDeliveryState::default(),
        };
        tracer
            .trace(tuple, ingress, |prediction| {
                if let Some(live) = live_prediction {
                    *prediction = live;
                }
            })
            .explanation
    }
}

fn uplink_of(explanation: &Explanation) -> String {
    explanation.uplink.as_ref().unwrap_or_else(|| panic!("no uplink: {explanation:?}")).to_string()
}

fn step_text<'a>(explanation: &'a Explanation, kind: &str) -> &'a str {
    let step = explanation.steps.iter().find(|step| step.kind == kind);
    &step.unwrap_or_else(|| panic!("no step {kind}: {explanation:?}")).description
}

#[test]
fn ecmp_uplink_follows_flow_hash() {
    // Fails if the trace selects the next hop with a different hash than the engine.
    let site = Site::new(SecondProvider::LoadSharing);
    let mut counts = [0; 2];
    for host in 10..74 {
        let tuple = tcp(&format!("10.0.0.{host}"), 50_000, REMOTE_HOST);
        let key = RouteKey::new(&tuple, Some(LAN));
        let RouteResolution::Routed { port, next_hop, .. } =
            site.routes.resolve_route(&key, site.routes.flow_hash(&tuple))
        else {
            panic!("no route");
        };
        assert_eq!(uplink_of(&site.explain(tuple, None, None)), format!("wan{} via {next_hop}", port.0));
        counts[usize::from(port == WAN2)] += 1;
    }
    assert!(!counts.contains(&0), "{counts:?}");
}

#[test]
fn connected_destination_has_no_uplink() {
    let explanation = Site::new(SecondProvider::Backup).explain(tcp("10.0.0.7", 1, GATEWAY1), None, None);
    assert_eq!((&*explanation.outcome, explanation.uplink), ("forwarded", None));
}

#[test]
fn lost_uplink_drops_the_flow() {
    let site = Site::new(SecondProvider::Unrouted);
    let lost = FlowPrediction {
        steps: vec![FlowStep::ExistingSession],
        outcome: FlowOutcome::Dropped(DropReason::UplinkLost),
    };
    let explanation = site.explain(tcp("10.0.0.7", 1, REMOTE_HOST), None, Some(lost));
    let last = explanation.steps.last().unwrap();
    assert_eq!((&*last.kind, last.fails), ("uplink", true));
    assert_eq!(explanation.drop_reason.as_deref(), Some("uplink_lost"));
    assert!(explanation.uplink.unwrap().is_lost);
}

#[test]
fn inbound_flow_uses_provider_of_its_address() {
    // Fails if the ingress interface or the replies follow the best route to the client.
    let site = Site::new(SecondProvider::Backup);
    for (client, server, uplink) in [
        (REMOTE_HOST, "198.18.0.5", "wan2 via 203.0.113.1"),
        ("2001:db8:ffff::7", "2001:db8:2:1::5", "wan2 via fe80::2"),
    ] {
        let explanation = site.explain(tcp(client, 1, server), None, None);
        assert_eq!(step_text(&explanation, "comes_in"), "interface wan2, zone wan2");
        assert_eq!((&*explanation.outcome, &*uplink_of(&explanation)), ("forwarded", uplink));
    }
}

#[test]
fn nearby_clients_keep_their_ingress_interface() {
    // The backup default route covers these clients too. Fails if they are assumed to arrive through it.
    let site = Site::new(SecondProvider::Backup);
    for (client, expected) in
        [("10.1.0.7", "interface lan, zone lan"), ("198.51.100.7", "interface wan1, zone wan1")]
    {
        assert_eq!(step_text(&site.explain(tcp(client, 1, "198.18.0.5"), None, None), "comes_in"), expected);
    }
}

#[test]
fn replies_without_route_on_ingress_are_reported() {
    let site = Site::new(SecondProvider::Unrouted);
    let explanation = site.explain(tcp(REMOTE_HOST, 1, "198.18.0.5"), Some(WAN2), None);
    assert_eq!(uplink_of(&explanation), "wan1 via 198.51.100.1");
    let text = step_text(&explanation, "uplink");
    assert!(
        text.contains("no route to 192.0.2.10 uses interface wan2") && text.contains("zone_mismatch"),
        "{text}"
    );
}

#[test]
fn interface_address_follows_next_hop() {
    // Fails if the trace names the interface's first address, which only reaches the modem.
    let explanation = Site::new(SecondProvider::Backup).explain(tcp("10.0.0.7", 1, REMOTE_HOST), None, None);
    assert!(step_text(&explanation, "leaves_as").contains("198.51.100.2,"), "{explanation:?}");
}

#[test]
fn inside_source_on_uplink_is_dropped() {
    // Fails if the trace calls a flow forwarded that the engine refuses because of its replies.
    let explanation =
        Site::new(SecondProvider::Backup).explain(tcp("10.0.0.7", 1, "198.18.0.5"), Some(WAN2), None);
    assert_eq!(explanation.drop_reason.as_deref(), Some("reverse_path"));
}
