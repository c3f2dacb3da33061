//! Tests the lab's rerouting and sync link impairments. The kernel forwards, so a failure here indicates a
//! fault in the lab, not in Tidegate.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use tidegate_lab::lab::link::{LinkChange, RelayResponse};
use tidegate_lab::lab::{HostRoute, LabMember, Routing};
use tidegate_lab::sys::{ProcessId, StopFlag};
use tidegate_lab::traffic::{
    AddressMonitor, CountedClaims, DuplexUdpFlow, TrickleFlowSpec, TrickleFlows, UdpEcho, run_paced_churn,
};

use crate::common::{
    TestLab, WAIT_TIMEOUT, kernel_forwarded_packets, now, parse_ip, start_kernel_lab, wait_until,
};

/// Runs 200 UDP echo flows per address family, and returns the IPv4 and IPv6 packets that each node
/// forwarded.
pub(super) fn measure_forwarded_per_node(lab: &TestLab) -> Vec<[u64; 2]> {
    let forwarded = |member: LabMember<'_>| kernel_forwarded_packets(&member.netns());
    let before: Vec<_> = lab.members().map(forwarded).collect();
    for address in [lab.server_v4(7), lab.server_v6(7)] {
        let _echo = UdpEcho::start(&lab.server(), address).unwrap();
        assert_eq!(lab.count_answered_flows(address, 20_000..20_200), 200, "{address}");
    }
    let after = lab.members().map(forwarded);
    after.zip(before).map(|(after, before)| [after[0] - before[0], after[1] - before[1]]).collect()
}

/// Fails if a host hashes only addresses and so does not spread its flows, or if it uses a node that is not
/// in the route.
#[lab_test]
fn ecmp_spreads_flows_over_listed_nodes() {
    let lab = start_kernel_lab("ecmp", |spec| (spec.nodes, spec.routing) = (3, Routing::Ecmp));
    let via_all = measure_forwarded_per_node(&lab);
    assert!(via_all.iter().flatten().all(|packets| *packets > 60), "{via_all:?}");
    lab.set_route(&HostRoute::ecmp(&[1, 3])).unwrap();
    let via_two = measure_forwarded_per_node(&lab);
    assert!(
        via_two[0].iter().chain(&via_two[2]).all(|packets| *packets > 100) && via_two[1] == [0, 0],
        "{via_two:?}"
    );
    lab.route_via(2).unwrap();
    let via_one = measure_forwarded_per_node(&lab);
    assert!(via_one[1].iter().all(|packets| *packets >= 400), "{via_one:?}");
    assert_eq!((via_one[0], via_one[2]), ([0, 0], [0, 0]), "a next hop of before is still used");
}

/// Fails if replies take the same path as requests.
#[lab_test]
fn asymmetric_replies_take_another_path() {
    let lab = start_kernel_lab("asym", |spec| (spec.nodes, spec.routing) = (3, Routing::Asymmetric));
    let first = measure_forwarded_per_node(&lab);
    assert!(first[..2].iter().flatten().all(|packets| (200..400).contains(packets)), "{first:?}");
    assert_eq!(first[2], [0, 0], "{first:?}");
    lab.set_route(&HostRoute::asymmetric(3, 1)).unwrap();
    let moved = measure_forwarded_per_node(&lab);
    assert!(moved[0].iter().chain(&moved[2]).all(|packets| (200..400).contains(packets)), "{moved:?}");
    assert_eq!(moved[1], [0, 0], "{moved:?}");
}

