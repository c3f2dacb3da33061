//! Tests VLAN-tagged frames on an untagged interface. Testing VLAN interfaces needs a different kernel: see
//! `make vm-test`.

use tidegate_lab::sys::run_in;

use crate::common::{TestLab, lab};

/// A tc BPF program that attaches a VLAN tag to outgoing frames as metadata, as a VLAN interface would.
const TAGS: &str = concat!(env!("OUT_DIR"), "/vlan.bpf.o");

fn tc(lab: &TestLab, arguments: &str) {
    let arguments: Vec<&str> = arguments.split_whitespace().collect();
    let output = run_in(Some(&lab.client()), "tc", &arguments).unwrap();
    assert_eq!(output.code, Some(0), "tc {arguments:?}: {}", output.stderr);
}

/// Returns whether IPv4 and IPv6 pings get a reply within `wait_s` seconds. Use a long wait if a reply is
/// expected.
fn pings(lab: &TestLab, wait_s: u32) -> [bool; 2] {
    let plan = lab.plan();
    [&plan.server.ipv4, &plan.server.ipv6].map(|server| {
        let arguments = ["-n", "-c", "1", "-W", &wait_s.to_string(), server];
        run_in(Some(&lab.client()), "ping", &arguments).unwrap().code == Some(0)
    })
}

/// Fails if a frame of another VLAN passes in the ingress interface's zone because its out-of-band tag is not
/// checked. Also fails if a frame with VLAN ID 0, which means no VLAN, is dropped.
#[lab_test]
fn another_vlan_does_not_pass_for_a_ports_own() {
    let lab = lab("vlan", |_| ());
    assert_eq!(pings(&lab, 20), [true; 2]);
    tc(&lab, "qdisc add dev eth0 clsact");
    let tag = |section: &str, protocol: &str| {
        let filter = format!("pref 1 handle 1 protocol {protocol} bpf da obj {TAGS} sec {section}");
        tc(&lab, &format!("filter add dev eth0 egress {filter}"));
    };
    let dropped = lab.drops("vlan_transit").unwrap();
    tag("tc/another", "all");
    assert_eq!(pings(&lab, 1), [false; 2]);
    assert!(lab.drops("vlan_transit").unwrap() >= dropped + 2);
    tc(&lab, "filter del dev eth0 egress");
    tag("tc/none", "all");
    assert_eq!(pings(&lab, 20), [true; 2]);
}
