//! Handles the `tidegate cluster` and `tidegate sync` subcommands. This file covers status, membership, join
//! tokens, certificate rotation, recovery and history.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `impact` | Predicting the effect of a member's failure |
//! | `occupancy` | Session table usage across the cluster |
//! | `sync` | The state of session replication, and resyncs |
//!
//! `cluster switchover` and `cluster failover` are in `commands::redundancy`, and `cluster remove --stolen` is in
//! `commands::remove_stolen`.

pub(crate) mod impact;
pub(crate) mod occupancy;
pub(crate) mod sync;

use crate::cluster::confirmation::members_behind;
use crate::cluster::{ClusterSetupError, CreateOrJoinParams, MemberStarter, report};
use crate::commands::error::{ApiError, ApiResult};
use crate::core::display::member_name;
use crate::node::Node;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::timestamp::{rfc3339_from_unix_ms, rfc3339_from_unix_s};
use tidegate_api::{
    AgeingEpoch, ClusterHistory, ClusterStatus, CreatedToken, EmptyBody, FormerMember, HistoryEntry,
    HistoryQuery, InitRequest, JoinRequest, JoinResponse, MemberList, MemberStatus, NodeRotationResult,
    Operator, RecoverRequest, RecoverResponse, RemoveRequest, RemoveResponse, RevokeRequest, RevokeResponse,
    RotateResponse, TokenInfo, TokenList, TokenRequest, UnansweredNode,
};
use tidegate_config::{ADDRESSES_PER_MEMBER_MAX, parse_cluster_address};
use tidegate_sync::cluster::{ClusterState, JoinToken, NodeId, Outcome, Role, TokenId, TokenRecord};
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState};
use tidegate_util::unix_ms;

/// Timeout for committing a change, including any Raft elections.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a read waits for the latest state before it falls back to this node's local state.
const LINEARIZABLE_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for members to rotate their certificates.
const CERTIFICATE_ROTATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for a newly joined node to enforce the cluster's policy.
const POLICY_ENFORCEMENT_AFTER_JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const POST_JOIN_POLICY_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Valid range for the lifetime of a join token.
const TOKEN_TTL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 24 * 3_600 * 1_000;
/// Maximum length of a cluster or node name.
const NAME_LEN_MAX: usize = 63;

/// Returns the cluster handle, or an error for the operator if this node is not a member.
pub(crate) fn require_cluster(node: &Node) -> Result<LocalClusterMember, ApiError> {
    Ok(node.core.membership.cluster().ok_or(ClusterSetupError::NotMember)?)
}

/// Returns the latest cluster state and `true`. If the read fails, for example without quorum, returns this
/// node's local state and `false`.
pub(crate) async fn read_state_with_freshness_flag(
    cluster: &LocalClusterMember,
) -> (Arc<ClusterState>, bool) {
    match cluster.linearizable_read(LINEARIZABLE_READ_TIMEOUT).await {
        Ok(state) => (state, true),
        Err(_) => (cluster.subscribe_state().borrow().clone(), false),
    }
}

/// Converts a refused proposal into an error.
pub(crate) fn require_proposal_accepted(outcome: Outcome) -> Result<Outcome, ApiError> {
    match outcome {
        Outcome::Refused(refusal) => Err(refusal.into()),
        outcome => Ok(outcome),
    }
}

pub(crate) async fn cluster_status(node: Arc<Node>) -> ApiResult<ClusterStatus> {
    let cluster = require_cluster(&node)?;
    Ok(report::cluster_status(&cluster, &node.core.membership).await)
}

fn validate_name(kind: &str, name: &str) -> Result<String, ApiError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if name.is_empty() || name.len() > NAME_LEN_MAX || !name.chars().all(is_allowed) {
        return Err(ApiError::usage(format!(
            "\"{name}\" is not a valid {kind} name\n  help: use 1 to {NAME_LEN_MAX} letters, digits, - or _"
        )));
    }
    Ok(name.to_owned())
}

