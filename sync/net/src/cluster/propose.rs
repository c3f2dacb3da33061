//! Raft proposals and linearizable reads. Both go through the current leader and are retried across leader
//! changes.

use super::rpc::{self, RpcAnswer, RpcRequest};
use super::{MembershipState, ProposeError, ReadError};
use crate::member::counters::count;
use crate::member::input::ThreadInput;
use crate::member::shared::{MemberShared, unix_ms};
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Outcome, Proposal, RequestId, Role};
use tidegate_sync::raft;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// Delay before retrying a proposal or read after an unsuccessful attempt.
const AGAIN: Duration = Duration::from_millis(25);
/// A proposal without a response is resent after this time. The log deduplicates it.
const RESEND: Duration = Duration::from_secs(2);
/// A read without a response is retried after this time.
const READ_AGAIN: Duration = Duration::from_millis(300);
/// Maximum length of the requesting user's name, in characters.
pub(crate) const BY_LONGEST: usize = 256;

/// The result of one attempt to submit a proposal.
enum Attempt {
    Answered(Outcome),
    /// This attempt certainly did not add the proposal to any log.
    NotTaken(String),
    /// The proposal may be in a log.
    Unknown(String),
    /// The proposal is invalid or too large, so no leader would accept it.
    Never(String),
}

/// Fails on a witness, which may not change the cluster state even at its own operator's request.
pub(crate) fn may_change(shared: &MemberShared) -> Result<(), ProposeError> {
    if shared.role == Role::Node {
        return Ok(());
    }
    let state = shared.state();
    let full = state.members.values().filter(|member| member.role == Role::Node);
    let ask = full.map(|member| member.name.as_str()).collect::<Vec<_>>().join(" or ");
    Err(ProposeError::Witness { ask })
}

/// Submits a proposal and retries until it has an outcome or times out.
pub(crate) async fn propose(
    shared: &Arc<MemberShared>,
    command: Command,
    by: &str,
    within: Duration,
) -> Result<Outcome, ProposeError> {
    if !command.is_about(shared.id) {
        may_change(shared)?;
    }
    count(&shared.counting.proposals);
    let by = crate::quic::hello::printable(by, BY_LONGEST);
    let proposal =
        Proposal { id: RequestId(rand::random()), by, via: shared.id, at_unix_ms: unix_ms(), command };
    let (start, mut leader_seen) = (Instant::now(), Instant::now());
    let (end, mut taken, mut why) =
        (start + within, false, "no quorum: no Raft leader is reachable".to_owned());
    let mut state = shared.state.subscribe();
    loop {
        // Any of the earlier attempts may have been committed and applied in the meantime.
        if let Some(outcome) = state.borrow_and_update().answer(&proposal.id) {
            return Ok(outcome.clone());
        }
        standing(shared).map_err(ProposeError::Standing)?;
        let now = Instant::now();
        let (leader, quorum) = {
            let status = shared.status.borrow();
            // Do not send to an unresponsive leader. It would not accept the proposal, yet the outcome would
            // have to be reported as unknown.
            (status.leader.filter(|_| status.has_quorum), status.has_quorum)
        };
        if quorum {
            leader_seen = now;
        }
        let patience = (now - leader_seen) >= shared.options.leader_patience && !taken;
        if now >= end || patience {
            return Err(match taken {
                true => ProposeError::OutcomeUnknown { id: proposal.id, within },
                false => ProposeError::NoQuorum(no_quorum(shared, &why)),
            });
        }
        let left = (end - now).min(RESEND + on_the_way(&proposal.command));
        let attempt = match leader {
            None => Attempt::NotTaken("no quorum: no Raft leader is reachable".to_owned()),
            Some(id) if id == shared.id => at_home(shared, &proposal, left).await,
            Some(id) => at_peer(shared, id, &proposal, left).await,
        };
        match attempt {
            Attempt::Answered(outcome) => return Ok(outcome),
            Attempt::Never(why) if !taken => return Err(ProposeError::Invalid(why)),
            Attempt::Never(reason) | Attempt::NotTaken(reason) => why = reason,
            Attempt::Unknown(reason) => (taken, why) = (true, reason),
        }
        let _ = timeout(AGAIN, state.changed()).await;
    }
}

/// Returns the extra time allowed for transferring a large policy, assuming a slow sync network of 256 KiB/s.
fn on_the_way(command: &Command) -> Duration {
    match command {
        Command::ApplyPolicy { text, .. } => Duration::from_secs(text.len() as u64 >> 18),
        _ => Duration::ZERO,
    }
}

fn standing(shared: &MemberShared) -> Result<(), MembershipState> {
    match shared.standing() {
        MembershipState::Member => Ok(()),
        other => Err(other),
    }
}

/// Appends the names of the unreachable voters to the error message `why`.
fn no_quorum(shared: &MemberShared, why: &str) -> String {
    let state = shared.state();
    let peers = shared.peers.health(shared.id, &state);
    let missing: Vec<_> = peers
        .iter()
        .filter(|p| !p.connected && state.members.get(&p.id).is_some_and(|m| m.voter))
        .map(|p| p.name.as_str())
        .collect();
    match missing.is_empty() {
        true => why.to_owned(),
        false => format!("{why}; unreachable voters: {}", missing.join(", ")),
    }
}

