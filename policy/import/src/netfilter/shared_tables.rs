//! Tables that both `nft -j list ruleset` and `iptables-save` show.
//!
//! Neither view is complete. JSON hides the matches and targets of iptables extensions. `iptables-save` prints native
//! nft rules without the conditions that it does not know, such as sets, and gives no warning.

use super::super::ImportError;
use super::nft;
use super::nft_json::{single_key_and_value, str_or_empty};
use super::ruleset::{Chain, Rule, Ruleset, Table, Target};
use serde_json::Value;
use std::collections::BTreeSet;

const CHAIN_MISMATCH_ERROR: &str = "this chain differs between the nftables JSON and the iptables-save output, so the \
    import cannot merge the two files";
const CHAIN_MISMATCH_HELP: &str = "export the rules again with `nft -j list ruleset`, `iptables-nft-save -c` and \
    `ip6tables-nft-save -c`. If the error persists, nft and iptables may both be writing to this table. \
    Move the nft rules to a separate table";

/// Replaces each rule that the nftables JSON shows only in part with the rule at the same position in
/// `iptables-save`, and discards the rest of that copy of the table. Tables of iptables-legacy filter
/// independently, so they stay. Fails if the two copies do not match.
///
/// If one of `iptables_texts` says that it cannot show a table, the table's incomplete rules are imported from
/// the JSON alone, with their hidden parts unsupported.
pub(super) fn merge_iptables_nft_table_copies(
    ruleset: &mut Ruleset,
    iptables_texts: &[&str],
) -> Result<(), ImportError> {
    let (mut iptables_tables, mut nft_tables): (Vec<Table>, Vec<Table>) =
        std::mem::take(&mut ruleset.tables).into_iter().partition(|table| table.is_from_iptables_save);
    for table in &mut nft_tables {
        let has_incomplete_rules: bool =
            table.chains.values().flat_map(|chain| &chain.rules).any(uses_iptables_extension);
        let is_incompatible: bool = has_incomplete_rules && is_reported_incompatible(table, iptables_texts);
        // Old iptables releases do not name their backend (nf_tables or legacy) in the header. A table
        // without the nf_tables label counts as a copy only if the JSON shows some rules incompletely.
        let best: Option<(usize, Option<u32>)> = iptables_tables
            .iter()
            .enumerate()
            .filter(|(_, iptables_table)| {
                (&iptables_table.name, iptables_table.family) == (&table.name, table.family)
            })
            .filter(|(_, iptables_table)| {
                iptables_table.is_from_iptables_nft || has_incomplete_rules && !is_incompatible
            })
            .map(|(index, iptables_table)| (index, first_mismatched_chain_location(table, iptables_table)))
            .max_by_key(|(index, mismatch)| {
                (iptables_tables[*index].is_from_iptables_nft, mismatch.is_none())
            });
        let iptables_table: Table = match best {
            None if is_incompatible => {
                use_visible_parts_of_rules(table);
                continue;
            }
            None => continue,
            Some((_, Some(location_id))) => {
                return Err(ruleset
                    .error_at(location_id, CHAIN_MISMATCH_ERROR)
                    .with_help(CHAIN_MISMATCH_HELP));
            }
            Some((index, None)) => iptables_tables.remove(index),
        };
        for (name, iptables_chain) in iptables_table.chains {
            let Some(chain) = table.chains.get_mut(&name) else { continue };
            for (rules, iptables_rule) in
                chain.rules.chunk_by_mut(|a, b| a.location_id == b.location_id).zip(iptables_chain.rules)
            {
                if let [rule] = rules
                    && uses_iptables_extension(rule)
                {
                    *rule = iptables_rule;
                }
            }
        }
    }
    nft_tables.extend(iptables_tables);
    ruleset.tables = nft_tables;
    Ok(())
}

/// Returns true if `iptables-save` printed a comment in place of a table with this name.
fn is_reported_incompatible(table: &Table, iptables_texts: &[&str]) -> bool {
    let comment: String = format!("# Table `{}' is incompatible", table.name);
    table.family.is_some() && iptables_texts.iter().any(|text| text.contains(&comment))
}

/// Replaces each placeholder for an incomplete rule with the target that the JSON shows, or else with a deny.
fn use_visible_parts_of_rules(table: &mut Table) {
    let reason: &str = "neither `nft -j` nor `iptables-save` shows this rule's target in full; matching traffic \
        is denied. Move the rules that were created with nft to a separate table, and export the ruleset again";
    for rule in table.chains.values_mut().flat_map(|chain| &mut chain.rules) {
        if let Target::IptablesExtension(visible) = &rule.target {
            rule.target = visible.as_deref().cloned().unwrap_or_else(|| Target::Unsupported(reason.into()));
        }
    }
}

