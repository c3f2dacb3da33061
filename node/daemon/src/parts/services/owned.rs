//! The table that holds while the daemon runs: it belongs to a process of `nft`, and ends with it.
//!
//! Nobody else can remove or change such a table, also not by `nft flush ruleset`, with which most files for nftables begin.

use super::kernel::NFT_MAX;
use super::table;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

/// The table in the kernel, for as long as this lives.
pub(super) struct OwnedTable {
    rules: String,
    /// Its input stays open, so that it waits for more.
    nft: Child,
}

impl OwnedTable {
    /// Loads these rules.
    pub(super) async fn load(rules: &str) -> Result<OwnedTable, String> {
        let late = |_| Err(format!("`nft -i` did not respond within {} s", NFT_MAX.as_secs()));
        tokio::time::timeout(NFT_MAX, start(rules)).await.unwrap_or_else(late)
    }

    /// Whether it holds these.
    pub(super) fn has(&self, rules: Option<&str>) -> bool {
        Some(self.rules.as_str()) == rules
    }

    /// Removes it.
    pub(super) async fn remove(mut self) {
        // Ended already: so is the table.
        let _ = self.nft.kill().await;
    }
}

async fn start(rules: &str) -> Result<OwnedTable, String> {
    let failed = |e: std::io::Error| format!("cannot run `nft -i`: {e}");
    let mut command = Command::new("nft");
    // It would keep a history of what it was told there.
    command.arg("-i").env("HOME", "/dev/null").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = command.spawn().map_err(failed)?;
    let (Some(input), Some(output), Some(errors)) = (&mut nft.stdin, &mut nft.stdout, &mut nft.stderr) else {
        return Err("cannot open pipes to `nft -i`".to_owned());
    };
    // It takes one line at a time, and is silent about what it has done. So it is asked for something of the table.
    let load = table::owned(rules).replace('\n', "; ");
    let ask = format!("list counter inet {} refused", table::OWNED);
    // One that does not read to the end says why.
    let _ = input.write_all(format!("{load}\n{ask}\n").as_bytes()).await;
    let (mut answers, mut reasons) = (BufReader::new(output).lines(), BufReader::new(errors).lines());
    tokio::select! {
        biased;
        Ok(Some(why)) = reasons.next_line() => Err(format!("`nft -i` failed: {why}")),
        Ok(Some(_)) = answers.next_line() => Ok(()),
        else => Err("`nft -i` exited unexpectedly".to_owned()),
    }?;
    Ok(OwnedTable { rules: rules.to_owned(), nft })
}
