//! Switch ports that keep their carrier and pass nothing.

use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML, VIRTUAL_MAC_TOML};
use tidegate_lab::sys::run_in;

use crate::common::cluster::{apply_policy, has_condition, short_or_soak, start_cluster};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::wait_in_sync;
use crate::common::wireguard::{SERVER_IP, ping_once};
use crate::common::{TestLab, now, sleep, wait_until};

fn policy(keys: &str) -> String {
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}hold_s = 1\n{keys}")
}

fn start(name: &str, keys: &str) -> TestLab {
    let lab = start_cluster(name, 2, true, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy(keys)))
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    lab
}

/// Waits until both nodes warn of a silent port, or until neither does and the pair is redundant.
fn wait_for_warning(lab: &TestLab, port: Option<&str>) {
    for node in lab.members().take(2) {
        wait_until(&format!("{} warns of {port:?}", node.name()), || {
            let status = node.status().unwrap();
            let names = |port| status["degraded"].to_string().contains(&format!("silent:{port}"));
            status["failover"]["ok"] == port.is_none()
                && ["inside", "outside"].iter().all(|it| names(it) == (port == Some(it)))
        });
    }
}

/// Drops the frames that match `condition` in the switch of the inside network.
fn drop_inside(lab: &TestLab, condition: &str) {
    let rules = format!(
        "flush ruleset; table bridge t {{ chain c {{ type filter hook forward priority 0; {condition} drop; }}; }}"
    );
    let output = run_in(Some(&lab.segment("inside").unwrap()), "nft", &[&rules]).unwrap();
    assert!(output.success, "{output:?}");
}

#[lab_test(repeat_after_stall)]
fn silent_port_is_reported_and_moves_nothing() {
    let lab = start("mute", "");
    // Each port answers its first probe in this time.
    sleep(Duration::from_secs(6));
    lab.set_silent(lab.member(2), "inside", true).unwrap();
    wait_for_warning(&lab, Some("inside"));
    assert_eq!(active_node(lab.member(2)), Some(1));

    lab.member(1).run_checked(&["node", "accept", "silent:inside"]).unwrap();
    wait_for_warning(&lab, None);
    assert!(has_condition(lab.member(2), "port_unproved"));
    lab.member(1).run_checked(&["node", "accept", "--again", "silent:inside"]).unwrap();

    // The new standby has never probed, but knows from its peer that the port used to work.
    lab.member(1).run_checked(&["cluster", "switchover", "--to", "node2"]).unwrap();
    sleep(Duration::from_secs(2));
    wait_for_warning(&lab, Some("inside"));
    lab.set_silent(lab.member(2), "inside", false).unwrap();
    wait_for_warning(&lab, None);
}

#[lab_test(repeat_after_stall)]
fn filtered_virtual_mac_is_reported_but_loss_is_not() {
    let lab = start("vfilter", "");
    drop_inside(&lab, "ether daddr 00:00:5e:00:01:33");
    sleep(Duration::from_secs(6));
    apply_policy(lab.member(1), &policy(VIRTUAL_MAC_TOML), &[]).unwrap();
    wait_for_warning(&lab, Some("inside"));

    drop_inside(&lab, "numgen inc mod 10 == 0");
    wait_for_warning(&lab, None);
    let start = now();
    while start.elapsed() < Duration::from_secs(8) {
        assert!(!has_condition(lab.member(2), "silent_port"));
        sleep(Duration::from_millis(200));
    }
}

/// The server stands in for the upstream router.
#[lab_test(repeat_after_stall)]
fn neighbour_monitor_fails_over_for_a_silent_port_but_not_for_a_restart() {
    let lab = start("router", &format!("monitors = [{{ neighbour = \"{SERVER_IP}\" }}]\n"));
    let before = lab.member(1).group_view(1).unwrap();
    let has_failed =
        |node| lab.member(node).run_checked(&["group", "show", "1"]).unwrap().contains(SERVER_IP);
    for restart in 0..short_or_soak(1, 10) {
        lab.segment("inside").unwrap().ip("link set server nomaster").unwrap();
        sleep(Duration::from_millis(8_000 + 130 * restart as u64));
        assert!(has_failed(1));
        lab.segment("inside").unwrap().ip("link set server master br0").unwrap();
        sleep(Duration::from_secs(8));
        assert_eq!(lab.member(1).group_view(1).unwrap(), before, "restart {restart}");
    }
    lab.set_silent(lab.member(1), "inside", true).unwrap();
    wait_until("the client reaches the server through node2", || ping_once(&lab.client(), &[SERVER_IP]));
    assert_eq!(active_node(lab.member(2)), Some(2));
}