fn parse_addresses(address_texts: &[String]) -> Result<Vec<SocketAddr>, ApiError> {
    if address_texts.is_empty() || address_texts.len() > ADDRESSES_PER_MEMBER_MAX {
        return Err(ApiError::usage(format!(
            "a member needs 1 to {ADDRESSES_PER_MEMBER_MAX} addresses, but {} were given\n  \
             help: pass `--address` with an address at which the other members can reach this node",
            address_texts.len()
        )));
    }
    let mut parsed = Vec::new();
    for text in address_texts {
        let address =
            parse_cluster_address(text).map_err(|reason| ApiError::usage(format!("--address: {reason}")))?;
        if parsed.contains(&address) {
            return Err(ApiError::usage(format!("--address {address} is given twice")));
        }
        parsed.push(address);
    }
    Ok(parsed)
}

fn create_or_join_params(
    node: &Node,
    node_name: Option<&str>,
    address_texts: &[String],
    Operator(requested_by): Operator,
) -> Result<CreateOrJoinParams, ApiError> {
    let node_name = node_name
        .map_or_else(|| Ok(node.core.config.name.clone()), |node_name| validate_name("node", node_name))?;
    Ok(CreateOrJoinParams { node_name, advertised_addresses: parse_addresses(address_texts)?, requested_by })
}

/// Runs `work` in its own task, so that it completes even if the client disconnects.
async fn run_uncancellable<T: Send + 'static>(
    work: impl Future<Output = Result<T, ClusterSetupError>> + Send + 'static,
) -> Result<T, ApiError> {
    match tokio::spawn(work).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ApiError::unreachable("the daemon is shutting down")),
    }
}

fn join_response(cluster: &LocalClusterMember, changed: bool) -> JoinResponse {
    let (id, name) = cluster.cluster_id_and_name();
    JoinResponse {
        cluster: name.to_owned(),
        cluster_id: id.to_string(),
        node_id: cluster.local_node_id().0,
        node: cluster.local_node_name().to_owned(),
        role: cluster.role().into_str().into(),
        policy_revision: cluster.subscribe_policy().borrow().as_ref().map(|p| p.revision),
        changed,
        unanswered_nodes: Vec::new(),
        discarded_lists_file: None,
    }
}

/// Returns true unless this node was removed or fenced.
fn is_current_member(cluster: &LocalClusterMember) -> bool {
    matches!(cluster.health().membership_state, MembershipState::Member | MembershipState::StoreFailed { .. })
}

/// Answers a refused `init` or `join`. Reports success without a change if this node is a current member of a
/// cluster for which `is_requested` returns true. Otherwise returns `error`.
fn unchanged_membership_or(
    error: ApiError,
    node: &Node,
    is_requested: impl FnOnce(&LocalClusterMember) -> bool,
) -> ApiResult<JoinResponse> {
    match node.core.membership.cluster() {
        Some(cluster) if is_current_member(&cluster) && is_requested(&cluster) => {
            Ok(join_response(&cluster, false))
        }
        _ => Err(error),
    }
}

pub(crate) async fn init(
    node: Arc<Node>,
    operator: Operator,
    request: InitRequest,
) -> ApiResult<JoinResponse> {
    let InitRequest { cluster_name, node: node_name, addresses, if_needed } = request;
    let name: String = validate_name("cluster", &cluster_name)?;
    if node.commit_confirm.awaiting_confirmation_notice().is_some() {
        return Err(ApiError::refused(
            "cannot create a cluster while the active policy is awaiting confirmation; nothing was \
             changed\n  \
             help: run `tidegate policy confirm` or wait for the automatic rollback, then run `tidegate \
             cluster init` again",
        ));
    }
    let params = create_or_join_params(&node, node_name.as_deref(), &addresses, operator)?;
    let founder: Arc<Node> = node.clone();
    let created: Result<LocalClusterMember, ApiError> = run_uncancellable(async move {
        let created = founder.member_starter.init_cluster(&founder.core, name, params).await;
        created.inspect(|_| founder.retire_policy_file())
    })
    .await;
    match created {
        Ok(cluster) => Ok(join_response(&cluster, true)),
        Err(error) => unchanged_membership_or(error, &node, |cluster| {
            if_needed && cluster.cluster_id_and_name().1 == cluster_name
        }),
    }
}

