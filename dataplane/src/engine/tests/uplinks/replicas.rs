//! Tests for uplinks in an HA pair, whose nodes have different hash keys.

use super::*;
use crate::engine::tests::replica::ReplicationRecord;
use crate::session::replica::SessionRecord;
use crate::session::uplink::SessionPath;
use crate::table::SlotId;

/// Returns the scenarios of `TIED_TO_PROVIDER` that a cluster accepts.
fn cluster_scenarios() -> impl Iterator<Item = Scenario> {
    TIED_TO_PROVIDER.into_iter().filter(|(_, nat, _)| *nat != INTERFACE_NAT)
}

/// Creates a pair that prefers provider A, with one replicated TCP connection through that provider.
fn pair_with_connection((layout, nat, family): Scenario) -> (Site, Flow) {
    let mut site = Site::pair(layout, nat);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(Lan, outbound(family, proto::TCP, 4000));
    site.wait_ms(100);
    site.assert_session_count(1);
    (site, flow)
}

/// Returns the record of the first session that the active node created.
fn first_record(site: &mut Site) -> SessionRecord {
    let lab = site.active();
    lab.engine.shard_state.replica_reader().session_record(SlotId(0), lab.now).unwrap()
}

// Fails if the choice of a next hop depends on the node's hash key.
#[test]
fn nodes_choose_same_hop_for_new_flow() {
    for family in [V4, V6] {
        let [first, second] = [1, 2].map(|node| {
            let mut site = Site::pair(OneZone, NO_NAT);
            site.set_routes(&[ProviderA, ProviderB], &[]);
            site.switch_over_to(node);
            site.open_many(family)
        });
        assert_eq!(first, second);
    }
}

// The standby lists the next hops in another order, so that the hash alone would move every session. Fails if
// the uplink is not replicated.
#[test]
fn switchover_keeps_uplinks() {
    for (layout, nat, family) in cluster_scenarios().chain(FREE_TO_MOVE) {
        let mut site = Site::pair(layout, nat);
        site.set_routes_on(1, &[ProviderA, ProviderB], &[]);
        site.set_routes_on(2, &[ProviderB, ProviderA], &[]);
        let flows = site.open_many(family);
        for node in [2, 1] {
            site.switch_over_to(node);
            flows.iter().for_each(|flow| site.assert_forwards(flow));
        }
    }
}

