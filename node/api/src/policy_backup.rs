//! The contents of a backup file, which `policy backup` writes and `policy restore` reads.

use ipnet::IpNet;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The policy with its secrets, and the state that is kept outside the policy. It must never be logged, so it
/// has no debug representation.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct PolicyBackup {
    /// Version of the file format, which is 1.
    #[serde(rename = "tidegate_backup")]
    pub version: u32,
    /// The revision that was active when the backup was made.
    pub revision: u32,
    /// The policy text, including password hashes and preshared keys.
    pub policy: String,
    /// The prefixes and host names of each address list that the policy declares.
    pub lists: BTreeMap<String, Vec<String>>,
    /// The blocks that do not expire.
    pub blocks: Vec<SavedBlock>,
}

impl PolicyBackup {
    /// The only version that this release writes and reads.
    pub const VERSION: u32 = 1;
}

/// A permanent block in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SavedBlock {
    /// The blocked prefix.
    #[schemars(with = "String")]
    pub prefix: IpNet,
    /// The reason that the operator gave.
    #[serde(rename = "why")]
    pub reason: String,
}

/// Adds the blocks of a backup, for `policy restore`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreBlocksRequest {
    /// The blocks to add, as in `blocks` of the backup file.
    pub blocks: Vec<SavedBlock>,
    /// Add the blocks even if one would cut off a connection to a firewall node itself.
    #[serde(default, rename = "yes")]
    pub allow_lockout: bool,
}
