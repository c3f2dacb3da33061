//! Writes the address sets, address lists and applications that rules, NAT tables and zone services refer to.

use super::super::draft::{
    DraftAddressList, DraftAddressSet, DraftApplication, DraftPolicy, DraftTerm, ListContents, NameAllocator,
};
use super::encoding::{self, ICMP, ICMP_QUERY_AND_REPLY_TYPES, ICMPV6, IpFamily, MAX_PORT, SCTP, TCP, UDP};
use super::flows::{FlowAxis, FlowSet, LimitExceeded, WorkBudget};
use super::lists::ListRegistry;
use super::ranges::RangeSet;
use crate::draft::format_port_range;
use std::collections::BTreeMap;
use std::rc::Rc;
use tidegate_policy::{ADDRESS_SETS_MAX, APPLICATIONS_MAX, PREFIXES_PER_POLICY_MAX, looks_like_address};
use tidegate_rules::{NODE_SERVICES, PREDEFINED_APPLICATIONS, predefined};

/// Maximum number of prefixes that are listed inline. A longer list becomes an address set.
const MAX_INLINE_PREFIXES: usize = 4;
/// Maximum number of terms in an application. A longer list of terms is split into several applications.
const MAX_TERMS_PER_APPLICATION: usize = 1024;

/// Writes address sets and applications to the draft, reusing identical ones.
pub(super) struct ObjectWriter<'o> {
    pub(super) draft_policy: DraftPolicy,
    address_set_names_by_ranges: &'o BTreeMap<RangeSet, String>,
    budget: &'o WorkBudget,
    address_list_cache: BTreeMap<RangeSet, Vec<String>>,
    written_prefix_count: usize,
    application_list_cache: BTreeMap<(RangeSet, RangeSet, bool), Vec<String>>,
    application_names_by_terms: BTreeMap<Vec<DraftTerm>, String>,
    /// The predefined TCP and UDP applications that have no timeout of their own, and `ping`, each with its
    /// services.
    predefined_applications: Vec<(&'static str, RangeSet)>,
    set_and_application_name_allocators: [NameAllocator; 2],
}

impl<'o> ObjectWriter<'o> {
    pub(super) fn new(
        address_set_names_by_ranges: &'o BTreeMap<RangeSet, String>,
        budget: &'o WorkBudget,
    ) -> Self {
        let has_ports = |protocol: u8| matches!(protocol.into(), TCP | UDP);
        let port_applications = PREDEFINED_APPLICATIONS
            .iter()
            .filter(|application| application.terms.iter().all(|t| has_ports(t.protocol)));
        // Skip applications that have their own timeout, which could expire connections that netfilter would
        // keep.
        let port_applications =
            port_applications.filter(|application| application.timeout_s.is_none()).map(|application| {
                let services = application.terms.iter().map(|term| {
                    let protocol = u128::from(term.protocol) << 16;
                    (
                        protocol + u128::from(term.destination_ports.first),
                        protocol + u128::from(term.destination_ports.last),
                    )
                });
                (application.name, services.collect::<RangeSet>())
            });
        let mut predefined_applications: Vec<_> = port_applications.collect();
        // Put applications for entire protocols first, so that a protocol is not split into individual ports.
        predefined_applications
            .sort_by_key(|(_, services)| services.iter().all(|(first, last)| last - first < MAX_PORT));
        predefined_applications
            .push(("ping", RangeSet::from_values([(ICMP << 16) + 8, (ICMPV6 << 16) + 128])));
        ObjectWriter {
            draft_policy: DraftPolicy::default(),
            address_set_names_by_ranges,
            budget,
            address_list_cache: BTreeMap::new(),
            written_prefix_count: 0,
            application_list_cache: BTreeMap::new(),
            application_names_by_terms: BTreeMap::new(),
            predefined_applications,
            set_and_application_name_allocators: Default::default(),
        }
    }

