//! The addresses that this member advertises to its peers. If the member starts with new addresses in
//! `cluster.listen`, it announces them to the cluster.
//!
//! This does not apply behind NAT, where peers cannot use the listen addresses. The member knows that there
//! is no NAT once all its advertised addresses have been local to this machine.

use super::propose;
use crate::files;
use crate::identity::{IdentityDirectory, MemberIdentity, NO_NAT_BETWEEN_MEMBERS_FILE};
use crate::member::shared::SharedMemberState;
use crate::quic::endpoint;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Outcome};
use tokio::time::sleep;

/// Timeout for committing the new addresses.
const ADDRESS_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before proposing the new addresses again after a refusal or an error.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Decides at startup which addresses to advertise, and saves them in the identity if they changed.
pub(super) fn update_advertised_addresses(
    directory: &IdentityDirectory,
    identity: &mut MemberIdentity,
    listen: &[SocketAddr],
) {
    let is_without_nat = detect_absence_of_nat(directory, identity, listen);
    let any_local = identity.addresses.iter().any(endpoint::is_local_address);
    if let Some(new) = new_advertised_addresses(&identity.addresses, listen, is_without_nat, any_local) {
        tracing::info!(
            "this member now advertises the cluster addresses {new:?} instead of {:?}",
            identity.addresses
        );
        identity.addresses = new;
        if let Err(error) = directory.write_identity(identity) {
            tracing::warn!(
                "cannot save this member's new cluster addresses (the daemon will retry at its next start): \
                 {error}"
            );
        }
    }
}

/// Returns true if this member is known not to be behind NAT: `listen` is empty, or all advertised addresses
/// are local. A positive result is persisted in a marker file, and holds from then on.
pub(super) fn detect_absence_of_nat(
    directory: &IdentityDirectory,
    identity: &MemberIdentity,
    listen: &[SocketAddr],
) -> bool {
    let marker_path = directory.path().join(NO_NAT_BETWEEN_MEMBERS_FILE);
    if marker_path.exists() {
        return true;
    }
    let is_without_nat = listen.is_empty() || identity.addresses.iter().all(endpoint::is_local_address);
    if is_without_nat && let Err(error) = files::write_atomic(&marker_path, b"", 0o600) {
        tracing::debug!(
            "cannot create {}: {error}. Fix this and restart the daemon before you change \
             `cluster.listen`, or other members may not learn the new address",
            marker_path.display()
        );
    }
    is_without_nat
}

/// Returns the addresses that should replace the advertised ones, if `listen` has others. An address that differs
/// only in its port stays, because the port may be translated. Returns `None` if the member may be behind NAT
/// (`is_without_nat` is false), or if `listen` is not valid for advertising.
///
/// With `ip_nonlocal_bind`, a translated address looks local too. So while an advertised address is local
/// (`any_local`), `listen` must have an address in common with the advertised ones.
fn new_advertised_addresses(
    advertised: &[SocketAddr],
    listen: &[SocketAddr],
    is_without_nat: bool,
    any_local: bool,
) -> Option<Vec<SocketAddr>> {
    if any_local && !listen.iter().any(|address| advertised.iter().any(|it| it.ip() == address.ip())) {
        return None;
    }
    let mut translated: Vec<SocketAddr> =
        advertised.iter().filter(|it| !listen.contains(it)).copied().collect();
    let to_advertised = |address: &SocketAddr| match translated.iter().position(|it| it.ip() == address.ip())
    {
        Some(index) if !advertised.contains(address) => translated.remove(index),
        _ => *address,
    };
    let new: Vec<SocketAddr> = listen.iter().map(to_advertised).collect();
    // The order of `--address` is the operator's preference, so a mere reordering changes nothing.
    let differs: bool = BTreeSet::from_iter(&new) != BTreeSet::from_iter(advertised);
    (is_without_nat && differs && crate::member::checks::check_addresses(listen).is_ok()).then_some(new)
}

/// Proposes this member's addresses whenever the cluster state has different ones, and retries until they are
/// committed.
pub(super) async fn propose_address_changes(shared: Arc<SharedMemberState>) {
    let mut state = shared.cluster_state.subscribe();
    loop {
        let committed =
            state.borrow_and_update().members.get(&shared.id).map(|member| member.addresses.clone());
        if committed.is_none_or(|committed| committed == shared.advertised_addresses) {
            if state.changed().await.is_err() {
                return;
            }
            continue;
        }
        let command =
            Command::SetMemberAddresses { node: shared.id, addresses: shared.advertised_addresses.clone() };
        match propose::propose(&shared, command, "the cluster", ADDRESS_PROPOSAL_TIMEOUT).await {
            Ok(Outcome::Refused(refusal)) => {
                tracing::warn!(
                    "the cluster refused the new addresses of this node (node {}). Tidegate will retry. \
                     Reason: {}",
                    shared.id,
                    tidegate_sync::cluster::stored_text_for_display(&refusal.to_string())
                );
                sleep(PROPOSE_RETRY_DELAY).await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(
                    "the cluster has not confirmed this member's new addresses; the daemon will retry \
                     automatically. Reason: {error}"
                );
                sleep(PROPOSE_RETRY_DELAY).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a changed `listen` is ignored, or if a member advertises a private address or an untranslated port.
    #[test]
    fn listen_addresses_replace_advertised_addresses() {
        let addresses = |list: &str| -> Vec<SocketAddr> {
            list.split_whitespace().map(|it| format!("10.0.{it}").parse().unwrap()).collect()
        };
        for (advertised, listen, expected) in [
            ("0.2:7400", "0.22:7400", None),
            ("0.2:7400", "0.2:7400 1.2:7400", Some("0.2:7400 1.2:7400")),
            ("0.2:7400", "0.2:7400 0.2:7500", Some("0.2:7400 0.2:7500")),
            ("0.2:7400 1.2:7400", "2.2:7400 1.2:7400", Some("2.2:7400 1.2:7400")),
            ("0.2:7400 1.2:7400", "1.2:7400", Some("1.2:7400")),
            ("0.2:7400 1.2:7400", "1.2:7400 0.2:7400", None),
            ("0.2:17400", "0.2:7400", None),
            ("0.2:17400 1.2:7400", "0.2:7400 2.2:7400", Some("0.2:17400 2.2:7400")),
            ("0.2:7400", "", None),
        ] {
            let (advertised, listen) = (addresses(advertised), addresses(listen));
            assert_eq!(new_advertised_addresses(&advertised, &listen, true, true), expected.map(addresses));
            assert_eq!(new_advertised_addresses(&advertised, &listen, false, false), None, "behind NAT");
        }
        let wildcard = ["0.0.0.0:7400".parse().unwrap()];
        let (vanished, new) = (addresses("0.2:7400"), addresses("0.22:7400"));
        assert_eq!(new_advertised_addresses(&vanished, &wildcard, true, false), None);
        assert_eq!(new_advertised_addresses(&vanished, &new, true, false), Some(new));
    }
}
