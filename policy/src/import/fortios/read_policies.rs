//! Resolves policies and access lists, and reports how the imported rules differ from them.

use super::super::draft::NameBook;
use super::super::report::Effect;
use super::super::{ImportRefusal, Options};
use super::addresses::{Address, Addresses, Family, Prefixes};
use super::output::Output;
use super::policy::{Leaves, MatchVip, Policy};
use super::pools::Pool;
use super::services::{ServiceList, Services};
use super::session_ttl::time;
use super::tables::{Entry, Vdom};
use super::terms::Service;
use super::vips::Vips;
use super::zones::{ANY, Zones};
use super::{Doubt, Reading, keys};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// The first FortiOS release in which deny policies match VIPs by default. Some of Fortinet's documents name
/// this release, and others the next.
const MATCH_VIP_SINCE: [u32; 3] = [7, 2, 3];

/// The policy tables in evaluation order, as (path, address family of `srcaddr`, true for an access list).
const TABLES: [(&str, Family, bool); 4] = [
    ("firewall acl", Family::V4, true),
    ("firewall acl6", Family::V6, true),
    ("firewall policy", Family::V4, false),
    ("firewall policy6", Family::V6, false),
];

/// The import problems found in one policy.
#[derive(Debug, Default)]
struct Found {
    /// Unsupported conditions that restrict when the policy matches.
    conditions: Vec<Doubt>,
    /// Members of the policy's lists that cannot be resolved exactly.
    doubts: Vec<Doubt>,
    /// Ignored settings that do not affect which traffic the policy matches.
    missing: Vec<Doubt>,
}

/// Reads policies and resolves the objects that they refer to.
pub(super) struct PolicyReader<'t, 'o> {
    vdom: Vdom<'t>,
    zones: &'o Zones<'t>,
    vips: &'o Vips<'t>,
    services: &'o mut Services<'t>,
    addresses: Addresses<'t>,
    release: Option<[u32; 3]>,
    without_inspection: bool,
    names: NameBook,
    /// The number of policies that use inspection, in total and for each type of inspection.
    inspected: (usize, BTreeMap<&'static str, usize>),
}

impl<'t, 'o> PolicyReader<'t, 'o> {
    pub(super) fn new(
        vdom: Vdom<'t>,
        (zones, vips): (&'o Zones<'t>, &'o Vips<'t>),
        services: &'o mut Services<'t>,
        release: Option<[u32; 3]>,
        options: &Options,
    ) -> Self {
        PolicyReader {
            vdom,
            zones,
            vips,
            services,
            addresses: Addresses::new(vdom),
            release,
            without_inspection: options.without_inspection,
            names: NameBook::default(),
            inspected: Default::default(),
        }
    }

