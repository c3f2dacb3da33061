//! Traces a packet through one node: finds where it arrives, and puts the engine's decisions into words.

mod drops;
mod ingress;
mod steps;
mod this_node;

use super::local_delivery::LocalDeliveryState;
use super::verdict::UNCERTAIN_STEP_KIND;
use super::{FlowToExplain, address_lists, invalid_addresses};
use tidegate_api::{ExplainStep, Explanation};
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{FlowOutcome, FlowPrediction, FlowQuery, FlowStep};
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_dataplane::route::{PortId, RouteSnapshot};
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_netlink::OwnPacketPath;
use tidegate_rules::{Policy, PolicyDecision, PolicyFile, ScheduleTime};
use tidegate_sync::cluster::lists::AddressLists;

/// Why the node's own packets for a tunnel are refused.
const OWN_PACKETS_REFUSED: &str = "only the active VPN gateway can send its own packets through a tunnel, and it needs /dev/net/tun for that";

/// The node state that a trace depends on.
pub(super) struct FlowTracer<'a> {
    pub(super) routes: &'a RouteSnapshot,
    pub(super) names: &'a NameRegistry,
    pub(super) policy: &'a Policy,
    /// The time by which `policy` judges its timed rules.
    pub(super) time: ScheduleTime,
    /// The current address lists. No history of them is kept.
    pub(super) address_lists: &'a AddressLists,
    /// The parsed source of `policy`.
    pub(super) policy_file: &'a PolicyFile,
    /// Local state that applies if the flow is addressed to this node.
    pub(super) local_delivery_state: &'a LocalDeliveryState,
}

/// Signals that the trace has reached its outcome early.
struct TraceEndedEarly;

/// The result of a trace.
#[derive(Default)]
pub(super) struct FlowTrace {
    pub(super) explanation: Explanation,
    /// The egress interface and the next hop, once the trace has found them.
    pub(super) next_hop: Option<(PortId, Addr)>,
    /// The packet's tuple, with the real destination once the trace has found it.
    pub(super) real: Tuple,
    /// The destination before any translation.
    addressed: Addr,
    pub(super) zones: [ZoneId; 2],
    pub(super) decision: Option<PolicyDecision>,
    has_session: bool,
}

impl FlowTrace {
    pub(super) fn without_policy() -> FlowTrace {
        let mut trace = FlowTrace::default();
        trace.finish_dropped(DropReason::NoPolicy.name());
        trace
    }

    pub(super) fn add_step(&mut self, kind: &str, description: impl Into<String>) {
        self.explanation.steps.push(ExplainStep {
            kind: kind.to_owned(),
            description: description.into(),
            fails: false,
        });
    }

    /// Records a premise of the result that the trace has not checked.
    pub(super) fn add_assumption(&mut self, description: impl Into<String>) {
        self.add_step("assumes", description);
    }

    /// Records why the result may be wrong. The trace then has no verdict.
    pub(super) fn add_uncertainty(&mut self, description: impl Into<String>) {
        self.add_step(UNCERTAIN_STEP_KIND, description);
    }

    fn add_failed_step(&mut self, kind: &str, description: impl Into<String>) {
        self.add_step(kind, description);
        self.explanation.steps.iter_mut().last().into_iter().for_each(|step| step.fails = true);
    }

    fn drop_at_step(
        &mut self,
        kind: &str,
        description: impl Into<String>,
        reason: DropReason,
    ) -> TraceEndedEarly {
        self.add_failed_step(kind, description);
        self.finish_dropped(reason.name())
    }

    /// Changes the outcome of a forwarded flow, because no tunnel leads to its destination.
    pub(super) fn drop_without_tunnel(&mut self, description: String) {
        self.add_failed_step("tunnel", description);
        self.finish_dropped(TunnelDropReason::NoTunnel.into_str());
    }

    fn finish_dropped(&mut self, reason: &str) -> TraceEndedEarly {
        self.explanation.drop_reason = Some(reason.to_owned());
        self.end_with_outcome("dropped")
    }

    fn finish_as_local_delivery(&mut self, description: String) -> TraceEndedEarly {
        self.add_step("route", description);
        self.end_with_outcome("local")
    }

    fn end_with_outcome(&mut self, outcome: &str) -> TraceEndedEarly {
        self.explanation.outcome = outcome.to_owned();
        TraceEndedEarly
    }
}

