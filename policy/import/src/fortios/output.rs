//! Collects the policy file and the report of an import. Address sets and applications are written on first
//! use.

use super::super::draft::{
    DraftAddressList, DraftAddressSet, DraftApplication, DraftPolicy, DraftRule, DraftTerm, DraftTimeout,
    NameAllocator,
};
use super::super::report::{ImportReport, TrafficEffect};
use super::super::schedules::ScheduleWriter;
use super::UnsupportedConstruct;
use super::addresses::PrefixSet;
use super::host_lists::{HostList, RuleAddresses};
use super::terms::{ImportedService, ServiceTerm};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;
use tidegate_policy::ADDRESS_SETS_MAX;
use tidegate_policy::looks_like_address;
use tidegate_rules::{ConfiguredIdleTimeout, predefined};

/// Maximum number of terms in one application.
const MAX_TERMS_PER_APPLICATION: usize = 1024;

/// Name, terms and timeout. Services with equal keys share one application.
type ServiceNameTermsAndTimeout = (String, Vec<ServiceTerm>, Option<u32>);

#[derive(Debug)]
pub(super) struct ImportOutput<'r> {
    pub(super) draft: DraftPolicy,
    pub(super) report: &'r mut ImportReport,
    pub(super) schedules: ScheduleWriter,
    /// Zones whose interface addresses are used for NAT and must therefore become virtual addresses.
    pub(super) interface_nat_zones: BTreeSet<String>,
    /// The public addresses of VIPs and IP pools for which the FortiOS device answers ARP. Those in a
    /// connected subnet become virtual addresses.
    pub(super) proxy_arp_addresses: BTreeSet<Ipv4Addr>,
    /// Address sets and address lists share one namespace.
    address_set_name_allocator: NameAllocator,
    application_name_allocator: NameAllocator,
    application_names_by_service: BTreeMap<ServiceNameTermsAndTimeout, Vec<String>>,
}

impl<'r> ImportOutput<'r> {
    pub(super) fn new(report: &'r mut ImportReport) -> Self {
        ImportOutput {
            draft: DraftPolicy::default(),
            report,
            schedules: ScheduleWriter::default(),
            interface_nat_zones: BTreeSet::new(),
            proxy_arp_addresses: BTreeSet::new(),
            address_set_name_allocator: NameAllocator::default(),
            application_name_allocator: NameAllocator::default(),
            application_names_by_service: BTreeMap::new(),
        }
    }

    /// Reports that `rule` behaves differently from its FortiOS policy, and marks the line as not imported.
    pub(super) fn report_rule_difference(
        &mut self,
        cause: &UnsupportedConstruct,
        effect: TrafficEffect,
        rule: &str,
    ) {
        self.report.add_finding(cause.line, &cause.reason, effect, Some(rule));
        self.mark_not_imported(cause);
    }

    /// Reports a missing feature that is not tied to a particular rule, and marks the line as not imported.
    pub(super) fn report_missing_feature(&mut self, cause: &UnsupportedConstruct) {
        self.report.add_finding(cause.line, &cause.reason, TrafficEffect::NotImported, None);
        self.mark_not_imported(cause);
    }

    /// Reports that one of the firewall's own services is closed to clients that could reach it in FortiOS.
    /// The service is listed like an omitted rule, so the summary always shows it.
    pub(super) fn report_blocked_service(&mut self, cause: &UnsupportedConstruct, service: &str) {
        self.report.add_finding(cause.line, &cause.reason, TrafficEffect::PermitSkipped, Some(service));
    }

    /// Marks a line as not imported, without reporting an effect on traffic.
    pub(super) fn mark_not_imported(&mut self, cause: &UnsupportedConstruct) {
        self.report.not_imported_lines_with_reasons.push((cause.line, cause.reason.clone()));
    }

    /// Returns the address list of a rule that matches these prefixes. Writes address sets as needed.
    pub(super) fn address_list(&mut self, sets: &[Rc<PrefixSet>]) -> Vec<String> {
        let mut names = Vec::new();
        for set in sets {
            names.extend_from_slice(
                set.cached_set_name_or_prefixes.get_or_init(|| self.write_address_set(set)),
            );
        }
        let mut names = deduplicate(names);
        if ["0.0.0.0/0", "::/0"].iter().all(|any_prefix| names.iter().any(|name| name == any_prefix)) {
            names = vec!["any".to_owned()];
        }
        names
    }

