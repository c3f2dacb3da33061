//! Tests that `Forwarder::predict_flow`, on which `explain` relies, agrees with packet processing.

use super::*;

fn predict(lab: &EngineLab, tuple: Tuple) -> Option<LimitHit> {
    let query = FlowQuery { tuple, ingress: interface_of(tuple.src), is_source_port_assumed: false };
    let steps = lab.engine.forwarder.predict_flow(&lab.engine.shard_state, &query, lab.now).unwrap().steps;
    steps.into_iter().find_map(|step| if let FlowStep::Limit(hit) = step { hit } else { None })
}

/// Starts up to 400 flows in a table of 300 slots, and asserts that each has the predicted verdict and event.
/// Stops at the first flow that reaches a limit, and returns the kind of that limit.
fn first_predicted_limit(policy: &str, flow: impl Fn(u16) -> Tuple) -> Option<LimitKind> {
    let mut lab = overload_lab(policy, 300);
    lab.engine.shard_state.set_snat_port_blocks([5].into_iter().collect());
    (0..400).map(flow).find_map(|flow| {
        lab.wait_ms(10);
        let predicted = predict(&lab, flow);
        let predicted_drop = predicted.filter(|hit| !hit.is_log_only).map(|hit| hit.kind.drop_reason());
        assert_eq!(lab.start_flow(&flow).err(), predicted_drop, "{flow:?}");
        assert_eq!(lab.take_limit_hits().pop().map(|(hit, _)| hit), predicted, "{flow:?}");
        predicted.map(|hit| hit.kind)
    })
}

#[test]
fn prediction_matches_table_and_port_shortages() {
    // Fails if the prediction misses a shortage, or reports it too early or with another count.
    for (tables, kind) in [
        ("", LimitKind::SourceShare),
        (SOURCE_NAT, LimitKind::NatPortShare),
        (FAIR_SHARE_OFF, LimitKind::TableFull),
        ("[limits]\nfair_share = false\nreserve_percent = 10", LimitKind::TableReserve),
        ("[limits]\nsessions_per_source = 3", LimitKind::SessionsPerSource),
    ] {
        assert_eq!(
            first_predicted_limit(&policy_with(tables), |n| dns_flow(BUSY_HOST, RESOLVER, n)),
            Some(kind)
        );
    }
    let udp_flood = |n| Tuple { protocol: proto::UDP, ..flood_flow(WEB_SERVER, n) };
    assert_eq!(first_predicted_limit(&policy_with(""), udp_flood), Some(LimitKind::DestinationShare));
}

#[test]
fn prediction_matches_named_limits() {
    // Fails if the prediction misses a named limit, takes a token, or treats a log-only limit as a refusal.
    for (keys, kind) in [
        ("sessions_per_source = 3", LimitKind::SessionsPerSource),
        ("sessions_per_source = 3\nlog_only = true", LimitKind::SessionsPerSource),
        ("new_per_source = \"3/m\"", LimitKind::NewSessionRate),
        ("syn_flood = 3", LimitKind::SynFlood),
    ] {
        let policy = policy_limiting_outside(keys);
        assert_eq!(first_predicted_limit(&policy, |n| http_flow(VISITOR, WEB_SERVER, n)), Some(kind));
    }
}

#[test]
fn prediction_allows_for_displacement() {
    // Fails if a refusal is predicted for a flow that displaces a handshake instead.
    let policy = policy_limiting_outside("sessions_per_destination = 3");
    for (protocol, kind) in [(proto::TCP, None), (proto::UDP, Some(LimitKind::SessionsPerDestination))] {
        assert_eq!(
            first_predicted_limit(&policy, |n| Tuple { protocol, ..http_flow(VISITOR, WEB_SERVER, n) }),
            kind
        );
    }
    for tables in ["", FAIR_SHARE_OFF] {
        assert_eq!(first_predicted_limit(&policy_with(tables), |n| flood_flow(WEB_SERVER, n)), None);
    }
}