/// Fails if hosts with virtual gateways use a node's own address, or if the address monitor misses which node
/// answers or that two nodes do.
#[lab_test]
fn virtual_gateway_traffic_reaches_answering_node() {
    let lab = start_kernel_lab("virtual", |spec| (spec.nodes, spec.routing) = (2, Routing::Virtual));
    let gateways = lab.plan().gateways.clone();
    let change_addresses = |subcommand: &str, node: u32| {
        for (port, gateway) in [("outside", &gateways.outside), ("inside", &gateways.inside)] {
            let netns = lab.member(node).netns();
            netns.ip(&format!("address {subcommand} {}/24 dev {port}", gateway.ipv4)).unwrap();
            netns.ip(&format!("address {subcommand} {}/64 dev {port} nodad", gateway.ipv6)).unwrap();
        }
    };
    let monitored = [parse_ip(&gateways.outside.ipv4), parse_ip(&gateways.outside.ipv6)];
    let probe_source = ("10.81.1.99".parse().unwrap(), "fd81:1::99".parse().unwrap());
    let interval = Duration::from_millis(10);
    let counted = CountedClaims::All { node_macs: Vec::new() };
    let monitor =
        AddressMonitor::start(&lab.client(), "eth0", probe_source, &monitored, interval, &counted).unwrap();
    let wait_for_claim_periods = |count: usize| {
        wait_until(&format!("{count} have answered"), || {
            monitored.iter().all(|address| monitor.claim_periods(*address).len() >= count)
        });
    };
    change_addresses("add", 1);
    wait_for_claim_periods(1);
    let first = measure_forwarded_per_node(&lab);
    assert!(first[0].iter().all(|packets| *packets >= 400) && first[1] == [0, 0], "{first:?}");
    assert!(monitored.iter().all(|address| monitor.claim_periods(*address).len() == 1), "one node, one turn");

    let udp_flow = DuplexUdpFlow::start(&lab.client(), &lab.server(), lab.server_v4(4000), interval).unwrap();
    change_addresses("add", 2);
    // Three periods: node 1, node 2, and node 1 again.
    wait_for_claim_periods(3);
    wait_until("two answer at the same time", || {
        monitored.iter().all(|address| !monitor.longest_conflict(*address, WAIT_TIMEOUT).is_zero())
    });
    change_addresses("del", 1);
    for host in [lab.client(), lab.server()] {
        // Stand in for gratuitous ARP, because the kernel does not announce manually added addresses.
        host.ip("neigh flush dev eth0").unwrap();
    }
    udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap();
    drop(udp_flow);
    let second = measure_forwarded_per_node(&lab);
    assert!(second[1].iter().all(|packets| *packets >= 400) && second[0] == [0, 0], "{second:?}");
    assert_eq!(monitor.resets(), []);
}

/// Sends numbered datagrams from node 1 to node 2 over the sync segment, and then removes all impairments.
/// Returns the datagrams in arrival order, and the relay's report.
fn send_over_sync_link(lab: &TestLab, count: u32) -> (Vec<Vec<u8>>, RelayResponse) {
    let bind = |node: u32| {
        let address: SocketAddr = format!("10.90.0.{node}:7399").parse().unwrap();
        lab.member(node).netns().run(|| UdpSocket::bind(address)).unwrap().unwrap()
    };
    let (sender, receiver) = (bind(1), bind(2));
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let to = receiver.local_addr().unwrap();
    let number = |number: u32| [&number.to_be_bytes()[..], &[0; 28]].concat();
    let mut arrived = Vec::new();
    let mut buffer = [0; 64];
    let mut drain = |timeout: Duration| {
        receiver.set_read_timeout(Some(timeout)).unwrap();
        while let Ok(length) = receiver.recv(&mut buffer) {
            if buffer[..length] == *b"end" {
                return true;
            }
            arrived.push(buffer[..length].to_vec());
        }
        false
    };
    for n in 0..count {
        sender.send_to(&number(n), to).unwrap();
        drain(Duration::from_micros(100));
    }
    let report = lab.heal_links().unwrap();
    wait_until("the end arrives", || {
        sender.send_to(b"end", to).unwrap();
        drain(Duration::from_millis(200))
    });
    // Reordered datagrams arrive at most this long after the end marker.
    drain(Duration::from_millis(200));
    (arrived, report)
}

fn sequence_numbers(arrived: &[Vec<u8>]) -> Vec<u32> {
    arrived.iter().filter_map(|datagram| Some(u32::from_be_bytes(*datagram.first_chunk()?))).collect()
}

