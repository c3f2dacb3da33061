//! Parses FortiOS virtual IPs (VIPs) and VIP groups.

use super::super::junos::prefixes;
use super::services::Services;
use super::tables::{Entry, Vdom};
use super::terms::{self, Term};
use super::zones::{self, ANY, Zones};
use super::{Doubt, Reading, keys};
use ipnet::{IpNet, Ipv4Subnets};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use tidegate_rules::addr::proto;

/// An inclusive range of IPv4 addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Range(pub(super) Ipv4Addr, pub(super) Ipv4Addr);

/// The external address of a VIP, to which clients connect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Outside {
    Addresses(Range),
    /// The address of the external interface, for which the file gives no static value.
    Interface,
    Unknown,
}

/// The mapped addresses and ports of a VIP.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    /// The server addresses, one for each external address.
    pub(super) servers: Range,
    /// The offset from an external port to its mapped port, using wrapping arithmetic.
    pub(super) shift: u16,
}

/// A FortiOS virtual IP. Even if the VIP cannot be imported, the fields describe the flows that it may match.
#[derive(Debug)]
pub(super) struct Vip<'t> {
    pub(super) entry: &'t Entry,
    /// Tidegate source zone names, or `any`.
    pub(super) from: Vec<String>,
    /// The source filter. Empty matches any source.
    pub(super) clients: Vec<IpNet>,
    pub(super) outside: Outside,
    /// The protocols and external ports, before NAT.
    pub(super) terms: Vec<Term>,
    pub(super) target: Result<Target, Doubt>,
    /// Set if the VIP applies to only some interfaces of a zone. The imported VIP applies to the entire zone.
    pub(super) wider: Option<Doubt>,
}

/// All VIPs, in the order in which FortiOS evaluates them.
#[derive(Debug)]
pub(super) struct Vips<'t> {
    vdom: Vdom<'t>,
    pub(super) all: Vec<Vip<'t>>,
    by_name: BTreeMap<&'t str, usize>,
}

impl Range {
    /// Parses `192.0.2.1` or `192.0.2.1-192.0.2.9`.
    pub(super) fn parse(text: &str) -> Option<Range> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(Range(first.parse().ok()?, last.parse().ok()?)).filter(|range| range.0 <= range.1)
    }

    /// Returns the number of addresses minus one.
    pub(super) fn span(self) -> u32 {
        self.1.to_bits() - self.0.to_bits()
    }

    pub(super) fn overlaps(self, other: Range) -> bool {
        self.0 <= other.1 && other.0 <= self.1
    }

    pub(super) fn addresses(self) -> impl Iterator<Item = Ipv4Addr> {
        (self.0.to_bits()..=self.1.to_bits()).map(Ipv4Addr::from)
    }

    pub(super) fn nets(self) -> Vec<IpNet> {
        Ipv4Subnets::new(self.0, self.1, 0).map(IpNet::from).collect()
    }
}

impl<'t> Vips<'t> {
    /// Reads the VDOM's VIPs. The result is empty with central NAT, where policies refer to real addresses
    /// instead of VIPs.
    pub(super) fn read(vdom: Vdom<'t>, zones: &Zones<'t>, services: &mut Services<'t>) -> Self {
        let is_central = vdom.setting("central-nat") == Some("enable");
        let entries = vdom.entries("firewall vip").filter(|_| !is_central);
        let all: Vec<Vip<'t>> = entries.map(|entry| Vip::read(entry, zones, services)).collect();
        let by_name = all.iter().enumerate().map(|(at, vip)| (vip.entry.name.as_str(), at)).collect();
        Vips { vdom, all, by_name }
    }

    /// Resolves a VIP or VIP group name to indices into `all`, plus a problem for each undefined member.
    /// Returns `None` if the name is neither a VIP nor a VIP group.
    pub(super) fn find(&self, name: &str) -> Option<(Vec<usize>, Vec<Doubt>)> {
        if let Some(at) = self.by_name.get(name) {
            return Some((vec![*at], Vec::new()));
        }
        let group = self.vdom.entry("firewall vipgrp", name)?;
        let (mut found, mut doubts) = (Vec::new(), Vec::new());
        for member in group.list("member") {
            match self.by_name.get(member.as_str()) {
                Some(at) => found.push(*at),
                None => doubts.push(Doubt::new(
                    group.line_of("member"),
                    format!("VIP {member} is not defined in the file"),
                )),
            }
        }
        Some((found, doubts))
    }

