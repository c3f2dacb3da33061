//! Searches for a flow that escapes a restriction of IPv4 hosts through NAT64.
//!
//! A finding makes the policy invalid, so the search errs towards finding nothing. It tries only sample flows, and
//! assumes that any IPv6 source of another restriction belongs to the same hosts.

use ipnet::{IpNet, Ipv4Net};
use std::cell::Cell;
use std::net::{IpAddr, Ipv4Addr};
use tidegate_rules::addr::{ICMP_ECHO_PSEUDO_PORT, proto};
use tidegate_rules::{
    Action, AddressRef, ApplicationTerm, DestinationNat, Nat64, Nat64Prefix, Nat64Reach, PolicyFile,
    PortRange, Rule, ZoneRef,
};

/// Maximum number of comparisons in one check. Beyond this, the search finds nothing.
const COMPARISONS_MAX: usize = 20_000_000;
/// Maximum number of prefixes of one destination that supply sample servers.
const SAMPLED_PREFIXES_MAX: usize = 16;
/// Sample servers for the destination `any`.
const PUBLIC_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(198, 51, 100, 77), Ipv4Addr::new(203, 0, 113, 77)];

const ECHO: PortRange = PortRange { first: ICMP_ECHO_PSEUDO_PORT, last: ICMP_ECHO_PSEUDO_PORT };
/// Everything that NAT64 translates.
const TRANSLATED_TERMS: [ApplicationTerm; 3] =
    [term(proto::TCP, PortRange::ALL), term(proto::UDP, PortRange::ALL), term(proto::ICMP, ECHO)];

/// The flows that a rule or a destination NAT entry is meant to keep from some IPv4 hosts.
struct Restriction<'a> {
    hosts: &'a [AddressRef],
    zones: [ZoneRef; 2],
    servers: &'a [AddressRef],
    terms: Vec<ApplicationTerm>,
    is_timed: bool,
    /// True if the flows reach `servers` through a port forward.
    is_forwarded: bool,
}

/// A sample NAT64 flow. `ZoneRef::Any` stands for an unknown zone.
struct Probe {
    zones: [ZoneRef; 2],
    server: Ipv4Addr,
    protocol: u8,
    source_port: u16,
    destination_port: u16,
}

pub(crate) struct EscapeFinder<'a> {
    file: &'a PolicyFile,
    reach_by_rule: &'a [Nat64Reach],
    now_unix_s: Option<i64>,
    comparison_count: Cell<usize>,
}

impl<'a> EscapeFinder<'a> {
    pub(crate) fn new(
        file: &'a PolicyFile,
        reach_by_rule: &'a [Nat64Reach],
        now_unix_s: Option<i64>,
    ) -> Self {
        EscapeFinder { file, reach_by_rule, now_unix_s, comparison_count: Cell::new(0) }
    }