fn uses_iptables_extension(rule: &Rule) -> bool {
    matches!(rule.target, Target::IptablesExtension(_))
}

/// Returns the location of a chain that shows that `iptables_table` is not a view of the same rules as `table`.
fn first_mismatched_chain_location(table: &Table, iptables_table: &Table) -> Option<u32> {
    let differing: Option<&Chain> = table.chains.iter().find_map(|(name, chain)| {
        let is_paired: bool = iptables_table
            .chains
            .get(name)
            .is_some_and(|iptables_chain| chain_rules_correspond_by_position(chain, iptables_chain));
        (!is_paired && chain.rules.iter().any(uses_iptables_extension)).then_some(chain)
    });
    let extra: Option<&Chain> = iptables_table.chains.iter().find_map(|(name, chain)| {
        (!chain.rules.is_empty() && !table.chains.contains_key(name)).then_some(chain)
    });
    differing.or(extra).map(|chain| chain.location_id)
}

/// Returns true if both chains have the same number of rules, and each incomplete rule in the JSON chain
/// `nft_chain` has the same verdict as its counterpart in `iptables_chain`, where the JSON shows a verdict.
fn chain_rules_correspond_by_position(nft_chain: &Chain, iptables_chain: &Chain) -> bool {
    // One nftables rule may have been parsed into several rules, which all have the same source location.
    let rules: Vec<&[Rule]> = nft_chain.rules.chunk_by(|a, b| a.location_id == b.location_id).collect();
    rules.len() == iptables_chain.rules.len()
        && rules.iter().zip(&iptables_chain.rules).all(|(rules, iptables_rule)| match rules {
            [Rule { target: Target::IptablesExtension(Some(verdict)), .. }] => {
                let is_native: bool = matches!(
                    **verdict,
                    Target::Accept | Target::Drop | Target::Return | Target::Jump(_) | Target::Goto(_)
                );
                !is_native || **verdict == iptables_rule.target
            }
            _ => true,
        })
}

/// Returns the table, chain and handle of the first rule in the output of `nft -j list ruleset` that `iptables-save`
/// may print incompletely, because iptables does not write such a rule. Only `ip` and `ip6` tables are searched.
pub fn find_native_nft_rule(json: &str) -> Result<Option<String>, ImportError> {
    let documents: Vec<Value> = nft::extract_json_documents(json)?;
    let native: Option<&Value> = documents
        .iter()
        .filter_map(|document| document["nftables"].as_array())
        .flatten()
        .map(|item| &item["rule"])
        .filter(|rule| matches!(str_or_empty(&rule["family"]), "ip" | "ip6"))
        .find(|rule| {
            !rule["expr"].as_array().is_some_and(|statements| looks_generated_by_iptables(statements))
        });
    Ok(native.map(|rule| {
        let [family, table, chain]: [&str; 3] =
            ["family", "table", "chain"].map(|key| str_or_empty(&rule[key]));
        format!("{family} {table} {chain}, handle {}", rule["handle"])
    }))
}

/// Returns true if a rule uses an iptables extension, or only statements that iptables itself generates.
fn looks_generated_by_iptables(statements: &[Value]) -> bool {
    let mut fields: BTreeSet<String> = BTreeSet::new();
    statements.iter().any(|statement| statement.get("xt").is_some())
        || statements.iter().map(single_key_and_value).all(|(name, body)| match name {
            "match" => is_iptables_match(body) && fields.insert(body["left"].to_string()),
            _ => matches!(name, "counter" | "limit" | "log" | "accept" | "drop" | "return" | "jump" | "goto"),
        })
}

fn is_iptables_match(body: &Value) -> bool {
    let (left, right): (&Value, &Value) = (&body["left"], &body["right"]);
    let (name, field): (&str, &Value) = single_key_and_value(left.get("&").map_or(left, |masked| &masked[0]));
    let is_single: bool =
        matches!(single_key_and_value(right).0, "" | "prefix" | "|") && !str_or_empty(right).starts_with('@');
    matches!(str_or_empty(&body["op"]), "==" | "!=" | "!" | "in")
        && match (
            name,
            str_or_empty(&field["protocol"]),
            str_or_empty(&field[if name == "meta" { "key" } else { "field" }]),
        ) {
            ("payload", "tcp" | "udp", "sport" | "dport") => {
                is_single || single_key_and_value(right).0 == "range"
            }
            ("meta", _, "iifname" | "oifname" | "l4proto" | "mark")
            | ("payload", "ip" | "ip6", "saddr" | "daddr" | "protocol" | "frag-off")
            | ("payload", "tcp", "flags") => is_single,
            _ => false,
        }
}
