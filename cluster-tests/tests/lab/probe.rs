//! Checks what `tidegate probe` reports about a node failure and an unplugged cable. The failover test in
//! `ha_pair` uses these helpers.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use tidegate_lab::lab::{METRICS_LISTEN, http_get};
use tidegate_lab::sys::{Netns, find_binary};

use crate::common::{TestLab, sleep, wait_for};

/// More replies than one flow can have in flight.
const PROGRESS_REPLIES: u64 = 10;
/// Time for which the cable is unplugged.
const UNPLUG_DURATION: Duration = Duration::from_secs(1);

/// A `tidegate probe` process in a host's namespace. Dropping it kills the process.
struct ProbeProcess(Child);

impl ProbeProcess {
    fn start(host: &Netns, arguments: &[&str]) -> ProbeProcess {
        let binary = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
        let mut command = host.command(binary);
        command.arg("probe").args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
        ProbeProcess(command.spawn().unwrap())
    }

    /// Waits for the first output line, which the server prints once it is listening. Earlier connections
    /// would be reset.
    fn wait_until_listening(mut self) -> ProbeProcess {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        assert!(!line.is_empty(), "the probe has ended");
        self
    }
}

impl Drop for ProbeProcess {
    fn drop(&mut self) {
        // Ignore errors. If the probe exited early, the test has already noticed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A probe client and server on the lab's hosts. The lab's policy must deny port 9.
pub(crate) struct LabProbe<'a> {
    lab: &'a TestLab,
    _client: ProbeProcess,
    _server: ProbeProcess,
}

impl LabProbe<'_> {
    pub(crate) fn start(lab: &TestLab) -> LabProbe<'_> {
        let server = lab.server_v4(7600).ip().to_string();
        // The probe abandons a short connection that a failover interrupts, and its own kernel then resets it.
        let arguments = ["client", &server, "--connect-rate=0", "--denied", "9", "--report", METRICS_LISTEN];
        let probe = LabProbe {
            lab,
            _server: ProbeProcess::start(&lab.server(), &["server", "--denied", "9"]).wait_until_listening(),
            _client: ProbeProcess::start(&lab.client(), &arguments),
        };
        probe.wait_for_progress("at the start");
        probe
    }

    /// Fetches the client's report, with gaps measured from `since_ms`.
    fn report(&self, since_ms: u64) -> Option<Value> {
        let (status, body) = http_get(&self.lab.client(), &format!("/v1/probe?since_ms={since_ms}")).ok()?;
        assert_eq!(status, 200, "{body}");
        serde_json::from_str(&body).ok()
    }

    /// Waits until every flow has received more replies than can be in flight now, and returns the report.
    fn wait_for_progress(&self, context: &str) -> Value {
        let received = |flow: &Value| flow["received"].as_u64().unwrap_or(0);
        let before: Vec<_> = wait_for(&format!("{context}: the flows"), || {
            let report = self.report(0)?;
            (flows(&report).len() == 20).then(|| flows(&report).iter().map(received).collect())
        });
        wait_for(&format!("{context}: each flow goes on"), || {
            let report = self.report(0)?;
            let mut pairs = flows(&report).iter().zip(&before);
            pairs.all(|(flow, before)| received(flow) >= before + PROGRESS_REPLIES).then_some(report)
        })
    }

    /// Asserts that the probe saw no reset and no corruption. Call this after killing the forwarding node.
    pub(crate) fn assert_no_reset_or_corruption(&self) {
        let after = self.wait_for_progress("a node is dead");
        assert_eq!(
            [sum_over_flows(&after, "resets"), sum_over_flows(&after, "corrupted_bytes")],
            [0, 0],
            "{after}"
        );
        println!("the probe's longest gaps: {}", after["gaps_ms"]);
    }

    /// Unplugs the client's cable briefly, and asserts that the probe reports loss and a gap, but no reset.
    /// Also asserts that no denied packet got through.
    pub(crate) fn check_unplugged_cable_is_reported(&self) {
        let before = self.wait_for_progress("before the cable is out");
        let (lost, since_ms) = (sum_over_flows(&before, "lost"), before["at_ms"].as_u64().unwrap());
        let switch = self.lab.segment("outside").unwrap();
        switch.ip("link set client down").unwrap();
        sleep(UNPLUG_DURATION);
        switch.ip("link set client up").unwrap();
        self.wait_for_progress("the cable is in again");
        let after = wait_for("the loss is seen", || {
            self.report(since_ms).filter(|report| sum_over_flows(report, "lost") > lost)
        });
        assert_eq!(sum_over_flows(&after, "resets"), 0, "{after}");
        for flow in flows(&after) {
            assert!(flow["gap_max_ms"].as_f64() >= Some(UNPLUG_DURATION.as_secs_f64() * 1_000.0), "{flow}");
        }
        let denied_sent = after["denied_sent"].as_u64();
        assert!(
            denied_sent > Some(0) && after["denied_seen"] == 0 && after["denied_unwatched"] == json!([]),
            "{after}"
        );
    }
}

fn flows(report: &Value) -> &[Value] {
    report["flows"].as_array().map_or(&[], Vec::as_slice)
}

fn sum_over_flows(report: &Value, field: &str) -> u64 {
    flows(report).iter().filter_map(|flow| flow[field].as_u64()).sum()
}
