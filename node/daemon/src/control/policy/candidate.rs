//! Handles `request::WatchCandidatePolicy`: streams the new flows that a candidate policy would deny, until the client
//! disconnects.
//!
//! The new sessions of all nodes are taken from the `session watch` stream and evaluated outside the packet
//! path. Sessions that arrive too fast to be evaluated are skipped and counted.

use super::dry_run::compile_candidate;
use crate::control::http::error::{ApiError, StreamResult};
use crate::control::http::json_lines::{ChunkSender, encode_line, stream_lines};
use crate::control::sessions::watch::{subscribe_all_nodes, too_many_watchers_error};
use crate::member_client::ResponseLines;
use crate::node::Node;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{CandidateLine, CandidateRequest, FlowRecord, WatchLine, WatchedFlows};
use tidegate_config::policy::check_at_current_time;
use tidegate_dataplane::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_rules::{Action, Flow, Policy, PolicyDecision, TimedRules};
use tidegate_sync_net::blocking::run_blocking;
use tokio::time::{MissedTickBehavior, interval};

/// Interval at which the evaluation counters are sent to the client.
const EVALUATION_COUNTERS_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of per-rule counters in one line of the response. Clients accept lines of up to 1 MiB, and
/// a rule name has at most 200 bytes.
const MAX_RULES_PER_RESPONSE_LINE: usize = 4_000;

pub(in crate::control) async fn watch(
    node: Arc<Node>,
    CandidateRequest { file, text }: CandidateRequest,
) -> StreamResult {
    let (diagnostics, parsed) = run_blocking(|| check_at_current_time(&file, &text));
    let parsed = parsed.ok_or_else(|| {
        ApiError::usage(format!("{file}: the policy has errors")).with_diagnostics(diagnostics)
    })?;
    let (policy, names) = compile_candidate(&node, parsed)?;
    let mut flows = subscribe_all_nodes(&node).await;
    let first_line = flows.next_line().await.map_err(ApiError::unreachable)?.unwrap_or_default();
    let (nodes, unanswered_nodes) = match serde_json::from_slice(&first_line) {
        Ok(WatchLine::Watching { watched_nodes: nodes, unanswered_nodes, .. }) => (nodes, unanswered_nodes),
        _ => (Vec::new(), Vec::new()),
    };
    if !nodes.contains(&node.name()) {
        return Err(too_many_watchers_error());
    }
    let first_line = CandidateLine::Watching { nodes, unanswered_nodes };
    let candidate = CandidateEvaluator {
        policy,
        names,
        unsent_flow_counters: WatchedFlows::default(),
        rules_with_new_denial_reported: BTreeSet::new(),
    };
    Ok(stream_lines(move |sender| async move {
        if sender.send(Ok(encode_line(&first_line))).await.is_ok() {
            candidate.stream_results(&node, flows, &sender).await;
        }
    }))
}

/// A candidate policy that is evaluated against new flows.
struct CandidateEvaluator {
    policy: Arc<Policy>,
    names: NameRegistry,
    /// Counters that have not been sent to the client yet.
    unsent_flow_counters: WatchedFlows,
    /// Rules of the active policy for which a flow that the candidate denies has already been reported.
    rules_with_new_denial_reported: BTreeSet<String>,
}

impl CandidateEvaluator {
    async fn stream_results(mut self, node: &Node, mut flows: ResponseLines, sender: &ChunkSender) {
        let mut report_timer = interval(EVALUATION_COUNTERS_REPORT_INTERVAL);
        report_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let output_line = tokio::select! {
                received = flows.next_line() => match received {
                    Ok(Some(event)) => self.evaluate_session_event(node, &event),
                    _ => return,
                },
                _ = report_timer.tick() => self.take_unsent_counters_if_due(true),
                () = sender.closed() => return,
            };
            let is_line_full =
                self.unsent_flow_counters.denied_flows_by_rule.len() >= MAX_RULES_PER_RESPONSE_LINE;
            for output_line in output_line.into_iter().chain(self.take_unsent_counters_if_due(is_line_full)) {
                if sender.send(Ok(encode_line(&output_line))).await.is_err() {
                    return;
                }
            }
        }
    }

    /// If `is_due`, takes the unsent counters and returns them as a line. Returns `None` if there is nothing
    /// to report.
    fn take_unsent_counters_if_due(&mut self, is_due: bool) -> Option<CandidateLine> {
        (is_due && self.unsent_flow_counters != WatchedFlows::default())
            .then(|| CandidateLine::Evaluated(std::mem::take(&mut self.unsent_flow_counters)))
    }

    /// Processes one `session watch` event. Returns a line if the client must be notified immediately.
    fn evaluate_session_event(&mut self, node: &Node, event: &[u8]) -> Option<CandidateLine> {
        match serde_json::from_slice(event).ok()? {
            WatchLine::Created(flow) => self.evaluate_flow(node, flow),
            WatchLine::EventsOmitted { count } => {
                self.unsent_flow_counters.skipped_events += count;
                None
            }
            WatchLine::NodeLost(lost_node) => Some(CandidateLine::NodeLost(lost_node)),
            WatchLine::NodeReconnected { node } => Some(CandidateLine::NodeReconnected { node }),
            WatchLine::Watching { .. }
            | WatchLine::Changed(_)
            | WatchLine::Ended(_)
            | WatchLine::Ageing(_) => None,
        }
    }

    fn evaluate_flow(&mut self, node: &Node, flow: Box<FlowRecord>) -> Option<CandidateLine> {
        let tuple = post_dnat_tuple(&flow)?;
        // Skip flows that no active rule permits, such as ALG data connections. They depend on their control
        // connection, which is evaluated.
        let active_policy = node.core.policy.active_policy()?;
        policy_decision(&active_policy.policy, &node.core.policy.name_registry(), &flow, &tuple)
            .filter(|it| it.action == Action::Permit)?;
        self.unsent_flow_counters.evaluated_flows += 1;
        let decision = policy_decision(&self.policy, &self.names, &flow, &tuple);
        if decision.is_some_and(|it| it.action == Action::Permit) {
            return None;
        }
        self.unsent_flow_counters.denied_flows += 1;
        *self.unsent_flow_counters.denied_flows_by_rule.entry(flow.policy_rule.clone()).or_default() += 1;
        if !self.rules_with_new_denial_reported.insert(flow.policy_rule.clone()) {
            return None;
        }
        let denying_rule =
            decision.and_then(|it| it.rule).map_or("default", |rule| self.names.rule_name(rule)).to_owned();
        Some(CandidateLine::FlowWouldBeDenied {
            permitting_rule: flow.policy_rule.clone(),
            denying_rule,
            flow,
        })
    }
}

