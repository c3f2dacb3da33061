//! The steps of the flood drills that wait for aggressive ageing.

use super::member_poll::{self, POLL_INTERVAL};
use crate::drills::cluster_state::ClusterSnapshot;
use crate::drills::flood::{FloodResult, next_ageing_epoch};
use crate::drills::plan::RESTART_AND_RESYNC_TIMEOUT_S;
use crate::node::Node;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time from the start of the flood until the session table is below the low watermark. The fault
/// removes its dummy sessions by itself ten seconds later.
const LOW_WATERMARK_WAIT_TIMEOUT: Duration = Duration::from_secs(45);

/// Tracks one period (epoch) of aggressive ageing, from the start of the session flood until ageing returns
/// to normal.
pub(super) struct FloodProgress {
    ageing_epoch: u64,
    low_watermark_percent: u32,
    started_at: Instant,
    time_to_low_watermark_ms: u64,
    /// Set once all nodes have stopped aggressive ageing.
    pub(super) result: Option<FloodResult>,
}

impl FloodProgress {
    /// Starts the clock. Call it right before the first step of the drill.
    pub(super) fn new(before: &ClusterSnapshot) -> FloodProgress {
        let (ageing_epoch, low_watermark_percent): (u64, u32) =
            (next_ageing_epoch(before), before.ageing_low_watermark_percent);
        FloodProgress {
            ageing_epoch,
            low_watermark_percent,
            started_at: Instant::now(),
            time_to_low_watermark_ms: 0,
            result: None,
        }
    }

    /// Waits until all nodes have started aggressive ageing. Fails on timeout.
    pub(super) async fn wait_for_aggressive_ageing(&self, node: &Node) -> Result<(), String> {
        let snapshot: Option<ClusterSnapshot> =
            wait_for_ageing_epoch(node, self.ageing_epoch, self.started_at + LOW_WATERMARK_WAIT_TIMEOUT)
                .await;
        snapshot.map(drop).ok_or_else(|| {
            format!(
                "at least one node did not start aggressive ageing within {} s",
                LOW_WATERMARK_WAIT_TIMEOUT.as_secs()
            )
        })
    }

    /// Waits until the table of the node `name` is below the low watermark. Returns a line for the timeline.
    pub(super) async fn wait_for_low_watermark(&mut self, node: &Node, name: &str) -> Result<String, String> {
        let low: u32 = self.low_watermark_percent;
        while self.started_at.elapsed() < LOW_WATERMARK_WAIT_TIMEOUT {
            let percent: Option<f64> =
                member_poll::member_state(node, name).await.map(|it| it.status.table.occupancy_percent);
            if percent.is_some_and(|percent| percent < f64::from(low)) {
                self.time_to_low_watermark_ms = self.started_at.elapsed().as_millis() as u64;
                return Ok(format!("session table usage on {name} fell below the low watermark of {low} %"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(format!(
            "ageing did not bring the session table on {name} below {low} % within {} s",
            LOW_WATERMARK_WAIT_TIMEOUT.as_secs()
        ))
    }

    /// Waits until all nodes have stopped aggressive ageing, and records their state in `result`. Fails on
    /// timeout.
    pub(super) async fn wait_for_ageing_end(&mut self, node: &Node) -> Result<(), String> {
        let snapshot: Option<ClusterSnapshot> = wait_for_ageing_epoch(
            node,
            self.ageing_epoch + 1,
            Instant::now() + Duration::from_secs(RESTART_AND_RESYNC_TIMEOUT_S),
        )
        .await;
        let snapshot_after: ClusterSnapshot = snapshot.ok_or_else(|| {
            format!(
                "at least one node did not stop aggressive ageing within {RESTART_AND_RESYNC_TIMEOUT_S} s"
            )
        })?;
        self.result =
            Some(FloodResult { time_to_low_watermark_ms: self.time_to_low_watermark_ms, snapshot_after });
        Ok(())
    }
}

/// Returns the cluster's state once every member responds and every forwarding node has reached the ageing
/// epoch `epoch`, or `None` at the deadline. It compares epoch numbers because an epoch may be shorter than
/// the polling interval.
async fn wait_for_ageing_epoch(node: &Node, epoch: u64, deadline: Instant) -> Option<ClusterSnapshot> {
    while Instant::now() < deadline {
        let snapshot: ClusterSnapshot = member_poll::cluster_snapshot(node).await;
        if snapshot.unreachable_members_with_reasons.is_empty()
            && snapshot.forwarding_nodes().all(|it| it.status.ageing.epoch >= epoch)
        {
            return Some(snapshot);
        }
        sleep(POLL_INTERVAL).await;
    }
    None
}
