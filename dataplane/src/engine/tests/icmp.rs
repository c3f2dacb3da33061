//! Tests for ICMP errors (J9): which ones end a session, which are only forwarded, and which are dropped.

use super::*;

/// Creates a UDP session, and returns the client datagram that created it.
fn open_udp_session(lab: &mut EngineLab) -> Vec<u8> {
    let datagram = udp(true, 4000, 53, 20);
    assert_eq!(lab.verdict(OUT, datagram.clone()), Verdict::Transmit(IN));
    datagram
}

// Fails if a port or protocol unreachable error from the server itself is not forwarded, leaves the session
// alive, or ends it with the wrong reason.
#[test]
fn j9_port_or_protocol_unreachable_ends_udp_session() {
    for code in [2, 3] {
        let mut lab = EngineLab::new(POLICY, 1000);
        let quoted = open_udp_session(&mut lab);
        let error = icmp_error(SERVER, CLIENT, 3, code, &quoted);
        assert_eq!(lab.verdict(IN, error.clone()), Verdict::Transmit(OUT));
        lab.wait_ms(5_000);
        assert!(lab.sessions().is_empty(), "code {code}");
        assert_eq!(
            lab.engine.shard_state.counters().sessions_ended_by_reason
                [crate::session::EndReason::Closed as usize],
            1
        );
        assert_eq!(drop_reason(lab.verdict(IN, error)), DropReason::IcmpErrorUnmatched, "about nothing now");
    }
}

#[test]
fn j9_later_packet_saves_udp_session() {
    for (ingress, egress) in [(IN, OUT), (OUT, IN)] {
        let mut lab = EngineLab::new(POLICY, 1000);
        let quoted = open_udp_session(&mut lab);
        lab.verdict(IN, icmp_error(SERVER, CLIENT, 3, 3, &quoted));
        lab.wait_ms(3_000);
        assert_eq!(lab.verdict(ingress, udp(ingress == OUT, 4000, 53, 20)), Verdict::Transmit(egress));
        lab.wait_ms(10_000);
        assert_eq!(lab.only_session().duration_ms, 13_000);
    }
}

// Fails if any other error ends a session or is dropped. This includes errors from routers and errors about a
// reply.
#[test]
fn j9_other_errors_pass_and_keep_session() {
    let router = "10.2.0.77";
    let errors = [
        (SERVER, 3, 0),
        (SERVER, 3, 1),
        (SERVER, 3, 4),
        (SERVER, 3, 13),
        (SERVER, 11, 0),
        (SERVER, 12, 0),
        (SERVER, 4, 0),
        (router, 3, 3),
        (router, 3, 2),
        (router, 11, 0),
    ];
    for (source, kind, code) in errors {
        let mut lab = EngineLab::new(POLICY, 1000);
        let quoted = open_udp_session(&mut lab);
        lab.wait_ms(10);
        let error = icmp_error(source, CLIENT, kind, code, &quoted);
        assert_eq!(lab.verdict(IN, error), Verdict::Transmit(OUT), "{source} {kind}/{code}");
        let session = lab.only_session();
        assert_eq!(session.idle_ms, 10, "an error restarts no timer");
        assert_eq!(session.directions[1].packets, 0, "nor is it counted for the session");
        lab.wait_ms(5_000);
        lab.only_session();
    }
    let mut lab = EngineLab::new(POLICY, 1000);
    open_udp_session(&mut lab);
    let reply = udp(false, 4000, 53, 20);
    assert_eq!(lab.verdict(IN, reply.clone()), Verdict::Transmit(OUT));
    let error = icmp_error(CLIENT, SERVER, 3, 3, &reply);
    assert_eq!(lab.verdict(OUT, error), Verdict::Transmit(IN), "from the side that asked");
    lab.wait_ms(5_000);
    lab.only_session();
}

// Fails if a forged error passes or has any effect. The errors come from the wrong zone, go to the wrong
// host, or quote another tuple, the other direction or a fragment without ports.
#[test]
fn j9_forged_errors_change_nothing() {
    let mut lab = EngineLab::new(POLICY, 1000);
    let quoted = open_udp_session(&mut lab);
    let mut from_outside = icmp_error(SERVER, CLIENT, 3, 3, &quoted);
    from_outside[..6].copy_from_slice(&port_mac(OUT).0);
    let mut later_fragment = quoted.clone();
    later_fragment[20..22].copy_from_slice(&[0, 185]);
    let forged = [
        (OUT, from_outside),
        (IN, icmp_error(SERVER, "10.1.0.9", 3, 3, &quoted)),
        (IN, icmp_error(SERVER, CLIENT, 3, 3, &udp(true, 4001, 53, 20))),
        (IN, icmp_error(SERVER, CLIENT, 3, 3, &udp(true, 4000, 54, 20))),
        (IN, icmp_error(SERVER, CLIENT, 3, 3, &tcp(true, 4000, 53, ACK, 1, 1, 0))),
        (IN, icmp_error(SERVER, CLIENT, 3, 3, &udp(false, 4000, 53, 20))),
        (IN, icmp_error(SERVER, CLIENT, 3, 3, &later_fragment)),
    ];
    for (n, (port, error)) in forged.into_iter().enumerate() {
        assert_eq!(drop_reason(lab.verdict(port, error)), DropReason::IcmpErrorUnmatched, "forged error {n}");
        lab.wait_ms(5_000);
        lab.only_session();
    }
}

// Fails if an error ends a TCP session, or if an error that quotes an unsent sequence number passes.
#[test]
fn j9_errors_never_end_tcp_session() {
    let mut lab = EngineLab::new(POLICY, 1000);
    lab.connect(4000, 80);
    for code in [2, 3] {
        let quoted = tcp(true, 4000, 80, ACK, 1001, 5001, 20);
        let error = icmp_error(SERVER, CLIENT, 3, code, &quoted);
        assert_eq!(lab.verdict(IN, error), Verdict::Transmit(OUT));
        assert_eq!(lab.only_session().state, State::Established);
    }
    let never_sent = tcp(true, 4000, 80, ACK, 900_000, 5001, 20);
    let error = icmp_error(SERVER, CLIENT, 3, 3, &never_sent);
    assert_eq!(drop_reason(lab.verdict(IN, error)), DropReason::IcmpErrorUnmatched);
}

// Fails if the errors of routers with special addresses are dropped, or if those addresses can send anything else.
#[test]
fn j9_only_matching_errors_pass_from_link_local_and_reserved_sources() {
    let mut lab = EngineLab::new(&POLICY.replace("from = \"outside\"", "from = \"any\""), 1000);
    let quoted = open_udp_session(&mut lab);
    for router in ["169.254.77.2", "240.0.0.1", "255.255.255.254"] {
        assert_eq!(lab.verdict(IN, icmp_error(router, CLIENT, 3, 4, &quoted)), Verdict::Transmit(OUT));
        let unrelated = icmp_error(router, CLIENT, 3, 4, &udp(true, 4001, 53, 20));
        assert_eq!(drop_reason(lab.verdict(IN, unrelated)), DropReason::IcmpErrorUnmatched);
        for other in
            [echo(router, SERVER, false, 1), ipv4(router, SERVER, 64, proto::UDP, Some(6), &quoted[34..])]
        {
            assert_eq!(drop_reason(lab.verdict(IN, other)), DropReason::Martian);
        }
    }
    for source in ["255.255.255.255", "224.0.0.1", "127.0.0.1", "0.0.0.1"] {
        assert_eq!(
            drop_reason(lab.verdict(IN, icmp_error(source, CLIENT, 3, 4, &quoted))),
            DropReason::Martian
        );
    }
    lab.only_session();
}
