//! Raft proposals and linearizable reads. Both go through the current leader and are retried across leader
//! changes.

use super::rpc::{self, RpcRequest, RpcResponse};
use super::{LinearizableReadError, MembershipState, ProposeError};
use crate::member::counters::increment;
use crate::member::format_lag::FormatLag;
use crate::member::input::RaftInput;
use crate::member::shared::SharedMemberState;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Outcome, Proposal, RequestId, Role};
use tidegate_sync::format::Format;
use tidegate_sync::raft;
use tidegate_util::unix_ms;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Delay before retrying a proposal or read after an unsuccessful attempt.
const RETRY_DELAY: Duration = Duration::from_millis(25);
/// A proposal without a response is resent after this time. The log deduplicates it.
const PROPOSAL_RESEND_INTERVAL: Duration = Duration::from_secs(2);
/// A read without a response is retried after this time.
const RAFT_READ_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// Time for which a change waits for a newer format, which members that were upgraded together reach soon after they start.
const FORMAT_RAISE_WAIT: Duration = Duration::from_secs(3);
/// Maximum length of the requesting user's name, in characters.
pub(crate) const MAX_REQUESTER_CHARS: usize = 256;

/// The result of one attempt to submit a proposal.
enum ProposalAttemptResult {
    Applied(Outcome),
    /// This attempt certainly did not add the proposal to any log.
    NotAppended(String),
    /// The proposal may be in a log.
    MaybeAppended(String),
    /// The proposal is invalid or too large, so no leader would accept it.
    Invalid(String),
}

/// Fails on a witness, which may not change the cluster state even at its own operator's request.
pub(crate) fn check_may_propose(shared: &SharedMemberState) -> Result<(), ProposeError> {
    if shared.role == Role::Node {
        return Ok(());
    }
    let state = shared.cluster_state();
    let firewall_nodes = state.members.values().filter(|member| member.role == Role::Node);
    let node_names = firewall_nodes.map(|member| member.name.as_str()).collect::<Vec<_>>().join(" or ");
    Err(ProposeError::Witness { firewall_nodes: node_names })
}

pub(crate) fn format_lag(shared: &SharedMemberState, needed: Format) -> Option<FormatLag> {
    let state = shared.cluster_state();
    (state.format < needed).then(|| {
        let peers = shared.peers.health(shared.id, &state).into_iter();
        FormatLag::new(
            state.format,
            needed,
            peers.map(|it| (it.name, it.newest_supported_format, it.software_build)),
        )
    })
}

pub(crate) async fn require_format(shared: &SharedMemberState, needed: Format) -> Result<(), ProposeError> {
    if format_lag(shared, needed).is_some_and(|lag| lag.may_end_by_itself()) {
        let mut state = shared.cluster_state.subscribe();
        let _ = timeout(FORMAT_RAISE_WAIT, state.wait_for(|it| it.format >= needed)).await;
    }
    format_lag(shared, needed).map(ProposeError::FormatTooOld).map_or(Ok(()), Err)
}

/// Submits a proposal and retries until it has an outcome or times out.
pub(crate) async fn propose(
    shared: &Arc<SharedMemberState>,
    command: Command,
    requester: &str,
    time_limit: Duration,
) -> Result<Outcome, ProposeError> {
    if !command.affects_only_member(shared.id) {
        check_may_propose(shared)?;
    }
    require_format(shared, command.min_format()).await?;
    increment(&shared.counters.proposals_submitted);
    let requester = crate::quic::hello::sanitize_for_log(requester, MAX_REQUESTER_CHARS);
    let proposal = Proposal {
        id: RequestId(rand::random()),
        requested_by: requester,
        via_node: shared.id,
        at_unix_ms: unix_ms(),
        command,
    };
    let (start, mut leader_last_seen) = (Instant::now(), Instant::now());
    let (deadline, mut maybe_appended, mut last_error) =
        (start + time_limit, false, "no quorum: no Raft leader is reachable".to_owned());
    let mut state = shared.cluster_state.subscribe();
    loop {
        // Any of the earlier attempts may have been committed and applied in the meantime.
        if let Some(outcome) = state.borrow_and_update().proposal_outcome(&proposal.id) {
            return Ok(outcome.clone());
        }
        check_still_member(shared).map_err(ProposeError::NotParticipating)?;
        let now = Instant::now();
        let (leader, has_quorum) = {
            let status = shared.raft_status.borrow();
            // Do not send to an unresponsive leader. It would not accept the proposal, yet the outcome would
            // have to be reported as unknown.
            (status.leader.filter(|_| status.has_quorum), status.has_quorum)
        };
        if has_quorum {
            leader_last_seen = now;
        }
        let leader_wait_expired =
            (now - leader_last_seen) >= shared.options.leader_wait_timeout && !maybe_appended;
        if now >= deadline || leader_wait_expired {
            return Err(match maybe_appended {
                true => ProposeError::OutcomeUnknown { id: proposal.id, waited: time_limit },
                false => ProposeError::NoQuorum(describe_no_quorum(shared, &last_error)),
            });
        }
        let attempt_timeout =
            (deadline - now).min(PROPOSAL_RESEND_INTERVAL + extra_policy_transfer_time(&proposal.command));
        let attempt = match leader {
            None => ProposalAttemptResult::NotAppended("no quorum: no Raft leader is reachable".to_owned()),
            // On a stalled disk, the Raft thread does not even take the proposal.
            Some(id) if id == shared.id => {
                timeout(deadline - now, propose_locally(shared, &proposal, attempt_timeout))
                    .await
                    .unwrap_or_else(|_| {
                        ProposalAttemptResult::MaybeAppended("Raft is not responding on this node".to_owned())
                    })
            }
            Some(id) => forward_to_leader(shared, id, &proposal, attempt_timeout).await,
        };
        match attempt {
            ProposalAttemptResult::Applied(outcome) => return Ok(outcome),
            ProposalAttemptResult::Invalid(reason) if !maybe_appended => {
                return Err(ProposeError::Invalid(reason));
            }
            ProposalAttemptResult::Invalid(reason) | ProposalAttemptResult::NotAppended(reason) => {
                last_error = reason
            }
            ProposalAttemptResult::MaybeAppended(reason) => (maybe_appended, last_error) = (true, reason),
        }
        let _ = timeout(RETRY_DELAY, state.changed()).await;
    }
}

