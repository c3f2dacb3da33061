//! Warnings for a valid policy: overlapping timeout entries (F4), rules that never match or have expired, unused objects,
//! mismatches between rules and NAT, and TFTP rules.

use crate::limit_warnings::warn_about_limits;
use crate::prefix_index::{NestedPrefixMap, address_indexes_within};
use crate::report::DiagnosticCollector;
use crate::shadow;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use tidegate_rules::Matcher;
use tidegate_rules::OLD_SERVER_ADDRESS_SET;
use tidegate_rules::addr::proto;
use tidegate_rules::port_ttl_precedence_key;
use tidegate_rules::{
    Action, AddressRef, ApplicationRef, ApplicationTerm, DestinationNat, LimitIndex, PREDEFINED_APPLICATIONS,
    PolicyFile, PortRange, ServiceRef, SessionTtlPortEntry, ZoneRef,
};

/// The UDP port on which a TFTP server receives requests (RFC 1350).
const TFTP_PORT: PortRange = PortRange { first: 69, last: 69 };

/// Adds the warnings for a policy without errors. Returns a map from the index of each rule that never
/// matches to the index of the rule that shadows it, or to `None` if its source and destination share no
/// address family.
pub(super) fn warn_and_find_shadowed_rules(
    file: &PolicyFile,
    matcher: &Matcher,
    r: &mut DiagnosticCollector<'_>,
) -> BTreeMap<u32, Option<u32>> {
    warn_overlapping_port_ttls(&file.session_ttl.port_entries, r);
    let shadowed = shadow::find_shadowed_rules(file, matcher, r);
    warn_unused_objects(file, r);
    warn_expired_rules(file, r);
    warn_about_limits(file, r);
    warn_rule_nat_mismatches(file, r);
    warn_forwards_to_virtual_services(file, r);
    warn_tftp_without_helper(file, r);
    shadowed
}

/// Warns about overlapping `[[session_ttl.port]]` entries (F4).
fn warn_overlapping_port_ttls(entries: &[SessionTtlPortEntry], r: &mut DiagnosticCollector<'_>) {
    for (i, later) in entries.iter().enumerate() {
        for earlier in &entries[..i] {
            if !port_ttls_overlap(earlier, later) || r.count_warning_if_over_limit() {
                continue;
            }
            let (winner, loser) = if port_ttl_precedence_key(earlier) < port_ttl_precedence_key(later) {
                (earlier, later)
            } else {
                (later, earlier)
            };
            let reason = if winner.protocol != loser.protocol {
                "a specific protocol takes precedence over 0 (any)"
            } else if port_ttl_precedence_key(winner).1 != port_ttl_precedence_key(loser).1 {
                "the narrower range takes precedence"
            } else {
                "the lower id takes precedence"
            };
            let message = format!(
                "[[session_ttl.port]] entries {} and {} overlap; where both match, entry {} is used \
                 because {reason}",
                earlier.id, later.id, winner.id
            );
            r.warn(
                later.text_offset,
                message,
                "change the port ranges so that they do not overlap".to_string(),
            );
        }
    }
}

fn port_ttls_overlap(a: &SessionTtlPortEntry, b: &SessionTtlPortEntry) -> bool {
    let protocols_overlap = a.protocol == b.protocol || a.protocol == 0 || b.protocol == 0;
    let (p, q) = (a.ports.unwrap_or(PortRange::ALL), b.ports.unwrap_or(PortRange::ALL));
    // An entry with a port range never matches a protocol that has no ports.
    let portless = |e: &SessionTtlPortEntry| {
        e.protocol != 0 && !tidegate_rules::PROTOCOLS_WITH_PORTS.contains(&e.protocol)
    };
    let are_compatible = !(a.ports.is_some() && portless(b) || b.ports.is_some() && portless(a));
    protocols_overlap && are_compatible && p.first <= q.last && q.first <= p.last
}

