//! The nftables table that is owned by an `nft` child process and disappears when that process exits.
//!
//! No other program can remove or change an owned table, even with `nft flush ruleset`, which starts most
//! nftables files.

use super::kernel::NFT_TIMEOUT;
use super::table;
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

/// Keeps the owned table in the kernel until dropped.
pub(super) struct ProcessOwnedNftTable {
    ruleset_text: String,
    /// The owning process. Its stdin stays open to keep it running.
    nft_process: Child,
}

impl ProcessOwnedNftTable {
    /// Starts `nft -i` and loads the rules.
    pub(super) async fn load(rules: &str) -> Result<ProcessOwnedNftTable, String> {
        let timeout_error = |_| Err(format!("`nft -i` did not respond within {} s", NFT_TIMEOUT.as_secs()));
        tokio::time::timeout(NFT_TIMEOUT, spawn_nft_and_load_rules(rules)).await.unwrap_or_else(timeout_error)
    }

    /// Returns true if the table was loaded with these rules.
    pub(super) fn has_same_rules(&self, rules: Option<&str>) -> bool {
        Some(self.ruleset_text.as_str()) == rules
    }

    /// Removes the table by killing its process.
    pub(super) async fn remove(mut self) {
        // If the process has already exited, the table is gone too.
        let _ = self.nft_process.kill().await;
    }
}

async fn spawn_nft_and_load_rules(rules: &str) -> Result<ProcessOwnedNftTable, String> {
    let spawn_error = |e: std::io::Error| format!("cannot run `nft -i`: {e}");
    let mut command = Command::new("nft");
    // Prevent `nft` from writing a command history to the home directory.
    command.arg("-i").env("HOME", "/dev/null").kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut nft_process = command.spawn().map_err(spawn_error)?;
    let (Some(input), Some(output), Some(errors)) =
        (&mut nft_process.stdin, &mut nft_process.stdout, &mut nft_process.stderr)
    else {
        return Err("cannot open pipes to `nft -i`".to_owned());
    };
    // `nft -i` reads one line at a time and prints nothing on success, so list a chain of the table to get
    // a reply.
    let load_command = table::replace_process_owned_table_script(rules).replace('\n', "; ");
    let query_command = format!("list chain inet {} forward", table::PROCESS_OWNED_TABLE);
    // If `nft` exits before reading all input, it reports the reason on stderr.
    let _ = input.write_all(format!("{load_command}\n{query_command}\n").as_bytes()).await;
    let (mut stdout_lines, mut stderr_lines) =
        (BufReader::new(output).lines(), BufReader::new(errors).lines());
    tokio::select! {
        biased;
        Ok(Some(reason)) = stderr_lines.next_line() => Err(format!("`nft -i` failed: {reason}")),
        Ok(Some(_)) = stdout_lines.next_line() => Ok(()),
        else => Err("`nft -i` exited unexpectedly".to_owned()),
    }?;
    Ok(ProcessOwnedNftTable { ruleset_text: rules.to_owned(), nft_process })
}
