//! Tests both ways to attach the TC program, tcx and a filter, against the operator's qdiscs and filters.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;

use tidegate_lab::lab::{DEFAULT_POLICY, set_kernel_forwarding};
use tidegate_lab::sys::find_binary;

use super::*;
use crate::common::tcp::reload_policy;
use crate::tcp_resets::open_connection;

/// A classic BPF filter that accepts every packet, which ends the classification.
const ACCEPT_ALL: &str = "protocol all bpf bytecode '1,6 0 0 4294967295'";

/// Restarts the daemon, after a kill, with these variables in its environment.
fn restart_with_environment(lab: &TestLab, variables: &str) {
    let (node, binary) = (lab.member(1), find_binary("tidegate", "TIDEGATE_BIN").unwrap());
    let script = format!("#!/bin/sh\n{variables} exec {} \"$@\"\n", binary.display());
    let file = node.write_file("daemon.sh", &script).unwrap();
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).unwrap();
    node.kill().unwrap();
    node.spawn_binary(file).unwrap();
    node.wait_ready(&StopFlag::default()).unwrap();
}

/// Starts a node that attaches filters, as it does before Linux 6.6.
fn filter_lab(test: &str) -> TestLab {
    let lab = tc_lab(test);
    restart_with_environment(&lab, "TIDEGATE_NO_TCX=1");
    lab
}

#[lab_test]
fn deleted_parts_are_restored() {
    let lab = filter_lab("tcfix");
    let (flow, index) = (start_flow(&lab), outside_port(&lab)["ifindex"].take());
    for command in ["tc qdisc del dev outside clsact", "tc filter del dev outside ingress"] {
        shell(&lab.node(), command);
        assert_flows(&flow);
    }
    wait_until("both repairs are counted", || outside_events(&lab, "program_put_back") == 2);
    for command in [
        "ip link del tgcut#",
        "ip link set tgrcv# down",
        "ip link set tgrcv# xdp off",
        "tc qdisc del dev tgcut# clsact",
    ] {
        shell(&lab.node(), &command.replace('#', &index.to_string()));
        shell(&lab.client(), &format!("ping -c 1 -i 0.1 -w 20 {}", lab.plan().server.ipv4));
    }
}

#[lab_test]
fn nothing_passes_without_daemon_and_qdisc() {
    let mut lab = filter_lab("tcwall");
    let flow = start_flow(&lab);
    wait_until("the chain is loaded", || shell(&lab.node(), "nft list ruleset").contains("hook forward"));
    lab.daemon().unwrap().kill().unwrap();
    shell(&lab.node(), "tc qdisc del dev outside clsact; tc qdisc del dev inside clsact");
    set_kernel_forwarding(&lab.node(), true).unwrap();
    let first = flow.next_sequence();
    wait_until("the sender goes on", || flow.next_sequence() > first + 300);
    assert_eq!(flow.received_since(first), 0);
    shell(&lab.node(), "nft flush ruleset");
    assert_flows(&flow);
}

#[lab_test]
fn foreign_filter_at_priority_1_stays_and_takes_no_transit() {
    let mut lab = tc_lab("tcprio");
    let flow = start_flow(&lab);
    let state = |lab: &TestLab| {
        shell(&lab.node(), "tc qdisc show dev outside; tc filter show dev outside ingress; ip -br link")
            + &tc_programs(lab)
    };
    let kill_and_release = |lab: &mut TestLab| {
        lab.daemon().unwrap().kill().unwrap();
        lab.member(1).json(&["port", "release"]).unwrap()["released"].as_array().unwrap().len()
    };
    kill_and_release(&mut lab);
    for filter in [ACCEPT_ALL, "protocol ip u32 match u32 0 0 flowid 1:1"] {
        let add =
            format!("tc qdisc add dev outside ingress; tc filter add dev outside ingress pref 1 {filter}");
        shell(&lab.node(), &format!("tc qdisc del dev outside parent ffff:fff1 || true; {add}"));
        let before = state(&lab);
        lab.restart_daemon(&StopFlag::default()).unwrap();
        restart_with_hook(&mut lab, "auto");
        assert!(!outside_port(&lab)["note"].to_string().contains("runs before"));
        assert_flows(&flow);
        assert_eq!(kill_and_release(&mut lab), 2);
        assert_eq!(state(&lab), before);
    }
}

