//! Command-line arguments of `policy`.

use clap::{Subcommand, ValueEnum};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// Subcommands of `policy`.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    /// Check a policy file for errors and warnings.
    ///
    /// Reports each finding with its file, line and column. Does not need the daemon. Exits with code 0 if
    /// the policy can be applied, even if there are warnings. Otherwise the exit code is 2.
    #[command(after_help = "\
Examples:
  tidegate policy check policy.toml
  tidegate policy check policy.toml -o json")]
    Check {
        /// Policy file, or - for stdin.
        file: PathBuf,
    },
    /// Apply a policy to every node of the cluster.
    ///
    /// Run this command on any node. The command checks the file and commits it through Raft as the next
    /// revision. It then waits until each node enforces the new policy, and prints the first 100 lines of the
    /// diff. Every packet is evaluated against either the old or the new policy, never a mix. Each existing
    /// session is checked against the new policy before its next packet is forwarded. The output names any
    /// unreachable node. That node loads the new policy automatically when it reconnects.
    ///
    /// With --confirm-within (commit-confirm), you must run `policy confirm` in time. Otherwise every node
    /// rolls back to the last confirmed policy by itself, even if it can no longer reach the other members.
    ///
    /// A file from `policy export` records its revision in the first line. If the policy has changed since
    /// the export, applying the file would undo those changes. The command then refuses the file with exit
    /// code 4, unless you give --base.
    ///
    /// A new policy can cut off a connection to a firewall node, such as your SSH session. In that case, the
    /// command shows the connection and exits with code 4. Add --yes to apply the policy anyway.
    ///
    /// The command also exits with code 4 if the file replaces a working WireGuard `public_key` with a key
    /// that no node has, or if a redundancy group names a `[[port]]` that no node has. Add --yes to apply the
    /// policy anyway. If a member's release is too old for a policy key, upgrade that member first.
    ///
    /// If the file would remove WireGuard peers, the command names them. On a terminal, it also asks for
    /// confirmation, unless you give --yes.
    ///
    /// If the same text is already active, nothing changes and the exit code is 0. If the file has errors,
    /// nothing changes and the exit code is 2.
    ///
    /// Exit code 3 has two possible causes: there was no quorum and nothing changed, or the outcome is
    /// unknown. The error message gives the cause. Exit code 5 means that the cluster accepted the policy,
    /// but a connected node still does not enforce it after 10 seconds. Disconnected nodes do not affect the
    /// exit code.
    #[command(after_help = "\
Examples:
  tidegate policy apply policy.toml --dry-run
  tidegate policy apply policy.toml -o json | jq .revision
  # Watch live traffic for an hour to see what the new policy would deny.
  tidegate policy apply policy.toml --dry-run --watch 1h
  # Roll back automatically unless confirmed within five minutes.
  tidegate policy apply policy.toml --confirm-within 5m
  tidegate policy confirm
  # Apply only if revision 41 is still active.
  tidegate policy apply policy.toml --base 41")]
    Apply {
        /// Policy file, or - for stdin.
        file: PathBuf,
        /// Check the policy and show what would change, without applying it.
        ///
        /// Makes the same checks as a real apply, and counts the sessions that would be closed. Also works on
        /// a standalone node.
        #[arg(long)]
        dry_run: bool,
        /// With --dry-run, watch live traffic for this long, such as 1h, and report flows that the new policy
        /// would deny.
        ///
        /// Every node checks its new flows against the new policy as well as the active one. Traffic is not
        /// affected. The command looks for flows that are permitted now but would be denied, and shows the
        /// first such flow for each active rule. Totals are printed at the end, or after Ctrl-C. With -o
        /// json, one object is printed at the end, with the totals under `watched`.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "dry_run")]
        watch: Option<Duration>,
        /// Roll back to the last confirmed policy unless `policy confirm` is run within this time, such as
        /// 30s or 5m.
        ///
        /// The range is 1s to 24h. Until you confirm, sessions that the new policy denies forward no packets
        /// but keep their state, so they can resume after a rollback.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        confirm_within: Option<Duration>,
        /// Apply only if this revision is active, to guard against concurrent changes.
        ///
        /// Overrides the revision recorded in the first line of an exported file. If another revision is
        /// active, nothing changes and the exit code is 1.
        #[arg(long, value_name = "REV")]
        base: Option<u32>,
        /// Keep the WireGuard peers that commands have added.
        ///
        /// Appends each active peer that no applied file has contained, with its preshared key. A peer that
        /// you delete from the file is still removed. If the policy changes meanwhile, nothing is applied and
        /// the exit code is 1.
        #[arg(long)]
        keep_peers: bool,
        /// Remove the WireGuard peers that commands have added and the file omits.
        ///
        /// Without this flag or --keep-peers, such a file needs confirmation on a terminal, and otherwise
        /// gives exit code 4, even with --yes.
        #[arg(long, conflicts_with = "keep_peers")]
        remove_peers: bool,
        /// One line of up to 200 characters for `policy history`.
        #[arg(long, short = 'm', value_name = "TEXT")]
        comment: Option<String>,
    },
    /// Edit the active policy in $EDITOR, and apply it.
    ///
    /// Shows the effect and, on a terminal, asks before it applies the change. It has the guards of `apply`,
    /// and fails if another revision has become active meanwhile. A failure keeps the edited file.
    #[command(after_help = "Example:\n  tidegate policy edit --comment 'open port 8080' --confirm-within 5m")]
    Edit {
        /// Roll back unless `policy confirm` is run within this time.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        confirm_within: Option<Duration>,
        /// One line of up to 200 characters for `policy history`.
        #[arg(long, short = 'm', value_name = "TEXT")]
        comment: Option<String>,
    },
    /// Confirm a policy applied with --confirm-within, so that it is not rolled back.
    Confirm {
        /// Revision to confirm (default: the one awaiting confirmation).
        #[arg(value_name = "REV")]
        revision: Option<u32>,
    },
    /// Show this node's active policy: revision, source, and rules with their hit counts.
    #[command(after_help = "\
