//! Tests for the challenge with which `syn_flood` verifies the sources of SYNs.

use super::*;
use crate::engine::tests::park::drain_outbox;
use crate::packet::L4;

const SECRET: SynCookieSecret = SynCookieSecret { key: [11, 12], time_slot: 100 };

fn syn_flood_policy() -> String {
    policy_limiting_outside(&format!("syn_flood = 5\n{DESTINATION_NAT}"))
}

/// Starts the five handshakes from which SYNs to `server` are challenged.
fn reach_threshold(lab: &mut EngineLab, server: &str) {
    for n in 0..5 {
        lab.start_flow(&flood_flow(server, n)).unwrap();
    }
}

fn flooded_lab(server: &str, secret: SynCookieSecret) -> EngineLab {
    let mut lab = overload_lab(&syn_flood_policy(), 1000);
    lab.engine.forwarder.set_syn_cookie_secret(secret);
    reach_threshold(&mut lab, server);
    lab
}

/// Sends the flow's SYN, asserts that a well-formed challenge answers it, and returns the cookie.
fn provoke_challenge(lab: &mut EngineLab, flow: &Tuple) -> u32 {
    assert_eq!(lab.start_flow(flow), Err(DropReason::SynChallenged));
    let sent = drain_outbox(lab);
    let [(port, frame)] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((*port, &frame[..6], &frame[6..12]), (OUT, &gateway_mac(OUT).0[..], &port_mac(OUT).0[..]));
    assert!(frame.len() <= frame_arriving_on(OUT, flow, SYN, 1000, 0).len(), "it amplifies the flood");
    // Parsing verifies the checksums.
    let challenge = parse_output(frame);
    let L4::Tcp(segment) = challenge.l4_info else { panic!("{challenge:?}") };
    assert_eq!(
        (challenge.tuple, segment.flags, segment.seq, segment.payload_len),
        (flow.reversed(), ACK, 0, 0)
    );
    segment.ack
}

/// Answers a challenge as TCP does: sends a RST with the cookie, and repeats the SYN. Returns true if the
/// connection then opens.
fn answer_and_connect(lab: &mut EngineLab, flow: &Tuple, cookie: u32) -> bool {
    assert!(!lab.forwards(flow, RST, cookie, 0), "the RST must not reach the server");
    lab.open_flow(flow).is_ok()
}

#[test]
fn real_client_connects_after_challenge() {
    // Fails if the challenge is malformed or comes from the server's real address, if it creates a session, or
    // if the answer does not admit the client.
    for (client, server) in
        [(VISITOR, WEB_SERVER), (VISITOR, PUBLIC_WEB_ADDRESS), (VISITOR_V6, WEB_SERVER_V6)]
    {
        let mut lab = flooded_lab(server, SECRET);
        let flow = http_flow(client, server, 0);
        let cookie = provoke_challenge(&mut lab, &flow);
        assert_eq!(lab.used_slots(), 5);
        assert_eq!(lab.send(&flow, RST, cookie, 0).0, Verdict::Consumed);
        assert_eq!(lab.open_flow(&flow), Ok(()), "{server}");
        assert_eq!(lab.engine.shard_state.counters().syn_challenges_answered, 1);
    }
}

#[test]
fn every_forged_syn_is_challenged() {
    // Fails if the server receives more than `syn_flood` forged SYNs, or if the rate limit for resets and ICMP
    // errors also applies to challenges.
    let mut lab = flooded_lab(WEB_SERVER, SECRET);
    for n in 5..2_500 {
        provoke_challenge(&mut lab, &flood_flow(WEB_SERVER, n));
    }
    assert_eq!(lab.used_slots(), 5);
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::SynFlood, format!("{WEB_SERVER}/32")));
}

#[test]
fn only_syns_to_flooded_server_are_challenged() {
    // Fails if a flood affects UDP or other servers, or if completed handshakes still count towards it.
    let mut lab = flooded_lab(WEB_SERVER, SECRET);
    assert_eq!(lab.open_flow(&dns_flow(VISITOR, WEB_SERVER, 0)), Ok(()));
    assert_eq!(lab.open_flow(&http_flow(VISITOR, OFFICE_HOST, 0)), Ok(()));
    provoke_challenge(&mut lab, &http_flow(VISITOR, WEB_SERVER, 0));
    assert!(lab.complete_flow(&flood_flow(WEB_SERVER, 0), &flood_flow(WEB_SERVER, 0)));
    assert_eq!(lab.open_flow(&http_flow(VISITOR, WEB_SERVER, 0)), Ok(()));
}

