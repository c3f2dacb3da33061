//! Reads this node's WireGuard private key, and reports which keys the node can serve.

use super::Gateway;
use super::secret::{KEY_FILE_BYTES_MAX, read_private_file};
use crate::core::NodeCore;
use std::path::Path;
use tidegate_api::WireGuardKeys;
use tidegate_gateway::wireguard::public_key;
use tidegate_rules::{PolicyFile, PublicKey, SecretKey};
use zeroize::Zeroizing;

/// Reads the private key and checks that it matches the policy's public key.
pub(super) fn read_matching_key(core: &NodeCore, expected: &PublicKey) -> Result<SecretKey, String> {
    let file: &Path = core.config.gateway_secret_files.wireguard_key.as_deref().ok_or(
        "the policy has a [wireguard] section, but this node has no WireGuard private key; set \
         `wireguard_key` under [gateway] in node.toml to the path of the key file",
    )?;
    let key: SecretKey = read_key_file(file).map_err(|reason| {
        format!("cannot use the WireGuard private key file {}: {reason}", file.display())
    })?;
    match public_key(&key) {
        derived_key if derived_key == *expected => Ok(key),
        derived_key => Err(format!(
            "the WireGuard private key in {} does not match the policy. It has the public key {derived_key}, but \
             the policy expects {expected}. Install the matching private key on all nodes",
            file.display()
        )),
    }
}

fn read_key_file(file: &Path) -> Result<SecretKey, String> {
    let text: Zeroizing<Vec<u8>> = Zeroizing::new(read_private_file(file, KEY_FILE_BYTES_MAX)?);
    String::from_utf8_lossy(&text).trim().parse::<SecretKey>().map_err(|reason| reason.to_string())
}

impl Gateway {
    /// Reads the key file, and returns the public keys of that file and of the running device.
    pub(crate) fn wireguard_keys(&self, core: &NodeCore) -> WireGuardKeys {
        let file: Option<&Path> = core.config.gateway_secret_files.wireguard_key.as_deref();
        WireGuardKeys {
            in_file: file.and_then(|file| read_key_file(file).ok()).map(|key| public_key(&key)),
            in_use: self.wireguard_settings.borrow().as_ref().map(|settings| settings.public_key),
        }
    }

    /// Returns true if `next` would replace the working key of `active` with a key that this node does not
    /// have. This is the whole check for a standalone node.
    pub(crate) fn would_lose_wireguard_key(
        &self,
        core: &NodeCore,
        active: Option<&PolicyFile>,
        next: &PolicyFile,
    ) -> bool {
        let (Some(old), Some(new)) = (active.and_then(|it| it.wireguard.as_ref()), &next.wireguard) else {
            return false;
        };
        let keys: WireGuardKeys = self.wireguard_keys(core);
        keys.in_use == Some(old.public_key) && !keys.contains(new.public_key)
    }
}