impl FlowTracer<'_> {
    /// Traces a packet until it reaches the engines. Also returns the question for them, unless it never does.
    pub(super) fn trace_to_engine(&self, flow: &FlowToExplain) -> (FlowTrace, Option<FlowQuery>) {
        let FlowToExplain { tuple, is_source_port_assumed, ingress } = *flow;
        let mut trace = FlowTrace { real: tuple, addressed: tuple.dst, ..FlowTrace::default() };
        trace.explanation.policy_revision = self.revision();
        let Ok((ingress, zone)) = self.trace_arrival(&tuple, ingress, &mut trace) else {
            return (trace, None);
        };
        trace.zones = [zone; 2];
        (trace, Some(FlowQuery { tuple, ingress, is_source_port_assumed }))
    }

    /// Completes a trace with the engine's answer to `query`.
    pub(super) fn describe_prediction(
        &self,
        flow: &FlowToExplain,
        query: &FlowQuery,
        prediction: &FlowPrediction,
        trace: &mut FlowTrace,
    ) {
        let dst: Addr = flow.tuple.dst;
        let is_plain_transit: bool = prediction.steps.first() == Some(&FlowStep::SourceAccepted);
        if flow.ingress.is_none()
            && is_plain_transit
            && self.are_both_endpoints_on_link(&flow.tuple, query.ingress)
        {
            trace.add_step("route", format!("{dst} is on the same subnet as the source, so the packet does not pass through the firewall"));
            trace.end_with_outcome("direct");
            return;
        }
        prediction.steps.iter().for_each(|step| self.describe_step(query, *step, trace));
        let for_virtual_address = |detail: &str| format!("{dst} is a virtual address, and {detail}");
        match prediction.outcome {
            FlowOutcome::Forwarded => trace.end_with_outcome("forwarded"),
            FlowOutcome::VpnGateway => trace.finish_as_local_delivery(for_virtual_address(
                "the packet goes to the VPN gateway on the active node",
            )),
            FlowOutcome::AnsweredPing => {
                trace.finish_as_local_delivery(for_virtual_address("the active node answers pings to it"))
            }
            FlowOutcome::ThisNode => {
                trace.explanation.steps.clear();
                self.trace_local_delivery(&flow.tuple, Some(query.ingress), trace)
            }
            FlowOutcome::Dropped(reason) => self.describe_drop(query, reason, trace),
        };
    }

    fn trace_arrival(
        &self,
        tuple: &Tuple,
        ingress: Option<PortId>,
        steps: &mut FlowTrace,
    ) -> Result<(PortId, ZoneId), TraceEndedEarly> {
        // A transit packet that arrives with the node's own address is forged.
        let is_transit: bool = ingress.is_some() && !self.is_delivered_to_kernel(tuple, ingress);
        if self.routes.is_local_address(tuple.src) && !is_transit {
            let description = "this node's own address; policy rules do not apply to packets that the node itself \
                        sends";
            steps.add_step("sender", format!("{} is {description}", tuple.src));
            match self.local_delivery_state.path_to_destination {
                OwnPacketPath::Ordinary => {}
                OwnPacketPath::Tunnel => {
                    steps.add_step("route", format!("{} is reached through a VPN tunnel", tuple.dst))
                }
                OwnPacketPath::Refused => {
                    steps.add_failed_step(
                        "route",
                        format!("{} is unreachable: {OWN_PACKETS_REFUSED}", tuple.dst),
                    );
                }
            }
            return Err(steps.end_with_outcome("local"));
        }
        if self.is_delivered_to_kernel(tuple, ingress) {
            return Err(self.trace_local_delivery(tuple, ingress, steps));
        }
        if !self.is_virtual_address(tuple.dst)
            && let Some(reason) = invalid_addresses::parser_drop_reason(tuple)
        {
            return Err(steps.drop_at_step("addresses", reason.describe().trim(), reason));
        }
        self.trace_ingress(tuple, ingress, steps)
    }

    fn trace_blocked_prefixes(&self, flow: &Tuple, steps: &mut FlowTrace) -> Result<(), TraceEndedEarly> {
        address_lists::describe_blocked_prefix(self.address_lists, &[flow.src, flow.dst])
            .map_or(Ok(()), |description| Err(steps.drop_at_step("block", description, DropReason::Blocked)))
    }

    /// Returns `None` for a candidate, which is compiled as revision 0.
    fn revision(&self) -> Option<u32> {
        Some(self.policy.revision()).filter(|number| *number != 0)
    }

    fn is_policy_zone(&self, zone: ZoneId) -> bool {
        self.policy.zones().iter().any(|it| it.id == zone)
    }

    fn port_name(&self, port: PortId) -> &str {
        self.routes.port(port).map_or("?", |port| &port.name)
    }
}

/// Formats an address and port. A port of 0 is omitted.
pub(super) fn format_endpoint(address: Addr, port: u16) -> String {
    match (address.to_ip(), port) {
        (ip, 0) => ip.to_string(),
        (ip, port) => std::net::SocketAddr::new(ip, port).to_string(),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod uplink_tests;