    /// Returns the unsupported settings of a VIP group.
    pub(super) fn conditions(&self, name: &str) -> Vec<Doubt> {
        let group = self.vdom.entry("firewall vipgrp", name);
        group.map_or(Vec::new(), |group| keys::VIP_GROUP.unread(group, "a VIP group").conditions)
    }
}

impl<'t> Vip<'t> {
    fn read(entry: &'t Entry, zones: &Zones<'t>, services: &mut Services<'t>) -> Self {
        let mut vip = Vip {
            entry,
            from: vec![ANY.to_owned()],
            clients: Vec::new(),
            outside: Outside::Unknown,
            terms: vec![Term::ALL],
            target: Err(Doubt::new(entry.line, "")),
            wider: None,
        };
        // Parse every part even if another part fails. The flows of a VIP that cannot be imported are denied,
        // so its match criteria should be as narrow as possible.
        vip.read_zones(zones);
        let (clients, servers, shift) =
            (vip.read_clients(), vip.read_addresses(zones), vip.read_ports(services));
        let unread = keys::VIP.unread(entry, "a VIP").conditions;
        // Prefer to report an unsupported VIP `type`, which is more informative than the settings that belong
        // to that type.
        let unread = unread.iter().find(|doubt| doubt.line == entry.line_of("type")).or(unread.first());
        vip.target = match unread {
            Some(doubt) => Err(doubt.clone()),
            None => clients.and(servers).and_then(|servers| Ok(Target { servers, shift: shift? })),
        };
        vip
    }

    /// Returns the VIP's protocols and ports after NAT.
    pub(super) fn real_terms(&self) -> Vec<Term> {
        let shift = self.target.as_ref().map_or(0, |target| target.shift);
        self.terms.iter().map(|term| term.shifted(shift)).collect()
    }

    /// Returns true if a flow may match both VIPs.
    pub(super) fn competes_with(&self, other: &Vip<'_>) -> bool {
        let share_address = match (self.outside, other.outside) {
            (Outside::Addresses(own), Outside::Addresses(other)) => own.overlaps(other),
            (own, other) => own == Outside::Interface && other == Outside::Interface,
        };
        share_address && self.shares_zone(other) && !terms::common(&self.terms, &other.terms).is_empty()
    }

    /// Returns true if flows of the two VIPs may be identical after NAT. Firewall rules see only the
    /// translated flows, so they cannot distinguish such VIPs.
    pub(super) fn is_twin_of(&self, other: &Vip<'_>) -> bool {
        let (Ok(own), Ok(its)) = (&self.target, &other.target) else { return false };
        own.servers.overlaps(its.servers)
            && self.shares_zone(other)
            && !terms::common(&self.real_terms(), &other.real_terms()).is_empty()
    }

    fn shares_zone(&self, other: &Vip<'_>) -> bool {
        !zones::common(&self.from, &other.from).is_empty()
    }

    fn doubt(&self, key: &str) -> Doubt {
        let reason = format!("`set {key}` in VIP {} is missing, invalid or not supported", self.entry.name);
        Doubt::new(self.entry.line_of(key), reason)
    }

    fn read_zones(&mut self, zones: &Zones<'t>) {
        for key in ["extintf", "srcintf-filter"] {
            let names = self.entry.list(key);
            if names.is_empty() || names.iter().any(|name| name == ANY) {
                continue;
            }
            let mut from = Vec::new();
            for (name, (zone, is_all)) in names.iter().filter_map(|name| Some((name, zones.find(name)?))) {
                if !is_all {
                    let reason = format!(
                        "the imported VIP applies to all interfaces of zone {}, not only to interface \
                         {name}, because Tidegate NAT rules can match only whole zones",
                        zone.name
                    );
                    self.wider = Some(Doubt::new(self.entry.line_of(key), reason));
                }
                if !from.contains(&zone.name) {
                    from.push(zone.name.clone());
                }
            }
            self.from = zones::common(&self.from, &from);
        }
    }

