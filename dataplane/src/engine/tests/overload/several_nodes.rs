//! Tests that sessions behave on several nodes as they do on one.

use super::*;
use crate::engine::tests::replica::incarnation_of;
use crate::group::{GroupId, VirtualAddresses};
use crate::table::SlotId;

fn cluster(nodes: u16, tables: &str) -> EngineCluster {
    let mut c = EngineCluster::with_policy(nodes, &policy_with(tables));
    c.nodes.iter_mut().for_each(set_gateway_routes);
    c.wait_ms(10);
    c
}

fn query(number: u16) -> Tuple {
    dns_flow(BUSY_HOST, RESOLVER, number)
}

/// Fills the host's share with queries through node 1, whose replies pass through node 2.
fn fill_share(c: &mut EngineCluster) {
    for n in 0..900 {
        c.wait_ms(if n < 3 || n % 20 == 0 { 10 } else { 0 });
        if c.node(1).start_flow(&query(n)).is_ok() {
            c.replicate();
            assert!(c.node(2).forwards(&query(n).reversed(), 0, 0, 0));
            c.replicate();
        }
    }
}

#[test]
fn any_node_displaces_queries_but_no_running_flow() {
    for (node, is_second_packet_known) in [(1, true), (2, true), (3, true), (1, false), (3, false)] {
        let (mut c, call) = (cluster(3, ""), query(5_000));
        c.node(1).start_flow(&call).unwrap();
        for _ in 0..2 {
            c.replicate();
            assert!(c.node(2).forwards(&call.reversed(), 0, 0, 0));
        }
        if !is_second_packet_known {
            c.read_records(2, node);
        }
        fill_share(&mut c);
        c.wait_ms(3_500);
        (1_000..1_003).for_each(|n| assert!(c.node(node).start_flow(&query(n)).is_ok()));
        assert_eq!(c.node(node).session_state(&call).is_some(), is_second_packet_known);
        c.replicate();
        for lab in &c.nodes {
            assert_eq!([call, query(0)].map(|it| lab.session_state(&it).is_some()), [true, false], "{node}");
        }
    }
}

