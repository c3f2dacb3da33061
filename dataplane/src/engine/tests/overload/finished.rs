//! Tests that finished sessions make room for new flows, and that no other session does.

use super::*;
use crate::engine::tests::replica::{ReplicationRecord, incarnation_of};
use crate::group::{ActiveGroups, GroupId, VirtualAddress, VirtualAddresses};
use crate::session::owner::ClusterLivenessView;

fn query(number: u16) -> Tuple {
    dns_flow(BUSY_HOST, RESOLVER, number)
}

fn connection(number: u16) -> Tuple {
    http_flow(BUSY_HOST, REMOTE_SERVER, number)
}

fn small_lab(policy: &str) -> EngineLab {
    let mut lab = overload_lab(policy, 300);
    lab.engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
    lab
}

/// Sends a request, and its reply if the request is forwarded.
fn exchange(lab: &mut EngineLab, flow: Tuple) -> bool {
    lab.start_flow(&flow).is_ok_and(|sent| lab.forwards(&sent.reversed(), 0, 0, 0))
}

/// Returns how many of 600 exchanges are refused, at 50 per second.
fn refused_exchanges(lab: &mut EngineLab, flow: impl Fn(u16) -> Tuple) -> usize {
    (0..600)
        .filter(|n| {
            lab.wait_ms(20);
            !exchange(lab, flow(*n))
        })
        .count()
}

fn displaced(lab: &EngineLab) -> u64 {
    lab.engine.shard_state.counters().sessions_displaced
}

#[test]
fn queries_displace_oldest_of_busy_host() {
    for tables in [String::new(), SOURCE_NAT.to_owned(), format!("{SOURCE_NAT}{FAIR_SHARE_OFF}")] {
        let mut lab = small_lab(&policy_with(&tables));
        let (bystander, stream) = (dns_flow(OFFICE_HOST, REMOTE_SERVER, 0), query(999));
        assert!(exchange(&mut lab, bystander) && lab.open_flow(&stream).is_ok());
        assert_eq!(refused_exchanges(&mut lab, query), 0, "{tables}");
        assert!([bystander, stream].iter().all(|it| lab.session_state(it).is_some()));
        let kept: Vec<bool> = (0..600).map(|n| lab.session_state(&query(n)).is_some()).collect();
        assert!(kept.is_sorted() && !kept[0], "{tables}");
        assert_eq!(lab.engine.shard_state.counters().reaped_early.half_open, 0);
    }
}

#[test]
fn busy_server_stays_reachable() {
    let mut lab = small_lab(&policy_with(""));
    assert_eq!(
        refused_exchanges(&mut lab, |n| Tuple { protocol: proto::UDP, ..flood_flow(WEB_SERVER, n) }),
        0
    );
    let query =
        FlowQuery { tuple: http_flow(VISITOR, WEB_SERVER, 0), ingress: OUT, is_source_port_assumed: false };
    assert_eq!(
        lab.engine.forwarder.predict_flow(&lab.engine.shard_state, &query, lab.now).unwrap().outcome,
        FlowOutcome::Forwarded
    );
    assert_eq!(lab.open_flow(&query.tuple), Ok(()));
}

#[test]
fn protected_udp_sessions_are_spared() {
    for policy in [
        add_keys(&policy_with(""), "other", "critical = true"),
        add_keys(&policy_with(""), "other", "session_ttl = 600"),
        add_keys(&policy_with(SOURCE_NAT), "pool", "full_cone = true"),
        policy_with(FAIR_SHARE_OFF),
    ] {
        let mut lab = small_lab(&policy);
        assert!(refused_exchanges(&mut lab, query) >= 300 && displaced(&lab) == 0, "{policy}");
    }
}

#[test]
fn only_silent_reset_connections_are_displaced() {
    let critical = "critical = true";
    for (tables, keys) in
        [("", ""), (FAIR_SHARE_OFF, ""), (SOURCE_NAT, ""), ("", critical), (SOURCE_NAT, critical)]
    {
        let mut lab = small_lab(&add_keys(&policy_with(tables), "other", keys));
        for flow in (0..600).map(connection) {
            lab.wait_ms(10);
            assert_eq!(lab.open_flow(&flow), Ok(()), "{tables}");
            assert!(flow == connection(0) || lab.forwards(&flow, RST, 1001, 0));
            assert!(flow != connection(1) || lab.forwards(&flow, ACK, 1001, 5001));
        }
        assert_eq!(
            [0, 1, 2].map(|n| lab.session_state(&connection(n))),
            [Some(State::Established), Some(State::Reset), None]
        );
    }
}

