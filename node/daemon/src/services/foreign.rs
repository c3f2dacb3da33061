//! Finds other programs' forward rules. Transit traffic bypasses them, so a ban in such a rule does nothing.

use super::kernel::run_nft;
use super::table::{PERSISTENT_NFT_TABLE_NAME, PROCESS_OWNED_TABLE};
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum number of chains whose rules are read.
const CHAINS_MAX: usize = 32;
/// Docker's table if it does not use iptables.
const DOCKER_TABLE: &str = "docker-bridges";
/// The chain that Docker provides for the operator's forward rules.
const DOCKER_USER_CHAIN: &str = "DOCKER-USER";

/// Returns the family and name of each table that has such rules.
pub(super) async fn tables_with_forward_rules() -> Vec<String> {
    let chains: Vec<Value> = list(&["chains"]).await;
    let mut tables: BTreeSet<String> = BTreeSet::new();
    for [family, table, chain] in chains.iter().filter_map(foreign_forward_chain).take(CHAINS_MAX) {
        if list(&["chain", family, table, chain]).await.iter().any(is_foreign_rule) {
            tables.insert(format!("{family} {table}"));
        }
    }
    tables.into_iter().collect()
}

/// Returns the objects that `nft list` prints, without the elements of sets, or none after an error.
async fn list(what: &[&str]) -> Vec<Value> {
    let output: String =
        run_nft(&[&["--json", "--terse", "list"], what].concat(), "").await.unwrap_or_default();
    let mut document: Value = serde_json::from_str(&output).unwrap_or_default();
    document.get_mut("nftables").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default()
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
