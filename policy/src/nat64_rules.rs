//! Reports the rules and the destination NAT entries that mean something else for NAT64 flows than their addresses suggest.

use crate::report::DiagnosticCollector;
use ipnet::{IpNet, Ipv4Net};
use std::collections::BTreeMap;
use tidegate_rules::{
    Action, AddressRef, ApplicationRef, Nat64, Nat64Reach, PolicyFile, RangesByFamily, Rule, ZoneRef,
    ranges_by_family,
};

/// Names each widened rule, and refuses one that would cut off all clients of an entry. `file` must be free of errors.
pub(crate) fn check_rules(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let mut coverage = Ipv4Coverage { file, known: BTreeMap::new() };
    for (rule, reach) in file.rules.iter().zip(file.nat64_reach_by_rule()).filter(|(rule, _)| rule.enabled) {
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
            check_widened_rule(rule, &reach, entries.collect(), &mut coverage, r);
        } else if let (Some(source), Some(entry)) = (&rule.list_conditions[0], entries.next())
            && is_only_ipv4(file, &source.non_list_addresses)
        {
            let subject: String =
                format!("rule `{}` is not widened, because its `source` has an address list", rule.name);
            warn_of_escape(&subject, rule.text_offset, entry, r);
        }
    }
    check_redirects(file, r);
}

/// Warns of exemptions and redirects that miss the NAT64 clients. A port forward that misses them opens nothing.
fn check_redirects(file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    for nat in &file.destination_nat {
        let shares_zone = |entry: &&Nat64| {
            let from: ZoneRef = entry.source_nat.from;
            from == nat.from || [from, nat.from].contains(&ZoneRef::Any)
        };
        if let Some(entry) = file.nat64.iter().find(shares_zone)
            && (nat.address.is_none() || nat.destination_addresses.contains(&Ipv4Net::default()))
            && is_only_ipv4(file, &nat.source_addresses)
        {
            let subject: String = format!("destination_nat `{}` has only IPv4 sources", nat.name);
            warn_of_escape(&subject, nat.text_offset, entry, r);
        }
    }
}

fn is_only_ipv4(file: &PolicyFile, side: &[AddressRef]) -> bool {
    let is_ipv4 = |nets: &[IpNet]| nets.iter().all(|net| net.addr().is_ipv4());
    !side.is_empty() && side.iter().all(|it| file.address_prefixes(it).is_some_and(is_ipv4))
}

fn warn_of_escape(subject: &str, offset: usize, entry: &Nat64, r: &mut DiagnosticCollector<'_>) {
    let message: String =
        format!("{subject}, so hosts can escape it through nat64 `{}`", entry.source_nat.name);
    r.warn(offset, message, "add the hosts' IPv6 addresses to `source`".to_owned());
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
    let fixed_destination: &[AddressRef] =
        rule.list_conditions[1].as_ref().map_or(&rule.destination, |side| &side.non_list_addresses);
    let is_total: bool = rule.application.contains(&ApplicationRef::Any)
        && !rule.matches_only_dnat_flows
        && !coverage.is_complete(&rule.source);
    let cut_off: Option<&&Nat64> = entries
        .iter()
        .find(|entry| is_total && (has_prefix(entry) || coverage.is_complete(fixed_destination)));
    let help: String =
        "add the hosts' IPv6 addresses to `source`; the rule then matches only the clients that \
        it lists"
            .to_owned();
    match cut_off {
        Some(entry) => {
            let message: String = format!(
                "rule `{}` would cut off every client of nat64 `{}`: its sources are all IPv4 addresses, so it is \
                 widened to all NAT64 clients, and it covers every IPv4 destination and application",
                rule.name, entry.source_nat.name
            );
            r.error(rule.text_offset, message, help);
        }
        None => {
            let message: String = format!(
                "rule `{}` is widened to every client of nat64 `{}`, because its sources are all IPv4 addresses",
                rule.name, first.source_nat.name
            );
            r.warn(rule.text_offset, message, format!("if that is not intended, {help}"));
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
