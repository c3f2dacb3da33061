//! The server side of joining a cluster.
//!
//! An admission is a single Raft commit, which consumes the token and adds the node as a learner. It is
//! idempotent for the key in the certificate request, so a retry after a lost response yields the same node
//! ID.

use super::join::{ANSWER, Admission, Admitted, JoinAnswer};
use super::{MembershipState, ProposeError, antedate, certificate, propose};
use crate::member::checks::{check_addresses, check_name};
use crate::member::counters::count;
use crate::member::greet::common_version;
use crate::member::lobby::{CROWDED, HANDSHAKE, LobbyPlace};
use crate::member::shared::MemberShared;
use crate::member::tls;
use crate::quic::Versions;
use crate::quic::endpoint::Close;
use crate::quic::frame::{self, MessageError, MessageKind};
use crate::quic::hello::Hello;
use quinn::Connection;
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Outcome, ProposalRefusal, Role};
use tidegate_sync::codec;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Limits concurrent joins. Further clients are asked to retry.
static JOINS: Semaphore = Semaphore::const_new(8);
/// Maximum number of attempts at an admission when other joining nodes take the proposed node ID first.
const RACES: usize = 20;

/// Serves one request on a connection without a client certificate, then closes the connection.
pub(crate) async fn serve(shared: &Arc<MemberShared>, connection: &Connection, place: &LobbyPlace) {
    let from = connection.remote_address();
    let served = tokio::select! {
        served = exchange(shared, connection, place) => served,
        () = place.taken() => return connection.close(Close::Refused.code(), CROWDED.as_bytes()),
    };
    if let Err(error) = served
        && error.is_violation()
    {
        count(&shared.counting.joins_refused);
        if let Some(held) = shared.may_log("join violation") {
            tracing::warn!("a join request from {from} was malformed: {error}{held}");
        }
    }
    connection.close(Close::Done.code(), b"");
}

/// Reads one request and sends the response. Gives up on a client that is too slow.
async fn exchange(
    shared: &Arc<MemberShared>,
    connection: &Connection,
    place: &LobbyPlace,
) -> Result<(), MessageError> {
    let asked = timeout(HANDSHAKE, async {
        let (send, mut receive) = connection.accept_bi().await.map_err(quinn::ReadError::from)?;
        let (kind, length) = frame::read_header(&mut receive).await?;
        if !matches!(kind, MessageKind::Join | MessageKind::Antedate) {
            return Err(MessageError::Unexpected { got: kind, wanted: MessageKind::Join });
        }
        Ok((send, kind, frame::read_body(&mut receive, length).await?))
    });
    let Ok(asked) = asked.await else { return Ok(()) };
    let (mut send, kind, bytes) = asked?;
    let from = connection.remote_address();
    let (kind, answer) = match kind {
        MessageKind::Antedate => {
            (MessageKind::Antedated, codec::encode(&antedate::answer(shared, from, &bytes)))
        }
        _ => match timeout(ANSWER, answer(shared, from, &bytes, place)).await {
            Ok(answer) => (MessageKind::JoinAnswer, codec::encode(&answer)),
            Err(_) => return Ok(()),
        },
    };
    // The connection may be evicted from the pending handshakes again, because the client retries if the
    // response is lost.
    place.protect(false);
    let told = timeout(HANDSHAKE, async {
        frame::write_message(&mut send, kind, &answer).await?;
        let _ = send.finish();
        // Wait until the client has received the response.
        let _ = send.stopped().await;
        Ok(())
    });
    told.await.unwrap_or(Ok(()))
}

async fn answer(
    shared: &Arc<MemberShared>,
    from: SocketAddr,
    bytes: &[u8],
    place: &LobbyPlace,
) -> JoinAnswer {
    let answer = match request(shared, bytes) {
        Ok((versions, request)) => admit(shared, versions, &request, place).await,
        Err(answer) => answer,
    };
    let why = match &answer {
        JoinAnswer::Admitted(_) | JoinAnswer::Elsewhere(_) => return answer,
        JoinAnswer::Refused(refusal) => tidegate_sync::cluster::display_text(&refusal.to_string()),
        JoinAnswer::Version(why) | JoinAnswer::Invalid(why) | JoinAnswer::Again(why) => why.clone(),
    };
    count(&shared.counting.joins_refused);
    if let Some(held) = shared.may_log(&format!("join {why}")) {
        tracing::warn!("a join request from {from} was refused: {why}{held}");
    }
    answer
}

