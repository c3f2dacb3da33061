//! The state of the policy's uplinks on one node.

use crate::UplinkState;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// One address family of an `[[uplink]]`, as this node sees it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UplinkStatus {
    pub name: String,
    /// `IPv4` or `IPv6`.
    pub family: String,
    /// The name of the `[[port]]`.
    pub port: String,
    pub gateway: IpAddr,
    pub state: UplinkState,
    /// Why the uplink is not up, or ranks below a healthy one.
    pub reason: Option<String>,
    /// True if the uplink carries new flows.
    pub in_use: bool,
    /// Present if the uplink has a `table`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub table: Option<UplinkTable>,
    /// The median round-trip time of the last 60 rounds of probes.
    pub latency_ms: Option<f64>,
    /// The loss of the most reliable target in those rounds.
    pub loss_percent: Option<u8>,
}

/// The routing table of an uplink.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UplinkTable {
    pub id: u32,
    /// False while the uplink's route is withdrawn, so that the table's hosts fall back.
    pub has_route: bool,
}

impl UplinkStatus {
    /// Describes the state, use, latency and loss.
    pub fn summary(&self) -> String {
        let parts = [
            Some(self.reason.as_ref().map_or(self.state.to_string(), |it| format!("{} ({it})", self.state))),
            self.in_use.then(|| "in use".to_owned()),
            self.table
                .map(|it| format!("{} table {}", if it.has_route { "in" } else { "withdrawn from" }, it.id)),
            self.latency_ms.map(|ms| format!("{ms:.1} ms")),
            self.loss_percent.map(|percent| format!("{percent} % loss")),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}