/// Evaluates `policy` for a flow whose [`post_dnat_tuple`] is `tuple`. Returns `None` if a zone of the flow is
/// unknown.
fn policy_decision(
    policy: &Policy,
    names: &NameRegistry,
    flow: &FlowRecord,
    tuple: &Tuple,
) -> Option<PolicyDecision> {
    let from: ZoneId = names.find_zone(&flow.from_zone)?;
    let to: ZoneId = names.find_zone(&flow.to_zone)?;
    let received = Tuple {
        dst: flow.destination.parse::<IpAddr>().ok()?.into(),
        dst_port: flow.destination_port.unwrap_or(tuple.dst_port),
        ..*tuple
    };
    let translated: Flow<'_> = Flow::translated([from, to], &received, tuple);
    // A flow record does not show IPv6 prefix translation. Like the dataplane when it re-evaluates a session,
    // assume that a destination with a translated prefix in the ingress zone was reached through that prefix.
    let is_dnat: bool = translated.is_dnat
        || (!tuple.dst.is_v4()
            && policy.nat_rules().is_some_and(|nat| nat.prefix_nat_to_public(from, tuple.dst).is_some()));
    Some(policy.evaluate_with_timed_rules(Flow { is_dnat, ..translated }, TimedRules::Active))
}

/// Returns the tuple that rules match on, with the server's real address and port after NAT64 and destination NAT.
fn post_dnat_tuple(flow: &FlowRecord) -> Option<Tuple> {
    let parse_address = |text: &str| text.parse::<IpAddr>().ok().map(Into::into);
    let is_icmp = matches!(flow.protocol_number, proto::ICMP | proto::ICMPV6);
    let port = flow.nat_destination_port.or(flow.destination_port);
    let tuple = Tuple {
        src: parse_address(&flow.source)?,
        dst: parse_address(flow.nat_destination.as_ref().unwrap_or(&flow.destination))?,
        src_port: flow.source_port.unwrap_or_default(),
        dst_port: if is_icmp { ICMP_ECHO_PSEUDO_PORT } else { port.unwrap_or_default() },
        protocol: flow.protocol_number,
    };
    Some(if tuple.is_nat64() { tuple.with_embedded_destination() } else { tuple })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;

    /// Fails if a rule with `translated = true` misses flows with destination NAT or IPv6 prefix translation,
    /// or matches other flows, such as those with NAT64 alone.
    #[test]
    fn translated_rule_matches_dnat_flows() {
        let text = format!(
            "{}translated = true\n[[static_nat]]\nname = \"office\"\nzone = \"outside\"\n\
             outside = \"2001:db8:1::/48\"\ninside = \"fd00:1::/48\"\n",
            fake::PERMIT_POLICY
        );
        let file = check_at_current_time("policy.toml", &text).1.unwrap();
        let mut names = NameRegistry::default();
        let policy = tidegate_rules::compile(&file, 0, &mut names).unwrap();
        for (source, destination, nat_destination, expected) in [
            ("198.51.100.1", "192.0.2.1", Some("10.0.0.5"), Action::Permit),
            ("198.51.100.1", "10.0.0.5", None, Action::Deny),
            ("2001:db8:2::1", "fd00:1::5", None, Action::Permit),
            ("2001:db8:2::1", "fd00:2::5", None, Action::Deny),
            ("2001:db8:2::1", "64:ff9b::c000:201", Some("10.0.0.5"), Action::Permit),
            ("2001:db8:2::1", "64:ff9b::c000:201", Some("192.0.2.1"), Action::Deny),
        ] {
            let flow = FlowRecord {
                protocol_number: proto::TCP,
                source: source.to_owned(),
                source_port: Some(4000),
                destination: destination.to_owned(),
                destination_port: Some(443),
                nat_destination: nat_destination.map(str::to_owned),
                from_zone: "outside".to_owned(),
                to_zone: "inside".to_owned(),
                ..FlowRecord::default()
            };
            let tuple = post_dnat_tuple(&flow).unwrap();
            let decision = policy_decision(&policy, &names, &flow, &tuple).unwrap();
            assert_eq!(decision.action, expected, "{destination}");
        }
    }
}