#[test]
fn reconnection_replaces_session_on_asymmetric_path() {
    for tables in ["", SOURCE_NAT] {
        let (mut c, flow) = (cluster(2, tables), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
        let reply = c.node(1).start_flow(&flow).unwrap().reversed();
        assert!(c.node(1).complete_flow(&flow, &reply.reversed()));
        c.replicate();
        let (old_id, client, server) = (c.node(1).only_session().id, 1 << 30, 1 << 31);
        assert!(c.node(1).forwards(&flow, SYN, client, 0));
        // Both later segments overtake the records that they depend on.
        assert_eq!(c.node(2).send(&reply, SYN | ACK, server, client + 1).0, Verdict::Consumed);
        c.replicate();
        let syn = c.node(1).engine.shard_state.supplement_for_change(SlotId(0)).unwrap();
        let lab = c.node(2);
        lab.engine.shard_state.apply_supplement(incarnation_of(1), old_id, &flow, &syn);
        assert_eq!(lab.only_session().id, old_id);
        lab.engine.release_queued_packets(lab.now);
        assert_eq!(c.node(1).send(&flow, ACK, client + 1, server + 1).0, Verdict::Consumed);
        c.replicate();
        for session in c.nodes.iter().map(EngineLab::only_session) {
            assert_ne!(session.id, old_id);
            assert_eq!((session.state, session.directions[1].tuple), (State::Established, reply));
        }
    }
}

/// The server still has the connection, so the client resets it and repeats its SYN.
#[test]
fn reconnection_after_reset_gives_one_established_session() {
    for (tables, (out, back)) in ["", SOURCE_NAT].into_iter().flat_map(|it| [(it, (1, 2)), (it, (2, 1))]) {
        for is_reset_known in [false, true] {
            let (mut c, flow) = (cluster(2, tables), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
            let reply = c.node(out).start_flow(&flow).unwrap().reversed();
            assert!(c.node(out).complete_flow(&flow, &reply.reversed()));
            c.replicate();
            let (old_id, client, server) = (c.node(out).only_session().id, 1 << 30, 1 << 31);
            assert!(c.node(out).forwards(&flow, SYN, client, 0));
            let syn = c.node(out).engine.shard_state.supplement_for_change(SlotId(0)).unwrap();
            assert!(c.node(out).forwards(&flow, RST, 1001, 0));
            if is_reset_known {
                c.replicate();
            }
            assert!(c.node(out).forwards(&flow, SYN, client, 0));
            let lab = c.node(back);
            assert_eq!(lab.send(&reply, SYN | ACK, server, client + 1).0, Verdict::Consumed);
            lab.engine.shard_state.apply_supplement(incarnation_of(out), old_id, &flow, &syn);
            lab.engine.release_queued_packets(lab.now);
            c.node(out).send(&flow, ACK, client + 1, server + 1);
            c.replicate();
            let [first, second] = [1, 2].map(|it| c.node(it).only_session());
            assert_eq!(first.id, second.id);
            assert_eq!(
                [first.state, second.state],
                [State::Established; 2],
                "{out} {is_reset_known} {tables}"
            );
        }
    }
}

#[test]
fn old_session_does_not_forward_the_end_of_a_new_handshake() {
    let (mut c, flow) = (cluster(2, ""), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
    let lab = c.node(1);
    lab.open_flow(&flow).unwrap();
    assert!(lab.forwards(&flow, SYN, 1 << 30, 0));
    assert_eq!(lab.send(&flow, ACK, (1 << 30) + 1, 1).0, Verdict::Consumed);
    lab.wait_ms(500);
    assert_eq!(lab.engine.shard_state.counters.queued_packets.parked_timed_out, 1);
}

#[test]
fn forged_syns_are_shared_at_a_limited_rate() {
    let (mut c, flow) = (cluster(2, ""), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
    let lab = c.node(1);
    lab.open_flow(&flow).unwrap();
    let before = lab.engine.shard_state.change_log_head();
    (0..2_000).for_each(|n| _ = lab.send(&flow, SYN, (1 << 30) + n, 0));
    assert_eq!(lab.engine.shard_state.change_log_head() - before, 500);
    assert!(lab.forwards(&flow, ACK, 1001, 5001));
}

#[test]
fn late_node_inherits_each_count_once() {
    for is_report_first in [false, true] {
        let (mut c, flow) = (cluster(3, ""), query(0));
        let deliver = |c: &mut EngineCluster, from, to| {
            c.read_records(from, to).iter().for_each(|it| _ = c.apply(from, to, it))
        };
        c.node(1).start_flow(&flow).unwrap();
        c.replicate();
        (0..5).for_each(|_| assert!(c.node(2).forwards(&flow.reversed(), 0, 0, 0)));
        deliver(&mut c, 2, 1);
        (0..2).for_each(|_| assert!(c.node(2).forwards(&flow.reversed(), 0, 0, 0)));
        if is_report_first {
            deliver(&mut c, 2, 3);
        }
        let counts = c
            .node(1)
            .engine
            .shard_state
            .replica_reader()
            .supplement_for_resync(SlotId(0), incarnation_of(3))
            .unwrap();
        let id = c.node(3).only_session().id;
        (0..2).for_each(|_| {
            c.node(3).engine.shard_state.apply_supplement(incarnation_of(1), id, &flow, &counts)
        });
        assert_eq!(c.node(3).only_session().peer_packets, [1, if is_report_first { 7 } else { 5 }]);
        c.replicate();
        assert_eq!(c.node(3).only_session().peer_packets, [1, 7]);
    }
}

#[test]
fn only_replies_of_withheld_sessions_are_recognised() {
    for (nat, min_age_s) in [("", 10), (SOURCE_NAT, 10), ("", 0)] {
        let mut c = cluster(2, &format!("{nat}\n[replication]\nmin_age_s = {min_age_s}\n"));
        let lab = c.node(1);
        let reply = lab.start_flow(&query(0)).unwrap().reversed();
        let found = [reply, Tuple { src_port: 54, ..reply }, query(0)]
            .map(|it| lab.engine.shard_state.inspector().withheld_request_time(&it, lab.now).is_some());
        assert_eq!(found, [min_age_s > 0, false, false]);
    }
}

#[test]
fn connection_to_peer_needs_a_syn_but_no_reply() {
    let mut c = cluster(2, "");
    let lab = c.node(1);
    lab.engine.shard_state.set_peer_addresses([ip(REMOTE_SERVER)].into());
    let flows = [http_flow(OFFICE_HOST, REMOTE_SERVER, 0), http_flow(VISITOR, WEB_SERVER, 0)];
    for flow in &flows {
        assert!(!lab.forwards(flow, ACK, 1001, 5001));
        lab.start_flow(flow).unwrap();
        lab.send(flow, ACK, 1001, 5001);
    }
    lab.wait_ms(25_000);
    assert_eq!(flows.map(|it| lab.forwards(&it, ACK, 1001, 5001)), [true, false]);
    assert!(lab.forwards(&flows[0], FIN | ACK, 1001, 6001));
    assert_eq!(lab.session_state(&flows[0]), Some(State::TimeWait));
}

/// The login began while its host used the peer, so no node has seen its SYN.
#[test]
fn login_to_peer_survives_a_move_with_balance() {
    const PREFIX_NAT: &str = "[[static_nat]]\nname = \"v6\"\nzone = \"outside\"\noutside = \"2001:db8:9::/48\"\ninside = \"fd02::/48\"\n";
    const DENY: &str = "[[rule]]\nname = \"no\"\nfrom = \"inside\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"deny\"\n";
    let (v4, v6) = ([OFFICE_HOST, REMOTE_SERVER], [WEB_SERVER_V6, REMOTE_SERVER_V6]);
    for (policy, is_balanced, [host, server], flags, expected) in [
        (policy_with(""), true, v4, ACK, true),
        (policy_with(""), true, v6, ACK, true),
        (policy_with("[tcp]\nstrict_syn_check = true"), true, v4, ACK, true),
        (policy_with(""), false, v4, ACK, false),
        (policy_with(""), true, [OFFICE_HOST, RESOLVER], ACK, false),
        (policy_with(""), true, v4, RST | ACK, false),
        (policy_with(SOURCE_NAT), true, v4, ACK, false),
        (policy_with(PREFIX_NAT), true, v6, ACK, false),
        (DENY.to_owned() + &policy_with(""), true, v4, ACK, false),
    ] {
        let mut lab = EngineLab::new(&policy, 100);
        set_gateway_routes(&mut lab);
        lab.engine.shard_state.set_peer_addresses([ip(REMOTE_SERVER), ip(REMOTE_SERVER_V6)].into());
        let balanced_ports = is_balanced.then_some((IN, GroupId(1))).into_iter().collect();
        let addresses = Arc::new(VirtualAddresses { balanced_ports, ..VirtualAddresses::default() });
        lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, addresses);
        let flow = http_flow(host, server, 0);
        assert_eq!(lab.forwards(&flow, flags, 1001, 5001), expected, "{is_balanced} {flow:?} {policy}");
        lab.send(&flow, flags, 1001, 5101);
        lab.wait_ms(25_000);
        assert_eq!(lab.session_state(&flow) == Some(State::Established), expected, "{flow:?} {policy}");
    }
}
