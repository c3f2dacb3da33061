//! Determines the interface and the zone from which a traced packet arrives.

use super::{FlowTrace, FlowTracer, TraceEndedEarly};
use crate::explain::uplink;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortId, RouteKey, RouteResolution};

impl FlowTracer<'_> {
    /// Builds a resolution for an explicitly given ingress interface, in place of the reverse route lookup.
    pub(super) fn route_for_given_ingress(port: PortId) -> RouteResolution {
        RouteResolution::Routed { port, next_hop: Addr::default(), egress: None, route_mtu: None }
    }

    pub(super) fn fail_no_reverse_route(
        tuple: &Tuple,
        reason: DropReason,
        steps: &mut FlowTrace,
    ) -> TraceEndedEarly {
        let description = format!(
            "the trace cannot determine the ingress interface without a usable route back to the source \
             {}; specify the interface with `--interface`",
            tuple.src
        );
        steps.drop_at_step("comes_in", description, reason)
    }

    /// Determines the ingress interface and its zone.
    pub(super) fn trace_ingress(
        &self,
        tuple: &Tuple,
        ingress: Option<PortId>,
        steps: &mut FlowTrace,
    ) -> Result<(PortId, ZoneId), TraceEndedEarly> {
        let reverse_key = RouteKey::new(&tuple.reversed(), None);
        let port = match ingress
            .map_or_else(|| self.routes.resolve_route(&reverse_key, 0), Self::route_for_given_ingress)
        {
            RouteResolution::Routed { port, next_hop, .. } if ingress.is_some() || next_hop == tuple.src => {
                port
            }
            RouteResolution::Routed { port, .. } => {
                uplink::assume_ingress(self.routes, self.policy, tuple, port)
            }
            RouteResolution::Drop(reason) => return Err(Self::fail_no_reverse_route(tuple, reason, steps)),
        };
        let Some(info) = self.routes.port(port) else {
            return Err(steps.drop_at_step(
                "comes_in",
                "Tidegate has not attached to the ingress interface yet, so it cannot forward the packet",
                DropReason::PortDown,
            ));
        };
        if !info.up {
            return Err(steps.drop_at_step(
                "comes_in",
                format!("interface {} is down", info.name),
                DropReason::PortDown,
            ));
        }
        match self.routes.host_zone(info, tuple.src).filter(|zone| self.is_policy_zone(*zone)) {
            Some(zone) => {
                steps.add_step(
                    "comes_in",
                    format!("interface {}, zone {}", info.name, self.names.zone_name(zone)),
                );
                Ok((port, zone))
            }
            None => {
                let description = format!(
                    "interface {} is not in any zone of the policy, so the packet is dropped",
                    info.name
                );
                Err(steps.drop_at_step("comes_in", description, DropReason::NoZone))
            }
        }
    }
}
