//! Compares the mirror's route lookups with `ip route get`, for random routes and rules.

use super::{MirrorLab, addr, port_binding, run_ip};
use rtnetlink::packet_core::DefaultNla;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RulePortRange};
use std::fmt::Write as _;
use std::process::Command;
use std::time::Duration;
use tidegate_dataplane::addr::proto;
use tidegate_dataplane::route::{PortId, Route, RouteKey, RouteSnapshot};
use tidegate_netlink::MirrorHandle;
use tidegate_test_support::SeededRng;

/// The egress interface and gateway of a packet, or `None` if the packet is dropped.
type LookupResult = Option<(String, Option<String>)>;

/// Sets up the namespace as a kernel router with three interfaces and their addresses.
pub(super) fn set_up_router(lab: &MirrorLab) {
    for n in 1..3 {
        let (a, b) = (format!("a{n}"), format!("b{n}"));
        run_ip(&[
            "link",
            "add",
            &a,
            "netns",
            &lab.mirror_netns,
            "type",
            "veth",
            "peer",
            "name",
            &b,
            "netns",
            &lab.neighbour_netns,
        ]);
        run_ip(&["-n", &lab.neighbour_netns, "link", "set", &b, "up"]);
        lab.ip_in_mirror_netns(&["link", "set", &a, "up"]);
        lab.ip_in_mirror_netns(&["address", "add", &format!("10.9.{n}.1/24"), "dev", &a]);
    }
    lab.ip_in_mirror_netns(&["link", "set", "lo", "up"]);
    for n in 0..3 {
        lab.ip_in_mirror_netns(&[
            "-6",
            "address",
            "add",
            &format!("fd09:{n}::1/64"),
            "dev",
            &format!("a{n}"),
            "nodad",
        ]);
    }
    let sysctls = [
        "net.ipv4.ip_forward=1",
        "net.ipv6.conf.all.forwarding=1",
        "net.ipv4.conf.all.rp_filter=0",
        "net.ipv4.conf.a0.rp_filter=0",
        "net.ipv4.conf.a1.rp_filter=0",
        "net.ipv4.conf.a2.rp_filter=0",
    ];
    run_in_namespace(lab, "sysctl", &[&["-qw"][..], &sysctls[..]].concat());
}

