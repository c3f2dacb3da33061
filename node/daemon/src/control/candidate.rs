//! `question::TryPolicy`: what a policy would refuse of the flows that come from now on, until the reader goes away.
//!
//! New sessions of all nodes are judged as `session watch` tells of them, beside the traffic and not in its way: what
//! comes faster than that is left out, and counted.

use super::effect::compiled;
use super::error::{ApiError, StreamAnswer};
use super::lines::{Sender, line, lines};
use super::watch::{listen, too_many};
use crate::node::Node;
use crate::parts::beside::beside;
use crate::parts::members::AnswerLines;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{CandidateLine, CandidateRequest, FlowRecord, WatchLine, WatchedFlows};
use tidegate_config::policy::check;
use tidegate_dataplane::addr::{ICMP_ECHO_PORT, Tuple, proto};
use tidegate_dataplane::names::Names;
use tidegate_rules::{Action, Policy};
use tokio::time::{MissedTickBehavior, interval};

/// How often it is told what was judged.
const TOLD_EVERY: Duration = Duration::from_secs(1);
/// Rules of one line, which readers take up to 1 MiB of: names are of 200 bytes at most.
const RULES_TOLD: usize = 4_000;

pub(super) async fn watch(
    node: Arc<Node>,
    CandidateRequest { file, text }: CandidateRequest,
) -> StreamAnswer {
    let (findings, read) = beside(|| check(&file, &text));
    let read =
        read.ok_or_else(|| ApiError::usage(format!("{file}: the policy has errors")).with(findings))?;
    let (policy, names) = compiled(&node, read)?;
    let mut flows = listen(&node).await;
    let first = flows.next().await.map_err(ApiError::unreachable)?.unwrap_or_default();
    let (nodes, unanswered_nodes) = match serde_json::from_slice(&first) {
        Ok(WatchLine::Watching { nodes, unanswered_nodes, .. }) => (nodes, unanswered_nodes),
        _ => (Vec::new(), Vec::new()),
    };
    if !nodes.contains(&node.name()) {
        return Err(too_many());
    }
    let first = CandidateLine::Watching { nodes, unanswered_nodes };
    let candidate = Candidate { policy, names, seen: WatchedFlows::default(), named: BTreeSet::new() };
    Ok(lines(move |sender| async move {
        if sender.send(Ok(line(&first))).await.is_ok() {
            candidate.tell(&node, flows, &sender).await;
        }
    }))
}

/// A policy that is tried on new flows.
struct Candidate {
    policy: Arc<Policy>,
    names: Names,
    /// Not told yet.
    seen: WatchedFlows,
    /// Rules that have let in what it refuses.
    named: BTreeSet<String>,
}

impl Candidate {
    async fn tell(mut self, node: &Node, mut flows: AnswerLines, sender: &Sender) {
        let mut seconds = interval(TOLD_EVERY);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next = tokio::select! {
                next = flows.next() => match next {
                    Ok(Some(next)) => self.note(node, &next),
                    _ => return,
                },
                _ = seconds.tick() => self.judged(true),
                () = sender.closed() => return,
            };
            let is_long = self.seen.by_rule.len() >= RULES_TOLD;
            for next in next.into_iter().chain(self.judged(is_long)) {
                if sender.send(Ok(line(&next))).await.is_err() {
                    return;
                }
            }
        }
    }

    /// What was judged and is not told yet, if it is due.
    fn judged(&mut self, is_due: bool) -> Option<CandidateLine> {
        (is_due && self.seen != WatchedFlows::default())
            .then(|| CandidateLine::Judged(std::mem::take(&mut self.seen)))
    }

    /// What the reader hears of an event at once.
    fn note(&mut self, node: &Node, event: &[u8]) -> Option<CandidateLine> {
        match serde_json::from_slice(event).ok()? {
            WatchLine::Created(flow) => self.judge(node, flow),
            WatchLine::LeftOut { count } => {
                self.seen.left_out += count;
                None
            }
            WatchLine::Lost(who) => Some(CandidateLine::Lost(who)),
            WatchLine::Found { node } => Some(CandidateLine::Found { node }),
            WatchLine::Watching { .. }
            | WatchLine::Changed(_)
            | WatchLine::Ended(_)
            | WatchLine::Ageing(_) => None,
        }
    }

    fn judge(&mut self, node: &Node, flow: Box<FlowRecord>) -> Option<CandidateLine> {
        let tuple = tuple(&flow)?;
        let judged = |policy: &Policy, names: &Names| {
            let zones = [&flow.from_zone, &flow.to_zone].map(|zone| names.find_zone(zone));
            let [Some(from), Some(to)] = zones else { return None };
            Some(policy.evaluate(from, to, &tuple))
        };
        // A helper's data connection comes with its control connection, which is judged.
        let in_force = node.core.policy.current()?;
        judged(&in_force.policy, &node.core.policy.names()).filter(|it| it.action == Action::Permit)?;
        self.seen.flows += 1;
        let found = judged(&self.policy, &self.names);
        if found.is_some_and(|it| it.action == Action::Permit) {
            return None;
        }
        self.seen.refused += 1;
        *self.seen.by_rule.entry(flow.policy.clone()).or_default() += 1;
        if !self.named.insert(flow.policy.clone()) {
            return None;
        }
        let by = found.and_then(|it| it.rule).map_or("default", |rule| self.names.rule_name(rule)).to_owned();
        Some(CandidateLine::Refused { rule: flow.policy.clone(), by, flow })
    }
}

/// A flow as rules see it: with the server's own address.
fn tuple(flow: &FlowRecord) -> Option<Tuple> {
    let address = |text: &str| text.parse::<IpAddr>().ok().map(Into::into);
    let is_query = matches!(flow.protocol_number, proto::ICMP | proto::ICMPV6);
    let port = flow.nat_destination_port.or(flow.destination_port);
    Some(Tuple {
        src: address(&flow.source)?,
        dst: address(flow.nat_destination.as_ref().unwrap_or(&flow.destination))?,
        src_port: flow.source_port.unwrap_or_default(),
        dst_port: if is_query { ICMP_ECHO_PORT } else { port.unwrap_or_default() },
        protocol: flow.protocol_number,
    })
}
