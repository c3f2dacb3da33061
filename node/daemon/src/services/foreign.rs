//! Finds other programs' forward rules. Transit traffic bypasses them, so a ban in such a rule does nothing.

use super::kernel::run_nft;
use super::table::{PERSISTENT_NFT_TABLE_NAME, PROCESS_OWNED_TABLE};
use std::collections::BTreeSet;

/// Docker's table if it does not use iptables.
const DOCKER_TABLE: &str = "docker-bridges";
/// The chain that Docker provides for the operator's forward rules.
const DOCKER_USER_CHAIN: &str = "DOCKER-USER";

/// Returns the family and name of each table that has such rules.
pub(super) async fn tables_with_forward_rules() -> Vec<String> {
    // In nftables 1.0.6, listing a single chain fetches the elements of its table's sets, even with `--terse`.
    let ruleset = run_nft(&["--stateless", "--terse", "list ruleset"], "").await.unwrap_or_default();
    tokio::task::spawn_blocking(move || find_tables(&ruleset)).await.unwrap_or_default()
}

fn find_tables(ruleset: &str) -> Vec<String> {
    let mut found = BTreeSet::new();
    let mut foreign_table = None;
    let mut is_in_forward_chain = false;
    for line in ruleset.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["table", family, name, ..] => {
                let is_known = [PERSISTENT_NFT_TABLE_NAME, PROCESS_OWNED_TABLE, DOCKER_TABLE].contains(&name);
                foreign_table = (family != "bridge" && !is_known).then(|| format!("{family} {name}"));
            }
            ["chain", DOCKER_USER_CHAIN, ..] | ["type", _, "hook", "forward", ..] => {
                is_in_forward_chain = true
            }
            ["}"] => is_in_forward_chain = false,
            ref rule if is_in_forward_chain && is_foreign_rule(rule) => found.extend(foreign_table.clone()),
            _ => {}
        }
    }
    found.into_iter().collect()
}

/// Returns true if a rule does something, and is not Docker's.
fn is_foreign_rule(words: &[&str]) -> bool {
    let is_docker_bridge = |name: &str| {
        name.starts_with("docker")
            || name
                .strip_prefix("br-")
                .is_some_and(|id| id.len() == 12 && id.bytes().all(|it| it.is_ascii_hexdigit()))
    };
    let belongs_to_docker = |pair: &[&str]| match pair {
        ["jump", chain] => chain.starts_with("DOCKER"),
        ["iifname" | "oifname" | "iif" | "oif", name] => is_docker_bridge(name.trim_matches('"')),
        _ => false,
    };
    let mut statements = words.iter().take_while(|word| **word != "comment");
    !words.windows(2).any(belongs_to_docker) && !statements.all(|word| ["counter", "return"].contains(word))
}