/// Warns about mismatches between rules and NAT. Rules match a server's real address, so a rule that names
/// the public address does not match the translated traffic. A port forward has no effect unless a rule
/// permits it. A rule with `translated = true` never matches if no NAT changes a destination.
fn warn_rule_nat_mismatches(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    for (nat, server) in port_forwards_without_permit(file) {
        let message =
            format!("no rule permits the traffic that destination_nat `{}` forwards to {server}", nat.name);
        r.warn(nat.text_offset, message, format!("add a [[rule]] with destination = \"{server}\""));
    }
    let has_no_dnat =
        file.static_nat.is_empty() && file.prefix_nat.is_empty() && file.destination_nat.is_empty();
    if let Some(rule) = file
        .rules
        .iter()
        .find(|rule| rule.matches_only_dnat_flows)
        .filter(|_| has_no_dnat && !file.has_full_cone())
    {
        let message = format!(
            "rule `{}` never matches: `translated = true` matches only traffic whose destination was \
             changed by NAT. This policy has no such NAT",
            rule.name
        );
        r.warn(rule.text_offset, message, "remove `translated`, or add a [[destination_nat]]".to_string());
    }
    let static_mappings =
        file.static_nat.iter().map(|nat| (nat.public_prefix, nat.internal_prefix.to_string()));
    let port_forwards = file.destination_nat.iter().flat_map(|nat| {
        let host_prefixes = nat.destination_addresses.iter().filter(|prefix| prefix.prefix_len() == 32);
        host_prefixes.filter_map(|prefix| Some((*prefix, nat.address?.to_string())))
    });
    let server_by_public_prefix = NestedPrefixMap::from_prefixes(static_mappings.chain(port_forwards));
    for rule in &file.rules {
        for address in &rule.destination {
            let AddressRef::Prefix(IpNet::V4(prefix)) = address else { continue };
            let Some(server) = server_by_public_prefix.first_containing(*prefix) else { continue };
            let message = format!(
                "rule `{}` does not match traffic that is sent to {} and translated to {server}: rules \
                 see the destination address after NAT",
                rule.name,
                prefix.addr()
            );
            r.warn(
                rule.text_offset,
                message,
                format!("set `destination` to the server's real address, {server}"),
            );
        }
    }
}

/// Returns the port forwards whose server no rule permits. Only the source zone and the destination addresses
/// of enabled rules are compared, not their applications. Each prefix of an address set is examined only
/// once, regardless of how many rules use the set or how many forwards exist.
fn port_forwards_without_permit(file: &PolicyFile) -> impl Iterator<Item = (&DestinationNat, Ipv4Addr)> {
    let mut servers: Vec<u32> =
        file.destination_nat.iter().filter_map(|nat| nat.address).map(Into::into).collect();
    servers.sort_unstable();
    servers.dedup();
    let servers_within = |prefixes: &[IpNet]| -> BTreeSet<usize> {
        let v4 = prefixes.iter().filter_map(|prefix| match prefix {
            IpNet::V4(v4) => Some(*v4),
            IpNet::V6(_) => None,
        });
        v4.flat_map(|prefix| address_indexes_within(&servers, prefix)).collect()
    };
    let servers_by_set: Vec<BTreeSet<usize>> =
        file.address_sets.iter().map(|set| servers_within(&set.prefixes)).collect();
    // For each source zone of a rule, one flag per server: true if a rule permits traffic to that server.
    let mut permitted: BTreeMap<ZoneRef, Vec<bool>> = BTreeMap::new();
    for rule in file.rules.iter().filter(|rule| rule.enabled && rule.action == Action::Permit) {
        let permitted_servers = permitted.entry(rule.from).or_insert_with(|| vec![false; servers.len()]);
        for address in &rule.destination {
            match address {
                AddressRef::Any => permitted_servers.fill(true),
                AddressRef::Set(set) => {
                    let matched_servers = servers_by_set.get(*set as usize).into_iter().flatten();
                    matched_servers.for_each(|server| permitted_servers[*server] = true);
                }
                AddressRef::Prefix(prefix) => {
                    let matched_servers = servers_within(std::slice::from_ref(prefix));
                    matched_servers.into_iter().for_each(|server| permitted_servers[server] = true);
                }
            }
        }
    }
    let forwards = file.destination_nat.iter().filter_map(|nat| Some((nat, nat.address?)));
    forwards.filter(move |(nat, server)| {
        let server = servers.binary_search(&(*server).into()).unwrap_or_default();
        let matches_source_zone =
            |zone: ZoneRef| zone == ZoneRef::Any || nat.from == ZoneRef::Any || zone == nat.from;
        !permitted
            .iter()
            .any(|(zone, permitted_servers)| matches_source_zone(*zone) && permitted_servers[server])
    })
}

