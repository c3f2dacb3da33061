//! The contents of a backup file, which `policy backup` writes and `policy restore` reads.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The policy with its secrets, and the state that is kept outside the policy. The type does not implement
/// `Debug`, so that the secrets cannot be logged by accident.
#[derive(Clone, Serialize, Deserialize)]
pub struct PolicyBackup {
    /// Version of the file format. See [`PolicyBackup::VERSION`].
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
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SavedBlock {
    pub prefix: IpNet,
    #[serde(rename = "why")]
    pub reason: String,
}

/// Adds the blocks of a backup, for `policy restore`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreBlocksRequest {
    pub blocks: Vec<SavedBlock>,
    /// Add the blocks even if one would cut off a connection to a firewall node itself.
    #[serde(default, rename = "yes")]
    pub allow_lockout: bool,
}