/// Fails if the relay's loss, duplication, corruption or reordering differs from the request, or if a second
/// request cancels the first.
#[lab_test]
fn sync_link_impairments_match_request() {
    let lab = start_kernel_lab("link", |spec| spec.nodes = 3);
    lab.heal_links().unwrap();
    let (unimpaired, _) = send_over_sync_link(&lab, 500);
    assert!(sequence_numbers(&unimpaired).into_iter().eq(0..500), "a healthy relay changes nothing");

    lab.change_link(1, 2, LinkChange { loss_pct: Some(30.0), ..LinkChange::NO_CHANGE }).unwrap();
    let (survivors, report) = send_over_sync_link(&lab, 1000);
    assert!((550..850).contains(&survivors.len()), "{}", survivors.len());
    let path = report.path("node1", "node2").unwrap();
    assert!((150..450).contains(&path.lost) && path.overflowed == 0, "{path:?}");

    // Two separate requests must combine.
    lab.change_link(1, 2, LinkChange { duplicate_pct: Some(100.0), ..LinkChange::NO_CHANGE }).unwrap();
    lab.change_link_one_way(1, 2, LinkChange { reorder_pct: Some(30.0), ..LinkChange::NO_CHANGE }).unwrap();
    let (duplicated, _) = send_over_sync_link(&lab, 300);
    let mut seen = sequence_numbers(&duplicated);
    assert!(!seen.is_sorted(), "some overtake others");
    seen.sort_unstable();
    assert!(seen.into_iter().eq((0..300).flat_map(|number| [number, number])), "each came twice");

    lab.change_link(1, 2, LinkChange { corrupt_pct: Some(100.0), ..LinkChange::NO_CHANGE }).unwrap();
    let (corrupted, _) = send_over_sync_link(&lab, 200);
    assert_eq!(corrupted.len(), 200, "receivers' kernels drop none");
    let flipped_bits = |datagram: &Vec<u8>, number: u32| -> u32 {
        let sent = [&number.to_be_bytes()[..], &[0; 28]].concat();
        datagram.iter().zip(sent).map(|(a, b)| (a ^ b).count_ones()).sum()
    };
    assert!(
        corrupted.iter().zip(0..).all(|(datagram, number)| flipped_bits(datagram, number) == 1),
        "one bit of each"
    );
}

