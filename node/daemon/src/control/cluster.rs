//! Handles the `tidegate cluster` subcommands.

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::cluster::{FormError, Forming, MemberStarter, report};
use crate::parts::view::name_of;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::moment::{rfc3339_ms, rfc3339_s, unix_ms};
use tidegate_api::{
    AgeingEpoch, ClusterHistory, ClusterStatus, FormerMember, HistoryEntry, HistoryQuery, InitRequest,
    JoinRequest, Joined, MemberStatus, Members, NoChoice, Operator, RecoverRequest, Recovery, Removal,
    RemoveRequest, RevokeRequest, Rotated, RotatedNode, TokenCreated, TokenList, TokenRequest, TokenShow,
};
use tidegate_config::{CLUSTER_ADDRESSES_MAX, cluster_address};
use tidegate_sync::cluster::{ClusterState, Command, JoinToken, Outcome, Role, Token, TokenId};
use tidegate_sync_net::cluster::Cluster;

/// Timeout for committing a change, including any Raft elections.
pub(super) const PROPOSE_MAX: Duration = Duration::from_secs(10);
/// Time that a read waits for the latest state before it falls back to this node's local state.
const READ_MAX: Duration = Duration::from_secs(2);
/// Timeout for members to rotate their certificates.
const ROTATE_MAX: Duration = Duration::from_secs(30);
/// Time to wait for a newly joined node to enforce the cluster's policy. `FIRST_POLICY_LOOK` is the polling
/// interval.
const FIRST_POLICY_MAX: Duration = Duration::from_secs(5);
const FIRST_POLICY_LOOK: Duration = Duration::from_millis(10);
/// Valid range for the lifetime of a join token.
const TTL_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 24 * 3_600 * 1_000;
/// Maximum length of a cluster or node name.
const NAME_LEN_MAX: usize = 63;

/// Returns the cluster handle, or an error for the operator if this node is not a member.
pub(super) fn member(node: &Node) -> Result<Cluster, ApiError> {
    Ok(node.core.membership.cluster().ok_or(FormError::NoMember)?)
}

/// Returns the latest cluster state and `true`. If the read fails, for example without quorum, returns this
/// node's local state and `false`.
pub(super) async fn look(cluster: &Cluster) -> (Arc<ClusterState>, bool) {
    match cluster.read(READ_MAX).await {
        Ok(state) => (state, true),
        Err(_) => (cluster.state().borrow().clone(), false),
    }
}

/// Converts a refused proposal into an error.
pub(super) fn done(outcome: Outcome) -> Result<Outcome, ApiError> {
    match outcome {
        Outcome::Refused(refusal) => Err(refusal.into()),
        outcome => Ok(outcome),
    }
}

pub(super) async fn status(node: Arc<Node>) -> Answer<ClusterStatus> {
    let cluster = member(&node)?;
    Ok(report::status(&cluster, &node.core.membership).await)
}

fn name(what: &str, name: &str) -> Result<String, ApiError> {
    let ok = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.chars().all(ok) {
        return Err(ApiError::usage(format!(
            "\"{name}\" is not a valid {what} name\n  help: use 1 to {NAME_LEN_MAX} letters, digits, - or _"
        )));
    }
    Ok(name.to_owned())
}

fn addresses(all: &[String]) -> Result<Vec<SocketAddr>, ApiError> {
    if all.is_empty() || all.len() > CLUSTER_ADDRESSES_MAX {
        return Err(ApiError::usage(format!(
            "a member needs 1 to {CLUSTER_ADDRESSES_MAX} addresses, but {} were given\n  \
             help: pass `--address` with an address at which the other members can reach this node",
            all.len()
        )));
    }
    let mut parsed = Vec::new();
    for text in all {
        let address = cluster_address(text).map_err(|why| ApiError::usage(format!("--address: {why}")))?;
        if parsed.contains(&address) {
            return Err(ApiError::usage(format!("--address {address} is given twice")));
        }
        parsed.push(address);
    }
    Ok(parsed)
}

fn forming(
    node: &Node,
    own: Option<&str>,
    all: &[String],
    Operator(by): Operator,
) -> Result<Forming, ApiError> {
    let own = own.map_or_else(|| Ok(node.core.config.name.clone()), |own| name("node", own))?;
    Ok(Forming { node: own, addresses: addresses(all)?, by })
}

/// Runs `work` in its own task, so that it completes even if the client disconnects.
async fn whole<T: Send + 'static>(
    work: impl Future<Output = Result<T, FormError>> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::spawn(work).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ApiError::unreachable("the daemon is shutting down")),
    }
}

