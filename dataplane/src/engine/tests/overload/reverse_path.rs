//! Tests for the reverse-path check of a zone.

use super::*;

fn send_syn_on(lab: &mut EngineLab, port: PortId, source: &str, destination: &str) -> Verdict {
    lab.verdict(port, frame_arriving_on(port, &http_flow(source, destination, 0), SYN, 1000, 0))
}

#[test]
fn source_routed_into_other_zone_is_dropped() {
    // Fails if a packet from outside with an inside source address gets a session, or if a source that only
    // the default route covers is dropped.
    let policy = add_keys(&policy_with(DESTINATION_NAT), "outside", "reverse_path = true");
    for (inside_host, outside_host, server) in [
        (OFFICE_HOST, VISITOR, WEB_SERVER),
        (OFFICE_HOST, VISITOR, PUBLIC_WEB_ADDRESS),
        ("fd02::11", VISITOR_V6, WEB_SERVER_V6),
    ] {
        let mut lab = overload_lab(&policy, 1000);
        assert_eq!(drop_reason(send_syn_on(&mut lab, OUT, inside_host, server)), DropReason::ReversePath);
        assert_eq!(lab.used_slots(), 0);
        assert_eq!(lab.open_flow(&http_flow(outside_host, server, 0)), Ok(()));
    }
}

#[test]
fn check_applies_only_to_its_zone() {
    // Fails if one zone's `reverse_path` also checks the packets from another zone.
    let policy = add_keys(&policy_with(""), "inside", "reverse_path = true");
    let mut lab = overload_lab(&add_keys(&policy, "outside", "reverse_path = false"), 1000);
    assert_eq!(drop_reason(send_syn_on(&mut lab, IN, VISITOR, REMOTE_SERVER)), DropReason::ReversePath);
    assert_eq!(send_syn_on(&mut lab, OUT, OFFICE_HOST, WEB_SERVER), Verdict::Transmit(IN));
}

#[test]
fn source_without_route_is_dropped() {
    // Fails if the check passes a source to which the node has no route.
    let mut lab = EngineLab::new(&add_keys(POLICY, "outside", "reverse_path = true"), 1000);
    assert_eq!(drop_reason(send_syn_on(&mut lab, OUT, VISITOR, SERVER)), DropReason::ReversePath);
    assert_eq!(send_syn_on(&mut lab, OUT, CLIENT, SERVER), Verdict::Transmit(IN));
}
