//! Determines which chains are reachable, validates their jumps, and reports the chains that are not
//! imported.

use super::super::ImportRefusal;
use super::super::report::{Effect, ImportReport};
use super::ruleset::{Chain, Hook, Ruleset, Table, Target};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth of chain jumps. nftables allows 16, but `iptables-legacy` has no limit.
const DEPTH_MAX: usize = 64;

/// Checks that the jumps from every base chain can be followed, and adds the chains that are not imported to
/// `report`.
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
                    let why = "this output chain is not imported: Tidegate does not filter or translate \
                        traffic that the node itself sends";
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
                report.not_taken.extend(places.into_iter().map(|place| {
                    (place, "this rule's chain is not reachable from any imported base chain".into())
                }));
                dead.push(name.as_str());
            }
        }
    }
    if !dead.is_empty() {
        report.remarks.push(format!("Skipped unreachable chains: {}", dead.join(", ")));
    }
    let chains = || ruleset.tables.iter().flat_map(|table| table.chains.keys());
    for (start, program) in
        [("DOCKER", "Docker"), ("KUBE-", "Kubernetes"), ("LIBVIRT", "libvirt"), ("f2b", "fail2ban")]
    {
        if chains().any(|name| name.starts_with(start)) {
            let said = format!(
                "The {program} chains were imported as a one-time copy; if {program} changes them later, \
                 the policy is not updated"
            );
            report.remarks.push(said);
        }
    }
    Ok(())
}

/// Follows the jumps from a chain and returns their maximum nesting depth, counting the chain itself. `above`
/// is the number of calling chains, and `depths` caches the result for each chain already visited.
fn follow<'t>(
    ruleset: &Ruleset,
    table: &'t Table,
    (name, chain): (&'t str, &'t Chain),
    above: usize,
    depths: &mut BTreeMap<&'t str, usize>,
) -> Result<usize, ImportRefusal> {
    let mut depth = depths.get(name).copied().unwrap_or(0);
    if above + depth > DEPTH_MAX {
        let said = format!("chain jumps form a loop or are nested more than {DEPTH_MAX} deep");
        return Err(ruleset
            .refusal(chain.place, &said)
            .help("export the ruleset that is loaded in the kernel, and import that output unedited"));
    }
    if depth > 0 {
        return Ok(depth);
    }
    for rule in &chain.rules {
        match &rule.target {
            Target::Hidden(_) => {
                let help = "save the output of `iptables-save -c` and `ip6tables-save -c`, and list those \
                     files after this one on the command line. If either command reports the table as \
                     incompatible, first move the rules that were created with nft into a table with a \
                     different name";
                return Err(ruleset
                    .refusal(
                        rule.place,
                        "this rule was created by iptables, and the `nft -j` output does not show all of it",
                    )
                    .help(help));
            }
            Target::Jump(to) | Target::Goto(to) => {
                let Some(next) = table.chains.get(to).filter(|next| next.base.is_none()) else {
                    let said = format!("jump target {to} does not exist or is a base chain");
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
