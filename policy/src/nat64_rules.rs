//! Reports the rules and the destination NAT entries that mean something else for IPv6 clients than their addresses
//! suggest, because of NAT64 or temporary addresses.

use crate::nat64_escape::{EscapeFinder, common_zone, fixed_addresses, is_redirect};
use crate::report::DiagnosticCollector;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use tidegate_rules::{
    Action, AddressRef, ApplicationRef, Nat64, Nat64Reach, PolicyFile, RangesByFamily, Rule, ranges_by_family,
};

/// Hosts change their IPv6 addresses (RFC 8981), so this must not suggest a single address.
const ADD_PREFIX_HELP: &str = "add the IPv6 prefix of the hosts' network to `source`, such as \
    \"2001:db8:1::/64\". To select only some hosts, give them a network or zone of their own. If they have no \
    IPv6, add the unused prefix \"100::/64\"";

/// Names each widened rule, and refuses one that would cut off all clients of an entry. Also refuses a restriction
/// that hosts escape through NAT64, unless `is_escape_tolerated`. `file` must be free of errors.
pub(crate) fn check_rules(file: &PolicyFile, is_escape_tolerated: bool, r: &mut DiagnosticCollector<'_>) {
    let mut coverage = Ipv4Coverage { file, known: BTreeMap::new() };
    let reach_by_rule: Vec<Nat64Reach> = file.nat64_reach_by_rule();
    let finder = EscapeFinder::new(file, &reach_by_rule, r.now_unix_s);
    let rules = file.rules.iter().zip(&reach_by_rule).enumerate();
    for (index, (rule, reach)) in rules.filter(|(_, (rule, _))| rule.enabled) {
        let mut entries = file.nat64.iter().filter(|entry| entry.shares_zones_with(rule));
        if rule.action == Action::Permit {
            if let Some(entry) =
                entries.find(|it| rule.destination.contains(&AddressRef::Prefix(it.prefix.to_net())))
            {
                let message: String = format!(
                    "rule `{}` permits nothing to the NAT64 prefix {}: rules see the IPv4 server",
                    rule.name, entry.prefix
                );
                r.warn(rule.text_offset, message, "write 0.0.0.0/0 for all IPv4 servers".to_owned());
            }
        } else if reach.is_widened {
            check_widened_rule(rule, reach, entries.collect(), &mut coverage, r);
        } else if let (Some(source), Some(entry)) = (&rule.list_conditions[0], entries.next())
            && is_only_ipv4(file, &source.non_list_addresses)
        {
            let subject: String =
                format!("rule `{}` is not widened, because its `source` has an address list", rule.name);
            let escape: Option<&Nat64> = finder.find_for_rule(index);
            report_escape(&subject, rule.text_offset, entry, escape, is_escape_tolerated, r);
        }
    }
    check_redirects(file, &finder, is_escape_tolerated, r);
    warn_of_single_ipv6_sources(file, r);
}

/// Reports exemptions and redirects that miss the NAT64 clients. A port forward that misses them opens nothing.
fn check_redirects(
    file: &PolicyFile,
    finder: &EscapeFinder<'_>,
    is_escape_tolerated: bool,
    r: &mut DiagnosticCollector<'_>,
) {
    for (index, nat) in file.destination_nat.iter().enumerate() {
        if let Some(entry) = file.nat64.iter().find(|it| common_zone(it.source_nat.from, nat.from).is_some())
            && (nat.address.is_none() || is_redirect(nat))
            && is_only_ipv4(file, &nat.source_addresses)
        {
            let subject: String = format!("destination_nat `{}` has only IPv4 sources", nat.name);
            let escape: Option<&Nat64> = if is_redirect(nat) {
                finder.find_for_redirect(index)
            } else {
                finder.find_for_exemption(index)
            };
            report_escape(&subject, nat.text_offset, entry, escape, is_escape_tolerated, r);
        }
    }
}