pub(crate) async fn join(
    node: Arc<Node>,
    operator: Operator,
    request: JoinRequest,
) -> ApiResult<JoinResponse> {
    let JoinRequest { token, node: node_name, addresses, if_needed, discard_lists } = request;
    // The fingerprint identifies the cluster even if the token is used, expired or no longer recorded.
    let token_ca_sha256: Option<[u8; 32]> = JoinToken::parse(&token).ok().map(|token| token.ca_sha256);
    let params = create_or_join_params(&node, node_name.as_deref(), &addresses, operator)?;
    let joining_node = node.clone();
    let joined: Result<(LocalClusterMember, Option<PathBuf>), ApiError> = run_uncancellable(async move {
        let joined = joining_node
            .member_starter
            .join_by_token(&joining_node.core, &token, params, discard_lists)
            .await;
        joined.inspect(|_| joining_node.retire_policy_file())
    })
    .await;
    let (cluster, copy) = match joined {
        Ok(joined) => joined,
        Err(error) => {
            return unchanged_membership_or(error, &node, |cluster| {
                if_needed && token_ca_sha256 == Some(cluster.ca_sha256())
            });
        }
    };
    // The join has already succeeded. Wait for the policy anyway, because the operator expects the node to
    // forward once the command returns.
    let deadline = Instant::now() + POLICY_ENFORCEMENT_AFTER_JOIN_TIMEOUT;
    while cluster.role() == Role::Node
        && node.core.membership.policy_enforcement().enforced_revision.is_none()
        && Instant::now() < deadline
    {
        tokio::time::sleep(POST_JOIN_POLICY_POLL_INTERVAL).await;
    }
    let unanswered_nodes: Vec<UnansweredNode> = members_behind(&cluster).await;
    let discarded_lists_file: Option<String> = copy.map(|file| file.display().to_string());
    Ok(JoinResponse { unanswered_nodes, discarded_lists_file, ..join_response(&cluster, true) })
}

fn parse_role(text: &str) -> Result<Role, ApiError> {
    [Role::Node, Role::Witness]
        .into_iter()
        .find(|role| role.into_str() == text)
        .ok_or_else(|| ApiError::usage(format!("--role {text}: the role must be `node` or `witness`")))
}

pub(crate) async fn create_token(
    node: Arc<Node>,
    Operator(by): Operator,
    TokenRequest { ttl_ms, role: token_role }: TokenRequest,
) -> ApiResult<CreatedToken> {
    let cluster = require_cluster(&node)?;
    let token_role = parse_role(token_role.as_str())?;
    if !TOKEN_TTL_RANGE_MS.contains(&ttl_ms) {
        return Err(ApiError::usage(
            "`--ttl` is out of range\n  help: give a duration from 1s to 7d, such as 10m",
        ));
    }
    let expires_ms = unix_ms() + ttl_ms;
    let token =
        cluster.create_join_token(token_role, Duration::from_millis(ttl_ms), &by, PROPOSAL_TIMEOUT).await?;
    let unanswered_nodes: Vec<UnansweredNode> = members_behind(&cluster).await;
    Ok(CreatedToken {
        id: token.token.to_string(),
        token: token.to_string(),
        role: token_role.into_str().into(),
        expires_at: rfc3339_from_unix_ms(expires_ms),
        unanswered_nodes,
    })
}

pub(crate) async fn list_tokens(node: Arc<Node>) -> ApiResult<TokenList> {
    let (state, is_current) = read_state_with_freshness_flag(&require_cluster(&node)?).await;
    let now_ms = unix_ms();
    let tokens = state.tokens.iter().map(|(id, token)| token_info(&state, *id, token, now_ms)).collect();
    Ok(TokenList { is_up_to_date: is_current, tokens })
}

