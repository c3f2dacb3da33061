//! Collects the policy file and the report of an import. Address sets and applications are written on first
//! use.

use super::super::draft::{Draft, DraftAddressSet, DraftApplication, DraftSeconds, DraftTerm, NameBook};
use super::super::report::{Effect, ImportReport};
use super::Doubt;
use super::addresses::Prefixes;
use super::terms::{Service, Term};
use crate::fields::looks_like_address;
use crate::read_objects::ADDRESS_SETS_MAX;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::rc::Rc;
use tidegate_rules::{Ttl, predefined};

/// Name, terms and timeout. Services with equal keys share one application.
type ServiceKey = (String, Vec<Term>, Option<u32>);

#[derive(Debug)]
pub(super) struct Output<'r> {
    pub(super) draft: Draft,
    pub(super) report: &'r mut ImportReport,
    /// Zones whose interface addresses are used for NAT and must therefore become virtual addresses.
    pub(super) own_addresses: BTreeSet<String>,
    /// The public addresses of VIPs and IP pools for which the FortiOS device answers ARP. Those in a
    /// connected subnet become virtual addresses.
    pub(super) answered: BTreeSet<Ipv4Addr>,
    set_names: NameBook,
    application_names: NameBook,
    applications: BTreeMap<ServiceKey, String>,
}

impl<'r> Output<'r> {
    pub(super) fn new(report: &'r mut ImportReport) -> Self {
        Output {
            draft: Draft::default(),
            report,
            own_addresses: BTreeSet::new(),
            answered: BTreeSet::new(),
            set_names: NameBook::default(),
            application_names: NameBook::default(),
            applications: BTreeMap::new(),
        }
    }

    /// Reports that `rule` behaves differently from its FortiOS policy, and marks the line as not imported.
    pub(super) fn differs(&mut self, doubt: &Doubt, effect: Effect, rule: &str) {
        self.report.finding(doubt.line, &doubt.reason, effect, Some(rule));
        self.pass_over(doubt);
    }

    /// Reports a missing feature that is not tied to a particular rule, and marks the line as not imported.
    pub(super) fn lacks(&mut self, doubt: &Doubt) {
        self.report.finding(doubt.line, &doubt.reason, Effect::Missing, None);
        self.pass_over(doubt);
    }

    /// Reports that one of the firewall's own services is closed to clients that could reach it in FortiOS.
    /// The service is listed like an omitted rule, so the summary always shows it.
    pub(super) fn omit_service(&mut self, cause: &Doubt, service: &str) {
        self.report.finding(cause.line, &cause.reason, Effect::LeftOut, Some(service));
    }

    /// Marks a line as not imported, without reporting an effect on traffic.
    pub(super) fn pass_over(&mut self, doubt: &Doubt) {
        self.report.not_taken.push((doubt.line, doubt.reason.clone()));
    }

    /// Returns the address list of a rule that matches these prefixes. Writes address sets as needed.
    pub(super) fn addresses(&mut self, all: &[Rc<Prefixes>]) -> Vec<String> {
        let mut names = Vec::new();
        for set in all {
            names.extend_from_slice(set.written.get_or_init(|| self.set(set)));
        }
        let mut names = once_each(names);
        if ["0.0.0.0/0", "::/0"].iter().all(|all| names.iter().any(|name| name == all)) {
            names = vec!["any".to_owned()];
        }
        names
    }

    fn set(&mut self, set: &Prefixes) -> Vec<String> {
        let prefixes = set.nets.iter().map(short).collect();
        let is_all = set.nets.iter().all(|net| net.prefix_len() == 0);
        if is_all || set.name.is_empty() || self.draft.address_set.len() == ADDRESS_SETS_MAX {
            return prefixes;
        }
        // Objects are often named after their address, and a rule would parse such a name as a literal
        // address.
        let name = self.set_names.name(&set.name, |name| !looks_like_address(name));
        self.draft.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
        vec![name]
    }

    /// Returns the application list of a rule that matches these services. Writes applications as needed.
    pub(super) fn applications(&mut self, all: &[Rc<Service>]) -> Vec<String> {
        let any = || vec!["any".to_owned()];
        // Do not collapse the list to `any` if a service has a timeout, because the timeout would be lost.
        let is_plain = |service: &Rc<Service>| service.timeout.is_none();
        if all.iter().all(is_plain) && all.iter().any(|service| service.terms.contains(&Term::ALL)) {
            return any();
        }
        once_each(all.iter().map(|service| self.application(service)).collect())
    }

    fn application(&mut self, service: &Service) -> String {
        let seconds = service.timeout.map(|DraftSeconds(ttl)| if let Ttl::Seconds(s) = ttl { s } else { 0 });
        let key = (service.name.clone(), service.terms.clone(), seconds);
        if let Some(name) = self.applications.get(&key) {
            return name.clone();
        }
        let name = self.application_names.name(&service.name, |name| predefined::meant(name).is_none());
        let term: Vec<DraftTerm> = service.terms.iter().flat_map(|term| term.written()).collect();
        self.draft.application.push(DraftApplication {
            name: name.clone(),
            inactivity_timeout: service.timeout,
            term,
            ..DraftApplication::default()
        });
        self.applications.insert(key, name.clone());
        name
    }
}

/// Formats a prefix, omitting the length for a single host.
pub(super) fn short(prefix: &IpNet) -> String {
    match prefix.prefix_len() == prefix.max_prefix_len() {
        true => prefix.addr().to_string(),
        false => prefix.to_string(),
    }
}

fn once_each(mut names: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    names
}