    /// Returns all policies in evaluation order. Policies that match nothing after the import are included,
    /// because a VIP counts as used if any enabled policy refers to it.
    pub(super) fn read(mut self, out: &mut Output<'_>) -> Result<Vec<Policy<'t>>, ImportRefusal> {
        let mut all = Vec::new();
        for (table, family, is_acl) in TABLES {
            for entry in self.vdom.entries(table) {
                all.push(self.policy(entry, (family, is_acl), out)?);
            }
        }
        let (count, kinds) = self.inspected;
        if count > 0 {
            let kinds =
                kinds.iter().map(|(kind, count)| format!("{kind} ({count})")).collect::<Vec<_>>().join(", ");
            let policies = if count == 1 { "1 policy".to_owned() } else { format!("{count} policies") };
            let said = match self.without_inspection {
                true => format!(
                    "The traffic of {policies} is now permitted without inspection. These security \
                     profiles were not imported: {kinds}"
                ),
                false => format!(
                    "Security profiles are not supported, so the traffic of {policies} is now denied. To \
                     permit this traffic uninspected, import again with `--without-inspection`. Profiles \
                     in use: {kinds}"
                ),
            };
            out.report.remarks.insert(0, said);
        }
        Ok(all)
    }

    fn policy(
        &mut self,
        entry: &'t Entry,
        (family, is_acl): (Family, bool),
        out: &mut Output<'_>,
    ) -> Result<Policy<'t>, ImportRefusal> {
        let is_enabled = choice(entry, "status", &["enable", "disable"])? == "enable";
        let action = choice(entry, "action", &["deny", "accept", "ipsec", "ssl-vpn"])?;
        for key in
            entry.settings.keys().filter(|key| key.ends_with("-negate") || key.starts_with("match-vip"))
        {
            choice(entry, key, &["disable", "enable"])?;
        }
        let kinds = if action == "accept" { inspection(entry) } else { BTreeMap::new() };
        let inspection = kinds
            .values()
            .min()
            .map(|line| Doubt::new(*line, "inspection with security profiles is not supported"));
        // Replace an unsupported permit with a deny, so that no later rule permits the traffic without its
        // inspection or VPN.
        let instead = match action {
            "accept" | "deny" => inspection.clone().filter(|_| !self.without_inspection),
            _ => Some(Doubt::new(
                entry.line_of("action"),
                format!("VPN policies (`set action {action}`) are not supported"),
            )),
        };
        let permits = action == "accept" && instead.is_none();
        let reading = if permits { Reading::Surely } else { Reading::Possibly };
        let (kind, unread) = match is_acl {
            true => ("acl", keys::ACL.unread(entry, "an access list")),
            false => ("policy", keys::POLICY.unread(entry, "a policy")),
        };
        let mut found = Found { conditions: unread.conditions, missing: unread.missing, doubts: Vec::new() };
        let wanted = entry.word("name").map_or_else(|| format!("{kind}-{}", entry.name), str::to_owned);
        let mut vips = BTreeSet::new();
        let mut policy = Policy {
            entry,
            name: self.names.name(&wanted, |_| true),
            action: match (permits, entry.is_on("send-deny-packet")) {
                (true, _) => "permit",
                (_, true) => "reject",
                _ => "deny",
            },
            is_enabled,
            is_widened: false,
            from: self.zones(entry, if is_acl { "interface" } else { "srcintf" }, reading, &mut found),
            to: if is_acl { vec![ANY.to_owned()] } else { self.zones(entry, "dstintf", reading, &mut found) },
            source: self.side((entry, "srcaddr", family), reading, None, &mut found)?,
            destination: self.side((entry, "dstaddr", family), reading, Some(&mut vips), &mut found)?,
            vips,
            match_vip: if action == "deny" { self.match_vip(entry) } else { MatchVip::No },
            is_acl,
            services: self.services(entry, reading, &mut found),
            session_ttl: None,
            leaves: Leaves::Keep,
        };
        if is_acl || !permits && !policy.vips.is_empty() && entry.is_on("dstaddr-negate") {
            policy.match_vip = MatchVip::Yes;
        }
        found.conditions.extend(self.schedule(entry));
        if permits {
            self.settings_of_permit(&mut policy, family, &mut found);
        }
        policy.is_widened =
            !permits && (instead.is_some() || !found.conditions.is_empty() || !found.doubts.is_empty());
        if permits && !found.conditions.is_empty() {
            policy.source.clear();
        }
        if is_enabled && inspection.is_some() && policy.matches_flows() {
            self.inspected.0 += 1;
            kinds.keys().for_each(|kind| *self.inspected.1.entry(kind).or_default() += 1);
            found.missing.extend(inspection);
        }
        found.tell(&policy, instead, out);
        Ok(policy)
    }

    fn zones(&self, entry: &Entry, key: &str, reading: Reading, found: &mut Found) -> Vec<String> {
        let names = entry.list(key);
        if names.is_empty() {
            found.conditions.push(Doubt::new(entry.line, format!("the policy has no `set {key}`")));
        }
        let is_any = names.is_empty() || names.iter().any(|name| name == ANY);
        let is_limited = key == "srcintf" && reading == Reading::Surely;
        if is_any && !(is_limited && self.zones.all().any(|zone| !zone.conditions.is_empty())) {
            return vec![ANY.to_owned()];
        }
        let meant: Vec<_> = match is_any {
            true => self.zones.all().map(|zone| (zone, true)).collect(),
            false => names.iter().filter_map(|name| self.zones.find(name)).collect(),
        };
        let mut zones = BTreeSet::new();
        for (zone, is_all) in meant {
            let before = found.doubts.len();
            if !is_all {
                let reason = format!(
                    "the policy applies to only some interfaces of zone {}, but Tidegate \
                     rules match whole zones",
                    zone.name
                );
                found.doubts.push(Doubt::new(entry.line_of(key), reason));
            }
            found.doubts.extend(zone.conditions.iter().filter(|_| is_limited).cloned());
            if found.doubts.len() == before || reading == Reading::Possibly {
                zones.insert(zone.name.clone());
            }
        }
        zones.into_iter().collect()
    }

