//! Tables that both `nft -j list ruleset` and `iptables-save` show.
//!
//! Neither view is complete. JSON hides the matches and targets of iptables extensions. `iptables-save` prints native
//! nft rules without the conditions that it does not know, such as sets, and gives no warning.

use super::super::ImportRefusal;
use super::nft;
use super::nft_match::{kind, text};
use super::ruleset::{Chain, Rule, Ruleset, Table, Target};
use serde_json::Value;
use std::collections::BTreeSet;

const MISMATCH: &str = "this chain differs between the nftables JSON and the iptables-save output, so the \
    import cannot merge the two files";
const MISMATCH_HELP: &str = "export the rules again with `nft -j list ruleset`, `iptables-nft-save -c` and \
    `ip6tables-nft-save -c`. If the error persists, nft and iptables may both be writing to this table. \
    Move the nft rules to a separate table";

/// Replaces each rule that the nftables JSON shows only in part with the rule at the same position in
/// `iptables-save`, and discards the rest of that copy of the table. Tables of iptables-legacy filter
/// independently, so they stay. Fails if the two copies do not match.
pub(super) fn merge(ruleset: &mut Ruleset) -> Result<(), ImportRefusal> {
    let (mut saved, mut listed): (Vec<Table>, Vec<Table>) =
        std::mem::take(&mut ruleset.tables).into_iter().partition(|table| table.is_saved);
    for table in &mut listed {
        let has_hidden: bool = table.chains.values().flat_map(|chain| &chain.rules).any(is_hidden);
        // Old iptables releases do not name their backend (nf_tables or legacy) in the header. A table
        // without the nf_tables label counts as a copy only if the JSON shows some rules incompletely.
        let best: Option<(usize, Option<u32>)> = saved
            .iter()
            .enumerate()
            .filter(|(_, copy)| (&copy.name, copy.family) == (&table.name, table.family))
            .filter(|(_, copy)| copy.is_nft_view || has_hidden)
            .map(|(index, copy)| (index, first_mismatch(table, copy)))
            .max_by_key(|(index, mismatch)| (saved[*index].is_nft_view, mismatch.is_none()));
        let copy: Table = match best {
            None => continue,
            Some((_, Some(place))) => return Err(ruleset.refusal(place, MISMATCH).help(MISMATCH_HELP)),
            Some((index, None)) => saved.remove(index),
        };
        for (name, saved_chain) in copy.chains {
            let Some(chain) = table.chains.get_mut(&name) else { continue };
            for (rules, saved_rule) in
                chain.rules.chunk_by_mut(|a, b| a.place == b.place).zip(saved_chain.rules)
            {
                if let [rule] = rules
                    && is_hidden(rule)
                {
                    *rule = saved_rule;
                }
            }
        }
    }
    listed.extend(saved);
    ruleset.tables = listed;
    Ok(())
}

fn is_hidden(rule: &Rule) -> bool {
    matches!(rule.target, Target::Hidden(_))
}

/// Returns the location of a chain that shows that `copy` is not a view of the same rules as `table`.
fn first_mismatch(table: &Table, copy: &Table) -> Option<u32> {
    let differing: Option<&Chain> = table.chains.iter().find_map(|(name, chain)| {
        let is_paired: bool = copy.chains.get(name).is_some_and(|saved| can_pair(chain, saved));
        (!is_paired && chain.rules.iter().any(is_hidden)).then_some(chain)
    });
    let extra: Option<&Chain> = copy.chains.iter().find_map(|(name, chain)| {
        (!chain.rules.is_empty() && !table.chains.contains_key(name)).then_some(chain)
    });
    differing.or(extra).map(|chain| chain.place)
}

/// Returns true if both chains have the same number of rules, and each incomplete rule in the JSON chain
/// `listed` has the same verdict as its counterpart in `saved`, where the JSON shows a verdict.
fn can_pair(listed: &Chain, saved: &Chain) -> bool {
    // One nftables rule may have been parsed into several rules, which all have the same source location.
    let rules: Vec<&[Rule]> = listed.rules.chunk_by(|a, b| a.place == b.place).collect();
    rules.len() == saved.rules.len()
        && rules.iter().zip(&saved.rules).all(|(rules, saved)| match rules {
            [Rule { target: Target::Hidden(Some(verdict)), .. }] => **verdict == saved.target,
            _ => true,
        })
}

/// Returns the table, chain and handle of the first rule in the output of `nft -j list ruleset` that `iptables-save`
/// may print incompletely, because iptables does not write such a rule. Only `ip` and `ip6` tables are searched.
pub fn find_native_nft_rule(json: &str) -> Result<Option<String>, ImportRefusal> {
    let documents: Vec<Value> = nft::documents(json)?;
    let native: Option<&Value> = documents
        .iter()
        .filter_map(|document| document["nftables"].as_array())
        .flatten()
        .map(|item| &item["rule"])
        .filter(|rule| matches!(text(&rule["family"]), "ip" | "ip6"))
        .find(|rule| !rule["expr"].as_array().is_some_and(|statements| has_iptables_form(statements)));
    Ok(native.map(|rule| {
        let [family, table, chain]: [&str; 3] = ["family", "table", "chain"].map(|key| text(&rule[key]));
        format!("{family} {table} {chain}, handle {}", rule["handle"])
    }))
}

/// Returns true if a rule uses an iptables extension, or only statements that iptables itself generates.
fn has_iptables_form(statements: &[Value]) -> bool {
    let mut fields: BTreeSet<String> = BTreeSet::new();
    statements.iter().any(|statement| statement.get("xt").is_some())
        || statements.iter().map(kind).all(|(name, body)| match name {
            "match" => is_iptables_match(body) && fields.insert(body["left"].to_string()),
            _ => matches!(name, "counter" | "limit" | "log" | "accept" | "drop" | "return" | "jump" | "goto"),
        })
}

fn is_iptables_match(body: &Value) -> bool {
    let (left, right): (&Value, &Value) = (&body["left"], &body["right"]);
    let (name, field): (&str, &Value) = kind(left.get("&").map_or(left, |masked| &masked[0]));
    let is_single: bool = matches!(kind(right).0, "" | "prefix" | "|") && !text(right).starts_with('@');
    matches!(text(&body["op"]), "==" | "!=" | "!" | "in")
        && match (name, text(&field["protocol"]), text(&field[if name == "meta" { "key" } else { "field" }]))
        {
            ("payload", "tcp" | "udp", "sport" | "dport") => is_single || kind(right).0 == "range",
            ("meta", _, "iifname" | "oifname" | "l4proto" | "mark")
            | ("payload", "ip" | "ip6", "saddr" | "daddr" | "protocol" | "frag-off")
            | ("payload", "tcp", "flags") => is_single,
            _ => false,
        }
}
