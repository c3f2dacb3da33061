//! Writes the `[[destination_nat]]` rules for the VIPs that policies refer to.
//!
//! A FortiOS policy matches a VIP, but a Tidegate rule matches only the mapped server. If two VIPs map to the
//! same server and port ("twins"), a rule that permits one would also permit the other. The NAT rules of such
//! VIPs therefore match only the flows that their own policies permit.

use super::super::draft::{DraftDestinationNat, NameBook};
use super::super::report::Effect;
use super::Doubt;
use super::addresses::{self, Prefixes};
use super::output::{Output, short};
use super::policy::Policy;
use super::terms::{self, Term};
use super::vips::{Outside, Target, Vip, Vips};
use super::zones::{self, ANY, Zones};
use ipnet::IpNet;
use std::collections::BTreeSet;
use tidegate_rules::NAT_TABLES_MAX;
use tidegate_rules::addr::proto;

/// The result of importing a VIP.
#[derive(Clone, Debug)]
pub(super) enum Forward {
    /// The VIP is disabled, or no enabled policy refers to it.
    Unused,
    /// The NAT rules match all flows of the VIP.
    Whole(Target),
    /// The NAT rules match only the flows that the VIP's policies permit.
    Narrowed(Target),
    /// The VIP could not be imported, and its flows are not translated.
    Lost(Doubt),
}

/// The match criteria of a destination NAT rule. For a translated VIP, one rule is written for each external
/// address.
#[derive(Debug)]
struct Match {
    from: String,
    /// Empty matches any source.
    source: Vec<String>,
    term: Term,
    /// True if the rule leaves the destination unchanged, which prevents later NAT rules from translating the
    /// flows.
    is_denied: bool,
}

impl Forward {
    pub(super) fn target(&self) -> Option<Target> {
        match self {
            Forward::Whole(target) | Forward::Narrowed(target) => Some(*target),
            _ => None,
        }
    }
}

