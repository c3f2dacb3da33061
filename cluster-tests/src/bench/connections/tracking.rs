//! Reads a firewall's own account of a trial's connections, to check that it tracked each one to its close.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::Deserialize;

use super::conntrack_dump::TcpEntries;
use crate::LabError;
use crate::lab::LabMember;
use crate::sys::{HttpConnection, Netns, StopFlag};

/// The number of sessions that unrelated traffic may create during a trial.
const MAX_UNRELATED_SESSIONS: u64 = 16;
/// The timeout for Tidegate's engine to learn the last state changes from the XDP fast path.
const FAST_PATH_MERGE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A firewall's counts of the connections of one trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TrackedConnections {
    pub total: u64,
    /// The connections that the firewall has not seen closing completely.
    pub unclosed: u64,
    /// The connections that the firewall refused or evicted.
    pub failed: u64,
}

impl TrackedConnections {
    /// Counts the entries of nf_conntrack, whose table must have had no TCP entries before the trial.
    pub(in crate::bench) fn in_conntrack(node: &Netns) -> Result<TrackedConnections, LabError> {
        let entries: TcpEntries = node.run(TcpEntries::dump)??;
        Ok(TrackedConnections {
            total: entries.total,
            unclosed: entries.total - entries.time_wait,
            failed: 0,
        })
    }

    /// Parses the output of Open vSwitch's `dpctl/ct-stats-show -m`.
    pub(super) fn parse_ovs_stats(text: &str) -> TrackedConnections {
        let [total, closed]: [u64; 2] = ["TCP:", "[TIME_WAIT]="].map(|label| {
            let rest: &str = text.split_once(label).map_or("", |(_, rest)| rest);
            rest.split_ascii_whitespace().next().and_then(|count| count.parse().ok()).unwrap_or(0)
        });
        TrackedConnections { total, unclosed: total.saturating_sub(closed), failed: 0 }
    }

    /// Describes how these counts differ from those of `opened` closed connections. Returns `None` if they agree.
    pub fn find_mismatch(&self, opened: u64) -> Option<String> {
        let has_all: bool = (opened..=opened + MAX_UNRELATED_SESSIONS).contains(&self.total);
        (!has_all || self.unclosed > 0 || self.failed > 0).then(|| {
            format!(
                "of {opened} connections, {} were tracked, {} did not close, and {} were refused or evicted",
                self.total, self.unclosed, self.failed
            )
        })
    }
}

/// The part of a Tidegate node's session summary that describes its TCP sessions, including replicas.
#[derive(Debug, Deserialize)]
pub struct SessionSummary {
    created: u64,
    failed: u64,
    by_state: BTreeMap<String, u64>,
    #[serde(rename = "ended")]
    ended_by_cause: BTreeMap<String, u64>,
    unanswered_workers: Vec<u16>,
}

impl SessionSummary {
    /// Requests the summary, for which the node scans its table.
    pub fn read(node: &LabMember<'_>) -> Result<SessionSummary, LabError> {
        let mut control: HttpConnection = HttpConnection::connect_unix(&node.plan().control_socket)?;
        let summary: SessionSummary = serde_json::from_value(
            control.get("/v1/sessions/summary?local=true&protocol=tcp")?,
        )
        .map_err(|error| LabError::CheckFailed(format!("cannot parse the session summary: {error}")))?;
        match summary.unanswered_workers.is_empty() {
            true => Ok(summary),
            false => Err(LabError::CheckFailed(format!("a worker of {} does not respond", node.name()))),
        }
    }

    /// Returns the connections since `before`. A session that has aged out counts as closed: closed sessions
    /// expire after 2 s and all others after at least 20 s, which is longer than a trial and its checks.
    pub(in crate::bench) fn since(&self, before: &SessionSummary) -> TrackedConnections {
        let open: u64 = sum_except(&self.by_state, &["closed"]);
        let [ended_before, ended_now]: [u64; 2] =
            [before, self].map(|summary| sum_except(&summary.ended_by_cause, &["aged", "closed"]));
        TrackedConnections {
            total: self.created - before.created,
            unclosed: open + ended_now - ended_before,
            failed: self.failed - before.failed,
        }
    }

    /// Returns the connections that `node` has tracked since this summary. Waits briefly until all have closed.
    pub fn wait_until_closed(
        &self,
        node: &LabMember<'_>,
        stop: &StopFlag,
    ) -> Result<TrackedConnections, LabError> {
        let deadline: Instant = Instant::now() + FAST_PATH_MERGE_TIMEOUT;
        loop {
            stop.sleep(POLL_INTERVAL)?;
            let is_last_attempt: bool = Instant::now() >= deadline;
            let tracked: TrackedConnections = SessionSummary::read(node)?.since(self);
            if tracked.unclosed == 0 || is_last_attempt {
                return Ok(tracked);
            }
        }
    }
}

fn sum_except(counts: &BTreeMap<String, u64>, excluded: &[&str]) -> u64 {
    counts.iter().filter(|(name, _)| !excluded.contains(&name.as_str())).map(|(_, count)| count).sum()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_deviation_is_a_mismatch() {
        let agrees = |total, unclosed, failed| {
            TrackedConnections { total, unclosed, failed }.find_mismatch(100).is_none()
        };
        assert!(agrees(100, 0, 0) && agrees(116, 0, 0));
        assert!(!agrees(99, 0, 0) && !agrees(117, 0, 0) && !agrees(100, 1, 0) && !agrees(100, 0, 1));
    }

    #[test]
    fn open_and_aborted_sessions_are_unclosed() {
        let summary = |created: u64, failed: u64, by_state, ended| {
            let value = json!({
                "created": created, "failed": failed, "by_state": by_state, "ended": ended, "unanswered_workers": []
            });
            serde_json::from_value::<SessionSummary>(value).unwrap()
        };
        let before = summary(10, 1, json!({}), json!({"cleared": 10}));
        let after =
            summary(110, 5, json!({"closed": 60, "time_wait": 2}), json!({"cleared": 11, "aged": 37}));
        assert_eq!(after.since(&before), TrackedConnections { total: 100, unclosed: 3, failed: 4 });
    }

    #[test]
    fn parses_ovs_connection_states() {
        let text = "Connections Stats:\n    Total: 13\n  TCP: 12\n    Conn per TCP states:\n\
                    \t  [ESTABLISHED]=2\n\t  [TIME_WAIT]=10\n  UDP: 1\n";
        let tracked = TrackedConnections::parse_ovs_stats(text);
        assert_eq!(tracked, TrackedConnections { total: 12, unclosed: 2, failed: 0 });
    }
}
