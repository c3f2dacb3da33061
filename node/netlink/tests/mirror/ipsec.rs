//! Tests that the mirror reads the kernel's IPsec policies.

use super::route_lookup::run_in_namespace;
use super::*;
use tidegate_dataplane::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use tidegate_dataplane::route::PacketTuples;
use tidegate_test_support::SeededRng;

const ESP: &str = "tmpl src 10.9.0.1 dst 10.9.0.2 proto esp mode tunnel";

// Fails if a selector is misread, if a policy that cannot match transit traffic causes or prevents drops, or if a
// change is missed.
#[root_test]
fn only_required_transit_policies_forbid_cleartext() {
    let lab = &MirrorLab::new();
    let xfrm = |line: &str| {
        let line = format!("xfrm policy {}", line.replace("ESP", ESP).replace("NET", "dst 10.5.0.0/16"));
        lab.ip_in_mirror_netns(&line.split(' ').collect::<Vec<_>>());
    };
    let dns = Tuple {
        src: addr("10.1.0.1"),
        dst: addr("10.5.0.1"),
        src_port: 999,
        dst_port: 53,
        protocol: proto::UDP,
    };
    let ping = Tuple { dst_port: ICMP_ECHO_PSEUDO_PORT, protocol: proto::ICMP, ..dns };
    let marker = Tuple { src: addr("fd01::1"), dst: addr("fd05::1"), ..dns };
    let forbids = |state: &ForwardingState, tuple| {
        state.ipsec_policies.forbids_cleartext(&PacketTuples::untranslated(tuple), PortId(0))
    };
    lab.run_mirror(|mirror| async move {
        for (policies, expected) in [
            ("NET dir out ESP", [true, true]),
            ("NET dir fwd ESP", [true, true]),
            ("NET dir out action block", [true, true]),
            ("NET dir in ESP", [false, false]),
            ("NET dir fwd ESP level use", [false, false]),
            ("NET dir out mark 7 ESP", [false, false]),
            ("NET dir out if_id 7 ESP", [false, false]),
            ("NET dev a0 dir out ESP", [true, true]),
            ("NET dev lo dir out ESP", [false, false]),
            ("NET proto udp dport 53 dir out ESP", [true, false]),
            ("NET dir out priority 9 ESP;NET proto icmp type 8 dir out priority 1", [true, false]),
            ("NET dir out priority 9 ESP;NET proto icmp type 3 dir out priority 1", [true, true]),
            ("NET dir out priority 9 ESP;NET dir out priority 1 mark 7", [true, true]),
            ("NET dir out ESP;NET proto udp dir out", [true, true]),
            ("NET proto udp dir out;NET dir out ESP", [false, true]),
        ] {
            policies.split(';').for_each(|policy| xfrm(&format!("add {policy}")));
            xfrm("add dst fd05::/64 dir out tmpl proto esp");
            wait_until(&mirror, "the last policy", |state| forbids(state, marker)).await;
            let state = mirror.subscribe_updates().borrow().forwarding_state.clone();
            assert_eq!([dns, ping].map(|tuple| forbids(&state, tuple)), expected, "{policies}");
            xfrm("flush");
            wait_until(&mirror, "no policy", |state| state.ipsec_policies.protecting_count() == 0).await;
        }
    });
}

/// Compares the mirror with the kernel's verdict on a local socket. Fails if a blocking default is ignored, or if
/// equal priorities are ordered differently after additions and updates.
#[root_test]
fn defaults_and_equal_priorities_match_the_kernel() {
    let lab = &MirrorLab::new();
    let xfrm = |line: &str| {
        run_in_namespace(lab, "ip", &format!("xfrm policy {line}").split(' ').collect::<Vec<_>>()).unwrap()
    };
    let tuple = Tuple {
        src: addr("10.9.0.1"),
        dst: addr("10.9.0.2"),
        src_port: 999,
        dst_port: 53,
        protocol: proto::UDP,
    };
    let forbids = |state: &ForwardingState, tuple| {
        state.ipsec_policies.forbids_cleartext(&PacketTuples::untranslated(tuple), PortId(0))
    };
    let selectors = [
        "dst 10.9.0.0/16",
        "dst 10.9.0.2/31",
        "dst 10.0.0.0/8",
        "dst 10.8.0.0/15",
        "src 10.9.0.0/24",
        "src 10.9.0.0/24 dst 10.9.0.0/24",
    ];
    lab.run_mirror(|mirror| async move {
        let (mut rng, mut history) = (SeededRng::new(5), String::new());
        for step in 0..400 {
            let command = match step % 10 {
                0 => "flush".to_owned(),
                1 => format!("setdefault out {}", rng.choose(&["block", "accept"])),
                _ => format!(
                    "update {} dir out priority {} action {}",
                    rng.choose(&selectors[..2 + step / 10 % 5]),
                    rng.choose(&["5", "5", "5", "6"]),
                    rng.choose(&["allow", "block"])
                ),
            };
            xfrm(&command);
            history += &format!("{command}\n");
            // Whatever the default, the marker's verdict changes only after the mirror has read the command.
            xfrm(&format!("add dst fd05::{step} dir out"));
            let marker = Tuple { src: addr("fd01::1"), dst: addr(&format!("fd05::{step}")), ..tuple };
            wait_until(&mirror, "the marker's bypass", |state| !forbids(state, marker)).await;
            xfrm(&format!("update dst fd05::{step} dir out action block"));
            wait_until(&mirror, "the marker's block", |state| forbids(state, marker)).await;
            let is_refused =
                std::net::UdpSocket::bind("10.9.0.1:999").unwrap().connect("10.9.0.2:53").is_err();
            wait_until(&mirror, &history, |state| forbids(state, tuple) == is_refused).await;
        }
        for (command, is_forbidden) in [
            ("setdefault out accept", false),
            ("setdefault fwd block", true),
            ("add dst 10.9.0.2 dir fwd", false),
        ] {
            xfrm("flush");
            xfrm(command);
            wait_until(&mirror, command, |state| forbids(state, tuple) == is_forbidden).await;
        }
    });
}