    /// Returns the `source` and `destination` lists of a rule for these flows. One list is enough to restrict
    /// the address family, so the other may be `any`. An endpoint that must be in an ipset is written as that
    /// address list alone, so the flows must have passed `list_rules::make_expressible`.
    pub(super) fn source_and_destination_lists(
        &mut self,
        flows: &FlowSet,
        lists: &ListRegistry,
    ) -> Result<(Vec<String>, Vec<String>), LimitExceeded> {
        let (source, destination) = (&flows[FlowAxis::Source], &flows[FlowAxis::Destination]);
        let [source_list, destination_list]: [Option<Vec<String>>; 2] =
            [FlowAxis::Source, FlowAxis::Destination].map(|endpoint| {
                let ipset: Rc<str> = lists.ipset_name(*lists.required_at(flows, endpoint).first()?)?;
                Some(vec![self.declare_address_list(&ipset)])
            });
        match (source_list, destination_list) {
            // An ipset holds addresses of one family, so two lists need no further restriction.
            (Some(source), Some(destination)) => return Ok((source, destination)),
            (Some(source), None) => return Ok((source, self.address_list(destination)?)),
            (None, Some(destination)) => return Ok((self.address_list(source)?, destination)),
            (None, None) => {}
        }
        let is_entire_family = |addresses: &RangeSet| {
            IpFamily::from_addresses(addresses).is_some_and(|f| *addresses == f.all_encoded_addresses())
        };
        let any = || vec!["any".to_owned()];
        Ok(match (is_entire_family(source), is_entire_family(destination)) {
            (_, true) => (self.address_list(source)?, any()),
            (true, false) => (any(), self.address_list(destination)?),
            (false, false) => (self.address_list(source)?, self.address_list(destination)?),
        })
    }

    /// Returns the name of the address list that replaces an ipset, and declares the list on first use.
    fn declare_address_list(&mut self, ipset: &str) -> String {
        let contents: ListContents = ListContents::Ipset(ipset.to_owned());
        if let Some(list) = self.draft_policy.address_list.iter().find(|list| list.contents == contents) {
            return list.name.clone();
        }
        let name: String = self.allocate_address_name(ipset);
        self.draft_policy.address_list.push(DraftAddressList { name: name.clone(), contents });
        name
    }

    /// Allocates a name for an address set or an address list, which share one namespace.
    fn allocate_address_name(&mut self, preferred: &str) -> String {
        self.set_and_application_name_allocators[0].allocate(preferred, |name| !looks_like_address(name))
    }

    pub(super) fn address_list(&mut self, addresses: &RangeSet) -> Result<Vec<String>, LimitExceeded> {
        self.budget.spend(addresses.range_count() / 16)?;
        if addresses.iter().eq([(0, u128::MAX)]) {
            return Ok(vec!["any".to_owned()]);
        }
        if let Some(list) = self.address_list_cache.get(addresses) {
            return Ok(list.clone());
        }
        let prefixes = encoding::format_prefixes(addresses);
        self.written_prefix_count += prefixes.len();
        if self.written_prefix_count > PREFIXES_PER_POLICY_MAX
            || self.draft_policy.address_set.len() >= ADDRESS_SETS_MAX
        {
            return Err(LimitExceeded {
                location_id: self.budget.current_location_id.get(),
                resource_description: "addresses or address sets than a policy can hold",
            });
        }
        let list = match self.address_set_names_by_ranges.get(addresses) {
            None if prefixes.len() <= MAX_INLINE_PREFIXES => prefixes,
            source_name => {
                let name: String =
                    self.allocate_address_name(source_name.map_or("addresses", String::as_str));
                self.draft_policy.address_set.push(DraftAddressSet { name: name.clone(), prefixes });
                vec![name]
            }
        };
        self.address_list_cache.insert(addresses.clone(), list.clone());
        Ok(list)
    }

    /// Returns the `application` list of a rule for these flows. A policy cannot match the ports of DCCP or
    /// UDP-Lite. If the flows depend on such ports, a permit omits the protocol and a deny covers all of it.
    /// The list may therefore be empty.
    pub(super) fn application_list(
        &mut self,
        flows: &FlowSet,
        is_permit: bool,
    ) -> Result<Vec<String>, LimitExceeded> {
        let (mut services, source_ports) = (flows[FlowAxis::Service].clone(), &flows[FlowAxis::SourcePort]);
        // Add the other family's echo request, which cannot occur in these flows, so that `ping` can be used.
        let echo = |protocol: u128, query: u128| RangeSet::from_values([(protocol << 16) + query]);
        let (v4, v6) = (echo(ICMP, 8), echo(ICMPV6, 128));
        match IpFamily::from_addresses(&flows[FlowAxis::Source]) {
            Some(IpFamily::V4) if services.covers(&v4) => services = services.union(&v6),
            Some(IpFamily::V6) if services.covers(&v6) => services = services.union(&v4),
            _ => {}
        }
        let key = (services, source_ports.clone(), is_permit);
        if let Some(names) = self.application_list_cache.get(&key) {
            return Ok(names.clone());
        }
        let (mut rest, mut names) = (key.0.clone(), Vec::new());
        if source_ports.iter().eq([(0, MAX_PORT)]) {
            if rest.covers(&encoding::all_services()) {
                (rest, names) = (RangeSet::default(), vec!["any".to_owned()]);
            }
            // Use a predefined application only if it covers a whole protocol or matches entire port ranges,
            // because removing a port from the middle would split a range.
            for (name, services) in &self.predefined_applications {
                let is_protocol = services.iter().all(|(first, last)| last - first == MAX_PORT);
                let matches_exact_ranges =
                    || services.iter().all(|range| rest.iter().any(|other| other == range));
                if rest.covers(services) && (is_protocol || matches_exact_ranges()) {
                    names.push((*name).to_owned());
                    rest = rest.subtract(services);
                }
            }
        }
        self.budget
            .spend(rest.range_count().saturating_mul(source_ports.range_count()).saturating_mul(20))?;
        for terms in build_terms(&rest, source_ports, is_permit).chunks(MAX_TERMS_PER_APPLICATION) {
            names.push(self.write_application(terms)?);
        }
        self.application_list_cache.insert(key, names.clone());
        Ok(names)
    }