    /// Returns the `source` or `destination` of a rule. Writes address sets and lists as needed.
    pub(super) fn write_rule_addresses(&mut self, addresses: &RuleAddresses) -> Vec<String> {
        match addresses {
            RuleAddresses::Prefixes(sets) => self.address_list(sets),
            RuleAddresses::List(list) => vec![self.write_host_list(list)],
        }
    }

    /// Returns the name of an address list, and declares the list on first use.
    pub(super) fn write_host_list(&mut self, list: &HostList) -> String {
        let name: &String = list.cached_list_name.get_or_init(|| {
            let name: String =
                self.address_set_name_allocator.allocate(&list.object_name, |name| !looks_like_address(name));
            let contents = list.contents.clone();
            self.draft.address_list.push(DraftAddressList { name: name.clone(), contents });
            name
        });
        name.clone()
    }

    fn write_address_set(&mut self, set: &PrefixSet) -> Vec<String> {
        let prefixes = set.nets.iter().map(format_prefix).collect();
        let matches_any = set.nets.iter().all(|net| net.prefix_len() == 0);
        if matches_any || set.name.is_empty() || self.draft.address_set.len() == ADDRESS_SETS_MAX {
            return prefixes;
        }
        // Objects are often named after their address, and a rule would parse such a name as a literal
        // address.
        let name = self.address_set_name_allocator.allocate(&set.name, |name| !looks_like_address(name));
        self.draft.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
        vec![name]
    }

    /// Returns the application list of a rule that matches these services. Writes applications as needed.
    pub(super) fn write_applications_for_services(
        &mut self,
        services: &[Rc<ImportedService>],
    ) -> Vec<String> {
        let any = || vec!["any".to_owned()];
        // Do not collapse the list to `any` if a service has a timeout, because the timeout would be lost.
        let has_no_timeout = |service: &Rc<ImportedService>| service.timeout.is_none();
        if services.iter().all(has_no_timeout)
            && services.iter().any(|service| service.terms.contains(&ServiceTerm::ALL))
        {
            return any();
        }
        deduplicate(services.iter().flat_map(|service| self.write_applications(service)).collect())
    }

    /// Returns the applications for a service. A service with very many terms needs more than one.
    fn write_applications(&mut self, service: &ImportedService) -> Vec<String> {
        let seconds = service
            .timeout
            .map(|DraftTimeout(ttl)| if let ConfiguredIdleTimeout::Seconds(s) = ttl { s } else { 0 });
        let key = (service.name.clone(), service.terms.clone(), seconds);
        if let Some(names) = self.application_names_by_service.get(&key) {
            return names.clone();
        }
        let terms: Vec<DraftTerm> = service.terms.iter().flat_map(|term| term.to_draft_terms()).collect();
        let mut names: Vec<String> = Vec::new();
        for chunk in terms.chunks(MAX_TERMS_PER_APPLICATION) {
            let name: String = self
                .application_name_allocator
                .allocate(&service.name, |name| predefined::find_by_name_or_alias(name).is_none());
            self.draft.application.push(DraftApplication {
                name: name.clone(),
                inactivity_timeout: service.timeout,
                term: chunk.to_vec(),
                ..DraftApplication::default()
            });
            names.push(name);
        }
        self.application_names_by_service.insert(key, names.clone());
        names
    }
}

/// Returns a rule that has no corresponding FortiOS policy and matches all flows between two zones.
pub(super) fn synthetic_rule(
    name: &str,
    from: &str,
    to: &str,
    action: &'static str,
    description: &str,
) -> DraftRule {
    let any = || vec!["any".to_owned()];
    DraftRule {
        name: name.to_owned(),
        from_zone: from.to_owned(),
        to_zone: to.to_owned(),
        source: any(),
        destination: any(),
        application: any(),
        action,
        description: Some(description.to_owned()),
        ..DraftRule::default()
    }
}

/// Formats a prefix, omitting the length for a single host.
pub(super) fn format_prefix(prefix: &IpNet) -> String {
    match prefix.prefix_len() == prefix.max_prefix_len() {
        true => prefix.addr().to_string(),
        false => prefix.to_string(),
    }
}

fn deduplicate(mut names: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}
