//! Handles `request::WatchCandidatePolicy`: streams the new flows that a candidate policy would deny, until the client
//! disconnects.
//!
//! The new sessions of all nodes are taken from the `session watch` stream and evaluated outside the packet
//! path. Sessions that arrive too fast to be evaluated are skipped and counted.

use super::dry_run::compile_candidate;
use crate::commands::error::{ApiError, StreamResult};
use crate::commands::json_lines::{ChunkSender, encode_line, stream_lines};
use crate::commands::sessions::watch::{subscribe_all_nodes, too_many_watchers_error};
use crate::member_client::ResponseLines;
use crate::node::Node;
use crate::policy::ActivePolicy;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{CandidateLine, CandidateRequest, FlowRecord, WatchLine, WatchedFlows};
use tidegate_config::policy::check_at_current_time;
use tidegate_dataplane::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use tidegate_dataplane::engine::{Engine, FlowPreview, PreviewVerdict, StartedFlow, Surroundings};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::{PortId, RouteSnapshot, TUNNEL_PORT};
use tidegate_rules::PolicyFile;
use tidegate_sync_net::blocking::run_blocking;
use tokio::time::{MissedTickBehavior, interval};

/// Interval at which the evaluation counters are sent to the client.
const EVALUATION_COUNTERS_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of per-rule counters in one line of the response. Clients accept lines of up to 1 MiB, and
/// a rule name has at most 200 bytes.
const MAX_RULES_PER_RESPONSE_LINE: usize = 4_000;

pub(crate) async fn watch(
    node: Arc<Node>,
    CandidateRequest { file, text }: CandidateRequest,
) -> StreamResult {
    let (diagnostics, parsed) = run_blocking(|| check_at_current_time(&file, &text));
    let parsed = parsed.ok_or_else(|| {
        ApiError::usage(format!("{file}: the policy has errors")).with_diagnostics(diagnostics)
    })?;
    let ask = |engine: &mut Engine, _| engine.shard_state.surroundings();
    let surroundings: Surroundings = node.core.workers.run_on_all(ask).await.0.pop().unwrap_or_default().1;
    let comparison: Comparison = Comparison::new(&node, &parsed, &surroundings)?;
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
        file: parsed,
        surroundings,
        comparison,
        unsent_flow_counters: WatchedFlows::default(),
        rules_with_new_denial_reported: BTreeSet::new(),
    };
    Ok(stream_lines(move |sender| async move {
        if sender.send(Ok(encode_line(&first_line))).await.is_ok() {
            candidate.stream_results(&node, flows, &sender).await;
        }
    }))
}

/// The candidate beside one active policy. Another active policy may give new IDs to the zones in the routes.
struct Comparison {
    active: Option<Arc<ActivePolicy>>,
    names: NameRegistry,
    /// `None` without an active policy.
    preview: Option<FlowPreview>,
}

impl Comparison {
    fn new(node: &Node, file: &PolicyFile, surroundings: &Surroundings) -> Result<Comparison, ApiError> {
        let active: Option<Arc<ActivePolicy>> = node.core.policy.active_policy();
        let (candidate, names) = compile_candidate(node, file.clone())?;
        let preview = active
            .as_ref()
            .map(|it| FlowPreview::new(&it.policy, &candidate, &current_routes(node), surroundings));
        let preview = preview.transpose().map_err(|error| ApiError::degraded(error.to_string()))?;
        Ok(Comparison { active, names, preview })
    }

    fn is_outdated(&self, node: &Node) -> bool {
        self.active.as_ref().map(Arc::as_ptr) != node.core.policy.active_policy().as_ref().map(Arc::as_ptr)
    }

    /// Judges a flow with the current time, lists and routes. It has started only a moment ago, and the time in its
    /// record is that of one node's clock, not the agreed time.
    fn judge(&mut self, node: &Node, flow: &FlowRecord) -> Option<PreviewVerdict> {
        let (routes, preview) = (current_routes(node), self.preview.as_mut()?);
        let lists = node.core.address_lists.subscribe_addresses().borrow().clone();
        preview.update(node.core.time_for_queries(), &lists, &routes);
        preview.judge(&started_flow(flow, &self.names, &routes)?)
    }
}

fn current_routes(node: &Node) -> Arc<RouteSnapshot> {
    node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone()
}

