//! Sends requests to all members concurrently.

use super::rpc::{self, RpcRequest, RpcResponse};
use super::{EnforcementResult, NodeReport, renew, rpc_handler};
use crate::member::shared::SharedMemberState;
use futures::future::join_all;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId, Role};
use tidegate_sync::format::Format;

/// Allowance for network delay, added to the timeout that a request gives the peer.
const NETWORK_DELAY_ALLOWANCE: Duration = Duration::from_millis(500);
/// Interval at which the members' states are compared even if nobody runs `status`, so that the metrics show a difference.
const STATE_COMPARISON_INTERVAL: Duration = Duration::from_secs(60);

/// Runs `query` concurrently for every member that matches `is_selected`, including this node. Returns each
/// member's ID, name and result.
async fn query_members<T, F: Future<Output = T>>(
    shared: &Arc<SharedMemberState>,
    is_selected: impl Fn(&Member) -> bool,
    query: impl Fn(NodeId) -> F,
) -> Vec<(NodeId, String, T)> {
    let state = shared.cluster_state();
    let members = state.members.iter().filter(|(_, m)| is_selected(m));
    join_all(members.map(|(id, member)| {
        let response = query(*id);
        async move { (*id, member.name.clone(), response.await) }
    }))
    .await
}

/// Sends one request to a peer. The wait for a connection and the response share the timeout `time_limit`,
/// and the response gets an extra allowance of `NETWORK_DELAY_ALLOWANCE` for network delay.
async fn call_peer(
    shared: &Arc<SharedMemberState>,
    id: NodeId,
    request: RpcRequest,
    time_limit: Duration,
) -> Result<RpcResponse, String> {
    let start = tokio::time::Instant::now();
    let connection = shared.peers.wait_connected(id, time_limit).await?;
    let remaining = (time_limit + NETWORK_DELAY_ALLOWANCE).saturating_sub(start.elapsed());
    match rpc::call(&connection, &request, remaining).await {
        Ok(RpcResponse::Invalid(reason)) => Err(reason),
        Ok(response) => Ok(response),
        Err(error) => Err(error.to_string()),
    }
}

fn unexpected_response_error<T>(_: RpcResponse) -> Result<T, String> {
    Err("unexpected response from the peer".to_owned())
}

/// Waits for every firewall node to enforce `revision`, and returns the result for each.
pub(crate) async fn wait_policy_enforced(
    shared: &Arc<SharedMemberState>,
    revision: u32,
    time_limit: Duration,
) -> Vec<EnforcementResult> {
    let known_sha256 = shared.cluster_state.borrow().policy.get(revision).map(|r| r.sha256);
    let sha256 = match known_sha256 {
        Some(sha256) => sha256,
        // The response to the proposal may arrive before the entry is applied locally.
        None => {
            let mut state = shared.cluster_state.subscribe();
            let applied = state.wait_for(|s| s.policy.get(revision).is_some());
            match tokio::time::timeout(time_limit, applied).await {
                Ok(Ok(state)) => state.policy.get(revision).map(|r| r.sha256).unwrap_or_default(),
                _ => [0; 32],
            }
        }
    };
    let timeout_ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
    let results = query_members(
        shared,
        |m| m.role == Role::Node,
        |id| async move {
            if id == shared.id {
                return rpc_handler::wait_revision_enforced(shared, revision, sha256, time_limit).await;
            }
            match call_peer(
                shared,
                id,
                RpcRequest::WaitEnforced { revision, policy_sha256: sha256, timeout_ms },
                time_limit,
            )
            .await?
            {
                RpcResponse::PolicyEnforced(result) => result,
                other => unexpected_response_error(other),
            }
        },
    );
    results
        .await
        .into_iter()
        .map(|(node, member_name, result)| EnforcementResult { node, member_name, result })
        .collect()
}

/// Collects a status report from every member, and records which of them hold a different state or take no part in Raft.
pub(crate) async fn collect_status_reports(
    shared: &Arc<SharedMemberState>,
    time_limit: Duration,
) -> Vec<(NodeId, String, Result<NodeReport, String>)> {
    let reports = query_members(
        shared,
        |_| true,
        |id| async move {
            if id == shared.id {
                return Ok(shared.build_node_report().await);
            }
            match call_peer(shared, id, RpcRequest::GetStatusReport, time_limit).await? {
                RpcResponse::Report(report) => Ok(report),
                other => unexpected_response_error(other),
            }
        },
    );
    let (reports, ()) = tokio::join!(reports, collect_raft_faults(shared, time_limit));
    let answers = reports.iter().filter_map(|(id, _, report)| Some((*id, report.as_ref().ok()?)));
    if let Some((_, own)) = answers.clone().find(|(id, _)| *id == shared.id) {
        let mut differing = tidegate_util::lock(&shared.peers_with_different_state);
        // A joining member has only a placeholder, at index 0.
        for (id, report) in
            answers.filter(|(_, it)| it.applied_index == own.applied_index && it.applied_index > 0)
        {
            if report.state_sha256 == own.state_sha256 {
                differing.remove(&id);
            } else if report.build == own.build {
                differing.insert(id);
            }
        }
    }
    reports
}

async fn collect_raft_faults(shared: &Arc<SharedMemberState>, time_limit: Duration) {
    let query = |id: NodeId| async move {
        // A member that is too old closes the connection when it gets a request that it does not know.
        shared.peers.newest_supported_format(id).filter(|it| *it >= Format::PREVIOUS)?;
        match call_peer(shared, id, RpcRequest::GetRaftFault, time_limit).await {
            Ok(RpcResponse::RaftFault(fault)) => fault,
            _ => None,
        }
    };
    let faults = query_members(shared, |_| true, query).await.into_iter();
    *tidegate_util::lock(&shared.raft_fault_by_peer) =
        faults.filter_map(|(id, _, fault)| Some((id, fault?))).collect();
}

pub(crate) async fn compare_states_periodically(shared: Arc<SharedMemberState>) {
    loop {
        tokio::time::sleep(STATE_COMPARISON_INTERVAL).await;
        collect_status_reports(&shared, Duration::from_secs(5)).await;
    }
}

/// Collects the index of each member's last applied log entry. A status report has it too, but must hash the
/// whole cluster state.
pub(crate) async fn collect_applied_indices(
    shared: &Arc<SharedMemberState>,
    time_limit: Duration,
) -> Vec<(NodeId, String, Result<u64, String>)> {
    let query = |id| async move {
        if id == shared.id {
            return Ok(shared.cluster_state().applied_index);
        }
        match call_peer(shared, id, RpcRequest::GetAppliedIndex, time_limit).await? {
            RpcResponse::AppliedIndex(index) => Ok(index),
            other => unexpected_response_error(other),
        }
    };
    query_members(shared, |_| true, query).await
}

/// Makes every member renew its key and certificate.
pub(crate) async fn rotate_all_certificates(
    shared: &Arc<SharedMemberState>,
    requester: &str,
    time_limit: Duration,
) -> Vec<(NodeId, String, Result<u64, String>)> {
    let timeout_ms = u64::try_from(time_limit.as_millis()).unwrap_or(u64::MAX);
    query_members(
        shared,
        |_| true,
        |id| async move {
            if id == shared.id {
                return renew::renew_certificate(shared, requester, time_limit)
                    .await
                    .map_err(|e| e.to_string());
            }
            match call_peer(
                shared,
                id,
                RpcRequest::RotateCertificate { requested_by: requester.to_owned(), timeout_ms },
                time_limit,
            )
            .await?
            {
                RpcResponse::CertificateRotated(result) => result,
                other => unexpected_response_error(other),
            }
        },
    )
    .await
}