fn token_info(state: &ClusterState, id: TokenId, token: &TokenRecord, now_ms: u64) -> TokenInfo {
    let used_by = token.used_by_node_and_key_hash.map(|(node, _)| node);
    TokenInfo {
        id: id.to_string(),
        role: token.role.into_str().into(),
        state: match used_by {
            Some(_) => "used",
            None if token.expires_unix_ms < now_ms => "expired",
            None => "open",
        }
        .to_owned(),
        expires_at: rfc3339_from_unix_ms(token.expires_unix_ms),
        used_by_id: used_by.map(|node| node.0),
        used_by: used_by.map(|node| member_name(state, node)),
    }
}

pub(crate) async fn revoke_token(
    node: Arc<Node>,
    Operator(by): Operator,
    RevokeRequest { id_or_token: id }: RevokeRequest,
) -> ApiResult<RevokeResponse> {
    let cluster = require_cluster(&node)?;
    let token = TokenId::parse(&id).or_else(|| JoinToken::parse(&id).ok().map(|t| t.token));
    let token = token.ok_or_else(|| {
        ApiError::usage(format!(
            "\"{id}\" is not a valid token ID\n  help: see `tidegate cluster token list`"
        ))
    })?;
    require_proposal_accepted(cluster.revoke_join_token(token, &by, PROPOSAL_TIMEOUT).await?)?;
    Ok(RevokeResponse { unanswered_nodes: members_behind(&cluster).await })
}

/// Returns the status of all members, including the report that each member sends about itself.
async fn member_statuses(
    cluster: &LocalClusterMember,
    node: &Node,
    state: &ClusterState,
) -> Vec<MemberStatus> {
    let reports = cluster.collect_status_reports(LINEARIZABLE_READ_TIMEOUT).await;
    report::member_statuses(&cluster.health(), state, &node.core.membership.policy_enforcement(), reports)
}

pub(crate) async fn list_members(node: Arc<Node>) -> ApiResult<MemberList> {
    let cluster = require_cluster(&node)?;
    let (state, is_current) = read_state_with_freshness_flag(&cluster).await;
    Ok(MemberList {
        cluster: state.name.clone(),
        recovery_generation: state.generation,
        is_up_to_date: is_current,
        data_format_version: state.format.0,
        members: member_statuses(&cluster, &node, &state).await,
        removed: former_members(&state),
    })
}

fn former_members(state: &ClusterState) -> Vec<FormerMember> {
    state
        .removed_members
        .iter()
        .map(|(id, name)| FormerMember { node_id: id.0, node: name.clone() })
        .collect()
}

pub(crate) async fn remove_member(
    node: Arc<Node>,
    Operator(by): Operator,
    RemoveRequest { node: name_or_id, preview }: RemoveRequest,
) -> ApiResult<RemoveResponse> {
    let cluster = require_cluster(&node)?;
    let state = cluster.linearizable_read(PROPOSAL_TIMEOUT).await?;
    let id = state.find_member(&name_or_id).ok_or_else(|| {
        ApiError::not_found(format!(
            "no member has the name or ID {name_or_id}\n  help: see `tidegate cluster members`"
        ))
    })?;
    let members = member_statuses(&cluster, &node, &state).await;
    let member = members.into_iter().find(|m| m.node_id == id.0);
    let member =
        member.ok_or_else(|| ApiError::not_found(format!("{name_or_id} is no longer a cluster member")))?;
    let mut unanswered_nodes: Vec<UnansweredNode> = Vec::new();
    if !preview {
        require_proposal_accepted(cluster.remove_member(id, &by, PROPOSAL_TIMEOUT).await?)?;
        unanswered_nodes = remaining_members_behind(&cluster, &[id]).await;
    }
    Ok(RemoveResponse { member, voters_before_removal: state.voters().len() as u32, unanswered_nodes })
}

