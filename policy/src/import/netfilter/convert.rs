//! From a ruleset to a policy: which packets of a flow pass which hooks.

use super::super::draft::{Draft, DraftMss, NameBook};
use super::super::report::{Effect, ImportReport};
use super::decisions::{Decision, Fate, both};
use super::flows::{Axis, Flows, LOCAL, PLAIN, TRANSLATED, TooLarge, Work};
use super::matching::{Packets, Path, Translations, View};
use super::nat::NatWriter;
use super::numbers::IpFamily;
use super::objects::Objects;
use super::rules::RuleWriter;
use super::ruleset::{Hook, Ruleset, Table};
use super::walk::Walker;
use super::zones::Zones;

/// So many drops of later packets are compared with the permits, to say which of them close something.
const DROPS_COMPARED_MAX: usize = 64;

/// `known`: the families whose rules the files hold.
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

    let view = View { translations: &nat.translations, ..view };
    let mut rules = closed_families(&mut walker, Hook::Forward, known, &through);
    rules.extend(nat.denied);
    let hooks = [Hook::Forward, Hook::Prerouting, Hook::Postrouting];
    rules.extend(filter(&mut walker, view, &hooks, &hooks)?);

    let view = View { all: &to_router, path: Path::ToRouter, ..view };
    let mut services = closed_families(&mut walker, Hook::Input, known, &to_router);
    services.extend(nat.denied_services);
    let at_input = walker.hook(View { hook: Hook::Input, ..view }, true)?;
    let filtered =
        filter(&mut walker, view, &[Hook::Input, Hook::Prerouting], &[Hook::Output, Hook::Postrouting])?;
    services.extend(both(&filtered, &at_input, work)?);

    objects.draft.mss = walker.mss.map(|all_tcp| DraftMss { all_tcp });
    let mut writer = RuleWriter { ruleset, zones, work, report };
    writer.rules(rules, (&through, &nat.translations.forwards), &mut objects)?;
    writer.zones(services, &to_router, &mut objects)?;
    Ok(objects.draft)
}

/// A session lets all packets of its flow pass. So a flow is permitted only if the source passes its first packet,
/// the later ones, and the answers, each at all their hooks.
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
        [(Packets::Later, forth, "later packets"), (Packets::Answers, back, "answers")]
    {
        let further = pass(walker, packets, hooks)?;
        let together = both(&list, &further, view.work)?;
        // What the first packet meets as well is no difference.
        let is_new =
            |drop: &&Decision| !list.iter().any(|first| first.fate.stops() && first.flows == drop.flows);
        let drops = further.iter().filter(|decision| decision.fate.stops()).take(DROPS_COMPARED_MAX);
        let is_stateless =
            further.last().is_some_and(|last| last.fate.stops()) && packets == Packets::Answers;
        for drop in drops.filter(|drop| is_stateless || is_new(drop)) {
            if list.iter().any(|first| first.fate == Fate::Pass && first.flows.overlaps(&drop.flows)) {
                let why = format!("flows whose {what} the source drops are denied from their first packet");
                walker.report.finding(
                    drop.place,
                    &why,
                    Effect::DeniesMore,
                    Some(walker.ruleset.name(drop.place)),
                );
            }
        }
        list = together;
    }
    Ok(list)
}

/// Denies a family of which the files tell nothing, and IPv6 where it is not filtered: such a router mostly has it
/// switched off, which a ruleset does not show.
fn closed_families(walker: &mut Walker<'_>, hook: Hook, known: &[IpFamily], all: &Flows) -> Vec<Decision> {
    let chains = walker.ruleset.base_chains(hook, false);
    let of = |family| chains.iter().filter(move |(table, ..)| table.family.is_none_or(|of| of == family));
    let is_closed = |family| of(family).any(|(.., base)| base.drops);
    // A few drops for both families, beside a firewall for IPv4, are no firewall for IPv6.
    let is_filtered = |family| {
        let counts = |table: &Table| table.family.is_some() || !is_closed(IpFamily::V4);
        is_closed(family) || of(family).any(|(table, chain, _)| !chain.rules.is_empty() && counts(table))
    };
    let way = if hook == Hook::Input { "to the node" } else { "through the node" };
    let mut closed = Vec::new();
    for (family, name, program) in [(IpFamily::V4, "IPv4", "iptables"), (IpFamily::V6, "IPv6", "ip6tables")] {
        let why = if !known.contains(&family) {
            format!("no file has the rules of {name}: add what {program}-save prints")
        } else if family == IpFamily::V6
            && !is_filtered(family)
            && (hook == Hook::Forward || is_filtered(IpFamily::V4))
        {
            "the source has no firewall for IPv6, and lets it pass: write rules for it, if it is used"
                .to_owned()
        } else {
            if !is_filtered(family) && hook == Hook::Forward {
                let said = format!(
                    "The source has no rules for forwarded {name}, so the policy lets it pass as well"
                );
                walker.report.remarks.push(said);
            }
            continue;
        };
        walker.report.finding(0, &why, Effect::LeftOut, Some(&format!("{name} {way}")));
        closed.extend(
            all.with(Axis::Source, &family.addresses()).map(|flows| Decision::implied(flows, Fate::Deny)),
        );
    }
    closed
}
