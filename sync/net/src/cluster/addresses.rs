//! The addresses that this member advertises to its peers. If the member starts with new addresses in
//! `cluster.listen`, it announces them to the cluster.
//!
//! This does not apply behind NAT, where peers cannot use the listen addresses. The member knows that there
//! is no NAT once all its advertised addresses have been local to this machine.

use super::propose;
use crate::files;
use crate::identity::{Directory, Identity, OWN_ADDRESSES};
use crate::member::shared::MemberShared;
use crate::quic::endpoint;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Outcome};
use tokio::time::sleep;

/// Timeout for committing the new addresses.
const WITHIN: Duration = Duration::from_secs(30);
/// Delay before proposing the new addresses again after a refusal or an error.
const AGAIN: Duration = Duration::from_secs(5);

/// Decides at startup which addresses to advertise, and saves them in the identity if they changed.
pub(super) fn settle(directory: &Directory, identity: &mut Identity, listen: &[SocketAddr]) {
    let is_own = are_own(directory, identity, listen);
    let any_here = identity.addresses.iter().any(endpoint::is_here);
    if let Some(new) = changed(&identity.addresses, listen, is_own, any_here) {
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
pub(super) fn are_own(directory: &Directory, identity: &Identity, listen: &[SocketAddr]) -> bool {
    let mark = directory.path().join(OWN_ADDRESSES);
    if mark.exists() {
        return true;
    }
    let are_own = listen.is_empty() || identity.addresses.iter().all(endpoint::is_here);
    if are_own && let Err(error) = files::write(&mark, b"", 0o600) {
        tracing::debug!(
            "cannot create {}: {error}. Fix this and restart the daemon before you change \
             `cluster.listen`, or other members may not learn the new address",
            mark.display()
        );
    }
    are_own
}

/// Returns the listen addresses if they should replace the advertised ones. That is the case if no advertised
/// address is local any more (`any_here` is false), or if `listen` only adds addresses. Returns `None` if the
/// member may be behind NAT (`is_own` is false), or if `listen` is not valid for advertising.
fn changed(
    advertised: &[SocketAddr],
    listen: &[SocketAddr],
    is_own: bool,
    any_here: bool,
) -> Option<Vec<SocketAddr>> {
    let usable = crate::member::checks::check_addresses(listen).is_ok();
    let adds = listen.len() > advertised.len() && advertised.iter().all(|address| listen.contains(address));
    (is_own && usable && (adds || !any_here)).then(|| listen.to_vec())
}

/// Proposes this member's addresses whenever the cluster state has different ones, and retries until they are
/// committed.
pub(super) async fn advertise(shared: Arc<MemberShared>) {
    let mut state = shared.state.subscribe();
    loop {
        let known = state.borrow_and_update().members.get(&shared.id).map(|me| me.addresses.clone());
        if known.is_none_or(|known| known == shared.addresses) {
            if state.changed().await.is_err() {
                return;
            }
            continue;
        }
        let command = Command::Advertise { node: shared.id, addresses: shared.addresses.clone() };
        match propose::propose(&shared, command, "the cluster", WITHIN).await {
            Ok(Outcome::Refused(refusal)) => {
                tracing::warn!(
                    "the cluster refused the new addresses of this node (node {}). Tidegate will retry. \
                     Reason: {}",
                    shared.id,
                    tidegate_sync::cluster::display_text(&refusal.to_string())
                );
                sleep(AGAIN).await;
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(
                    "the cluster has not confirmed this member's new addresses; the daemon will retry \
                     automatically. Reason: {error}"
                );
                sleep(AGAIN).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_addresses_take_the_place_of_those_that_are_gone() {
        // Without the `is_own` check, a member behind NAT would advertise its private address. So would a
        // member with a translated port, if any difference between the lists were enough.
        let at = |list: &[&str]| list.iter().map(|a| a.parse().unwrap()).collect::<Vec<SocketAddr>>();
        let (old, new) = (at(&["10.0.0.2:7400"]), at(&["10.0.0.22:7400"]));
        assert_eq!(changed(&old, &new, true, false), Some(new.clone()));
        assert_eq!(changed(&old, &new, false, false), None, "behind a translation");
        assert_eq!(changed(&old, &new, true, true), None, "the old one is still there");
        let both = at(&["10.0.0.2:7400", "10.0.1.2:7400"]);
        assert_eq!(changed(&old, &both, true, true), Some(both.clone()), "one more");
        for other in [vec![], at(&["0.0.0.0:7400"])] {
            assert_eq!(changed(&old, &other, true, false), None, "{other:?}");
        }
    }
}