#[lab_test]
fn earlier_filter_is_overtaken_or_raises_the_alarm() {
    let lab = filter_lab("tcbypass");
    let flow = start_flow(&lab);
    let add_filter = || shell(&lab.node(), &format!("tc filter add dev outside ingress pref 1 {ACCEPT_ALL}"));
    add_filter();
    wait_until("a note names the filter", || {
        outside_port(&lab)["note"].to_string().contains("`bpf` filter with priority 1")
    });
    assert_flows(&flow);
    // The node gives up if the other software keeps taking the first place.
    wait_until("the alarm is raised", || {
        if !shell(&lab.node(), "tc filter show dev outside ingress | sed -n 2p").contains("bytecode") {
            add_filter();
        }
        lab.status().unwrap()["degraded"].to_string().contains("without passing through the TC program")
    });
}

#[lab_test]
fn tcx_replaces_filter_and_outlives_daemon_and_qdisc() {
    let lab = tc_lab("tcx");
    let release = shell(&lab.node(), "uname -r");
    if release.split('.').take(2).map(|it| it.parse::<u32>().unwrap()).lt([6, 6]) {
        return assert!(tc_programs(&lab).contains("tidegate_cut"));
    }
    for (variables, kind) in [("TIDEGATE_NO_TCX=1", "filter"), ("", "tcx")] {
        restart_with_environment(&lab, variables);
        let programs = tc_programs(&lab);
        assert!(programs.starts_with(kind) && programs.lines().count() == 1, "{programs}");
    }
    let flow = start_flow(&lab);
    lab.member(1).kill().unwrap();
    shell(&lab.node(), "tc qdisc del dev outside clsact; nft flush ruleset; sleep 0.1");
    set_kernel_forwarding(&lab.node(), true).unwrap();
    let first = flow.next_sequence();
    wait_until("the sender goes on", || flow.next_sequence() > first + 300);
    assert_eq!(flow.received_since(first), 0);
    lab.member(1).json(&["port", "release"]).unwrap();
    assert_flows(&flow);
}

#[lab_test]
fn lost_filter_resets_no_translated_connection() {
    let lab = filter_lab("tcnat");
    reload_policy(
        &lab,
        DEFAULT_POLICY,
        "[[source_nat]]\nname = \"out\"\nto = \"inside\"\naddress = \"interface\"",
    );
    wait_until("the chain is loaded", || shell(&lab.node(), "nft list ruleset").contains("nat_guard"));
    let [mut client, mut server] = open_connection(&lab, lab.server_v4(7100));
    lab.member(1).freeze().unwrap();
    shell(&lab.node(), "tc qdisc del dev inside clsact");
    server.write_all(b"!").unwrap();

    let own_address = (server.peer_addr().unwrap().ip(), 7200).into();
    let _echo = TcpEcho::start(&lab.node(), own_address).unwrap();
    check_echo(&mut connect(&lab.server(), own_address, WAIT_TIMEOUT).unwrap(), b"local", WAIT_TIMEOUT)
        .unwrap();
    lab.member(1).thaw().unwrap();
    client.read_exact(&mut [0]).unwrap();
}

#[lab_test]
fn only_redirecting_filter_degrades_the_node() {
    let lab = filter_lab("tcmirred");
    shell(&lab.node(), "ip link add sink up type veth");
    let filter = "tc filter add dev outside ingress pref 1 protocol ip";
    for classifier in ["u32 match u32 0 0", "bpf bytecode '1,6 0 0 4294967295'"] {
        for (action, is_harmful) in [("redirect dev sink", true), ("mirror dev sink continue", false)] {
            lab.member(1).freeze().unwrap();
            let add = format!("{filter} {classifier} action mirred egress {action}");
            shell(&lab.node(), &format!("tc filter del dev outside ingress; {add}"));
            lab.member(1).thaw().unwrap();
            wait_until(&format!("the status follows `{add}`"), || {
                let status = lab.tidegate(&["status"]).unwrap();
                status.success != is_harmful
                    && status.stdout.contains("priority 1 on outside redirects") == is_harmful
            });
        }
        start_flow(&lab);
    }
}
