//! Tests the status page, and the drill run by the systemd timer.

use std::time::Duration;

use tidegate_lab::lab::{LabMember, Routing, http_get};
use tidegate_lab::sys::Stop;

use crate::common::cluster::cluster;
use crate::common::repl::wait_in_sync;
use crate::common::{eventually, until};

fn page(member: LabMember<'_>) -> String {
    http_get(&member.netns(), "/").unwrap().1
}

/// Returns true if the page shows nonzero traffic for node 1.
fn shows_traffic(page: &str) -> bool {
    let says = page.split_once("</i>node1 <b>").and_then(|(_, rest)| rest.split_once('<'));
    says.is_some_and(|(says, _)| !["0", "–"].contains(&says))
}

/// Fails if a node's page omits another node's graphs or events, if it names an operator without
/// `show_names`, or if a restart loses the graphs.
#[lab_test]
fn one_page_shows_all_nodes_and_their_curves_outlive_a_restart() {
    let lab = cluster("page", 2, false, |_| ());
    let (first, second) = (lab.at(1), lab.at(2));
    let traffic = lab.numbered(lab.server_v4(5_000), Duration::from_millis(10));
    assert!(first.tidegate(&["node", "undrain"]).unwrap().success);
    let operator = eventually("the event is noted", || {
        let events = first.json(&["events"]).unwrap();
        let event = events["events"].as_array()?.iter().find(|it| it["what"] == "undrained")?;
        Some(format!("({})", event["cause"].as_str()?))
    });
    let shown =
        eventually("node 2 shows node 1's traffic", || Some(page(second)).filter(|it| shows_traffic(it)));
    assert!(shown.contains("is no longer drained") && !shown.contains(&operator), "{shown}");
    assert_eq!(http_get(&second.netns(), "/?span=week").unwrap().0, 400);

    drop(traffic);
    first.terminate().unwrap();
    // Appending works because `[metrics]` is the last table in the file.
    let config = std::fs::read_to_string(&first.plan().config).unwrap() + "show_names = true\n";
    std::fs::write(&first.plan().config, config).unwrap();
    first.start(&Stop::default()).unwrap();
    let (_, day) = http_get(&first.netns(), "/?span=day").unwrap();
    // The first curve is node 1's traffic, and y = 400 is the zero line.
    let curve = day.split_once("class=\"curve c0\" d=\"").unwrap().1.split_once('"').unwrap().0;
    let mut heights =
        curve.split(['M', 'L']).filter_map(|point| point.trim_end_matches("h0").split_once(' '));
    assert!(heights.any(|(_, y)| y != "400") && day.contains(&operator), "{day}");
}

/// Fails if the unit's command is invalid, asks for confirmation, or names a drill that nodes do not allow by
/// default.
#[lab_test]
fn the_timers_drill_runs_without_anybody() {
    let unit = include_str!("../../../deploy/systemd/tidegate-drill.service");
    let value = |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    let command = value("ExecStart=/usr/bin/tidegate ").replace("$DRILL", value("Environment=DRILL="));
    let lab = cluster("timer", 2, false, |spec| spec.routing = Routing::Virtual);
    wait_in_sync(&lab);
    let mut code = None;
    // The drill is refused until the cluster is healthy.
    until("the drill begins", || {
        code = lab.tidegate(&command.split(' ').collect::<Vec<_>>()).unwrap().code;
        code != Some(4)
    });
    let reports = lab.json(&["drill", "report"]).unwrap();
    // The drill may fail on a busy machine. The unit's exit code must match the verdict.
    assert_eq!(code == Some(0), reports["reports"][0]["verdict"].as_str().unwrap() == "passed", "{reports}");
}
