//! Encrypts and decrypts the secrets in a policy. Witnesses also store the Raft log and must not be able to
//! read them.

use std::borrow::Cow;
use std::sync::Arc;
use tidegate_policy::secrets::{encrypt_secrets, unseal};
use tidegate_sync_net::cluster::{LocalClusterMember, SecretSealer};

/// Returns the policy text with its secrets encrypted for the Raft log.
pub(crate) fn encrypt_policy_secrets_with_key(sealer: &SecretSealer, text: &Arc<str>) -> Arc<str> {
    reuse_text_if_unchanged(encrypt_secrets(text, |hash| sealer.seal(hash)), text)
}

/// Encrypts the policy's secrets for a running cluster. Returns the text unchanged if there is no key.
pub(crate) fn encrypt_policy_secrets(cluster: &LocalClusterMember, text: Arc<str>) -> Arc<str> {
    cluster
        .secret_sealer()
        .map_or_else(|| text.clone(), |sealer| encrypt_policy_secrets_with_key(&sealer, &text))
}

/// Returns a committed policy text with its secrets decrypted. Returns the text unchanged if this member has
/// no usable key, as on a witness. A secret that cannot be decrypted stays encrypted, and an error is logged.
pub(crate) fn decrypt_policy_secrets(cluster: &LocalClusterMember, text: &Arc<str>) -> Arc<str> {
    let Some(sealer) = cluster.secret_sealer() else { return text.clone() };
    reuse_text_if_unchanged(
        unseal(text, |ciphertext| {
            let hash = sealer.unseal(ciphertext);
            if hash.is_none() {
                tracing::error!(
                    "cannot decrypt a password hash or preshared key in the cluster's policy; \
                     authentication with that credential will fail on this node"
                );
            }
            hash
        }),
        text,
    )
}

fn reuse_text_if_unchanged(changed: Cow<'_, str>, text: &Arc<str>) -> Arc<str> {
    match changed {
        Cow::Borrowed(_) => text.clone(),
        Cow::Owned(changed) => changed.into(),
    }
}
