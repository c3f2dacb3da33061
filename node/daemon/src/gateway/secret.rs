//! Derives the secret that all gateways of a cluster share, and reads secret files. After a takeover, the new
//! active node uses the secret to terminate its predecessor's connections (B8).

use rustls::pki_types::PrivateKeyDer;
use sha2::{Digest, Sha256};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tidegate_dataplane::group::GroupId;
use tidegate_sync::cluster::ClusterId;

/// Maximum size of a key file.
pub(super) const KEY_FILE_BYTES_MAX: u64 = 1 << 20;

/// Reads a secret file. Fails if its mode gives the group or other users any access, or if it is larger than
/// `bytes_max`.
pub(super) fn read_private_file(file: &Path, bytes_max: u64) -> Result<Vec<u8>, String> {
    let metadata = std::fs::metadata(file).map_err(|e| e.to_string())?;
    let mode = metadata.permissions().mode();
    if mode & 0o077 != 0 {
        return Err(format!(
            "other users have access to the file (mode {:o}); restrict access with `chmod 600`",
            mode & 0o777
        ));
    }
    if metadata.len() > bytes_max {
        return Err(format!("the file is larger than {bytes_max} bytes"));
    }
    std::fs::read(file).map_err(|e| e.to_string())
}

/// Derives a per-group secret that is identical on all nodes with the certificate's private key.
pub(super) fn derive_shared_gateway_secret(
    key: &PrivateKeyDer<'_>,
    group: GroupId,
    cluster: Option<ClusterId>,
) -> [u8; 32] {
    let mut hasher = Sha256::new_with_prefix(b"tidegate tunnel gateway");
    hasher.update([group.0]);
    if let Some(cluster) = cluster {
        hasher.update(cluster.0);
    }
    hasher.update(key.secret_der());
    hasher.finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::pki_types::PrivatePkcs8KeyDer;

    /// Fails if the derivation changes. Nodes of two releases would then have different secrets, and each other's tunnels
    /// could end only by timeout.
    #[test]
    fn secret_covers_group_cluster_and_key() {
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(vec![1, 2, 3]));
        let expected = Sha256::digest([&b"tidegate tunnel gateway\x04"[..], &[7; 16], &[1, 2, 3]].concat());
        assert_eq!(
            derive_shared_gateway_secret(&key, GroupId(4), Some(ClusterId([7; 16])))[..],
            expected[..]
        );
    }
}
