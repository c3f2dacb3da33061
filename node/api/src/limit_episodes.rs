//! API types for the limits that new flows are currently reaching.

use crate::string_enums::LimitAction;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A period during which new flows keep reaching one limit on one node. It ends 10 s after the last such flow.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct LimitEpisode {
    /// `table_full`, `table_reserved`, `source_share`, `destination_share`, `nat_port_share`,
    /// `nat_ports_exhausted`, `sessions_per_source`, `sessions_per_destination`, `new_per_source` or
    /// `syn_flood`.
    pub kind: String,
    /// What happens to the flows: `refused`, `challenged` or `logged`.
    pub action: LimitAction,
    /// The source address, IPv6 source prefix or destination address that has reached the limit. Null for a
    /// full table, and for the episode that combines all addresses that are not listed individually.
    pub address: Option<String>,
    /// The zone from which the flows come. Null if `address` is null.
    pub zone: Option<String>,
    /// The name of the `[[limit]]`. Null for other limits, and if `address` is null.
    #[serde(rename = "limit")]
    pub limit_name: Option<String>,
    /// The number of sessions, NAT ports, handshakes or used tokens of `burst` that was counted for the
    /// latest flow. Null if `address` is null, and for `nat_ports_exhausted`.
    pub count: Option<u32>,
    /// The count from which the limit applies. Null if `count` is null.
    pub threshold: Option<u32>,
    /// The number of flows that have reached the limit in this episode. This is an estimate if several
    /// addresses reach the same kind of limit.
    pub flows: u64,
    /// The episode's line in `degraded` if flows are refused, and otherwise in `notes`.
    pub message: String,
}