    /// Returns an entry through which hosts escape the deny or reject rule at `index`.
    pub(crate) fn find_for_rule(&self, index: usize) -> Option<&'a Nat64> {
        let rule: &Rule = &self.file.rules[index];
        if !self.is_live(rule) || rule.matches_only_dnat_flows {
            return None;
        }
        let restriction = Restriction {
            hosts: fixed_addresses(rule, 0),
            zones: [rule.from, rule.to],
            servers: &rule.destination,
            terms: self.rule_terms(rule),
            is_timed: rule.timing.is_some(),
            is_forwarded: false,
        };
        self.find(&restriction, |probe| {
            !self.is_translated(probe)
                && !self.file.rules[..index].iter().any(|earlier| {
                    self.may_match(earlier, probe)
                        && self.has_server(fixed_addresses(earlier, 1), probe.server)
                        && self.covers(fixed_addresses(earlier, 0), restriction.hosts)
                })
        })
    }

    /// Returns an entry through which hosts escape the redirect at `index`.
    pub(crate) fn find_for_redirect(&self, index: usize) -> Option<&'a Nat64> {
        let nat: &DestinationNat = &self.file.destination_nat[index];
        let restriction = Restriction {
            hosts: &nat.source_addresses,
            zones: [nat.from, ZoneRef::Any],
            servers: &[AddressRef::Any],
            terms: nat_terms(nat),
            is_timed: false,
            is_forwarded: false,
        };
        self.find(&restriction, |probe| {
            Some(probe.server) != nat.address
                && !self.is_translated(probe)
                && !self.file.destination_nat[..index].iter().any(|earlier| {
                    self.nat_matches(earlier, probe)
                        && self.covers(&earlier.source_addresses, restriction.hosts)
                })
        })
    }

    /// Returns an entry through which hosts reach a later port forward, from which the exemption at `index` keeps
    /// them. An exemption from a redirect restricts nobody.
    pub(crate) fn find_for_exemption(&self, index: usize) -> Option<&'a Nat64> {
        let all: &[DestinationNat] = &self.file.destination_nat;
        let exemption: &DestinationNat = &all[index];
        (index + 1..all.len()).take_while(|_| self.spend(1)).find_map(|later| {
            let forward: &DestinationNat = &all[later];
            let server: Ipv4Addr = forward.address.filter(|_| !is_redirect(forward))?;
            let from: ZoneRef = common_zone(exemption.from, forward.from)?;
            let public: Ipv4Addr = forward.destination_addresses.first()?.addr();
            let is_forwarded = |term: &ApplicationTerm| {
                let probe = Probe::new([from, ZoneRef::Any], public, term, term.destination_ports.first);
                self.nat_matches(exemption, &probe) && self.first_ipv6_nat(&probe) == Some(later)
            };
            let shared: Vec<ApplicationTerm> = self.common_terms(&nat_terms(exemption), &nat_terms(forward));
            let at_server = |it: ApplicationTerm| match forward.translated_port {
                Some(first) => {
                    let port = first + (it.destination_ports.first - forward.destination_ports[0].first);
                    term(it.protocol, PortRange { first: port, last: port })
                }
                None => it,
            };
            let restriction = Restriction {
                hosts: &exemption.source_addresses,
                zones: [from, ZoneRef::Any],
                servers: &[AddressRef::Prefix(IpAddr::V4(server).into())],
                terms: shared.into_iter().filter(is_forwarded).map(at_server).collect(),
                is_timed: false,
                is_forwarded: true,
            };
            let mut entries = self.file.nat64.iter().filter(|entry| is_reachable(entry, public));
            entries.find(|entry| self.has_escape(entry, &restriction, &|_| true))
        })
    }

    fn find(&self, restriction: &Restriction<'_>, applies: impl Fn(&Probe) -> bool) -> Option<&'a Nat64> {
        self.file.nat64.iter().find(|entry| self.has_escape(entry, restriction, &applies))
    }

    /// Returns true if a rule permits a flow through `entry` to which the restriction `applies` over IPv4.
    fn has_escape(
        &self,
        entry: &Nat64,
        restriction: &Restriction<'_>,
        applies: &dyn Fn(&Probe) -> bool,
    ) -> bool {
        // Public sources are probably remote hosts, unless both tables name the same zone.
        let is_local: bool = restriction.zones[0] != ZoneRef::Any
            && restriction.zones[0] == entry.source_nat.from
            || self.any_net(restriction.hosts, |net| {
                net.prefix_len() < 8 || !Nat64Prefix::WELL_KNOWN.may_embed(net.addr().into())
            });
        let rules = self.file.rules.iter().enumerate().take_while(|_| self.spend(1));
        let mut permits = rules.filter(|(_, rule)| rule.action == Action::Permit && self.is_live(rule));
        is_local
            && permits.any(|(index, permit)| {
                self.probes(entry, restriction, permit).unwrap_or_default().iter().any(|probe| {
                    applies(probe) && !self.may_be_denied_before(index, entry, probe) && self.spend(1)
                })
            })
    }

    /// Returns sample flows that the entry, the restriction and the permit rule have in common.
    fn probes(&self, entry: &Nat64, restriction: &Restriction<'_>, permit: &Rule) -> Option<Vec<Probe>> {
        let nat = &entry.source_nat;
        let zones: [ZoneRef; 2] = [
            common_zone(common_zone(nat.from, permit.from)?, restriction.zones[0])?,
            common_zone(common_zone(nat.to, permit.to)?, restriction.zones[1])?,
        ];
        // A packet with a source in a NAT64 prefix is dropped.
        let is_client = |net: &IpNet| {
            net.addr().is_ipv6() && !self.file.nat64.iter().any(|it| it.prefix.to_net().contains(net))
        };
        let has_client = |own: &IpNet| {
            is_client(own)
                && self.any_net(fixed_addresses(permit, 0), |net| {
                    (net.contains(own) || own.contains(net)) && is_client(net)
                })
        };
        if zones.iter().any(|zone| crate::is_vpn_zone(self.file, self.file.zone_name(*zone)))
            || permit.matches_only_dnat_flows && !restriction.is_forwarded
            || permit.timing.is_some() && restriction.is_timed
            || !self.any_net(&nat.source, has_client)
        {
            return None;
        }
        let sides: [&[AddressRef]; 3] = [restriction.servers, &permit.destination, &nat.destination];
        let ends = |side: &&[AddressRef]| -> Vec<IpAddr> {
            let nets = side.iter().filter_map(|it| self.file.address_prefixes(it)).flatten();
            nets.take(SAMPLED_PREFIXES_MAX).flat_map(|net| [net.network(), net.broadcast()]).collect()
        };
        let servers = sides.iter().flat_map(ends).filter_map(|it| match it {
            IpAddr::V4(server) => Some(server),
            IpAddr::V6(_) => None,
        });
        let terms: Vec<ApplicationTerm> = self.common_terms(&restriction.terms, &self.rule_terms(permit));
        let mut probes: Vec<Probe> = Vec::new();
        for server in servers.chain(PUBLIC_SERVERS) {
            if (restriction.is_forwarded || is_reachable(entry, server))
                && sides.iter().all(|side| self.has_server(side, server))
                && self.spend(terms.len())
            {
                for term in &terms {
                    let PortRange { first, last } = term.destination_ports;
                    probes
                        .extend([first.max(1).min(last), last].map(|it| Probe::new(zones, server, term, it)));
                }
            }
        }
        Some(probes)
    }

    fn may_be_denied_before(&self, index: usize, entry: &Nat64, probe: &Probe) -> bool {
        self.file.rules[..index].iter().zip(self.reach_by_rule).any(|(rule, reach)| {
            !self.spend(1)
                || rule.action != Action::Permit
                    && self.may_match(rule, probe)
                    && (reach.is_widened || self.has_ipv6(fixed_addresses(rule, 0)))
                    && (self.any_net(fixed_addresses(rule, 1), |net| net.contains(&entry.prefix.to_net()))
                        || self.has_server(fixed_addresses(rule, 1), probe.server))
        })
    }

    /// Compares everything but the addresses.
    fn may_match(&self, rule: &Rule, probe: &Probe) -> bool {
        self.spend(1)
            && self.is_live(rule)
            && common_zone(rule.from, probe.zones[0]).and(common_zone(rule.to, probe.zones[1])).is_some()
            && self.rule_terms(rule).iter().any(|term| probe.is_in(term))
    }

    /// Compares everything but the source.
    fn nat_matches(&self, nat: &DestinationNat, probe: &Probe) -> bool {
        self.spend(1 + nat.destination_addresses.len())
            && common_zone(nat.from, probe.zones[0]).is_some()
            && nat.destination_addresses.iter().any(|net| net.contains(&probe.server))
            && nat_terms(nat).iter().any(|term| probe.is_in(term))
    }

    fn first_ipv6_nat(&self, probe: &Probe) -> Option<usize> {
        let mut all = self.file.destination_nat.iter();
        all.position(|nat| self.nat_matches(nat, probe) && self.has_ipv6(&nat.source_addresses))
    }

    /// Returns true if destination NAT or static NAT may decide where the flow goes.
    fn is_translated(&self, probe: &Probe) -> bool {
        self.first_ipv6_nat(probe).is_some()
            || self.spend(self.file.static_nat.len())
                && self.file.static_nat.iter().any(|nat| nat.public_prefix.contains(&probe.server))
    }

    fn is_live(&self, rule: &Rule) -> bool {
        let has_ended = |end: Option<i64>| end.zip(self.now_unix_s).is_some_and(|(end, now)| end <= now);
        rule.enabled
            && !rule.timing.as_ref().is_some_and(|timing| {
                has_ended(timing.expires_unix_s)
                    || has_ended(timing.own_schedules(&self.file.schedules).map(|it| it.period.end).max())
            })
    }

    fn rule_terms(&self, rule: &Rule) -> Vec<ApplicationTerm> {
        let lists: Option<Vec<&[ApplicationTerm]>> =
            rule.application.iter().map(|it| self.file.application_terms(*it)).collect();
        self.common_terms(&lists.map_or(TRANSLATED_TERMS.to_vec(), |it| it.concat()), &TRANSLATED_TERMS)
    }

    fn common_terms(&self, a: &[ApplicationTerm], b: &[ApplicationTerm]) -> Vec<ApplicationTerm> {
        if !self.spend(a.len() * b.len()) {
            return Vec::new();
        }
        a.iter().flat_map(|a| b.iter().filter_map(move |b| common_term(a, b))).collect()
    }

    fn has_ipv6(&self, side: &[AddressRef]) -> bool {
        self.any_net(side, |net| net.addr().is_ipv6())
    }

    fn has_server(&self, side: &[AddressRef], server: Ipv4Addr) -> bool {
        self.any_net(side, |net| net.contains(&IpAddr::V4(server)))
    }

    fn covers(&self, outer: &[AddressRef], inner: &[AddressRef]) -> bool {
        !self.any_net(inner, |host| !self.any_net(outer, |net| net.contains(host)))
    }

    fn any_net(&self, side: &[AddressRef], is_wanted: impl Fn(&IpNet) -> bool) -> bool {
        let any: [IpNet; 2] = [IpNet::V4(Ipv4Net::default()), IpNet::V6(ipnet::Ipv6Net::default())];
        let nets = side.iter().flat_map(|it| self.file.address_prefixes(it).unwrap_or(&any));
        nets.take_while(|_| self.spend(1)).any(is_wanted)
    }

    /// Counts comparisons. Returns false once the budget is exhausted, after which no other result is reliable.
    fn spend(&self, comparisons: usize) -> bool {
        self.comparison_count.set(self.comparison_count.get().saturating_add(comparisons));
        self.comparison_count.get() <= COMPARISONS_MAX
    }
}

