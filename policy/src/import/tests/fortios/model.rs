//! Compares imports of random configurations with a simple FortiGate model that applies VIPs and evaluates
//! policies in order.

use super::device::{policies, *};
use super::*;
use prop::sample::{select, subsequence};

const ZONES: [&str; 3] = ["wan", "lan", "any"];
const PORTS: [u16; 3] = [22, 80, 443];
const OUTSIDE: [&str; 2] = ["192.0.2.10", "192.0.2.11"];
/// Both servers are in the DMZ: one on the interface's subnet, and one behind a router.
const SERVERS: [&str; 2] = ["10.0.2.10", "10.9.0.11"];

#[derive(Clone, Debug)]
struct Vip {
    interface: &'static str,
    outside: &'static str,
    server: &'static str,
    /// The external port and the server's port. `None` maps all ports.
    ports: Option<(u16, u16)>,
    is_for_admin: bool,
}

#[derive(Clone, Debug)]
struct Policy {
    from: &'static str,
    to: &'static str,
    source: &'static str,
    /// Indexes of the VIPs that the policy matches. If empty, the policy matches `destination`.
    vips: Vec<usize>,
    destination: &'static str,
    service: (&'static str, Option<u16>),
    accepts: bool,
    matches_vips: bool,
    has_nat: bool,
}

fn vip() -> impl Strategy<Value = Vip> {
    let ports = prop::option::weighted(0.7, (select(&PORTS[..]), select(&PORTS[..])));
    (
        select(&["wan", "any"][..]),
        select(&OUTSIDE[..]),
        select(&SERVERS[..]),
        ports,
        prop::bool::weighted(0.2),
    )
        .prop_map(|(interface, outside, server, ports, is_for_admin)| Vip {
            interface,
            outside,
            server,
            ports,
            is_for_admin,
        })
}

fn policy() -> impl Strategy<Value = Policy> {
    let zones = (select(&ZONES[..]), select(&["dmz", "dmz", "any", "lan"][..]));
    let addresses =
        (select(&["all", "admin"][..]), subsequence(vec![0, 1, 2], 0..=2), select(&["all", "server"][..]));
    let service = select(&[("ALL", None), ("ALL", None), ("SSH", Some(22)), ("HTTP", Some(80))][..]);
    (zones, addresses, service, prop::bool::weighted(0.7), any::<[bool; 2]>()).prop_map(
        |((from, to), (source, vips, destination), service, accepts, [matches_vips, has_nat])| Policy {
            from,
            to,
            source,
            vips,
            destination,
            service,
            accepts,
            matches_vips: matches_vips && !accepts,
            has_nat,
        },
    )
}

fn text(vips: &[Vip], all: &[Policy]) -> String {
    let vip = |(at, vip): (usize, &Vip)| {
        let ports = vip
            .ports
            .map(|(outside, real)| format!("; portforward enable; extport {outside}; mappedport {real}"));
        let filter = if vip.is_for_admin { format!("; src-filter {ADMIN}") } else { String::new() };
        let Vip { interface, outside, server, .. } = vip;
        format!(
            "v{at}; extintf {interface}; extip {outside}; mappedip {server}{}{filter}",
            ports.unwrap_or_default()
        )
    };
    let policy = |policy: &Policy| {
        let Policy { from, to, source, service: (service, _), .. } = policy;
        let vips: Vec<String> = policy.vips.iter().map(|at| format!("v{at}")).collect();
        let destination = if vips.is_empty() { policy.destination.to_owned() } else { vips.join(",") };
        let more = [
            (policy.accepts, "; accept"),
            (policy.matches_vips, "; match-vip enable"),
            (policy.has_nat, "; nat enable"),
        ];
        let more: String = more.iter().filter(|(is_set, _)| *is_set).map(|(_, text)| *text).collect();
        format!("{from} {to} {source} {destination} {service}{more}")
    };
    let vips: Vec<String> = vips.iter().enumerate().map(vip).collect();
    let all: Vec<String> = all.iter().map(policy).collect();
    let [vips, all] = [&vips, &all].map(|list| list.iter().map(String::as_str).collect::<Vec<_>>());
    device(&[table("firewall vip", &vips), policies(&all)])
}

/// Evaluates a flow into the DMZ as the device would. Returns the server's `address:port` and whether the
/// source is translated to the interface address, or `None` if the flow is denied.
fn decide(
    vips: &[Vip],
    all: &[Policy],
    (from, source, destination, port): (&str, &str, &str, u16),
) -> Option<(String, bool)> {
    let is = |zone: &str, wanted: &str| zone == "any" || zone == wanted;
    let vip = vips.iter().enumerate().find(|(at, vip)| {
        all.iter().any(|policy| policy.vips.contains(at))
            && is(vip.interface, from)
            && vip.outside == destination
            && vip.ports.is_none_or(|(outside, _)| outside == port)
            && (!vip.is_for_admin || source == ADMIN)
    });
    let (server, port) =
        vip.map_or((destination, port), |(_, vip)| (vip.server, vip.ports.map_or(port, |(_, real)| real)));
    let first = all.iter().find(|policy| {
        let by_address = policy.vips.is_empty() && (policy.destination == "all" || server == SERVERS[0]);
        is(policy.from, from)
            && is(policy.to, "dmz")
            && (policy.source == "all" || source == ADMIN)
            && policy.service.1.is_none_or(|its| its == port)
            && vip
                .map_or(by_address, |(at, _)| policy.vips.contains(&at) || policy.matches_vips && by_address)
    });
    first.filter(|policy| policy.accepts).map(|policy| (format!("{server}:{port}"), policy.has_nat))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if the import permits a flow that the device denies or sends elsewhere, or if any difference
    /// goes unreported.
    #[test]
    fn nothing_passes_that_the_device_denies(
        vips in prop::collection::vec(vip(), 3),
        all in prop::collection::vec(policy(), 1..7),
    ) {
        let text = text(&vips, &all);
        let it = Firewall::new(&text, &Options::default());
        let starts = ["wan", "lan"].into_iter().flat_map(|from| [ADMIN, CLIENT].map(|source| (from, source)));
        let ends = || OUTSIDE.into_iter().chain(SERVERS).flat_map(|destination| PORTS.map(|port| (destination, port)));
        for ((from, source), (destination, port)) in starts.flat_map(|start| ends().map(move |end| (start, end))) {
            let flow = format!("{from} dmz {source} {destination} {port}");
            let (here, there) = (it.reaches(&flow), decide(&vips, &all, (from, source, destination, port)));
            let is_same = here.as_ref() == there.as_ref().map(|(real, _)| real);
            let shown = || format!("{flow}: {here:?}, there {there:?}\n{text}\n{}", it.imported.policy);
            prop_assert!(is_same || here.is_none() && !it.imported.is_complete(), "{}", shown());
            if let Some((real, has_nat)) = there.as_ref().filter(|_| it.imported.is_complete()) {
                let leaves = it.leaves(&format!("{from} dmz {source} {}", real.replace(':', " ")));
                prop_assert_eq!(leaves == "group", *has_nat, "{}", shown());
            }
        }
    }
}
