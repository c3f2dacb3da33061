//! Runs `nft` and queries the kernel's ruleset.

use super::table;
use serde_json::Value;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// Timeout for `nft`, long enough for the largest address sets.
pub(super) const NFT_MAX: Duration = Duration::from_secs(20);

/// The state of Tidegate's tables and of other firewalls in the kernel.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Found {
    pub(super) is_lasting_there: bool,
    pub(super) is_owned_there: bool,
    /// Packets dropped by Tidegate's tables.
    pub(super) refused: u64,
    /// Other tables that drop input by default.
    pub(super) firewalls: Vec<String>,
}

/// Queries the kernel for Tidegate's tables and for other firewalls.
pub(super) async fn find() -> Result<Found, String> {
    Ok(read(&nft(&["-j", "list chains; list counters"], "").await?))
}

/// Parses the output of `nft -j`, which has one JSON document for each of the two commands.
fn read(answer: &str) -> Found {
    let mut found = Found::default();
    for document in serde_json::Deserializer::from_str(answer).into_iter::<Value>().flatten() {
        for entry in document["nftables"].as_array().into_iter().flatten() {
            let (chain, counter) = (&entry["chain"], &entry["counter"]);
            let is_in = |it: &Value, table: &str| it["family"] == "inet" && it["table"] == table;
            found.is_lasting_there |= is_in(chain, table::LASTING);
            found.is_owned_there |= is_in(chain, table::OWNED);
            if is_in(counter, table::LASTING) || is_in(counter, table::OWNED) {
                found.refused += counter["packets"].as_u64().unwrap_or(0);
            }
            // firewalld rejects with its last rule instead of the chain policy.
            let refuses = chain["policy"] == "drop" || chain["name"] == "filter_INPUT";
            if let (true, Some(family), Some(table)) =
                (chain["hook"] == "input" && refuses, chain["family"].as_str(), chain["table"].as_str())
            {
                found.firewalls.push(format!("{family} {table}"));
            }
        }
    }
    found.firewalls.dedup();
    found
}

/// Returns the lines of a table without its name, flags and counter values, or `None` if it cannot be listed.
pub(super) async fn contents(table: &str) -> Option<Vec<String>> {
    let listed = nft(&["--stateless", "list", "table", "inet", table], "").await.ok()?;
    let lines = listed.lines().skip(1).map(str::trim);
    Some(lines.filter(|line| !line.is_empty() && *line != "flags owner").map(str::to_owned).collect())
}

/// Runs `nft` with `input` on stdin, and returns its stdout.
pub(super) async fn nft(arguments: &[&str], input: &str) -> Result<String, String> {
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
        let said = String::from_utf8_lossy(&output.stderr);
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(format!("`nft` failed: {}", said.lines().next().unwrap_or("no error message"))),
        }
    };
    let late = |_| Err(format!("`nft` did not finish within {} s", NFT_MAX.as_secs()));
    tokio::time::timeout(NFT_MAX, run).await.unwrap_or_else(late)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if another firewall is not reported, or if Debian's empty default table is mistaken for one.
    #[test]
    fn other_firewalls_are_told_from_tables_that_refuse_nothing() {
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
        let firewalls = vec!["ip filter".to_owned(), "inet firewalld".to_owned()];
        let wanted = Found { is_lasting_there: true, is_owned_there: false, refused: 7, firewalls };
        assert_eq!(read(&format!("{chains}\n{counters}")), wanted);
    }
}
