//! Tests for named limits (`[[limit]]`), and for `limits.sessions_per_source`.

use super::*;
use tidegate_rules::LimitId;

fn visit(number: u16) -> Tuple {
    http_flow(VISITOR, WEB_SERVER, number)
}

/// Returns two policies that allow three sessions per source in both zones: one with a named limit, and one
/// with `[limits]`.
fn three_per_source_policies() -> [String; 2] {
    [
        add_keys(&policy_limiting_outside("sessions_per_source = 3"), "inside", "limit = \"public\""),
        policy_with("[limits]\nsessions_per_source = 3"),
    ]
}

#[test]
fn source_limit_applies_to_flows_from_zone() {
    // Fails if the limit is not enforced, affects other sources or flows towards the zone, or keeps counting
    // ended sessions.
    let mut lab = overload_lab(&policy_limiting_outside("sessions_per_source = 3"), 1000);
    assert_eq!(lab.open_burst(visit), (3, DropReason::SourceLimit));
    let (hit, _) = lab.take_limit_hits()[0];
    assert_eq!(
        (hit.kind, hit.tuple, hit.count, hit.threshold, hit.named_limit),
        (LimitKind::SessionsPerSource, visit(3), 3, 3, Some(LimitId::from_name("public")))
    );
    assert_eq!(lab.open_flow(&http_flow(OTHER_VISITOR, WEB_SERVER, 0)), Ok(()));
    (0..5).for_each(|n| lab.open_flow(&http_flow(OFFICE_HOST, VISITOR, n)).unwrap());
    lab.clear_all_sessions();
    assert_eq!(lab.open_burst(visit), (3, DropReason::SourceLimit));
}

#[test]
fn destination_limit_counts_real_address() {
    // Fails if a server has separate counts for its public and its real address, or shares its count with
    // another server.
    let policy = policy_limiting_outside(&format!("sessions_per_destination = 4\n{DESTINATION_NAT}"));
    let mut lab = overload_lab(&policy, 1000);
    let refusal = lab.open_burst(|n| flood_flow([PUBLIC_WEB_ADDRESS, WEB_SERVER][usize::from(n % 2)], n));
    assert_eq!(refusal, (4, DropReason::DestinationLimit));
    assert_eq!(lab.take_last_limit_hit(), (LimitKind::SessionsPerDestination, format!("{WEB_SERVER}/32")));
    assert_eq!(lab.open_flow(&http_flow(VISITOR, OFFICE_HOST, 0)), Ok(()));
}

#[test]
fn sources_are_counted_per_zone() {
    // Fails if SYNs from outside with an inside host's address use up that host's limit.
    for policy in three_per_source_policies() {
        let mut lab = overload_lab(&add_keys(&policy, "outside", "reverse_path = false"), 1000);
        let verdicts = [0, 1, 2, 3].map(|n| {
            lab.verdict(OUT, frame_arriving_on(OUT, &http_flow(OFFICE_HOST, WEB_SERVER, n), SYN, 1000, 0))
        });
        assert_eq!(verdicts[2..], [Verdict::Transmit(IN), Verdict::Drop(DropReason::SourceLimit)]);
        assert_eq!(
            lab.open_burst(|n| http_flow(OFFICE_HOST, REMOTE_SERVER, n)),
            (3, DropReason::SourceLimit)
        );
    }
}

#[test]
fn reset_sessions_stop_counting() {
    // Fails if a host that ends each connection with a RST is locked out, or if it can exceed its limit by
    // reusing the ports of its reset connections.
    for policy in three_per_source_policies() {
        let mut lab = overload_lab(&policy, 1000);
        for n in 0..20 {
            assert_eq!(lab.open_flow(&visit(n)), Ok(()), "{n}");
            assert!(lab.forwards(&visit(n), RST, 1001, 0));
        }
        assert_eq!(lab.used_slots(), 20);
        assert_eq!(lab.open_burst(visit), (3, DropReason::SourceLimit));
    }
}

