//! Tests that the daemon keeps forwarding, and reports the problem, when a resource that it depends on is
//! missing at startup or later. `docs/operating/fail-closed.md` lists the cases, and `flaps` covers
//! interfaces.

use std::fs::File;
use std::net::{Ipv6Addr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;

use etherparse::PacketBuilder;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, METRICS_LISTEN, http_get};
use tidegate_lab::sys::{Stop, run};
use tidegate_lab::traffic::{RawWire, UdpEcho};

use crate::common::cluster::{cluster, forwards, view, wait_whole};
use crate::common::{TestLab, lab, until};

/// A rate limit high enough to log every flow, and a syslog server that is not listening.
const LOGS: &str =
    "\n[log]\nrate_per_s = 100000\n[[log.syslog]]\nserver = \"127.0.0.1:5514\"\ntransport = \"tcp\"\n";
/// UID of `nobody` and GID of `nogroup` on Debian.
const NOBODY: u32 = 65_534;
/// Flows per round. Each logs one line when it starts.
const FLOWS: u16 = 600;

/// Returns true if the member reports a degraded reason that contains `words`.
fn lacks(member: LabMember<'_>, words: &str) -> bool {
    let status = member.json(&["status"]).ok();
    let degraded = status.as_ref().and_then(|status| status["degraded"].as_array());
    degraded.into_iter().flatten().any(|why| why.as_str().is_some_and(|why| why.contains(words)))
}

fn all_pass(lab: &TestLab, first: u16) {
    assert_eq!(lab.answered(lab.server_v4(7), first..first + FLOWS), usize::from(FLOWS));
}

/// Fails if the daemon blocks or exits because one of these resources is unavailable, does not report the
/// problem, or does not use the resource once it is available.
#[lab_test]
fn a_node_forwards_without_log_metrics_address_and_syslog_server() {
    let lab = lab("surroundings", |spec| {
        spec.policy = Some(DEFAULT_POLICY.replace("action = ", "log = true\naction = "));
        spec.node_extra = LOGS.to_owned();
    });
    let _echo = UdpEcho::start(&lab.server(), lab.server_v4(7)).unwrap();
    all_pass(&lab, 10_000);

    let node = lab.at(1);
    node.terminate().unwrap();
    let log = &node.plan().log;
    std::fs::remove_file(log).unwrap();
    run("mkfifo", &[&log.display().to_string()]).unwrap();
    let reader = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(log).unwrap();
    let taken = lab.node().run(|| TcpListener::bind(METRICS_LISTEN)).unwrap().unwrap();
    node.spawn().unwrap();
    until("it says that its metrics address is taken", || lacks(node, "metrics are unavailable"));
    // Log until both the pipe and the daemon's queue overflow.
    let mut ports = (20_000..).step_by(FLOWS.into());
    until("it says that nobody reads its log", || {
        all_pass(&lab, ports.next().unwrap());
        lacks(node, "cannot write the log")
    });
    drop(reader);
    all_pass(&lab, 60_000);

    drop(taken);
    until("metrics are served once their address is free", || {
        http_get(&lab.node(), "/metrics").is_ok_and(|(status, _)| status == 200)
    });
    assert!(!lacks(node, "metrics are unavailable"));
}

/// Fails if a member without its sync address exits or stops forwarding, does not reconnect once the address
/// returns, or does not announce a new address.
#[lab_test]
fn a_member_forwards_without_its_address_and_is_found_at_another_one() {
    let lab = cluster("readdressed", 2, true, |_| ());
    let member = lab.at(2);
    let old = member.plan().sync.as_ref().unwrap().ipv4.clone();
    let address = |verb: &str, address: &str| {
        member.netns().ip(&format!("address {verb} {address}/24 dev sync")).unwrap();
    };
    address("del", &old);
    assert!(forwards(&lab, 2), "its address went away");
    member.terminate().unwrap();
    member.spawn().unwrap();
    until("it forwards from its start on", || forwards(&lab, 2));
    assert!(lacks(
        member,
        &format!("other members connect to this member at {old}:7400, but that address is not assigned")
    ));
    address("add", &old);
    wait_whole(&lab);

    let new = format!("{old}2");
    member.terminate().unwrap();
    address("del", &old);
    address("add", &new);
    let config = std::fs::read_to_string(&member.plan().config).unwrap();
    let config = config.replace("[cluster]\n", &format!("[cluster]\nlisten = [\"{new}\"]\n"));
    std::fs::write(&member.plan().config, config).unwrap();
    member.spawn().unwrap();
    until("the others know its new address", || {
        let view = view(lab.at(1)).unwrap_or_default();
        let mut members = view["members"].as_array().into_iter().flatten();
        members.any(|it| it["node"] == member.name() && it["addresses"][0] == format!("{new}:7400"))
    });
    wait_whole(&lab);
}

