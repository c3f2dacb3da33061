//! Tests of the lab itself. A failure here indicates a fault in the lab, not in Tidegate.

use std::process::{Command, Stdio};

use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{ChurnSpec, HttpServer, UdpEcho, fetch, run_churn, write_random_file};

use super::routing::measure_forwarded_per_node;
use crate::common::{
    WAIT_TIMEOUT, lab_name_prefix, parse_ip, send_sigint, sleep, start_kernel_lab, start_lab, wait_for,
    wait_until,
};

/// Fails if the lab's addresses, routes or traffic generators are wrong, which other tests would blame on the
/// node.
#[lab_test]
fn hosts_connect_through_kernel_forwarding() {
    let lab = start_kernel_lab("hosts", |spec| spec.extra_client_addresses = 3);
    for (address, port) in [(lab.server_v4(7), 7), (lab.server_v6(7), 7)] {
        let _echo = UdpEcho::start(&lab.server(), address).unwrap();
        assert_eq!(lab.count_answered_flows(address, 20_000..20_300), 300, "port {port}");
    }
    let plan = ChurnSpec {
        sources: (0..4).map(|index| parse_ip(&lab.plan().links[0].host_ipv4(index))).collect(),
        ..lab.churn_spec(400, 16, 8000..8008)
    };
    let report = run_churn(&lab.client(), &lab.server(), &plan, &StopFlag::default()).unwrap();
    assert_eq!((report.completed, report.failed), (400, 0), "{:?}", report.errors);
}

/// Fails if a segment does not connect its hosts, or if rerouting does not move both directions.
#[lab_test]
fn hosts_connect_through_each_node() {
    let lab = start_kernel_lab("segments", |spec| spec.nodes = 3);
    for node in 1..=3 {
        lab.route_via(node).unwrap();
        for (number, forwarded) in (1..).zip(measure_forwarded_per_node(&lab)) {
            // The node on the path forwards requests and replies. The other nodes forward nothing.
            let is_expected =
                if number == node { forwarded.iter().all(|it| *it >= 400) } else { forwarded == [0, 0] };
            assert!(is_expected, "{forwarded:?} at node{number}, through node{node}");
        }
    }
    for pair in [(1, "10.90.0.3"), (3, "fd90::2")] {
        let ping = run_in(Some(&lab.member(pair.0).netns()), "ping", &["-c1", "-W20", pair.1]).unwrap();
        assert!(ping.success, "{pair:?}: {}", ping.stdout);
    }
}

/// Fails if a daemon does not forward correctly through a bridge, or if `up` does not start everything that
/// several nodes need.
#[lab_test]
fn nodes_without_cluster_forward_independently() {
    let lab = start_lab("alone", |spec| (spec.nodes, spec.clustered) = (2, false));
    let address = lab.server_v4(7);
    let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let expected_hash = write_random_file(&file, 3_000_001, 8).unwrap();
    let server = HttpServer::start(&lab.server(), lab.server_v6(8080), &file);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    for (node, other) in [(1, 2), (2, 1)] {
        lab.route_via(node).unwrap();
        let first_port = 20_000 + 100 * u16::try_from(node).unwrap();
        assert_eq!(lab.count_answered_flows(address, first_port..first_port + 20), 20, "through node {node}");
        let download = fetch(&lab.client(), lab.server_v6(8080), &StopFlag::default(), |_| ()).unwrap();
        assert_eq!((download.0, &download.1), (3_000_001, &expected_hash), "through node {node}");
        let filter = ["--source-port", &format!("{first_port}-{}", first_port + 19)];
        assert_eq!(lab.member(node).sessions(&filter).unwrap().len(), 20);
        assert_eq!(lab.member(other).sessions(&filter).unwrap().len(), 0);
    }
    drop(server);
}

/// Fails if the lab's HTTP server or client corrupts the file or its hash.
#[lab_test]
fn http_download_arrives_intact() {
    let lab = start_kernel_lab("file", |_| ());
    let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let expected_hash = write_random_file(&file, 3_000_001, 7).unwrap();
    let address = lab.server_v6(8080);
    let server = HttpServer::start(&lab.server(), address, &file).unwrap();
    let download = fetch(&lab.client(), address, &StopFlag::default(), |_| ());
    drop(server);
    assert_eq!(download.unwrap(), (3_000_001, expected_hash));
}

