//! Runs `nft` and queries the kernel's ruleset.

use super::table;
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for `nft`, long enough for the largest address sets.
pub(super) const NFT_TIMEOUT: Duration = Duration::from_secs(20);

/// The state of Tidegate's tables and of other firewalls in the kernel.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct RulesetSummary {
    pub(super) has_persistent_table: bool,
    pub(super) has_process_owned_table: bool,
    /// Packets dropped by Tidegate's tables.
    pub(super) packets_dropped_by_own_tables: u64,
    /// Other tables that drop input by default.
    pub(super) other_firewall_tables: Vec<String>,
}

/// Queries the kernel for Tidegate's tables and for other firewalls.
pub(super) async fn query_ruleset() -> Result<RulesetSummary, String> {
    let mut summary = parse_chains(&run_nft(&["-j", "list chains"], "").await?);
    // In nftables 1.0.6, `list counters` fetches the rules and set elements of all tables, and the JSON output of a
    // table with a flag reads freed memory.
    for (name, exists) in [
        (table::PERSISTENT_NFT_TABLE_NAME, summary.has_persistent_table),
        (table::PROCESS_OWNED_TABLE, summary.has_process_owned_table),
    ] {
        if exists {
            let listed = run_nft(&["--terse", "list table inet", name], "").await?;
            summary.packets_dropped_by_own_tables += parse_refused_packets(&listed).unwrap_or(0);
        }
    }
    Ok(summary)
}

fn parse_refused_packets(table: &str) -> Option<u64> {
    table.split_once("counter refused {")?.1.split_whitespace().nth(1)?.parse().ok()
}

fn parse_chains(json: &str) -> RulesetSummary {
    let mut summary = RulesetSummary::default();
    let document: Value = serde_json::from_str(json).unwrap_or_default();
    for entry in document["nftables"].as_array().into_iter().flatten() {
        let chain = &entry["chain"];
        let is_in_table = |table: &str| chain["family"] == "inet" && chain["table"] == table;
        summary.has_persistent_table |= is_in_table(table::PERSISTENT_NFT_TABLE_NAME);
        summary.has_process_owned_table |= is_in_table(table::PROCESS_OWNED_TABLE);
        // firewalld rejects with its last rule instead of the chain policy.
        let drops_by_default = chain["policy"] == "drop" || chain["name"] == "filter_INPUT";
        if let (true, Some(family), Some(table)) =
            (chain["hook"] == "input" && drops_by_default, chain["family"].as_str(), chain["table"].as_str())
        {
            summary.other_firewall_tables.push(format!("{family} {table}"));
        }
    }
    summary.other_firewall_tables.dedup();
    summary
}

/// Returns the lines of a table without its name, flags and counter values, or `None` if it cannot be listed.
pub(super) async fn normalized_table_lines(table: &str) -> Option<Vec<String>> {
    let listed = run_nft(&["--stateless", "list", "table", "inet", table], "").await.ok()?;
    let lines = listed.lines().skip(1).map(str::trim);
    Some(lines.filter(|line| !line.is_empty() && *line != "flags owner").map(str::to_owned).collect())
}

/// A rule that the kernel lacks would keep the whole table from loading.
pub(super) async fn can_match_sockets() -> bool {
    let script: &str = "table inet tidegate_check { chain check { socket transparent <= 1; }; }\n";
    let result = run_nft(&["--check", "-f", "-"], script).await;
    result
        .inspect_err(|error| {
            tracing::warn!("a reboot or a deleted qdisc can reset translated connections: {error}")
        })
        .is_ok()
}

/// Runs `nft` with `input` on stdin, and returns its stdout.
pub(super) async fn run_nft(arguments: &[&str], input: &str) -> Result<String, String> {
    let run = async {
        let mut child = Command::new("nft")
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| format!("cannot run `nft`: {error}; install the nftables package"))?;
        if let Some(mut stdin) = child.stdin.take() {
            // If `nft` exits before reading all input, it reports the reason on stderr.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        let output = child.wait_with_output().await.map_err(|error| format!("`nft` failed: {error}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(format!("`nft` failed: {}", stderr.lines().next().unwrap_or("no error message"))),
        }
    };
    let timeout_error = |_| Err(format!("`nft` did not finish within {} s", NFT_TIMEOUT.as_secs()));
    tokio::time::timeout(NFT_TIMEOUT, run).await.unwrap_or_else(timeout_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if another firewall is not reported, or if Debian's empty default table is mistaken for one.
    #[test]
    fn only_tables_that_drop_input_count_as_firewalls() {
        let chain = |family: &str, table: &str, name: &str, hook: &str, policy: &str| serde_json::json!({"chain": {"family": family, "table": table, "name": name, "hook": hook, "policy": policy}});
        let chains = serde_json::json!({"nftables": [
            chain("inet", "filter", "input", "input", "accept"),
            chain("ip", "docker", "FORWARD", "forward", "drop"),
            chain("ip", "filter", "INPUT", "input", "drop"),
            chain("inet", "firewalld", "filter_INPUT", "input", "accept"),
            chain("inet", "tidegate", "input", "input", "accept"),
        ]});
        let other_firewall_tables = vec!["ip filter".to_owned(), "inet firewalld".to_owned()];
        let expected = RulesetSummary {
            has_persistent_table: true,
            has_process_owned_table: false,
            packets_dropped_by_own_tables: 0,
            other_firewall_tables,
        };
        assert_eq!(parse_chains(&chains.to_string()), expected);
    }

    #[test]
    fn refused_packets_come_from_the_named_counter() {
        assert_eq!(
            parse_refused_packets("table inet t {\n\tcounter refused {\n\t\tpackets 7 bytes 420\n"),
            Some(7)
        );
    }
}
