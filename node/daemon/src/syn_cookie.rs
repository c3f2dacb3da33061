//! Supplies the engines with the secret from which they compute the cookies of SYN challenges.
//!
//! The members of a cluster derive the key from the CA key, so that a node accepts the answer to another
//! node's challenge after a failover. A standalone node uses a random key. The key must never be logged.

use crate::core::NodeCore;
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::engine::SynCookieSecret;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::unix_ms;

/// Interval between checks for a new time slot, cluster membership or CA.
const SECRET_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps the secret of all workers up to date. Never returns.
pub(crate) async fn maintain_secret(core: Arc<NodeCore>) {
    let mut source: SecretSource = SecretSource::new([rand::random(), rand::random()]);
    loop {
        let cluster: Option<LocalClusterMember> = core.membership.cluster();
        let secret: SynCookieSecret = match cluster {
            Some(cluster) => source
                .cluster_secret(unix_ms(), cluster.ca_sha256(), || run_blocking(|| cluster.syn_cookie_key())),
            None => source.local_secret(unix_ms()),
        };
        core.update_delivery.set_syn_cookie_secret(secret);
        tokio::time::sleep(SECRET_CHECK_INTERVAL).await;
    }
}

/// Selects the key, and caches the cluster's key, which is derived from a file.
struct SecretSource {
    local_key: [u64; 2],
    last_read: Option<ClusterKeyRead>,
}

/// The result of an attempt to read the cluster's key.
#[derive(Clone, Copy)]
struct ClusterKeyRead {
    ca_sha256: [u8; 32],
    time_slot: u64,
    /// `None` if the attempt failed.
    key: Option<[u64; 2]>,
}

impl SecretSource {
    fn new(local_key: [u64; 2]) -> SecretSource {
        SecretSource { local_key, last_read: None }
    }

    fn local_secret(&self, now_unix_ms: u64) -> SynCookieSecret {
        SynCookieSecret { key: self.local_key, time_slot: now_unix_ms / 1_000 / SynCookieSecret::TIME_SLOT_S }
    }

    /// Returns the secret for the CA with this fingerprint. Calls `read_key` once for each CA. If that fails,
    /// uses the local key and retries in the next time slot.
    fn cluster_secret(
        &mut self,
        now_unix_ms: u64,
        ca_sha256: [u8; 32],
        read_key: impl FnOnce() -> Result<[u64; 2], String>,
    ) -> SynCookieSecret {
        let SynCookieSecret { key: local_key, time_slot }: SynCookieSecret = self.local_secret(now_unix_ms);
        let is_still_valid = |read: &ClusterKeyRead| {
            read.ca_sha256 == ca_sha256 && (read.key.is_some() || read.time_slot == time_slot)
        };
        let read: ClusterKeyRead = self.last_read.filter(is_still_valid).unwrap_or_else(|| ClusterKeyRead {
            ca_sha256,
            time_slot,
            key: read_key().inspect_err(|error| warn_about_unreadable_key(error)).ok(),
        });
        self.last_read = Some(read);
        SynCookieSecret { key: read.key.unwrap_or(local_key), time_slot }
    }
}

fn warn_about_unreadable_key(error: &str) {
    tracing::warn!(
        "cannot derive the cluster's key for SYN challenges: {error}. This node uses a key of its own, so \
         a client may be challenged a second time during a failover"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_KEY: [u64; 2] = [1, 2];

    fn must_not_read() -> Result<[u64; 2], String> {
        panic!("the key was read again")
    }

    #[test]
    fn time_slot_follows_wall_clock() {
        let source = SecretSource::new(LOCAL_KEY);
        assert_eq!([63_999, 64_000, 640_000].map(|ms| source.local_secret(ms).time_slot), [0, 1, 10]);
    }

    #[test]
    fn key_is_read_once_per_ca() {
        let mut source = SecretSource::new(LOCAL_KEY);
        assert_eq!(source.cluster_secret(0, [1; 32], || Ok([3, 4])).key, [3, 4]);
        let later = source.cluster_secret(640_000, [1; 32], must_not_read);
        assert_eq!((later.key, later.time_slot), ([3, 4], 10));
        assert_eq!(source.cluster_secret(640_000, [2; 32], || Ok([5, 6])).key, [5, 6]);
    }

    #[test]
    fn failed_read_is_retried_in_next_time_slot() {
        // The key of the previous CA must not stay in use, because it may have been stolen.
        let mut source = SecretSource::new(LOCAL_KEY);
        source.cluster_secret(0, [1; 32], || Ok([3, 4]));
        assert_eq!(source.cluster_secret(0, [2; 32], || Err("no such file".to_owned())).key, LOCAL_KEY);
        assert_eq!(source.cluster_secret(63_000, [2; 32], must_not_read).key, LOCAL_KEY);
        assert_eq!(source.cluster_secret(64_000, [2; 32], || Ok([5, 6])).key, [5, 6]);
    }
}