fn request(shared: &MemberShared, bytes: &[u8]) -> Result<(Versions, Admission), JoinAnswer> {
    let invalid = |e: MessageError| JoinAnswer::Invalid(e.to_string());
    let (versions, rest) = Hello::versions(bytes).map_err(invalid)?;
    common_version(shared, versions).map_err(JoinAnswer::Version)?;
    let request = codec::decode_front::<Admission, { 64 << 10 }>(rest).map_err(|e| invalid(e.into()))?;
    Ok((versions, request))
}

async fn admit(
    shared: &Arc<MemberShared>,
    versions: Versions,
    request: &Admission,
    place: &LobbyPlace,
) -> JoinAnswer {
    match shared.standing() {
        MembershipState::Member => {}
        other => return JoinAnswer::Again(other.to_string()),
    }
    if shared.role == Role::Witness {
        return JoinAnswer::Elsewhere(full_members(shared));
    }
    let Ok(_permit) = JOINS.try_acquire() else {
        return JoinAnswer::Again(
            "the cluster is busy with other nodes that are joining; try again later".to_owned(),
        );
    };
    place.protect(true);
    if let Err(answer) = check_token_secret(shared, request).await {
        return answer;
    }
    let key_sha256 = match check(shared, request) {
        Ok(key) => key,
        Err(answer) => return answer,
    };
    let node = match redeem(shared, request, key_sha256).await {
        Ok(node) => node,
        Err(answer) => return answer,
    };
    // The leader's response may arrive before the entry is applied locally.
    let mut state = shared.state.subscribe();
    let _ = timeout(Duration::from_secs(5), state.wait_for(|s| s.members.contains_key(&node))).await;
    // The cluster format may have been raised since the request was validated. If the new member does not
    // support that format, remove the member again.
    if let Err(why) = common_version(shared, versions) {
        let _ = propose::propose(shared, Command::Remove { node }, "the cluster", ANSWER / 2).await;
        return JoinAnswer::Version(why);
    }
    match welcome(shared, request, node, key_sha256) {
        Ok(admitted) => JoinAnswer::Admitted(Box::new(admitted)),
        Err(why) => JoinAnswer::Again(why),
    }
}

fn full_members(shared: &MemberShared) -> Vec<SocketAddr> {
    let state = shared.state();
    let full = state.members.values().filter(|m| m.role == Role::Node);
    full.flat_map(|m| m.addresses.iter().copied()).take(32).collect()
}

/// Checks the token's secret before anything is proposed, so that guessing cannot cause Raft commits. An
/// unknown token may have just been created, so it is checked again after a linearizable read.
async fn check_token_secret(shared: &Arc<MemberShared>, request: &Admission) -> Result<(), JoinAnswer> {
    let judge = |state: &ClusterState| match state.tokens.get(&request.token) {
        None => Err(ProposalRefusal::UnknownToken),
        Some(token) if token.secret_sha256[..] != Sha256::digest(request.secret)[..] => {
            Err(ProposalRefusal::WrongSecret)
        }
        Some(_) => Ok(()),
    };
    let judged = match judge(&shared.state()) {
        Err(ProposalRefusal::UnknownToken) => {
            let newest = propose::read(shared, ANSWER / 4).await;
            judge(&*newest.map_err(|why| JoinAnswer::Again(why.to_string()))?)
        }
        judged => judged,
    };
    judged.map_err(JoinAnswer::Refused)
}

/// Validates the joining node's name, addresses, role and certificate request, and returns the SHA-256 of its
/// public key. Checks that need consensus run when the Raft log entry is applied.
fn check(shared: &MemberShared, request: &Admission) -> Result<[u8; 32], JoinAnswer> {
    let invalid = |why: String| Err(JoinAnswer::Invalid(why));
    check_name(&request.name).map_err(JoinAnswer::Invalid)?;
    check_addresses(&request.addresses).map_err(JoinAnswer::Invalid)?;
    // Check the role before proposing, so that a mismatch does not consume the token. `Command::Redeem`
    // carries no role, so this cannot be checked when the entry is applied.
    if let Some(token) = shared.state.borrow().tokens.get(&request.token)
        && token.role != request.role
    {
        let (token, node) = (token.role.name(), request.role.name());
        return invalid(format!(
            "role mismatch: the join token is for a {token}, but the joining member is configured as a \
             {node}. Create a token with `tidegate cluster token create --role {node}`"
        ));
    }
    tls::request_key(&request.csr).or_else(invalid)
}

