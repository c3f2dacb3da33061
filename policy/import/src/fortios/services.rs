//! Resolves services and service groups to the flows that they certainly match and the flows that they may
//! match.

use super::super::draft::DraftTimeout;
use super::super::parse_number;
use super::factory_services::{SERVICES_WITH_HELPERS, factory_service};
use super::output::ImportOutput;
use super::session_ttl::parse_timeout;
use super::tables::{ConfigEntry, Vdom};
use super::terms::{self, ALL_PORTS, ImportedService, ServiceTerm};
use super::timers::UDP_IDLE_TIMER_RANGE_S;
use super::{MAX_GROUP_NESTING_DEPTH, MatchBound, UnsupportedConstruct, keys};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use tidegate_rules::ConfiguredIdleTimeout;
use tidegate_rules::addr::{ICMP_QUERY_TYPES, proto};

const UDP_LITE: u8 = 136;

/// A resolved service list, as a lower and an upper bound on the flows that it matches.
#[derive(Debug, Default)]
pub(super) struct ServiceList {
    certainly_matched_services: Vec<Rc<ImportedService>>,
    possible_matches: Vec<Rc<ImportedService>>,
    /// The unsupported constructs that make `certainly_matched_services` and `possible_matches` differ.
    pub(super) unsupported_constructs: Vec<UnsupportedConstruct>,
}

/// Resolves service names and caches the results.
#[derive(Debug)]
pub(super) struct ServiceResolver<'t> {
    vdom: Vdom<'t>,
    resolved_by_name: BTreeMap<&'t str, ServiceList>,
    /// Ignored settings of the services that are in use.
    ignored_settings: Vec<UnsupportedConstruct>,
    /// Undefined service names that were resolved from [`factory_service`].
    assumed_factory_services: Vec<&'t str>,
}

impl ServiceList {
    /// Returns a list that may match any flow, but is not certain to match any.
    pub(super) fn possibly_matching_any_flow(cause: UnsupportedConstruct) -> Self {
        let possible_matches =
            ImportedService::new("ALL", vec![ServiceTerm::ALL], None).into_iter().collect();
        ServiceList {
            certainly_matched_services: Vec::new(),
            possible_matches,
            unsupported_constructs: vec![cause],
        }
    }

    pub(super) fn services(&self, bound: MatchBound) -> &[Rc<ImportedService>] {
        if bound == MatchBound::Certain { &self.certainly_matched_services } else { &self.possible_matches }
    }

    /// Returns the complement of the list. If the complement needs too many terms, returns
    /// [`ServiceList::possibly_matching_any_flow`] instead.
    fn negated(self, line: u32) -> Self {
        let complement = |services: &[Rc<ImportedService>]| {
            let name = format!("not-{}", services.first().map_or("", |first| first.name.as_str()));
            let rest = terms::complement(services.iter().flat_map(|service| service.terms.iter().copied()))?;
            Some(ImportedService::new(&name, rest, None).into_iter().collect())
        };
        match (complement(&self.possible_matches), complement(&self.certainly_matched_services)) {
            (Some(certainly_matched_services), Some(possible_matches)) => ServiceList {
                certainly_matched_services,
                possible_matches,
                unsupported_constructs: self.unsupported_constructs,
            },
            _ => ServiceList::possibly_matching_any_flow(UnsupportedConstruct::new(
                line,
                "`set service-negate` cannot be imported: listing all other ports would take too many \
                 port ranges",
            )),
        }
    }
}

impl<'t> ServiceResolver<'t> {
    pub(super) fn new(vdom: Vdom<'t>) -> Self {
        ServiceResolver {
            vdom,
            resolved_by_name: BTreeMap::new(),
            ignored_settings: Vec::new(),
            assumed_factory_services: Vec::new(),
        }
    }

    /// Resolves the `set service` list of an entry.
    pub(super) fn resolve_service_setting(&mut self, entry: &'t ConfigEntry) -> ServiceList {
        let mut list = ServiceList::default();
        self.add_members(entry, "service", &mut list, &mut BTreeSet::new(), 0);
        list
    }

    /// Returns the services that a policy matches, with `service-negate` applied.
    pub(super) fn resolve_for_policy(&mut self, policy: &'t ConfigEntry) -> ServiceList {
        match policy.value("service") {
            None => ServiceList::possibly_matching_any_flow(UnsupportedConstruct::new(
                policy.line,
                "the policy has no `set service`",
            )),
            Some(_) if policy.is_enabled("service-negate") => {
                self.resolve_service_setting(policy).negated(policy.line_of("service-negate"))
            }
            Some(_) => self.resolve_service_setting(policy),
        }
    }

    /// Reports the ignored settings and assumed factory defaults of the resolved services.
    pub(super) fn report_ignored_settings_and_defaults(self, out: &mut ImportOutput<'_>) {
        self.ignored_settings.iter().for_each(|cause| out.report_missing_feature(cause));
        // The meaning of `ALL` is unambiguous, so the report need not mention it.
        let assumed: Vec<&str> =
            self.assumed_factory_services.into_iter().filter(|name| *name != "ALL").collect();
        if !assumed.is_empty() {
            let message = format!(
                "These services are not defined in the file, so the FortiOS factory defaults were used: {}",
                assumed.join(", ")
            );
            out.report.remarks.push(message);
        }
        for name in assumed.into_iter().filter(|name| SERVICES_WITH_HELPERS.contains(name)) {
            out.report.remarks.push(format!(
                "Tidegate has no session helper for {name}, so its related connections need their own rule"
            ));
        }
    }