Examples:
  tidegate policy show
  tidegate policy show --effective
  tidegate policy show 41")]
    Show {
        /// Show this revision instead, without hit counts.
        #[arg(value_name = "REV")]
        revision: Option<u32>,
        /// Also show the effective value of every flow setting, and where that value comes from.
        #[arg(long)]
        effective: bool,
        /// Show only unused rules: those that have no sessions, and had no hits on any node during this
        /// period.
        ///
        /// A rule is listed only if all nodes have counted hits on that rule for the whole period. Exits with
        /// code 5 if a node does not respond.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "revision")]
        unused: Option<Duration>,
    },
    /// Compare a file or revision with the active policy, or compare two revisions.
    ///
    /// Prints a unified diff, or nothing if there is no difference. Lines marked `-` are from the active
    /// policy, and lines marked `+` are from the file or revision. If you compare two revisions, `-` marks
    /// the first revision and `+` marks the second. A plain number is read as a revision, so write ./41 for a
    /// file named 41.
    ///
    /// If the file has errors, the command prints them and exits with code 2. Otherwise it exits with code 0,
    /// whether or not the policies differ. In scripts, add --exit-code, or use -o json and read `changed`.
    #[command(after_help = "\
Examples:
  tidegate policy diff policy.toml
  tidegate policy diff policy.toml -o json | jq .changed
  tidegate policy diff 41 42
  # Show what a rollback to revision 41 would change.
  tidegate policy diff 41")]
    Diff {
        /// Policy file or revision to compare.
        #[arg(value_name = "FILE|REV")]
        first: String,
        /// Second revision, to compare with the first.
        #[arg(value_name = "REV")]
        second: Option<u32>,
        /// Exit with code 1 if the policies differ, and with code 0 if they are identical.
        #[arg(long)]
        exit_code: bool,
        /// Compare as `policy apply --keep-peers` would.
        #[arg(long, conflicts_with = "second")]
        keep_peers: bool,
    },
    /// List the cluster's policy revisions with their time, author and outcome.
    History,
    /// Roll back by applying an earlier revision as a new revision.
    ///
    /// Works like `policy apply` with the text of that revision, and has the same checks and exit codes.
    /// It omits the WireGuard peers that `gateway remove-peer` has revoked since, and names them.
    #[command(
        after_help = "Examples:\n  tidegate policy diff 41\n  tidegate policy rollback 41 --confirm-within 5m"
    )]
    Rollback {
        /// Revision to roll back to.
        #[arg(value_name = "REV")]
        revision: u32,
        /// Roll back to the last confirmed policy unless `policy confirm` is run within this time, such as
        /// 30s or 5m.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        confirm_within: Option<Duration>,
        /// Roll back only if this revision is active, to guard against concurrent changes.
        #[arg(long, value_name = "REV")]
        base: Option<u32>,
    },
    /// Print the active policy as it was written, including comments.
    ///
    /// In a cluster, the first line records the revision. `policy apply` uses this line to refuse an outdated
    /// export. Password hashes and preshared keys are omitted.
    #[command(after_help = "\
