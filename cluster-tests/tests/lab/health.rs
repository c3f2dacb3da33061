//! Tests that traffic goes to a node that can forward it, and that `status` names the cause.

use std::time::Duration;

use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{apply_policy_with_retry, start_cluster};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::two_providers::{DefaultRoutes, TwoProviders, ZoneLayout};
use crate::common::{sleep, wait_for, wait_until};
use crate::multicast::{MulticastStream, multicast_config, template_session};

fn edit_config(node: LabMember<'_>, edit: impl FnOnce(String) -> String) {
    node.write_file("node.toml", &edit(std::fs::read_to_string(&node.plan().config_path).unwrap())).unwrap();
}

fn restart_with_config(node: LabMember<'_>, edit: impl FnOnce(String) -> String) {
    node.terminate().unwrap();
    edit_config(node, edit);
    node.spawn().unwrap();
}

fn exit_code(node: LabMember<'_>, line: &str) -> i32 {
    node.tidegate(&line.split(' ').collect::<Vec<_>>()).unwrap().code.unwrap()
}

/// Waits until `status` lists a condition, and returns its message.
fn wait_condition(node: LabMember<'_>, code: &str) -> String {
    wait_for(&format!("{} reports {code}", node.name()), || {
        let status = node.status().ok()?;
        Some(status["conditions"].as_array()?.iter().find(|it| it["code"] == code)?["message"].to_string())
    })
}

/// Fails if both nodes announce routes although they cannot replicate, if neither does after the remaining node is
/// drained or stopped, or if a node attracts traffic directly after a long pause, with a failed interface or with a
/// mistyped zone.
#[lab_test]
fn ecmp_routes_lead_only_to_working_paths() {
    let lab = start_cluster("withdraw", 2, true, |spec| spec.routing = Routing::Ecmp);
    let nodes = [1, 2].map(|node| lab.member(node));
    let ready_file = |node: LabMember<'_>| node.plan().dir.join("ready");
    let wait_announcing = |expected: [bool; 2]| {
        wait_until(&format!("the ready files are {expected:?}"), || {
            nodes.map(|it| ready_file(it).exists()) == expected
        })
    };
    for node in nodes {
        restart_with_config(node, |text| {
            format!("{text}\n[ready]\nfile = {:?}\nlinger_s = 0\n", ready_file(node))
        });
        assert_eq!(exit_code(node, "status --require redundant --wait 1m"), 0);
    }
    wait_announcing([true, true]);

    nodes[1].freeze().unwrap();
    sleep(Duration::from_secs(3));
    let content = || std::fs::read_to_string(ready_file(nodes[1])).ok();
    let expired = content();
    nodes[1].thaw().unwrap();
    wait_until("node2 announces its routes again", || content().is_some_and(|it| Some(it) != expired));
    assert_eq!(exit_code(nodes[1], "status --require ready"), 0, "node2 announced its routes too early");
    wait_in_sync(&lab);

    lab.change_link(1, 2, LinkChange { cut: Some(true), ..LinkChange::NO_CHANGE }).unwrap();
    wait_announcing([true, false]);
    wait_condition(nodes[0], "replication_failed");
    assert_eq!(nodes.map(|node| exit_code(node, "status --require ready")), [0, 5]);
    assert_eq!(nodes.map(|node| exit_code(node, "status --require redundant")), [5, 5]);
    let labels = [("code", "replication_failed"), ("severity", "critical")];
    assert_eq!(nodes[0].metrics().unwrap().sum("tidegate_condition", &labels), Some(1.0));
    exit_code(nodes[0], "node drain");
    wait_announcing([false, true]);
    nodes[1].terminate().unwrap();
    assert!(ready_file(nodes[0]).exists(), "node2 stopped before node1 announced its routes");
    nodes[1].spawn().unwrap();
    wait_condition(nodes[1], "replication_failed");
    wait_condition(nodes[0], "replication_failed");
    lab.unplug(nodes[0], "inside").unwrap();
    wait_announcing([false, true]);
    lab.plug(nodes[0], "inside").unwrap();
    lab.heal_links().unwrap();
    assert_eq!(exit_code(nodes[0], "status --require ready --wait 1m"), 0, "a drained node is ready");
    exit_code(nodes[0], "node undrain");
    wait_announcing([true, true]);

    restart_with_config(nodes[0], |text| text.replace("zone = \"inside\"", "zone = \"lan\""));
    wait_in_sync(&lab);
    wait_condition(nodes[0], "other_zone");
    wait_announcing([false, true]);
    assert_eq!(nodes.map(|node| exit_code(node, "status --require ready")), [5, 0]);
}

/// Fails if a node without default routes keeps the group, or gets it back, because the other node has no carrier on
/// its backup line.
#[lab_test]
fn default_route_outranks_backup_line() {
    let site = TwoProviders::start("outrank", ZoneLayout::TwoZones, DefaultRoutes::Backup);
    let standby = site.lab.member(2);
    site.lab.second_switch().ip("link set node2 down").unwrap();
    wait_condition(standby, "no_route");
    site.set_node_routes(1, DefaultRoutes::Absent);
    let view =
        wait_for("node2 is active", || standby.group_view(1).ok().filter(|it| it.active_node == Some(2)));
    sleep(Duration::from_secs(3));
    assert_eq!(standby.group_view(1).unwrap(), view);
}