    fn add_members(
        &mut self,
        entry: &'t ConfigEntry,
        key: &str,
        list: &mut ServiceList,
        seen: &mut BTreeSet<&'t str>,
        depth: usize,
    ) {
        for name in entry.values(key) {
            if !seen.insert(name) {
                continue;
            }
            let group = self.vdom.entry("firewall service group", name);
            let condition = group.map(|group| {
                keys::SERVICE_GROUP_SCHEMA
                    .find_unsupported(group, "a service group")
                    .unsupported_match_conditions
            });
            let condition = condition.and_then(|condition| condition.into_iter().next());
            if let Some(group) = group.filter(|_| condition.is_none() && depth < MAX_GROUP_NESTING_DEPTH) {
                self.add_members(group, "member", list, seen, depth + 1);
                continue;
            }
            if !self.resolved_by_name.contains_key(name.as_str()) {
                let depth_error = group.map(|group| {
                    UnsupportedConstruct::new(
                        group.line,
                        format!(
                            "service group {name} is nested more than {MAX_GROUP_NESTING_DEPTH} levels deep"
                        ),
                    )
                });
                let resolved = match condition.or(depth_error) {
                    Some(cause) => ServiceList::possibly_matching_any_flow(cause),
                    None => self.resolve_service(name, entry.line_of(key)),
                };
                self.resolved_by_name.insert(name, resolved);
            }
            if let Some(resolved) = self.resolved_by_name.get(name.as_str()) {
                list.certainly_matched_services.extend_from_slice(&resolved.certainly_matched_services);
                list.possible_matches.extend_from_slice(&resolved.possible_matches);
                list.unsupported_constructs.extend_from_slice(&resolved.unsupported_constructs);
            }
        }
    }

    fn resolve_service(&mut self, name: &'t str, line: u32) -> ServiceList {
        let to_services =
            |terms, timeout| ImportedService::new(name, terms, timeout).into_iter().collect::<Vec<_>>();
        let Some(entry) = self.vdom.entry("firewall service custom", name) else {
            let Some(terms) = factory_service(name) else {
                return ServiceList::possibly_matching_any_flow(UnsupportedConstruct::new(
                    line,
                    format!("service or service group {name} is not defined in the file"),
                ));
            };
            self.assumed_factory_services.push(name);
            let services = to_services(terms, None);
            return ServiceList {
                certainly_matched_services: services.clone(),
                possible_matches: services,
                unsupported_constructs: Vec::new(),
            };
        };
        // Explicit proxy services never match forwarded traffic.
        if entry.is_enabled("proxy") || entry.is_enabled("explicit-proxy") {
            return ServiceList::default();
        }
        let unsupported_settings = keys::SERVICE_SCHEMA.find_unsupported(entry, "a service");
        self.ignored_settings.extend(unsupported_settings.ignored_settings);
        let timeout = entry.value("session-ttl").filter(|ttl| *ttl != "0").and_then(|ttl| {
            let invalid_ttl = |error| {
                UnsupportedConstruct::new(
                    entry.line_of("session-ttl"),
                    format!("the service's `session-ttl` is ignored: {error}"),
                )
            };
            parse_timeout(ttl, 1).map_err(|error| self.ignored_settings.push(invalid_ttl(error))).ok()
        });
        let mut parser = ServiceTermParser::default();
        parser.parse_entry(entry);
        let udp_timeout = parse_udp_idle_timer(entry, &parser.exact_terms).unwrap_or_else(|error| {
            let reason = format!("the service's `udp-idle-timer` is ignored: {error}");
            self.ignored_settings.push(UnsupportedConstruct::new(entry.line_of("udp-idle-timer"), reason));
            None
        });
        // An application has one timeout, so UDP terms with their own timer need a separate application.
        let split_by_timeout = |terms: Vec<ServiceTerm>| {
            let (udp, other) =
                terms.into_iter().partition(|term| udp_timeout.is_some() && term.protocol == proto::UDP);
            [to_services(other, timeout), to_services(udp, udp_timeout)].concat()
        };
        let mut possible = [parser.exact_terms.clone(), parser.upper_bound_terms].concat();
        if entry.value("udplite-portrange").is_some() {
            possible.push(ServiceTerm::from_protocol(UDP_LITE));
        }
        let certain = if unsupported_settings.unsupported_match_conditions.is_empty() {
            parser.exact_terms
        } else {
            Vec::new()
        };
        let unsupported_constructs =
            [unsupported_settings.unsupported_match_conditions, parser.unsupported_constructs].concat();
        ServiceList {
            certainly_matched_services: split_by_timeout(certain),
            possible_matches: split_by_timeout(possible),
            unsupported_constructs,
        }
    }
}

