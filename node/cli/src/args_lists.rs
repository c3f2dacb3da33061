//! The verbs about address lists and blocks.

use super::args_policy::duration;
use clap::{Args, Subcommand};
use ipnet::IpNet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;
use tidegate_api::UnblockRequest;

/// `list ...`.
#[derive(Subcommand, Debug)]
pub enum ListVerb {
    /// All lists, or the entries of one.
    #[command(after_help = "Examples:\n  tidegate list show\n  tidegate list show scanners > scanners.txt")]
    Show {
        /// The list whose entries are wanted, one a line.
        name: Option<String>,
    },
    /// Put entries into a list, on all nodes.
    #[command(after_help = "Example:\n  tidegate list add mirrors 192.0.2.0/24 deb.example.org")]
    Add(ListEntries),
    /// Take entries out, as they stand in it.
    #[command(after_help = "Example:\n  tidegate list remove mirrors 192.0.2.0/24")]
    Remove(ListEntries),
    /// Make these all that a list holds. The same content changes nothing; emptying it needs --yes.
    #[command(after_help = "Example:\n  tidegate list replace scanners --file scanners.txt")]
    Replace(ListEntries),
}

/// A list, and entries.
#[derive(Args, Debug)]
pub struct ListEntries {
    /// An [[address_list]] of the policy.
    pub name: String,
    /// Addresses, prefixes and host names.
    pub entries: Vec<String>,
    /// A file with one entry a line, and comments behind `#` or `;`. `-` is the standard input.
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,
}

/// `block`.
#[derive(Args, Debug)]
pub struct BlockArgs {
    /// An address or a prefix. Without one, the blocks are listed.
    #[arg(value_name = "ADDRESS", value_parser = prefix)]
    pub prefix: Option<IpNet>,
    /// End it by itself after this time, such as 10m or 1h.
    #[arg(long = "for", value_name = "DURATION", value_parser = duration, requires = "prefix")]
    pub lasts: Option<Duration>,
    /// For whoever wonders later.
    #[arg(long, value_name = "TEXT", requires = "prefix")]
    pub why: Option<String>,
}

fn prefix(text: &str) -> Result<IpNet, &'static str> {
    let prefix = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
    prefix.map_err(|_| "write an address, or a prefix such as 192.0.2.0/24")
}

pub(super) fn block_named(text: &str) -> Result<UnblockRequest, &'static str> {
    match u64::from_str_radix(text, 16) {
        Ok(_) => Ok(UnblockRequest::Number(text.to_owned())),
        Err(_) => prefix(text).map(UnblockRequest::Prefix),
    }
}