Examples:
  tidegate policy export > policy.toml
  tidegate policy export 41 > before.toml
  tidegate policy export --no-header > backup.toml")]
    Export {
        /// Export this revision instead of the active one.
        #[arg(value_name = "REV")]
        revision: Option<u32>,
        /// Omit the line that records the revision, so that `policy apply` accepts the file even if it
        /// reverts later changes.
        ///
        /// In JSON, omits `origin`.
        #[arg(long)]
        no_header: bool,
    },
    /// Save the policy with its secrets, lists and blocks.
    ///
    /// Unlike an export, the backup contains the password hashes, the WireGuard preshared keys, the entries
    /// of the address lists and the permanent blocks. It does not contain the key files that node.toml names.
    ///
    /// Run this command as root on a firewall node. The file gets mode 600, and replaces an existing file
    /// atomically. While a revision awaits confirmation, the command exits with code 4.
    #[command(after_help = "Example:\n  tidegate policy backup /root/tidegate-backup.json")]
    Backup {
        /// Backup file to write.
        file: PathBuf,
    },
    /// Load a backup into the cluster.
    ///
    /// Checks the whole file, and the policy as `policy apply` does. Then adds the blocks, fills the address
    /// lists, and activates the policy last. If the command is interrupted, run it again. On a new node, run
    /// `tidegate cluster init` first.
    #[command(after_help = "Example:\n  tidegate policy restore /root/tidegate-backup.json")]
    Restore {
        /// File that `policy backup` wrote.
        file: PathBuf,
    },
    /// Convert a Junos, FortiOS, nftables or iptables configuration to a policy file.
    ///
    /// The result never permits traffic that the original denies, except that 23:59 in a time window means the
    /// end of the day. If a rule cannot be converted exactly, the import makes a deny rule match more traffic,
    /// and a permit rule match less. The command prints the policy to stdout, and a summary of these differences
    /// to stderr. Does not need the daemon.
    ///
    /// The exit code is 0 if the conversion is exact, and 5 if the policy differs from the original. The exit
    /// code is 1 if the resulting policy cannot be applied, and 2 if nothing was imported. A flag that does
    /// not apply to the chosen format is rejected.
    #[command(after_help = "\
Examples:
  # The active nftables ruleset; run as root on the router.
  tidegate policy import --from nftables \\
      --zone wan=eth0 --zone lan=eth1,eth2 > policy.toml
  # A ruleset file, or the saved output of `nft -j list ruleset`.
  tidegate policy import --from nftables /etc/nftables.conf > policy.toml
  tidegate policy import --from nftables ruleset.json > policy.toml
  # Saved output of `iptables-save -c` and `ip6tables-save -c`.
  tidegate policy import --from iptables rules.v4 rules.v6 > policy.toml
  # Output of `show configuration`, with or without `| display set`.
  tidegate policy import --from junos fw.set --verbose > policy.toml
  tidegate policy import --from junos fw.set -o json | jq .findings
  # A FortiOS backup, or its `config system session-ttl` block.
  tidegate policy import --from fortios fw.conf > policy.toml")]
    Import {
        /// Format of the configuration to import.
        #[arg(long, value_name = "VENDOR", value_enum)]
        from: ImportVendor,
        /// Logical system, tenant or VDOM to import (default: the main configuration).
        #[arg(long, value_name = "NAME")]
        context: Option<String>,
        /// For nftables and iptables, define a zone and its interfaces (default: one zone per interface).
        #[arg(long = "zone", value_name = "NAME=INTERFACE,...", value_parser = parse_zone)]
        zones: Vec<(String, Vec<String>)>,
        /// For nftables and iptables, specify the router's own addresses on an interface. If you use this
        /// option, you must list all of the router's addresses.
        #[arg(long = "address", value_name = "INTERFACE=ADDRESS,...", value_parser = parse_interface_addresses)]
        addresses: Vec<(String, Vec<IpAddr>)>,
        /// For FortiOS, import policies that use inspection profiles as plain permit rules. By default, such
        /// policies become deny rules.
        #[arg(long)]
        without_inspection: bool,
        /// Convert ipsets, FQDN objects and denied Internet services to address lists that you fill.
        ///
        /// The summary shows the commands that fill the lists. Without this option, a deny rule that uses
        /// such an object is made to match more traffic.
        #[arg(long)]
        address_lists: bool,
        /// Time zone of the old firewall, such as Europe/Berlin, for rules that depend on the local time.
        ///
        /// A zone that the configuration names takes precedence. If the zone is unknown, the import skips such
        /// rules if they permit traffic, and makes them permanent if they deny it.
        #[arg(long, value_name = "IANA_NAME", value_parser = parse_time_zone)]
        time_zone: Option<String>,
        /// For Junos, ignore an unknown statement that denies no traffic.
        ///
        /// Copy the statement from the summary, and repeat the option for each statement. If the statement does
        /// deny traffic, the imported policy permits more than the original.
        #[arg(long, value_name = "STATEMENT")]
        harmless: Vec<String>,
        /// Explain every input line that the import skipped or changed.
        #[arg(long)]
        verbose: bool,
        /// Configuration file to import.
        ///
        /// For nftables and iptables, you can add further files with the output of `iptables-save` and
        /// `ip6tables-save`. If you give no file, this machine's active ruleset is imported.
        #[arg(value_name = "FILE", required_if_eq_any = [("from", "junos"), ("from", "fortios")])]
        files: Vec<PathBuf>,
    },
    /// Reload the policy file on a standalone node.
    ///
    /// If the file has errors, the command prints them, changes nothing and exits with code 2. A cluster
    /// member refuses to reload; use `policy apply` instead.
    ///
    /// A new policy can cut off a connection to the firewall node, such as your SSH session. In that case,
    /// the command shows the connection and exits with code 4. It also refuses to replace a working WireGuard
    /// `public_key` with a key that the node does not have. Add --yes to reload the policy anyway.
    ///
    /// With --confirm-within, the node rolls back to the previous policy unless you run `policy confirm` in
    /// time. Restarting the daemon cancels the pending rollback and loads the policy file.
    #[command(after_help = "\
