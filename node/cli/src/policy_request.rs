//! Sends a new policy to a daemon that may still run release 0.10.0.

use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{ApplyRequest, PolicyChangeResponse, request};
use tidegate_policy::peer_records::PeerMode;

/// A daemon of 0.10.0 rejects these fields. They only relax checks that it does not have, or update records
/// that it does not keep.
const NEWER_FIELDS: [&str; 3] = ["`is_stored_policy`", "`peer_mode`", "`kept_peers`"];

/// Sends `change`, and repeats it without the [`NEWER_FIELDS`] if the daemon rejects them.
pub(super) async fn send_apply(
    client: &ControlClient,
    change: &ApplyRequest,
) -> Result<PolicyChangeResponse, CommandFailure> {
    match client.query(request::ApplyPolicy, change).await {
        Err(failure) if NEWER_FIELDS.iter().any(|field| failure.message.contains(field)) => {}
        result => return result,
    }
    let older = ApplyRequest {
        is_stored_policy: false,
        peer_mode: PeerMode::File,
        kept_peers: Vec::new(),
        ..change.clone()
    };
    let response: PolicyChangeResponse = client.query(request::ApplyPolicy, &older).await?;
    if change.peer_mode == PeerMode::Revoke {
        eprintln!(
            "warning: this node's daemon is older than 0.11.0, so a file or a rollback can bring the peer back\n  \
             help: delete the peer from your policy file too"
        );
    }
    Ok(response)
}
