//! Queries the workers' records of recently failed flows.

use super::trace::format_endpoint;
use crate::core::display::{l4_port_for_display, protocol_name};
use crate::node::Node;
use tidegate_api::{RecentDropInfo, UnansweredFlowInfo};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{Engine, RecentDrop, UnansweredFlow};
use tidegate_dataplane::time::Now;

/// Collects the recent drops that `select` selects from each engine, newest first.
pub(super) async fn recent_drops(
    node: &Node,
    select: impl FnOnce(&Engine) -> Vec<RecentDrop> + Clone + Send + 'static,
) -> Vec<RecentDropInfo> {
    let names = node.name_resolver();
    let infos = collect_engine_records_with_age(node, select, |drop| drop.last_dropped_at)
        .await
        .into_iter()
        .map(|(ago_s, drop)| {
            let [source, destination] = format_endpoints(&drop.tuple);
            RecentDropInfo {
                reason: drop.reason.name().to_owned(),
                description: drop.reason.describe().trim().to_owned(),
                rule: drop.rule.map(|rule| names.name_registry.rule_name(rule).to_owned()),
                protocol: protocol_name(drop.tuple.protocol),
                source,
                destination,
                ingress_interface: names.port_name(Some(drop.port)),
                packets: drop.dropped_packets.into(),
                last_drop_age_s: ago_s,
            }
        });
    infos.collect()
}

/// Collects the forwarded flows without a reply that `select` selects from each engine, newest first.
pub(super) async fn unanswered_flows(
    node: &Node,
    select: impl FnOnce(&Engine) -> Vec<UnansweredFlow> + Clone + Send + 'static,
) -> Vec<UnansweredFlowInfo> {
    let infos = collect_engine_records_with_age(node, select, |flow| flow.ended_at).await.into_iter().map(
        |(ago_s, flow)| {
            let [source, destination] = format_endpoints(&flow.tuple);
            UnansweredFlowInfo { source, destination, packets: flow.packets, session_ended_ago_s: ago_s }
        },
    );
    infos.collect()
}

/// Collects records from all engines, newest first, each with its age in seconds.
async fn collect_engine_records_with_age<T: Send + 'static>(
    node: &Node,
    select: impl FnOnce(&Engine) -> Vec<T> + Clone + Send + 'static,
    timestamp_of: fn(&T) -> Now,
) -> Vec<(u64, T)> {
    let (per_worker, _) =
        node.core.workers.run_on_all(move |engine: &mut Engine, now| (now, select(engine))).await;
    let with_ages = |(_, (now, records)): (u16, (Now, Vec<T>))| {
        records.into_iter().map(move |it| (now.ms_since(timestamp_of(&it)), it))
    };
    let mut records: Vec<_> = per_worker.into_iter().flat_map(with_ages).collect();
    records.sort_by_key(|(ago_ms, _)| *ago_ms);
    records.into_iter().map(|(ago_ms, it)| (ago_ms / 1_000, it)).collect()
}

/// Formats the source and destination of a tuple.
fn format_endpoints(tuple: &Tuple) -> [String; 2] {
    let endpoint = |address, port| format_endpoint(address, l4_port_for_display(tuple, port).unwrap_or(0));
    [endpoint(tuple.src, tuple.src_port), endpoint(tuple.dst, tuple.dst_port)]
}
