//! Tests the order in which aggressive ageing ends sessions (J20 to J22), with real flows through one node.

use std::collections::BTreeSet;
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{UdpEcho, probe_udp_flows};

use crate::common::{MAX_ATTEMPTS, TestLab, start_lab, wait_until};
use crate::sessions::WatchProcess;

/// The watermarks are 1% of 1,000 slots, which the flows that never expire exceed on their own.
const AGING_TOML: &str = r#"
[aging]
high_watermark = 1
low_watermark = 1
early_ageout = 55
early = [{ application = "ntp", cutoff = "90%" }]

[[session_ttl.port]]
id = 1
start_port = 123
end_port = 123
timeout = 100

[[session_ttl.port]]
id = 2
start_port = 7003
end_port = 7003
timeout = "never"
"#;

/// Returns the number of UDP sessions to `port`.
fn udp_session_count(lab: &TestLab, port: u16) -> usize {
    lab.sessions(&["--protocol", "udp", "--destination-port", &port.to_string()]).unwrap().len()
}

/// Fails if aggressive ageing never starts, if per-application cutoffs are ignored (both sessions would end
/// together), or if a session with the timeout `never` is aged out.
#[lab_test]
fn j21_j22_sessions_age_out_by_cutoff() {
    let lab = start_lab("cutoffs", |spec| {
        spec.capacity = 1_000;
        spec.policy = Some(format!("{DEFAULT_POLICY}\n{AGING_TOML}"));
    });
    let open_flows = |port: u16, source_ports: std::ops::Range<u16>| {
        let server = lab.server_v4(port);
        let _echo = UdpEcho::start(&lab.server(), server).unwrap();
        let answered = probe_udp_flows(
            &lab.client(),
            server,
            source_ports.clone(),
            MAX_ATTEMPTS,
            Duration::from_secs(2),
        )
        .unwrap();
        assert_eq!(answered, source_ports.collect::<BTreeSet<u16>>());
    };
    // The filter matches no session, but ageing events are reported regardless of the filter.
    let mut watch = WatchProcess::start(&lab, &["--protocol", "sctp"]);
    open_flows(7003, 20_000..20_020);
    wait_until("ageing is aggressive", || {
        let ageing = lab.status().unwrap()["ageing"].take();
        ageing["aggressive"] == true && ageing["cause"].is_string()
    });
    let start_event = watch.next_event();
    assert_eq!(
        (&start_event["event"], &start_event["aggressive"]),
        (&"ageing".into(), &true.into()),
        "{start_event}"
    );
    // The NTP session ends after 10 s of its 100 s, and the other after 5 s of its 60 s, so the newer session
    // ends first.
    open_flows(123, 30_000..30_001);
    open_flows(7004, 30_000..30_001);
    wait_until("the session by early_ageout goes", || udp_session_count(&lab, 7004) == 0);
    assert_eq!(udp_session_count(&lab, 123), 1, "it has a cutoff of its own");
    wait_until("the session by its own cutoff goes", || udp_session_count(&lab, 123) == 0);
    assert_eq!(udp_session_count(&lab, 7003), 20);
    // The sweep counts the sessions when it collects them, which can take a second.
    wait_until("both are counted", || {
        let metrics = lab.metrics().unwrap();
        let reaped = |cause| metrics.sum("tidegate_sessions_reaped_total", &[("cause", cause)]);
        reaped("early_ageout") == Some(1.0) && reaped("early") == Some(1.0)
    });
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    let stop_event = watch.next_event();
    assert_eq!(
        (&stop_event["event"], &stop_event["aggressive"]),
        (&"ageing".into(), &false.into()),
        "{stop_event}"
    );
    assert_eq!(
        (&stop_event["reaped"]["early_ageout"], &stop_event["reaped"]["early"]),
        (&1.into(), &1.into())
    );
    assert_eq!(watch.interrupt(), Some(0));
    let log = lab.member(1).log().unwrap();
    for message in ["aggressive ageing started", "aggressive ageing stopped"] {
        assert_eq!(log.matches(message).count(), 1, "{message}");
    }
}
