//! Finds other programs' forward rules. Transit traffic bypasses them, so a ban in such a rule does nothing.

use super::kernel::run_nft;
use super::table::{PERSISTENT_NFT_TABLE_NAME, PROCESS_OWNED_TABLE};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};

/// Docker's table if it does not use iptables.
const DOCKER_TABLE: &str = "docker-bridges";
/// The chain that Docker provides for the operator's forward rules.
const DOCKER_USER_CHAIN: &str = "DOCKER-USER";

/// Returns the family and name of each table that has such rules.
pub(super) async fn tables_with_forward_rules() -> Vec<String> {
    // In nftables 1.0.6, listing a single chain fetches the elements of its table's sets, even with `--terse`.
    let ruleset = run_nft(&["--json", "--terse", "list ruleset"], "").await.unwrap_or_default();
    tokio::task::spawn_blocking(move || find_tables(&ruleset)).await.unwrap_or_default()
}

/// Parses one object at a time, because a host can have tens of thousands of rules. A chain precedes its rules.
fn find_tables(ruleset: &str) -> Vec<String> {
    let document: BTreeMap<&str, Vec<&RawValue>> = serde_json::from_str(ruleset).unwrap_or_default();
    let mut chains = BTreeSet::new();
    let mut tables = BTreeSet::new();
    for object in
        document.values().flatten().filter_map(|text| serde_json::from_str::<Value>(text.get()).ok())
    {
        chains.extend(foreign_forward_chain(&object).map(|chain| chain.join(" ")));
        let chain = ["family", "table", "chain"].map(|key| object["rule"][key].as_str().unwrap_or_default());
        if chains.contains(&chain.join(" ")) && is_foreign_rule(&object) {
            tables.insert(chain[..2].join(" "));
        }
    }
    tables.into_iter().collect()
}

fn foreign_forward_chain(object: &Value) -> Option<[&str; 3]> {
    let field = |key: &str| object["chain"][key].as_str();
    let [family, table, name] = [field("family")?, field("table")?, field("name")?];
    let is_foreign: bool = ![PERSISTENT_NFT_TABLE_NAME, PROCESS_OWNED_TABLE, DOCKER_TABLE].contains(&table);
    let is_forward: bool =
        family != "bridge" && (field("hook") == Some("forward") || name == DOCKER_USER_CHAIN);
    (is_foreign && is_forward).then_some([family, table, name])
}

/// Returns true if the object is a rule that does something, and is not Docker's.
fn is_foreign_rule(object: &Value) -> bool {
    let Some(expressions) = object["rule"]["expr"].as_array() else { return false };
    let is_docker_bridge = |name: &str| {
        name.starts_with("docker")
            || name
                .strip_prefix("br-")
                .is_some_and(|id| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit()))
    };
    let belongs_to_docker = |it: &Value| {
        it["jump"]["target"].as_str().is_some_and(|chain| chain.starts_with("DOCKER"))
            || it["match"]["op"] == "==" && it["match"]["right"].as_str().is_some_and(is_docker_bridge)
    };
    let is_idle = |it: &Value| it.get("counter").or(it.get("return")).is_some();
    !expressions.iter().any(belongs_to_docker) && !expressions.iter().all(is_idle)
}
