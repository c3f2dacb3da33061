//! A node's identity on disk: its IDs, certificate and keys, and the location of its Raft store.
//!
//! All files are in one directory that only its owner can access. Each file is replaced atomically, and data
//! that must change together shares a file (`node.pem` holds both the certificate and the key).
//! `identity.json` is written last and marks the node as a member. Without that file, the directory cannot be
//! opened as a member.

mod ca;
mod directory;
mod incarnation;
#[cfg(test)]
mod tests;

use crate::pki::PkiError;
use crate::{files, store};
pub use directory::{IdentityDirectory, PendingJoin, reissue_node_certificate};
pub use incarnation::IncarnationNumber;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::PathBuf;
use tidegate_sync::cluster::{ClusterId, NodeId, Role, StoreId};

/// The persistent identity of a cluster member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberIdentity {
    pub cluster_id: ClusterId,
    pub cluster_name: String,
    pub node_id: NodeId,
    pub node_name: String,
    pub role: Role,
    /// The addresses at which peers reach this node.
    pub addresses: Vec<SocketAddr>,
    /// The cluster's recovery generation, as last known to this node.
    pub recovery_generation: u32,
    /// The ID of the node's Raft store, used to detect a replaced store.
    pub store_id: StoreId,
}

/// An error from reading or writing the identity directory.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error(transparent)]
    File(#[from] files::FileError),
    /// A key or certificate is unusable.
    #[error("{}: {error}", .path.display())]
    Pki { path: PathBuf, error: PkiError },
    /// A required file is missing.
    #[error(
        "{} is missing: restore the file, or remove this node from the cluster and join it again",
        .0.display()
    )]
    Missing(PathBuf),
    /// The contents of a file are invalid.
    #[error("{}: {reason}", .path.display())]
    Unreadable { path: PathBuf, reason: String },
    /// The directory contains files from different nodes or clusters.
    #[error(
        "{} belongs to {found}, but identity.json belongs to {expected}: restore a matching set of files",
        .path.display()
    )]
    Mismatched {
        path: PathBuf,
        /// The node and cluster that the file belongs to.
        found: String,
        /// The node and cluster named in `identity.json`.
        expected: String,
    },
    /// The Raft store cannot be locked, for example because another process has it open.
    #[error(transparent)]
    Store(#[from] store::StoreOpenError),
}

/// The contents of `identity.json`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    #[serde(rename = "format")]
    file_format_version: u32,
    #[serde(rename = "cluster")]
    cluster_id: String,
    cluster_name: String,
    node: u64,
    node_name: String,
    role: String,
    addresses: Vec<SocketAddr>,
    #[serde(rename = "generation")]
    cluster_generation: u32,
    #[serde(rename = "store")]
    store_id: String,
}

const FILE_FORMAT_VERSION: u32 = 1;

/// Files that exist only in a member's directory. If any of them remains, the node was a member, and must not
/// start as a standalone node with its local policy file.
pub(crate) const MEMBER_ONLY_FILES: [&str; 3] =
    [IDENTITY_FILE, INCARNATION_FILE, NO_NAT_BETWEEN_MEMBERS_FILE];
const IDENTITY_FILE: &str = "identity.json";
const INCARNATION_FILE: &str = "boot";
/// Marker file that records that there is no NAT between this member and its peers. See `cluster::addresses`.
pub(crate) const NO_NAT_BETWEEN_MEMBERS_FILE: &str = "addresses-own";

impl From<&MemberIdentity> for IdentityFile {
    fn from(identity: &MemberIdentity) -> Self {
        IdentityFile {
            file_format_version: FILE_FORMAT_VERSION,
            cluster_id: identity.cluster_id.to_string(),
            cluster_name: identity.cluster_name.clone(),
            node: identity.node_id.0,
            node_name: identity.node_name.clone(),
            role: identity.role.into_str().to_owned(),
            addresses: identity.addresses.clone(),
            cluster_generation: identity.recovery_generation,
            store_id: identity.store_id.to_string(),
        }
    }
}

impl IdentityFile {
    fn into_identity(self) -> Result<MemberIdentity, String> {
        if self.file_format_version != FILE_FORMAT_VERSION {
            return Err(format!(
                "the file has format version {}, but this release only reads version {FILE_FORMAT_VERSION}. Run the \
                 Tidegate release that wrote the file",
                self.file_format_version
            ));
        }
        let role = [Role::Node, Role::Witness].into_iter().find(|role| role.into_str() == self.role);
        Ok(MemberIdentity {
            cluster_id: ClusterId::parse(&self.cluster_id).ok_or("`cluster` is not a valid cluster ID")?,
            cluster_name: self.cluster_name,
            node_id: NodeId(self.node),
            node_name: self.node_name,
            role: role.ok_or("`role` is neither node nor witness")?,
            addresses: self.addresses,
            recovery_generation: self.cluster_generation,
            store_id: StoreId::parse(&self.store_id).ok_or("`store` is not a valid store ID")?,
        })
    }
}
