//! Traces the checks that can drop a permitted flow because of its path.

use super::super::uplink::RoutedFlow;
use super::{FlowTrace, FlowTracer, TraceEndedEarly};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::route::{PacketTuples, RouteKey};

impl FlowTracer<'_> {
    pub(super) fn trace_forbidden_reply(
        &self,
        flow: &RoutedFlow,
        steps: &mut FlowTrace,
    ) -> Result<(), TraceEndedEarly> {
        let key = RouteKey {
            src: flow.post_dnat.dst,
            dst: flow.post_dnat.src,
            ingress_port: Some(flow.egress.port),
        };
        if !flow.is_translated_on_arrival
            || !self.routes.is_reply_via_forbidden(&key, flow.public_destination, flow.ingress)
        {
            return Ok(());
        }
        let description: String = format!(
            "{} belongs to a tunnel or a connected inside network, so replies must not leave by the ingress interface",
            key.dst
        );
        Err(steps.drop_at_step("reverse_path", description, DropReason::ReversePath))
    }

    /// Checks the IPsec policies with the source address before NAT, because the trace allocates no NAT tuple.
    pub(super) fn trace_ipsec(
        &self,
        received: &Tuple,
        flow: &RoutedFlow,
        steps: &mut FlowTrace,
    ) -> Result<(), TraceEndedEarly> {
        let tuples = PacketTuples { received: *received, ..PacketTuples::untranslated(flow.post_dnat) };
        if !self
            .routes
            .ipsec_policies()
            .is_some_and(|ipsec| ipsec.forbids_cleartext(&tuples, flow.egress.port))
        {
            return Ok(());
        }
        let reason: DropReason = DropReason::IpsecRequired;
        Err(steps.drop_at_step("route", reason.describe().trim(), reason))
    }
}