// Fails if the dead connections of the previous active node lock a host out after a switchover.
#[test]
fn any_node_displaces_reset_connections() {
    let mut c = overload_pair(&policy_with(""));
    let (count, _) = c.node(1).open_steadily(connection);
    (0..count).for_each(|n| assert!(c.node(1).forwards(&connection(n), RST, 1001, 0)));
    c.wait_ms(1_500);
    assert!(c.node(1).forwards(&connection(0), ACK, 1001, 5001));
    c.wait_ms(3_500);
    assert_eq!(c.node(2).open_burst(|n| connection(count + n)).0, count - 1);
    c.replicate();
    assert_eq!([0, 1].map(|n| c.node(1).session_state(&connection(n))), [Some(State::Reset), None]);
}

#[test]
fn node_out_of_sync_displaces_only_udp_that_no_peer_forwards() {
    let mut c = overload_pair(&policy_with(""));
    for n in 0..900 {
        c.wait_ms(if n < 3 || n % 20 == 0 { 10 } else { 0 });
        let _ = c.node(1).start_flow(&query(n));
        assert!(n != 1 || c.node(2).forwards(&query(0).reversed(), 0, 0, 0));
    }
    c.wait_ms(3_500);
    for node in [1, 2] {
        let view = ClusterLivenessView::new(incarnation_of(node), [1, 2].map(incarnation_of), [], 100);
        c.node(node).engine.shard_state.set_cluster_view(Arc::new(view));
    }
    assert_eq!(c.node(2).start_flow(&query(1_000)), Err(DropReason::FairShare));
    let lab = c.node(2);
    let replica =
        lab.engine.shard_state.replica_reader().session_record(crate::table::SlotId(1), lab.now).unwrap();
    assert!(c.node(1).start_flow(&query(1_000)).is_ok());
    // A repair sends the replica back, and the delay makes its packet look newer.
    c.node(1).wait_ms(30);
    c.apply(2, 1, &ReplicationRecord::Session(replica));
    c.replicate();
    for lab in &c.nodes {
        assert_eq!([0, 1].map(|n| lab.session_state(&query(n)).is_some()), [true, false]);
    }
}

#[test]
fn destination_limit_displaces_only_handshakes() {
    for (keys, sessions) in [("", 3), ("log_only = true", 13)] {
        let mut lab = small_lab(&policy_limiting_outside(&format!("sessions_per_destination = 3\n{keys}")));
        (0..10).for_each(|n| assert!(lab.start_flow(&flood_flow(WEB_SERVER, n)).is_ok()));
        (0..3).for_each(|n| assert_eq!(lab.open_flow(&http_flow(VISITOR, WEB_SERVER, n)), Ok(())));
        assert_eq!(lab.used_slots(), sessions);
        assert_eq!(lab.start_flow(&flood_flow(WEB_SERVER, 10)).is_err(), keys.is_empty());
    }
}

// The peer is lost while sessions have all the ports that the last host would try.
#[test]
fn survivor_reuses_held_ports_of_its_address() {
    for has_quorum in [true, false] {
        let mut c = overload_pair(&policy_with(SOURCE_NAT));
        let (lab, groups) = (c.node(1), Arc::<ActiveGroups>::default());
        groups.renew_lease(Now(u64::MAX));
        groups.activate(GroupId(1), 1);
        groups.set_exclusively_active(has_quorum);
        lab.engine.forwarder.set_shared_active_groups(groups);
        let addresses = vec![VirtualAddress { group: GroupId(1), port: OUT, address: ip("192.0.2.1") }];
        lab.engine.forwarder.set_virtual_addresses(
            &mut lab.engine.shard_state,
            Arc::new(VirtualAddresses { addresses, ..VirtualAddresses::default() }),
        );
        let last = dns_flow(OFFICE_HOST, RESOLVER, 0);
        let ports: Vec<u16> = crate::engine::forwarder::port_order::candidate_ports(
            &last,
            crate::nat::port_blocks::PortBlocks::ALL,
            true,
        )
        .collect();
        ports.iter().for_each(|port| assert!(exchange(lab, Tuple { src_port: *port, ..query(0) })));
        let mut view = ClusterLivenessView::new(incarnation_of(1), [], [incarnation_of(1)], 100);
        view.has_unreachable_members = true;
        lab.engine.shard_state.set_cluster_view(Arc::new(view));
        lab.clear_all_sessions();
        assert_eq!(lab.start_flow(&last), Err(DropReason::NatPortsExhausted));
        lab.wait_ms(1_100);
        assert!(exchange(lab, last));
        assert_eq!(
            lab.start_flow(&Tuple { src_port: ports[1], ..last }).unwrap().src_port == ports[1],
            has_quorum
        );
    }
}
