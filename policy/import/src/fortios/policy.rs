//! A FortiOS policy with its names resolved and its Tidegate action determined.

use super::super::draft::{DraftTimeout, DraftTiming};
use super::addresses::{self, AddressFamily, PrefixSet};
use super::host_lists::{HostListMatch, RuleAddresses};
use super::pools::IpPool;
use super::tables::ConfigEntry;
use super::terms::{self, ImportedService, ServiceTerm};
use super::vips::{ExternalAddress, Vip, VipTarget};
use std::collections::BTreeSet;
use std::rc::Rc;

/// The source NAT setting for permitted flows.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum SourceNatMode<'t> {
    Keep,
    Interface,
    Pool(IpPool<'t>),
}

/// Specifies whether a deny policy also matches flows to VIPs that it does not refer to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MatchVipSetting {
    No,
    Yes,
    /// The default depends on the FortiOS release, which the file does not state.
    Unknown,
}

/// A resolved policy. A permit contains only the traffic that it certainly matches, and a deny contains all
/// traffic that it may match.
#[derive(Debug)]
pub(super) struct ResolvedPolicy<'t> {
    pub(super) config_entry: &'t ConfigEntry,
    /// The base name of the Tidegate rules that are generated from this policy.
    pub(super) name: String,
    pub(super) action: &'static str,
    pub(super) is_enabled: bool,
    /// True if the imported policy denies more traffic than the FortiOS policy did.
    pub(super) is_deny_widened: bool,
    /// Tidegate zone names, or `any`.
    pub(super) from_zones: Vec<String>,
    pub(super) to_zones: Vec<String>,
    pub(super) source_prefix_sets: Vec<Rc<PrefixSet>>,
    pub(super) source_host_lists: Vec<HostListMatch>,
    /// Destination addresses other than VIPs.
    pub(super) destination_prefix_sets: Vec<Rc<PrefixSet>>,
    pub(super) destination_host_lists: Vec<HostListMatch>,
    /// Indices into `VipTable::entries`.
    pub(super) vip_indices: BTreeSet<usize>,
    pub(super) match_vip: MatchVipSetting,
    /// True for an access list entry, which matches flows before NAT.
    pub(super) is_acl: bool,
    pub(super) services: Vec<Rc<ImportedService>>,
    pub(super) timing: DraftTiming,
    pub(super) session_ttl: Option<DraftTimeout>,
    pub(super) source_nat: SourceNatMode<'t>,
}

fn sets_in_family(sets: &[Rc<PrefixSet>], family: AddressFamily) -> Vec<Rc<PrefixSet>> {
    sets.iter().filter(|set| set.nets.first().is_some_and(|net| family.contains(net))).cloned().collect()
}

