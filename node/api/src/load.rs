//! A node's recent load history, which members exchange for the graphs on the status page.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The period that a load history covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoadSpan {
    /// In steps of ten seconds.
    #[default]
    Hour,
    /// In steps of five minutes.
    Day,
}

impl LoadSpan {
    /// Returns the length of the period in seconds.
    pub const fn length_s(self) -> u64 {
        match self {
            LoadSpan::Hour => 3_600,
            LoadSpan::Day => 86_400,
        }
    }

    /// Returns the length of one step in seconds.
    pub const fn step_s(self) -> u64 {
        match self {
            LoadSpan::Hour => 10,
            LoadSpan::Day => 300,
        }
    }
}

/// Request for a node's load history.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LoadQuery {
    #[serde(default)]
    pub span: LoadSpan,
}

/// A node's counters for one time step. No step exists for a period in which the daemon was not running.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadStep {
    /// Start time of the step, a multiple of the step length.
    #[serde(rename = "unix_s")]
    pub start_unix_s: u64,
    /// The number of milliseconds within the step that the counters cover.
    #[serde(rename = "ms")]
    pub covered_ms: u64,
    /// IP bytes forwarded.
    pub bytes: u64,
    /// Packets forwarded.
    pub packets: u64,
    /// Sessions created.
    #[serde(rename = "created")]
    pub sessions_created: u64,
    /// Highest sampled number of sessions that the node owned.
    #[serde(rename = "sessions")]
    pub peak_sessions: u64,
    /// CPU time of the daemon.
    #[serde(rename = "daemon_ms")]
    pub daemon_cpu_ms: u64,
    /// Busy time averaged over all CPUs of the machine.
    #[serde(rename = "machine_ms")]
    pub machine_cpu_ms: u64,
    /// Packets dropped, by reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drops: BTreeMap<String, u64>,
}