/// Fails if delayed frames arrive early, if a one-way cut blocks the other direction, or if a third member is
/// affected.
#[lab_test]
fn delay_and_cuts_affect_only_named_paths() {
    let lab = start_kernel_lab("cut", |spec| (spec.nodes, spec.routing) = (3, Routing::Ecmp));
    lab.change_link(1, 2, LinkChange { delay_ms: Some(50.0), ..LinkChange::NO_CHANGE }).unwrap();
    let min_rtt_ms = |from: u32, to: &str| {
        let output = lab
            .member(from)
            .netns()
            .command("ping")
            .args(["-n", "-c3", "-i0.2", "-W20", to])
            .output()
            .unwrap();
        assert!(output.status.success(), "{from} to {to}: {output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        let times = text.lines().find_map(|line| line.strip_prefix("rtt min/avg/max/mdev = ")).unwrap();
        times.split('/').next().unwrap().parse::<f64>().unwrap()
    };
    for address in ["10.90.0.2", "fd90::2"] {
        assert!(min_rtt_ms(1, address) >= 100.0, "50 ms there and 50 ms back");
    }
    min_rtt_ms(1, "10.90.0.3");
    let delay_report = lab.heal_links().unwrap();
    assert_eq!(delay_report.path("node1", "node3").unwrap().impairment.delay_ms, 0.0);

    lab.change_link_one_way(1, 2, LinkChange::CUT).unwrap();
    let (received, report) = send_over_sync_link(&lab, 100);
    assert_eq!(received.len(), 0);
    assert!(report.path("node1", "node2").unwrap().dropped_by_cut >= 100);
    assert_eq!(report.path("node2", "node1").unwrap().dropped_by_cut, 0);
}

/// Fails if the lab's streams, trickle flows or paced connections fail with plain kernel forwarding.
#[lab_test]
fn long_lived_traffic_survives_kernel_rerouting() {
    let lab = start_kernel_lab("long", |spec| spec.nodes = 2);
    let (client, server) = (lab.client(), lab.server());
    let streams = lab.open_streams(lab.server_v4(7000), 50, Duration::from_millis(50));
    let flow_spec = |number: u16| TrickleFlowSpec {
        client_port: 30_000 + number,
        server_port: 7_100 + number % 3,
        interval: Duration::from_millis(100),
        initial_delay: Duration::from_millis(u64::from(number)),
    };
    let trickle =
        TrickleFlows::open(&client, &server, lab.server_v4(0).ip(), (0..50).map(flow_spec).collect())
            .unwrap();
    for node in [2, 1] {
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
        assert_eq!(trickle.find_dead_flows(WAIT_TIMEOUT), []);
        lab.route_via(node).unwrap();
    }
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    assert!(streams.verified_bytes() >= 50 * 3_000 && trickle.min_sent_per_flow() >= 3);
    let plan = lab.churn_spec(200, 8, 8000..8001);
    let start = now();
    let report = run_paced_churn(&client, &server, &plan, 200, &StopFlag::default()).unwrap();
    assert_eq!((report.completed, report.resets), (200, 0), "{:?}", report.errors);
    assert!(start.elapsed() >= Duration::from_millis(990), "no more than 200 a second");
}

fn run_lab_tool(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_tidegate-lab"))
        .args(arguments)
        .env("TIDEGATE_LAB_BIN", env!("CARGO_BIN_EXE_tidegate-lab"))
        .output()
        .unwrap()
}

/// Fails if `route` and `link` do not work on a lab created by another process, if they accept invalid
/// arguments, or if `down` leaves the relay running.
#[lab_test]
fn route_and_link_commands_control_running_lab() {
    let name = format!("r{}", std::process::id());
    let up = run_lab_tool(&[
        "up",
        "--forwarder",
        "kernel",
        "--name",
        &name,
        "--nodes",
        "2",
        "--routing",
        "asymmetric",
    ]);
    assert!(up.status.success(), "{}", String::from_utf8_lossy(&up.stderr));
    let run_on_lab = |subcommand: &str, options: &[&str]| {
        let output = run_lab_tool(&[&[subcommand, "--name", &name], options].concat());
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let moved = run_on_lab("route", &["--via", "node2"]);
    let routes = Command::new("ip").args(["-n", &format!("tg-{name}-client"), "route"]).output().unwrap();
    let bad_routes = [run_on_lab("route", &["--via", "node3"]), run_on_lab("route", &["--via", "1,2,1"])];
    let cut = run_on_lab("link", &["--between", "node1,2", "--delay", "5", "--cut", "node2-to-node1"]);
    let cut_both = run_on_lab("link", &["--between", "1,2", "--cut"]);
    let healed = run_on_lab("link", &["--heal"]);
    let bad_links = [
        run_on_lab("link", &["--between", "1,3", "--cut"]),
        run_on_lab("link", &["--between", "1,2", "--cut", "1-to-3"]),
        run_on_lab("link", &["--between", "1,2", "--loss", "101"]),
        run_on_lab("link", &["--cut"]),
    ];
    let record = std::fs::read_to_string(Path::new("/run/tidegate-lab").join(&name).join("relay.json"));
    let down = run_lab_tool(&["down", "--name", &name]);
    assert!(down.status.success());
    assert_eq!(moved.0, Some(0));
    let routes = String::from_utf8(routes.stdout).unwrap();
    assert!(routes.contains("default via 10.81.1.2"), "{routes}");
    assert!(bad_routes.iter().chain(&bad_links).all(|(code, _)| *code == Some(2)), "{bad_links:?}");
    let parse_report = |output: &(Option<i32>, String)| -> RelayResponse {
        assert_eq!(output.0, Some(0), "{output:?}");
        serde_json::from_str(&output.1).unwrap()
    };
    let delays_and_cuts = |report: &RelayResponse| {
        ["node1", "node2"].map(|from| {
            let to = if from == "node1" { "node2" } else { "node1" };
            let impairment = report.path(from, to).unwrap().impairment;
            (impairment.delay_ms, impairment.cut)
        })
    };
    assert_eq!(delays_and_cuts(&parse_report(&cut)), [(5.0, false), (5.0, true)]);
    assert_eq!(delays_and_cuts(&parse_report(&cut_both)), [(5.0, true), (5.0, true)]);
    assert_eq!(delays_and_cuts(&parse_report(&healed)), [(0.0, false), (0.0, false)]);
    let relay: ProcessId = serde_json::from_str(&record.unwrap()).unwrap();
    assert!(!relay.is_alive(), "{relay:?}");
    let namespaces = Command::new("ip").args(["netns", "list"]).output().unwrap();
    assert!(!String::from_utf8_lossy(&namespaces.stdout).contains(&name));
}