fn parse_udp_idle_timer(
    service: &ConfigEntry,
    terms: &[ServiceTerm],
) -> Result<Option<DraftTimeout>, String> {
    let Some(timer) = service.value("udp-idle-timer").filter(|timer| *timer != "0") else { return Ok(None) };
    if terms.contains(&ServiceTerm::ALL) {
        return Err("the service matches all protocols".to_owned());
    }
    let seconds: u32 = parse_number(timer, UDP_IDLE_TIMER_RANGE_S)?;
    Ok(Some(DraftTimeout(ConfiguredIdleTimeout::Seconds(seconds))))
}

/// Accumulates the terms of one service during parsing.
#[derive(Debug, Default)]
struct ServiceTermParser {
    exact_terms: Vec<ServiceTerm>,
    /// An upper bound on the flows that the service's unsupported settings may match.
    upper_bound_terms: Vec<ServiceTerm>,
    unsupported_constructs: Vec<UnsupportedConstruct>,
}

impl ServiceTermParser {
    fn parse_entry(&mut self, entry: &ConfigEntry) {
        match entry.value("protocol").unwrap_or("TCP/UDP/SCTP").to_ascii_uppercase().as_str() {
            "TCP/UDP/SCTP" | "TCP/UDP/UDP-LITE/SCTP" => {
                self.parse_port_ranges(entry, "tcp-portrange", proto::TCP);
                self.parse_port_ranges(entry, "udp-portrange", proto::UDP);
                self.parse_port_ranges(entry, "sctp-portrange", proto::SCTP);
            }
            "ICMP" => self.parse_icmp(entry, proto::ICMP),
            "ICMP6" => self.parse_icmp(entry, proto::ICMPV6),
            "IP" => match parse_number(entry.value("protocol-number").unwrap_or("0"), 0..=255) {
                Ok(protocol) => self.exact_terms.push(ServiceTerm::from_protocol(protocol as u8)),
                Err(_) => self.add_unsupported_setting(entry, "protocol-number", Some(ServiceTerm::ALL)),
            },
            _ => self.add_unsupported_setting(entry, "protocol", Some(ServiceTerm::ALL)),
        }
    }

    /// Parses a list of port ranges, each of the form `DESTINATION` or `DESTINATION:SOURCE`.
    fn parse_port_ranges(&mut self, entry: &ConfigEntry, key: &str, protocol: u8) {
        for range in entry.values(key) {
            let (destination, source) = range.split_once(':').unwrap_or((range, "0-65535"));
            match (terms::parse_ports(destination), terms::parse_ports(source)) {
                // The predefined service `NONE` uses destination port 0.
                (Some((0, 0)), _) => {}
                // It is unknown whether FortiOS treats source port 0 as no port or as all ports, so the range
                // is only a possible match.
                (Some(destination), Some((0, 0))) => self.add_unsupported_setting(
                    entry,
                    key,
                    Some(ServiceTerm::from_protocol_and_destination_ports(protocol, destination)),
                ),
                (Some(destination_ports), Some(source_ports)) => {
                    self.exact_terms.push(ServiceTerm { protocol, source_ports, destination_ports })
                }
                _ => self.add_unsupported_setting(entry, key, Some(ServiceTerm::from_protocol(protocol))),
            }
        }
    }

    fn parse_icmp(&mut self, entry: &ConfigEntry, protocol: u8) {
        let Some(icmp_type) = entry.value("icmptype") else {
            return self
                .exact_terms
                .push(ServiceTerm::from_protocol_and_destination_ports(protocol, ALL_PORTS));
        };
        let Ok(icmp_type) = icmp_type.parse::<u8>() else {
            return self.add_unsupported_setting(
                entry,
                "icmptype",
                Some(ServiceTerm::from_protocol(protocol)),
            );
        };
        let queries = || ICMP_QUERY_TYPES.iter().filter(|(query_protocol, ..)| *query_protocol == protocol);
        let is_error =
            matches!((protocol, icmp_type), (proto::ICMP, 3 | 4 | 11 | 12) | (proto::ICMPV6, 1..=4));
        let term =
            ServiceTerm::from_protocol_and_destination_ports(protocol, (icmp_type.into(), icmp_type.into()));
        if queries().any(|(_, query, _)| *query == icmp_type) {
            match entry.value("icmpcode") {
                None | Some("0") => self.exact_terms.push(term),
                Some(_) => self.add_unsupported_setting(entry, "icmpcode", Some(term)),
            }
        } else if !is_error && !queries().any(|(.., reply)| *reply == icmp_type) {
            // ICMP errors and replies are forwarded as part of their session. Tidegate never forwards the
            // remaining non-query types.
            self.add_unsupported_setting(entry, "icmptype", None);
        }
    }

    fn add_unsupported_setting(&mut self, entry: &ConfigEntry, key: &str, upper_bound: Option<ServiceTerm>) {
        let reason = format!("the value of `set {key}` in service {} is not supported", entry.name);
        self.unsupported_constructs.push(UnsupportedConstruct::new(entry.line_of(key), reason));
        self.upper_bound_terms.extend(upper_bound);
    }
}