/// Appends the proposal to this node's log, and waits until it is applied or this node loses leadership.
async fn at_home(shared: &Arc<MemberShared>, proposal: &Proposal, within: Duration) -> Attempt {
    let (reply, taken) = oneshot::channel();
    let term = shared.status.borrow().term;
    let input = ThreadInput::Propose { proposal: Box::new(proposal.clone()), reply };
    if !shared.input(input) {
        return Attempt::NotTaken("Raft is overloaded or has stopped on this node".to_owned());
    }
    match taken.await {
        Ok(Ok(())) => {}
        Ok(Err(raft::NotProposed::NotLeader { .. })) => {
            return Attempt::NotTaken("the Raft leader changed during the request; try again".to_owned());
        }
        Ok(Err(error @ raft::NotProposed::TooLong { .. })) => return Attempt::Never(error.to_string()),
        Ok(Err(error)) => return Attempt::NotTaken(error.to_string()),
        // The Raft thread exited, possibly after accepting the proposal.
        Err(_) => return Attempt::Unknown("Raft has stopped on this node".to_owned()),
    }
    let (mut state, mut status) = (shared.state.subscribe(), shared.status.subscribe());
    let answered = async {
        let state = state.wait_for(|s| s.answer(&proposal.id).is_some()).await;
        state.ok().and_then(|s| s.answer(&proposal.id).cloned())
    };
    let deposed = status.wait_for(|s| s.leader != Some(shared.id) || s.term != term);
    tokio::select! {
        biased;
        outcome = timeout(within, answered) => match outcome {
            Ok(Some(outcome)) => Attempt::Answered(outcome),
            _ => Attempt::Unknown("the Raft leader has no quorum".to_owned()),
        },
        _ = deposed => Attempt::Unknown("the Raft leader changed before the change was committed".to_owned()),
    }
}

async fn at_peer(
    shared: &Arc<MemberShared>,
    leader: NodeId,
    proposal: &Proposal,
    within: Duration,
) -> Attempt {
    let connection = match shared.peers.connection(leader) {
        Ok(connection) => connection,
        Err(why) => {
            return Attempt::NotTaken(format!("the Raft leader (node {leader}) is unreachable: {why}"));
        }
    };
    let request = RpcRequest::Propose(proposal.clone());
    // The outcome may also arrive through the log, before the RPC response.
    let mut state = shared.state.subscribe();
    let applied = async {
        let state = state.wait_for(|s| s.answer(&proposal.id).is_some()).await;
        state.ok().and_then(|s| s.answer(&proposal.id).cloned())
    };
    let answer = tokio::select! {
        answer = rpc::call(&connection, &request, within) => answer,
        Some(outcome) = applied => return Attempt::Answered(outcome),
    };
    match answer {
        Ok(RpcAnswer::Outcome(outcome)) => Attempt::Answered(outcome),
        Ok(RpcAnswer::NotLeader(_)) => {
            Attempt::NotTaken("the Raft leader changed during the request; try again".to_owned())
        }
        Ok(RpcAnswer::Busy) => Attempt::NotTaken(
            "the Raft leader did not accept the change. Either another change is still in \
             progress, or this change would leave too few reachable voters for a quorum"
                .to_owned(),
        ),
        Ok(RpcAnswer::Invalid(why)) => Attempt::Never(why),
        Ok(_) => Attempt::Unknown("the Raft leader changed before the change was committed".to_owned()),
        Err(error) => {
            Attempt::Unknown(format!("the request to the Raft leader (node {leader}) failed: {error}"))
        }
    }
}

/// Handles a proposal that a peer forwarded to this node as the leader. `Busy` and `NotLeader` guarantee that
/// this call did not append it to the log.
pub(crate) async fn for_peer(shared: &Arc<MemberShared>, proposal: &Proposal) -> RpcAnswer {
    /// How long to wait for the proposal's outcome. This is longer than the peer's resend interval, `RESEND`.
    const WAIT: Duration = Duration::from_secs(4);
    if let Some(outcome) = shared.state.borrow().answer(&proposal.id) {
        return RpcAnswer::Outcome(outcome.clone());
    }
    let leader = shared.status.borrow().leader;
    if leader != Some(shared.id) {
        return RpcAnswer::NotLeader(leader);
    }
    match at_home(shared, proposal, WAIT).await {
        Attempt::Answered(outcome) => RpcAnswer::Outcome(outcome),
        Attempt::NotTaken(_) if shared.status.borrow().leader == Some(shared.id) => RpcAnswer::Busy,
        Attempt::NotTaken(_) => RpcAnswer::NotLeader(shared.status.borrow().leader),
        Attempt::Unknown(_) => RpcAnswer::Lost,
        Attempt::Never(why) => RpcAnswer::Invalid(why),
    }
}

/// Performs a linearizable read of the cluster state.
pub(crate) async fn read(
    shared: &Arc<MemberShared>,
    within: Duration,
) -> Result<Arc<ClusterState>, ReadError> {
    let (end, mut leader_seen) = (Instant::now() + within, Instant::now());
    loop {
        standing(shared).map_err(ReadError::Standing)?;
        let now = Instant::now();
        if shared.status.borrow().has_quorum {
            leader_seen = now;
        }
        if now >= end || now - leader_seen >= shared.options.leader_patience {
            return Err(ReadError::NoQuorum(no_quorum(
                shared,
                "this node could not confirm with a Raft leader that its copy of the cluster state is up \
                 to date",
            )));
        }
        let (reply, state) = oneshot::channel();
        if shared.input(ThreadInput::Read { reply })
            && let Ok(Ok(state)) = timeout((end - now).min(READ_AGAIN), state).await
        {
            return Ok(state);
        }
        sleep(AGAIN.min(end - now)).await;
    }
}