// Fails if a replica does not know where the connection arrived. The reply is the first packet that it sees.
#[test]
fn switchover_keeps_reply_uplink() {
    for (layout, nat, family) in PUBLISHED {
        let mut site = Site::pair(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.open(ProviderB, inbound(family, proto::TCP, PUBLIC_B, 4000));
        site.switch_over_to(2);
        assert_eq!(site.reply(&flow), Ok((ProviderB, flow.sent.reversed())));
    }
}

// Fails if the standby does not learn of a move, or if a delayed record from before the move undoes it.
#[test]
fn latest_move_wins_on_standby() {
    for scenario in FREE_TO_MOVE {
        let (mut site, flow) = pair_with_connection(scenario);
        let (before_move, moved) = (first_record(&mut site), Flow { to: ProviderB, ..flow });
        site.set_routes_on(1, &[ProviderB], &[]);
        site.assert_forwards(&moved);
        site.switch_over_to(2);
        site.cluster.apply(1, 2, &ReplicationRecord::Session(before_move));
        for best in [[ProviderA, ProviderB], [ProviderB, ProviderA]] {
            site.set_routes(&best, &[]);
            site.assert_forwards(&moved);
        }
    }
}

// Fails if a record without an uplink erases the pin.
#[test]
fn unpinned_record_keeps_pin() {
    let (mut site, flow) = pair_with_connection((OneZone, NO_NAT, V4));
    let record = SessionRecord { path: SessionPath::UNKNOWN, idle_ms: 0, ..first_record(&mut site) };
    site.switch_over_to(2);
    site.cluster.apply(1, 2, &ReplicationRecord::Session(record));
    for best in [[ProviderA, ProviderB], [ProviderB, ProviderA]] {
        site.set_routes(&best, &[]);
        site.assert_forwards(&flow);
    }
}

// Fails if a replica is dropped or ended because it has no uplink.
#[test]
fn unpinned_replica_follows_best_route() {
    for (layout, nat, family) in cluster_scenarios() {
        let mut site = Site::pair(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.open(Lan, outbound(family, proto::TCP, 4000));
        let record = SessionRecord { path: SessionPath::UNKNOWN, ..first_record(&mut site) };
        // Discard the records that have the uplink.
        site.cluster.read_records(1, 2);
        site.cluster.apply(1, 2, &ReplicationRecord::Session(record));
        site.switch_over_to(2);
        site.assert_forwards(&flow);
    }
}

// Fails if a standby ends or moves a session that the active node is still forwarding.
#[test]
fn route_loss_on_standby_changes_nothing() {
    for scenario in cluster_scenarios().chain(FREE_TO_MOVE) {
        let (mut site, flow) = pair_with_connection(scenario);
        site.set_routes_on(2, &[ProviderB], &[]);
        site.wait_ms(2 * AFTER_GRACE_MS);
        site.assert_session_count(1);
        site.assert_forwards(&flow);
        assert!(site.take_generated().is_empty());
    }
}

// Only node 1 loses the route, and hands the group to node 2. Fails if node 1 then ends the idle session,
// because it created the session or saw its last packet.
#[test]
fn route_failover_saves_idle_session() {
    for scenario in cluster_scenarios() {
        let (mut site, flow) = pair_with_connection(scenario);
        site.set_routes_on(1, &[ProviderB], &[]);
        site.cluster.node(1).engine.forwarder.set_route_failover_pending(true);
        site.wait_ms(AFTER_GRACE_MS);
        site.switch_over_to(2);
        site.cluster.node(1).engine.forwarder.set_route_failover_pending(false);
        site.wait_ms(2 * AFTER_GRACE_MS);
        site.assert_session_count(1);
        site.assert_forwards(&flow);
        assert!(site.take_generated().is_empty());
    }
}

// Fails if both nodes send resets, or if the standby keeps the session.
#[test]
fn loss_on_both_nodes_ends_session_once() {
    for scenario in cluster_scenarios() {
        let (mut site, flow) = pair_with_connection(scenario);
        site.set_routes(&[ProviderB], &[]);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(0);
        let mut resets = site.take_resets();
        resets.retain(|(to, ..)| *to == Lan);
        assert_eq!(resets, [(Lan, flow.sent.reversed(), 5001)]);
    }
}

// Fails if only the creator of a session can end it. The new active node has seen none of its packets.
#[test]
fn new_active_node_ends_idle_replica() {
    let (mut site, flow) = pair_with_connection((OneZone, GROUP_NAT, V4));
    site.switch_over_to(2);
    site.set_routes_on(2, &[ProviderB], &[]);
    site.wait_ms(AFTER_GRACE_MS);
    site.assert_session_count(0);
    let resets = site.take_resets();
    assert!(resets.contains(&(Lan, flow.sent.reversed(), 5001)), "{resets:?}");
}

// Node 2 is isolated, and considers itself active. Fails if it ends node 1's connection when it returns.
#[test]
fn uplink_loss_on_isolated_node_ends_nothing() {
    let (mut site, flow) = pair_with_connection((OneZone, GROUP_NAT, V4));
    site.switch_over_to(2);
    site.cluster.partition();
    site.set_routes_on(2, &[ProviderB], &[]);
    site.cluster.nodes.iter_mut().for_each(|lab| lab.wait_ms(AFTER_GRACE_MS));
    assert_eq!(site.cluster.session_counts(), [1, 0]);
    site.set_routes_on(2, &[ProviderA], &[ProviderB]);
    site.cluster.heal();
    site.switch_over_to(1);
    site.wait_ms(100);
    site.assert_session_count(1);
    site.assert_forwards(&flow);
}

// Fails if a source address that no node can route counts against the standby, or if a forgotten route does not.
#[test]
fn missing_route_counts_only_if_owner_has_it() {
    let mut site = Site::pair(TwoZones, NO_NAT);
    site.set_routes(&[ProviderA], &[]);
    let stray = Tuple { src: ip("192.168.77.5"), ..outbound(V4, proto::UDP, 4000) };
    site.start(Lan, stray);
    site.wait_ms(100);
    site.assert_session_count(1);
    let missing_on_standby = |site: &mut Site| {
        let lab = site.cluster.node(2);
        lab.engine
            .shard_state
            .inspector()
            .scan_missing_routes(0, 100, lab.now)
            .0
            .iter()
            .map(|it| it.example_host)
            .collect::<Vec<_>>()
    };
    assert_eq!(missing_on_standby(&mut site), []);
    site.set_routes_on(2, &[], &[]);
    assert_eq!(missing_on_standby(&mut site), [stray.dst]);
}

// Only the active node has lost its route to a branch. Fails if the attempts to reach it count against the standby.
#[test]
fn attempt_on_default_route_does_not_count_against_node_with_specific_route() {
    for is_answered in [false, true] {
        let mut site = Site::pair(TwoZones, GROUP_NAT);
        site.set_routes(&[ProviderA], &[]);
        let attempt = outbound(V4, proto::TCP, 4000);
        site.install_snapshot(2, |builder| {
            network::add_default_routes(builder, &[ProviderA], &[]);
            builder.add_route(attempt.dst.to_ip().into(), Route::Via(vec![Lan.next_hop(V4)]));
        });
        if is_answered {
            site.open(Lan, attempt)
        } else {
            site.start(Lan, attempt)
        };
        site.wait_ms(100);
        let lab = site.cluster.node(2);
        let (missing, _) = lab.engine.shard_state.inspector().scan_missing_routes(0, 100, lab.now);
        assert_eq!(missing.len(), usize::from(is_answered));
    }
}

// Fails if a pair with one active node waits for its standby.
#[test]
fn only_active_node_forwards_first_packet_at_once() {
    let mut site = Site::pair(OneZone, GROUP_NAT);
    site.set_routes(&[ProviderA], &[]);
    let lab = site.active();
    lab.engine.shard_state.set_peer_ack_watermarks(AckWatermarks::all_at(1));
    lab.engine.release_queued_packets(lab.now);
    assert_eq!(site.start(Lan, outbound(V6, proto::UDP, 4000)).to, ProviderA);
}