/// Fails if `status` does not name the machine that occupies a virtual address, or misses an edited configuration.
#[lab_test]
fn status_names_occupied_address_and_edited_config() {
    let lab = start_cluster("occupied", 2, false, |spec| spec.routing = Routing::Virtual);
    lab.member(2).kill().unwrap();
    let (node, address) = (lab.member(1), &lab.plan().gateways.inside.ipv4);
    lab.server().ip(&format!("address add {address}/32 dev eth0")).unwrap();
    restart_with_config(node, |text| text);
    let message = wait_condition(node, "address_in_use");
    let link = lab.server().ip("-brief link show eth0").unwrap();
    assert!(
        message.contains(address) && message.contains(link.split_whitespace().nth(2).unwrap()),
        "{message}"
    );

    lab.server().ip(&format!("address del {address}/32 dev eth0")).unwrap();
    lab.member(2).spawn().unwrap();
    edit_config(node, |text| text + "\n[fragments]\n");
    wait_condition(node, "config_edited");
    wait_until("the node is healthy", || exit_code(node, "status") == 0);
}

/// Fails if a node that crashed while active restarts as a standby without telling its notify command.
#[lab_test]
fn notify_command_learns_role_after_crash() {
    let directory = tempfile::tempdir().unwrap();
    let script = format!("echo $TIDEGATE_ROLE >{}/$TIDEGATE_NODE", directory.path().display());
    let lab = start_synced_cluster("notify", 2, |spec| {
        spec.routing = Routing::Virtual;
        spec.extra_node_config = format!("\n[group.notify]\ncommand = [\"/bin/sh\", \"-c\", {script:?}]\n");
    });
    let wait_role = |node: &str, role: &str| {
        wait_until(&format!("{node} is told {role}"), || {
            std::fs::read_to_string(directory.path().join(node)).is_ok_and(|it| it.trim() == role)
        })
    };
    make_active(&lab, 1);
    wait_role("node1", "holder");
    lab.member(1).kill().unwrap();
    wait_until("node2 is active", || active_node(lab.member(2)) == Some(2));
    lab.member(1).start(&StopFlag::default()).unwrap();
    wait_role("node1", "standby");
}

/// The command fails on both nodes, but only node1 lets it move the group.
#[lab_test]
fn failing_notify_command_moves_group_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let fault = directory.path().join("fault");
    let script = format!("[ $TIDEGATE_ROLE = standby ] || ! cat {} >&2", fault.display());
    let lab = start_synced_cluster("notifail", 2, |spec| {
        spec.routing = Routing::Virtual;
        spec.extra_node_config = format!("\n[group.notify]\ncommand = [\"/bin/sh\", \"-c\", {script:?}]\n");
    });
    let [monitored, unmonitored] = [1, 2].map(|node| lab.member(node));
    restart_with_config(monitored, |it| it.replace("[group.notify]", "[group.notify]\nmonitor = true"));
    wait_in_sync(&lab);
    make_active(&lab, 2);
    std::fs::write(&fault, "token expired").unwrap();
    // Node 1 is active for only a second, which `make_active` could miss.
    wait_until("the switchover to node1 succeeds", || monitored.switch_over(monitored).is_ok());
    assert!(wait_condition(unmonitored, "notify_failed").contains("token expired"));
    assert!(wait_condition(monitored, "service_failed").contains("token expired"));
    assert_eq!(active_node(monitored), Some(2));

    std::fs::remove_file(fault).unwrap();
    wait_until("both changes are events", || {
        let events = unmonitored.json(&["events"]).unwrap().to_string();
        events.contains("notify_failed") && events.contains("notify_recovered")
    });
}

/// Fails if a stream stalls until its session expires, which takes longer than the test waits.
#[lab_test]
fn multicast_leaves_node_without_carrier() {
    let lab = start_synced_cluster("mcastlink", 2, |spec| {
        spec.policy = Some(format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n"));
        spec.extra_node_config = multicast_config(&["inside"]);
    });
    let mut stream = MulticastStream::start(&lab);
    stream.assert_progress("at the start");
    let owner = template_session(lab.member(1))["owner"].clone();
    lab.unplug(lab.members().find(|it| owner == it.name()).unwrap(), "outside").unwrap();
    stream.assert_progress("without the owner's carrier");
}

/// Fails if a drill leaves both groups of an active/active pair on one node, or pins a group.
#[lab_test]
fn drills_return_each_group_to_its_node() {
    let lab = start_cluster("twogroups", 2, true, |spec| {
        (spec.routing, spec.allow_drills) = (Routing::Virtual, true)
    });
    let node = lab.member(1);
    make_active(&lab, 1);
    let second_group = "[[group]]\nid = 2\naddresses = { inside = \"10.81.2.253\" }\n";
    apply_policy_with_retry(node, &format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{second_group}"));
    wait_until("group 2 is on node2", || {
        exit_code(node, "cluster switchover --group 2 --to node2 --if-needed") == 0
    });
    assert_eq!(exit_code(node, "group reset 2"), 0);
    let placement = || {
        let list = node.get("/v1/groups").unwrap();
        [0, 1].map(|group| ["holder", "manual"].map(|key| list["groups"][group].get(key).unwrap().clone()))
    };
    let before = placement();
    for drill in ["switchover", "freeze-active"] {
        let output = node.tidegate(&["drill", "run", drill, "--node", "node2", "--yes"]).unwrap();
        assert!(output.stdout.contains("a takeover by node1"), "{output:?}");
        wait_until(&format!("the groups are back after {drill}"), || placement() == before);
    }
}