/// Returns the extra time allowed for transferring a large policy, assuming a slow sync network of 256 KiB/s.
fn extra_policy_transfer_time(command: &Command) -> Duration {
    match command {
        Command::ApplyPolicy { text, .. } | Command::ApplyCommentedPolicy { text, .. } => {
            Duration::from_secs(text.len() as u64 >> 18)
        }
        _ => Duration::ZERO,
    }
}

fn check_still_member(shared: &SharedMemberState) -> Result<(), MembershipState> {
    match shared.membership_state() {
        MembershipState::Member => Ok(()),
        other => Err(other),
    }
}

/// Appends the names of the unreachable voters to the error message `reason`.
fn describe_no_quorum(shared: &SharedMemberState, reason: &str) -> String {
    let state = shared.cluster_state();
    let peers = shared.peers.health(shared.id, &state);
    let unreachable: Vec<_> = peers
        .iter()
        .filter(|p| !p.outbound_connected && state.members.get(&p.id).is_some_and(|m| m.voter))
        .map(|p| p.name.as_str())
        .collect();
    match unreachable.is_empty() {
        true => reason.to_owned(),
        false => format!("{reason}; unreachable voters: {}", unreachable.join(", ")),
    }
}

/// Appends the proposal to this node's log, and waits until it is applied or this node loses leadership.
async fn propose_locally(
    shared: &Arc<SharedMemberState>,
    proposal: &Proposal,
    time_limit: Duration,
) -> ProposalAttemptResult {
    let (reply, appended) = oneshot::channel();
    let term = shared.raft_status.borrow().term;
    let input = RaftInput::Propose { proposal: Box::new(proposal.clone()), reply };
    if !shared.send_to_raft(input) {
        return ProposalAttemptResult::NotAppended(
            "Raft is overloaded or has stopped on this node".to_owned(),
        );
    }
    match appended.await {
        Ok(Ok(())) => {}
        Ok(Err(raft::RaftProposeError::NotLeader { .. })) => {
            return ProposalAttemptResult::NotAppended(
                "the Raft leader changed during the request; try again".to_owned(),
            );
        }
        Ok(Err(error @ raft::RaftProposeError::TooLong { .. })) => {
            return ProposalAttemptResult::Invalid(error.to_string());
        }
        Ok(Err(error)) => return ProposalAttemptResult::NotAppended(error.to_string()),
        // The Raft thread exited, possibly after accepting the proposal.
        Err(_) => return ProposalAttemptResult::MaybeAppended("Raft has stopped on this node".to_owned()),
    }
    let (mut state, mut status) = (shared.cluster_state.subscribe(), shared.raft_status.subscribe());
    let applied = async {
        let state = state.wait_for(|s| s.proposal_outcome(&proposal.id).is_some()).await;
        state.ok().and_then(|s| s.proposal_outcome(&proposal.id).cloned())
    };
    let leadership_lost = status.wait_for(|s| s.leader != Some(shared.id) || s.term != term);
    tokio::select! {
        biased;
        outcome = timeout(time_limit, applied) => match outcome {
            Ok(Some(outcome)) => ProposalAttemptResult::Applied(outcome),
            _ => ProposalAttemptResult::MaybeAppended("the Raft leader has no quorum".to_owned()),
        },
        _ = leadership_lost => ProposalAttemptResult::MaybeAppended("the Raft leader changed before the change was committed".to_owned()),
    }
}

