//! Tests IPFIX flow export against a real collector.

use std::net::UdpSocket;
use std::process::Stdio;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::UdpEcho;

use crate::common::cluster::start_cluster;
use crate::common::gateway::ChildGuard;
use crate::common::replication::wait_in_sync;
use crate::common::{ATTEMPT_TIMEOUT, now, wait_for, wait_until};
use tidegate_lab::sys::UnpackedPackages;

/// nfdump's output format for a record.
const NFDUMP_FORMAT: &str = "fmt:%pr %sa %sp %da %dp %xsa %xsp %xda %xdp %pkt %byt";

/// Fails if nfdump cannot parse a record, if a NAT address or port is wrong, if a session without `log =
/// true` is missing, or if both nodes export the same session.
#[lab_test]
fn nfdump_reads_sessions_with_nat_endpoints() {
    let nfdump = UnpackedPackages::find("nfdump").unwrap();
    let lab = start_cluster("ipfix", 2, false, |spec| {
        let nat = "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"group\"\n";
        let logging_policy = DEFAULT_POLICY.replace("action = \"deny\"", "action = \"deny\"\nlog = true");
        (spec.routing, spec.policy) =
            (Routing::Virtual, Some(format!("{logging_policy}{VIRTUAL_GROUP_TOML}{nat}")));
        spec.extra_node_config =
            "[[log.ipfix]]\ncollector = \"10.81.2.10:4739\"\ntemplate_interval_s = 1\n".to_owned();
    });
    wait_in_sync(&lab);
    // The collector starts after the first templates were sent, like a collector that has been restarted.
    let (server, flows_dir) = (lab.server(), lab.member(1).plan().dir.join("flows"));
    std::fs::create_dir(&flows_dir).unwrap();
    let mut collector = nfdump.command(&server, "usr/bin/nfcapd");
    collector.args(["-p", "4739", "-t", "2", "-w"]).arg(&flows_dir).stderr(Stdio::null());
    let _collector = ChildGuard(collector.spawn().unwrap());
    wait_until("it listens", || run_in(Some(&server), "ss", &["-uln"]).unwrap().stdout.contains(":4739"));

    let dump = |format: &str, filter: &str| {
        let mut dump = nfdump.command(&server, "usr/bin/nfdump");
        let output =
            dump.args(["-q", "-6", "-o", format, "-R"]).arg(&flows_dir).arg(filter).output().unwrap();
        let output = String::from_utf8(output.stdout).unwrap();
        output.lines().map(|it| it.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>()
    };
    let warmup_socket = lab.client().run(|| UdpSocket::bind("0.0.0.0:3998")).unwrap().unwrap();
    let listening_since = now();
    wait_until("it has the templates", || {
        warmup_socket.send_to(&[0], lab.server_v4(9)).unwrap();
        dump(NFDUMP_FORMAT, "port 3998").iter().any(|line| line.starts_with("UDP"))
    });
    assert!(
        listening_since.elapsed().as_secs() < 15,
        "`template_interval_s` was ignored; its default is 30 s"
    );

    let servers = [lab.server_v4(7), lab.server_v6(7)];
    let _echoes = servers.map(|echo| UdpEcho::start(&server, echo).unwrap());
    for (echo, source) in servers.into_iter().zip(["10.81.1.10", "fd81:1::10"]) {
        // Warm up the neighbour entries and NAT ports, so that nothing below needs to be sent twice.
        assert_eq!(lab.count_answered_flows(echo, [3_999]), 1);
        let client = lab.client().run(|| UdpSocket::bind((source, 4_000))).unwrap().unwrap();
        client.set_read_timeout(Some(10 * ATTEMPT_TIMEOUT)).unwrap();
        for _ in 0..3 {
            client.send_to(&[0; 100], echo).unwrap();
            client.recv(&mut [0; 100]).unwrap();
        }
        client.send_to(&[0; 10], (echo.ip(), 9)).unwrap();
    }
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();

    let mut expected = [
        "UDP 10.81.1.10 4000 10.81.2.10 7 10.81.2.254 4000 10.81.2.10 7 0 0",
        "UDP 10.81.1.10 4000 10.81.2.10 7 10.81.2.254 4000 10.81.2.10 7 3 384",
        "UDP 10.81.2.10 7 10.81.2.254 4000 10.81.2.10 7 10.81.1.10 4000 3 384",
        "UDP 10.81.1.10 4000 10.81.2.10 9 0.0.0.0 0 0.0.0.0 0 1 38",
        "UDP fd81:1::10 4000 fd81:2::10 7 0.0.0.0 0 0.0.0.0 0 3 444",
        "UDP fd81:2::10 7 fd81:1::10 4000 0.0.0.0 0 0.0.0.0 0 3 444",
        "UDP fd81:1::10 4000 fd81:2::10 9 0.0.0.0 0 0.0.0.0 0 1 58",
    ];
    let mut records = wait_for("nfdump has all records", || {
        Some(dump(NFDUMP_FORMAT, "port 4000")).filter(|it| it.len() >= expected.len())
    });
    records.sort();
    expected.sort_unstable();
    assert_eq!(records, expected);
    let raw = dump("raw", "port 4000");
    let count = |event: &str| raw.iter().filter(|line| line.starts_with(event)).count();
    assert_eq!(["nat event = 4:", "nat event = 5:"].map(count), [1, 1], "{raw:#?}");
}
