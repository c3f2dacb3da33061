//! Neighbour table entries that nodes share with each other.

use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A neighbour table entry sent to a peer. Nodes that share a redundancy group use the same `[[port]]` names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SharedNeighbour {
    /// Name of the `[[port]]` through which the neighbour is reached.
    #[serde(rename = "port")]
    pub interface: String,
    pub address: IpAddr,
    pub mac: [u8; 6],
    /// True if the neighbour has responded recently, so the entry is not stale.
    pub is_fresh: bool,
}
