//! Corrupts single session fields in one node's memory, and checks that `session verify` names them and that
//! they can be repaired. Also removes replicas, which the background comparison must restore.
//!
//! This binary is both the test and the daemon under test: it acts as the daemon when started with `run`,
//! and then serves routes that the `tidegate` binary does not have.

mod common;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;
use tidegate_lab::sys::HttpConnection;

use libtest_mimic::{Arguments, Trial};
use serde_json::Value;
use tidegate_cli::DaemonEntryPoints;
use tidegate_daemon::{pause_parent, predict_startup, run_with_test_routes};
use tidegate_dataplane::injected_bug::CAN_INJECT;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use common::fill::create_udp_sessions;
use common::raw::open_raw_endpoints_without_sessions;
use common::replication::{start_synced_cluster, wait_in_sync, wait_sessions_verified};
use common::{NO_FAIR_SHARE_TOML, TestLab, WAIT_TIMEOUT, now, sleep, wait_until};

const TCP_PORT: u16 = 7000;
/// The TCP session fields that can differ on a single node. A corrupt `id` makes the replica a different
/// session.
const CORRUPTIBLE_FIELDS: [&str; 10] = [
    "id",
    "from_zone",
    "to_zone",
    "first.facts",
    "reply.facts",
    "first.mss",
    "reply.mss",
    "first.scale",
    "reply.scale",
    "supersedes",
];

fn main() -> ExitCode {
    // The daemon's `run` is followed by more arguments. A lone `run` is a test name filter.
    if std::env::args().nth(1).is_some_and(|first| first == "run") && std::env::args().len() > 2 {
        return tidegate_cli::main(&DaemonEntryPoints {
            run_daemon: run_with_test_routes,
            predict_startup,
            pause_parent,
        });
    }
    let trial = |name: &str, run_test: fn()| {
        let test = Trial::test(name, move || {
            tidegate_lab::harness::run_lab_test(run_test, false);
            Ok(())
        });
        match tidegate_test_macros::runs_root_tests!() && CAN_INJECT {
            true => test,
            false => {
                test.with_ignored_flag(true).with_kind("needs root and the dev profile: run `make test-rest`")
            }
        }
    };
    let tests = vec![
        trial("corrupted_fields_are_reported_and_repairable", corrupted_fields_are_reported_and_repairable),
        trial("lost_replicas_return_among_a_million", lost_replicas_return_among_a_million),
    ];
    libtest_mimic::run(&Arguments::from_args(), tests).exit_code()
}

/// Replaces the daemon of node 2 with this binary.
fn run_test_daemon(lab: &TestLab) {
    lab.member(2).terminate().unwrap();
    lab.member(2).spawn_binary(std::env::current_exe().unwrap()).unwrap();
    lab.member(2).wait_ready(&StopFlag::default()).unwrap();
    wait_in_sync(lab);
}

/// Fails if churn causes repairs or keeps the tables from agreeing, or if it hides lost replicas.
fn lost_replicas_return_among_a_million() {
    let lab = start_synced_cluster("repair", 2, |spec| {
        spec.capacity = 1_300_000;
        spec.policy = Some(format!(
            "{DEFAULT_POLICY}{NO_FAIR_SHARE_TOML}[timeouts]\nudp = 3600\n\
             [[session_ttl.port]]\nid = 1\nprotocol = \"udp\"\nstart_port = 30000\nend_port = 39999\ntimeout = 6\n"
        ));
    });
    run_test_daemon(&lab);
    let endpoints = open_raw_endpoints_without_sessions(&lab);
    create_udp_sessions(&endpoints, 20_000..20_020);
    let peer = |node: u32| lab.member(node).get("/v1/sync").unwrap()["peers"][0].clone();
    let replicas = || lab.member(2).sessions(&["--local", "--destination-port", "20007"]).unwrap().len();
    let mut churn_port = 30_000;
    // Each step creates 50,000 short sessions.
    let mut churn_until = |description: &str, is_done: &dyn Fn(Duration) -> bool| {
        let start = now();
        wait_until(description, || {
            create_udp_sessions(&endpoints, churn_port..churn_port + 1);
            churn_port += 1;
            sleep(Duration::from_secs(2));
            is_done(start.elapsed())
        });
        start.elapsed()
    };
    churn_until("the tables agree under churn", &|elapsed| {
        [1, 2].into_iter().all(|node| {
            peer(node)["tables_agreed_age_ms"]
                .as_u64()
                .is_some_and(|ms| Duration::from_millis(ms + 4_000) < elapsed)
        })
    });
    assert_eq!(peer(1)["repaired_sessions"], 0);
    let before = replicas();
    let removed: u64 = post(lab.member(2), "forget?port=20007&count=1000").1.parse().unwrap();
    assert!(removed >= 1_000, "{removed}");
    let took = churn_until("the repair", &|_| peer(1)["repaired_sessions"].as_u64() >= Some(removed));
    wait_until("the replicas are back", || replicas() == before);
    eprintln!("{removed} replicas were repaired within {took:?}");
    assert!(took < Duration::from_secs(30), "{took:?}");
    assert_eq!(peer(2)["repaired_sessions"], removed);
}

