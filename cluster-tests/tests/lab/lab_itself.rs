//! Tests of the lab itself. A failure here indicates a fault in the lab, not in Tidegate.

use std::process::{Command, Stdio};

use tidegate_lab::sys::{Stop, run_in};
use tidegate_lab::traffic::{Churn, HttpServer, UdpEcho, churn, fetch, make_file};

use super::lab_roads::shares;
use crate::common::{PATIENCE, eventually, interrupt, ip, kernel_lab, lab, pause, prefix, until};

/// Fails if the lab's addresses, routes or traffic generators are wrong, which other tests would blame on the
/// node.
#[lab_test]
fn hosts_reach_each_other_through_the_kernel_of_the_node() {
    let lab = kernel_lab("hosts", |spec| spec.client_addresses = 3);
    for (address, port) in [(lab.server_v4(7), 7), (lab.server_v6(7), 7)] {
        let _echo = UdpEcho::start(&lab.server(), address).unwrap();
        assert_eq!(lab.answered(address, 20_000..20_300), 300, "port {port}");
    }
    let plan = Churn {
        sources: (0..4).map(|index| ip(&lab.plan().links[0].host_ipv4(index))).collect(),
        ..lab.churn_plan(400, 16, 8000..8008)
    };
    let report = churn(&lab.client(), &lab.server(), &plan, &Stop::default()).unwrap();
    assert_eq!((report.completed, report.failed), (400, 0), "{:?}", report.errors);
}

/// Fails if a segment does not connect its hosts, or if rerouting does not move both directions.
#[lab_test]
fn hosts_reach_each_other_through_each_of_several_nodes() {
    let lab = kernel_lab("segments", |spec| spec.nodes = 3);
    for node in 1..=3 {
        lab.route_via(node).unwrap();
        for (number, share) in (1..).zip(shares(&lab)) {
            // The node on the path forwards requests and replies. The other nodes forward nothing.
            let is_right = if number == node { share.iter().all(|it| *it >= 400) } else { share == [0, 0] };
            assert!(is_right, "{share:?} at node{number}, through node{node}");
        }
    }
    for pair in [(1, "10.90.0.3"), (3, "fd90::2")] {
        let ping = run_in(Some(&lab.at(pair.0).netns()), "ping", &["-c1", "-W20", pair.1]).unwrap();
        assert!(ping.success, "{pair:?}: {}", ping.stdout);
    }
}

/// Fails if a daemon does not forward correctly through a bridge, or if `up` does not start everything that
/// several nodes need.
#[lab_test]
fn several_nodes_that_are_no_cluster_forward_each_for_itself() {
    let lab = lab("alone", |spec| (spec.nodes, spec.clustered) = (2, false));
    let address = lab.server_v4(7);
    let file = std::env::temp_dir().join(format!("tidegate-lab-two-{}", std::process::id()));
    let sent = make_file(&file, 3_000_001, 8).unwrap();
    let server = HttpServer::start(&lab.server(), lab.server_v6(8080), &file);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    for (node, other) in [(1, 2), (2, 1)] {
        lab.route_via(node).unwrap();
        let first = 20_000 + 100 * u16::try_from(node).unwrap();
        assert_eq!(lab.answered(address, first..first + 20), 20, "through node {node}");
        let got = fetch(&lab.client(), lab.server_v6(8080), &Stop::default(), |_| ()).unwrap();
        assert_eq!((got.0, &got.1), (3_000_001, &sent), "through node {node}");
        let filter = ["--source-port", &format!("{first}-{}", first + 19)];
        assert_eq!(lab.at(node).sessions(&filter).unwrap().len(), 20);
        assert_eq!(lab.at(other).sessions(&filter).unwrap().len(), 0);
    }
    drop(server);
    std::fs::remove_file(&file).unwrap();
}

/// Fails if the lab's HTTP server or client corrupts the file or its hash.
#[lab_test]
fn a_file_arrives_whole() {
    let lab = kernel_lab("file", |_| ());
    let file = std::env::temp_dir().join(format!("tidegate-lab-test-{}", std::process::id()));
    let sent = make_file(&file, 3_000_001, 7).unwrap();
    let address = lab.server_v6(8080);
    let server = HttpServer::start(&lab.server(), address, &file).unwrap();
    let got = fetch(&lab.client(), address, &Stop::default(), |_| ());
    drop(server);
    std::fs::remove_file(&file).unwrap();
    assert_eq!(got.unwrap(), (3_000_001, sent));
}