/// A small tmpfs for a member's identity and Raft store.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(member: LabMember<'_>) -> SmallDisk {
        let at = member.plan().cluster_dir.clone();
        std::fs::create_dir_all(&at).unwrap();
        run("mount", &["-t", "tmpfs", "-o", "size=12m,mode=700", "tmpfs", &at.display().to_string()])
            .unwrap();
        SmallDisk(at)
    }

    fn fill(&self) {
        let mut file = File::create(self.0.join("filler")).unwrap();
        while std::io::Write::write_all(&mut file, &[0x5a; 4096]).is_ok() {}
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because the daemon may still have files open.
        if let Err(error) = run("umount", &["--lazy", &self.0.display().to_string()]) {
            eprintln!("{error}");
        }
    }
}

/// Fails if a member with a full disk does not start, or denies traffic that the last committed policy
/// permits.
#[lab_test]
fn a_member_starts_on_a_full_disk_and_forwards() {
    let lab = lab("full-start", |spec| (spec.nodes, spec.clustered, spec.capacity) = (2, false, 10_000));
    let member = lab.at(2);
    member.terminate().unwrap();
    let disk = SmallDisk::mount(member);
    member.start(&Stop::default()).unwrap();
    lab.form_cluster(&Stop::default(), |_| ()).unwrap();
    wait_whole(&lab);
    disk.fill();
    member.terminate().unwrap();
    member.spawn().unwrap();
    until("it forwards from its start on", || forwards(&lab, 2));
    std::fs::remove_file(disk.0.join("filler")).unwrap();
    member.terminate().unwrap();
    member.start(&Stop::default()).unwrap();
    wait_whole(&lab);
}

/// Builds a router advertisement with a router lifetime of 30 minutes.
fn router_advertisement(wire: &RawWire) -> Vec<u8> {
    let all_nodes: Ipv6Addr = "ff02::1".parse().unwrap();
    let router: Ipv6Addr = "fe80::7".parse().unwrap();
    let frame = PacketBuilder::ethernet2(wire.mac(), [0x33, 0x33, 0, 0, 0, 1])
        .ipv6(router.octets(), all_nodes.octets(), 255)
        .icmpv6_raw(134, 0, [64, 0, 7, 8]);
    let mut bytes = Vec::new();
    frame.write(&mut bytes, &[0; 8]).unwrap();
    bytes
}

/// Fails if starting the daemon removes the default route that the management interface learned from a router
/// advertisement.
#[lab_test]
fn the_machine_keeps_the_default_route_that_it_has_learned() {
    let lab = lab("learned-route", |_| ());
    let node = lab.node();
    let has_route = || node.ip("-6 route show default").unwrap().contains("fe80::7 dev mgmt");
    lab.at(1).terminate().unwrap();
    node.ip("link add mgmt type veth peer name far").unwrap();
    for interface in ["mgmt", "far"] {
        node.ip(&format!("link set {interface} up")).unwrap();
    }
    node.set_sysctl("net/ipv6/conf/mgmt/accept_ra", "1").unwrap();
    // Restore the setting from before the daemon's first start.
    node.set_sysctl("net/ipv6/conf/inside/forwarding", "0").unwrap();
    let far = RawWire::open_to_send(&node, "far").unwrap();
    until("the machine has learned its route", || {
        far.send(&router_advertisement(&far)).unwrap();
        has_route()
    });
    lab.at(1).start(&Stop::default()).unwrap();
    until("hosts are told of a router", || {
        node.sysctl("net/ipv6/conf/inside/forwarding").is_ok_and(|is| is == "1")
    });
    assert!(has_route());
    assert_eq!(node.sysctl("net/ipv6/conf/mgmt/accept_ra").unwrap(), "1");
}

/// Fails if a member of `read_group` cannot read or can make changes, or if another user gets access.
#[lab_test]
fn a_group_may_read_and_change_nothing() {
    let lab = lab("readers", |_| ());
    let member = lab.at(1);
    member.terminate().unwrap();
    let config = std::fs::read_to_string(&member.plan().config).unwrap();
    let config = config.replace("[control]\n", "[control]\nread_group = \"nogroup\"\n");
    std::fs::write(&member.plan().config, config).unwrap();
    member.start(&Stop::default()).unwrap();
    let socket = member.plan().control.to_str().unwrap();
    let asks = |group: u32, method: &str, path: &str| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "-X", method, "--unix-socket", socket]);
        let answer = curl.arg(format!("http://node{path}")).uid(NOBODY).gid(group).output().unwrap();
        String::from_utf8(answer.stdout).unwrap()
    };
    assert_eq!(asks(NOBODY, "GET", "/v1/status"), "200");
    assert_eq!(asks(NOBODY, "POST", "/v1/policy/reload"), "403");
    // Capture is not read-only access, because payloads can contain passwords.
    assert_eq!(asks(NOBODY, "POST", "/v1/sessions/capture"), "403");
    assert_eq!(asks(NOBODY, "GET", "/v1/sessions/capture?lasts_ms=1"), "405");
    assert_eq!(asks(NOBODY - 1, "GET", "/v1/status"), "403");
    lab.json(&["policy", "reload"]).unwrap();
}