fn joined(cluster: &Cluster) -> Joined {
    let (id, name) = cluster.cluster();
    Joined {
        cluster: name.to_owned(),
        cluster_id: id.to_string(),
        node_id: cluster.id().0,
        node: cluster.name().to_owned(),
        role: cluster.role().name().into(),
        policy_revision: cluster.policy().borrow().as_ref().map(|p| p.revision),
    }
}

pub(super) async fn init(node: Arc<Node>, asker: Operator, request: InitRequest) -> Answer<Joined> {
    let InitRequest { name: cluster, node: own, addresses } = request;
    let cluster = name("cluster", &cluster)?;
    if node.trial.note().is_some() {
        return Err(ApiError::gate(
            "cannot create a cluster while the active policy is awaiting confirmation; nothing was \
             changed\n  \
             help: run `tidegate policy confirm` or wait for the automatic rollback, then run `tidegate \
             cluster init` again",
        ));
    }
    let forming = forming(&node, own.as_deref(), &addresses, asker)?;
    let cluster = whole(async move { node.member_starter.init(&node.core, cluster, forming).await }).await?;
    Ok(joined(&cluster))
}

pub(super) async fn join(node: Arc<Node>, asker: Operator, request: JoinRequest) -> Answer<Joined> {
    let JoinRequest { token, node: own, addresses } = request;
    let forming = forming(&node, own.as_deref(), &addresses, asker)?;
    let member = node.clone();
    let cluster =
        whole(async move { member.member_starter.join_by_token(&member.core, &token, forming).await })
            .await?;
    // The join has already succeeded. Wait for the policy anyway, because the operator expects the node to
    // forward once the command returns.
    let end = Instant::now() + FIRST_POLICY_MAX;
    while cluster.role() == Role::Node
        && node.core.membership.view().enforced.is_none()
        && Instant::now() < end
    {
        tokio::time::sleep(FIRST_POLICY_LOOK).await;
    }
    Ok(joined(&cluster))
}

fn role(text: &str) -> Result<Role, ApiError> {
    [Role::Node, Role::Witness]
        .into_iter()
        .find(|role| role.name() == text)
        .ok_or_else(|| ApiError::usage(format!("--role {text}: the role must be `node` or `witness`")))
}

pub(super) async fn create_token(
    node: Arc<Node>,
    Operator(by): Operator,
    TokenRequest { ttl_ms, role: wanted }: TokenRequest,
) -> Answer<TokenCreated> {
    let cluster = member(&node)?;
    let wanted = role(wanted.as_str())?;
    if !TTL_MS.contains(&ttl_ms) {
        return Err(ApiError::usage(
            "`--ttl` is out of range\n  help: give a duration from 1s to 7d, such as 10m",
        ));
    }
    let expires_ms = unix_ms() + ttl_ms;
    let token = cluster.create_token(wanted, Duration::from_millis(ttl_ms), &by, PROPOSE_MAX).await?;
    Ok(TokenCreated {
        id: token.token.to_string(),
        token: token.to_string(),
        role: wanted.name().into(),
        expires_at: rfc3339_ms(expires_ms),
    })
}

pub(super) async fn tokens(node: Arc<Node>) -> Answer<TokenList> {
    let (state, current) = look(&member(&node)?).await;
    let now_ms = unix_ms();
    let tokens = state.tokens.iter().map(|(id, token)| show_token(&state, *id, token, now_ms)).collect();
    Ok(TokenList { current, tokens })
}

fn show_token(state: &ClusterState, id: TokenId, token: &Token, now_ms: u64) -> TokenShow {
    let used_by = token.used.map(|(node, _)| node);
    TokenShow {
        id: id.to_string(),
        role: token.role.name().into(),
        state: match used_by {
            Some(_) => "used",
            None if token.expires_unix_ms < now_ms => "expired",
            None => "open",
        }
        .to_owned(),
        expires_at: rfc3339_ms(token.expires_unix_ms),
        used_by_id: used_by.map(|node| node.0),
        used_by: used_by.map(|node| name_of(state, node)),
    }
}

pub(super) async fn revoke_token(
    node: Arc<Node>,
    Operator(by): Operator,
    RevokeRequest { id }: RevokeRequest,
) -> Answer<NoChoice> {
    let cluster = member(&node)?;
    let token = TokenId::parse(&id).or_else(|| JoinToken::parse(&id).ok().map(|t| t.token));
    let token = token.ok_or_else(|| {
        ApiError::usage(format!(
            "\"{id}\" is not a valid token ID\n  help: see `tidegate cluster token list`"
        ))
    })?;
    done(cluster.propose(Command::RevokeToken { token }, &by, PROPOSE_MAX).await?)?;
    Ok(NoChoice {})
}