/// Writes the destination NAT rules. Returns one result for each VIP, in the order of `vips.all`.
pub(super) fn write(
    policies: &[Policy<'_>],
    vips: &Vips<'_>,
    zones: &Zones<'_>,
    out: &mut Output<'_>,
) -> Vec<Forward> {
    let mut users: Vec<Vec<&Policy<'_>>> = vec![Vec::new(); vips.all.len()];
    for policy in policies.iter().filter(|policy| policy.is_enabled) {
        policy.vips.iter().for_each(|at| users[*at].push(policy));
    }
    let is_used = |at: usize| !users[at].is_empty() && vips.all[at].entry.word("status") != Some("disable");
    let fitting = (0..vips.all.len()).filter(|at| is_used(*at) && vips.all[*at].target.is_ok());
    let fitting: Vec<usize> = fitting.take(NAT_TABLES_MAX).collect();
    let mut writer = TableWriter { names: NameBook::default(), is_full: false };
    let mut forwards = Vec::new();
    for (at, vip) in vips.all.iter().enumerate() {
        let no_room = || {
            Doubt::new(
                vip.entry.line,
                format!("VIPs beyond the limit of {NAT_TABLES_MAX} destination NAT rules are not imported"),
            )
        };
        let mut forward = match vip.target.clone() {
            _ if !is_used(at) => Forward::Unused,
            Err(doubt) => Forward::Lost(doubt),
            Ok(_) if writer.is_full || !fitting.contains(&at) => Forward::Lost(no_room()),
            Ok(target) => {
                let differs = |other: &&usize| {
                    vip.is_twin_of(&vips.all[**other]) && !are_same(&users[at], &users[**other])
                };
                let twins: Vec<_> = fitting
                    .iter()
                    .filter(differs)
                    .map(|other| (&vips.all[*other], &users[*other][..]))
                    .collect();
                let (matches, forward) = match twins.is_empty() {
                    true => (all_of(vip), Forward::Whole(target)),
                    false => (
                        permitted((at, vip, target), &twins, policies, zones, out),
                        Forward::Narrowed(target),
                    ),
                };
                if writer.write(vip, &matches, Some(target), out) {
                    forward
                } else {
                    Forward::Lost(no_room())
                }
            }
        };
        // FortiOS uses the first matching VIP. Flows of this VIP that are not translated must not fall
        // through to a later VIP.
        let mut later = fitting.iter().filter(|later| **later > at).map(|later| &vips.all[*later]);
        let is_open = !matches!(forward, Forward::Whole(_)) && vip.entry.word("status") != Some("disable");
        if let Some(later) = later.find(|later| is_open && vip.competes_with(later)) {
            writer.write(vip, &all_of(vip), None, out);
            if forward.target().is_none() {
                let said = format!(
                    "VIP `{0}` loses some or all of its traffic. It overlaps VIP `{1}`, which has priority \
                     but was not imported. Tidegate does not forward traffic that matches both VIPs",
                    later.entry.name, vip.entry.name
                );
                let doubt = Doubt::new(vip.entry.line, said);
                out.lacks(&doubt);
                // Fortinet's documents disagree on whether a VIP that no policy refers to still captures
                // flows. Assume that it does, and treat it as a VIP that could not be imported.
                if matches!(forward, Forward::Unused) {
                    forward = Forward::Lost(doubt);
                }
            }
        }
        tell(vip, &forward, zones, out);
        forwards.push(forward);
    }
    forwards
}

fn tell(vip: &Vip<'_>, forward: &Forward, zones: &Zones<'_>, out: &mut Output<'_>) {
    match forward {
        Forward::Unused => {
            return out.pass_over(&Doubt::new(
                vip.entry.line,
                "the VIP is skipped because it is disabled or no enabled policy uses it",
            ));
        }
        Forward::Lost(_) => return,
        _ => {}
    }
    vip.wider.iter().for_each(|doubt| out.lacks(doubt));
    if let Outside::Addresses(range) = vip.outside {
        let own = zones.address_of(vip.entry.word("extintf").unwrap_or_default());
        let answers = vip.entry.word("arp-reply") != Some("disable");
        out.answered.extend(range.addresses().filter(|address| answers || Some(*address) == own));
    }
}

/// Returns true if both lists contain the same policies. VIPs that are used by the same policies need not be
/// distinguished.
fn are_same(one: &[&Policy<'_>], other: &[&Policy<'_>]) -> bool {
    one.iter().map(|policy| &policy.name).eq(other.iter().map(|policy| &policy.name))
}

/// Returns criteria that match all flows of the VIP, or a superset if a NAT rule cannot express them exactly.
fn all_of(vip: &Vip<'_>) -> Vec<Match> {
    let source: Vec<String> = Prefixes::new("", vip.clients.clone()).nets.iter().map(short).collect();
    let of_zone = |from: &String| {
        vip.terms
            .iter()
            .map(|term| Match {
                from: from.clone(),
                source: source.clone(),
                term: widened(*term),
                is_denied: false,
            })
            .collect::<Vec<_>>()
    };
    vip.from.iter().flat_map(of_zone).collect()
}

/// Returns criteria that reproduce the permit and deny decisions of the VIP's policies, in policy order.
/// `twins` lists the other VIPs that map to the same server and port, each with the policies that refer to
/// it.
fn permitted(
    (at, vip, target): (usize, &Vip<'_>, Target),
    twins: &[(&Vip<'_>, &[&Policy<'_>])],
    policies: &[Policy<'_>],
    zones: &Zones<'_>,
    out: &mut Output<'_>,
) -> Vec<Match> {
    let shared: Vec<Term> = twins.iter().flat_map(|(twin, _)| twin.real_terms()).collect();
    let twin = twins.first().map_or("", |(twin, _)| twin.entry.name.as_str());
    let said = format!(
        "VIPs `{}` and `{twin}` map to the same server and port, and Tidegate rules cannot tell them apart. \
         Some traffic that FortiOS permitted to the first VIP may now be denied",
        vip.entry.name
    );
    let doubt = Doubt::new(vip.entry.line, said);
    let permits = twins.iter().flat_map(|(_, users)| *users).filter(|policy| policy.permits());
    let leads_to: BTreeSet<&String> = permits.flat_map(|policy| &policy.to).collect();
    let behind = zones.behind(target.servers.0, target.servers.1);
    let is_its = |policy: &&Policy<'_>| policy.vips.contains(&at) || policy.reaches(vip, target).is_some();
    let mut matches = Vec::new();
    for policy in policies.iter().filter(|policy| policy.is_enabled && policy.matches_flows()).filter(is_its)
    {
        let is_denied = !policy.permits();
        // NAT rules cannot match on the destination zone, so skip policies whose destination zone is not the
        // server's.
        let is_for = |zone: &str| policy.to.iter().any(|to| to == zone || to == ANY);
        if behind.is_some_and(|zone| !is_for(zone)) {
            continue;
        }
        let is_elsewhere = behind.is_none() && !leads_to.iter().all(|zone| is_for(zone));
        if is_elsewhere && !is_denied {
            out.differs(&doubt, Effect::PermitsLess, &policy.name);
            continue;
        }
        // The firewall rule for this deny policy also denies flows of the other VIPs that map to the same
        // server and port.
        if is_denied && (policy.vips.contains(&at) || behind.is_none() && !is_for(ANY)) {
            out.differs(&doubt, Effect::DeniesMore, &policy.name);
        }
        let Some(source) = clients(vip, policy, out) else { continue };
        let mut terms = BTreeSet::new();
        for term in policy.services.iter().flat_map(|service| policy.real_terms(service, vip)) {
            if !term.fits_a_table() && is_denied {
                out.differs(&doubt, Effect::DeniesMore, &policy.name);
            } else if !term.fits_a_table() && !terms::common(&[widened(term)], &shared).is_empty() {
                out.differs(&doubt, Effect::PermitsLess, &policy.name);
                continue;
            }
            terms.insert(widened(term.shifted(target.shift.wrapping_neg())));
        }
        for from in zones::common(&policy.from, &vip.from) {
            let of =
                |term: &Term| Match { from: from.clone(), source: source.clone(), term: *term, is_denied };
            matches.extend(terms.iter().map(of));
        }
    }
    while matches.pop_if(|last| last.is_denied).is_some() {}
    matches
}

/// Returns the intersection of the policy's sources and the VIP's source filter, or `None` if it is empty.
fn clients(vip: &Vip<'_>, policy: &Policy<'_>, out: &mut Output<'_>) -> Option<Vec<String>> {
    if vip.clients.is_empty() {
        return Some(out.addresses(&policy.source));
    }
    let filter = [Prefixes::new("", vip.clients.clone())];
    // If two prefixes overlap, one contains the other.
    let own = addresses::v4(&policy.source).filter(|net| addresses::hold(&filter, net));
    let both: Vec<IpNet> =
        own.chain(vip.clients.iter().filter(|net| addresses::hold(&policy.source, net))).copied().collect();
    (!both.is_empty()).then(|| out.addresses(&[Prefixes::new("", both)]))
}

/// Returns the smallest superset of `term` that a NAT rule can match.
fn widened(term: Term) -> Term {
    match term.protocol {
        proto::TCP | proto::UDP => Term::to(term.protocol, term.destination),
        protocol => Term::whole(protocol),
    }
}

struct TableWriter {
    names: NameBook,
    /// True once a VIP has exceeded the NAT rule limit. Later VIPs then get no rules, because their rules
    /// might capture the flows of that VIP.
    is_full: bool,
}

impl TableWriter {
    /// Writes all NAT rules of a VIP. Writes nothing and returns false if this or an earlier VIP exceeds the
    /// NAT rule limit. If `target` is `None`, the rules leave the destination unchanged.
    fn write(
        &mut self,
        vip: &Vip<'_>,
        matches: &[Match],
        target: Option<Target>,
        out: &mut Output<'_>,
    ) -> bool {
        let each = target.map_or(1, |target| target.servers.span() as usize + 1);
        self.is_full |=
            out.draft.destination_nat.len() + each.saturating_mul(matches.len().max(1)) > NAT_TABLES_MAX;
        if self.is_full {
            return false;
        }
        let ends: Vec<(Vec<String>, String)> = match (vip.outside, target) {
            (Outside::Addresses(range), Some(target)) => {
                let pairs = range.addresses().zip(target.servers.addresses());
                pairs.map(|(outside, server)| (vec![outside.to_string()], server.to_string())).collect()
            }
            (Outside::Addresses(range), None) => {
                vec![(range.nets().iter().map(short).collect(), "keep".to_owned())]
            }
            (_, target) => {
                let server = target.map_or("keep".to_owned(), |target| target.servers.0.to_string());
                vec![(vec!["interface".to_owned()], server)]
            }
        };
        let shift = target.map_or(0, |target| target.shift);
        for (Match { from, source, term, is_denied }, (destination, address)) in
            matches.iter().flat_map(|one| ends.iter().map(move |ends| (one, ends)))
        {
            let protocol = match term.protocol {
                0 => None,
                proto::TCP => Some("tcp".to_owned()),
                proto::UDP => Some("udp".to_owned()),
                other => Some(other.to_string()),
            };
            out.draft.destination_nat.push(DraftDestinationNat {
                name: self.names.name(&vip.entry.name, |_| true),
                from: from.clone(),
                source: source.clone(),
                destination: destination.clone(),
                protocol: protocol.into_iter().collect(),
                destination_port: terms::ports_text(term.destination).into_iter().collect(),
                address: if *is_denied { "keep".to_owned() } else { address.clone() },
                port: (shift != 0 && !is_denied).then(|| term.shifted(shift).destination.0),
            });
        }
        true
    }
}
