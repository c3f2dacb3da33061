//! Describes why the engine would drop a packet.

use super::{FlowTrace, FlowTracer, TraceEndedEarly};
use crate::core::source_route::describe_source_route;
use crate::explain::address_lists::describe_blocked_prefix;
use tidegate_api::UplinkDetails;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::FlowQuery;
use tidegate_rules::ReversePath;

const UPLINK_LOST: &str = "the existing session can no longer use its uplink, and its public address is not valid on the best route";
const POLICY_BEHIND: &str = "this node refuses new flows until it has activated the cluster's latest policy";
const ZONE_MISMATCH: &str = "the flow has a session between other zones, and the session may not move";

impl FlowTracer<'_> {
    /// Ends the trace. Adds a step for `reason`, unless the last step has already failed.
    pub(super) fn describe_drop(
        &self,
        query: &FlowQuery,
        reason: DropReason,
        trace: &mut FlowTrace,
    ) -> TraceEndedEarly {
        if trace.explanation.steps.last().is_some_and(|step| step.fails) {
            return trace.finish_dropped(reason.name());
        }
        if reason == DropReason::UplinkLost {
            trace.explanation.uplink = Some(UplinkDetails { port: None, gateway: None, is_lost: true });
        }
        let (kind, description) = self.failing_step(query, reason, trace);
        trace.drop_at_step(kind, description, reason)
    }

    fn failing_step(
        &self,
        query: &FlowQuery,
        reason: DropReason,
        trace: &FlowTrace,
    ) -> (&'static str, String) {
        let (Tuple { src, dst, .. }, zone) = (trace.real, self.names.zone_name(trace.zones[0]));
        let (port, next_hop) = trace.next_hop.map_or(("?", dst), |(port, hop)| (self.port_name(port), hop));
        let general: String = reason.describe().trim().to_owned();
        match reason {
            DropReason::NatMismatch if trace.has_session => ("translation", general),
            DropReason::NatMismatch | DropReason::VirtualAddress | DropReason::ForThisNode => {
                self.refused_destination(reason, &trace.real, zone)
            }
            DropReason::ReversePath => {
                let (tuples, ingress) = ([&query.tuple, &trace.real], query.ingress);
                let route =
                    describe_source_route(self.routes, self.names, Some(self.policy), tuples, ingress);
                let setting: &str = match self.policy.reverse_path(trace.zones[0]) {
                    ReversePath::Strict => ", which has `reverse_path = true`",
                    ReversePath::Narrow => ", which lacks `reverse_path = false`",
                    ReversePath::Off => "",
                };
                (
                    "reverse_path",
                    format!(
                        "{route}, but the packet comes from zone {zone}{setting}; the source address is forged, or a route is missing"
                    ),
                )
            }
            DropReason::PeerService => (
                "services",
                format!(
                    "{dst} belongs to another node, and no entry in the `services` list of zone {zone} allows this traffic from {src}"
                ),
            ),
            DropReason::NoZone => {
                ("zones", format!("egress interface {port} is not in any zone, so the packet is dropped"))
            }
            DropReason::ZoneMismatch => ("zones", ZONE_MISMATCH.to_owned()),
            DropReason::PolicyBehind => ("policy", POLICY_BEHIND.to_owned()),
            DropReason::NoPolicy | DropReason::PolicyStale => ("policy", general),
            DropReason::Blocked => (
                "block",
                describe_blocked_prefix(self.address_lists, &[src, dst, trace.addressed]).unwrap_or(general),
            ),
            DropReason::UplinkLost => ("uplink", UPLINK_LOST.to_owned()),
            DropReason::NeighbourUnresolved => (
                "neighbour",
                format!(
                    "cannot resolve the MAC address of {next_hop} on interface {port}: no ARP or NDP reply"
                ),
            ),
            DropReason::NatNoAddress | DropReason::NatNoPorts => ("leaves_as", general),
            _ => ("route", format!("cannot reach {dst}: {general}")),
        }
    }

    /// Describes a packet for one of the firewall's own addresses, which nothing translates or accepts.
    fn refused_destination(&self, reason: DropReason, real: &Tuple, zone: &str) -> (&'static str, String) {
        let Tuple { src, dst, dst_port, protocol, .. } = *real;
        let is_ping: bool = matches!(protocol, proto::ICMP | proto::ICMPV6);
        let unmatched: &str = "no port forwarding rule matches the packet";
        match (reason, self.is_virtual_address(dst)) {
            (_, true) if is_ping => (
                "route",
                format!(
                    "{dst} is a virtual address, and the `services` list of zone {zone} does not allow ping \
                     from {src}"
                ),
            ),
            (DropReason::VirtualAddress, _) => (
                "route",
                format!(
                    "{dst} is a virtual address, and no [[virtual_service]] or VPN gateway has this port"
                ),
            ),
            (DropReason::ForThisNode, _) => (
                "route",
                format!(
                    "NAT translates the destination to {dst}, this node's own address; port forwarding to \
                     the node itself is not supported, so use a [[virtual_service]]"
                ),
            ),
            (_, true) => (
                "translation",
                format!(
                    "{dst} is a virtual address, and {unmatched}. The packet is dropped unless it belongs \
                     to an existing session"
                ),
            ),
            _ if self.routes.is_local_address(dst) => (
                "translation",
                format!(
                    "{dst} is a local address of this node, but no process is listening on port {dst_port} \
                     and {unmatched}"
                ),
            ),
            _ => ("translation", format!("{dst} is a public NAT address, and {unmatched}")),
        }
    }
}
