//! An interface that has carrier and does not forward makes its node degraded, and a healthy standby takes over.
//!
//! Traffic control in the lab's switch imitates the faulty driver.

use tidegate_lab::lab::{LabMember, http_get};
use tidegate_lab::sys::{Netns, run_in};

use crate::common::ha_pair::HaPair;
use crate::common::repl::wait_in_sync;
use crate::common::{eventually, until};

fn run(netns: &Netns, commands: &[&str]) {
    for command in commands {
        let output = run_in(Some(netns), "sh", &["-c", command]).unwrap();
        assert!(output.success, "{command}: {}", output.stderr);
    }
}

/// Returns a command that redirects all frames in one direction of an interface. `to` is `ingress|egress redirect dev NAME`.
fn redirect(interface: &str, direction: &str, to: &str) -> String {
    format!(
        "tc qdisc add dev {interface} clsact && \
         tc filter add dev {interface} {direction} protocol all u32 match u32 0 0 action mirred {to}"
    )
}

fn degraded(member: LabMember<'_>) -> String {
    member.json(&["status"]).unwrap()["degraded"].to_string()
}

/// Breaks the outside interface of the active node, and checks the alarm, the failover and the recovery.
fn fails_over(test: &str, symptom: &str, fault: impl FnOnce(&Netns, LabMember<'_>), repair: &str) {
    let pair = HaPair::start(test);
    let (active, standby) = pair.holder_and_other();
    let (faulty, switch) = (pair.lab.at(active), pair.lab.segment("outside").unwrap());
    pair.moves(standby, symptom, || fault(&switch, faulty));

    let message =
        eventually("status names the symptom", || Some(degraded(faulty)).filter(|it| it.contains(symptom)));
    assert!(message.contains("port outside: outside is not forwarding"), "{message}");
    assert_eq!(faulty.tidegate(&["status"]).unwrap().code, Some(5));
    assert_eq!(http_get(&faulty.netns(), "/readyz").unwrap().0, 503);
    let port = faulty.json(&["port", "list"]).unwrap()["ports"][0].take();
    assert!(port["state"] == "up" && port["not_forwarding"] == true, "{port}");
    assert!(port["xdp_mode"] == "native" && port["socket_mode"] == "copy", "{port}");
    assert!(!degraded(pair.lab.at(standby)).contains("outside is not forwarding"));

    pair.stays(standby, "the fault is gone", || {
        run(&switch, &[&format!("tc qdisc del dev {} clsact", faulty.name()), repair]);
        until("the alarm ends", || !degraded(faulty).contains("not forwarding"));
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
        run(switch, &[&detour]);
        let inject = redirect("detour", "ingress", "ingress redirect dev outside");
        run(&node.netns(), &["ip link set detour up", &inject]);
        run(switch, &[&redirect(node.name(), "egress", "egress redirect dev detour")]);
    };
    fails_over(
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
        run(switch, &queue);
        run(switch, &[&redirect(node.name(), "ingress", "egress redirect dev stall")]);
    };
    fails_over("txstall", "is stuck", fault, "ip link del stall");
}
