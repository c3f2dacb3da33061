//! The replicated record of a cluster member.

use super::ids::StoreId;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// The role of a cluster member.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Role {
    /// A firewall node, which forwards traffic and can be a Raft voter.
    Node,
    /// A member that only votes. It has no dataplane and no CA key.
    Witness,
}

/// A node or witness that belongs to the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Member {
    /// Unique in the cluster.
    pub name: String,
    pub role: Role,
    /// The addresses at which peers reach the member, in the order in which they are tried.
    pub addresses: Vec<SocketAddr>,
    /// ID of the Raft store with which the member joined.
    pub store: StoreId,
    /// SHA-256 of the public key in the member's newest certificate.
    pub key_sha256: [u8; 32],
    /// Expiry of the newest certificate as Unix time in seconds, or 0 if not reported yet.
    #[serde(rename = "not_after_unix_s")]
    pub certificate_not_after_unix_s: u64,
    /// Join time as Unix time in milliseconds.
    pub joined_unix_ms: u64,
    /// True for a Raft voter, false for a learner.
    pub voter: bool,
}