#[test]
fn ipv6_prefix_selects_who_shares_a_limit() {
    // Fails if a named limit locks out a host's neighbours by default, if `ipv6_prefix` is ignored, or if
    // `limits.sessions_per_source` no longer counts a /64.
    let (same_64, same_48, elsewhere) = ("2001:db8:7::2", "2001:db8:7:1::1", "2001:db8:8::1");
    let named = |prefix_key: &str| policy_limiting_outside(&format!("sessions_per_source = 3\n{prefix_key}"));
    for (policy, counted_prefix, expected) in [
        (named(""), "2001:db8:7::1/128", [true, true, true]),
        (named("ipv6_prefix = 64"), "2001:db8:7::/64", [false, true, true]),
        (named("ipv6_prefix = 48"), "2001:db8:7::/48", [false, false, true]),
        (policy_with("[limits]\nsessions_per_source = 3"), "2001:db8:7::/64", [false, true, true]),
    ] {
        let mut lab = overload_lab(&policy, 1000);
        assert_eq!(lab.open_burst(|n| http_flow(VISITOR_V6, WEB_SERVER_V6, n)), (3, DropReason::SourceLimit));
        assert_eq!(lab.take_last_limit_hit(), (LimitKind::SessionsPerSource, counted_prefix.to_string()));
        let is_served = [same_64, same_48, elsewhere]
            .map(|host| lab.open_flow(&http_flow(host, WEB_SERVER_V6, 0)).is_ok());
        assert_eq!(is_served, expected, "{counted_prefix}");
        assert_eq!(lab.open_burst(visit).0, 3);
        assert_eq!(lab.open_flow(&http_flow(OTHER_VISITOR, WEB_SERVER, 0)), Ok(()), "IPv4 has no prefix");
    }
}

#[test]
fn rule_limit_replaces_zone_limit() {
    // Fails if the zone's limit refuses or counts the flows of a rule that has another limit or is exempt.
    let policy = policy_limiting_outside(
        "sessions_per_source = 3\n[[limit]]\nname = \"wide\"\nsessions_per_source = 5",
    );
    for (rule_limit, expected) in [("wide", 5), ("none", 20)] {
        let mut lab = overload_lab(&add_keys(&policy, "web", &format!("limit = \"{rule_limit}\"")), 1000);
        assert_eq!((0..20).filter(|n| lab.open_flow(&visit(*n)).is_ok()).count(), expected);
        assert_eq!(lab.open_burst(|n| dns_flow(VISITOR, WEB_SERVER, n)), (3, DropReason::SourceLimit));
    }
}

#[test]
fn exempt_rule_keeps_fair_share() {
    // Fails if `limit = "none"` also exempts a rule from fair share.
    let mut lab = overload_lab(&add_keys(&policy_with(""), "web", "limit = \"none\""), 1000);
    assert_eq!(lab.open_steadily(visit), (889, DropReason::FairShare));
}

#[test]
fn rate_limit_refills_up_to_burst() {
    // Fails if the burst or the period is wrong, a refused flow takes a token, a pause earns more than the
    // burst, or sources share a bucket.
    for (rate, interval_ms) in [("10/s", 100), ("30/m", 2_000)] {
        let policy = policy_limiting_outside(&format!("new_per_source = \"{rate}\"\nburst = 3"));
        let mut lab = overload_lab(&policy, 1000);
        for (first, wait_ms, expected) in
            [(0, 0, 3), (10, interval_ms - 1, 0), (20, 1, 1), (30, 10 * interval_ms, 3)]
        {
            lab.wait_ms(wait_ms);
            assert_eq!(
                lab.open_burst(|n| visit(first + n)),
                (expected, DropReason::RateLimit),
                "{rate} {first}"
            );
        }
        assert_eq!(lab.open_flow(&http_flow(OTHER_VISITOR, WEB_SERVER, 0)), Ok(()));
    }
}

/// The keys of a limit that admits three flows at once, and the drop reason for the fourth.
const LIMITS_OF_THREE: [(&str, DropReason); 3] = [
    ("sessions_per_source = 3", DropReason::SourceLimit),
    ("sessions_per_destination = 3", DropReason::DestinationLimit),
    ("new_per_source = \"3/s\"", DropReason::RateLimit),
];

#[test]
fn limits_hold_across_shards() {
    // Fails if each shard has its own counts or token buckets.
    for (keys, reason) in LIMITS_OF_THREE {
        let mut shards = two_shards(&policy_limiting_outside(keys));
        let results = [0, 1, 2, 3].map(|n| {
            let shard = &mut shards[usize::from(n % 2)];
            let flow = flow_on_shard(shard, visit(100 * n));
            shard.open_flow(&flow)
        });
        assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(reason)]);
    }
}

