//! Tests that the daemon keeps forwarding, and reports the problem, when a resource that it depends on is
//! missing at startup or later. `docs/operating/security.md` lists the cases, and `flaps` covers
//! interfaces.

use std::fs::File;
use std::net::{Ipv6Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;

use etherparse::PacketBuilder;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, METRICS_LISTEN, http_get};
use tidegate_lab::sys::{StopFlag, run};
use tidegate_lab::traffic::{PacketSocket, UdpEcho};

use crate::common::cluster::{cluster_view, probe_forwarding, start_cluster, wait_converged};
use crate::common::disk::SmallTmpfs;
use crate::common::{TestLab, start_lab, wait_until};

/// A rate limit high enough to log every flow, and a syslog server that is not listening.
const LOG_CONFIG: &str =
    "\n[log]\nrate_per_s = 100000\n[[log.syslog]]\nserver = \"127.0.0.1:5514\"\ntransport = \"tcp\"\n";
/// UID of `nobody` and GID of `nogroup` on Debian.
const NOBODY_ID: u32 = 65_534;
/// Flows per round. Each logs one line when it starts.
const FLOWS_PER_ROUND: u16 = 600;

/// Returns true if the member reports a degraded reason that contains `text`.
fn has_degraded_reason(member: LabMember<'_>, text: &str) -> bool {
    let status = member.status().ok();
    let degraded = status.as_ref().and_then(|status| status["degraded"].as_array());
    degraded.into_iter().flatten().any(|reason| reason.as_str().is_some_and(|reason| reason.contains(text)))
}

fn assert_all_flows_pass(lab: &TestLab, first_port: u16) {
    assert_eq!(
        lab.count_answered_flows(lab.server_v4(7), first_port..first_port + FLOWS_PER_ROUND),
        usize::from(FLOWS_PER_ROUND)
    );
}

/// Fails if the daemon blocks or exits because one of these resources is unavailable, does not report the
/// problem, or does not use the resource once it is available.
#[lab_test]
fn node_forwards_without_log_metrics_or_syslog() {
    let lab = start_lab("surroundings", |spec| {
        spec.policy = Some(DEFAULT_POLICY.replace("action = ", "log = true\naction = "));
        spec.extra_node_config = LOG_CONFIG.to_owned();
    });
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7)).unwrap();
    assert_all_flows_pass(&lab, 10_000);

    let node = lab.member(1);
    node.terminate().unwrap();
    let log = &node.plan().log_path;
    std::fs::remove_file(log).unwrap();
    run("mkfifo", &[&log.display().to_string()]).unwrap();
    let reader = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(log).unwrap();
    let blocking_listener = lab.node().run(|| TcpListener::bind(METRICS_LISTEN)).unwrap().unwrap();
    node.spawn().unwrap();
    wait_until("it says that its metrics address is taken", || {
        has_degraded_reason(node, "metrics are unavailable")
    });
    // Log until both the pipe and the daemon's queue overflow.
    let mut ports = (20_000..).step_by(FLOWS_PER_ROUND.into());
    wait_until("it says that nobody reads its log", || {
        assert_all_flows_pass(&lab, ports.next().unwrap());
        has_degraded_reason(node, "cannot write the log")
    });
    drop(reader);
    assert_all_flows_pass(&lab, 60_000);

    drop(blocking_listener);
    wait_until("metrics are served once their address is free", || {
        http_get(&lab.node(), "/metrics").is_ok_and(|(status, _)| status == 200)
    });
    assert!(!has_degraded_reason(node, "metrics are unavailable"));
}

/// Fails if a member without its sync address exits or stops forwarding, does not reconnect once the address
/// returns, or does not announce a new address.
#[lab_test]
fn member_survives_sync_address_loss_and_change() {
    let lab = start_cluster("readdressed", 2, true, |_| ());
    let member = lab.member(2);
    let old_address = member.plan().sync_port.as_ref().unwrap().ipv4.clone();
    let address = |subcommand: &str, address: &str| {
        member.netns().ip(&format!("address {subcommand} {address}/24 dev sync")).unwrap();
    };
    address("del", &old_address);
    assert!(probe_forwarding(&lab, 2), "its address went away");
    member.terminate().unwrap();
    member.spawn().unwrap();
    wait_until("it forwards from its start on", || probe_forwarding(&lab, 2));
    assert!(has_degraded_reason(
        member,
        &format!(
            "other members connect to this member at {old_address}:7400, but that address is not assigned"
        )
    ));
    address("add", &old_address);
    wait_converged(&lab);

    let new_address = format!("{old_address}2");
    member.terminate().unwrap();
    address("del", &old_address);
    address("add", &new_address);
    let config = std::fs::read_to_string(&member.plan().config_path).unwrap();
    let config = config.replace("[cluster]\n", &format!("[cluster]\nlisten = [\"{new_address}\"]\n"));
    std::fs::write(&member.plan().config_path, config).unwrap();
    member.spawn().unwrap();
    wait_until("the others know its new address", || {
        let view = cluster_view(lab.member(1)).unwrap_or_default();
        let mut members = view["members"].as_array().into_iter().flatten();
        members.any(|it| it["node"] == member.name() && it["addresses"][0] == format!("{new_address}:7400"))
    });
    wait_converged(&lab);
}

