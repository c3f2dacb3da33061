//! The exchange between `namespace run` and the daemon.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
pub use tidegate_health::service::{NO_ROUTE_FROM_PROVIDER, ServiceState};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceReport {
    /// The name of the namespace.
    pub service: String,
    pub state: ServiceState,
    /// Why the service has failed or is unavailable.
    #[serde(default)]
    pub reason: String,
}

// `namespace run` reads this between an upgrade and the daemon's restart, so the defaults must stay.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ServiceRole {
    /// True if this node is active for the group that monitors the service.
    pub active: bool,
    /// True if the service provides an uplink that answers no probes.
    #[serde(default)]
    pub uplink_is_silent: bool,
    /// True if any uplink of this node is up.
    #[serde(default)]
    pub any_uplink_is_up: bool,
}
