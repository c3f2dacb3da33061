//! Tests for each host's and each destination's fair share of the session table.
//!
//! Of 1,000 slots, a host gets 889 (eight sessions per free slot), and an IPv6 /64 or a destination gets 970
//! (32 sessions per free slot).

use super::*;

fn busy_flow(number: u16) -> Tuple {
    http_flow(BUSY_HOST, REMOTE_SERVER, number)
}

#[test]
fn busy_host_leaves_slots_for_others() {
    // Fails if one host can fill the table with TCP or UDP, if the event names another host, or if a session
    // is ended to free a slot.
    for flow in [http_flow, dns_flow] {
        let mut lab = overload_lab(&policy_with(""), 1000);
        let idle_connection = http_flow(OFFICE_HOST, REMOTE_SERVER, 0);
        lab.open_flow(&idle_connection).unwrap();
        assert_eq!(lab.open_steadily(|n| flow(BUSY_HOST, REMOTE_SERVER, n)), (888, DropReason::FairShare));
        assert_eq!(lab.take_last_limit_hit(), (LimitKind::SourceShare, format!("{BUSY_HOST}/32")));
        lab.assert_users_are_served();
        assert_eq!(lab.used_slots(), 1 + 888 + 20);
        assert!(lab.forwards(&idle_connection, ACK, 1001, 5001));
    }
}

#[test]
fn share_includes_sessions_from_before_counting() {
    // Fails if the sessions that a host opened while the table was less than half full are never counted.
    let mut lab = overload_lab(&policy_with(""), 1000);
    (0..490).for_each(|n| lab.open_flow(&busy_flow(n)).unwrap());
    lab.wait_ms(2_000);
    assert!(lab.engine.shard_state.limits.are_all_counts_zero(), "nothing is counted below half");
    assert_eq!(lab.open_steadily(|n| busy_flow(490 + n)), (889 - 490, DropReason::FairShare));
}

#[test]
fn ended_sessions_return_their_share() {
    // Fails if ended sessions stay counted, or if counting does not resume when the table fills again.
    let mut lab = overload_lab(&policy_with(""), 1000);
    for _ in 0..2 {
        assert_eq!(lab.open_steadily(busy_flow), (889, DropReason::FairShare));
        lab.clear_all_sessions();
    }
}

#[test]
fn ipv6_host_is_refused_before_its_subnet() {
    // Fails if an IPv6 host is counted only by its /64, which would lock out its neighbours.
    let mut lab = overload_lab(&policy_with(""), 1000);
    let refusal = lab.open_steadily(|n| http_flow("fd02:0:0:1::10", REMOTE_SERVER_V6, n));
    assert_eq!(refusal, (889, DropReason::FairShare));
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::SourceShare, "fd02:0:0:1::10/128".to_string()));
    assert_eq!(lab.open_flow(&http_flow("fd02:0:0:1::11", REMOTE_SERVER_V6, 0)), Ok(()));
}

#[test]
fn ipv6_subnet_has_its_own_share() {
    // Fails if a host can fill the table by using a new address of its /64 for each flow.
    let mut lab = overload_lab(&policy_with(""), 1000);
    let flow = http_flow("fd02:0:0:1::1", REMOTE_SERVER_V6, 0);
    let refusal = lab.open_steadily(|n| Tuple {
        src: offset_address(flow.src, n),
        dst: offset_address(flow.dst, n),
        ..flow
    });
    assert_eq!(refusal, (970, DropReason::FairShare));
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::SourceShare, "fd02:0:0:1::/64".to_string()));
    assert_eq!(lab.open_flow(&http_flow("fd02:0:0:2::1", REMOTE_SERVER_V6, 0)), Ok(()));
}

#[test]
fn destination_over_share_displaces_own_handshakes() {
    // Fails if a destination over its share is refused although it has handshakes, if it keeps growing, or if
    // it displaces an older handshake to another destination.
    let mut lab = overload_lab(&policy_with(""), 1000);
    let slow_connection = http_flow(OFFICE_HOST, REMOTE_SERVER, 0);
    lab.start_flow(&slow_connection).unwrap();
    for n in 0..1_200 {
        lab.wait_ms(10);
        assert!(lab.start_flow(&flood_flow(WEB_SERVER, n)).is_ok(), "{n}");
    }
    assert!((965..=971).contains(&lab.used_slots()), "{}", lab.used_slots());
    assert_eq!(lab.session_state(&flood_flow(WEB_SERVER, 200)), None);
    assert_eq!(lab.session_state(&flood_flow(WEB_SERVER, 300)), Some(State::SynSent));
    assert!(lab.complete_flow(&slow_connection, &slow_connection));
}

#[test]
fn destination_without_handshakes_is_refused() {
    // Fails if UDP from many sources to one address can fill the table, or if the refusal affects other
    // destinations.
    let mut lab = overload_lab(&policy_with(""), 1000);
    let refusal = lab.open_steadily(|n| Tuple { protocol: proto::UDP, ..flood_flow(WEB_SERVER, n) });
    assert_eq!(refusal, (970, DropReason::FairShare));
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::DestinationShare, format!("{WEB_SERVER}/32")));
    assert_eq!(lab.open_flow(&http_flow(VISITOR, WEB_SERVER, 0)), Err(DropReason::FairShare));
    lab.assert_users_are_served();
}

#[test]
fn share_covers_all_shards() {
    // Fails if each shard counts only its own sessions (the host would get 941), or compares the node's count
    // with its own free slots (800).
    let mut shards = two_shards(&policy_with(""));
    let mut next_flow = busy_flow(0);
    let opened = (0..1000usize)
        .take_while(|n| {
            shards.iter_mut().for_each(|shard| shard.wait_ms(10));
            let flow = flow_on_shard(&shards[n % 2], next_flow);
            next_flow.src_port = flow.src_port + 1;
            shards[n % 2].open_flow(&flow).is_ok()
        })
        .count();
    assert!((888..=891).contains(&opened), "{opened}");
}

fn set_fullest_peer_free_slots(lab: &mut EngineLab, fullest_peer_free_slots: Option<u32>) {
    lab.engine
        .shard_state
        .set_table_pressure(TablePressure { fullest_peer_free_slots, ..TablePressure::default() });
}

#[test]
fn share_follows_fullest_peer() {
    // Fails if the share ignores a peer that is running out of slots, or still applies when that peer no
    // longer counts.
    let mut lab = overload_lab(&policy_with(""), 1000);
    set_fullest_peer_free_slots(&mut lab, Some(10));
    assert_eq!(lab.open_steadily(busy_flow), (80, DropReason::FairShare));
    set_fullest_peer_free_slots(&mut lab, None);
    assert_eq!(lab.open_steadily(|n| busy_flow(80 + n)), (889 - 80, DropReason::FairShare));
}

#[test]
fn full_peer_does_not_stop_ordinary_users() {
    // Fails if a standby without free slots makes the active node refuse hosts that have few sessions.
    let mut lab = overload_lab(&policy_with(""), 1000);
    set_fullest_peer_free_slots(&mut lab, Some(0));
    lab.wait_ms(10);
    lab.assert_users_are_served();
}

#[test]
fn policy_can_switch_fair_share_off() {
    // Fails if `fair_share = false` is ignored when it replaces a policy under which the host was refused.
    let mut lab = overload_lab(&policy_with(""), 1000);
    assert_eq!(lab.open_steadily(busy_flow), (889, DropReason::FairShare));
    lab.set_policy(&policy_with(FAIR_SHARE_OFF));
    assert_eq!(lab.open_steadily(|n| busy_flow(889 + n)), (1000 - 889, DropReason::TableFull));
}
