//! Sends requests to all members concurrently.

use super::rpc::{self, RpcAnswer, RpcRequest};
use super::{Enforcement, NodeReport, answer, renew};
use crate::member::shared::MemberShared;
use futures::future::join_all;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Member, NodeId, Role};

/// Allowance for network delay, added to the timeout that a request gives the peer.
const WAY: Duration = Duration::from_millis(500);

/// Runs `ask` concurrently for every member that matches `wanted`, including this node. Returns each member's
/// ID, name and result.
async fn all<T, F: Future<Output = T>>(
    shared: &Arc<MemberShared>,
    wanted: impl Fn(&Member) -> bool,
    ask: impl Fn(NodeId) -> F,
) -> Vec<(NodeId, String, T)> {
    let state = shared.state();
    let members = state.members.iter().filter(|(_, m)| wanted(m));
    join_all(members.map(|(id, member)| {
        let answer = ask(*id);
        async move { (*id, member.name.clone(), answer.await) }
    }))
    .await
}

/// Sends one request to a peer. The wait for a connection and the response share the timeout `within`, and
/// the response gets an extra allowance of `WAY` for network delay.
async fn ask(
    shared: &Arc<MemberShared>,
    id: NodeId,
    request: RpcRequest,
    within: Duration,
) -> Result<RpcAnswer, String> {
    let start = tokio::time::Instant::now();
    let connection = shared.peers.connected(id, within).await?;
    let left = (within + WAY).saturating_sub(start.elapsed());
    match rpc::call(&connection, &request, left).await {
        Ok(RpcAnswer::Invalid(why)) => Err(why),
        Ok(answer) => Ok(answer),
        Err(error) => Err(error.to_string()),
    }
}

fn senseless<T>(_: RpcAnswer) -> Result<T, String> {
    Err("unexpected response from the peer".to_owned())
}

/// Waits for every firewall node to enforce `revision`, and returns the result for each.
pub(crate) async fn wait_enforced(
    shared: &Arc<MemberShared>,
    revision: u32,
    within: Duration,
) -> Vec<Enforcement> {
    let known = shared.state.borrow().policy.get(revision).map(|r| r.sha256);
    let sha256 = match known {
        Some(sha256) => sha256,
        // The response to the proposal may arrive before the entry is applied locally.
        None => {
            let mut state = shared.state.subscribe();
            let applied = state.wait_for(|s| s.policy.get(revision).is_some());
            match tokio::time::timeout(within, applied).await {
                Ok(Ok(state)) => state.policy.get(revision).map(|r| r.sha256).unwrap_or_default(),
                _ => [0; 32],
            }
        }
    };
    let timeout_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    let found = all(
        shared,
        |m| m.role == Role::Node,
        |id| async move {
            if id == shared.id {
                return answer::wait_enforced(shared, revision, sha256, within).await;
            }
            match ask(shared, id, RpcRequest::WaitEnforced { revision, sha256, timeout_ms }, within).await? {
                RpcAnswer::Enforced(result) => result,
                other => senseless(other),
            }
        },
    );
    found.await.into_iter().map(|(node, name, result)| Enforcement { node, name, result }).collect()
}

/// Collects a status report from every member.
pub(crate) async fn reports(
    shared: &Arc<MemberShared>,
    within: Duration,
) -> Vec<(NodeId, String, Result<NodeReport, String>)> {
    all(
        shared,
        |_| true,
        |id| async move {
            if id == shared.id {
                return Ok(shared.report().await);
            }
            match ask(shared, id, RpcRequest::Report, within).await? {
                RpcAnswer::Report(report) => Ok(report),
                other => senseless(other),
            }
        },
    )
    .await
}

/// Makes every member renew its key and certificate.
pub(crate) async fn rotate_all(
    shared: &Arc<MemberShared>,
    by: &str,
    within: Duration,
) -> Vec<(NodeId, String, Result<u64, String>)> {
    let timeout_ms = u64::try_from(within.as_millis()).unwrap_or(u64::MAX);
    all(
        shared,
        |_| true,
        |id| async move {
            if id == shared.id {
                return renew::renew(shared, by, within).await.map_err(|e| e.to_string());
            }
            match ask(shared, id, RpcRequest::Rotate { by: by.to_owned(), timeout_ms }, within).await? {
                RpcAnswer::Rotated(result) => result,
                other => senseless(other),
            }
        },
    )
    .await
}
