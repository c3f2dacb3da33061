//! Converts a ruleset to a policy by evaluating the packets of each flow at the netfilter hooks that they
//! traverse.

use super::super::draft::{Draft, DraftMss, NameBook};
use super::super::report::{Effect, ImportReport};
use super::decisions::{Decision, Fate, are_alike, both, reaching};
use super::flows::{Axis, Flows, LOCAL, PLAIN, TRANSLATED, TooLarge, Work};
use super::matching::{Packets, Path, Translations, View};
use super::nat::NatWriter;
use super::numbers::IpFamily;
use super::objects::Objects;
use super::ranges::Ranges;
use super::rules::RuleWriter;
use super::ruleset::{Hook, Ruleset, Table};
use super::walk::Walker;
use super::zones::Zones;
use std::collections::BTreeSet;

/// Maximum number of drop decisions for a flow's later packets or replies that are compared with the permits
/// for its first packet. The comparison serves only to report which drops block a permitted flow.
const DROPS_COMPARED_MAX: usize = 64;

/// Converts the ruleset to a policy. `known` lists the address families for which the input contains a
/// ruleset.
pub(super) fn convert(
    ruleset: &Ruleset,
    zones: &Zones,
    known: &[IpFamily],
    report: &mut ImportReport,
) -> Result<Draft, TooLarge> {
    let work = &Work::default();
    let all = |kinds: &[u128]| Flows::all(zones.interface_count(), kinds);
    let (coming, through, to_router) = (all(&[PLAIN, LOCAL]), all(&[PLAIN, TRANSLATED]), all(&[PLAIN]));
    let mut objects = Objects::new(&ruleset.set_names, work);
    let mut walker = Walker { ruleset, report, mss: None };
    let mut nat = NatWriter {
        ruleset,
        zones,
        work,
        names: NameBook::default(),
        translations: Translations::default(),
        denied: Vec::new(),
        denied_services: Vec::new(),
        forwarded_services: Vec::new(),
        pools: Vec::new(),
    };
    let view = View {
        all: &coming,
        zones,
        translations: &Translations::default(),
        work,
        path: Path::Open,
        packets: Packets::First,
        hook: Hook::Prerouting,
        priority: 0,
    };
    let destinations = walker.hook(view, true)?;
    nat.destinations(&destinations, &mut objects, walker.report)?;
    let view = View { all: &through, path: Path::Through, hook: Hook::Postrouting, ..view };
    let sources = walker.hook(View { translations: &nat.translations, ..view }, true)?;
    nat.sources(&sources, &through, &mut objects, walker.report)?;
    nat.share_interfaces(&mut objects)?;

    let view = View { translations: &nat.translations, ..view };
    let mut rules = nat.denied;
    let hooks = [Hook::Forward, Hook::Prerouting, Hook::Postrouting];
    rules.extend(filter(&mut walker, view, &hooks, &hooks)?);

    let view = View { all: &to_router, path: Path::ToRouter, ..view };
    let mut services = nat.denied_services;
    let at_input = walker.hook(View { hook: Hook::Input, ..view }, true)?;
    let filtered =
        filter(&mut walker, view, &[Hook::Input, Hook::Prerouting], &[Hook::Output, Hook::Postrouting])?;
    services.extend(both(&filtered, &at_input, work)?);

    objects.draft.mss = walker.mss.map(|all_tcp| DraftMss { all_tcp });
    let [forwarded, served] =
        [Hook::Forward, Hook::Input].map(|hook| open_families(&mut walker, hook, known));
    let within = |list: Vec<Decision>, open: &Ranges| {
        list.iter()
            .filter_map(|decision| Some(decision.about(decision.flows.with(Axis::Source, open)?)))
            .collect()
    };
    let mut writer = RuleWriter { ruleset, zones, work, report };
    if let Some(open) = through.with(Axis::Source, &forwarded) {
        writer.rules(within(rules, &forwarded), (&open, &nat.translations.forwards), &mut objects)?;
    }
    writer.zones(within(services, &served), (&to_router, &nat.forwarded_services), &mut objects)?;
    Ok(objects.draft)
}

