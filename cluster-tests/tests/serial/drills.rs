//! Runs drills on an HA pair with a witness, as an operator would. `make drill` runs the complete set.

use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::drills::{
    DrillTraffic, failed_checks, lab_spec, run_and_report, run_drill, wait_for_drill_start, with_supervisor,
};
use tidegate_lab::lab::{BALANCE_TOML, Lab, LabMember, Routing, assign_to_node};
use tidegate_lab::sys::{Netns, StopFlag, run_in};

use crate::common::cluster::start_cluster;
use crate::common::ha_pair::make_active;
use crate::common::{TestLab, send_sigint, sleep, wait_for, wait_until};

/// The quickest of the disruptive drills.
const QUICK_DRILLS: [&str; 3] = ["switchover", "kill-active", "leader-kill"];

fn start_drill_lab(test_name: &str) -> TestLab {
    start_cluster(test_name, 2, true, |defaults| *defaults = lab_spec(std::mem::take(&mut defaults.name)))
}

/// Fails if the drills pass without ageing: the metrics must show that no dummy session was cleared.
#[lab_test]
fn flood_drills_age_sessions_out() {
    let lab = start_drill_lab("drillage");
    with_supervisor(&lab, || {
        let probe = DrillTraffic::start(&lab)?;
        let unconfirmed = lab.member(1).tidegate(&["drill", "run", "table-flood"])?;
        assert!(
            unconfirmed.code == Some(4) && unconfirmed.stderr.contains("may also end early"),
            "{unconfirmed:?}"
        );
        for (name, epoch) in [("table-flood", 1), ("flood-and-kill", 3)] {
            let report = run_drill(lab.member(2), name, Some(&probe.url))?;
            assert_eq!(report["verdict"], "passed", "{report:#}");
            assert_eq!(report["ageing"]["epoch"], epoch, "{report:#}");
            assert!(report["ageing"]["aged_out"].as_u64() > Some(15_000), "{report:#}");
            for node in [1, 2] {
                let is_start = |step: &&Value| {
                    step["node"] == format!("node{node}")
                        && step["text"].as_str().unwrap().starts_with("aggressive ageing started")
                };
                let starts = report["timeline"].as_array().unwrap().iter().filter(is_start).count();
                assert!(starts == 1 || name == "flood-and-kill", "{report:#}");
                let cleared =
                    lab.member(node).metrics()?.sum("tidegate_sessions_ended_total", &[("cause", "cleared")]);
                assert_eq!(cleared, Some(0.0));
            }
        }
        let policy = lab.member(1).tidegate(&["policy", "export"])?.stdout + "[timeouts]\nudp = 4\n";
        let file = lab.member(1).write_file("short.toml", &policy)?;
        assert!(lab.member(1).tidegate(&["policy", "apply", file.to_str().unwrap()])?.success);
        let refused = lab.member(1).tidegate(&["drill", "run", "table-flood", "--yes"])?;
        assert!(
            refused.code == Some(4) && refused.stderr.contains("timeouts do not suit this drill"),
            "{refused:?}"
        );
        Ok(())
    })
    .unwrap();
}

/// The client uses the standby and the server the active node, so each SYN-ACK waits for its session.
#[lab_test(repeat_after_stall)]
fn slow_peer_drill_passes_with_balance() {
    let lab = start_cluster("drillslow", 2, true, |spec| {
        *spec = lab_spec(std::mem::take(&mut spec.name));
        spec.policy = spec.policy.take().map(|policy| policy + BALANCE_TOML);
    });
    make_active(&lab, 1);
    assign_to_node(&lab.client(), 2).unwrap();
    assign_to_node(&lab.server(), 1).unwrap();
    let probe = DrillTraffic::start(&lab).unwrap();
    wait_until("the standby forwards", || {
        lab.member(2).metrics().unwrap().sum("tidegate_express_packets_total", &[]) > Some(100.0)
    });
    let report = run_drill(lab.member(1), "slow-peer", Some(&probe.url)).unwrap();
    assert_eq!(report["verdict"], "passed", "{report:#}");
}

/// Drops all incoming UDP on `client` for 300 ms.
fn drop_udp_briefly(client: &Netns) {
    let nft = |rules: &str| assert!(run_in(Some(client), "nft", &[rules]).unwrap().success, "{rules}");
    nft(
        "add table inet loss; add chain inet loss in { type filter hook input priority 0; }; add rule inet loss in meta l4proto udp drop",
    );
    sleep(Duration::from_millis(300));
    nft("delete table inet loss");
}

/// Starts a drill that isolates the active node for 8 s. Returns the CLI process once the fault has been
/// injected.
fn start_partition_drill(lab: &Lab) -> Child {
    let mut command = lab.member(1).command(&["drill", "run", "partition", "--yes", "-o", "json"]).unwrap();
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let is_fault_injected =
        |report: &Value| report["verdict"] == "running" && report["timeline"][1]["what"] == "inject";
    wait_for("the drill has begun", || {
        // Query both nodes, because the isolated node does not receive the report.
        [1, 2].into_iter().filter_map(|node| latest_drill_report(lab.member(node))).find(is_fault_injected)
    });
    child
}