/// Fails if `up` prints anything but the documented JSON object, if a second lab disturbs the first, or if
/// `down` leaves anything behind.
#[lab_test]
fn up_prints_one_object_and_down_removes_everything() {
    let name = |which: &str| format!("u{}-{which}", std::process::id());
    let binary = env!("CARGO_BIN_EXE_tidegate-lab");
    let run = |arguments: &[&str]| Command::new(binary).args(arguments).output().unwrap();
    let up = |name: &str, nodes| run(&["up", "--forwarder", "kernel", "--name", name, "--nodes", nodes]);
    let (a, b) = (name("a"), name("b"));
    let first = up(&a, "1");
    assert!(first.status.success(), "{}", String::from_utf8_lossy(&first.stderr));
    let again = up(&a, "1");
    let second = up(&b, "2");
    let object: serde_json::Value = serde_json::from_slice(&first.stdout).unwrap();
    let client = object["client"]["netns"].as_str().unwrap().to_owned();
    let reached = Command::new("ip")
        .args(["netns", "exec", &client, "ping", "-c", "1", "-W", "20"])
        .arg(object["server"]["ipv6"].as_str().unwrap())
        .output()
        .unwrap();
    let downs = [run(&["down", "--name", &a]), run(&["down", "--name", &b]), run(&["down", "--name", &a])];
    assert!(!again.status.success(), "a name was given twice");
    assert!(second.status.success() && reached.status.success());
    assert!(downs.iter().all(|down| down.status.success()));
    for key in ["ipv4", "ipv6"] {
        assert_eq!(object["virtual"]["outside"][key], object["nodes"][0]["ports"]["outside"][key]);
    }
    let two: serde_json::Value = serde_json::from_slice(&second.stdout).unwrap();
    for node in [&object["nodes"][0], &two["nodes"][0], &two["nodes"][1]] {
        for key in ["name", "netns", "control", "metrics", "config", "log"] {
            assert!(node[key].is_string(), "{key}");
        }
        assert!(node["addresses"].is_array() && node["virtual_ips"].is_array(), "{node}");
        assert!(node["ports"]["inside"]["ipv6"].is_string() && node["pid"].is_null(), "{node}");
    }
    assert_eq!((object["nodes"].as_array().unwrap().len(), two["nodes"].as_array().unwrap().len()), (1, 2));
    assert!(object["nodes"][0]["sync"].is_null() && object["witness"].is_null(), "{object}");
    assert_eq!(two["nodes"][1]["cluster_address"], "10.90.0.2:7400");
    let segments: Vec<_> = two["segments"].as_array().unwrap().iter().map(|one| &one["name"]).collect();
    assert_eq!(segments, ["outside", "inside", "sync"]);
    let left = Command::new("ip").args(["netns", "list"]).output().unwrap();
    let left = String::from_utf8_lossy(&left.stdout);
    assert!(!left.contains(&a) && !left.contains(&b), "{left}");
}

/// Fails if an interrupted `up` leaves namespaces behind.
#[lab_test]
fn an_interrupted_up_leaves_nothing() {
    let name = format!("u{}-int", std::process::id());
    let binary = env!("CARGO_BIN_EXE_tidegate-lab");
    let client = std::path::PathBuf::from(format!("/run/netns/tg-{name}-client"));
    let interrupted = || {
        let mut up = Command::new(binary)
            .args(["up", "--forwarder", "kernel", "--name", &name])
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        until("the client's namespace", || client.exists());
        interrupt(&up);
        let code = up.wait().unwrap().code();
        if code == Some(0) {
            // `up` finished before the signal arrived. Remove the lab and try again.
            assert!(Command::new(binary).args(["down", "--name", &name]).status().unwrap().success());
        }
        (code != Some(0)).then_some(code)
    };
    assert_eq!(eventually("an interrupted `up`", interrupted), Some(130));
    assert!(!client.exists());
    assert!(!std::path::Path::new("/run/tidegate-lab").join(&name).exists());
}

/// Fixture for the next test: keeps a lab up until the process is interrupted.
#[lab_test]
#[ignore = "fixture: ends only when the program is told to"]
fn a_lab_that_stays_up() {
    let _lab = lab("stays", |_| ());
    pause(10 * PATIENCE);
}

/// Fails if interrupting the tests with Ctrl-C leaves their labs behind.
#[lab_test]
fn interrupted_tests_leave_no_lab() {
    let test = ["--ignored", "--exact", "lab_itself::a_lab_that_stays_up"];
    let mut tests = Command::new(std::env::current_exe().unwrap())
        .args(test)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let lab = format!("{}stays", prefix(tests.id()));
    let dir = std::path::Path::new("/run/tidegate-lab").join(&lab);
    let record = eventually("its daemon is recorded", || {
        let text = std::fs::read_to_string(dir.join("node1/process.json")).ok()?;
        serde_json::from_str::<serde_json::Value>(&text).ok()
    });
    let daemon = format!("/proc/{}", record["pid"]);
    assert!(std::path::Path::new(&daemon).exists());
    interrupt(&tests);
    assert_eq!(tests.wait().unwrap().code(), Some(130));
    assert!(!dir.exists() && !std::path::Path::new(&daemon).exists());
    assert!(!std::path::Path::new(&format!("/run/netns/tg-{lab}-client")).exists());
}