Example:
  tidegate policy reload --confirm-within 5m
  tidegate policy confirm")]
    Reload {
        /// Roll back to the previous policy unless `policy confirm` is run within this time, such as 30s or
        /// 5m.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        confirm_within: Option<Duration>,
    },
}

/// Values of `policy import --from`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum ImportVendor {
    /// Juniper Junos, as `set` commands or in curly-brace format.
    Junos,
    /// Fortinet FortiOS: a backup, or just the `config system session-ttl` block.
    Fortios,
    /// Output of `nft -j list ruleset`.
    Nftables,
    /// Output of `iptables-save -c` and `ip6tables-save -c`.
    Iptables,
}

/// Parses a zone and its interfaces, such as `lan=eth1,eth2`.
fn parse_zone(text: &str) -> Result<(String, Vec<String>), String> {
    parse_named_list(text)
        .ok_or_else(|| "expected a zone and its interfaces, such as lan=eth1,eth2".to_owned())
}

/// Returns the name of a time zone as the database spells it.
fn parse_time_zone(text: &str) -> Result<String, String> {
    tidegate_rules::find_time_zone(text).and_then(|zone| zone.iana_name().map(str::to_owned)).ok_or_else(
        || {
            "expected a time zone that `timedatectl list-timezones` lists, such as Europe/Berlin or UTC"
                .to_owned()
        },
    )
}

/// Parses an interface and its addresses, such as `eth0=192.0.2.1,2001:db8::1`. Ignores prefix lengths.
fn parse_interface_addresses(text: &str) -> Result<(String, Vec<IpAddr>), String> {
    let parse_address = |text: &String| text.split('/').next()?.parse().ok();
    parse_named_list(text)
        .and_then(|(interface, list)| {
            Some((interface, list.iter().map(parse_address).collect::<Option<_>>()?))
        })
        .ok_or_else(|| {
            "expected an interface and its addresses, such as eth0=192.0.2.1,2001:db8::1".to_owned()
        })
}

fn parse_named_list(text: &str) -> Option<(String, Vec<String>)> {
    let (name, list) = text.split_once('=')?;
    let list: Vec<_> = list.split(',').map(|item| item.trim().to_owned()).collect();
    (!name.is_empty() && !list.iter().any(String::is_empty)).then(|| (name.to_owned(), list))
}

/// Parses a number of seconds, or a duration such as `30s`, `5m` or `1h`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    tidegate_api::value_text::parse_duration(text)
        .ok_or_else(|| "expected a number of seconds, or a duration such as 30s, 5m or 1h".to_owned())
}

/// Converts a duration to milliseconds for a request. A huge duration saturates, so that it cannot wrap around
/// into the range that the daemon accepts.
pub(crate) fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if 2^61 + 60 seconds wraps around to one minute.
    #[test]
    fn huge_duration_saturates_in_milliseconds() {
        assert_eq!(saturating_millis(Duration::from_secs(60)), 60_000);
        assert_eq!(saturating_millis(Duration::from_secs((1 << 61) + 60)), u64::MAX);
    }
}
