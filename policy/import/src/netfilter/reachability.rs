//! Determines which chains are reachable, validates their jumps, and reports the chains and rule effects
//! that are not imported.

use super::super::ImportError;
use super::super::report::{ImportReport, TrafficEffect};
use super::ruleset::{BaseChainConfig, Chain, Hook, Rule, Ruleset, Table, Target};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting depth of chain jumps. nftables allows 16, but `iptables-legacy` has no limit.
const MAX_JUMP_DEPTH: usize = 64;

/// Checks that the jumps from every base chain can be followed, and adds the chains that are not imported to
/// `report`.
pub(super) fn check_jumps_and_reachability(
    ruleset: &Ruleset,
    report: &mut ImportReport,
) -> Result<(), ImportError> {
    let mut unreachable_chains = Vec::new();
    for table in &ruleset.tables {
        let mut depths = BTreeMap::new();
        for (name, chain) in &table.chains {
            let Some(base) = &chain.base_chain_config else { continue };
            let mut reached = BTreeMap::new();
            validated_jump_depth(ruleset, table, name, chain, 0, &mut reached)?;
            if base.hook == Hook::Output {
                let rules = reached.keys().filter_map(|name| table.chains.get(*name)).flat_map(|c| &c.rules);
                let mut targets = rules.map(|rule| &rule.target);
                let affects_traffic =
                    |target: &Target| matches!(target, Target::Drop | Target::Reject | Target::Dnat(_));
                if base.is_policy_drop || targets.any(affects_traffic) {
                    let reason = "this output chain is not imported: Tidegate does not filter or translate \
                        traffic that the node itself sends";
                    report.add_finding(chain.location_id, reason, TrafficEffect::NotImported, None);
                }
            }
            depths.extend(reached);
        }
        for (name, chain) in &table.chains {
            let location_ids: BTreeSet<u32> = chain.rules.iter().map(|rule| rule.location_id).collect();
            if depths.contains_key(name.as_str()) {
                report.lines_imported += location_ids.len() as u32;
            } else if !location_ids.is_empty() {
                report.not_imported_lines_with_reasons.extend(location_ids.into_iter().map(|location_id| {
                    (location_id, "this rule's chain is not reachable from any imported base chain".into())
                }));
                unreachable_chains.push(name.as_str());
            }
        }
    }
    if !unreachable_chains.is_empty() {
        report.remarks.push(format!("Skipped unreachable chains: {}", unreachable_chains.join(", ")));
    }
    let chains = || ruleset.tables.iter().flat_map(|table| table.chains.keys());
    for (prefix, program) in
        [("DOCKER", "Docker"), ("KUBE-", "Kubernetes"), ("LIBVIRT", "libvirt"), ("f2b", "fail2ban")]
    {
        if chains().any(|name| name.starts_with(prefix)) {
            let message = format!(
                "The {program} chains were imported as a one-time copy; if {program} changes them later, \
                 the policy is not updated"
            );
            report.remarks.push(message);
        }
    }
    Ok(())
}

/// Reports the effects of reachable rules that are not imported, such as marks and helpers.
pub(super) fn report_unimported_features(ruleset: &Ruleset, report: &mut ImportReport) {
    for rule in reachable_rules(ruleset, |_| true) {
        let name: &str = ruleset.rule_or_chain_name(rule.location_id);
        for feature in &rule.unimported_features {
            report.add_finding(rule.location_id, feature, TrafficEffect::NotImported, Some(name));
        }
    }
}

/// Returns the rules of the base chains that `is_selected` accepts and of the chains that they jump to, in
/// input order.
pub(super) fn reachable_rules(
    ruleset: &Ruleset,
    is_selected: impl Fn(&BaseChainConfig) -> bool,
) -> Vec<&Rule> {
    let mut rules: Vec<&Rule> = Vec::new();
    for table in &ruleset.tables {
        let mut pending: Vec<&Chain> = table
            .chains
            .values()
            .filter(|chain| chain.base_chain_config.as_ref().is_some_and(&is_selected))
            .collect();
        let mut visited: BTreeSet<&str> = BTreeSet::new();
        while let Some(chain) = pending.pop() {
            for rule in &chain.rules {
                if let Target::Jump(name) | Target::Goto(name) = &rule.target
                    && visited.insert(name.as_str())
                {
                    pending.extend(table.chains.get(name));
                }
                rules.push(rule);
            }
        }
    }
    rules.sort_by_key(|rule| rule.location_id);
    rules
}

/// Follows the jumps from a chain and returns their maximum nesting depth, counting the chain itself. `caller_depth`
/// is the number of calling chains, and `depths` caches the result for each chain already visited.
fn validated_jump_depth<'t>(
    ruleset: &Ruleset,
    table: &'t Table,
    name: &'t str,
    chain: &'t Chain,
    caller_depth: usize,
    depths: &mut BTreeMap<&'t str, usize>,
) -> Result<usize, ImportError> {
    let mut depth = depths.get(name).copied().unwrap_or(0);
    if caller_depth + depth > MAX_JUMP_DEPTH {
        let message = format!("chain jumps form a loop or are nested more than {MAX_JUMP_DEPTH} deep");
        return Err(ruleset
            .error_at(chain.location_id, &message)
            .with_help("export the ruleset that is loaded in the kernel, and import that output unedited"));
    }
    if depth > 0 {
        return Ok(depth);
    }
    for rule in &chain.rules {
        match &rule.target {
            Target::IptablesExtension(_) => {
                let help = "save the output of `iptables-save -c` and `ip6tables-save -c`, and list those \
                     files after this one on the command line. If either command reports the table as \
                     incompatible, first move the rules that were created with nft into a table with a \
                     different name";
                return Err(ruleset
                    .error_at(
                        rule.location_id,
                        "this rule was created by iptables, and the `nft -j` output does not show all of it",
                    )
                    .with_help(help));
            }
            Target::Jump(target_name) | Target::Goto(target_name) => {
                let Some(next) =
                    table.chains.get(target_name).filter(|next| next.base_chain_config.is_none())
                else {
                    let message = format!("jump target {target_name} does not exist or is a base chain");
                    return Err(ruleset
                        .error_at(rule.location_id, &message)
                        .with_help("export the whole ruleset again"));
                };
                depth = depth.max(validated_jump_depth(
                    ruleset,
                    table,
                    target_name,
                    next,
                    caller_depth + 1,
                    depths,
                )?);
            }
            _ => {}
        }
    }
    depths.insert(name, depth + 1);
    Ok(depth + 1)
}
