//! Replaces the cluster's CA, for example because a removed member has the old CA key.
//!
//! The initiating node sends the new key to every other firewall node by RPC. The key never enters the Raft
//! log, which witnesses also store. Once all members have stored the new CA, a log entry activates it. Each
//! member then gets a new certificate. The old CA is retired when the last member has done so, or after a
//! minute.

use super::rpc::{self, CaOffer, RpcRequest, RpcResponse};
use super::{ChangeCaError, certificate, propose, renew};
use crate::member::shared::SharedMemberState;
use crate::pki::{self, Ca, CaCertificate, format_utc};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{CaRotation, Command, NodeId, Outcome, ProposalRefusal, Role};
use tokio::time::{sleep, timeout};

/// Timeout for one member to store the new CA.
const CA_OFFER_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for each Raft proposal, linearizable read or certificate renewal during a CA change.
const CA_CHANGE_STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for all members to renew their certificates and for the leader to retire the old CA.
const OLD_CA_RETIRE_TIMEOUT: Duration = Duration::from_secs(75);
/// Delay before a member retries its switch to the new CA after a failure.
const CA_SWITCH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Replaces the cluster's CA, and returns once the old CA is retired.
pub(crate) async fn change_ca(shared: &Arc<SharedMemberState>, requester: &str) -> Result<(), ChangeCaError> {
    propose::check_may_propose(shared)?;
    let _rotation_guard = shared.ca_change_lock.try_lock().map_err(|_| ChangeCaError::InProgress)?;
    let identity_error = |e: &dyn std::fmt::Display| ChangeCaError::Identity(e.to_string());
    let ca = Ca::create(shared.cluster_id, &shared.cluster_name, shared.options.clock.now_unix_s())
        .map_err(|e| identity_error(&e))?;
    let keys = ca.key_pem() + &shared.identity_directory.ca_keys_pem().map_err(|e| identity_error(&e))?;
    shared.identity_directory.stage_ca(ca.certificate(), Some(&keys)).map_err(|e| identity_error(&e))?;
    certificate::reload_tls(shared).map_err(|e| identity_error(&e))?;
    let (ca_sha256, mut members_with_ca) = (ca.certificate().sha256(), BTreeSet::from([shared.id]));
    loop {
        // Use a linearizable read, because the local state may still list the member whose removal prompted
        // this change.
        let state = propose::linearizable_read(shared, CA_CHANGE_STEP_TIMEOUT)
            .await
            .map_err(|e| identity_error(&e))?;
        for (id, member) in state.members.iter().filter(|(id, _)| !members_with_ca.contains(id)) {
            let keys = (member.role == Role::Node).then(|| keys.clone());
            let offer = CaOffer { certificate: ca.certificate().der().to_vec(), private_keys_pem: keys };
            let staged = send_ca_offer(shared, *id, offer).await;
            staged.map_err(|reason| ChangeCaError::NotStaged { member: member.name.clone(), reason })?;
        }
        members_with_ca.extend(state.members.keys());
        let command = Command::ChangeCa { ca_sha256, members_with_ca: members_with_ca.clone() };
        match propose::propose(shared, command, requester, CA_CHANGE_STEP_TIMEOUT).await? {
            // Another node has joined in the meantime and needs the new CA too.
            Outcome::Refused(ProposalRefusal::MembershipChanged { .. }) => {}
            Outcome::Refused(reason) => return Err(identity_error(&reason)),
            _ => break,
        }
    }
    let mut states = shared.cluster_state.subscribe();
    let is_complete =
        |rotation: &CaRotation| rotation.ca_sha256 == ca_sha256 && rotation.pending_members.is_empty();
    match timeout(OLD_CA_RETIRE_TIMEOUT, states.wait_for(|state| is_complete(&state.ca_rotation))).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ChangeCaError::OldCaNotRetired),
    }
}

