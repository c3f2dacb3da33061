//! Queries the workers' records of recently failed flows.

use super::way::end;
use crate::node::Node;
use crate::parts::view::{protocol_name, shown_port};
use tidegate_api::{RecentDropShow, UnansweredFlowShow};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{Engine, RecentDrop, UnansweredFlow};
use tidegate_dataplane::time::Now;

/// Collects the recent drops that `of` selects from each engine, newest first.
pub(super) async fn dropped(
    node: &Node,
    of: impl FnOnce(&Engine) -> Vec<RecentDrop> + Clone + Send + 'static,
) -> Vec<RecentDropShow> {
    let names = node.names();
    let shown = last_first(node, of, |drop| drop.at).await.into_iter().map(|(ago_s, drop)| {
        let [source, destination] = ends(&drop.tuple);
        RecentDropShow {
            reason: drop.reason.name().to_owned(),
            description: drop.reason.describe().trim().to_owned(),
            rule: drop.rule.map(|rule| names.names.rule_name(rule).to_owned()),
            protocol: protocol_name(drop.tuple.protocol),
            source,
            destination,
            port: names.port(Some(drop.port)),
            packets: drop.packets.into(),
            ago_s,
        }
    });
    shown.collect()
}

/// Collects the forwarded flows without a reply that `of` selects from each engine, newest first.
pub(super) async fn unanswered(
    node: &Node,
    of: impl FnOnce(&Engine) -> Vec<UnansweredFlow> + Clone + Send + 'static,
) -> Vec<UnansweredFlowShow> {
    let shown = last_first(node, of, |flow| flow.at).await.into_iter().map(|(ago_s, flow)| {
        let [source, destination] = ends(&flow.tuple);
        UnansweredFlowShow { source, destination, packets: flow.packets, ago_s }
    });
    shown.collect()
}

/// Collects records from all engines, newest first, each with its age in seconds.
async fn last_first<T: Send + 'static>(
    node: &Node,
    of: impl FnOnce(&Engine) -> Vec<T> + Clone + Send + 'static,
    at: fn(&T) -> Now,
) -> Vec<(u64, T)> {
    let (answers, _) = node.core.workers.all(move |engine: &mut Engine, now| (now, of(engine))).await;
    let aged =
        |(_, (now, all)): (u16, (Now, Vec<T>))| all.into_iter().map(move |it| (now.since(at(&it)), it));
    let mut all: Vec<_> = answers.into_iter().flat_map(aged).collect();
    all.sort_by_key(|(ago_ms, _)| *ago_ms);
    all.into_iter().map(|(ago_ms, it)| (ago_ms / 1_000, it)).collect()
}

/// Formats the source and destination of a tuple.
fn ends(tuple: &Tuple) -> [String; 2] {
    let at = |address, port| end(address, shown_port(tuple, port).unwrap_or(0));
    [at(tuple.src, tuple.src_port), at(tuple.dst, tuple.dst_port)]
}