    /// Resolves the source or destination addresses of a policy, for both address families. For the
    /// destination, `vips` is `Some` and receives the indices of the VIPs in the list.
    fn side(
        &mut self,
        (entry, key, family): (&'t Entry, &str, Family),
        reading: Reading,
        mut vips: Option<&mut BTreeSet<usize>>,
        found: &mut Found,
    ) -> Result<Vec<Rc<Prefixes>>, ImportRefusal> {
        let suffix = if vips.is_some() { "" } else { "-src" };
        let mut all: Vec<Rc<Address>> = Vec::new();
        let mut is_said = false;
        for (six, family) in [("", family), ("6", Family::V6)] {
            let (list, negate) = (format!("{key}{six}"), format!("{key}{six}-negate"));
            let (names, line) = (entry.list(&list), entry.line_of(&list));
            let unknown = |doubt: Option<Doubt>| Rc::new(Address::unknown(vec![family.all()], doubt));
            // A FortiOS Internet Service (`set internet-service`) replaces the address list, and has already
            // been recorded as an unsupported condition.
            if entry.is_on(&format!("internet-service{six}{suffix}")) {
                is_said = true;
                all.push(unknown(None));
                continue;
            }
            is_said |= !names.is_empty();
            let mut members = Vec::new();
            for name in names {
                match (vips.as_mut().filter(|_| family == Family::V4), self.vips.find(name)) {
                    (Some(vips), Some((named, doubts))) => {
                        vips.extend(named);
                        found.doubts.extend(doubts);
                        found.conditions.extend(self.vips.conditions(name));
                    }
                    _ => members.push(self.addresses.find(family, name, line)?),
                }
            }
            // In some releases, one `-negate` setting applies to both address families.
            let is_unclear =
                !six.is_empty() && entry.word(&negate).is_none() && entry.is_on(&format!("{key}-negate"));
            if names.is_empty() || !entry.is_on(&negate) && !is_unclear {
                all.append(&mut members);
            } else if is_unclear {
                let reason = format!(
                    "the import cannot tell whether `set {key}-negate` also negates this policy's IPv6 \
                     addresses, because FortiOS releases differ on this"
                );
                all.push(unknown(Some(Doubt::new(line, reason))));
            } else if members.len() < names.len() {
                found.conditions.push(Doubt::new(line, "negated VIPs are not supported"));
                all.push(unknown(None));
            } else {
                all.push(self.addresses.negated(family, (names, &members), line)?);
            }
        }
        if !is_said {
            found.conditions.push(Doubt::new(entry.line, format!("the policy has no `set {key}`")));
            all.push(Rc::new(Address::unknown(vec![family.all(), Family::V6.all()], None)));
        }
        found.doubts.extend(all.iter().flat_map(|address| address.doubts.iter().cloned()));
        Ok(all
            .iter()
            .map(|address| address.read(reading).clone())
            .filter(|set| !set.nets.is_empty())
            .collect())
    }

    fn services(&mut self, entry: &'t Entry, reading: Reading, found: &mut Found) -> Vec<Rc<Service>> {
        let by_database = entry.is_on("internet-service") || entry.is_on("internet-service6");
        let list = match entry.word("service") {
            Some(_) if by_database => ServiceList::unknown(Doubt::new(entry.line, "")),
            _ => self.services.matched_by(entry),
        };
        found.doubts.extend(list.doubts.iter().filter(|_| !by_database).cloned());
        list.read(reading).to_vec()
    }

    /// Returns an unsupported condition unless the policy's schedule is always active.
    fn schedule(&self, entry: &Entry) -> Option<Doubt> {
        let name = entry.word("schedule").unwrap_or("always");
        let is_always =
            self.vdom.entry("firewall schedule recurring", name).map_or(name == "always", |schedule| {
                let [start, end] = ["start", "end"].map(|key| schedule.word(key).unwrap_or("00:00"));
                let days: BTreeSet<&String> = schedule.list("day").iter().collect();
                start == end && (days.len() == 7 || days.is_empty() && name == "always")
            });
        (!is_always).then(|| {
            Doubt::new(
                entry.line_of("schedule"),
                format!("schedule {name} cannot be imported: Tidegate has no time-based rules"),
            )
        })
    }

    fn match_vip(&self, entry: &Entry) -> MatchVip {
        match (entry.word("match-vip"), self.release) {
            _ if entry.is_on("match-vip") || entry.is_on("match-vip-only") => MatchVip::Yes,
            (None, Some(release)) if release >= MATCH_VIP_SINCE => MatchVip::Yes,
            (None, None) => MatchVip::Perhaps,
            _ => MatchVip::No,
        }
    }

    /// Reads the session timeout and source NAT settings of a permit policy, and checks the conditions that
    /// apply only to permits.
    fn settings_of_permit(&self, policy: &mut Policy<'t>, family: Family, found: &mut Found) {
        let entry = policy.entry;
        let at = |key: &str, reason: &str| Doubt::new(entry.line_of(key), reason);
        if self.vdom.setting("ngfw-mode") == Some("policy-based") {
            found.conditions.push(at(
                "action",
                "with `ngfw-mode policy-based`, FortiOS also checks traffic against `config firewall \
                 security-policy`, and that table is not imported",
            ));
        }
        if entry.is_on("match-vip-only") {
            found
                .conditions
                .push(at("match-vip-only", "`set match-vip-only` in an accept policy is not supported"));
        } else if entry.is_on("match-vip") && !self.vips.all.is_empty() && !policy.destination.is_empty() {
            found.doubts.push(at(
                "match-vip",
                "`set match-vip` is not imported for accept policies. If this policy should permit traffic \
                 to a VIP, add the VIP to its `dstaddr` and import again",
            ));
        }
        match entry.word("session-ttl").filter(|ttl| *ttl != "0").map(|ttl| time(ttl, 1)).transpose() {
            Ok(ttl) => policy.session_ttl = ttl,
            Err(why) => found
                .missing
                .push(at("session-ttl", &format!("the policy's `session-ttl` is ignored: {why}"))),
        }
        if !entry.is_on("nat") || self.vdom.setting("central-nat") == Some("enable") {
            return;
        }
        if family == Family::V6 || entry.word("srcaddr6").is_some() {
            found.missing.push(at(
                "nat",
                "`set nat enable` is not supported for IPv6; IPv6 flows are forwarded untranslated",
            ));
        }
        if family == Family::V6 || entry.word("srcaddr").is_none() {
            return;
        }
        policy.leaves = Leaves::Interface;
        if entry.is_on("ippool") {
            match Pool::of(self.vdom, entry, &mut found.missing) {
                Ok(pool) => policy.leaves = Leaves::Pool(pool),
                Err(doubt) => found.conditions.push(doubt),
            }
        }
    }
}

impl Found {
    /// Reports how the imported rules differ from the FortiOS policy. `instead` is the reason why a permit
    /// was replaced with a deny, if it was.
    fn tell(self, policy: &Policy<'_>, instead: Option<Doubt>, out: &mut Output<'_>) {
        let (effect, doubts) = match (instead, policy.permits()) {
            (Some(instead), _) => {
                (Effect::DeniesInstead, [vec![instead], self.conditions, self.doubts].concat())
            }
            (_, false) => (Effect::DeniesMore, [self.conditions, self.doubts].concat()),
            _ if policy.matches_flows() => (Effect::PermitsLess, self.doubts),
            _ => (Effect::LeftOut, [self.conditions, self.doubts].concat()),
        };
        for doubt in &doubts {
            if policy.is_enabled { out.differs(doubt, effect, &policy.name) } else { out.pass_over(doubt) }
        }
        for doubt in &self.missing {
            let counts = policy.is_enabled && policy.permits() && policy.matches_flows();
            if counts { out.differs(doubt, Effect::Missing, &policy.name) } else { out.pass_over(doubt) }
        }
        if !policy.matches_flows() {
            out.pass_over(&Doubt::new(
                policy.entry.line,
                "this FortiOS policy is skipped: its interfaces, addresses or services are empty or cannot \
                 be imported",
            ));
        }
    }
}

/// Returns the value of an enumerated setting, which defaults to the first of `values`. An unknown value
/// fails the import, because a guess could invert a deny.
fn choice(entry: &Entry, key: &str, values: &[&'static str]) -> Result<&'static str, ImportRefusal> {
    let said = entry.list(key).join(" ");
    values.iter().copied().find(|value| said.is_empty() || *value == said).ok_or_else(|| {
        let help = format!("use one of: {}", values.join(", "));
        ImportRefusal::new(entry.line_of(key), format!("invalid value in `set {key} {said}`")).help(help)
    })
}

/// Returns the types of inspection that a permit policy uses, each with its source line.
fn inspection(entry: &Entry) -> BTreeMap<&'static str, u32> {
    let has = |key: &str| match key {
        // This setting works without `utm-status`.
        "scan-botnet-connections" => entry.word(key) == Some("block"),
        _ => entry.word(key).is_some() && entry.word("utm-status") != Some("disable"),
    };
    let profiles = keys::PROFILES.iter().filter(|(key, _)| has(key));
    let mut kinds: BTreeMap<_, _> = profiles.map(|(key, kind)| (*kind, entry.line_of(key))).collect();
    // FortiOS adds `certificate-inspection` to policies automatically. It has no effect unless inspection is
    // enabled.
    let looks_at_tls = match entry.word("ssl-ssh-profile") {
        None | Some("no-inspection") => false,
        Some("certificate-inspection") => entry.is_on("utm-status") || !kinds.is_empty(),
        Some(_) => true,
    };
    if looks_at_tls {
        kinds.insert("SSL/SSH inspection", entry.line_of("ssl-ssh-profile"));
    }
    kinds
}
