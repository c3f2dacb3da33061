//! Which chains packets can come to, and what there is to say about the rest.

use super::super::ImportRefusal;
use super::super::report::{Effect, ImportReport};
use super::ruleset::{Chain, Hook, Ruleset, Table, Target};
use std::collections::{BTreeMap, BTreeSet};

/// Most chains that jump one to the next. The kernel takes 16; `iptables-legacy` has no bound.
const DEPTH_MAX: usize = 64;

/// Refuses what cannot be followed, and names the chains that are left out.
pub(super) fn survey(ruleset: &Ruleset, report: &mut ImportReport) -> Result<(), ImportRefusal> {
    let mut dead = Vec::new();
    for table in &ruleset.tables {
        let mut depths = BTreeMap::new();
        for (name, chain) in &table.chains {
            let Some(base) = &chain.base else { continue };
            let mut reached = BTreeMap::new();
            follow(ruleset, table, (name, chain), 0, &mut reached)?;
            if base.hook == Hook::Output {
                let rules = reached.keys().filter_map(|name| table.chains.get(*name)).flat_map(|c| &c.rules);
                let mut targets = rules.map(|rule| &rule.target);
                let decides =
                    |target: &Target| matches!(target, Target::Drop | Target::Reject | Target::Dnat(_));
                if base.drops || targets.any(decides) {
                    let why = "what the node itself sends is neither filtered nor translated here";
                    report.finding(chain.place, why, Effect::Missing, None);
                }
            }
            depths.extend(reached);
        }
        for (name, chain) in &table.chains {
            let places: BTreeSet<u32> = chain.rules.iter().map(|rule| rule.place).collect();
            if depths.contains_key(name.as_str()) {
                report.lines_taken += places.len() as u32;
            } else if !places.is_empty() {
                report
                    .not_taken
                    .extend(places.into_iter().map(|place| (place, "nothing jumps to its chain".into())));
                dead.push(name.as_str());
            }
        }
    }
    if !dead.is_empty() {
        report.remarks.push(format!("Chains that nothing jumps to are left out: {}", dead.join(", ")));
    }
    let chains = || ruleset.tables.iter().flat_map(|table| table.chains.keys());
    for (start, program) in
        [("DOCKER", "Docker"), ("KUBE-", "Kubernetes"), ("LIBVIRT", "libvirt"), ("f2b", "fail2ban")]
    {
        if chains().any(|name| name.starts_with(start)) {
            let said = format!(
                "The chains of {program} are taken as they are now: what it changes later does not count"
            );
            report.remarks.push(said);
        }
    }
    Ok(())
}

/// Returns how many chains deep jumps lead from this one. `depths` has that of each chain that was followed before.
fn follow<'t>(
    ruleset: &Ruleset,
    table: &'t Table,
    (name, chain): (&'t str, &'t Chain),
    above: usize,
    depths: &mut BTreeMap<&'t str, usize>,
) -> Result<usize, ImportRefusal> {
    let mut depth = depths.get(name).copied().unwrap_or(0);
    if above + depth > DEPTH_MAX {
        let said = format!("chains jump to each other in a circle, or more than {DEPTH_MAX} deep");
        return Err(ruleset.refusal(chain.place, &said).help("export the ruleset that is in force"));
    }
    if depth > 0 {
        return Ok(depth);
    }
    for rule in &chain.rules {
        match &rule.target {
            Target::Hidden(_) => {
                let help = "save what `iptables-save -c` and `ip6tables-save -c` print, and name these files after this one. \
                    If they call the table incompatible, first move the rules that nft wrote to a table of another name";
                return Err(ruleset
                    .refusal(rule.place, "iptables made this rule, and JSON hides what it says")
                    .help(help));
            }
            Target::Jump(to) | Target::Goto(to) => {
                let Some(next) = table.chains.get(to).filter(|next| next.base.is_none()) else {
                    let said = format!("there is no chain {to} that a rule can jump to");
                    return Err(ruleset.refusal(rule.place, &said).help("export the whole ruleset again"));
                };
                depth = depth.max(follow(ruleset, table, (to, next), above + 1, depths)?);
            }
            _ => {}
        }
    }
    depths.insert(name, depth + 1);
    Ok(depth + 1)
}