/// Returns the filter decisions for entire flows. A session permits all packets of its flow, so a flow is
/// permitted only if the ruleset accepts its first packet, later packets and replies at every hook. `forth`
/// lists the hooks of the original direction, and `back` those of the reply direction.
fn filter(
    walker: &mut Walker<'_>,
    view: View<'_>,
    forth: &[Hook],
    back: &[Hook],
) -> Result<Vec<Decision>, TooLarge> {
    let pass = |walker: &mut Walker<'_>, packets, hooks: &[Hook]| {
        hooks.iter().try_fold(vec![Decision::implied(view.all.clone(), Fate::Pass)], |list, hook| {
            both(&list, &walker.hook(View { packets, hook: *hook, ..view }, false)?, view.work)
        })
    };
    let mut list = pass(walker, Packets::First, forth)?;
    for (packets, hooks, what) in
        [(Packets::Later, forth, "later packets"), (Packets::Answers, back, "replies")]
    {
        let further = pass(walker, packets, hooks)?;
        for place in closing(&list, &further, view.work)? {
            let why = format!(
                "this rule lets some connections start, but drops their {what}. The imported policy denies \
                 these connections completely"
            );
            walker.report.finding(place, &why, Effect::DeniesMore, Some(walker.ruleset.name(place)));
        }
        list = both(&list, &further, view.work)?;
    }
    Ok(list)
}

/// Returns the source locations of the drops in `further`, the decisions for later packets or replies, that
/// may affect flows whose first packet `first` accepts. Checks at most [`DROPS_COMPARED_MAX`] drops.
fn closing(first: &[Decision], further: &[Decision], work: &Work) -> Result<Vec<u32>, TooLarge> {
    let mut places = Vec::new();
    if are_alike(first, further) {
        return Ok(places);
    }
    let denied: BTreeSet<_> =
        first.iter().take_while(|decision| decision.fate.stops()).map(|d| &d.flows).collect();
    let drops =
        further.iter().enumerate().filter(|(_, drop)| drop.fate.stops() && !denied.contains(&drop.flows));
    for (i, drop) in drops.take(DROPS_COMPARED_MAX) {
        let mut dropped = reaching(further, i.min(DROPS_COMPARED_MAX), drop.flows.clone(), work)?;
        for decision in first {
            work.spend(dropped.len())?;
            if decision.fate.stops() {
                dropped.retain(|flows| !decision.flows.covers(flows));
            } else if dropped.iter().any(|flows| flows.overlaps(&decision.flows)) {
                places.push(drop.place);
                break;
            }
        }
    }
    Ok(places)
}

/// Returns the addresses of the IP families that the policy may permit at `hook`, and reports the others. A
/// family is denied if the input has no ruleset for it. Unfiltered IPv6 is also denied, because such a router
/// usually has IPv6 disabled, which the ruleset does not show. The exception is an input hook that does not
/// filter IPv4 either.
fn open_families(walker: &mut Walker<'_>, hook: Hook, known: &[IpFamily]) -> Ranges {
    let chains = walker.ruleset.base_chains(hook, false);
    let of = |family| chains.iter().filter(move |(table, ..)| table.family.is_none_or(|of| of == family));
    let is_closed = |family| of(family).any(|(.., base)| base.drops);
    // A few dual-stack drop rules next to a default-deny IPv4 firewall do not count as an IPv6 firewall.
    let is_filtered = |family| {
        let counts = |table: &Table| table.family.is_some() || !is_closed(IpFamily::V4);
        is_closed(family) || of(family).any(|(table, chain, _)| !chain.rules.is_empty() && counts(table))
    };
    let way = if hook == Hook::Input { "to the node" } else { "through the node" };
    let mut open = Ranges::default();
    for (family, name, program) in [(IpFamily::V4, "IPv4", "iptables"), (IpFamily::V6, "IPv6", "ip6tables")] {
        let why = if !known.contains(&family) {
            format!(
                "the imported policy denies all {name} traffic, because the input has no {name} ruleset. If \
                 you use {name}, import again and include the output of `{program}-save`"
            )
        } else if family == IpFamily::V6
            && !is_filtered(family)
            && (hook == Hook::Forward || is_filtered(IpFamily::V4))
        {
            "the original firewall does not filter IPv6, but the imported policy denies IPv6 to be safe. \
             If you use IPv6, add rules that permit it"
                .to_owned()
        } else {
            if !is_filtered(family) && hook == Hook::Forward {
                let said = format!(
                    "The ruleset does not filter forwarded {name} traffic, so the imported policy permits \
                     all such traffic too"
                );
                walker.report.remarks.push(said);
            }
            open = open.or(&family.addresses());
            continue;
        };
        walker.report.finding(0, &why, Effect::LeftOut, Some(&format!("{name} access {way}")));
    }
    open
}
