//! Handles `question::TryPolicy`: streams the new flows that a candidate policy would deny, until the client
//! disconnects.
//!
//! The new sessions of all nodes are taken from the `session watch` stream and evaluated outside the packet
//! path. Sessions that arrive too fast to be evaluated are skipped and counted.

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

/// Interval at which the evaluation counters are sent to the client.
const TOLD_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of per-rule counters in one line of the response. Clients accept lines of up to 1 MiB, and
/// a rule name has at most 200 bytes.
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

/// A candidate policy that is evaluated against new flows.
struct Candidate {
    policy: Arc<Policy>,
    names: Names,
    /// Counters that have not been sent to the client yet.
    seen: WatchedFlows,
    /// Rules of the active policy for which a flow that the candidate denies has already been reported.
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

    /// If `is_due`, takes the unsent counters and returns them as a line. Returns `None` if there is nothing
    /// to report.
    fn judged(&mut self, is_due: bool) -> Option<CandidateLine> {
        (is_due && self.seen != WatchedFlows::default())
            .then(|| CandidateLine::Judged(std::mem::take(&mut self.seen)))
    }

    /// Processes one `session watch` event. Returns a line if the client must be notified immediately.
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
        // Skip flows that no active rule permits, such as ALG data connections. They depend on their control
        // connection, which is evaluated.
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

/// Returns the tuple that rules match on, with the server's real address and port after destination NAT.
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