/// A candidate policy that is evaluated against new flows.
struct CandidateEvaluator {
    file: PolicyFile,
    surroundings: Surroundings,
    comparison: Comparison,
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
        if self.comparison.is_outdated(node) {
            let Ok(comparison) = Comparison::new(node, &self.file, &self.surroundings) else {
                self.unsent_flow_counters.skipped_events += 1;
                return None;
            };
            self.comparison = comparison;
        }
        let verdict: PreviewVerdict = self.comparison.judge(node, &flow)?;
        self.unsent_flow_counters.evaluated_flows += 1;
        let (rule, drop_reason) = match verdict {
            PreviewVerdict::Permitted => return None,
            PreviewVerdict::Denied(rule) => (rule, None),
            PreviewVerdict::Dropped(reason) => (None, Some(reason)),
        };
        self.unsent_flow_counters.denied_flows += 1;
        *self.unsent_flow_counters.denied_flows_by_rule.entry(flow.policy_rule.clone()).or_default() += 1;
        if !self.rules_with_new_denial_reported.insert(flow.policy_rule.clone()) {
            return None;
        }
        Some(CandidateLine::FlowWouldBeDenied {
            permitting_rule: flow.policy_rule.clone(),
            denying_rule: rule.map_or("default", |rule| self.comparison.names.rule_name(rule)).to_owned(),
            drop_reason: drop_reason.map(|reason| reason.name().to_owned()),
            flow,
        })
    }
}

/// Converts a record to this node's IDs. Returns `None` if a zone of the flow is unknown.
fn started_flow(flow: &FlowRecord, names: &NameRegistry, routes: &RouteSnapshot) -> Option<StartedFlow> {
    let parse_address = |text: &str| text.parse::<IpAddr>().ok().map(Into::into);
    let is_icmp: bool = matches!(flow.protocol_number, proto::ICMP | proto::ICMPV6);
    let port = |port: Option<u16>| if is_icmp { ICMP_ECHO_PSEUDO_PORT } else { port.unwrap_or_default() };
    let tuple = Tuple {
        src: parse_address(&flow.source)?,
        dst: parse_address(&flow.destination)?,
        src_port: flow.source_port.unwrap_or_default(),
        dst_port: port(flow.destination_port),
        protocol: flow.protocol_number,
    };
    let real = Tuple {
        dst: flow.nat_destination.as_deref().map_or(Some(tuple.dst), parse_address)?,
        dst_port: port(flow.nat_destination_port.or(flow.destination_port)),
        ..tuple
    };
    let ingress: Option<PortId> = flow.ingress_port.as_deref().and_then(|name| match name {
        "tunnel" => Some(TUNNEL_PORT),
        _ => routes.ports().find(|port| *port.name == *name).map(|port| port.id),
    });
    Some(StartedFlow {
        ingress,
        zones: [names.find_zone(&flow.from_zone)?, names.find_zone(&flow.to_zone)?],
        tuple,
        real: if real.is_nat64() { real.with_embedded_destination() } else { real },
        is_alg_child: flow.opened_by_alg == Some(true),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;

    /// Fails if a rule with `translated = true` misses flows with destination NAT or IPv6 prefix translation,
    /// or matches other flows, such as those with NAT64 alone.
    #[test]
    fn translated_rule_matches_dnat_flows() {
        let nat = "[[static_nat]]\nname = 'office'\nzone = 'outside'\noutside = '2001:db8:1::/48'\n\
                   inside = 'fd00:1::/48'\n[[nat64]]\nname = 'all'\nfrom = 'outside'\naddress = 'interface'\n";
        let (mut names, routes) = (NameRegistry::default(), Arc::new(RouteSnapshot::empty()));
        let [active, candidate] = ["", "translated = true\n"].map(|key| {
            let (diagnostics, file) =
                check_at_current_time("policy.toml", &format!("{}{key}{nat}", fake::PERMIT_POLICY));
            tidegate_rules::compile(&file.unwrap_or_else(|| panic!("{diagnostics:?}")), 0, &mut names)
                .unwrap()
        });
        let preview = FlowPreview::new(&active, &candidate, &routes, &Surroundings::default()).unwrap();
        let (permitted, denied) = (PreviewVerdict::Permitted, PreviewVerdict::Denied(None));
        for (source, destination, nat_destination, expected) in [
            ("198.51.100.1", "192.0.2.1", Some("10.0.0.5"), permitted),
            ("198.51.100.1", "10.0.0.5", None, denied),
            ("2001:db8:2::1", "fd00:1::5", None, permitted),
            ("2001:db8:2::1", "fd00:2::5", None, denied),
            ("2001:db8:2::1", "64:ff9b::c000:201", Some("10.0.0.5"), permitted),
            ("2001:db8:2::1", "64:ff9b::c000:201", Some("192.0.2.1"), denied),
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
            let judge = |flow: &FlowRecord| preview.judge(&started_flow(flow, &names, &routes).unwrap());
            assert_eq!(judge(&flow), Some(expected), "{destination}");
            assert_eq!(judge(&FlowRecord { opened_by_alg: Some(true), ..flow }), None);
        }
    }
}
