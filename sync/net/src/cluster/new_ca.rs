//! Another CA for the whole cluster: somebody who is no member any more has the key of the old one.
//!
//! The new key goes from the node that was asked to every other full member by a question, and never through the log,
//! which witnesses keep as well. Only once all hold it does the log say that it is in use. Then each member takes a new
//! certificate, and the old CA ends with the last of them, or after a minute.

use super::rpc::{self, CaOffer, RpcAnswer, RpcRequest};
use super::{ChangeCaError, certificate, propose, renew};
use crate::member::shared::MemberShared;
use crate::pki::{self, Ca, CaCertificate, date};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{CaChange, Command, NodeId, Outcome, ProposalRefusal, Role};
use tokio::time::{sleep, timeout};

/// How long one member may take to keep the new CA.
const HOLD: Duration = Duration::from_secs(5);
/// How long a change may take to be agreed on.
const AGREE: Duration = Duration::from_secs(10);
/// How long all members together may take for new certificates, and the leader to end the old CA.
const RENEW: Duration = Duration::from_secs(75);
/// Pause before a member tries again what did not succeed.
const AGAIN: Duration = Duration::from_secs(1);

/// Gives the cluster a new CA, and returns once the old one is good for nothing.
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
        // As it is agreed on: this node's own copy may still have the member that was removed for this.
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
            // Another node has joined: it is asked as well.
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

/// Keeps what another full member offers. It is in use only once the log says so.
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
    // From now on this node also believes who shows a certificate of it.
    certificate::reload(shared).map_err(|e| e.to_string())
}

/// Takes each new CA into use, for as long as the member runs.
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
