//! Tests the status page, and the drill run by the systemd timer.

use std::time::Duration;

use tidegate_lab::lab::{LabMember, Routing, http_get};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::start_cluster;
use crate::common::replication::wait_in_sync;
use crate::common::{wait_for, wait_until};

fn fetch_page(member: LabMember<'_>) -> String {
    http_get(&member.netns(), "/").unwrap().1
}

/// Returns true if the page shows nonzero traffic for node 1.
fn shows_traffic(page: &str) -> bool {
    let value = page.split_once("</i>node1 <b>").and_then(|(_, rest)| rest.split_once('<'));
    value.is_some_and(|(value, _)| !value.starts_with("0 ") && !value.starts_with('–'))
}

/// Fails if the unit's command is invalid, asks for confirmation, or names a drill that nodes do not allow by
/// default.
#[lab_test]
fn timer_drill_runs_unattended() {
    let unit = include_str!("../../../deploy/systemd/tidegate-drill.service");
    let unit_value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let command =
        unit_value("ExecStart=/usr/bin/tidegate ").replace("$DRILL", unit_value("Environment=DRILL="));
    let lab = start_cluster("timer", 2, false, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let mut code = None;
    // The drill is refused until the cluster is healthy.
    wait_until("the drill begins", || {
        code = lab.tidegate(&command.split(' ').collect::<Vec<_>>()).unwrap().code;
        code != Some(4)
    });
    let reports = lab.json(&["drill", "report"]).unwrap();
    // The drill may fail on a busy machine. The unit's exit code must match the verdict.
    assert_eq!(code == Some(0), reports["reports"][0]["verdict"].as_str().unwrap() == "passed", "{reports}");
}

mod smoke {
    use super::*;

    /// Fails if a node's page omits another node's graphs or events, if it names an operator without
    /// `show_names`, or if a restart loses the graphs.
    #[lab_test]
    fn page_shows_all_nodes_and_graphs_survive_restart() {
        let lab = start_cluster("page", 2, false, |_| ());
        let (first, second) = (lab.member(1), lab.member(2));
        let traffic = lab.start_numbered_flow(lab.server_v4(5_000), Duration::from_millis(10));
        assert!(first.tidegate(&["node", "undrain"]).unwrap().success);
        let operator = wait_for("the event is noted", || {
            let events = first.json(&["events"]).unwrap();
            let event = events["events"].as_array()?.iter().find(|it| it["what"] == "undrained")?;
            Some(format!("({})", event["cause"].as_str()?))
        });
        let html = wait_for("node 2 shows node 1's traffic", || {
            Some(fetch_page(second)).filter(|it| shows_traffic(it))
        });
        assert!(html.contains("is no longer drained") && !html.contains(&operator), "{html}");
        assert_eq!(http_get(&second.netns(), "/?span=week").unwrap().0, 400);

        drop(traffic);
        first.terminate().unwrap();
        // Appending works because `[metrics]` is the last table in the file.
        let config = std::fs::read_to_string(&first.plan().config_path).unwrap() + "show_names = true\n";
        std::fs::write(&first.plan().config_path, config).unwrap();
        first.start(&StopFlag::default()).unwrap();
        let (_, day_page) = http_get(&first.netns(), "/?span=day").unwrap();
        // The first curve is node 1's traffic, and y = 400 is the zero line.
        let curve = day_page.split_once("class=\"curve c0\" d=\"").unwrap().1.split_once('"').unwrap().0;
        let mut heights =
            curve.split(['M', 'L']).filter_map(|point| point.trim_end_matches("h0").split_once(' '));
        assert!(heights.any(|(_, y)| y != "400") && day_page.contains(&operator), "{day_page}");
    }
}
