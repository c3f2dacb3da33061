//! The steps of the flood drills that wait for aggressive ageing.

use super::look::{self, LOOK};
use crate::node::Node;
use crate::parts::drill::flood::{FloodResult, next_epoch};
use crate::parts::drill::plan::BACK_S_MAX;
use crate::parts::drill::scene::Scene;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Maximum time from the start of the flood until the session table is below the low watermark. The fault
/// removes its dummy sessions by itself ten seconds later.
const AGED_OUT_MAX: Duration = Duration::from_secs(45);

/// Tracks one period (epoch) of aggressive ageing, from the start of the session flood until ageing returns
/// to normal.
pub(super) struct FloodProgress {
    epoch: u64,
    low_watermark: u32,
    began: Instant,
    took_ms: u64,
    /// Set once all nodes have stopped aggressive ageing.
    pub(super) result: Option<FloodResult>,
}

impl FloodProgress {
    /// Starts the clock. Call it right before the first step of the drill.
    pub(super) fn new(before: &Scene) -> FloodProgress {
        let (epoch, low_watermark): (u64, u32) = (next_epoch(before), before.low_watermark);
        FloodProgress { epoch, low_watermark, began: Instant::now(), took_ms: 0, result: None }
    }

    /// Waits until all nodes have started aggressive ageing. Fails on timeout.
    pub(super) async fn started(&self, node: &Node) -> Result<(), String> {
        let scene: Option<Scene> = all_reach(node, self.epoch, self.began + AGED_OUT_MAX).await;
        scene.map(drop).ok_or_else(|| {
            format!("at least one node did not start aggressive ageing within {} s", AGED_OUT_MAX.as_secs())
        })
    }

    /// Waits until the table of the node `name` is below the low watermark. Returns a line for the timeline.
    pub(super) async fn aged_out(&mut self, node: &Node, name: &str) -> Result<String, String> {
        let low: u32 = self.low_watermark;
        while self.began.elapsed() < AGED_OUT_MAX {
            let percent: Option<f64> =
                look::member_state(node, name).await.map(|it| it.status.table.occupancy_percent);
            if percent.is_some_and(|percent| percent < f64::from(low)) {
                self.took_ms = self.began.elapsed().as_millis() as u64;
                return Ok(format!("session table usage on {name} fell below the low watermark of {low} %"));
            }
            sleep(LOOK).await;
        }
        Err(format!(
            "ageing did not bring the session table on {name} below {low} % within {} s",
            AGED_OUT_MAX.as_secs()
        ))
    }

    /// Waits until all nodes have stopped aggressive ageing, and records their state in `result`. Fails on
    /// timeout.
    pub(super) async fn ended(&mut self, node: &Node) -> Result<(), String> {
        let scene: Option<Scene> =
            all_reach(node, self.epoch + 1, Instant::now() + Duration::from_secs(BACK_S_MAX)).await;
        let after: Scene = scene.ok_or_else(|| {
            format!("at least one node did not stop aggressive ageing within {BACK_S_MAX} s")
        })?;
        self.result = Some(FloodResult { took_ms: self.took_ms, after });
        Ok(())
    }
}

/// Returns the cluster's state once every member responds and every forwarding node has reached the ageing
/// epoch `epoch`, or `None` at the deadline. It compares epoch numbers because an epoch may be shorter than
/// the polling interval.
async fn all_reach(node: &Node, epoch: u64, deadline: Instant) -> Option<Scene> {
    while Instant::now() < deadline {
        let scene: Scene = look::scene(node).await;
        if scene.silent.is_empty() && scene.forwarding().all(|it| it.status.ageing.epoch >= epoch) {
            return Some(scene);
        }
        sleep(LOOK).await;
    }
    None
}
