//! Command-line arguments of `list`, `block` and `unblock`.

use super::policy::parse_duration;
use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tidegate_api::UnblockRequest;

/// Subcommands of `list`.
#[derive(Subcommand, Debug)]
pub enum ListCommand {
    /// Show all address lists, or the entries of one list.
    #[command(after_help = "Examples:\n  tidegate list show\n  tidegate list show scanners > scanners.txt")]
    Show {
        /// Print the entries of this list, one per line.
        name: Option<String>,
    },
    /// Add entries to a list on all nodes.
    #[command(after_help = "Example:\n  tidegate list add mirrors 192.0.2.0/24 deb.example.org")]
    Add(ListEntries),
    /// Remove entries from a list.
    ///
    /// Specify each entry as it appears in the list.
    #[command(after_help = "Example:\n  tidegate list remove mirrors 192.0.2.0/24")]
    Remove(ListEntries),
    /// Replace all entries of a list.
    ///
    /// If the list already has exactly these entries, nothing changes. Emptying a list requires confirmation
    /// or --yes.
    #[command(after_help = "Example:\n  tidegate list replace scanners --file scanners.txt")]
    Replace(ListEntries),
}

/// The name of an address list, and the entries to change.
#[derive(Args, Debug)]
pub struct ListEntries {
    /// Name of an `[[address_list]]` in the policy.
    pub name: String,
    /// Addresses, prefixes and host names.
    pub entries: Vec<String>,
    /// Read entries from this file, or from stdin with -.
    ///
    /// The file has one entry per line. Comments start with `#` or `;`.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

/// Arguments of `block`.
#[derive(Args, Debug)]
pub struct BlockArgs {
    /// Address or prefix to block. Omit it to list the current blocks.
    #[arg(value_name = "ADDRESS", value_parser = parse_prefix)]
    pub prefix: Option<IpNet>,
    /// Remove the block automatically after this time, such as 10m or 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration, requires = "prefix")]
    pub duration: Option<Duration>,
    /// Reason for the block, which is shown in the list of blocks.
    #[arg(long, value_name = "TEXT", requires = "prefix")]
    pub why: Option<String>,
}

fn parse_prefix(text: &str) -> Result<IpNet, &'static str> {
    let prefix = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    prefix.map_err(|_| "expected an IP address, or a prefix such as 192.0.2.0/24")
}

pub(crate) fn parse_unblock_target(text: &str) -> Result<UnblockRequest, &'static str> {
    match u64::from_str_radix(text, 16) {
        Ok(_) => Ok(UnblockRequest::BlockId(text.to_owned())),
        Err(_) => parse_prefix(text).map(UnblockRequest::Prefix),
    }
}
