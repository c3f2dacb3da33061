//! Replaces the cluster's CA, for example because a removed member has the old CA key.
//!
//! The initiating node sends the new key to every other firewall node by RPC. The key never enters the Raft
//! log, which witnesses also store. Once all members have stored the new CA, a log entry activates it. Each
//! member then gets a new certificate. The old CA is retired when the last member has done so, or after a
//! minute.

use super::rpc::{self, CaOffer, RpcAnswer, RpcRequest};
use super::{ChangeCaError, certificate, propose, renew};
use crate::member::shared::MemberShared;
use crate::pki::{self, Ca, CaCertificate, date};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{CaChange, Command, NodeId, Outcome, ProposalRefusal, Role};
use tokio::time::{sleep, timeout};

/// Timeout for one member to store the new CA.
const HOLD: Duration = Duration::from_secs(5);
/// Timeout for each Raft proposal, linearizable read or certificate renewal during a CA change.
const AGREE: Duration = Duration::from_secs(10);
/// Timeout for all members to renew their certificates and for the leader to retire the old CA.
const RENEW: Duration = Duration::from_secs(75);
/// Delay before a member retries its switch to the new CA after a failure.
const AGAIN: Duration = Duration::from_secs(1);

/// Replaces the cluster's CA, and returns once the old CA is retired.
pub(crate) async fn change(shared: &Arc<MemberShared>, by: &str) -> Result<(), ChangeCaError> {
    propose::may_change(shared)?;
    let _one_at_a_time = shared.changing_ca.try_lock().map_err(|_| ChangeCaError::UnderWay)?;
    let identity = |e: &dyn std::fmt::Display| ChangeCaError::Identity(e.to_string());
    let ca = Ca::create(shared.cluster, &shared.cluster_name, shared.options.clock.unix_s())
        .map_err(|e| identity(&e))?;
    let keys = ca.key_pem() + &shared.directory.ca_keys().map_err(|e| identity(&e))?;
    shared.directory.hold_ca(ca.certificate(), Some(&keys)).map_err(|e| identity(&e))?;
    certificate::reload(shared).map_err(|e| identity(&e))?;
    let (ca_sha256, mut holders) = (ca.certificate().sha256(), BTreeSet::from([shared.id]));
    loop {
        // Use a linearizable read, because the local state may still list the member whose removal prompted
        // this change.
        let state = propose::read(shared, AGREE).await.map_err(|e| identity(&e))?;
        for (id, member) in state.members.iter().filter(|(id, _)| !holders.contains(id)) {
            let keys = (member.role == Role::Node).then(|| keys.clone());
            let offer = CaOffer { certificate: ca.certificate().der().to_vec(), keys };
            let held = offer_to(shared, *id, offer).await;
            held.map_err(|why| ChangeCaError::NotHeld { member: member.name.clone(), why })?;
        }
        holders.extend(state.members.keys());
        let change = Command::ChangeCa { ca_sha256, holders: holders.clone() };
        match propose::propose(shared, change, by, AGREE).await? {
            // Another node has joined in the meantime and needs the new CA too.
            Outcome::Refused(ProposalRefusal::IdMoved { .. }) => {}
            Outcome::Refused(why) => return Err(identity(&why)),
            _ => break,
        }
    }
    let mut states = shared.state.subscribe();
    let is_over = |change: &CaChange| change.ca_sha256 == ca_sha256 && change.waits_for.is_empty();
    match timeout(RENEW, states.wait_for(|state| is_over(&state.ca_change))).await {
        Ok(Ok(_)) => Ok(()),
        _ => Err(ChangeCaError::OldStays),
    }
}

async fn offer_to(shared: &Arc<MemberShared>, id: NodeId, offer: CaOffer) -> Result<(), String> {
    let connection = shared.peers.connected(id, HOLD).await?;
    match rpc::call(&connection, &RpcRequest::HoldCa(offer), HOLD).await {
        Ok(RpcAnswer::CaHeld(held)) => held,
        Ok(RpcAnswer::Invalid(why)) => Err(why),
        Ok(_) => Err("unexpected response from the peer".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

/// Stores a CA offered by a firewall node. The CA becomes active only when the Raft log activates it.
pub(crate) fn hold(shared: &MemberShared, offer: &CaOffer) -> Result<(), String> {
    let certificate = CaCertificate::from_der(&offer.certificate).map_err(|e| e.to_string())?;
    if certificate.cluster() != shared.cluster {
        return Err(
            "the CA certificate that it received has the wrong cluster ID (internal error)".to_owned()
        );
    }
    if offer.keys.is_some() != (shared.role == Role::Node) {
        return Err(format!(
            "role mismatch: that node runs with the role `{}`, but `tidegate cluster members` lists it with \
             a different role",
            shared.role.name()
        ));
    }
    shared.directory.hold_ca(&certificate, offer.keys.as_deref()).map_err(|e| e.to_string())?;
    // From now on, also accept peers that present a certificate from the new CA.
    certificate::reload(shared).map_err(|e| e.to_string())
}

/// Switches this member to each new CA that the log activates, retrying on failure. Runs until the member
/// stops.
pub(crate) async fn follow(shared: Arc<MemberShared>) {
    let mut states = shared.state.subscribe();
    loop {
        let change = states.borrow_and_update().ca_change.clone();
        let settled = match change.ca_sha256 == [0; 32] || !shared.takes_part() {
            true => Ok(()),
            false => settle(&shared, &change).await,
        };
        let again = async {
            match settled {
                Ok(()) => std::future::pending().await,
                Err(why) => {
                    if let Some(held) = shared.may_log("new CA") {
                        tracing::warn!(
                            "this node has not finished switching to the cluster's new CA, and will retry. \
                             Reason: {why}{held}"
                        );
                    }
                    sleep(AGAIN).await;
                }
            }
        };
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            () = again => {}
        }
    }
}

async fn settle(shared: &Arc<MemberShared>, change: &CaChange) -> Result<(), String> {
    let directory = &shared.directory;
    if !directory.take_ca(change.ca_sha256).map_err(|e| e.to_string())? {
        return Err(
            "this node never received the new CA. Remove this node from the cluster and join it again"
                .to_owned(),
        );
    }
    if shared.tls.load().ca_sha256 != change.ca_sha256 {
        certificate::reload(shared).map_err(|e| e.to_string())?;
    }
    let credentials = directory.credentials().map_err(|e| e.to_string())?;
    if !pki::is_issued_by(&credentials.certificate, &credentials.ca) {
        let until = renew::renew(shared, "the cluster", AGREE).await.map_err(|e| e.to_string())?;
        tracing::info!(
            "this node now has a certificate from the cluster's new CA, valid until {}",
            date(until)
        );
    }
    if change.waits_for.contains(&shared.id) {
        let leave = Command::LeaveOldCa { nodes: [shared.id].into() };
        propose::propose(shared, leave, "the cluster", AGREE).await.map_err(|e| e.reason())?;
    }
    if change.waits_for.is_empty() && directory.drop_old_ca().map_err(|e| e.to_string())? {
        certificate::reload(shared).map_err(|e| e.to_string())?;
        tracing::info!("certificates from the cluster's old CA are no longer accepted");
    }
    Ok(())
}
