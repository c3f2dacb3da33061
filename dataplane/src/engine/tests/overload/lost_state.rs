//! Tests for connections of which the firewall or the hosts have lost the state.

use super::*;

#[test]
fn syn_ack_replaces_lost_connection() {
    for tables in ["", SOURCE_NAT] {
        let (mut c, flow) = (overload_pair(&policy_with(tables)), http_flow(OFFICE_HOST, REMOTE_SERVER, 0));
        let reply = c.node(1).start_flow(&flow).unwrap().reversed();
        assert!(c.node(1).complete_flow(&flow, &reply.reversed()));
        c.replicate();
        let (lab, client, server) = (c.node(1), 1 << 30, 1 << 31);
        let old_id = lab.only_session().id;
        // Neither a SYN alone nor a guessed SYN-ACK disturbs the connection.
        assert!(lab.forwards(&flow, SYN, client, 0));
        lab.send(&reply, SYN | ACK, server, client + 2);
        assert!(lab.forwards(&flow, ACK, 1001, 5001) && !lab.forwards(&flow, ACK, client + 1, server + 1));
        assert!(
            lab.forwards(&reply, SYN | ACK, server, client + 1)
                && lab.forwards(&flow, ACK, client + 1, server + 1)
        );
        c.replicate();
        let replica = c.node(2).only_session();
        assert!(
            replica.id != old_id
                && replica.state == State::Established
                && replica.directions[1].tuple == reply
        );
    }
}

#[test]
fn rule_turns_off_checks_only_for_its_own_traffic() {
    let checked = policy_with("");
    let mut lab = overload_lab(&add_keys(&checked, "web", "tcp_checks = false"), 100);
    for (client, server, is_exempt) in [(VISITOR, WEB_SERVER, true), (OFFICE_HOST, REMOTE_SERVER, false)] {
        for (n, flags) in (1..).zip([ACK, SYN | ACK, RST | ACK]) {
            assert_eq!(lab.forwards(&http_flow(client, server, n), flags, 7, 9), is_exempt);
        }
        let flow = http_flow(client, server, 0);
        lab.open_flow(&flow).unwrap();
        assert_eq!(lab.forwards(&flow, ACK, 1 << 30, 5001), is_exempt);
    }
    lab.set_policy(&checked);
    assert!(!lab.forwards(&http_flow(VISITOR, WEB_SERVER, 0), ACK, 1 << 30, 5001));
}

#[test]
fn restored_sessions_follow_current_policy() {
    let policy = policy_with(SOURCE_NAT);
    let mut before = overload_lab(&policy, 100);
    let flows = [
        http_flow(OFFICE_HOST, REMOTE_SERVER, 0),
        http_flow(VISITOR, WEB_SERVER, 0),
        dns_flow(OFFICE_HOST, RESOLVER, 0),
    ];
    flows.iter().for_each(|flow| before.open_flow(flow).unwrap());
    let (mut records, _) =
        before.engine.shard_state.replica_reader().export_sessions(0, 100, |_| true, before.now);
    records.iter_mut().for_each(|record| record.idle_ms += 61_000);
    // The sessions were created before the new clock started.
    records.iter_mut().for_each(|record| record.age_ms += before.now.0 + 61_000);
    let mut after = overload_lab(&policy.replacen("permit", "deny", 1), 100);
    let restored: Vec<bool> =
        records.iter().map(|it| after.engine.shard_state.restore_session(it, after.now)).collect();
    assert_eq!(restored, [true, false, false]);
    let reply = before.sessions()[0].directions[1].tuple;
    assert!(!after.forwards(&reply, ACK, 1 << 30, 1001), "the window is still enforced");
    assert_eq!(after.send(&reply, ACK, 5001, 1001), (Verdict::Transmit(IN), flows[0].reversed()));
}

#[test]
fn restored_session_waits_for_interface_address() {
    let policy = policy_with("[[source_nat]]\nname = \"all\"\naddress = \"interface\"\n");
    let (mut before, mut after, flow) =
        (EngineLab::new(&policy, 100), EngineLab::new(&policy, 100), http_flow(SERVER, CLIENT, 0));
    before.open_flow(&flow).unwrap();
    let (routes, mut without_addresses) = (after.engine.shard_state.routes.clone(), SnapshotBuilder::new(99));
    routes.ports().for_each(|port| _ = without_addresses.port(port.clone()));
    after.engine.shard_state.set_routes(Arc::new(without_addresses.build()));
    after.now = Now(1);
    let (records, _) =
        before.engine.shard_state.replica_reader().export_sessions(0, 100, |_| true, before.now);
    assert!(
        after.engine.shard_state.restore_session(&records[0], after.now)
            && !after.forwards(&flow, ACK, 1001, 5001)
    );
    after.engine.shard_state.set_routes(routes);
    assert!(after.forwards(&flow, ACK, 1001, 5001));
}

#[test]
fn bypassed_connections_are_no_syn_flood() {
    let mut lab =
        overload_lab(&add_keys(&policy_limiting_outside("syn_flood = 3"), "web", "tcp_checks = false"), 100);
    for flow in (0..10).map(|n| http_flow(VISITOR, WEB_SERVER, n)) {
        assert!(lab.start_flow(&flow).is_ok() && lab.forwards(&flow, ACK, 1001, 5001));
    }
}
