//! What a node has done lately, as members tell each other for the curves of the status page.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How far back.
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
    /// Seconds of the whole.
    pub const fn length_s(self) -> u64 {
        match self {
            LoadSpan::Hour => 3_600,
            LoadSpan::Day => 86_400,
        }
    }

    /// Seconds of one step.
    pub const fn step_s(self) -> u64 {
        match self {
            LoadSpan::Hour => 10,
            LoadSpan::Day => 300,
        }
    }
}

/// What is asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LoadQuery {
    /// How far back.
    #[serde(default)]
    pub span: LoadSpan,
}

/// What a node counted in one step. There is none for a time in which its daemon did not run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadStep {
    /// Its beginning, a multiple of its length.
    pub unix_s: u64,
    /// For how long the node counted.
    pub ms: u64,
    /// IP bytes forwarded.
    pub bytes: u64,
    /// Packets forwarded.
    pub packets: u64,
    /// Sessions made.
    pub created: u64,
    /// Most sessions that it owned at a look.
    pub sessions: u64,
    /// CPU time of the daemon.
    pub daemon_ms: u64,
    /// Time in which an average CPU of the machine was busy.
    pub machine_ms: u64,
    /// Packets dropped, by reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub drops: BTreeMap<String, u64>,
}