/// Returns the status of all members, including the report that each member sends about itself.
async fn all(cluster: &Cluster, node: &Node, state: &ClusterState) -> Vec<MemberStatus> {
    let reports = cluster.reports(READ_MAX).await;
    report::members(&cluster.health(), state, &node.core.membership.view(), reports)
}

pub(super) async fn members(node: Arc<Node>) -> Answer<Members> {
    let cluster = member(&node)?;
    let (state, current) = look(&cluster).await;
    Ok(Members {
        cluster: state.name.clone(),
        generation: state.generation,
        current,
        format: state.format.0,
        members: all(&cluster, &node, &state).await,
        removed: former(&state),
    })
}

fn former(state: &ClusterState) -> Vec<FormerMember> {
    state.removed.iter().map(|(id, name)| FormerMember { node_id: id.0, node: name.clone() }).collect()
}

pub(super) async fn remove(
    node: Arc<Node>,
    Operator(by): Operator,
    RemoveRequest { node: which, preview }: RemoveRequest,
) -> Answer<Removal> {
    let cluster = member(&node)?;
    let state = cluster.read(PROPOSE_MAX).await?;
    let id = state.find(&which).ok_or_else(|| {
        ApiError::not_found(format!(
            "no member has the name or ID {which}\n  help: see `tidegate cluster members`"
        ))
    })?;
    let members = all(&cluster, &node, &state).await;
    let member = members.into_iter().find(|m| m.node_id == id.0);
    let member =
        member.ok_or_else(|| ApiError::not_found(format!("{which} is no longer a cluster member")))?;
    if !preview {
        done(cluster.remove(id, &by, PROPOSE_MAX).await?)?;
    }
    Ok(Removal { member, voters: state.voters().len() as u32 })
}

pub(super) async fn rotate(
    node: Arc<Node>,
    Operator(by): Operator,
    NoChoice {}: NoChoice,
) -> Answer<Rotated> {
    let cluster = member(&node)?;
    let nodes = cluster.rotate_all(&by, ROTATE_MAX).await?.into_iter().map(|(id, node, result)| {
        let (expires, error) = match result {
            Ok(unix_s) => (Some(rfc3339_s(unix_s)), None),
            Err(why) => (None, Some(why)),
        };
        RotatedNode { node_id: id.0, node, certificate_expires_at: expires, error }
    });
    Ok(Rotated { nodes: nodes.collect() })
}

pub(super) async fn recover(
    node: Arc<Node>,
    Operator(by): Operator,
    RecoverRequest { preview }: RecoverRequest,
) -> Answer<Recovery> {
    let cluster = MemberStarter::may_recover(&node.core)?;
    let state = cluster.state().borrow().clone();
    let fenced: Vec<_> = state
        .members
        .iter()
        .filter(|(id, _)| **id != cluster.id())
        .map(|(id, m)| FormerMember { node_id: id.0, node: m.name.clone() })
        .collect();
    let own = cluster.name().to_owned();
    let (cluster, generation) = match preview {
        true => (cluster, state.generation),
        false => whole(async move { node.member_starter.recover(&node.core, &by).await }).await?,
    };
    let policy_revision = cluster.policy().borrow().as_ref().map(|p| p.revision);
    Ok(Recovery { generation, node: own, fenced, policy_revision })
}

pub(super) async fn history(node: Arc<Node>, HistoryQuery { last }: HistoryQuery) -> Answer<ClusterHistory> {
    let (state, current) = look(&member(&node)?).await;
    let older = last.map_or(0, |last| state.audit.len().saturating_sub(last));
    let entries = state.audit.iter().skip(older).map(|e| HistoryEntry {
        index: e.index,
        at: rfc3339_ms(e.at_unix_ms),
        by: e.by.clone(),
        via: name_of(&state, e.via),
        what: tidegate_sync::cluster::display_text(&e.what),
        outcome: tidegate_sync::cluster::display_text(&e.outcome),
    });
    let older = last.map_or(0, |last| state.ageing_turns.len().saturating_sub(last));
    let ageing = state.ageing_turns.iter().skip(older).map(|turn| AgeingEpoch {
        epoch: turn.epoch,
        at: rfc3339_ms(turn.at_unix_ms),
        aggressive: turn.on,
        cause: turn.reason.clone(),
        via: name_of(&state, turn.via),
    });
    Ok(ClusterHistory { current, entries: entries.collect(), ageing: ageing.collect() })
}
