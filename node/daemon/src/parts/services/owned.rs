//! The nftables table that is owned by an `nft` child process and disappears when that process exits.
//!
//! No other program can remove or change an owned table, even with `nft flush ruleset`, which starts most
//! nftables files.

use super::kernel::NFT_MAX;
use super::table;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

/// Keeps the owned table in the kernel until dropped.
pub(super) struct OwnedTable {
    rules: String,
    /// The owning process. Its stdin stays open to keep it running.
    nft: Child,
}

impl OwnedTable {
    /// Starts `nft -i` and loads the rules.
    pub(super) async fn load(rules: &str) -> Result<OwnedTable, String> {
        let late = |_| Err(format!("`nft -i` did not respond within {} s", NFT_MAX.as_secs()));
        tokio::time::timeout(NFT_MAX, start(rules)).await.unwrap_or_else(late)
    }

    /// Returns true if the table was loaded with these rules.
    pub(super) fn has(&self, rules: Option<&str>) -> bool {
        Some(self.rules.as_str()) == rules
    }

    /// Removes the table by killing its process.
    pub(super) async fn remove(mut self) {
        // If the process has already exited, the table is gone too.
        let _ = self.nft.kill().await;
    }
}

async fn start(rules: &str) -> Result<OwnedTable, String> {
    let failed = |e: std::io::Error| format!("cannot run `nft -i`: {e}");
    let mut command = Command::new("nft");
    // Prevent `nft` from writing a command history to the home directory.
    command.arg("-i").env("HOME", "/dev/null").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut nft = command.spawn().map_err(failed)?;
    let (Some(input), Some(output), Some(errors)) = (&mut nft.stdin, &mut nft.stdout, &mut nft.stderr) else {
        return Err("cannot open pipes to `nft -i`".to_owned());
    };
    // `nft -i` reads one line at a time and prints nothing on success, so list a counter of the table to get
    // a reply.
    let load = table::owned(rules).replace('\n', "; ");
    let ask = format!("list counter inet {} refused", table::OWNED);
    // If `nft` exits before reading all input, it reports the reason on stderr.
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
