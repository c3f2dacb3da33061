//! What members tell each other about the time, while the policy has scheduled rules.

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WallClockQuery {
    /// The policy revision that the asking node enforces.
    pub revision: u32,
    /// The time from which the schedules' next edges are wanted.
    pub at_unix_s: i64,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WallClockReport {
    pub wall_unix_ms: u64,
    /// The time that the member has agreed on with others.
    pub agreed_unix_ms: Option<u64>,
    /// True if the member goes by its wall clock, because it has found no other.
    pub is_trusted_alone: bool,
    /// One entry for each schedule, or none if the member does not enforce the revision.
    pub next_edges: Vec<Option<i64>>,
}