/// Warns of restrictions that name a part of an IPv6 network, while router advertisements let hosts choose their
/// addresses. The addresses of VPN clients are fixed.
fn warn_of_single_ipv6_sources(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    if !file.groups.iter().any(|group| group.sends_router_adverts) {
        return;
    }
    let find = |nets: &[IpNet]| nets.iter().copied().find(|net| net.prefix_len() > 64);
    let by_set: Vec<Option<IpNet>> = file.address_sets.iter().map(|set| find(&set.prefixes)).collect();
    let denials = file.rules.iter().filter(|rule| rule.enabled && rule.action != Action::Permit);
    let redirects = file.destination_nat.iter().filter(|nat| is_redirect(nat));
    let restrictions =
        denials.map(|it| ("rule", &it.name, it.from, fixed_addresses(it, 0), it.text_offset)).chain(
            redirects
                .map(|it| ("destination_nat", &it.name, it.from, &it.source_addresses[..], it.text_offset)),
        );
    for (kind, name, from, source, offset) in restrictions {
        let single: Option<IpNet> = source.iter().find_map(|address| match *address {
            AddressRef::Any => None,
            AddressRef::Set(set) => by_set[set as usize],
            AddressRef::Prefix(net) => find(&[net]),
        });
        if let Some(net) = single.filter(|_| !crate::is_vpn_zone(file, file.zone_name(from))) {
            let message: String = format!(
                "{kind} `{name}` has the source {net}, which a host escapes by using a temporary IPv6 address"
            );
            let help: &str = "write the /64 prefix of the host's network. To select only this host, give it a \
                network or zone of its own. Ignore this warning if the host has only fixed addresses";
            r.warn(offset, message, help.to_owned());
        }
    }
}

fn is_only_ipv4(file: &PolicyFile, side: &[AddressRef]) -> bool {
    let is_ipv4 = |nets: &[IpNet]| nets.iter().all(|net| net.addr().is_ipv4());
    !side.is_empty() && side.iter().all(|it| file.address_prefixes(it).is_some_and(is_ipv4))
}

/// Reports a restriction that does not apply to the clients of `entry`. That is only a warning unless the policy is
/// known to permit their flows, through the entry `escape`.
fn report_escape(
    subject: &str,
    offset: usize,
    entry: &Nat64,
    escape: Option<&Nat64>,
    is_tolerated: bool,
    r: &mut DiagnosticCollector<'_>,
) {
    let Some(escape) = escape else {
        let message: String =
            format!("{subject}, so it does not apply to the clients of nat64 `{}`", entry.source_nat.name);
        return r.warn(offset, message, format!("if it should, {ADD_PREFIX_HELP}"));
    };
    let message: String =
        format!("{subject}, so hosts can escape it through nat64 `{}`", escape.source_nat.name);
    let help: String = ADD_PREFIX_HELP.to_owned();
    if is_tolerated { r.warn(offset, message, help) } else { r.error(offset, message, help) }
}

fn check_widened_rule<'a>(
    rule: &'a Rule,
    reach: &Nat64Reach,
    entries: Vec<&Nat64>,
    coverage: &mut Ipv4Coverage<'a>,
    r: &mut DiagnosticCollector<'_>,
) {
    let has_prefix = |entry: &Nat64| reach.contained_prefixes.contains(&entry.prefix);
    let has_v4 = |nets: &[IpNet]| nets.iter().any(|net| net.addr().is_ipv4());
    let has_v4_server: bool =
        rule.destination.iter().any(|it| coverage.file.address_prefixes(it).is_none_or(has_v4));
    let Some(first) = entries.iter().find(|entry| has_v4_server || has_prefix(entry)) else { return };
    let fixed_destination: &[AddressRef] = fixed_addresses(rule, 1);
    let is_total: bool = rule.application.contains(&ApplicationRef::Any)
        && !rule.matches_only_dnat_flows
        && !coverage.is_complete(&rule.source);
    let cut_off: Option<&&Nat64> = entries
        .iter()
        .find(|entry| is_total && (has_prefix(entry) || coverage.is_complete(fixed_destination)));
    match cut_off {
        Some(entry) => {
            let message: String = format!(
                "rule `{}` would cut off every client of nat64 `{}`: its sources are all IPv4 addresses, so it is \
                 widened to all NAT64 clients, and it covers every IPv4 destination and application",
                rule.name, entry.source_nat.name
            );
            r.error(rule.text_offset, message, ADD_PREFIX_HELP.to_owned());
        }
        None => {
            let message: String = format!(
                "rule `{}` is widened to every client of nat64 `{}`, because its sources are all IPv4 addresses",
                rule.name, first.source_nat.name
            );
            r.warn(rule.text_offset, message, format!("if that is not intended, {ADD_PREFIX_HELP}"));
        }
    }
}

/// Remembers which sources and destinations contain all of IPv4, because a large set may appear in many rules.
struct Ipv4Coverage<'a> {
    file: &'a PolicyFile,
    known: BTreeMap<&'a [AddressRef], bool>,
}

impl<'a> Ipv4Coverage<'a> {
    fn is_complete(&mut self, side: &'a [AddressRef]) -> bool {
        *self.known.entry(side).or_insert_with(|| {
            let [all, _]: RangesByFamily = ranges_by_family(&[Ipv4Net::default().into()]);
            let nets: Option<Vec<&[IpNet]>> = side.iter().map(|it| self.file.address_prefixes(it)).collect();
            nets.is_none_or(|nets| ranges_by_family(&nets.concat())[0] == all)
        })
    }
}
