//! Reissues a certificate that is not valid yet because a clock was ahead when it was issued. Once the clock
//! is correct, the certificate is replaced by one with the same key and expiry that is valid now.
//!
//! A firewall node reissues its own certificate. A witness has no CA key and must ask a firewall node.
//! Members reject the witness's current certificate, so it connects without one, like a joining node. This is
//! safe because certificates are public, and the new one is useless without the private key. Nothing is
//! written to the Raft log, so no quorum is needed.

use super::{RotateError, certificate, join};
use crate::member::shared::MemberShared;
use crate::member::tls;
use crate::pki::{Credentials, NodeCertificate, date};
use crate::quic::frame::MessageKind;
use crate::quic::hello::printable;
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync::codec;

/// The new certificate in DER format, or the reason for the refusal.
type AntedateAnswer = Result<Vec<u8>, String>;

/// Replaces this node's certificate with one that is valid now.
pub(crate) async fn antedate(shared: &Arc<MemberShared>) -> Result<(), RotateError> {
    let _one = shared.renewing.lock().await;
    let Credentials { certificate, key, .. } =
        shared.directory.credentials().map_err(|e| certificate::identity(&e))?;
    let now = shared.options.clock.unix_s();
    let times = format!("valid from {}; local time is {}", date(certificate.not_before_unix_s()), date(now));
    let issued = match shared.role {
        Role::Node => issue(shared, &certificate, &shared.name),
        Role::Witness => ask(shared, &certificate).await,
    };
    let issued = issued.map_err(|why| {
        RotateError::NotYetGood(format!(
            "{why}. Tidegate will retry. Check the local clock: the current certificate is not valid yet \
             ({times}), and other members may reject it"
        ))
    })?;
    certificate::take(shared, &issued, &key)?;
    tracing::info!(
        "this node has a new certificate, because the old one was dated in the future ({times}). Check the \
         local clock"
    );
    Ok(())
}

fn issue(
    shared: &MemberShared,
    certificate: &NodeCertificate,
    name: &str,
) -> Result<NodeCertificate, String> {
    let ca = shared.directory.ca().map_err(|e| e.to_string())?;
    ca.antedate(certificate, name, shared.options.clock.unix_s()).map_err(|e| e.to_string())
}

/// Requests a reissued certificate from each firewall node in turn, until one succeeds.
async fn ask(shared: &Arc<MemberShared>, certificate: &NodeCertificate) -> Result<NodeCertificate, String> {
    let members = shared.known_members().into_iter().filter(|(_, m)| m.role == Role::Node);
    let mut errors = Vec::new();
    for (id, address) in members.flat_map(|(id, m)| m.addresses.into_iter().map(move |a| (id, a))) {
        match ask_at(shared, certificate, address).await {
            Ok(issued) => return Ok(issued),
            Err(why) => errors.push(format!("node {id} at {address}: {why}")),
        }
    }
    Err(format!("the request for a new certificate failed ({})", errors.join("; ")))
}

async fn ask_at(
    shared: &Arc<MemberShared>,
    certificate: &NodeCertificate,
    address: SocketAddr,
) -> Result<NodeCertificate, String> {
    let endpoints = shared.endpoints.get().ok_or("this node is still starting")?;
    let (config, seen) = tls::joining(shared.tls.load().ca_sha256, &shared.options.clock)?;
    let question = (MessageKind::Antedate, &certificate.der()[..], MessageKind::Antedated);
    let (_, body) = join::call(endpoints.to(address)?, address, config, &seen, question).await?;
    let answer = codec::decode::<AntedateAnswer, { 8 << 10 }>(&body).map_err(|e| e.to_string())?;
    let issued = answer.map_err(|why| printable(&why, 400))?;
    certificate::usable(shared, &issued, certificate.key_sha256())
}

/// Handles a request to reissue a certificate. The client is not authenticated, but the result is only useful
/// with the member's private key. Only the key in the cluster state is accepted, so a wrong local clock
/// cannot revive an old key.
pub(crate) fn answer(shared: &MemberShared, from: SocketAddr, asked: &[u8]) -> AntedateAnswer {
    let answer = judge(shared, asked);
    if let Err(why) = &answer
        && let Some(held) = shared.may_log(&format!("antedate {why}"))
    {
        tracing::warn!("a request from {from} to reissue a certificate was refused: {why}{held}");
    }
    answer
}

fn judge(shared: &MemberShared, asked: &[u8]) -> AntedateAnswer {
    if !shared.takes_part() || shared.role == Role::Witness {
        let what = if shared.role == Role::Witness { "a witness" } else { "no longer a cluster member" };
        return Err(format!("node {} cannot issue certificates, because it is {what}", shared.id));
    }
    let certificate = NodeCertificate::from_der(asked).map_err(|e| e.to_string())?;
    let (node, now) = (certificate.node(), shared.options.clock.unix_s());
    let state = shared.state();
    let Some(member) = state.members.get(&node) else {
        return Err(format!("node {node} is not a member of the cluster"));
    };
    if member.key_sha256 != certificate.key_sha256() {
        return Err(format!(
            "the request contains an outdated or forged certificate for node {node}: its key differs from \
             the key that the cluster has for that node"
        ));
    }
    if certificate.not_before_unix_s() <= now {
        return Err(behind(node, shared.id, now));
    }
    issue(shared, &certificate, &member.name).map(|issued| issued.der().to_vec())
}

fn behind(node: NodeId, here: NodeId, now_unix_s: u64) -> String {
    let now = date(now_unix_s);
    format!(
        "node {node} considers its certificate not valid yet, but the certificate is already valid by the \
         clock of node {here} ({now}). The clock of node {node} is probably behind; correct it"
    )
}
