//! Collects the state of all members for the member that coordinates a drill.

use crate::ageing::active_watermarks;
use crate::commands::error::ApiResult;
use crate::core::display::to_hex;
use crate::drills::cluster_state::ClusterSnapshot;
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::DrillNodeState;
use tidegate_api::request::{NoParams, PollDrillState};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::dummy_early_ageout_range_ms;
use tokio::time::{Instant, sleep};

/// Polling interval while a drill waits for a condition.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
use tidegate_sync::groups::SharingState;

/// Time to wait for the cluster to become healthy before a drill is refused.
const CLUSTER_SETTLE_TIMEOUT: Duration = Duration::from_secs(5);

async fn local_state(node: &Node) -> DrillNodeState {
    let metrics = node.core.workers.fresh_metrics().await;
    let table_full =
        metrics.engine_metrics_by_worker().map(|(_, n)| n.counters.drops.get(DropReason::TableFull)).sum();
    let election = node.redundancy.watch_election().borrow().clone();
    let active_groups = || election.groups.iter().filter(|group| group.address_announcement_seq != 0);
    let state = node.core.membership.cluster().map(|cluster| cluster.subscribe_state().borrow().clone());
    DrillNodeState {
        status: node.local_status(&metrics),
        faults: node.fault_injector.status(node.name()),
        active_groups: active_groups().map(|group| group.group.0).collect(),
        may_share: election.groups.iter().any(|it| it.sharing != SharingState::Off),
        manually_moved_groups: active_groups()
            .filter(|group| group.active_node_claim.is_manual_switchover)
            .map(|group| group.group.0)
            .collect(),
        table_full_packets: table_full,
        applied_index: state.as_ref().map_or(0, |state| state.applied_index),
        cluster_state_sha256: state.map_or(String::new(), |state| to_hex(&state.digest())),
        high_watermark_percent: active_watermarks(&node.core).high_percent,
        sessions_aged_out_early: Some(
            metrics
                .engine_metrics_by_worker()
                .map(|(_, n)| n.counters.reaped_early.early_ageout + n.counters.reaped_early.early_cutoff)
                .sum(),
        ),
    }
}

/// Returns this node's state to the member that plans or coordinates a drill.
pub(crate) async fn state_for_member(node: Arc<Node>) -> ApiResult<DrillNodeState> {
    Ok(local_state(&node).await)
}

/// Returns the current state of one member, or `None` if it is unknown or does not respond.
pub(super) async fn member_state(node: &Node, name: &str) -> Option<DrillNodeState> {
    if name == node.name() {
        return Some(local_state(node).await);
    }
    let member = node.other_members().into_iter().find(|member| member.name == name)?;
    member.send_request(&node.core, PollDrillState, &NoParams {}, CHEAP_MEMBER_REQUEST_TIMEOUT).await.ok()
}

/// Retries [`cluster_snapshot`] for up to `CLUSTER_SETTLE_TIMEOUT` until the cluster is healthy. Heartbeats and Raft leadership can
/// flap briefly on a busy machine.
pub(crate) async fn wait_for_healthy_snapshot(node: &Node) -> ClusterSnapshot {
    let started_at = Instant::now();
    loop {
        let snapshot = cluster_snapshot(node).await;
        if snapshot.health_problems().is_empty() || started_at.elapsed() > CLUSTER_SETTLE_TIMEOUT {
            return snapshot;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Queries all members concurrently and returns a snapshot of the cluster.
pub(crate) async fn cluster_snapshot(node: &Node) -> ClusterSnapshot {
    let others = node.other_members();
    let requests =
        request_from_members(&node.core, &others, PollDrillState, &NoParams {}, CHEAP_MEMBER_REQUEST_TIMEOUT);
    let (local, responses) = tokio::join!(local_state(node), requests);
    let remote = responses.responses.into_iter().map(|(_, state)| state);
    let unreachable_members_with_reasons =
        responses.unanswered_nodes.into_iter().map(|it| (it.node, it.reason)).collect();
    let window: Option<Range<u64>> =
        node.core.policy.active_policy().and_then(|it| dummy_early_ageout_range_ms(&it.policy));
    let mut snapshot: ClusterSnapshot = ClusterSnapshot {
        members: std::iter::once(local).chain(remote).collect(),
        unreachable_members_with_reasons,
        ageing_low_watermark_percent: active_watermarks(&node.core).low_percent,
        dummy_session_timeout_reduction_ms: window
            .map_or(0, |window| window.end.saturating_sub(window.start)),
    };
    snapshot.members.sort_by_key(|state| state.status.node_id);
    snapshot
}
