//! Converts the decisions of input chains to `[[zone]]` tables and their `services`.

use super::super::draft::{DraftService, DraftZone};
use super::super::report::TrafficEffect;
use super::decisions::FlowDecision;
use super::encoding::{self, IpFamily};
use super::flows::{FlowAxis, FlowSet, LimitExceeded, merge_flow_sets, subtract_all};
use super::objects::ObjectWriter;
use super::rules::{RuleWriter, UNSUPPORTED_PORTS_REASON};
use tidegate_rules::TUNNEL_ZONE;

/// Maximum number of entries in a zone's `services`.
const MAX_SERVICES_PER_ZONE: usize = 256;
/// Maximum total number of source prefixes in the services of all zones.
const MAX_ZONE_SERVICE_SOURCE_PREFIXES: usize = 100_000;
/// Completes the error message "the ruleset needs more ..." when the limits on zone services are exceeded,
/// typically because an input chain has long address lists.
pub(super) const ZONE_SERVICE_LIMIT_DESCRIPTION: &str =
    "entries for access to the firewall itself than a policy can hold";

impl RuleWriter<'_> {
    /// Writes the zones and their `services`. `all_flows` is the set of all flows to the router.
    pub(super) fn write_zones(
        &mut self,
        decisions: Vec<FlowDecision>,
        all_flows: &FlowSet,
        forwarded: &[FlowDecision],
        objects: &mut ObjectWriter<'_>,
    ) -> Result<(), LimitExceeded> {
        let decisions = self.convert_to_zone_decisions(decisions)?;
        let mut prefix_count = 0;
        for zone in &self.zones.zones {
            let Some(all_flows) = all_flows.restrict_axis(FlowAxis::Ingress, &zone.interface_indexes) else {
                continue;
            };
            // Services are unordered and can only permit, so subtract the earlier denies from each permit.
            let (mut denied, mut permitted) = (Vec::new(), Vec::new());
            for run in
                decisions.chunk_by(|a, b| a.verdict.is_deny_or_reject() == b.verdict.is_deny_or_reject())
            {
                let mut flows = Vec::new();
                for decision in run {
                    self.work_budget.current_location_id.set(decision.location_id);
                    flows.extend(decision.flows.intersect(&all_flows, self.work_budget)?);
                }
                let flows = merge_flow_sets(flows, self.work_budget)?;
                match run[0].verdict.is_deny_or_reject() {
                    true => denied.extend(flows),
                    false => permitted.extend(subtract_all(flows, &denied, self.work_budget)?),
                }
            }
            // Services cannot refer to address lists.
            permitted.retain(|flows: &FlowSet| !flows.depends_on_lists());
            let mut permitted = merge_flow_sets(permitted, self.work_budget)?;
            // If the input chain accepts an entire address family, it does not restrict services, so do not
            // subtract the forwarded ports.
            let covers_family = |flows: &FlowSet| {
                IpFamily::from_addresses(&flows[FlowAxis::Source]).is_some_and(|family| {
                    all_flows
                        .restrict_axis(FlowAxis::Source, &family.all_encoded_addresses())
                        .is_some_and(|all_flows| flows.covers(&all_flows))
                })
            };
            let permits_all = permitted.iter().any(|flows| flows.covers(&all_flows));
            if !permits_all && !permitted.iter().any(covers_family) {
                permitted = self.subtract_port_forwards(permitted, forwarded)?;
            }
            let mut services = Vec::new();
            for flows in &permitted {
                let source = objects.address_list(&flows[FlowAxis::Source])?;
                let count = encoding::format_prefixes(&flows[FlowAxis::Source]).len();
                let applications: Vec<String> = objects.application_list(flows, true)?;
                if applications.is_empty() {
                    let label: String = format!("other protocols to the node (zone {})", zone.name);
                    self.report.add_finding(
                        0,
                        UNSUPPORTED_PORTS_REASON,
                        TrafficEffect::PermitSkipped,
                        Some(&label),
                    );
                }
                for service in applications {
                    prefix_count += count;
                    let service = match source == ["any"] {
                        true => DraftService::Name(service),
                        false => DraftService::Restricted { service, source: source.clone() },
                    };
                    if !services.contains(&service) {
                        services.push(service);
                    }
                }
                if services.len() > MAX_SERVICES_PER_ZONE || prefix_count > MAX_ZONE_SERVICE_SOURCE_PREFIXES {
                    return Err(LimitExceeded {
                        location_id: self.work_budget.current_location_id.get(),
                        resource_description: ZONE_SERVICE_LIMIT_DESCRIPTION,
                    });
                }
            }
            if permits_all && zone.name == TUNNEL_ZONE {
                let reason = "VPN clients share this zone, so it may reach no service on the firewall itself. \
                    List the services that it needs in its `services`";
                self.report.add_finding(0, reason, TrafficEffect::DeniesMore, Some("zone tunnel"));
                services.clear();
            } else if permits_all {
                services = vec![DraftService::Name("any".to_owned())];
            }
            objects.draft_policy.zones.push(DraftZone {
                name: zone.name.clone(),
                services,
                ..Default::default()
            });
        }
        Ok(())
    }

    /// Removes the forwarded ports from the permitted services, and reports each conflict. In Tidegate, a
    /// process on the node would otherwise take precedence over the port forward.
    fn subtract_port_forwards(
        &mut self,
        mut permitted: Vec<FlowSet>,
        forwarded: &[FlowDecision],
    ) -> Result<Vec<FlowSet>, LimitExceeded> {
        for forward in forwarded {
            if permitted.iter().any(|flows| flows.overlaps(&forward.flows)) {
                let reason = "this port forward uses ports that are also open on the firewall itself. The \
                    port forward still works, but its clients can no longer reach the firewall's own \
                    services on these ports";
                self.report.add_finding(
                    forward.location_id,
                    reason,
                    TrafficEffect::DeniesMore,
                    Some(self.ruleset.rule_or_chain_name(forward.location_id)),
                );
                permitted = subtract_all(permitted, [&forward.flows], self.work_budget)?;
            }
        }
        Ok(permitted)
    }
}