/// Fails if `session verify` misses a corrupt field or names an intact one, or if corruption survives `sync
/// resync` and `session clear`.
fn corrupted_fields_are_reported_and_repairable() {
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\ntcp = 600\n");
    let lab = start_synced_cluster("falsified", 2, |spec| spec.policy = Some(policy));
    run_test_daemon(&lab);
    let address = lab.server_v4(TCP_PORT);
    let _echo = TcpEcho::start(&lab.server(), address).unwrap();
    let open = |_: &&str| {
        let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, b"idle from now on", WAIT_TIMEOUT).unwrap();
        stream
    };
    let _streams: Vec<_> = CORRUPTIBLE_FIELDS.iter().map(open).collect();
    wait_until("node2 holds all", || session_ids(&lab, 2).len() == CORRUPTIBLE_FIELDS.len());
    wait_sessions_verified(lab.member(1));
    let sessions = session_ids(&lab, 1);
    assert_eq!(
        corrupt_field(lab.member(1), &sessions[0], "first.mss").0,
        404,
        "the product can be falsified"
    );

    let mut expected = BTreeMap::new();
    for (id, field) in sessions.iter().zip(CORRUPTIBLE_FIELDS) {
        assert_eq!(corrupt_field(lab.member(2), id, field), (200, "true".to_owned()), "{field} of {id}");
        expected.insert(id.clone(), BTreeSet::from([field.to_owned()]));
    }
    assert_eq!(corrupt_field(lab.member(2), &sessions[0], "no such field").0, 400);
    let (code, verification) = run_session_verify(lab.member(1));
    assert_eq!((code, &verification["agree"]), (Some(5), &Value::Bool(false)), "{verification}");
    let mut found = BTreeMap::new();
    let mut missing = BTreeMap::new();
    for session in verification["differing"].as_array().unwrap() {
        let id = session["id"].as_str().unwrap().to_owned();
        for node in session["missing_on"].as_array().unwrap() {
            missing.insert(node.as_str().unwrap().to_owned(), id.clone());
        }
        let fields: BTreeSet<_> = session["fields"].as_object().unwrap().keys().cloned().collect();
        if !fields.is_empty() {
            found.insert(id, fields);
        }
    }
    // A different ID is a different session, so each node is missing the other's.
    expected.remove(&sessions[0]);
    assert_eq!(found, expected, "{verification}");
    assert_eq!(missing.get("node2"), Some(&sessions[0]), "{verification}");
    assert_eq!((missing.len(), missing.contains_key("node1")), (2, true), "{verification}");

    // One resync deletes the replica with the corrupt ID, and the next restores the real one. Corrupt fields
    // in the other replicas go away when their sessions are cleared.
    wait_until("node2 holds what node1 made, and nothing else", || {
        assert_eq!(lab.member(1).tidegate(&["sync", "resync"]).unwrap().code, Some(0));
        sleep(Duration::from_secs(1));
        session_ids(&lab, 2) == sessions
    });
    let port = TCP_PORT.to_string();
    lab.member(1)
        .json(&["--yes", "session", "clear", "--protocol", "tcp", "--destination-port", &port])
        .unwrap();
    wait_until("nothing is left", || [1, 2].iter().all(|node| session_ids(&lab, *node).is_empty()));
    let _streams: Vec<_> = CORRUPTIBLE_FIELDS.iter().map(open).collect();
    wait_until("node2 holds what is new", || {
        session_ids(&lab, 2).len() == CORRUPTIBLE_FIELDS.len() && session_ids(&lab, 1) == session_ids(&lab, 2)
    });
    wait_sessions_verified(lab.member(1));
}

/// Returns the sorted IDs of the test's sessions in the node's own table.
fn session_ids(lab: &TestLab, node: u32) -> Vec<String> {
    let port = TCP_PORT.to_string();
    let filter = ["--local", "--protocol", "tcp", "--destination-port", &port];
    let mut ids: Vec<_> = (lab.member(node).sessions(&filter).unwrap().iter())
        .map(|session| session["id"].as_str().unwrap().to_owned())
        .collect();
    ids.sort_unstable();
    ids
}

/// Runs `session verify` and returns its exit code and JSON output.
fn run_session_verify(member: LabMember<'_>) -> (Option<i32>, Value) {
    let output = member.tidegate(&["session", "verify", "-o", "json"]).unwrap();
    (output.code, serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")))
}

/// Asks a daemon to corrupt one field of a session. Returns the HTTP status and response body.
fn corrupt_field(member: LabMember<'_>, id: &str, field: &str) -> (u16, String) {
    post(member, &format!("corrupt?id={id}&field={}", field.replace(' ', "%20")))
}

fn post(member: LabMember<'_>, test_route: &str) -> (u16, String) {
    let mut connection = HttpConnection::connect_unix(&member.plan().control_socket).unwrap();
    let (status, body) = connection.exchange("POST", &format!("/v1/test/{test_route}"), "").unwrap();
    (status, body.trim().to_owned())
}