/// Warns about each enabled permit rule that names TFTP, either as `tftp` or as a term of its own application.
/// A wider port range does not count, because it shows no intent to use TFTP.
fn warn_tftp_without_helper(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let is_tftp = |term: &ApplicationTerm| term.protocol == proto::UDP && term.destination_ports == TFTP_PORT;
    let names_tftp = |application: &ApplicationRef| match *application {
        ApplicationRef::Any => false,
        ApplicationRef::Predefined(i) => PREDEFINED_APPLICATIONS[usize::from(i)].terms.iter().any(is_tftp),
        ApplicationRef::Custom(i) => file.applications[usize::from(i)].terms.iter().any(is_tftp),
    };
    for rule in file.rules.iter().filter(|rule| rule.enabled && rule.action == Action::Permit) {
        if rule.application.iter().any(names_tftp) {
            let message: String = format!(
                "rule `{}` permits TFTP requests, but `tftp` has no helper (ALG): the server replies from \
                 another port, so this rule does not permit the reply",
                rule.name
            );
            let help: &str = "make the server reply from port 69 (dnsmasq: --tftp-single-port), or permit UDP \
                              from the server to its clients in another rule. Such a rule does not work for \
                              clients that share a source NAT address";
            r.warn(rule.text_offset, message, help.to_string());
        }
    }
}

fn warn_forwards_to_virtual_services(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let names: BTreeMap<IpAddr, &str> =
        file.virtual_services.iter().map(|(endpoint, service)| (endpoint.address, &*service.name)).collect();
    for nat in &file.destination_nat {
        if let Some(name) = nat.address.and_then(|address| names.get(&IpAddr::V4(address))) {
            let message = format!(
                "destination_nat `{}` forwards to the address of virtual_service `{name}`, which receives no translated \
                 packets",
                nat.name
            );
            let help =
                "forward to another host, or add the public virtual address to the service's `address`";
            r.warn(nat.text_offset, message, help.to_owned());
        }
    }
}

/// Warns about each enabled rule that has expired, or whose schedules have all ended.
fn warn_expired_rules(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let Some(now) = r.now_unix_s else { return };
    for rule in file.rules.iter().filter(|rule| rule.enabled) {
        let Some(timing) = &rule.timing else { continue };
        let schedules_end = timing.own_schedules(&file.schedules).map(|it| it.period.end).max();
        let ends = [(timing.expires_unix_s, "`expires`"), (schedules_end, "the `end` of its schedule")];
        if let Some((Some(end), key)) = ends.into_iter().find(|(end, _)| end.is_some_and(|end| end <= now)) {
            let message =
                format!("rule `{}` expired at {}", rule.name, timing.format_time(&file.schedules, end));
            r.warn(rule.text_offset, message, format!("remove the rule, or change {key}"));
        }
    }
}

