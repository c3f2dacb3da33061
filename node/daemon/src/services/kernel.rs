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
    let mut output = run_nft(&["-j", "list chains"], "").await?;
    let found = parse_nft_ruleset(&output);
    // In nftables 1.0.6, `list counters` fetches the rules and set elements of all tables.
    for (name, exists) in [
        (table::PERSISTENT_NFT_TABLE_NAME, found.has_persistent_table),
        (table::PROCESS_OWNED_TABLE, found.has_process_owned_table),
    ] {
        if exists {
            output += &run_nft(&["-j", "--terse", "list table inet", name], "").await?;
        }
    }
    Ok(parse_nft_ruleset(&output))
}

/// Parses the output of `nft -j`, which has one JSON document for each command.
fn parse_nft_ruleset(output: &str) -> RulesetSummary {
    let mut summary = RulesetSummary::default();
    for document in serde_json::Deserializer::from_str(output).into_iter::<Value>().flatten() {
        for entry in document["nftables"].as_array().into_iter().flatten() {
            let (chain, counter) = (&entry["chain"], &entry["counter"]);
            let is_in_table = |it: &Value, table: &str| it["family"] == "inet" && it["table"] == table;
            summary.has_persistent_table |= is_in_table(chain, table::PERSISTENT_NFT_TABLE_NAME);
            summary.has_process_owned_table |= is_in_table(chain, table::PROCESS_OWNED_TABLE);
            if is_in_table(counter, table::PERSISTENT_NFT_TABLE_NAME)
                || is_in_table(counter, table::PROCESS_OWNED_TABLE)
            {
                summary.packets_dropped_by_own_tables += counter["packets"].as_u64().unwrap_or(0);
            }
            // firewalld rejects with its last rule instead of the chain policy.
            let drops_by_default = chain["policy"] == "drop" || chain["name"] == "filter_INPUT";
            if let (true, Some(family), Some(table)) = (
                chain["hook"] == "input" && drops_by_default,
                chain["family"].as_str(),
                chain["table"].as_str(),
            ) {
                summary.other_firewall_tables.push(format!("{family} {table}"));
            }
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
        .inspect_err(|error| tracing::warn!("deleting a qdisc will reset translated connections: {error}"))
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
        let counters =
            r#"{"nftables": [{"counter": {"family": "inet", "table": "tidegate", "packets": 7}}]}"#;
        let other_firewall_tables = vec!["ip filter".to_owned(), "inet firewalld".to_owned()];
        let expected = RulesetSummary {
            has_persistent_table: true,
            has_process_owned_table: false,
            packets_dropped_by_own_tables: 7,
            other_firewall_tables,
        };
        assert_eq!(parse_nft_ruleset(&format!("{chains}\n{counters}")), expected);
    }
}
