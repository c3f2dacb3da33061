//! Derives the secret that all gateways of a cluster share, and reads secret files. After a takeover, the new
//! active node uses the secret to terminate its predecessor's connections (B8).

use rustls::pki_types::PrivateKeyDer;
use sha2::{Digest, Sha256};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tidegate_dataplane::group::GroupId;
use tidegate_sync::cluster::{ClusterId, ClusterState};
use tidegate_sync::format::Format;

/// From this cluster format on, the gateways' shared secret includes the cluster ID. Older formats derive it
/// from the certificate's private key and the redundancy group only.
const FIRST_FORMAT_WITH_CLUSTER_SECRET: Format = Format(2);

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

/// Returns the cluster ID to include in the secret, or `None` while the cluster format is too old for that.
pub(super) fn cluster_id_for_secret(state: &ClusterState) -> Option<ClusterId> {
    (state.format >= FIRST_FORMAT_WITH_CLUSTER_SECRET).then_some(state.cluster)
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
    use tidegate_sync::cluster::{BootstrapParams, StoreId};

    #[test]
    fn secret_includes_cluster_id_from_format_2() {
        // Fails if the cluster ID is included too early. The nodes would then have different secrets, and
        // each other's tunnels could end only by timeout.
        let mut state = ClusterState::bootstrap(BootstrapParams {
            cluster: ClusterId([7; 16]),
            cluster_name: "edge".to_owned(),
            first_node_name: "a".to_owned(),
            addresses: Vec::new(),
            store: StoreId([0; 16]),
            key_sha256: [0; 32],
            certificate_not_after_unix_s: 0,
            created_by: String::new(),
            at_unix_ms: 0,
            policy: None,
        });
        let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(vec![1, 2, 3]));
        let mut secret_in_format = |format| {
            state.format = format;
            derive_shared_gateway_secret(&key, GroupId(4), cluster_id_for_secret(&state))
        };
        let digest = |parts: &[&[u8]]| -> [u8; 32] { Sha256::digest(parts.concat()).into() };
        let prefix = b"tidegate tunnel gateway\x04";
        // The secrets that releases 0.2.0 and 0.3.0 derive.
        for older in [Format::FIRST, Format(1)] {
            assert_eq!(secret_in_format(older), digest(&[prefix, &[1, 2, 3]]));
        }
        for newer in [Format(2), Format(5), Format::NEWEST] {
            assert_eq!(secret_in_format(newer), digest(&[prefix, &[7; 16], &[1, 2, 3]]));
        }
    }
}