/// Warns about unused zones, address sets, address lists, applications, schedules and limits. If the policy has no
/// rules, warns only about that.
fn warn_unused_objects(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    if file.rules.is_empty() {
        r.warn(0, "the policy has no rules: all forwarded traffic is denied", "add a [[rule]]".to_string());
        return;
    }
    let mut used_zones = vec![false; file.zones.len()];
    // A set that only reserves addresses is in use even without a rule.
    let mut used_sets: Vec<bool> =
        file.address_sets.iter().map(|set| set.name.starts_with(OLD_SERVER_ADDRESS_SET)).collect();
    let mut used_applications = vec![false; file.applications.len()];
    for set in &file.auth_target_address_set_indices {
        used_sets[*set as usize] = true;
    }
    let nat_addresses =
        file.source_translations().flat_map(|(_, nat)| nat.source.iter().chain(&nat.destination));
    let nat_addresses =
        nat_addresses.chain(file.destination_nat.iter().flat_map(|nat| &nat.source_addresses));
    let rule_addresses = file.rules.iter().flat_map(|rule| rule.source.iter().chain(&rule.destination));
    let listed_sides = || file.rules.iter().flat_map(|rule| rule.list_conditions.iter().flatten());
    let rule_addresses = rule_addresses.chain(listed_sides().flat_map(|side| &side.non_list_addresses));
    let services = || file.zones.iter().flat_map(|zone| zone.permitted_host_services.iter().flatten());
    for address in
        rule_addresses.chain(nat_addresses).chain(services().flat_map(|service| &service.permitted_sources))
    {
        if let AddressRef::Set(i) = address {
            used_sets[*i as usize] = true;
        }
    }
    for rule in &file.rules {
        for zone in [rule.from, rule.to] {
            match zone {
                ZoneRef::Any => used_zones.fill(true),
                ZoneRef::Zone(i) => used_zones[usize::from(i)] = true,
            }
        }
    }
    let service_applications = services()
        .filter_map(|service| match &service.service_ref {
            ServiceRef::Application(application) => Some(application),
            ServiceRef::NodeService(_) => None,
        })
        .chain(file.virtual_services.values().map(|service| &service.application));
    for application in file.rules.iter().flat_map(|rule| &rule.application).chain(service_applications) {
        if let ApplicationRef::Custom(i) = application {
            used_applications[usize::from(*i)] = true;
        }
    }
    for (zone, _) in file.zones.iter().zip(used_zones).filter(|(_, used)| !used) {
        let message =
            format!("no rule uses the zone `{}`: no traffic is forwarded to or from that zone", zone.name);
        r.warn(zone.text_offset, message, None);
    }
    for (set, _) in file.address_sets.iter().zip(used_sets).filter(|(_, used)| !used) {
        r.warn(set.text_offset, format!("no rule uses the address set `{}`", set.name), None);
    }
    let used_lists: BTreeSet<&u32> = listed_sides().flat_map(|side| &side.list_indices).collect();
    for (_, list) in (0..).zip(&file.address_lists).filter(|(i, _)| !used_lists.contains(i)) {
        r.warn(list.text_offset, format!("no rule uses the address list `{}`", list.name), None);
    }
    for (application, _) in file.applications.iter().zip(used_applications).filter(|(_, used)| !used) {
        r.warn(application.text_offset, format!("no rule uses the application `{}`", application.name), None);
    }
    let timings = file.rules.iter().filter_map(|rule| rule.timing.as_ref());
    let used_schedules: BTreeSet<&u32> = timings.flat_map(|timing| &timing.schedules).collect();
    for (_, schedule) in (0..).zip(&file.schedules).filter(|(i, _)| !used_schedules.contains(i)) {
        r.warn(schedule.text_offset, format!("no rule uses the schedule `{}`", schedule.name), None);
    }
    warn_unused_limits(file, r);
}

fn warn_unused_limits(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let mut used_limits: Vec<bool> = vec![false; file.named_limits.len()];
    let zone_limits = file.zones.iter().filter_map(|zone| zone.limit);
    let rule_limits = file.rules.iter().filter_map(|rule| rule.limit.or_zone_limit(None));
    for LimitIndex(i) in zone_limits.chain(rule_limits) {
        used_limits[usize::from(i)] = true;
    }
    for (limit, _) in file.named_limits.iter().zip(used_limits).filter(|(_, used)| !used) {
        r.warn(
            limit.text_offset,
            format!("no zone or rule uses the limit `{}`", limit.name),
            format!("add limit = \"{}\" to a [[zone]] or a [[rule]]", limit.name),
        );
    }
}
