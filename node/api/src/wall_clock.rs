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
    /// True if the agreed time goes back to a comparison of three clocks. Absent before cluster format 13.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_verified: Option<bool>,
    /// One entry for each schedule, or none if the member does not enforce the revision.
    pub next_edges: Vec<Option<i64>>,
}

/// Hands a node's agreed time to a witness.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AgreedTimeRequest {
    /// What the witness's wall clock showed at the time `agreed_unix_ms`.
    pub wall_unix_ms: u64,
    pub agreed_unix_ms: u64,
    pub is_verified: bool,
}
