//! Command-line arguments of `list`.

use clap::{Args, Subcommand};
use std::path::PathBuf;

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
    Replace {
        #[command(flatten)]
        entries: ListEntries,
        #[command(flatten)]
        checks: FeedChecks,
    },
}

/// The name of an address list, and the entries to change.
#[derive(Args, Debug)]
pub struct ListEntries {
    /// Name of an `[[address_list]]` in the policy.
    pub name: String,
    /// Addresses, prefixes, ranges such as 192.0.2.10-192.0.2.20, and host names.
    pub entries: Vec<String>,
    /// Read entries from this file, or from stdin with -. Repeat the option for several files.
    ///
    /// The file has one entry per line. Two address columns are a range, or an address with its netmask.
    /// Further columns are ignored. Comments start with `#`, or with a `;` that no address follows. Convert
    /// JSON, hosts files and ipset dumps first; the error message shows how.
    #[arg(long, value_name = "FILE")]
    pub file: Vec<PathBuf>,
    /// Accept a list that the active policy does not declare, to fill it before a new policy uses it.
    #[arg(long)]
    pub undeclared: bool,
}

/// The checks that a downloaded list must pass.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct FeedChecks {
    /// Change nothing if there are fewer entries than this, or none in one of several files.
    #[arg(long, value_name = "COUNT")]
    pub min_entries: Option<u64>,
    /// Change nothing if the list would lose more than this share of its size.
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(..=100))]
    pub max_shrink: Option<u8>,
    /// Change nothing if a prefix, or a part of a range, is shorter than this.
    #[arg(long, value_name = "LENGTH", value_parser = clap::value_parser!(u8).range(..=128))]
    pub min_prefix_length: Option<u8>,
    /// Change nothing if an entry is a host name.
    #[arg(long)]
    pub no_host_names: bool,
}
