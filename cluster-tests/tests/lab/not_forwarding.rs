//! An interface that has carrier and does not forward makes its node degraded, and a healthy standby takes over.
//!
//! Traffic control in the lab's switch imitates the faulty driver.

use tidegate_lab::lab::{LabMember, http_get};
use tidegate_lab::sys::{Netns, run_in};

use crate::common::ha_pair::HaPair;
use crate::common::replication::wait_in_sync;
use crate::common::{start_lab, wait_for, wait_until};

fn run_shell_commands(netns: &Netns, commands: &[&str]) {
    for command in commands {
        let output = run_in(Some(netns), "sh", &["-c", command]).unwrap();
        assert!(output.success, "{command}: {}", output.stderr);
    }
}

/// Returns a command that redirects all frames in one direction of an interface. `action` is `ingress|egress redirect dev NAME`.
fn tc_redirect_command(interface: &str, direction: &str, action: &str) -> String {
    format!(
        "tc qdisc add dev {interface} clsact && \
         tc filter add dev {interface} {direction} protocol all u32 match u32 0 0 action mirred {action}"
    )
}

fn degraded_reasons(member: LabMember<'_>) -> String {
    member.status().unwrap()["degraded"].to_string()
}

/// Breaks the outside interface of the active node, and checks the alarm, the failover and the recovery.
fn assert_failover_on_fault(
    test: &str,
    symptom: &str,
    fault: impl FnOnce(&Netns, LabMember<'_>),
    repair: &str,
) {
    let pair = HaPair::start_with(test, |spec| spec.uses_tc = false);
    let (active, standby) = pair.active_and_standby();
    let (faulty, switch) = (pair.lab.member(active), pair.lab.segment("outside").unwrap());
    pair.assert_fails_over(standby, symptom, || fault(&switch, faulty));

    let message = wait_for("status names the symptom", || {
        Some(degraded_reasons(faulty)).filter(|it| it.contains(symptom))
    });
    assert!(message.contains("port outside: outside is not forwarding"), "{message}");
    assert_eq!(faulty.tidegate(&["status"]).unwrap().code, Some(5));
    assert_eq!(http_get(&faulty.netns(), "/readyz").unwrap().0, 503);
    let port = faulty.get("/v1/ports").unwrap()["ports"][0].take();
    assert!(port["state"] == "up" && port["not_forwarding"] == true, "{port}");
    assert!(port["xdp_mode"] == "native" && port["socket_mode"] == "copy", "{port}");
    assert!(!degraded_reasons(pair.lab.member(standby)).contains("outside is not forwarding"));

    pair.assert_stays_active(standby, "the fault is gone", || {
        run_shell_commands(&switch, &[&format!("tc qdisc del dev {} clsact", faulty.name()), repair]);
        wait_until("the alarm ends", || !degraded_reasons(faulty).contains("not forwarding"));
        wait_in_sync(&pair.lab);
    });
}

// The switch sends the node's frames through a second cable, whose end injects them into the interface's receive path behind
// the XDP hook. To the kernel this is a driver that no longer runs the program.
#[lab_test]
fn bypassed_xdp_program_causes_failover() {
    let fault = |switch: &Netns, node: LabMember<'_>| {
        let detour =
            format!("ip link add detour up type veth peer name detour netns {}", node.netns().name());
        run_shell_commands(switch, &[&detour]);
        let inject = tc_redirect_command("detour", "ingress", "ingress redirect dev outside");
        run_shell_commands(&node.netns(), &["ip link set detour up", &inject]);
        run_shell_commands(
            switch,
            &[&tc_redirect_command(node.name(), "egress", "egress redirect dev detour")],
        );
    };
    assert_failover_on_fault(
        "bypass",
        "packets are reaching the kernel without passing through the XDP program",
        fault,
        "ip link del detour",
    );
}

// On veth a transmission completes when the receiver frees the frame. The switch keeps the node's frames in a queue behind a
// large ping that takes three minutes to leave.
#[lab_test]
fn stalled_transmit_queue_causes_failover() {
    let fault = |switch: &Netns, node: LabMember<'_>| {
        let queue = [
            "ip link add stall up type veth peer name sink && ip link set sink up",
            "ip address add 192.0.2.1/24 dev stall && ip neighbour add 192.0.2.2 lladdr 02:00:00:00:00:02 dev stall",
            "tc qdisc add dev stall root tbf rate 64bit burst 1600 limit 1000000000",
            "ping -q -c 3 -i 0.01 -W 0.1 -s 1472 192.0.2.2 || true",
        ];
        run_shell_commands(switch, &queue);
        run_shell_commands(
            switch,
            &[&tc_redirect_command(node.name(), "ingress", "egress redirect dev stall")],
        );
    };
    assert_failover_on_fault("txstall", "is stuck", fault, "ip link del stall");
}

#[lab_test]
fn traffic_between_macvlans_raises_no_alarm() {
    let lab = start_lab("macvlans", |spec| spec.uses_tc = false);
    for (number, host) in [(1, lab.client()), (2, lab.server())] {
        let add = format!("link add link outside name local0 netns {} type macvlan mode bridge", host.name());
        lab.member(1).netns().ip(&add).unwrap();
        host.ip(&format!("address add 10.99.0.{number}/24 dev local0")).unwrap();
        host.ip("link set local0 up").unwrap();
    }
    run_shell_commands(&lab.client(), &["ping -q -c 140 -i 0.05 10.99.0.2"]);
    let reasons = degraded_reasons(lab.member(1));
    assert!(!reasons.contains("not forwarding"), "{reasons}");
}
