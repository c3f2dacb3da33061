//! Tests that a first packet waits for the peers if its reply could open a session there.

use super::*;
use crate::engine::tests::park::drain_outbox;
use crate::route::TUNNEL_PORT;

fn node_with_silent_peer(policy: &str) -> EngineLab {
    let mut lab = overload_pair(policy).nodes.remove(0);
    lab.engine.shard_state.set_peer_ack_watermarks(AckWatermarks::all_at(1));
    lab.engine.release_queued_packets(lab.now);
    lab
}

#[test]
fn flow_waits_only_if_its_reply_could_open_a_session() {
    let (udp, tcp) = (dns_flow(OFFICE_HOST, RESOLVER, 0), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
    let open = policy_with("");
    for (policy, flow, waits) in [
        (open.clone(), udp, true),
        (open.clone(), tcp, false),
        (add_keys(&open, "other", "tcp_checks = false"), tcp, true),
        (add_keys(&open, "other", "sync = false"), udp, false),
        (open.replace("from = \"any\"", "from = \"inside\""), udp, false),
        (policy_with(SOURCE_NAT), udp, false),
        (policy_with("[replication]\nmin_age_s = 5"), udp, false),
    ] {
        let expected = if waits { Verdict::Consumed } else { Verdict::Transmit(OUT) };
        assert_eq!(node_with_silent_peer(&policy).send(&flow, SYN, 1000, 0).0, expected, "{policy}");
    }
}

#[test]
fn timeout_and_overflow_lose_no_packet() {
    for count in [1, 200] {
        let mut lab = node_with_silent_peer(&policy_with("[replication]\nsetup_ack_on_timeout = 'drop'"));
        let at_once =
            (0..count).filter(|_| lab.forwards(&dns_flow(OFFICE_HOST, RESOLVER, 0), 0, 0, 0)).count();
        let mut released = 0;
        for _ in 0..4 {
            lab.wait_ms(50);
            released += drain_outbox(&mut lab).len();
        }
        assert!(at_once < count);
        assert_eq!(at_once + released, count);
    }
}

// Several flows exceed their limit in the same batch. Fails if a datagram overtakes the held ones, or if the flows
// keep waiting.
#[test]
fn overflowing_flows_keep_their_order() {
    for flows in [1, 8, 40] {
        let mut lab = node_with_silent_peer(&policy_with(""));
        let mut sent: Vec<Vec<u8>> = Vec::new();
        let packets: Vec<(u16, usize)> =
            (0..200).flat_map(|len| (0..flows).map(move |flow| (flow, len))).collect();
        for batch in packets.chunks(BATCH_MAX) {
            for (flow, len) in batch {
                let (verdict, frame) = lab.process(OUT, udp(true, 4000 + flow, 53, *len));
                sent.extend((verdict == Verdict::Transmit(IN)).then_some(frame));
            }
            for release in [Engine::release_queued_packets, Engine::sweep_expired] {
                release(&mut lab.engine, lab.now);
                sent.extend(drain_outbox(&mut lab).into_iter().map(|(_, frame)| frame));
            }
        }
        for flow in 0..flows {
            let frames = sent.iter().filter(|frame| parse_output(frame).tuple.src_port == 4000 + flow);
            assert!(frames.map(|frame| frame.len() - 42).eq(0..200), "flow {flow} of {flows}");
        }
    }
}

#[test]
fn active_node_waits_if_reply_may_pass_standby() {
    let nat = "[[static_nat]]\nname = 'host'\nzone = 'outside'\noutside = '192.0.2.9'\ninside = '10.2.0.11'";
    let second_group = "[[group]]\nid = 2\naddresses.inside = '10.2.0.2'";
    for (addresses, tables, waits) in [
        ("inside = '10.2.0.1'", "", true),
        ("inside = '10.2.0.1'", nat, true),
        ("inside = ['10.2.0.1', '192.0.2.9']", nat, false),
        ("inside = '10.2.0.1', outside = '10.1.0.1'", "", false),
        ("inside = '10.2.0.1', outside = '10.1.0.1'", second_group, true),
    ] {
        let group = format!("[[group]]\nid = 1\naddresses = {{ {addresses} }}\n{tables}");
        let mut lab = node_with_silent_peer(&policy_with(&group));
        activate_first_group(&mut lab);
        let expected = if waits { Verdict::Consumed } else { Verdict::Transmit(OUT) };
        assert_eq!(lab.send(&dns_flow(OFFICE_HOST, RESOLVER, 0), 0, 0, 0).0, expected, "{group}");
    }
}

#[test]
fn active_node_enters_tunnel_without_waiting() {
    let mut lab = node_with_silent_peer(&policy_with("[[group]]\nid = 1\naddresses.inside = '10.2.0.1'"));
    activate_first_group(&mut lab);
    let [inside, outside] = [IN, OUT].map(|port| lab.engine.shard_state.routes.port(port).unwrap().clone());
    let mut builder = SnapshotBuilder::new(2000);
    builder.port(inside).port(PortInfo { id: TUNNEL_PORT, ..outside });
    for (port, host) in [(IN, OFFICE_HOST), (TUNNEL_PORT, RESOLVER)] {
        let hop = NextHop { port: Some(port), gateway: None, weight: 1, mtu: None };
        builder.add_route(ip(host).to_ip().into(), Route::Via(vec![hop]));
        builder.add_neighbour(port, ip(host), gateway_mac(port));
    }
    lab.engine.shard_state.set_routes(Arc::new(builder.build()));
    assert_eq!(lab.send(&dns_flow(OFFICE_HOST, RESOLVER, 0), 0, 0, 0).0, Verdict::Transmit(TUNNEL_PORT));
}