/// Commits the admission and returns the new node's ID. Retries with the next ID if a concurrent join takes
/// the proposed one.
async fn redeem(
    shared: &Arc<MemberShared>,
    request: &Admission,
    key: [u8; 32],
) -> Result<NodeId, JoinAnswer> {
    let mut node = shared.state.borrow().next_node;
    for _ in 0..RACES {
        let command = Command::Redeem {
            token: request.token,
            secret_sha256: Sha256::digest(request.secret).into(),
            key_sha256: key,
            node,
            name: request.name.clone(),
            addresses: request.addresses.clone(),
            store: request.store,
        };
        let by = format!("join token {}", request.token);
        match propose::propose(shared, command, &by, ANSWER - Duration::from_secs(5)).await {
            Ok(Outcome::Admitted { node }) => return Ok(node),
            Ok(Outcome::Refused(ProposalRefusal::IdMoved { next })) => node = next,
            Ok(Outcome::Refused(refusal)) => return Err(JoinAnswer::Refused(refusal)),
            Ok(_) => {
                return Err(JoinAnswer::Again(
                    "the Raft leader returned an unexpected result (internal error); try again".to_owned(),
                ));
            }
            Err(ProposeError::Invalid(why)) => return Err(JoinAnswer::Invalid(why)),
            Err(error) => return Err(JoinAnswer::Again(error.to_string())),
        }
    }
    Err(JoinAnswer::Again(
        "the cluster is busy with other nodes that are joining; try again later".to_owned(),
    ))
}

/// Issues the new member's certificate and builds the response.
fn welcome(
    shared: &Arc<MemberShared>,
    request: &Admission,
    node: NodeId,
    key_sha256: [u8; 32],
) -> Result<Admitted, String> {
    let state = shared.state();
    let Some(member) = state.members.get(&node) else {
        return Err("the cluster is still updating its member list; try again later".to_owned());
    };
    let issued = certificate::issue(shared, &request.csr, node, &member.name)?;
    let task = shared.clone();
    let not_after_unix_s = issued.not_after_unix_s();
    // The expiry date is only informational. The node has already joined, and reports the date again when it
    // renews.
    shared.spawn(async move {
        let command = Command::Certify { node, key_sha256, not_after_unix_s };
        if let Err(error) = propose::propose(&task, command, "the cluster", ANSWER).await {
            tracing::warn!(
                "node {node} has joined. The expiry date of its certificate could not be saved, and may be \
                 missing from `cluster members`: {}",
                error.reason()
            );
        }
    });
    let ca_key = match member.role {
        Role::Node => Some(shared.directory.ca_keys().map_err(|e| e.to_string())?),
        Role::Witness => None,
    };
    Ok(Admitted {
        cluster: shared.cluster,
        cluster_name: shared.cluster_name.clone(),
        generation: shared.generation,
        node,
        certificate: issued.der().to_vec(),
        ca_key,
        members: state.members.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_that_cannot_be_used_are_refused() {
        for good in ["a", "fw-1.example", "N_2"] {
            assert_eq!(check_name(good), Ok(()));
        }
        // A number would be taken for a node ID, so a name must start with a letter.
        for bad in ["", "1", "-a", "a b", "a\n", "ä", &"x".repeat(64)] {
            assert!(check_name(bad).is_err(), "{bad:?}");
        }
        let parse = |text: &str| text.parse::<SocketAddr>().unwrap();
        assert_eq!(check_addresses(&[parse("192.0.2.1:7400")]), Ok(()));
        for bad in ["0.0.0.0:7400", "[::]:7400", "224.0.0.1:7400", "192.0.2.1:0"] {
            assert!(check_addresses(&[parse(bad)]).is_err(), "{bad}");
        }
        assert!(check_addresses(&[]).is_err());
        assert!(check_addresses(&[parse("192.0.2.1:1"); 9]).is_err());
    }
}
