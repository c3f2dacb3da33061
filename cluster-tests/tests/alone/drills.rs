//! Runs drills on an HA pair with a witness, as an operator would. `make drill` runs the complete set.

use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::drills::{DrillTraffic, one, run_drill, spec, supervised};
use tidegate_lab::lab::{Lab, LabMember, Routing};
use tidegate_lab::sys::{Netns, Stop, run_in};

use crate::common::cluster::cluster;
use crate::common::{TestLab, eventually, interrupt, pause};

/// The quickest of the disruptive drills.
const QUICKEST: [&str; 3] = ["switchover", "kill-active", "leader-kill"];

fn lab(test: &str) -> TestLab {
    cluster(test, 2, true, |own| *own = spec(std::mem::take(&mut own.name)))
}

/// Fails if the cluster misses a guarantee, or if a drill passes although connections break.
#[lab_test]
fn the_quickest_drills_pass_and_one_with_a_longer_outage_fails() {
    let lab = lab("drills");
    supervised(&lab, || {
        let probe = DrillTraffic::start(&lab)?;
        for name in QUICKEST {
            let report = run_drill(lab.at(2), name, Some(&probe.url))?;
            assert_eq!(report["verdict"], "passed", "{name}: {report:#}");
            assert_eq!(report["flows"].as_array().map(Vec::len), Some(20), "{name}");
        }
        // Block traffic to the client for longer than the drill allows.
        let report = one(&lab, &probe, "kill-active", true, &Stop::default())?;
        assert_eq!(report["verdict"], "failed", "{report:#}");
        // Drop a few datagrams. The probe notices the loss only seconds later.
        let report = std::thread::scope(|scope| {
            let drill = scope.spawn(|| run_drill(lab.at(1), "switchover", Some(&probe.url)));
            pause(Duration::from_millis(2_500));
            lose_datagrams(&lab.client());
            drill.join().unwrap()
        })?;
        let check = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == "datagrams");
        assert_eq!(check.unwrap()["verdict"], "failed", "{report:#}");
        Ok(())
    })
    .unwrap();
}

/// Fails if the drills pass without ageing: the metrics must show that no dummy session was cleared.
#[lab_test]
fn flood_drills_age_sessions_out() {
    let lab = lab("drillage");
    supervised(&lab, || {
        let probe = DrillTraffic::start(&lab)?;
        let unconfirmed = lab.at(1).tidegate(&["drill", "run", "table-flood"])?;
        assert!(
            unconfirmed.code == Some(4) && unconfirmed.stderr.contains("may also end early"),
            "{unconfirmed:?}"
        );
        for (name, epoch) in [("table-flood", 1), ("flood-and-kill", 3)] {
            let report = run_drill(lab.at(2), name, Some(&probe.url))?;
            assert_eq!(report["verdict"], "passed", "{report:#}");
            assert_eq!(report["ageing"]["epoch"], epoch, "{report:#}");
            assert!(report["ageing"]["aged_out"].as_u64() > Some(15_000), "{report:#}");
            for node in [1, 2] {
                let cleared =
                    lab.at(node).metrics()?.sum("tidegate_sessions_ended_total", &[("cause", "cleared")]);
                assert_eq!(cleared, Some(0.0));
            }
        }
        let policy = lab.at(1).tidegate(&["policy", "export"])?.stdout + "[timeouts]\nudp = 4\n";
        let file = lab.at(1).file("short.toml", &policy)?;
        assert!(lab.at(1).tidegate(&["policy", "apply", file.to_str().unwrap()])?.success);
        let refused = lab.at(1).tidegate(&["drill", "run", "table-flood", "--yes"])?;
        assert!(
            refused.code == Some(4) && refused.stderr.contains("timeouts do not suit this drill"),
            "{refused:?}"
        );
        Ok(())
    })
    .unwrap();
}

/// Drops all incoming UDP on `client` for 300 ms.
fn lose_datagrams(client: &Netns) {
    let nft = |rules: &str| assert!(run_in(Some(client), "nft", &[rules]).unwrap().success, "{rules}");
    nft(
        "add table inet loss; add chain inet loss in { type filter hook input priority 0; }; add rule inet loss in meta l4proto udp drop",
    );
    pause(Duration::from_millis(300));
    nft("delete table inet loss");
}

/// Starts a drill that isolates the active node for 8 s. Returns the CLI process once the fault has been
/// injected.
fn begin(lab: &Lab) -> Child {
    let mut command = lab.at(1).command(&["drill", "run", "partition", "--yes", "-o", "json"]).unwrap();
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let has_begun =
        |report: &Value| report["verdict"] == "running" && report["timeline"][1]["what"] == "inject";
    eventually("the drill has begun", || {
        // Query both nodes, because the isolated node does not receive the report.
        [1, 2].into_iter().filter_map(|node| newest(lab.at(node))).find(has_begun)
    });
    child
}

/// Returns the newest drill report known to the member, if any.
fn newest(at: LabMember<'_>) -> Option<Value> {
    at.json(&["drill", "report"]).ok()?["reports"].get(0).cloned()
}

/// Fails if Ctrl-C leaves a node isolated, or if killing the CLI process ends the drill.
#[lab_test]
fn a_drill_is_stopped_by_ctrl_c_and_needs_nobody_to_follow_it() {
    let lab = lab("drillend");
    let stopped = begin(&lab);
    interrupt(&stopped);
    let output = stopped.wait_with_output().unwrap();
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &report["verdict"]), (Some(1), &"stopped".into()), "{report:#}");
    let whole = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == "cluster whole");
    assert_eq!(whole.unwrap()["verdict"], "passed", "{report:#}");
    pause(Duration::from_secs(1));
    let mut killed = begin(&lab);
    killed.kill().unwrap();
    killed.wait().unwrap();
    let report = eventually("the drill is over", || {
        let is_it = |other: &Value| other["id"] != report["id"] && other["verdict"] != "running";
        [1, 2].into_iter().filter_map(|node| newest(lab.at(node))).find(is_it)
    });
    assert_eq!(report["verdict"], "passed", "{report:#}");
}

/// Fails if a node injects a fault that its configuration does not allow, or if the error does not show the
/// setting to add.
#[lab_test]
fn a_node_refuses_what_it_does_not_allow() {
    let lab = cluster("drillno", 2, true, |spec| spec.routing = Routing::Virtual);
    let run = |name: &str| lab.at(1).tidegate(&["drill", "run", name, "--yes", "-o", "json"]).unwrap();
    let refused = run("kill-active");
    assert_eq!(refused.code, Some(4), "{}", refused.stderr);
    assert!(refused.stderr.contains("allow = [\"switchover\", \"exit\"]"), "{}", refused.stderr);
    let socket = lab.at(1).plan().control.display().to_string();
    let body = r#"{"fault":{"kind":"exit"}}"#;
    let asked = [
        "-s",
        "--unix-socket",
        &socket,
        "-H",
        "content-type: application/json",
        "-d",
        body,
        "http://x/v1/faults",
    ];
    let answer = run_in(None, "curl", &asked).unwrap().stdout;
    assert!(answer.contains("does not allow the fault `exit`"), "{answer}");
    assert!(!lab.at(1).has_ended());
    assert_eq!(run("switchover").code, Some(0));
}
