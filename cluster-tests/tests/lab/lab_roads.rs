//! Tests the lab's rerouting and sync link impairments. The kernel forwards, so a failure here indicates a
//! fault in the lab, not in Tidegate.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use tidegate_lab::lab::link::{LinkChange, LinkReply};
use tidegate_lab::lab::{HostRoute, LabMember, Routing};
use tidegate_lab::sys::{ProcessId, Stop};
use tidegate_lab::traffic::{AddressWatch, Pulse, Trickle, TrickleFlow, UdpEcho, paced_churn};

use crate::common::{PATIENCE, TestLab, ip, kernel_forwarded, kernel_lab, now, until};

/// Runs 200 UDP echo flows per address family, and returns the IPv4 and IPv6 packets that each node
/// forwarded.
pub(super) fn shares(lab: &TestLab) -> Vec<[u64; 2]> {
    let forwarded = |member: LabMember<'_>| kernel_forwarded(&member.netns());
    let before: Vec<_> = lab.members().map(forwarded).collect();
    for address in [lab.server_v4(7), lab.server_v6(7)] {
        let _echo = UdpEcho::start(&lab.server(), address).unwrap();
        assert_eq!(lab.answered(address, 20_000..20_200), 200, "{address}");
    }
    let after = lab.members().map(forwarded);
    after.zip(before).map(|(after, before)| [after[0] - before[0], after[1] - before[1]]).collect()
}

/// Fails if a host hashes only addresses and so does not spread its flows, or if it uses a node that is not
/// in the route.
#[lab_test]
fn with_ecmp_flows_are_spread_over_the_nodes_that_are_named() {
    let lab = kernel_lab("ecmp", |spec| (spec.nodes, spec.routing) = (3, Routing::Ecmp));
    let all = shares(&lab);
    assert!(all.iter().flatten().all(|share| *share > 60), "{all:?}");
    lab.route(&HostRoute::spread(&[1, 3])).unwrap();
    let two = shares(&lab);
    assert!(two[0].iter().chain(&two[2]).all(|share| *share > 100) && two[1] == [0, 0], "{two:?}");
    lab.route_via(2).unwrap();
    let one = shares(&lab);
    assert!(one[1].iter().all(|share| *share >= 400), "{one:?}");
    assert_eq!((one[0], one[2]), ([0, 0], [0, 0]), "a next hop of before is still used");
}

/// Fails if replies take the same path as requests.
#[lab_test]
fn with_asymmetric_routes_answers_take_another_way() {
    let lab = kernel_lab("asym", |spec| (spec.nodes, spec.routing) = (3, Routing::Asymmetric));
    let first = shares(&lab);
    assert!(first[..2].iter().flatten().all(|share| (200..400).contains(share)), "{first:?}");
    assert_eq!(first[2], [0, 0], "{first:?}");
    lab.route(&HostRoute::split(3, 1)).unwrap();
    let moved = shares(&lab);
    assert!(moved[0].iter().chain(&moved[2]).all(|share| (200..400).contains(share)), "{moved:?}");
    assert_eq!(moved[1], [0, 0], "{moved:?}");
}

/// Fails if hosts with virtual gateways use a node's own address, or if the address monitor misses which node
/// answers or that two nodes do.
#[lab_test]
fn hosts_with_virtual_gateways_go_through_whoever_answers() {
    let lab = kernel_lab("virtual", |spec| (spec.nodes, spec.routing) = (2, Routing::Virtual));
    let gateways = lab.plan().gateways.clone();
    let addresses = |verb: &str, node: u32| {
        for (port, gateway) in [("outside", &gateways.outside), ("inside", &gateways.inside)] {
            let netns = lab.at(node).netns();
            netns.ip(&format!("address {verb} {}/24 dev {port}", gateway.ipv4)).unwrap();
            netns.ip(&format!("address {verb} {}/64 dev {port} nodad", gateway.ipv6)).unwrap();
        }
    };
    let asked = [ip(&gateways.outside.ipv4), ip(&gateways.outside.ipv6)];
    let station = ("10.81.1.99".parse().unwrap(), "fd81:1::99".parse().unwrap());
    let every = Duration::from_millis(10);
    let watch = AddressWatch::start(&lab.client(), "eth0", station, &asked, every).unwrap();
    let answered_by = |count: usize| {
        until(&format!("{count} have answered"), || {
            asked.iter().all(|address| watch.turns(*address).len() >= count)
        });
    };
    addresses("add", 1);
    answered_by(1);
    let first = shares(&lab);
    assert!(first[0].iter().all(|share| *share >= 400) && first[1] == [0, 0], "{first:?}");
    assert!(asked.iter().all(|address| watch.turns(*address).len() == 1), "one node, one turn");

    let pulse = Pulse::start(&lab.client(), &lab.server(), lab.server_v4(4000), every).unwrap();
    addresses("add", 2);
    // Three periods: node 1, node 2, and node 1 again.
    answered_by(3);
    until("two answer at the same time", || {
        asked.iter().all(|address| !watch.contested(*address, PATIENCE).is_zero())
    });
    addresses("del", 1);
    for host in [lab.client(), lab.server()] {
        // Stand in for gratuitous ARP, because the kernel does not announce manually added addresses.
        host.ip("neigh flush dev eth0").unwrap();
    }
    pulse.go_on(PATIENCE).unwrap();
    drop(pulse);
    let second = shares(&lab);
    assert!(second[1].iter().all(|share| *share >= 400) && second[0] == [0, 0], "{second:?}");
    assert_eq!(watch.resets(), []);
}