impl ResolvedPolicy<'_> {
    pub(super) fn is_permit(&self) -> bool {
        self.action == "permit"
    }

    /// Returns a rule description with the policy's number, by which operators know it, and its comment.
    pub(super) fn description(&self) -> String {
        let kind: &str = if self.is_acl { "access list" } else { "policy" };
        match self.config_entry.value("comments") {
            Some(comment) => format!("{kind} {}: {comment}", self.config_entry.name),
            None => format!("{kind} {}", self.config_entry.name),
        }
    }

    /// Returns true if the imported policy can match any flow.
    pub(super) fn can_match_some_flow(&self) -> bool {
        let has_source: bool = !self.source_prefix_sets.is_empty() || !self.source_host_lists.is_empty();
        let has_destination: bool = self.has_ordinary_destination() || !self.vip_indices.is_empty();
        let list_lengths: [usize; 3] = [self.from_zones.len(), self.to_zones.len(), self.services.len()];
        has_source && has_destination && !list_lengths.contains(&0)
    }

    /// Returns true if the policy has a destination other than VIPs.
    pub(super) fn has_ordinary_destination(&self) -> bool {
        !self.destination_prefix_sets.is_empty() || !self.destination_host_lists.is_empty()
    }

    /// Returns true if the policy matches some source address of this family.
    pub(super) fn has_source_in(&self, family: AddressFamily) -> bool {
        !sets_in_family(&self.source_prefix_sets, family).is_empty()
            || self.source_host_lists.iter().any(|hosts| hosts.family == family)
    }

    /// Returns the source and destination of each rule that is needed to match the flows from the policy's
    /// sources to these destinations. An address list contains both address families, so each list gets its
    /// own rule, whose other side restricts it to one family. Flows between two lists are only ever denied.
    pub(super) fn rule_addresses(
        &self,
        destination_sets: &[Rc<PrefixSet>],
        destination_lists: &[HostListMatch],
    ) -> Vec<[RuleAddresses; 2]> {
        let prefixes = |sets: &[Rc<PrefixSet>], family: AddressFamily| {
            RuleAddresses::Prefixes(sets_in_family(sets, family))
        };
        let list = |hosts: &HostListMatch| RuleAddresses::List(hosts.list.clone());
        let mut pairs: Vec<[RuleAddresses; 2]> = vec![[
            RuleAddresses::Prefixes(self.source_prefix_sets.clone()),
            RuleAddresses::Prefixes(destination_sets.to_vec()),
        ]];
        for destination in destination_lists {
            pairs.push([prefixes(&self.source_prefix_sets, destination.family), list(destination)]);
        }
        for source in &self.source_host_lists {
            pairs.push([list(source), prefixes(destination_sets, source.family)]);
            for destination in destination_lists.iter().filter(|it| it.family == source.family) {
                pairs.extend((!self.is_permit()).then(|| [list(source), list(destination)]));
            }
        }
        let is_empty =
            |side: &RuleAddresses| matches!(side, RuleAddresses::Prefixes(sets) if sets.is_empty());
        pairs.retain(|pair| !pair.iter().any(is_empty));
        pairs
    }

    /// Checks whether this deny policy matches the VIP through its destination addresses, without referring
    /// to the VIP. Returns `None` if it does not, or if `match_vip` is `No`. Returns `Some(true)` if the
    /// policy covers all external and mapped addresses (only the external ones for an access list), and
    /// `Some(false)` if it may cover only some.
    pub(super) fn deny_covers_entire_vip(&self, vip: &Vip<'_>, target: VipTarget) -> Option<bool> {
        if self.match_vip == MatchVipSetting::No {
            return None;
        }
        // Fortinet's documents disagree on whether a policy matches the external or the mapped address, so
        // check both.
        let mut nets = if self.is_acl { Vec::new() } else { target.server_addresses.prefixes() };
        match vip.external_address {
            ExternalAddress::Addresses(range) => nets.extend(range.prefixes()),
            _ => nets.push(AddressFamily::V4.any_prefix()),
        }
        // A host name may resolve to any of these addresses.
        let overlaps: bool =
            self.destination_host_lists.iter().any(|hosts| hosts.family == AddressFamily::V4)
                || nets.iter().any(|net| addresses::any_overlaps(&self.destination_prefix_sets, net));
        overlaps.then(|| nets.iter().all(|net| addresses::any_contains(&self.destination_prefix_sets, net)))
    }

    /// Returns the flows of the VIP that `service` matches, with ports after NAT. Policies specify the mapped
    /// ports, but access lists specify the external ports.
    pub(super) fn post_nat_service_terms(
        &self,
        service: &ImportedService,
        vip: &Vip<'_>,
    ) -> Vec<ServiceTerm> {
        match &vip.target {
            Ok(target) if self.is_acl => terms::intersect_service_terms(&service.terms, &vip.external_terms)
                .iter()
                .map(|term| term.with_port_offset(target.port_offset))
                .collect(),
            _ => terms::intersect_service_terms(&service.terms, &vip.mapped_terms()),
        }
    }
}
