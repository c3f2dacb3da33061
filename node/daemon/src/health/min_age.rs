//! Reports that `min_age_s` breaks flows whose replies pass through another node.
//!
//! A peer cannot tell such a reply from a stray packet. This node therefore looks for the peers' dropped packets
//! among its own withheld sessions.

use crate::member_client::request_from_members;
use crate::node::Node;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::DroppedTuple;
use tidegate_api::request::{self, NoParams};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::time::Now;
use tidegate_health::condition::Condition;
use tidegate_health::replication::WithheldReplies;

/// This is less than the smallest `min_age_s`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const DROP_AGE_MAX_MS: u64 = 1_000;
/// Maximum number of flows that one node reports.
const FLOWS_MAX: usize = 512;

/// Returns a sample of the flows of which this node has just dropped packets.
pub(crate) async fn recent_drops(node: &Node) -> Vec<DroppedTuple> {
    let read = |engine: &mut Engine, now: Now| {
        engine.forwarder.flows_dropped_since(Now(now.0.saturating_sub(DROP_AGE_MAX_MS)))
    };
    let tuples = node.core.workers.run_on_all(read).await.0.into_iter().flat_map(|(_, tuples)| tuples);
    let to_api = |it: Tuple| DroppedTuple {
        protocol: it.protocol,
        source: SocketAddr::new(it.src.to_ip(), it.src_port),
        destination: SocketAddr::new(it.dst.to_ip(), it.dst_port),
    };
    tuples.take(FLOWS_MAX).map(to_api).collect()
}

/// Never returns.
pub(crate) async fn monitor_replies(node: Arc<Node>) {
    let mut evidence = WithheldReplies::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let min_age_s: u32 =
            node.core.policy.active_policy().map_or(0, |it| it.policy.replication().min_age_s);
        if min_age_s > 0 && evidence.update(latest_unanswered_request(&node).await, node.core.clock.now()) {
            let text: String = format!(
                "new flows fail, because their replies reach another node and `min_age_s` withholds their \
                 sessions from it for {min_age_s} s"
            );
            node.problems.report(Condition::MinAgeBreaksReplies, text);
        } else {
            node.problems.mark_resolved(Condition::MinAgeBreaksReplies);
        }
    }
}

/// Returns the time of the latest request whose reply a peer has just dropped.
async fn latest_unanswered_request(node: &Node) -> Option<Now> {
    let peers = node.other_forwarding_nodes();
    let answers =
        request_from_members(&node.core, &peers, request::RecentDrops, &NoParams {}, POLL_INTERVAL).await;
    let from_api = |it: DroppedTuple| Tuple {
        src: it.source.ip().into(),
        dst: it.destination.ip().into(),
        src_port: it.source.port(),
        dst_port: it.destination.port(),
        protocol: it.protocol,
    };
    let dropped: Arc<[Tuple]> = answers
        .responses
        .into_iter()
        .flat_map(|(_, flows)| flows.into_iter().take(FLOWS_MAX))
        .map(from_api)
        .collect();
    let search = move |engine: &mut Engine, now: Now| {
        dropped
            .iter()
            .filter_map(|reply| engine.shard_state.inspector().withheld_request_time(reply, now))
            .max()
    };
    node.core.workers.run_on_all(search).await.0.into_iter().filter_map(|(_, at)| at).max()
}