/// Fails if a member with a full disk does not start, or denies traffic that the last committed policy
/// permits.
#[lab_test]
fn member_starts_and_forwards_on_full_disk() {
    let lab =
        start_lab("full-start", |spec| (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000));
    let member = lab.member(2);
    member.terminate().unwrap();
    let disk = SmallTmpfs::mount(member);
    member.start(&StopFlag::default()).unwrap();
    lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
    wait_converged(&lab);
    disk.fill();
    member.terminate().unwrap();
    member.spawn().unwrap();
    wait_until("it forwards from its start on", || probe_forwarding(&lab, 2));
    disk.remove_filler();
    member.terminate().unwrap();
    member.start(&StopFlag::default()).unwrap();
    wait_converged(&lab);
}

/// Builds a router advertisement with a router lifetime of 30 minutes.
fn router_advertisement(socket: &PacketSocket) -> Vec<u8> {
    let all_nodes: Ipv6Addr = "ff02::1".parse().unwrap();
    let router: Ipv6Addr = "fe80::7".parse().unwrap();
    let frame = PacketBuilder::ethernet2(socket.mac(), [0x33, 0x33, 0, 0, 0, 1])
        .ipv6(router.octets(), all_nodes.octets(), 255)
        .icmpv6_raw(134, 0, [64, 0, 7, 8]);
    let mut bytes = Vec::new();
    frame.write(&mut bytes, &[0; 8]).unwrap();
    bytes
}

/// Fails if starting the daemon removes the default route that the management interface learned from a router
/// advertisement.
#[lab_test]
fn startup_keeps_learned_ipv6_default_route() {
    let lab = start_lab("learned-route", |_| ());
    let node = lab.node();
    let has_route = || node.ip("-6 route show default").unwrap().contains("fe80::7 dev mgmt");
    lab.member(1).terminate().unwrap();
    node.ip("link add mgmt type veth peer name far").unwrap();
    for interface in ["mgmt", "far"] {
        node.ip(&format!("link set {interface} up")).unwrap();
    }
    node.set_sysctl("net/ipv6/conf/mgmt/accept_ra", "1").unwrap();
    // Restore the setting from before the daemon's first start.
    node.set_sysctl("net/ipv6/conf/inside/forwarding", "0").unwrap();
    let router_socket = PacketSocket::open_sender(&node, "far").unwrap();
    wait_until("the machine has learned its route", || {
        router_socket.send(&router_advertisement(&router_socket)).unwrap();
        has_route()
    });
    lab.member(1).start(&StopFlag::default()).unwrap();
    wait_until("hosts are told of a router", || {
        node.sysctl("net/ipv6/conf/inside/forwarding").is_ok_and(|value| value == "1")
    });
    assert!(has_route());
    assert_eq!(node.sysctl("net/ipv6/conf/mgmt/accept_ra").unwrap(), "1");
}

/// Fails if a member of `read_group` cannot read or can make changes, or if another user gets access.
#[lab_test]
fn read_group_has_read_only_access() {
    let lab = start_lab("readers", |_| ());
    let member = lab.member(1);
    member.terminate().unwrap();
    let config = std::fs::read_to_string(&member.plan().config_path).unwrap();
    let config = config.replace("[control]\n", "[control]\nread_group = \"nogroup\"\n");
    std::fs::write(&member.plan().config_path, config).unwrap();
    member.start(&StopFlag::default()).unwrap();
    let socket = member.plan().control_socket.to_str().unwrap();
    let request_status = |group: u32, method: &str, path: &str| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "-X", method, "--unix-socket", socket]);
        let output = curl.arg(format!("http://node{path}")).uid(NOBODY_ID).gid(group).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert_eq!(request_status(NOBODY_ID, "GET", "/v1/status"), "200");
    assert_eq!(request_status(NOBODY_ID, "POST", "/v1/policy/reload"), "403");
    // Capture is not read-only access, because payloads can contain passwords.
    assert_eq!(request_status(NOBODY_ID, "POST", "/v1/sessions/capture"), "403");
    assert_eq!(request_status(NOBODY_ID, "GET", "/v1/sessions/capture?lasts_ms=1"), "405");
    assert_eq!(request_status(NOBODY_ID - 1, "GET", "/v1/status"), "403");
    lab.json(&["policy", "reload"]).unwrap();
}