async fn send_ca_offer(shared: &Arc<SharedMemberState>, id: NodeId, offer: CaOffer) -> Result<(), String> {
    let connection = shared.peers.wait_connected(id, CA_OFFER_TIMEOUT).await?;
    match rpc::call(&connection, &RpcRequest::StageCa(offer), CA_OFFER_TIMEOUT).await {
        Ok(RpcResponse::CaStaged(staged)) => staged,
        Ok(RpcResponse::Invalid(reason)) => Err(reason),
        Ok(_) => Err("unexpected response from the peer".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Stores a CA offered by a firewall node. The CA becomes active only when the Raft log activates it.
pub(crate) fn stage_offered_ca(shared: &SharedMemberState, offer: &CaOffer) -> Result<(), String> {
    let certificate = CaCertificate::from_der(&offer.certificate).map_err(|e| e.to_string())?;
    if certificate.cluster() != shared.cluster_id {
        return Err(
            "the CA certificate that it received has the wrong cluster ID (internal error)".to_owned()
        );
    }
    if offer.private_keys_pem.is_some() != (shared.role == Role::Node) {
        return Err(format!(
            "role mismatch: that node runs with the role `{}`, but `tidegate cluster members` lists it with \
             a different role",
            shared.role.into_str()
        ));
    }
    shared
        .identity_directory
        .stage_ca(&certificate, offer.private_keys_pem.as_deref())
        .map_err(|e| e.to_string())?;
    // From now on, also accept peers that present a certificate from the new CA.
    certificate::reload_tls(shared).map_err(|e| e.to_string())
}

/// Switches this member to each new CA that the log activates, retrying on failure. Runs until the member
/// stops.
pub(crate) async fn track_ca_changes(shared: Arc<SharedMemberState>) {
    let mut states = shared.cluster_state.subscribe();
    loop {
        let rotation = states.borrow_and_update().ca_rotation.clone();
        let switched = match rotation.ca_sha256 == [0; 32] || !shared.is_member() {
            true => Ok(()),
            false => switch_to_new_ca(&shared, &rotation).await,
        };
        let retry = async {
            match switched {
                Ok(()) => std::future::pending().await,
                Err(reason) => {
                    if let Some(suppressed) = shared.try_acquire_log_suffix("new CA") {
                        tracing::warn!(
                            "this node has not finished switching to the cluster's new CA, and will retry. \
                             Reason: {reason}{suppressed}"
                        );
                    }
                    sleep(CA_SWITCH_RETRY_DELAY).await;
                }
            }
        };
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = retry => {}
        }
    }
}

async fn switch_to_new_ca(shared: &Arc<SharedMemberState>, rotation: &CaRotation) -> Result<(), String> {
    let directory = &shared.identity_directory;
    if !directory.activate_staged_ca(rotation.ca_sha256).map_err(|e| e.to_string())? {
        return Err(
            "this node never received the new CA. Remove this node from the cluster and join it again"
                .to_owned(),
        );
    }
    if shared.tls.load().ca_sha256 != rotation.ca_sha256 {
        certificate::reload_tls(shared).map_err(|e| e.to_string())?;
    }
    let credentials = directory.credentials().map_err(|e| e.to_string())?;
    if !pki::is_issued_by(&credentials.certificate, &credentials.ca) {
        let not_after_unix_s = renew::renew_certificate(shared, "the cluster", CA_CHANGE_STEP_TIMEOUT)
            .await
            .map_err(|e| e.to_string())?;
        tracing::info!(
            "this node now has a certificate from the cluster's new CA, valid until {}",
            format_utc(not_after_unix_s)
        );
    }
    if rotation.pending_members.contains(&shared.id) {
        let command = Command::MarkCaRotationDone { nodes: [shared.id].into() };
        propose::propose(shared, command, "the cluster", CA_CHANGE_STEP_TIMEOUT)
            .await
            .map_err(|e| e.reason())?;
    }
    // Ask the loaded configuration, because an earlier attempt may have failed after it removed the file.
    if rotation.pending_members.is_empty() && shared.tls.load().trusts_other_cas {
        directory.remove_old_ca().map_err(|e| e.to_string())?;
        certificate::reload_tls(shared).map_err(|e| e.to_string())?;
        if !shared.tls.load().trusts_other_cas {
            tracing::info!("certificates from the cluster's old CA are no longer accepted");
        }
    }
    Ok(())
}