/// Returns the newest drill report known to the member, if any.
fn latest_drill_report(member: LabMember<'_>) -> Option<Value> {
    member.get("/v1/drills/report").ok()?["reports"].get(0).cloned()
}

/// Fails if Ctrl-C leaves a node isolated, or if killing the CLI process ends the drill.
#[lab_test]
fn drill_stops_on_sigint_but_survives_cli_kill() {
    let lab = start_drill_lab("drillend");
    let stopped = start_partition_drill(&lab);
    send_sigint(&stopped);
    let output = stopped.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &report["verdict"]), (Some(1), &"stopped".into()), "{report:#}");
    let health_check =
        report["checks"].as_array().unwrap().iter().find(|check| check["name"] == "cluster whole");
    assert_eq!(health_check.unwrap()["verdict"], "passed", "{report:#}");
    sleep(Duration::from_secs(1));
    let mut killed = start_partition_drill(&lab);
    killed.kill().unwrap();
    killed.wait().unwrap();
    let report = wait_for("the drill is over", || {
        let is_new_and_finished =
            |other: &Value| other["id"] != report["id"] && other["verdict"] != "running";
        [1, 2].into_iter().filter_map(|node| latest_drill_report(lab.member(node))).find(is_new_and_finished)
    });
    assert_eq!(report["verdict"], "passed", "{report:#}");
}

/// Fails if a node injects a fault that its configuration does not allow, or if the error does not show the
/// setting to add.
#[lab_test]
fn node_refuses_disallowed_faults() {
    let lab = start_cluster("drillno", 2, true, |spec| spec.routing = Routing::Virtual);
    let run = |name: &str| lab.member(1).tidegate(&["drill", "run", name, "--yes", "-o", "json"]).unwrap();
    let refused = run("kill-active");
    assert_eq!(refused.code, Some(4), "{}", refused.stderr);
    assert!(refused.stderr.contains("allow = [\"switchover\", \"exit\"]"), "{}", refused.stderr);
    let socket = lab.member(1).plan().control_socket.display().to_string();
    let body = r#"{"fault":{"kind":"exit"}}"#;
    let curl_args = [
        "-s",
        "--unix-socket",
        &socket,
        "-H",
        "content-type: application/json",
        "-d",
        body,
        "http://x/v1/faults",
    ];
    let response = run_in(None, "curl", &curl_args).unwrap().stdout;
    assert!(response.contains("does not allow the fault `exit`"), "{response}");
    assert!(!lab.member(1).has_exited());
    assert_eq!(run("switchover").code, Some(0));
}

mod slow {
    use super::*;

    /// Fails if the cluster misses a guarantee, or if a drill passes although connections break.
    #[lab_test]
    fn quick_drills_pass_and_long_outage_fails() {
        let lab = start_drill_lab("drills");
        with_supervisor(&lab, || {
            let probe = DrillTraffic::start(&lab)?;
            for name in QUICK_DRILLS {
                let report = run_drill(lab.member(2), name, Some(&probe.url))?;
                assert_eq!(report["verdict"], "passed", "{name}: {report:#}");
                assert_eq!(report["flows"].as_array().map(Vec::len), Some(20), "{name}");
            }
            // Block traffic to the client for longer than the drill allows.
            let report = run_and_report(&lab, &probe, "kill-active", true, &StopFlag::default())?;
            assert_eq!(report["verdict"], "failed", "{report:#}");
            assert!(failed_checks(&report).contains(&"new connections"), "{report:#}");
            // Drop a few datagrams. The probe notices the loss only seconds later.
            let report = std::thread::scope(|scope| {
                let drill = scope.spawn(|| run_drill(lab.member(1), "switchover", Some(&probe.url)));
                wait_for_drill_start(&lab, &StopFlag::default())?;
                sleep(Duration::from_millis(2_300));
                drop_udp_briefly(&lab.client());
                drill.join().unwrap()
            })?;
            let check =
                report["checks"].as_array().unwrap().iter().find(|check| check["name"] == "datagrams");
            assert_eq!(check.unwrap()["verdict"], "failed", "{report:#}");
            // The other node coordinates this drill, so its refusal is relayed.
            lab.member(1).run_checked(&["session", "clear", "--protocol", "tcp", "--yes"])?;
            let refused = lab.member(1).tidegate(&[
                "drill",
                "run",
                "kill-active",
                "--node",
                "node1",
                "--yes",
                "--probe",
                &probe.url,
            ])?;
            assert!(
                refused.code == Some(4) && refused.stderr.contains("no replies on tcp 10.81."),
                "{refused:?}"
            );
            Ok(())
        })
        .unwrap();
    }
}