    fn write_application(&mut self, terms: &[DraftTerm]) -> Result<String, LimitExceeded> {
        if let Some(name) = self.application_names_by_terms.get(terms) {
            return Ok(name.clone());
        }
        if self.draft_policy.application.len() >= APPLICATIONS_MAX {
            return Err(LimitExceeded {
                location_id: self.budget.current_location_id.get(),
                resource_description: "applications than a policy can hold",
            });
        }
        let term_label = |term: &DraftTerm| {
            let protocol = match term.protocol.into() {
                TCP => "tcp".to_owned(),
                UDP => "udp".to_owned(),
                SCTP => "sctp".to_owned(),
                ICMP => "icmp".to_owned(),
                ICMPV6 => "icmpv6".to_owned(),
                number => format!("protocol-{number}"),
            };
            let port = term.destination_port.clone().or(term.icmp_type.map(|query| query.to_string()));
            let parts = [Some(protocol), port, term.source_port.as_ref().map(|port| format!("from-{port}"))];
            parts.into_iter().flatten().collect::<Vec<_>>().join("-")
        };
        let mut labels: Vec<_> = terms.iter().take(3).map(term_label).collect();
        labels.extend((terms.len() > 3).then(|| "more".to_owned()));
        let is_allowed = |name: &str| {
            predefined::find_by_exact_name(name).is_none()
                && NODE_SERVICES.iter().all(|application| application.name != name)
        };
        let name = self.set_and_application_name_allocators[1].allocate(&labels.join("_"), is_allowed);
        let application = DraftApplication { name: name.clone(), term: terms.to_vec(), ..Default::default() };
        self.draft_policy.application.push(application);
        self.application_names_by_terms.insert(terms.to_vec(), name.clone());
        Ok(name)
    }
}

fn build_terms(services: &RangeSet, source_ports: &RangeSet, is_permit: bool) -> Vec<DraftTerm> {
    let format_ports = |range| (range != (0, MAX_PORT)).then(|| format_port_range(range));
    let is_all_ports = |ports: &RangeSet| ports.iter().eq([(0, MAX_PORT)]);
    let mut terms = Vec::new();
    for (protocol, ports) in encoding::split_by_protocol(services) {
        let protocol_term = DraftTerm { protocol: protocol as u32, ..Default::default() };
        match protocol {
            TCP | UDP | SCTP => terms.extend(ports.iter().flat_map(|destination_range| {
                let protocol_term = &protocol_term;
                let term = move |source_range| DraftTerm {
                    source_port: format_ports(source_range),
                    destination_port: format_ports(destination_range),
                    ..protocol_term.clone()
                };
                source_ports.iter().map(term)
            })),
            ICMP | ICMPV6
                if ICMP_QUERY_AND_REPLY_TYPES.iter().any(|(query_protocol, query, _)| {
                    *query_protocol == protocol && !ports.contains(*query)
                }) =>
            {
                terms.extend(
                    ports
                        .values()
                        .map(|query| DraftTerm { icmp_type: Some(query as u32), ..protocol_term.clone() }),
                );
            }
            ICMP | ICMPV6 => terms.push(protocol_term),
            _ if !is_permit || is_all_ports(&ports) && is_all_ports(source_ports) => {
                terms.push(protocol_term)
            }
            _ => {}
        }
    }
    terms
}
