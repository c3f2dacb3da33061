//! API types for readiness reports and `node accept`.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use tidegate_health::issue::*;
pub use tidegate_health::report::*;

/// Request of `node accept`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AcceptRequest {
    /// Names of the differences between nodes to accept, each as `way:ZONE` (the routes to a zone), `table:ID` (a routing table),
    /// `zone:PORT` or `mtu:PORT` (the zone or MTU of a `[[port]]`), or `service:NAME` (a virtual service). If
    /// empty, the differences are only listed.
    #[serde(rename = "names", default)]
    pub difference_names: Vec<String>,
    /// Undo the acceptance, so that the differences count as problems again.
    #[serde(rename = "again", default)]
    pub undo: bool,
}

/// Response of `node accept`: the state after the change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct AcceptReply {
    /// Name of the responding node.
    pub node: String,
    /// Names of the accepted differences.
    #[serde(rename = "accepted")]
    pub accepted_differences: Vec<String>,
    /// Differences that still count as problems.
    #[serde(rename = "open")]
    pub unaccepted: Vec<ReadinessIssue>,
}