/// Fails if `up` prints anything but the documented JSON object, if a second lab disturbs the first, or if
/// `down` leaves anything behind.
#[lab_test]
fn up_prints_json_and_down_removes_everything() {
    let name = |suffix: &str| format!("u{}-{suffix}", std::process::id());
    let binary = env!("CARGO_BIN_EXE_tidegate-lab");
    let run = |arguments: &[&str]| Command::new(binary).args(arguments).output().unwrap();
    let up = |name: &str, nodes| run(&["up", "--forwarder", "kernel", "--name", name, "--nodes", nodes]);
    let (a, b) = (name("a"), name("b"));
    let first = up(&a, "1");
    assert!(first.status.success(), "{}", String::from_utf8_lossy(&first.stderr));
    let duplicate = up(&a, "1");
    let second = up(&b, "2");
    let description: serde_json::Value = serde_json::from_slice(&first.stdout).unwrap();
    let client = description["client"]["netns"].as_str().unwrap().to_owned();
    let ping = Command::new("ip")
        .args(["netns", "exec", &client, "ping", "-c", "1", "-W", "20"])
        .arg(description["server"]["ipv6"].as_str().unwrap())
        .output()
        .unwrap();
    let downs = [run(&["down", "--name", &a]), run(&["down", "--name", &b]), run(&["down", "--name", &a])];
    assert!(!duplicate.status.success(), "a name was given twice");
    assert!(second.status.success() && ping.status.success());
    assert!(downs.iter().all(|down| down.status.success()));
    for key in ["ipv4", "ipv6"] {
        assert_eq!(description["virtual"]["outside"][key], description["nodes"][0]["ports"]["outside"][key]);
    }
    let two_node_description: serde_json::Value = serde_json::from_slice(&second.stdout).unwrap();
    for node in
        [&description["nodes"][0], &two_node_description["nodes"][0], &two_node_description["nodes"][1]]
    {
        for key in ["name", "netns", "control", "metrics", "config", "log"] {
            assert!(node[key].is_string(), "{key}");
        }
        assert!(node["addresses"].is_array() && node["virtual_ips"].is_array(), "{node}");
        assert!(node["ports"]["inside"]["ipv6"].is_string() && node["pid"].is_null(), "{node}");
    }
    assert_eq!(
        (
            description["nodes"].as_array().unwrap().len(),
            two_node_description["nodes"].as_array().unwrap().len()
        ),
        (1, 2)
    );
    assert!(description["nodes"][0]["sync"].is_null() && description["witness"].is_null(), "{description}");
    assert_eq!(two_node_description["nodes"][1]["cluster_address"], "10.90.0.2:7400");
    let segments: Vec<_> =
        two_node_description["segments"].as_array().unwrap().iter().map(|segment| &segment["name"]).collect();
    assert_eq!(segments, ["outside", "inside", "sync"]);
    let namespaces = Command::new("ip").args(["netns", "list"]).output().unwrap();
    let namespaces = String::from_utf8_lossy(&namespaces.stdout);
    assert!(!namespaces.contains(&a) && !namespaces.contains(&b), "{namespaces}");
}

/// Fails if an interrupted `up` leaves namespaces behind.
#[lab_test]
fn interrupted_up_cleans_up() {
    let name = format!("u{}-int", std::process::id());
    let binary = env!("CARGO_BIN_EXE_tidegate-lab");
    let client = std::path::PathBuf::from(format!("/run/netns/tg-{name}-client"));
    let interrupt_up = || {
        let mut up = Command::new(binary)
            .args(["up", "--forwarder", "kernel", "--name", &name])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        wait_until("the client's namespace", || client.exists());
        send_sigint(&up);
        let code = up.wait().unwrap().code();
        if code == Some(0) {
            // `up` finished before the signal arrived. Remove the lab and try again.
            assert!(Command::new(binary).args(["down", "--name", &name]).status().unwrap().success());
        }
        (code != Some(0)).then_some(code)
    };
    assert_eq!(wait_for("an interrupted `up`", interrupt_up), Some(130));
    assert!(!client.exists());
    assert!(!std::path::Path::new("/run/tidegate-lab").join(&name).exists());
}

/// Fixture for the next test: keeps a lab up until the process is interrupted.
#[lab_test]
#[ignore = "fixture: ends only when the program is told to"]
fn fixture_keeps_lab_running() {
    let _lab = start_lab("stays", |_| ());
    sleep(10 * WAIT_TIMEOUT);
}

/// Fails if interrupting the tests with Ctrl-C leaves their labs behind.
#[lab_test]
fn interrupted_tests_leave_no_lab() {
    let test = ["--ignored", "--exact", "lab_itself::basics::fixture_keeps_lab_running"];
    let mut tests = Command::new(std::env::current_exe().unwrap())
        .args(test)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lab = format!("{}stays", lab_name_prefix(tests.id()));
    let dir = std::path::Path::new("/run/tidegate-lab").join(&lab);
    let record = wait_for("its daemon is recorded", || {
        let text = std::fs::read_to_string(dir.join("node1/process.json")).ok()?;
        serde_json::from_str::<serde_json::Value>(&text).ok()
    });
    let daemon = format!("/proc/{}", record["pid"]);
    assert!(std::path::Path::new(&daemon).exists());
    send_sigint(&tests);
    assert_eq!(tests.wait().unwrap().code(), Some(130));
    assert!(!dir.exists() && !std::path::Path::new(&daemon).exists());
    assert!(!std::path::Path::new(&format!("/run/netns/tg-{lab}-client")).exists());
}

/// Fails if the report for a stalled lab omits a frozen daemon, or does not say where it waits.
#[lab_test]
fn stall_report_shows_a_frozen_daemon() {
    let mut lab = start_lab("stacks", |_| ());
    lab.daemon().unwrap().process().signal(nix::sys::signal::Signal::SIGSTOP);
    let thread = format!("tidegate {0}/{0} in {1}", lab.member(1).pid().unwrap(), lab.node().name());
    crate::common::wait_until("the report shows the daemon", || {
        let report = tidegate_lab::sys::describe_kernel_stacks();
        let mut group = report.lines().skip_while(|line| !line.contains(&thread));
        group.next().is_some_and(|line| line.starts_with("T (stopped)"))
            && group.take_while(|line| line.starts_with('[')).any(|line| line.contains("signal"))
    });
}