#[test]
fn limits_hold_across_nodes_and_takeover() {
    // Fails if replicas are not counted or take no token, or if a takeover resets the counts.
    for (keys, reason) in LIMITS_OF_THREE {
        let mut c = overload_pair(&policy_limiting_outside(keys));
        (0..2).for_each(|n| c.node(1).open_flow(&visit(n)).unwrap());
        c.replicate();
        assert_eq!(c.node(2).open_burst(|n| visit(10 + n)), (1, reason));
        c.replicate();
        assert_eq!(c.node(1).open_flow(&visit(20)), Err(reason));
        c.set_view(2, &[2]);
        c.node(2).wait_ms(10);
        assert_eq!(c.node(2).open_flow(&visit(20)), Err(reason));
    }
}

#[test]
fn old_replicas_take_no_token() {
    // Fails if the sessions that a resync delivers use up their source's rate.
    let mut c = overload_pair(&policy_limiting_outside("new_per_source = \"3/s\""));
    assert_eq!(c.node(1).open_burst(visit), (3, DropReason::RateLimit));
    c.nodes.iter_mut().for_each(|lab| lab.wait_ms(2_000));
    c.replicate();
    assert_eq!(c.session_counts(), [3, 3]);
    assert_eq!(c.node(2).open_burst(|n| visit(10 + n)), (3, DropReason::RateLimit));
}

#[test]
fn counts_survive_reordered_limits() {
    // Fails if sessions are counted by their limit's position in the policy, or are counted twice when they
    // are re-evaluated.
    let policy_with_public_second = |sessions: u32| {
        let limits = format!(
            "[[limit]]\nname = \"spare\"\nsessions_per_source = 9\n\
             [[limit]]\nname = \"public\"\nsessions_per_source = {sessions}"
        );
        add_keys(&policy_with(&limits), "outside", "limit = \"public\"")
    };
    let mut lab = overload_lab(&policy_limiting_outside("sessions_per_source = 3"), 1000);
    assert_eq!(lab.open_burst(visit).0, 3);
    lab.set_policy(&policy_with_public_second(4));
    assert_eq!(lab.open_burst(|n| visit(10 + n)).0, 1, "before re-evaluation");
    lab.set_policy(&policy_with_public_second(6));
    lab.wait_ms(2_000);
    assert_eq!(lab.open_burst(|n| visit(20 + n)).0, 2, "after re-evaluation");
}

#[test]
fn new_limit_counts_existing_sessions() {
    // Fails if sessions or replicas from before the policy change are not counted, or are ended by it.
    let mut c = overload_pair(&policy_with(""));
    (0..5).for_each(|n| c.node(1).open_flow(&visit(n)).unwrap());
    c.replicate();
    c.nodes.iter_mut().for_each(|lab| lab.set_policy(&policy_limiting_outside("sessions_per_source = 3")));
    c.wait_ms(2_000);
    for node in [1, 2] {
        assert_eq!(c.node(node).open_flow(&visit(5)), Err(DropReason::SourceLimit), "node {node}");
    }
    assert_eq!(c.session_counts(), [5, 5]);
}

#[test]
fn log_only_limit_reports_without_refusing() {
    // Fails if a log-only limit refuses a flow, or does not report the flows that it would refuse.
    for (keys, reason) in LIMITS_OF_THREE {
        let mut lab = overload_lab(&policy_limiting_outside(&format!("{keys}\nlog_only = true")), 1000);
        (0..5).for_each(|n| lab.open_flow(&visit(n)).unwrap());
        let (hit, _) = lab.take_limit_hits()[0];
        assert_eq!((hit.kind.drop_reason(), hit.tuple, hit.is_log_only), (reason, visit(3), true));
        let counters = lab.engine.shard_state.counters();
        assert_eq!((counters.log_only_limit_hits, counters.drops.total()), (2, 0));
    }
}

#[test]
fn refusals_share_one_event_per_millisecond() {
    // Fails if each refused flow has its own event, or if the next event omits the unreported flows.
    let mut lab = overload_lab(&policy_limiting_outside("sessions_per_source = 1"), 1000);
    assert_eq!((0..6).filter(|n| lab.open_flow(&visit(*n)).is_err()).count(), 5);
    lab.wait_ms(1);
    assert!(lab.open_flow(&visit(6)).is_err());
    assert_eq!(lab.take_limit_hits().iter().map(|(_, flows)| *flows).collect::<Vec<_>>(), [1, 5]);
}
