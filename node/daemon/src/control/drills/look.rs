//! Collects the state of all members for the member that coordinates a drill.

use crate::control::error::Answer;
use crate::node::Node;
use crate::parts::ageing::watermarks;
use crate::parts::drill::scene::Scene;
use crate::parts::members::{SOON, ask_each};
use crate::parts::view::hex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::NodeLook;
use tidegate_api::question::{LookForDrill, Nothing};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::dummy_ageing_window_ms;
use tokio::time::{Instant, sleep};

/// Polling interval while a drill waits for a condition.
pub(super) const LOOK: Duration = Duration::from_millis(100);

/// Time to wait for the cluster to become healthy before a drill is refused.
const SETTLE_MAX: Duration = Duration::from_secs(5);

async fn own_state(node: &Node) -> NodeLook {
    let numbers = node.core.workers.numbers().await;
    let table_full = numbers.engines().map(|(_, n)| n.counters.drops.get(DropReason::TableFull)).sum();
    let shown = node.redundancy.shown().borrow().clone();
    let held = || shown.groups.iter().filter(|group| group.turn != 0);
    let state = node.core.membership.cluster().map(|cluster| cluster.state().borrow().clone());
    NodeLook {
        status: node.quick_status(&numbers),
        faults: node.faults.show(node.name()),
        holds: held().map(|group| group.group.0).collect(),
        held_by_hand: held().filter(|group| group.claim.manual).map(|group| group.group.0).collect(),
        table_full,
        applied: state.as_ref().map_or(0, |state| state.applied),
        state_sha256: state.map_or(String::new(), |state| hex(&state.digest())),
        high_watermark: watermarks(&node.core).high,
        aged_out: Some(
            numbers.engines().map(|(_, n)| n.counters.reaped.early_ageout + n.counters.reaped.early).sum(),
        ),
    }
}

/// Returns this node's state to the member that plans or coordinates a drill.
pub(in crate::control) async fn look(node: Arc<Node>) -> Answer<NodeLook> {
    Ok(own_state(&node).await)
}

/// Returns the current state of one member, or `None` if it is unknown or does not respond.
pub(super) async fn member_state(node: &Node, name: &str) -> Option<NodeLook> {
    if name == node.name() {
        return Some(own_state(node).await);
    }
    let member = node.all_others().into_iter().find(|member| member.name == name)?;
    member.ask(&node.core, LookForDrill, &Nothing {}, SOON).await.ok()
}

/// Retries [`scene`] for up to `SETTLE_MAX` until the cluster is healthy. Heartbeats and Raft leadership can
/// flap briefly on a busy machine.
pub(super) async fn settled_scene(node: &Node) -> Scene {
    let began = Instant::now();
    loop {
        let scene = scene(node).await;
        if scene.problems().is_empty() || began.elapsed() > SETTLE_MAX {
            return scene;
        }
        sleep(LOOK).await;
    }
}

/// Queries all members concurrently and returns a snapshot of the cluster.
pub(super) async fn scene(node: &Node) -> Scene {
    let others = node.all_others();
    let asked = ask_each(&node.core, &others, LookForDrill, &Nothing {}, SOON);
    let (own, answers) = tokio::join!(own_state(node), asked);
    let there = answers.given.into_iter().map(|(_, look)| look);
    let silent = answers.silent.into_iter().map(|it| (it.node, it.why)).collect();
    let window: Option<Range<u64>> =
        node.core.policy.current().and_then(|it| dummy_ageing_window_ms(&it.policy));
    let mut scene: Scene = Scene {
        members: std::iter::once(own).chain(there).collect(),
        silent,
        low_watermark: watermarks(&node.core).low,
        dummy_ageing_window_ms: window.map_or(0, |window| window.end.saturating_sub(window.start)),
    };
    scene.members.sort_by_key(|look| look.status.node_id);
    scene
}