async fn forward_to_leader(
    shared: &Arc<SharedMemberState>,
    leader: NodeId,
    proposal: &Proposal,
    time_limit: Duration,
) -> ProposalAttemptResult {
    let connection = match shared.peers.outbound_connection(leader) {
        Ok(connection) => connection,
        Err(reason) => {
            return ProposalAttemptResult::NotAppended(format!(
                "the Raft leader (node {leader}) is unreachable: {reason}"
            ));
        }
    };
    let request = RpcRequest::Propose(proposal.clone());
    // The outcome may also arrive through the log, before the RPC response.
    let mut state = shared.cluster_state.subscribe();
    let applied = async {
        let state = state.wait_for(|s| s.proposal_outcome(&proposal.id).is_some()).await;
        state.ok().and_then(|s| s.proposal_outcome(&proposal.id).cloned())
    };
    let response = tokio::select! {
        response = rpc::call(&connection, &request, time_limit) => response,
        Some(outcome) = applied => return ProposalAttemptResult::Applied(outcome),
    };
    match response {
        Ok(RpcResponse::Outcome(outcome)) => ProposalAttemptResult::Applied(outcome),
        Ok(RpcResponse::NotLeader(_)) => ProposalAttemptResult::NotAppended(
            "the Raft leader changed during the request; try again".to_owned(),
        ),
        Ok(RpcResponse::Busy) => ProposalAttemptResult::NotAppended(
            "the Raft leader did not accept the change. Either another change is still in \
             progress, or this change would leave too few reachable voters for a quorum"
                .to_owned(),
        ),
        Ok(RpcResponse::Invalid(reason)) => ProposalAttemptResult::Invalid(reason),
        Ok(_) => ProposalAttemptResult::MaybeAppended(
            "the Raft leader changed before the change was committed".to_owned(),
        ),
        Err(error) => ProposalAttemptResult::MaybeAppended(format!(
            "the request to the Raft leader (node {leader}) failed: {error}"
        )),
    }
}

/// Handles a proposal that a peer forwarded to this node as the leader. `Busy` and `NotLeader` guarantee that
/// this call did not append it to the log.
pub(crate) async fn handle_forwarded_proposal(
    shared: &Arc<SharedMemberState>,
    proposal: &Proposal,
) -> RpcResponse {
    /// How long to wait for the proposal's outcome. This is longer than the peer's resend interval,
    /// `PROPOSAL_RESEND_INTERVAL`.
    const PROPOSAL_OUTCOME_TIMEOUT: Duration = Duration::from_secs(4);
    if let Some(outcome) = shared.cluster_state.borrow().proposal_outcome(&proposal.id) {
        return RpcResponse::Outcome(outcome.clone());
    }
    let leader = shared.raft_status.borrow().leader;
    if leader != Some(shared.id) {
        return RpcResponse::NotLeader(leader);
    }
    match propose_locally(shared, proposal, PROPOSAL_OUTCOME_TIMEOUT).await {
        ProposalAttemptResult::Applied(outcome) => RpcResponse::Outcome(outcome),
        ProposalAttemptResult::NotAppended(_) if shared.raft_status.borrow().leader == Some(shared.id) => {
            RpcResponse::Busy
        }
        ProposalAttemptResult::NotAppended(_) => RpcResponse::NotLeader(shared.raft_status.borrow().leader),
        ProposalAttemptResult::MaybeAppended(_) => RpcResponse::OutcomeUnknown,
        ProposalAttemptResult::Invalid(reason) => RpcResponse::Invalid(reason),
    }
}

/// Performs a linearizable read of the cluster state.
pub(crate) async fn linearizable_read(
    shared: &Arc<SharedMemberState>,
    time_limit: Duration,
) -> Result<Arc<ClusterState>, LinearizableReadError> {
    let (deadline, mut leader_last_seen) = (Instant::now() + time_limit, Instant::now());
    loop {
        check_still_member(shared).map_err(LinearizableReadError::NotParticipating)?;
        let now = Instant::now();
        if shared.raft_status.borrow().has_quorum {
            leader_last_seen = now;
        }
        if now >= deadline || now - leader_last_seen >= shared.options.leader_wait_timeout {
            return Err(LinearizableReadError::NoQuorum(describe_no_quorum(
                shared,
                "this node could not confirm with a Raft leader that its copy of the cluster state is up \
                 to date",
            )));
        }
        let (reply, state) = oneshot::channel();
        if shared.send_to_raft(RaftInput::Read { reply })
            && let Ok(Ok(state)) = timeout((deadline - now).min(RAFT_READ_RETRY_INTERVAL), state).await
        {
            return Ok(state);
        }
        sleep(RETRY_DELAY.min(deadline - now)).await;
    }
}