    fn read_clients(&mut self) -> Result<(), Doubt> {
        let nets = |text: &String| {
            let nets = Range::parse(text).map(Range::nets).or_else(|| Some(vec![prefixes::parse(text)?]));
            nets.filter(|nets| nets.iter().all(|net| matches!(net, IpNet::V4(_))))
        };
        let all: Option<Vec<_>> = self.entry.list("src-filter").iter().map(nets).collect();
        self.clients = all.ok_or_else(|| self.doubt("src-filter"))?.concat();
        Ok(())
    }

    /// Sets `outside` to the external addresses, and returns the mapped addresses.
    fn read_addresses(&mut self, zones: &Zones<'t>) -> Result<Range, Doubt> {
        let servers = match self.entry.list("mappedip") {
            [one] => Range::parse(one).filter(|servers| !servers.0.is_unspecified()),
            _ => None,
        };
        if self.entry.word("extaddr").is_some() {
            return Err(self.doubt("extaddr"));
        }
        let said =
            Range::parse(self.entry.word("extip").unwrap_or("0.0.0.0")).ok_or_else(|| self.doubt("extip"))?;
        let span = servers.map_or(0, Range::span);
        let outside = match said.0.is_unspecified() {
            true => {
                self.entry.word("extintf").and_then(|name| zones.address_of(name)).map(|own| Range(own, own))
            }
            // FortiOS derives the last external address from the size of the mapped range.
            false if said.span() == 0 => Some(Range(said.0, said.0.to_bits().saturating_add(span).into())),
            false => Some(said),
        };
        self.outside = outside.map_or(Outside::Interface, Outside::Addresses);
        servers.filter(|_| outside.map_or(0, Range::span) == span).ok_or_else(|| self.doubt("mappedip"))
    }

    /// Sets `terms` to the external protocols and ports, and returns the offset from external to mapped
    /// ports.
    fn read_ports(&mut self, services: &mut Services<'t>) -> Result<u16, Doubt> {
        let entry = self.entry;
        if entry.word("service").is_some() {
            let list = services.of(entry);
            self.terms =
                list.read(Reading::Possibly).iter().flat_map(|service| service.terms.clone()).collect();
            let fits = list.doubts.is_empty() && self.terms.iter().all(|term| term.fits_a_table());
            return if fits && !entry.is_on("portforward") { Ok(0) } else { Err(self.doubt("service")) };
        }
        let is_balancer = entry.word("type") == Some("server-load-balance");
        let protocol = match entry.word(if is_balancer { "server-type" } else { "protocol" }) {
            _ if !is_balancer && !entry.is_on("portforward") => return Ok(0),
            Some("udp") => proto::UDP,
            Some("sctp") => proto::SCTP,
            Some("icmp") => {
                self.terms = vec![Term::whole(proto::ICMP)];
                return Ok(0);
            }
            None | Some("tcp") => proto::TCP,
            Some(kind) if is_balancer && kind != "ip" => proto::TCP,
            Some(_) => return Err(self.doubt("protocol")),
        };
        self.terms = vec![Term::whole(protocol)];
        let ports = |key: &str| match entry.list(key) {
            [one] => terms::ports(one),
            _ => None,
        };
        let outside = ports("extport").ok_or_else(|| self.doubt("extport"))?;
        self.terms = vec![Term::to(protocol, outside)];
        if protocol == proto::SCTP {
            return Err(self.doubt("protocol"));
        }
        let real = if entry.word("mappedport").is_some() { ports("mappedport") } else { Some(outside) };
        // If only the first mapped port is given, FortiOS derives the last from the size of the external
        // range.
        let fits = |(first, last): &(u16, u16)| {
            let end = first.checked_add(outside.1 - outside.0);
            (*first > 0 || outside.0 == 0) && end.is_some_and(|end| first == last || end == *last)
        };
        let (first, _) = real.filter(fits).ok_or_else(|| self.doubt("mappedport"))?;
        Ok(first.wrapping_sub(outside.0))
    }
}
