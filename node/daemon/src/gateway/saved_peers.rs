//! Keeps the WireGuard peers' endpoints across a clean restart of the only running node, so that it can start the
//! handshakes, as after a failover. The file has the records of replication, which contain no session keys.

use super::Gateway;
use std::error::Error;
use std::path::{Path, PathBuf};
use tidegate_gateway::wireguard::PeerUpdate;
use tidegate_util::files::{create_directory_durably, remove_durably, write_without_sync};

const FILE_NAME: &str = "wireguard-peers.json";
const FILE_BYTES_MAX: u64 = 64 << 20;

pub(crate) fn save(gateway: &Gateway, directory: &Path) {
    let (mut updates, mut saved_seq): (Vec<PeerUpdate>, u64) = (Vec::new(), 0);
    gateway.tunnels.wireguard().with_device(|device, now| {
        while let (update, seq) = device.peer_update_after_seq(saved_seq, now)
            && seq > saved_seq
        {
            updates.push(update);
            saved_seq = seq;
        }
    });
    let write = || -> std::io::Result<()> {
        create_directory_durably(directory, 0o700)?;
        write_without_sync(&directory.join(FILE_NAME), &serde_json::to_vec(&updates)?, Some(0o600))
    };
    if !updates.is_empty()
        && let Err(error) = write()
    {
        tracing::warn!("cannot save the WireGuard peers' endpoints in {}: {error}", directory.display());
    }
}

/// Reads and removes the file, and passes its records to the device once that has its peers.
pub(super) async fn restore(gateway: &Gateway, directory: &Path) {
    let path: PathBuf = directory.join(FILE_NAME);
    let Ok(metadata) = path.symlink_metadata() else { return };
    let take = || -> Result<Vec<PeerUpdate>, Box<dyn Error>> {
        let bytes = (metadata.is_file() && metadata.len() <= FILE_BYTES_MAX).then(|| std::fs::read(&path));
        remove_durably(&path)?;
        Ok(serde_json::from_slice(&bytes.ok_or("it is too large, or not a file")??)?)
    };
    let updates: Vec<PeerUpdate> = take()
        .inspect_err(|error| tracing::warn!("ignoring {}: {error}", path.display()))
        .unwrap_or_default();
    drop(gateway.wireguard_settings.subscribe().wait_for(Option::is_some).await);
    for update in updates {
        gateway.tunnels.wireguard().with_device_mut(|device, now| device.merge_update(update, now));
    }
}
