use super::*;

fn known_names() -> SessionFilterNames {
    let mut n = NameRegistry::default();
    n.intern_zone("trust").unwrap();
    n.intern_rule("trust/untrust/web").unwrap();
    n.intern_rule("dmz/untrust/web").unwrap();
    n.intern_application("http").unwrap();
    let port_and_interface_names =
        vec![("outside".to_owned(), Some("eth0".to_owned())), ("inside".to_owned(), None)];
    SessionFilterNames {
        policy_names: Arc::new(n),
        port_and_interface_names,
        node_ids_and_names: vec![(4, "edge-1".to_owned())],
    }
}

fn parse_query_with(change: impl FnOnce(&mut SessionQuery)) -> Result<SessionFilter, ApiError> {
    let mut q = SessionQuery::default();
    change(&mut q);
    parse_filter(&q, &known_names())
}

fn some_string(text: &str) -> Option<String> {
    Some(text.to_owned())
}

#[test]
fn j10_filters_are_parsed() {
    // Each assertion fails if its filter is ignored or parsed as a different filter.
    assert_eq!(parse_query_with(|_| {}).unwrap(), SessionFilter::default());
    assert_eq!(parse_query_with(|q| q.protocol = some_string("TCP")).unwrap().protocol, Some(6));
    assert_eq!(parse_query_with(|q| q.protocol = some_string("89")).unwrap().protocol, Some(89));
    let range = Some(PortFilter { first_port: 8000, last_port: 8099 });
    assert_eq!(
        parse_query_with(|q| q.destination_port = some_string("8000-8099")).unwrap().destination_port,
        range
    );
    let one = parse_query_with(|q| q.source_prefix = some_string("10.0.0.1")).unwrap();
    assert_eq!(one.source.unwrap().to_string(), "10.0.0.1/32");
    assert_eq!(parse_query_with(|q| q.family = some_string("ipv6")).unwrap().is_v4, Some(false));
    for name in ["http", "junos-http"] {
        assert_eq!(
            parse_query_with(|q| q.application = some_string(name)).unwrap().applications,
            Some(vec![AppId(1)])
        );
    }
    assert_eq!(parse_query_with(|q| q.zone = some_string("trust")).unwrap().zone, Some(ZoneId(0)));
    assert_eq!(
        parse_query_with(|q| q.policy = some_string("web")).unwrap().rules,
        Some(vec![RuleId(0), RuleId(1)])
    );
    let full = parse_query_with(|q| q.policy = some_string("dmz/untrust/web")).unwrap();
    assert_eq!(full.rules, Some(vec![RuleId(1)]));
    assert_eq!(parse_query_with(|q| q.interface = some_string("inside")).unwrap().port, Some(PortId(1)));
    assert_eq!(parse_query_with(|q| q.interface = some_string("eth0")).unwrap().port, Some(PortId(0)));
    assert_eq!(
        parse_query_with(|q| q.resource_manager = true).unwrap().child_session_filter,
        ChildSessionFilter::Only
    );
}

#[test]
fn j11_filters_are_parsed_with_units() {
    // Fails if seconds and milliseconds, KiB and kB, or minimum and maximum are confused.
    assert_eq!(
        parse_query_with(|q| q.state = some_string("time-wait")).unwrap().state,
        Some(State::TimeWait)
    );
    let f = parse_query_with(|q| (q.min_duration, q.max_duration) = (some_string("90"), some_string("5m")))
        .unwrap();
    assert_eq!(f.duration_ms, InclusiveBounds { min: Some(90_000), max: Some(300_000) });
    let f = parse_query_with(|q| q.max_remaining = some_string("2h")).unwrap();
    assert_eq!(f.remaining_ms, InclusiveBounds { min: None, max: Some(7_200_000) });
    let f = parse_query_with(|q| q.min_packets = some_string("1000")).unwrap();
    assert_eq!(f.total_packets, InclusiveBounds { min: Some(1000), max: None });
    let f = parse_query_with(|q| (q.min_bytes, q.max_bytes) = (some_string("1MB"), some_string("1 MiB")))
        .unwrap();
    assert_eq!(f.total_bytes, InclusiveBounds { min: Some(1_000_000), max: Some(1_048_576) });
    for owner in ["edge-1", "4"] {
        let f = parse_query_with(|q| (q.owner, q.node) = (some_string(owner), some_string(owner))).unwrap();
        assert_eq!(f, SessionFilter::default(), "this node owns every session");
    }
}

#[test]
fn prefix_with_host_bits_matches_its_network() {
    // Fails if the prefix is rejected or matches only the host.
    let net = |prefix: &str| parse_query_with(|q| q.source_prefix = some_string(prefix)).unwrap().source;
    assert_eq!(net("10.81.1.10/24"), net("10.81.1.0/24"));
    assert_ne!(net("10.81.1.10/24"), net("10.81.1.10"));
}

#[test]
fn invalid_filters_are_rejected() {
    // A filter that is silently dropped would make `clear` clear everything.
    for change in [
        (|q: &mut SessionQuery| q.protocol = some_string("tpc")) as fn(&mut SessionQuery),
        |q| q.source_prefix = some_string("10.0.0.0/33"),
        |q| q.destination_port = some_string("99-1"),
        |q| q.source_port = some_string("65536"),
        |q| q.zone = some_string("tryst"),
        |q| q.policy = some_string("wob"),
        |q| q.application = some_string("htp"),
        |q| q.family = some_string("ipx"),
        |q| q.id = some_string("1-2"),
        |q| q.state = some_string("stablished"),
        |q| q.interface = some_string("eth9"),
        |q| q.owner = some_string("edge-2"),
        |q| q.node = some_string("5"),
        |q| (q.tunnel, q.interface) = (true, some_string("inside")),
        |q| q.min_duration = some_string("soon"),
        |q| q.min_bytes = some_string("1 XB"),
        |q| q.min_packets = some_string("-1"),
        |q| (q.min_bytes, q.max_bytes) = (some_string("2"), some_string("1")),
    ] {
        let mut q = SessionQuery::default();
        change(&mut q);
        assert!(parse_filter(&q, &known_names()).is_err(), "{q:?}");
    }
    for change in [(|q: &mut SessionQuery| q.limit = Some(1)) as fn(&mut SessionQuery), |q| {
        q.sort = some_string("bytes")
    }] {
        let mut q = SessionQuery::default();
        change(&mut q);
        assert!(parse_filter_rejecting_sort_limit(&q, &known_names()).is_err(), "{q:?}");
    }
}

#[test]
fn typo_error_suggests_nearest_name() {
    // Fails if the suggestion is missing or is drawn from the wrong list of names.
    for (change, suggestion) in [
        (
            (|q: &mut SessionQuery| q.state = some_string("stablished")) as fn(&mut SessionQuery),
            "established",
        ),
        (|q| q.zone = some_string("tryst"), "trust"),
        (|q| q.application = some_string("htp"), "http"),
        (|q| q.interface = some_string("insde"), "inside"),
        (|q| q.protocol = some_string("tpc"), "tcp"),
        (|q| q.policy = some_string("wob"), "web"),
    ] {
        let error = format!("{:?}", parse_query_with(change).unwrap_err());
        assert!(error.contains(&format!("did you mean {suggestion}?")), "{error}");
    }
}
