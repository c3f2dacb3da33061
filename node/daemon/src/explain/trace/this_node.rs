//! Traces packets that are addressed to this node, which the kernel handles.

use super::{FlowTrace, FlowTracer, OWN_PACKETS_REFUSED, TraceEndedEarly};
use crate::explain::local_delivery::ServiceVerdict;
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::drops::DropReason;

use tidegate_dataplane::route::{PortId, RouteKey, RouteResolution, TUNNEL_PORT};
use tidegate_gateway::drops::TunnelDropReason;
use tidegate_netlink::OwnPacketPath;

impl FlowTracer<'_> {
    /// Returns true if the first packet is addressed to this node and goes to the kernel instead of the
    /// engines. Where NAT uses the interface addresses, IPv4 TCP and UDP go to the kernel only for DHCP replies
    /// and for ports on which a program is listening.
    /// Packets from a tunnel always reach the engines first.
    pub(super) fn is_delivered_to_kernel(&self, tuple: &Tuple, ingress: Option<PortId>) -> bool {
        if ingress.map_or_else(|| self.routes.tunnel_to(tuple.src).is_some(), |port| port == TUNNEL_PORT) {
            return false;
        }
        let is_dhcp_reply = tuple.protocol == proto::UDP && tuple.dst_port == 68;
        let reverse_key = RouteKey::new(&tuple.reversed(), None);
        let port = ingress.or_else(|| match self.routes.resolve_route(&reverse_key, 0) {
            RouteResolution::Routed { port, .. } => Some(port),
            RouteResolution::Drop(_) => None,
        });
        let is_shared_with_nat = tuple.dst.is_v4()
            && matches!(tuple.protocol, proto::TCP | proto::UDP)
            && self
                .policy
                .nat_rules()
                .zip(port.and_then(|port| self.routes.port(port)))
                .is_some_and(|(nat, port)| nat.shares_local_addresses_in(port.zone));
        self.policy.virtual_service_for(tuple).is_some()
            || self.routes.is_local_address(tuple.dst)
                && (!is_shared_with_nat || is_dhcp_reply || self.local_delivery_state.has_listener)
    }

    /// Traces a flow that is addressed to the node itself.
    pub(super) fn trace_local_delivery(
        &self,
        tuple: &Tuple,
        ingress: Option<PortId>,
        steps: &mut FlowTrace,
    ) -> TraceEndedEarly {
        let reverse_key = RouteKey::new(&tuple.reversed(), None);
        let port = match ingress
            .map_or_else(|| self.routes.resolve_route(&reverse_key, 0), Self::route_for_given_ingress)
        {
            RouteResolution::Routed { port, .. } => self.routes.port(port),
            // The route uses an interface that is not configured as a `[[port]]`.
            RouteResolution::Drop(DropReason::NoRoute) if self.routes.route(&reverse_key).is_some() => None,
            RouteResolution::Drop(reason) => return Self::fail_no_reverse_route(tuple, reason, steps),
        };
        let zone = port
            .and_then(|port| self.routes.host_zone(port, tuple.src))
            .filter(|zone| self.is_policy_zone(*zone));
        let kept = port
            .filter(|port| port.id != TUNNEL_PORT)
            .and_then(|port| self.local_delivery_state.kept_services.get(&*port.name));
        let services = kept.or_else(|| self.policy.zone_services(zone?)).map(|it| &**it);
        let zone = zone.map(|zone| self.names.zone_name(zone));
        match (port, zone) {
            (Some(port), Some(zone)) => {
                steps.add_step("comes_in", format!("interface {}, zone {zone}", port.name))
            }
            (Some(port), None) => {
                steps.add_step("comes_in", format!("interface {} is not in any zone", port.name))
            }
            (None, _) => steps.add_step(
                "comes_in",
                "`services` lists do not restrict this packet, because it arrives on an interface that is \
                 not a [[port]]",
            ),
        }
        let service = self.policy.virtual_service_for(tuple);
        steps.add_step(
            "route",
            match service {
                Some(it) => {
                    format!("virtual service {} leads to port {} of the active node", it.name, it.local_port)
                }
                None => format!("{} is a local address of this node", tuple.dst),
            },
        );
        let tuple: &Tuple = &Tuple { dst_port: service.map_or(tuple.dst_port, |it| it.local_port), ..*tuple };
        if let Err(stopped) = self.trace_blocked_prefixes(&Tuple { dst: tuple.src, ..*tuple }, steps) {
            return stopped;
        }
        let is_from_tunnel: bool = port.is_some_and(|port| port.id == TUNNEL_PORT);
        if zone.is_some() || kept.is_some() {
            let list: String = match kept {
                Some(_) => "the `services` list that the interface has kept".to_owned(),
                None => format!("the `services` list of zone {}", zone.unwrap_or_default()),
            };
            let zone: &str = zone.unwrap_or("unknown");
            let verdict: ServiceVerdict<'_> = match is_from_tunnel {
                true => self.local_delivery_state.evaluate_tunnel_services(services, tuple),
                false => self.local_delivery_state.evaluate_zone_services(services, tuple),
            };
            match verdict {
                ServiceVerdict::NoListForTunnel => {
                    let description: String = format!(
                        "zone {zone} has no `services` list, so its VPN peers and clients cannot reach this node"
                    );
                    steps.add_failed_step("services", description);
                    return steps.finish_dropped("service");
                }
                ServiceVerdict::Unrestricted => steps
                    .add_step("services", format!("access to this node from zone {zone} is not restricted")),
                ServiceVerdict::AlwaysAllowed => steps.add_step(
                    "services",
                    "cluster traffic from other members is always allowed, and so are DHCP replies",
                ),
                ServiceVerdict::AllowedBy(service) => {
                    steps.add_step("services", format!("allowed by `{service}` in {list}"));
                }
                ServiceVerdict::Refused => {
                    let description = format!("no entry in {list} allows this traffic from {}", tuple.src);
                    steps.add_failed_step("services", description);
                    return steps.finish_dropped("service");
                }
            }
        }
        if is_from_tunnel && self.local_delivery_state.path_to_source == OwnPacketPath::Refused {
            steps.add_failed_step(
                "route",
                format!("this node cannot reply to {}: {OWN_PACKETS_REFUSED}", tuple.src),
            );
            return steps.finish_dropped(TunnelDropReason::NoTunnel.into_str());
        }
        if matches!(tuple.protocol, proto::TCP | proto::UDP) && !self.local_delivery_state.has_listener {
            steps.add_failed_step(
                "program",
                format!("no process on this node is listening on destination port {}", tuple.dst_port),
            );
        }
        steps.end_with_outcome("local")
    }

    /// Returns true if both endpoints are directly connected to interface `port`, so that they need no
    /// gateway. Tunnel clients always go through this node.
    pub(super) fn are_both_endpoints_on_link(&self, tuple: &Tuple, port: PortId) -> bool {
        let is_on_link = |src, dst| {
            let resolution = self.routes.resolve_route(&RouteKey::between(src, dst, None), 0);
            matches!(resolution, RouteResolution::Routed { port: egress_port, next_hop, .. } if egress_port == port && next_hop == dst)
        };
        port != TUNNEL_PORT && is_on_link(tuple.src, tuple.dst) && is_on_link(tuple.dst, tuple.src)
    }

    pub(super) fn is_virtual_address(&self, address: Addr) -> bool {
        self.policy
            .groups()
            .iter()
            .flat_map(|group| &group.virtual_addresses)
            .any(|(_, it)| Addr::from(*it) == address)
    }
}