#[test]
fn wrong_cookie_verifies_nothing() {
    // Fails if any RST verifies its source, if a cookie is valid for another tuple, or if one source's answer
    // verifies another source.
    let mut lab = flooded_lab(WEB_SERVER, SECRET);
    let flow = http_flow(VISITOR, WEB_SERVER, 0);
    let cookie = provoke_challenge(&mut lab, &flow);
    assert!(!answer_and_connect(&mut lab, &flow, cookie ^ 1));
    assert!(!answer_and_connect(&mut lab, &http_flow(VISITOR, WEB_SERVER, 1), cookie));
    assert!(answer_and_connect(&mut lab, &flow, cookie));
    assert!(!answer_and_connect(&mut lab, &http_flow(OTHER_VISITOR, WEB_SERVER, 0), cookie));
    assert_eq!(lab.engine.shard_state.counters().syn_challenges_answered, 1);
}

#[test]
fn cookie_is_valid_in_adjacent_time_slots() {
    // Fails if a cookie expires when the time slot changes or clocks differ slightly, or never expires.
    let mut lab = flooded_lab(WEB_SERVER, SECRET);
    for (time_slot, is_valid) in [(98, false), (99, true), (100, true), (101, true), (102, false)] {
        let flow = http_flow(&format!("203.0.113.{time_slot}"), WEB_SERVER, 0);
        lab.engine.forwarder.set_syn_cookie_secret(SECRET);
        let cookie = provoke_challenge(&mut lab, &flow);
        lab.engine.forwarder.set_syn_cookie_secret(SynCookieSecret { time_slot, ..SECRET });
        assert_eq!(answer_and_connect(&mut lab, &flow, cookie), is_valid, "slot {time_slot}");
    }
}

#[test]
fn peer_with_same_key_validates_cookie() {
    // Fails if replicas do not count towards `syn_flood`, if the answer to a challenge is lost in a failover,
    // or if the cookie does not depend on the key.
    for (peer_key, is_valid) in [(SECRET.key, true), ([11, 13], false)] {
        let mut c = overload_pair(&syn_flood_policy());
        c.node(1).engine.forwarder.set_syn_cookie_secret(SECRET);
        c.node(2).engine.forwarder.set_syn_cookie_secret(SynCookieSecret { key: peer_key, ..SECRET });
        reach_threshold(c.node(1), WEB_SERVER);
        c.replicate();
        let flow = http_flow(VISITOR, WEB_SERVER, 0);
        let cookie = provoke_challenge(c.node(1), &flow);
        c.set_view(2, &[2]);
        assert_eq!(answer_and_connect(c.node(2), &flow, cookie), is_valid);
    }
}

#[test]
fn source_stays_verified_for_ten_minutes() {
    // Fails if each of a client's connections is challenged, or if a source stays verified forever.
    let mut lab = flooded_lab(WEB_SERVER, SECRET);
    let visit = |n| http_flow(VISITOR, WEB_SERVER, n);
    let cookie = provoke_challenge(&mut lab, &visit(0));
    assert!(answer_and_connect(&mut lab, &visit(0), cookie));
    lab.now = Now(lab.now.0 + 597_000);
    lab.wait_ms(2_000);
    reach_threshold(&mut lab, WEB_SERVER);
    assert_eq!(lab.open_flow(&visit(1)), Ok(()));
    lab.wait_ms(1_000);
    provoke_challenge(&mut lab, &visit(2));
}

#[test]
fn log_only_limit_sends_no_challenge() {
    // Fails if a log-only limit challenges a SYN, or does not report the flood.
    let mut lab = overload_lab(&policy_limiting_outside("syn_flood = 5\nlog_only = true"), 1000);
    reach_threshold(&mut lab, WEB_SERVER);
    assert!(lab.start_flow(&http_flow(VISITOR, WEB_SERVER, 0)).is_ok());
    assert!(drain_outbox(&mut lab).is_empty());
    assert_eq!(lab.take_last_limit_hit().0, LimitKind::SynFlood);
}
