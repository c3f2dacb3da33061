//! A certificate that is good from later on only, because a clock was ahead when it was issued: as soon as the clock is
//! right, it is issued anew for the same key and until the same end, good from now.
//!
//! A full member does that itself. A witness, which has no CA key, asks a full member. Its certificate lets it into no
//! connection between members, so it asks as a joining node does, without one. That is safe: a certificate is no secret,
//! and the new one is of use only to who has the key. Nothing of it is agreed on, so it needs no quorum.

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

/// What a member answers: the new certificate (DER), or why there is none.
type AntedateAnswer = Result<Vec<u8>, String>;

/// Makes this node's certificate good from now.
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

/// Asks full members in turn.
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

/// Answers a witness that asks. Whoever asks, only the member's own key gets something out of it: and only the key on
/// record, so that an old one does not come back through a clock that is wrong here.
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