impl Probe {
    fn new(zones: [ZoneRef; 2], server: Ipv4Addr, term: &ApplicationTerm, destination_port: u16) -> Probe {
        Probe {
            zones,
            server,
            protocol: term.protocol,
            source_port: term.source_ports.last,
            destination_port,
        }
    }

    fn is_in(&self, term: &ApplicationTerm) -> bool {
        term.matches(self.protocol, self.source_port, self.destination_port)
    }
}

pub(crate) fn is_redirect(nat: &DestinationNat) -> bool {
    nat.address.is_some() && nat.destination_addresses.contains(&Ipv4Net::default())
}

/// Returns a rule's source (`side` 0) or destination (1) without its address lists.
pub(crate) fn fixed_addresses(rule: &Rule, side: usize) -> &[AddressRef] {
    rule.list_conditions[side]
        .as_ref()
        .map_or([&rule.source, &rule.destination][side], |it| &it.non_list_addresses)
}

pub(crate) fn common_zone(a: ZoneRef, b: ZoneRef) -> Option<ZoneRef> {
    if a == ZoneRef::Any { Some(b) } else { (a == b || b == ZoneRef::Any).then_some(a) }
}

fn is_reachable(entry: &Nat64, server: Ipv4Addr) -> bool {
    !matches!(server.octets(), [0 | 127 | 224.., ..] | [169, 254, ..])
        && entry.prefix.may_embed(IpAddr::V4(server).into())
}

const fn term(protocol: u8, destination_ports: PortRange) -> ApplicationTerm {
    ApplicationTerm { protocol, source_ports: PortRange::ALL, destination_ports }
}

fn common_term(a: &ApplicationTerm, b: &ApplicationTerm) -> Option<ApplicationTerm> {
    let common = |p: PortRange, q: PortRange| {
        Some(PortRange { first: p.first.max(q.first), last: p.last.min(q.last) })
            .filter(|it| it.first <= it.last)
    };
    Some(ApplicationTerm {
        protocol: (a.protocol == b.protocol).then_some(a.protocol)?,
        source_ports: common(a.source_ports, b.source_ports)?,
        destination_ports: common(a.destination_ports, b.destination_ports)?,
    })
}

fn nat_terms(nat: &DestinationNat) -> Vec<ApplicationTerm> {
    let ports: &[PortRange] =
        if nat.destination_ports.is_empty() { &[PortRange::ALL] } else { &nat.destination_ports };
    TRANSLATED_TERMS
        .iter()
        .filter(|it| nat.protocols.is_empty() || nat.protocols.contains(&it.protocol))
        .flat_map(|it| ports.iter().filter_map(move |ports| common_term(it, &term(it.protocol, *ports))))
        .collect()
}
