//! Secrets of the policy on their way into the cluster's log, which witnesses keep too, and out of it.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_policy::hidden::{seal, unseal};
use tidegate_sync::cluster::Command;
use tidegate_sync_net::cluster::{Cluster, Sealer};

/// A policy's text as the log may hold it.
pub(crate) fn sealed_by(sealer: &Sealer, text: &Arc<str>) -> Arc<str> {
    as_shared(seal(text, |hash| sealer.seal(hash)), text)
}

/// The same for a running cluster: members of older releases would not know what to do with it.
pub(crate) fn sealed(cluster: &Cluster, text: Arc<str>) -> Arc<str> {
    let since = Command::ChangeCa { ca_sha256: [0; 32], holders: BTreeSet::new() }.format();
    let sealer = cluster.sealer().filter(|_| cluster.state().borrow().format >= since);
    sealer.map_or_else(|| text.clone(), |sealer| sealed_by(&sealer, &text))
}

/// An agreed text as this node enforces it. A witness opens nothing.
pub(crate) fn opened(cluster: &Cluster, text: &Arc<str>) -> Arc<str> {
    let Some(sealer) = cluster.sealer() else { return text.clone() };
    as_shared(
        unseal(text, |sealed| {
            let hash = sealer.open(sealed);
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

fn as_shared(changed: Cow<'_, str>, text: &Arc<str>) -> Arc<str> {
    match changed {
        Cow::Borrowed(_) => text.clone(),
        Cow::Owned(changed) => changed.into(),
    }
}
