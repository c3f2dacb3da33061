//! Access to the directory that stores a node's identity.

use super::{IdentityError, IdentityFile, MemberIdentity};
use crate::files::{self, FileError};
use crate::pki::{NodeCertificate, NodeKey, TlsCredentials};
use crate::store::{RaftStore, StoreOpenError};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use tidegate_sync::cluster::{StoreId, TokenId};
use tidegate_util::files::create_directory_durably;

/// The directory that stores a node's identity, keys and Raft store. See [`crate::identity`] for an overview.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdentityDirectory {
    path: PathBuf,
}

impl IdentityDirectory {
    /// Opens the directory, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the directory cannot be read, or if other users have access to it.
    pub fn open(path: &Path) -> Result<Option<Self>, IdentityError> {
        let io_error = |error| FileError::Io { operation: "use the directory", path: path.to_owned(), error };
        let metadata = match std::fs::metadata(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            metadata => metadata.map_err(io_error)?,
        };
        if !metadata.is_dir() {
            return Err(io_error(io::ErrorKind::NotADirectory.into()).into());
        }
        files::check_owner_only_permissions(path, &metadata)?;
        Ok(Some(IdentityDirectory { path: path.to_owned() }))
    }

    /// Opens the directory, creating it with mode 0700 if necessary. Missing parents are created with mode
    /// 0755, and existing parents are not changed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created, or if [`IdentityDirectory::open`] fails.
    pub fn create(path: &Path) -> Result<Self, IdentityError> {
        let io_error =
            |error| FileError::Io { operation: "create the directory", path: path.to_owned(), error };
        create_directory_durably(path, 0o700).map_err(io_error)?;
        Self::open(path)?.ok_or_else(|| io_error(io::ErrorKind::NotFound.into()).into())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the Raft store.
    pub fn raft_store_path(&self) -> PathBuf {
        self.path.join("raft.redb")
    }

    fn identity_path(&self) -> PathBuf {
        self.path.join(super::IDENTITY_FILE)
    }

    fn node_pem_path(&self) -> PathBuf {
        self.path.join("node.pem")
    }

    fn pending_join_path(&self) -> PathBuf {
        self.path.join("join.json")
    }

    /// Reads this node's identity. Returns `None` if there is no identity file.
    pub fn identity(&self) -> Result<Option<MemberIdentity>, IdentityError> {
        let path = self.identity_path();
        let Some(bytes) = files::read(&path, false)? else { return Ok(None) };
        let identity = serde_json::from_slice::<IdentityFile>(&bytes).map_err(|e| e.to_string());
        match identity.and_then(IdentityFile::into_identity) {
            Ok(identity) => Ok(Some(identity)),
            Err(reason) => Err(IdentityError::Unreadable { path, reason }),
        }
    }

    /// Returns the error to report when a member's identity file is missing.
    pub(crate) fn missing_identity_error(&self) -> IdentityError {
        IdentityError::Missing(self.identity_path())
    }

    /// Writes the identity file, which makes this node a member. Call this after all other files are written.
    pub fn write_identity(&self, identity: &MemberIdentity) -> Result<(), IdentityError> {
        let path = self.identity_path();
        let text = serde_json::to_vec_pretty(&IdentityFile::from(identity))
            .map_err(|e| IdentityError::Unreadable { path: path.clone(), reason: e.to_string() })?;
        Ok(files::write_atomic(&path, &[&text[..], b"\n"].concat(), 0o600)?)
    }

    /// Atomically replaces the node's certificate and key. A failed write leaves the old pair in place.
    pub fn write_certificate(
        &self,
        certificate: &NodeCertificate,
        key: &NodeKey,
    ) -> Result<(), IdentityError> {
        let text = certificate.pem() + &key.pem();
        Ok(files::write_atomic(&self.node_pem_path(), text.as_bytes(), 0o600)?)
    }

    /// Loads the node's certificate and key, and the certificates of the trusted CAs.
    ///
    /// # Errors
    /// Fails if a required file is missing or unreadable, if other users have access to a file that holds a
    /// key, or if the files do not belong to the same node and cluster.
    pub fn credentials(&self) -> Result<TlsCredentials, IdentityError> {
        let ca = self.ca_certificate()?;
        let path = self.node_pem_path();
        let text = read_text(&path, true)?;
        let pki_error = |error| IdentityError::Pki { path: path.clone(), error };
        let certificate = NodeCertificate::from_pem(&text).map_err(pki_error)?;
        let key = NodeKey::from_pem(&text).map_err(pki_error)?;
        if let Some(identity) = self.identity()? {
            let (found, expected) =
                ((certificate.cluster(), certificate.node()), (identity.cluster_id, identity.node_id));
            if found != expected {
                let describe = |(cluster, node)| format!("node {node} of cluster {cluster}");
                return Err(IdentityError::Mismatched {
                    path,
                    found: describe(found),
                    expected: describe(expected),
                });
            }
        }
        let additional_cas = self.additional_trusted_cas()?;
        Ok(TlsCredentials { additional_cas, ..TlsCredentials::new(certificate, key, ca).map_err(pki_error)? })
    }

    /// Returns the key and store ID to use in a join request, and saves them. The same token yields the same
    /// values, even after a restart, so that the cluster recognises an admitted node that retries after a
    /// lost response.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file from an earlier attempt cannot be parsed.
    pub fn load_or_create_pending_join(&self, token: TokenId) -> Result<PendingJoin, IdentityError> {
        let path = self.pending_join_path();
        if let Some(bytes) = files::read(&path, true)? {
            let unreadable = |reason: String| IdentityError::Unreadable { path: path.clone(), reason };
            let file: PendingJoinFile =
                serde_json::from_slice(&bytes).map_err(|e| unreadable(e.to_string()))?;
            if file.token == token.to_string() {
                let private_key = NodeKey::from_pem(&file.private_key_pem)
                    .map_err(|error| IdentityError::Pki { path: path.clone(), error })?;
                let store_id = StoreId::parse(&file.store_id)
                    .ok_or_else(|| unreadable("`store` is not a valid store ID".to_owned()))?;
                return Ok(PendingJoin { private_key, store_id });
            }
        }
        let pki_error = |error| IdentityError::Pki { path: path.clone(), error };
        let pending = PendingJoin {
            private_key: NodeKey::generate().map_err(pki_error)?,
            store_id: StoreId(rand::random()),
        };
        let file = PendingJoinFile {
            token: token.to_string(),
            store_id: pending.store_id.to_string(),
            private_key_pem: pending.private_key.pem(),
        };
        let text = serde_json::to_vec_pretty(&file)
            .map_err(|e| IdentityError::Unreadable { path: path.clone(), reason: e.to_string() })?;
        files::write_atomic(&path, &text, 0o600)?;
        Ok(pending)
    }

    /// Removes the state saved by [`IdentityDirectory::load_or_create_pending_join`], once the node has joined.
    pub fn remove_pending_join(&self) -> Result<(), IdentityError> {
        Ok(files::remove(&self.pending_join_path())?)
    }
}

/// The key and store ID of a node that is joining a cluster.
#[derive(Debug)]
pub struct PendingJoin {
    /// The private key for the node's first certificate.
    pub private_key: NodeKey,
    /// The ID of the Raft store that the node will create.
    pub store_id: StoreId,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PendingJoinFile {
    token: String,
    #[serde(rename = "store")]
    store_id: String,
    #[serde(rename = "key")]
    private_key_pem: String,
}

/// Generates a new key for the node and signs a certificate with the local CA key. This works even if every
/// certificate in the cluster has expired. The daemon must be stopped.
///
/// # Errors
/// Fails if the daemon is running, if the identity or the CA key is missing, or on an I/O error.
pub fn reissue_node_certificate(
    directory: &IdentityDirectory,
    now_unix_s: u64,
    validity_s: u64,
) -> Result<NodeCertificate, IdentityError> {
    let Some(identity) = directory.identity()? else {
        return Err(IdentityError::Missing(directory.identity_path()));
    };
    let _store_lock = match RaftStore::lock_file(&directory.raft_store_path()) {
        Err(StoreOpenError::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => None,
        lock => Some(lock?),
    };
    let ca = directory.load_ca()?;
    let issue = || {
        let key = NodeKey::generate()?;
        let csr = crate::pki::Csr::from_der(&key.csr(&identity.node_name)?)?;
        let certificate = ca.issue(&csr, identity.node_id, &identity.node_name, now_unix_s, validity_s)?;
        Ok((certificate, key))
    };
    let issued = issue().map_err(|error| IdentityError::Pki { path: directory.node_pem_path(), error });
    let (certificate, key) = issued?;
    directory.write_certificate(&certificate, &key)?;
    Ok(certificate)
}

pub(super) fn read_text(path: &Path, is_secret: bool) -> Result<String, IdentityError> {
    let bytes = files::read(path, is_secret)?.ok_or_else(|| IdentityError::Missing(path.to_owned()))?;
    String::from_utf8(bytes).map_err(|_| IdentityError::Unreadable {
        path: path.to_owned(),
        reason: "the file is not valid UTF-8 text".to_owned(),
    })
}