/// Returns the members that missed the removal of the members `removed`.
pub(crate) async fn remaining_members_behind(
    cluster: &LocalClusterMember,
    removed: &[NodeId],
) -> Vec<UnansweredNode> {
    // A node that has removed itself cannot query the members any more.
    if removed.contains(&cluster.local_node_id()) {
        return Vec::new();
    }
    let mut behind: Vec<UnansweredNode> = members_behind(cluster).await;
    // This node's copy of the state may still list the removed members.
    behind.retain(|member| !removed.contains(&NodeId(member.node_id.into())));
    behind
}

pub(crate) async fn rotate_certificates(
    node: Arc<Node>,
    Operator(by): Operator,
    EmptyBody {}: EmptyBody,
) -> ApiResult<RotateResponse> {
    let cluster = require_cluster(&node)?;
    let nodes = cluster.rotate_all_certificates(&by, CERTIFICATE_ROTATION_TIMEOUT).await?.into_iter().map(
        |(id, node, result)| {
            let (expires_at, error) = match result {
                Ok(unix_s) => (Some(rfc3339_from_unix_s(unix_s)), None),
                Err(reason) => (None, Some(reason)),
            };
            NodeRotationResult { node_id: id.0, node, certificate_expires_at: expires_at, error }
        },
    );
    Ok(RotateResponse { nodes: nodes.collect() })
}

pub(crate) async fn recover_cluster(
    node: Arc<Node>,
    Operator(by): Operator,
    RecoverRequest { preview }: RecoverRequest,
) -> ApiResult<RecoverResponse> {
    let cluster = MemberStarter::check_recovery_allowed(&node.core)?;
    let state = cluster.subscribe_state().borrow().clone();
    let fenced: Vec<_> = state
        .members
        .iter()
        .filter(|(id, _)| **id != cluster.local_node_id())
        .map(|(id, m)| FormerMember { node_id: id.0, node: m.name.clone() })
        .collect();
    let node_name = cluster.local_node_name().to_owned();
    let (cluster, generation) = match preview {
        true => (cluster, state.generation),
        false => {
            run_uncancellable(
                async move { node.member_starter.recover_as_sole_member(&node.core, &by).await },
            )
            .await?
        }
    };
    let policy_revision = cluster.subscribe_policy().borrow().as_ref().map(|p| p.revision);
    Ok(RecoverResponse { recovery_generation: generation, node: node_name, fenced, policy_revision })
}

pub(crate) async fn cluster_history(
    node: Arc<Node>,
    HistoryQuery { max_newest_entries: last }: HistoryQuery,
) -> ApiResult<ClusterHistory> {
    let (state, is_current) = read_state_with_freshness_flag(&require_cluster(&node)?).await;
    let skipped = last.map_or(0, |last| state.audit.len().saturating_sub(last));
    let entries = state.audit.iter().skip(skipped).map(|e| HistoryEntry {
        raft_log_index: e.raft_log_index,
        requested_at: rfc3339_from_unix_ms(e.at_unix_ms),
        requested_by: e.requested_by.clone(),
        receiving_node: member_name(&state, e.via_node),
        description: tidegate_sync::cluster::stored_text_for_display(&e.description),
        outcome: tidegate_sync::cluster::stored_text_for_display(&e.outcome),
    });
    let skipped = last.map_or(0, |last| state.ageing_history.len().saturating_sub(last));
    let ageing = state.ageing_history.iter().skip(skipped).map(|transition| AgeingEpoch {
        epoch: transition.epoch,
        started_at: rfc3339_from_unix_ms(transition.at_unix_ms),
        aggressive: transition.is_aggressive,
        cause: transition.reason.clone(),
        proposing_node: member_name(&state, transition.proposing_node),
    });
    Ok(ClusterHistory {
        is_up_to_date: is_current,
        entries: entries.collect(),
        ageing_epochs: ageing.collect(),
    })
}
