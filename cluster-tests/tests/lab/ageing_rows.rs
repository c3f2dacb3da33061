//! Tests the order in which aggressive ageing ends sessions (J20 to J22), with real flows through one node.

use std::collections::BTreeSet;
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{UdpEcho, udp_flows};

use crate::common::{TRIES, TestLab, lab, until};
use crate::session_rows::WatchProcess;

/// The watermarks are 1% of 1,000 slots, which the flows that never expire exceed on their own.
const AGING: &str = r#"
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
fn live(lab: &TestLab, port: u16) -> usize {
    lab.sessions(&["--protocol", "udp", "--destination-port", &port.to_string()]).unwrap().len()
}

/// Fails if aggressive ageing never starts, if per-application cutoffs are ignored (both sessions would end
/// together), or if a session with the timeout `never` is aged out.
#[lab_test]
fn j21_j22_sessions_go_by_their_cutoffs_and_never_stays() {
    let lab = lab("cutoffs", |spec| {
        spec.capacity = 1_000;
        spec.policy = Some(format!("{DEFAULT_POLICY}\n{AGING}"));
    });
    let flows = |port: u16, sources: std::ops::Range<u16>| {
        let server = lab.server_v4(port);
        let _echo = UdpEcho::start(&lab.server(), server).unwrap();
        let answered =
            udp_flows(&lab.client(), server, sources.clone(), TRIES, Duration::from_secs(2)).unwrap();
        assert_eq!(answered, sources.collect::<BTreeSet<u16>>());
    };
    // The filter matches no session, but ageing events are reported regardless of the filter.
    let mut watching = WatchProcess::start(&lab, &["--protocol", "sctp"]);
    flows(7003, 20_000..20_020);
    until("ageing is aggressive", || {
        let ageing = lab.json(&["status"]).unwrap()["ageing"].take();
        ageing["aggressive"] == true && ageing["cause"].is_string()
    });
    let begun = watching.next();
    assert_eq!((&begun["event"], &begun["aggressive"]), (&"ageing".into(), &true.into()), "{begun}");
    // The NTP session ends after 10 s of its 100 s, and the other after 5 s of its 60 s, so the newer session
    // ends first.
    flows(123, 30_000..30_001);
    flows(7004, 30_000..30_001);
    until("the session by early_ageout goes", || live(&lab, 7004) == 0);
    assert_eq!(live(&lab, 123), 1, "it has a cutoff of its own");
    until("the session by its own cutoff goes", || live(&lab, 123) == 0);
    assert_eq!(live(&lab, 7003), 20);
    // The sweep counts the sessions when it collects them, which can take a second.
    until("both are counted", || {
        let metrics = lab.metrics().unwrap();
        let reaped = |cause| metrics.sum("tidegate_sessions_reaped_total", &[("cause", cause)]);
        reaped("early_ageout") == Some(1.0) && reaped("early") == Some(1.0)
    });
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    let ended = watching.next();
    assert_eq!((&ended["event"], &ended["aggressive"]), (&"ageing".into(), &false.into()), "{ended}");
    assert_eq!((&ended["reaped"]["early_ageout"], &ended["reaped"]["early"]), (&1.into(), &1.into()));
    assert_eq!(watching.interrupt(), Some(0));
    let log = lab.at(1).log().unwrap();
    for turn in ["aggressive ageing started", "aggressive ageing stopped"] {
        assert_eq!(log.matches(turn).count(), 1, "{turn}");
    }
}
