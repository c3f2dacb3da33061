//! Tests that users are served while SYNs from forged sources flood a server that has no `syn_flood` limit.

use super::*;

/// The number of established sessions that `serve_users_during_flood` leaves in the table.
const USER_SESSIONS: u32 = 1 + 3 * 30;

/// The server's answers to a SYN: none, a SYN-ACK from an open port, and a RST from a closed port.
const SERVER_ANSWERS: [Option<u8>; 3] = [None, Some(SYN | ACK), Some(RST | ACK)];

/// Floods `WEB_SERVER` with 2,000 SYNs per second for 1.5 s. Meanwhile, 30 inside hosts each resolve a name and
/// connect, and 30 visitors connect to the flooded server, with a round-trip time of 20 ms. Asserts that all
/// of them are served and that an idle connection survives. Returns the peak number of used slots.
fn serve_users_during_flood(lab: &mut EngineLab, server_answer: Option<u8>) -> u32 {
    let idle_connection = http_flow(OFFICE_HOST, REMOTE_SERVER, 0);
    lab.open_flow(&idle_connection).unwrap();
    let mut peak_used_slots: u32 = 0;
    for ms in 0..1_500 {
        for flow in [2 * ms, 2 * ms + 1].map(|n| flood_flow(WEB_SERVER, n)) {
            if let (Ok(_), Some(flags)) = (lab.start_flow(&flow), server_answer) {
                assert!(lab.forwards(&flow.reversed(), flags, 5000, 1001));
            }
            peak_used_slots = peak_used_slots.max(lab.used_slots());
        }
        let (user, visitor) = (user_address(ms / 50), format!("203.0.113.{}", 1 + ms / 50));
        for flow in [
            dns_flow(&user, RESOLVER, 0),
            http_flow(&user, REMOTE_SERVER, 0),
            http_flow(&visitor, WEB_SERVER, 0),
        ] {
            match ms % 50 {
                0 => assert_eq!(lab.start_flow(&flow), Ok(flow), "at {ms} ms"),
                20 => assert!(lab.complete_flow(&flow, &flow), "{flow:?} at {ms} ms"),
                _ => {}
            }
        }
        lab.wait_ms(1);
    }
    assert!(lab.forwards(&idle_connection, ACK, 1001, 5001));
    peak_used_slots
}

#[test]
fn users_are_served_without_any_settings() {
    // Fails if the flood's handshakes keep users out, or put them over their fair share.
    for server_answer in SERVER_ANSWERS {
        let peak = serve_users_during_flood(&mut overload_lab(&policy_with(""), 1000), server_answer);
        assert!(peak > 900, "{server_answer:?}: {peak}");
    }
}

#[test]
fn flood_stays_within_half_open_percent() {
    // Fails if handshakes exceed `half_open_percent` at any moment, or if refused ones do not count.
    for server_answer in SERVER_ANSWERS {
        let mut lab = overload_lab(&policy_with("[limits]\nhalf_open_percent = 20"), 1000);
        assert_eq!(
            serve_users_during_flood(&mut lab, server_answer),
            200 + USER_SESSIONS,
            "{server_answer:?}"
        );
    }
}

#[test]
fn flood_of_critical_rule_leaves_reserve() {
    // Fails if `critical = true` on the flooded rule gives the reserve to the flood.
    for fair_share in [true, false] {
        let policy = policy_with(&format!("[limits]\nreserve_percent = 10\nfair_share = {fair_share}"));
        let mut lab = overload_lab(&add_keys(&policy, "web", "critical = true"), 1000);
        let peak = serve_users_during_flood(&mut lab, None);
        assert!(peak <= 900, "fair_share = {fair_share}: {peak}");
    }
}

#[test]
fn users_are_served_after_takeover_in_flood() {
    // Fails if the dead node's handshakes keep their slots until their replicas expire.
    let mut c = overload_pair(&policy_with(""));
    for n in 10_000..11_000 {
        c.node(1).start_flow(&flood_flow(WEB_SERVER, n)).unwrap();
    }
    c.replicate();
    assert_eq!(c.session_counts(), [1000, 1000]);
    // Handshakes of the same millisecond are displaced in any order.
    c.wait_ms(10);
    c.set_view(2, &[2]);
    serve_users_during_flood(c.node(2), None);
    assert!(c.node(2).sessions().iter().all(|session| session.id.origin_node == 2));
}

#[test]
fn flood_does_not_starve_another_busy_destination() {
    // Fails if a destination's established sessions are subtracted from the handshakes that it may displace.
    let mut lab = overload_lab(&policy_with(""), 1000);
    for n in 0..500 {
        lab.open_flow(&dns_flow(&user_address(n % 100), RESOLVER, n)).unwrap();
    }
    for n in 0..1000 {
        lab.wait_ms(1);
        lab.start_flow(&flood_flow(WEB_SERVER, n)).unwrap();
    }
    for n in 500..600 {
        assert_eq!(lab.open_flow(&dns_flow(&user_address(n % 100), RESOLVER, n)), Ok(()), "query {n}");
    }
}