/// Sends numbered datagrams from node 1 to node 2 over the sync segment, and then removes all impairments.
/// Returns the datagrams in arrival order, and the relay's report.
fn send(lab: &TestLab, count: u32) -> (Vec<Vec<u8>>, LinkReply) {
    let bind = |node: u32| {
        let address: SocketAddr = format!("10.90.0.{node}:7399").parse().unwrap();
        lab.at(node).netns().run(|| UdpSocket::bind(address)).unwrap().unwrap()
    };
    let (sender, receiver) = (bind(1), bind(2));
    receiver.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
    let to = receiver.local_addr().unwrap();
    let number = |number: u32| [&number.to_be_bytes()[..], &[0; 28]].concat();
    let mut arrived = Vec::new();
    let mut buffer = [0; 64];
    let mut drain = |patience: Duration| {
        receiver.set_read_timeout(Some(patience)).unwrap();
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
    until("the end arrives", || {
        sender.send_to(b"end", to).unwrap();
        drain(Duration::from_millis(200))
    });
    // Reordered datagrams arrive at most this long after the end marker.
    drain(Duration::from_millis(200));
    (arrived, report)
}

fn numbers(arrived: &[Vec<u8>]) -> Vec<u32> {
    arrived.iter().filter_map(|one| Some(u32::from_be_bytes(*one.first_chunk()?))).collect()
}

/// Fails if the relay's loss, duplication, corruption or reordering differs from the request, or if a second
/// request cancels the first.
#[lab_test]
fn each_trouble_on_the_sync_link_is_what_was_asked_for() {
    let lab = kernel_lab("link", |spec| spec.nodes = 3);
    lab.heal_links().unwrap();
    let (good, _) = send(&lab, 500);
    assert!(numbers(&good).into_iter().eq(0..500), "a healthy relay changes nothing");

    lab.link(1, 2, LinkChange { loss_pct: Some(30.0), ..LinkChange::NOTHING }).unwrap();
    let (lost, report) = send(&lab, 1000);
    assert!((550..850).contains(&lost.len()), "{}", lost.len());
    let way = report.way("node1", "node2").unwrap();
    assert!((150..450).contains(&way.lost) && way.overflowed == 0, "{way:?}");

    // Two separate requests must combine.
    lab.link(1, 2, LinkChange { duplicate_pct: Some(100.0), ..LinkChange::NOTHING }).unwrap();
    lab.link_one_way(1, 2, LinkChange { reorder_pct: Some(30.0), ..LinkChange::NOTHING }).unwrap();
    let (twice, _) = send(&lab, 300);
    let mut seen = numbers(&twice);
    assert!(!seen.is_sorted(), "some overtake others");
    seen.sort_unstable();
    assert!(seen.into_iter().eq((0..300).flat_map(|number| [number, number])), "each came twice");

    lab.link(1, 2, LinkChange { corrupt_pct: Some(100.0), ..LinkChange::NOTHING }).unwrap();
    let (changed, _) = send(&lab, 200);
    assert_eq!(changed.len(), 200, "receivers' kernels drop none");
    let bits = |one: &Vec<u8>, number: u32| -> u32 {
        let sent = [&number.to_be_bytes()[..], &[0; 28]].concat();
        one.iter().zip(sent).map(|(a, b)| (a ^ b).count_ones()).sum()
    };
    assert!(changed.iter().zip(0..).all(|(one, number)| bits(one, number) == 1), "one bit of each");
}

/// Fails if delayed frames arrive early, if a one-way cut blocks the other direction, or if a third member is
/// affected.
#[lab_test]
fn delay_and_cuts_concern_the_ways_that_are_named() {
    let lab = kernel_lab("cut", |spec| (spec.nodes, spec.routing) = (3, Routing::Ecmp));
    lab.link(1, 2, LinkChange { delay_ms: Some(50.0), ..LinkChange::NOTHING }).unwrap();
    let ping = |from: u32, to: &str| {
        let output =
            lab.at(from).netns().command("ping").args(["-n", "-c3", "-i0.2", "-W20", to]).output().unwrap();
        assert!(output.status.success(), "{from} to {to}: {output:?}");
        let text = String::from_utf8(output.stdout).unwrap();
        let times = text.lines().find_map(|line| line.strip_prefix("rtt min/avg/max/mdev = ")).unwrap();
        times.split('/').next().unwrap().parse::<f64>().unwrap()
    };
    for address in ["10.90.0.2", "fd90::2"] {
        assert!(ping(1, address) >= 100.0, "50 ms there and 50 ms back");
    }
    ping(1, "10.90.0.3");
    let to_third = lab.heal_links().unwrap();
    assert_eq!(to_third.way("node1", "node3").unwrap().impairment.delay_ms, 0.0);

    lab.link_one_way(1, 2, LinkChange::CUT).unwrap();
    let (none, report) = send(&lab, 100);
    assert_eq!(none.len(), 0);
    assert!(report.way("node1", "node2").unwrap().cut_off >= 100);
    assert_eq!(report.way("node2", "node1").unwrap().cut_off, 0);
}

/// Fails if the lab's streams, trickle flows or paced connections fail with plain kernel forwarding.
#[lab_test]
fn long_lived_traffic_survives_moves_through_kernels_that_hold_no_state() {
    let lab = kernel_lab("long", |spec| spec.nodes = 2);
    let (client, server) = (lab.client(), lab.server());
    let streams = lab.streams(lab.server_v4(7000), 50, Duration::from_millis(50));
    let flow = |number: u16| TrickleFlow {
        client_port: 30_000 + number,
        server_port: 7_100 + number % 3,
        every: Duration::from_millis(100),
        phase: Duration::from_millis(u64::from(number)),
    };
    let trickle =
        Trickle::open(&client, &server, lab.server_v4(0).ip(), (0..50).map(flow).collect()).unwrap();
    for node in [2, 1] {
        streams.go_on(PATIENCE).unwrap();
        assert_eq!(trickle.dead(PATIENCE), []);
        lab.route_via(node).unwrap();
    }
    streams.go_on(PATIENCE).unwrap();
    assert!(streams.checked() >= 50 * 3_000 && trickle.sent_least() >= 3);
    let plan = lab.churn_plan(200, 8, 8000..8001);
    let start = now();
    let report = paced_churn(&client, &server, &plan, 200, &Stop::default()).unwrap();
    assert_eq!((report.completed, report.resets), (200, 0), "{:?}", report.errors);
    assert!(start.elapsed() >= Duration::from_millis(990), "no more than 200 a second");
}

fn tool(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_tidegate-lab"))
        .args(arguments)
        .env("TIDEGATE_LAB_BIN", env!("CARGO_BIN_EXE_tidegate-lab"))
        .output()
        .unwrap()
}

/// Fails if `route` and `link` do not work on a lab created by another process, if they accept invalid
/// arguments, or if `down` leaves the relay running.
#[lab_test]
fn route_and_link_work_on_a_lab_that_is_up_and_down_ends_the_relay() {
    let name = format!("r{}", std::process::id());
    let up =
        tool(&["up", "--forwarder", "kernel", "--name", &name, "--nodes", "2", "--routing", "asymmetric"]);
    assert!(up.status.success(), "{}", String::from_utf8_lossy(&up.stderr));
    let on = |verb: &str, options: &[&str]| {
        let output = tool(&[&[verb, "--name", &name], options].concat());
        (output.status.code(), String::from_utf8(output.stdout).unwrap())
    };
    let moved = on("route", &["--via", "node2"]);
    let routes = Command::new("ip").args(["-n", &format!("tg-{name}-client"), "route"]).output().unwrap();
    let bad_routes = [on("route", &["--via", "node3"]), on("route", &["--via", "1,2,1"])];
    let cut = on("link", &["--between", "node1,2", "--delay", "5", "--cut", "node2-to-node1"]);
    let again = on("link", &["--between", "1,2", "--cut"]);
    let healed = on("link", &["--heal"]);
    let bad_links = [
        on("link", &["--between", "1,3", "--cut"]),
        on("link", &["--between", "1,2", "--cut", "1-to-3"]),
        on("link", &["--between", "1,2", "--loss", "101"]),
        on("link", &["--cut"]),
    ];
    let record = std::fs::read_to_string(Path::new("/run/tidegate-lab").join(&name).join("relay.json"));
    let down = tool(&["down", "--name", &name]);
    assert!(down.status.success());
    assert_eq!(moved.0, Some(0));
    let routes = String::from_utf8(routes.stdout).unwrap();
    assert!(routes.contains("default via 10.81.1.2"), "{routes}");
    assert!(bad_routes.iter().chain(&bad_links).all(|(code, _)| *code == Some(2)), "{bad_links:?}");
    let report = |said: &(Option<i32>, String)| -> LinkReply {
        assert_eq!(said.0, Some(0), "{said:?}");
        serde_json::from_str(&said.1).unwrap()
    };
    let ways = |report: &LinkReply| {
        ["node1", "node2"].map(|from| {
            let to = if from == "node1" { "node2" } else { "node1" };
            let wrong = report.way(from, to).unwrap().impairment;
            (wrong.delay_ms, wrong.cut)
        })
    };
    assert_eq!(ways(&report(&cut)), [(5.0, false), (5.0, true)]);
    assert_eq!(ways(&report(&again)), [(5.0, true), (5.0, true)]);
    assert_eq!(ways(&report(&healed)), [(0.0, false), (0.0, false)]);
    let relay: ProcessId = serde_json::from_str(&record.unwrap()).unwrap();
    assert!(!relay.is_alive(), "{relay:?}");
    let left = Command::new("ip").args(["netns", "list"]).output().unwrap();
    assert!(!String::from_utf8_lossy(&left.stdout).contains(&name));
}