/// Runs a command in the mirror's namespace. Returns its stdout, or `None` if it fails.
pub(super) fn run_in_namespace(lab: &MirrorLab, program: &str, arguments: &[&str]) -> Option<String> {
    let output = Command::new("ip")
        .args(["netns", "exec", &lab.mirror_netns, program])
        .args(arguments)
        .output()
        .unwrap();
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Generates random routes and rules as input for `ip -batch`.
fn random_routes_and_rules(rng: &mut SeededRng, v6: bool) -> String {
    let mut batch = String::new();
    let gateway = |n: u64| if v6 { format!("fd09:{n}::9") } else { format!("10.9.{n}.9") };
    let net = |rng: &mut SeededRng| {
        let (bits, length) = (rng.below(8), rng.below(4));
        let bits = bits >> (3 - length) << (3 - length);
        match v6 {
            true => format!("fd{:02x}::/{}", 0x40 + 8 * bits, 10 + length),
            false => format!("10.{}.0.0/{}", 128 + 16 * bits, 9 + length),
        }
    };
    let mut has_source_by_prefix = std::collections::BTreeMap::new();
    for _ in 0..16 {
        let (table, metric) = (rng.choose(&["main", "100", "101"]), 1 + rng.below(3));
        let (to, n) = (net(rng), rng.below(3));
        let kind = if rng.below(8) == 0 {
            rng.choose(&["blackhole", "unreachable", "prohibit", "throw"])
        } else {
            ""
        };
        let next_hop_args = match rng.below(8) {
            _ if !kind.is_empty() => String::new(),
            0 => format!("nexthop via {} nexthop via {}", gateway(0), gateway(1)),
            // The fourth nexthop ID is a group.
            1 => format!("nhid {}", if v6 { 20 } else { 10 } + rng.below(4)),
            2 if v6 => format!("from {} via {}", net(rng), gateway(n)),
            2 => format!("via inet6 fd09:{n}::9 dev a{n}"),
            _ => format!("via {} dev a{n}", gateway(n)),
        };
        // Linux ignores the ordinary route of a prefix that also has a source-specific one, and Tidegate does not.
        let has_source = next_hop_args.starts_with("from");
        if *has_source_by_prefix.entry((table, to.clone())).or_insert(has_source) != has_source {
            continue;
        }
        let _ = writeln!(batch, "route add {kind} {to} table {table} metric {metric} {next_hop_args}");
    }
    for priority in 100..102 + rng.below(4) {
        let mut rule = format!("rule add priority {priority} ");
        rule += rng.choose(&["", "", "not "]);
        let _ = match rng.below(6) {
            0 => write!(rule, "from {}", net(rng)),
            1 => write!(rule, "to {}", net(rng)),
            2 => write!(rule, "iif a{}", rng.below(3)),
            _ => write!(rule, "from all"),
        };
        rule += rng.choose(&["", "", " ipproto tcp", " ipproto udp"]);
        rule += rng.choose(&["", "", " dport 25", " dport 25-26", " sport 26", " sport 24-26 dport 26-27"]);
        rule += rng.choose(&["", "", "", " fwmark 1", " fwmark 0/0xff", " fwmark 0x10/0xf0", " fwmark 1/2"]);
        rule += rng.choose(&[" lookup 100", " lookup 101", " lookup 101", " prohibit"]);
        let _ = writeln!(batch, "{rule}");
    }
    batch
}

/// Adds a rule for the ports 25 and 27, because the `ip` of Debian 12 has no port masks. Linux before 6.15 ignores
/// the mask.
async fn add_rule_with_port_mask(family: AddressFamily, is_source: bool) {
    let (connection, handle, _) = rtnetlink::new_connection().unwrap();
    tokio::spawn(connection);
    let mut request = handle.rule().add().priority(99).table_id(100).action(RuleAction::ToTable);
    let range = RulePortRange { start: 25, end: 25 };
    request.message_mut().header.family = family;
    request.message_mut().attributes.extend([
        if is_source {
            RuleAttribute::SourcePortRange(range)
        } else {
            RuleAttribute::DestinationPortRange(range)
        },
        RuleAttribute::Other(DefaultNla::new(
            if is_source { 28 } else { 29 },
            0xfffd_u16.to_ne_bytes().to_vec(),
        )),
    ]);
    request.execute().await.unwrap();
}

fn kernel_lookup(lab: &MirrorLab, key: &RouteKey) -> LookupResult {
    let RouteKey { src, dst, protocol, ports: [sport, dport], ingress_port } = *key;
    let mut command = format!("route get {dst} from {src} iif a{}", ingress_port.unwrap().0);
    match protocol {
        0 => {}
        proto::TCP | proto::UDP => command += &format!(" ipproto {protocol} sport {sport} dport {dport}"),
        _ => command += &format!(" ipproto {protocol}"),
    }
    let text = run_in_namespace(lab, "ip", &command.split(' ').collect::<Vec<_>>())?;
    let tokens: Vec<&str> = text.split_whitespace().collect();
    let value_after = |keyword| tokens.iter().position(|w| *w == keyword).map(|at| tokens[at + 1].to_owned());
    // A gateway of the other address family is printed as `via inet6 ADDRESS`.
    Some((value_after("dev").unwrap(), value_after("inet6").or_else(|| value_after("via"))))
}

/// Returns all next hops that the mirror may choose (`None` for a drop).
fn mirror_lookup(snapshot: &RouteSnapshot, key: &RouteKey) -> Vec<LookupResult> {
    match snapshot.route(key) {
        Some(Route::Via(hops)) => {
            let to_result = |hop: &tidegate_dataplane::route::NextHop| {
                Some((format!("a{}", hop.port.unwrap().0), hop.gateway.map(|gateway| gateway.to_string())))
            };
            hops.iter().map(to_result).collect()
        }
        _ => vec![None],
    }
}

/// Waits until the mirror is up to date, by adding a marker route and waiting for it to appear.
pub(super) async fn wait_for_marker_route(lab: &MirrorLab, mirror: &MirrorHandle, round: u64) {
    let marker = format!("10.9.200.{round}/32");
    lab.ip_in_mirror_netns(&["route", "add", "blackhole", &marker]);
    super::wait_until(mirror, "the last route", |d| d.routes.main_table.contains_key(&super::net(&marker)))
        .await;
}

/// Fails if the mirror picks a different next hop than the kernel, or drops a packet that the kernel would
/// forward.
#[root_test]
fn mirror_lookups_match_kernel_lookups() {
    let lab = &MirrorLab::new();
    set_up_router(lab);
    lab.run_mirror_with_ports((0..3).map(port_binding).collect(), |mirror| async move {
        let mut rng = SeededRng::new(21);
        for round in 0..12 {
            let compat = format!("net.ipv4.nexthop_compat_mode={}", round % 2);
            run_in_namespace(lab, "sysctl", &["-qw", &compat]).unwrap();
            for n in 0..3 {
                for (id, gateway) in [(10 + n, format!("10.9.{n}.8")), (20 + n, format!("fd09:{n}::8"))] {
                    let (id, port) = (id.to_string(), format!("a{n}"));
                    lab.ip_in_mirror_netns(&["nexthop", "replace", "id", &id, "via", &gateway, "dev", &port]);
                }
            }
            lab.ip_in_mirror_netns(&["nexthop", "replace", "id", "13", "group", "10/11"]);
            lab.ip_in_mirror_netns(&["nexthop", "replace", "id", "23", "group", "20,3/21"]);
            for family in ["-4", "-6"] {
                let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
                std::fs::write(&path, random_routes_and_rules(&mut rng, family == "-6")).unwrap();
                // Some commands fail because the route already exists.
                run_in_namespace(lab, "ip", &[family, "-force", "-batch", path.to_str().unwrap()]);
            }
            for family in [AddressFamily::Inet, AddressFamily::Inet6] {
                add_rule_with_port_mask(family, round % 2 == 0).await;
            }
            wait_for_marker_route(lab, &mirror, round).await;
            compare_lookups(lab, &mirror, &mut rng);
            for family in ["-4", "-6"] {
                for table in ["100", "101"] {
                    run_in_namespace(lab, "ip", &[family, "route", "flush", "table", table]);
                }
                for priority in 99..105 {
                    run_in_namespace(lab, "ip", &[family, "rule", "del", "priority", &priority.to_string()]);
                }
            }
            for (family, covering_prefix) in [("-4", "10.128.0.0/9"), ("-6", "fd40::/10")] {
                run_in_namespace(lab, "ip", &[family, "route", "flush", "root", covering_prefix]);
            }
        }
    });
}

fn compare_lookups(lab: &MirrorLab, mirror: &MirrorHandle, rng: &mut SeededRng) {
    let snapshot = mirror.subscribe_updates().borrow().snapshot.clone();
    let dump_routes = || {
        ["-4", "-6"]
            .map(|f| run_in_namespace(lab, "ip", &[f, "route", "show", "table", "all"]).unwrap())
            .concat()
    };
    let dump_rules = || ["-4", "-6"].map(|f| run_in_namespace(lab, "ip", &[f, "rule"]).unwrap()).concat();
    for n in 0..60 {
        let mut random_address = || match n % 2 {
            0 => format!("10.{}.7.7", 128 + 16 * rng.below(8)),
            _ => format!("fd{:02x}::7", 0x40 + 8 * rng.below(8)),
        };
        let (src, dst) = (random_address(), random_address());
        let key = RouteKey {
            protocol: [proto::TCP, proto::UDP, [proto::ICMP, proto::ICMPV6][n % 2]][rng.below(3) as usize],
            ports: [(); 2].map(|()| 24 + rng.below(5) as u16),
            ..RouteKey::between(addr(&src), addr(&dst), Some(PortId(rng.below(3) as u8)))
        };
        let (mirror_results, kernel_result) = (mirror_lookup(&snapshot, &key), kernel_lookup(lab, &key));
        assert!(
            mirror_results.contains(&kernel_result),
            "{key:?}: {mirror_results:?}, the kernel {kernel_result:?}\n{}{}",
            dump_rules(),
            dump_routes()
        );
    }
}

/// Fails if carrier loss removes a route regardless of `ignore_routes_with_linkdown`, if changes to that
/// sysctl are missed, or if the route does not return with the carrier.
#[root_test]
fn carrier_loss_reroutes_only_with_linkdown_sysctl() {
    let lab = &MirrorLab::new();
    set_up_router(lab);
    lab.run_mirror_with_ports((0..3).map(port_binding).collect(), |mirror| async move {
        lab.ip_in_mirror_netns(&["route", "add", "default", "via", "10.9.0.9"]);
        let key = RouteKey::between(addr("10.9.2.7"), addr("10.9.1.7"), Some(PortId(2)));
        let current_egress = |mirror: &MirrorHandle| {
            mirror_lookup(&mirror.subscribe_updates().borrow().snapshot, &key)[0].clone()
        };
        let wait = async |description: &str, condition: &dyn Fn() -> bool| {
            let found = tokio::time::timeout(Duration::from_secs(20), async {
                while !condition() {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            });
            found.await.unwrap_or_else(|_| panic!("never: {description}"));
        };
        let (inside_port, default) =
            (Some(("a1".to_owned(), None)), Some(("a0".to_owned(), Some("10.9.0.9".to_owned()))));
        wait("the port's route", &|| current_egress(&mirror) == inside_port).await;
        run_ip(&["-n", &lab.neighbour_netns, "link", "set", "b1", "down"]);
        let has_carrier =
            |d: &tidegate_netlink::ForwardingState| d.ports[1].link.as_ref().is_some_and(|link| link.oper_up);
        wait("the pulled cable", &|| !has_carrier(&mirror.subscribe_updates().borrow().forwarding_state))
            .await;
        assert_eq!(current_egress(&mirror), inside_port);
        assert_eq!(kernel_lookup(lab, &key), inside_port);
        let ignore = |on| format!("net.ipv4.conf.a1.ignore_routes_with_linkdown={on}");
        run_in_namespace(lab, "sysctl", &["-qw", &ignore(1)]).unwrap();
        wait("the default route", &|| current_egress(&mirror) == default).await;
        assert_eq!(kernel_lookup(lab, &key), default);
        run_in_namespace(lab, "sysctl", &["-qw", &ignore(0)]).unwrap();
        wait("the port's route again", &|| current_egress(&mirror) == inside_port).await;
        run_ip(&["-n", &lab.neighbour_netns, "link", "set", "b1", "up"]);
        wait("the cable", &|| has_carrier(&mirror.subscribe_updates().borrow().forwarding_state)).await;
        assert_eq!(current_egress(&mirror), inside_port);
    });
}
