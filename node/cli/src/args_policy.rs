//! `policy`: the command line.

use clap::{Subcommand, ValueEnum};
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

/// `policy`.
#[derive(Subcommand, Debug)]
pub enum PolicyVerb {
    /// Check a policy file without a daemon: every error and warning, with file, line and column.
    ///
    /// Exit code 0 if it could be put in force (warnings are allowed), 2 if not.
    #[command(
        after_help = "Examples:\n  tidegate policy check policy.toml\n  tidegate policy check policy.toml -o json"
    )]
    Check {
        /// The policy file; `-` reads it from stdin.
        file: PathBuf,
    },
    /// Put a policy in force on every node of the cluster. Ask any node; it answers for all.
    ///
    /// The file is checked first; one with errors changes nothing (exit code 2). Then the cluster agrees on it
    /// as the next revision, and each node is waited for until its engines enforce it: a packet sees the old
    /// policy or the new one, never a mix, and live sessions are judged again before their next packet. The
    /// same text again changes nothing (exit code 0). Exit code 3: no quorum, nothing was changed, or the outcome
    /// is not known (the message says which). Exit code 5: agreed on, but a connected node does not enforce it
    /// yet; a node that is not connected is named and catches up by itself.
    ///
    /// What it changes is printed. A file of `policy export` says in its first line which revision it comes from. If it lacks
    /// what came in force since, it would undo that, and is refused without --base (exit code 4).
    ///
    /// If somebody is connected to one of the nodes themselves, by SSH for example, and could not connect again under
    /// the new policy, that is named, and nothing changes without --yes (exit code 4).
    ///
    /// With --confirm-within the policy is on trial: without a `policy confirm` in time every node goes back
    /// to the last confirmed one by itself, also when it cannot reach the others any more.
    #[command(after_help = "\
Examples:
  tidegate policy apply policy.toml --dry-run
  tidegate policy apply policy.toml --dry-run --watch 1h   what would it refuse until then?
  tidegate policy apply policy.toml --confirm-within 5m    then: tidegate policy confirm
  tidegate policy apply policy.toml --base 41              only if revision 41 is in force, whatever the file says
  tidegate policy apply policy.toml -o json | jq .revision")]
    Apply {
        /// The policy file; `-` reads it from stdin.
        file: PathBuf,
        /// Check it and print what would change; change nothing.
        #[arg(long)]
        dry_run: bool,
        /// Go on for so long, such as 1h, and say which new flows it would refuse that pass now.
        ///
        /// New flows of all nodes are judged beside the traffic. For each rule the first flow is shown that it lets in and
        /// the file would refuse, and the sums at the end, also after Ctrl-C.
        #[arg(long, value_name = "DURATION", value_parser = duration, requires = "dry_run")]
        watch: Option<Duration>,
        /// Fall back to the last confirmed policy unless confirmed in this time, such as 30s or 5m.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        confirm_within: Option<Duration>,
        /// The revision that must be in force now: another one means that somebody else was faster.
        ///
        /// It counts, and not what the file says of the revision that it comes from.
        #[arg(long, value_name = "REV")]
        base: Option<u32>,
    },
    /// Keep a policy that came in force with --confirm-within.
    Confirm {
        /// Which revision; without it the one that waits.
        #[arg(value_name = "REV")]
        revision: Option<u32>,
    },
    /// The policy in force on this node: revision, source, rules in order, and how often each matched.
    #[command(
        after_help = "Examples:\n  tidegate policy show\n  tidegate policy show --effective\n  tidegate policy show 41"
    )]
    Show {
        /// Another revision of the cluster's policy (without hits).
        #[arg(value_name = "REV")]
        revision: Option<u32>,
        /// Also print every flow setting in force and where it comes from.
        #[arg(long)]
        effective: bool,
        /// Only rules that have matched nothing on any node for so long, and have no session.
        ///
        /// A rule is left out while some node has not counted it for that long. Exit code 5 if a node does not answer.
        #[arg(long, value_name = "DURATION", value_parser = duration, conflicts_with = "revision")]
        unused: Option<Duration>,
    },
    /// Compare a policy file, or an earlier revision, with the policy in force; or two revisions.
    ///
    /// Prints a unified diff, nothing when they are the same: `-` is in force (or in the first revision), `+` is
    /// in the file (or in the other revision). A number is a revision; write ./41 for a file of that name. A file
    /// with errors is refused with its findings (exit code 2). Exit code 0 otherwise, whether or not they differ;
    /// scripts read `changed` of `-o json`.
    #[command(after_help = "\
Examples:
  tidegate policy diff policy.toml
  tidegate policy diff 41          what a rollback to revision 41 would change
  tidegate policy diff 41 42
  tidegate policy diff policy.toml -o json | jq .changed")]
    Diff {
        /// The policy file to compare with, or a revision.
        #[arg(value_name = "FILE|REV")]
        first: String,
        /// Another revision: compare the first with this one.
        #[arg(value_name = "REV")]
        second: Option<u32>,
    },
    /// Every policy revision of the cluster: when, by whom, and what became of it.
    History,
    /// Put the text of an earlier revision in force again, as a new revision.
    ///
    /// As `policy apply` of that text: checked, agreed on, waited for, with the same exit codes.
    #[command(
        after_help = "Examples:\n  tidegate policy diff 41\n  tidegate policy rollback 41 --confirm-within 5m"
    )]
    Rollback {
        /// The revision whose text comes back.
        #[arg(value_name = "REV")]
        revision: u32,
        /// Fall back to the last confirmed policy unless confirmed in this time, such as 30s or 5m.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        confirm_within: Option<Duration>,
        /// The revision that must be in force now: another one means that somebody else was faster.
        #[arg(long, value_name = "REV")]
        base: Option<u32>,
    },
    /// Print the policy in force as it was written, comments and all. In a cluster the first line says which revision it is.
    #[command(
        after_help = "Examples:\n  tidegate policy export > policy.toml\n  tidegate policy export 41 > before.toml"
    )]
    Export {
        /// Another revision of the cluster's policy.
        #[arg(value_name = "REV")]
        revision: Option<u32>,
    },
    /// Turn another firewall's configuration into a policy file, without a daemon.
    ///
    /// Nothing passes the result that the source denies: where a part cannot be taken over, a deny holds more and a
    /// permit less. The policy file goes to stdout, a summary of such differences to stderr. Exit code 0 if there are
    /// none, 5 if there are, 1 if the policy cannot be put in force, 2 if nothing is imported.
    #[command(after_help = "\
Examples:
  tidegate policy import --from nftables --zone wan=eth0 --zone lan=eth1,eth2 > policy.toml   (on the router, as root)
  tidegate policy import --from nftables ruleset.json > policy.toml                           (`nft -j list ruleset`)
  tidegate policy import --from iptables rules.v4 rules.v6 > policy.toml                      (`iptables-save -c`)
  tidegate policy import --from junos fw.set > policy.toml      (`show configuration`, with `| display set` or without)
  tidegate policy import --from junos fw.set --verbose > policy.toml
  tidegate policy import --from fortios fw.conf > policy.toml   (a backup, or `config system session-ttl` ... `end`)
  tidegate policy import --from junos fw.set -o json | jq .findings")]
    Import {
        /// Whose configuration it is.
        #[arg(long, value_name = "VENDOR", value_enum)]
        from: ImportVendor,
        /// The logical system, tenant or VDOM to import, instead of the main one.
        #[arg(long, value_name = "NAME")]
        context: Option<String>,
        /// nftables and iptables: a zone with its interfaces. Default: a zone for each interface.
        #[arg(long = "zone", value_name = "NAME=INTERFACE,...", value_parser = zone)]
        zones: Vec<(String, Vec<String>)>,
        /// nftables and iptables: the router's addresses on an interface. Name all of them, or none.
        #[arg(long = "address", value_name = "INTERFACE=ADDRESS,...", value_parser = addresses)]
        addresses: Vec<(String, Vec<IpAddr>)>,
        /// FortiOS: policies with inspection profiles become plain permits, in place of denies.
        #[arg(long)]
        without_inspection: bool,
        /// Say of every line why it was not taken, or what was changed.
        #[arg(long)]
        verbose: bool,
        /// The configuration, as text. nftables and iptables: then what `iptables-save` and `ip6tables-save` print, if
        /// needed; without a file, the rules that are in force on this machine.
        #[arg(value_name = "FILE", required_if_eq_any = [("from", "junos"), ("from", "fortios")])]
        files: Vec<PathBuf>,
    },
    /// Read the policy file again and put it in force, on a node that is in no cluster.
    ///
    /// A file with errors changes nothing: its findings are printed and the exit code is 2. A member of a
    /// cluster refuses: there a policy is agreed on, with `policy apply`. Whoever is connected to the node itself, and
    /// could not connect again, is named, and nothing changes without --yes (exit code 4).
    ///
    /// With --confirm-within the policy before comes back unless `policy confirm` is given in time. A restart ends the
    /// trial, and reads the file.
    #[command(
        after_help = "Example:\n  tidegate policy reload --confirm-within 5m    then: tidegate policy confirm"
    )]
    Reload {
        /// Fall back to the policy before unless confirmed in this time, such as 30s or 5m.
        #[arg(long, value_name = "DURATION", value_parser = duration)]
        confirm_within: Option<Duration>,
    },
}

/// `policy import --from`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum ImportVendor {
    /// Juniper Junos, as `set` lines or in braces.
    Junos,
    /// Fortinet FortiOS: a backup, or the `config system session-ttl` block alone.
    Fortios,
    /// Linux: what `nft -j list ruleset` prints.
    Nftables,
    /// Linux: what `iptables-save -c` prints, and `ip6tables-save -c`.
    Iptables,
}

/// `lan=eth1,eth2`.
fn zone(text: &str) -> Result<(String, Vec<String>), String> {
    named_list(text).ok_or_else(|| "write a zone and its interfaces, such as lan=eth1,eth2".to_owned())
}

/// `eth0=192.0.2.1,2001:db8::1`. A prefix length, as `ip address` shows it, says nothing here.
fn addresses(text: &str) -> Result<(String, Vec<IpAddr>), String> {
    let address = |text: &String| text.split('/').next()?.parse().ok();
    named_list(text)
        .and_then(|(interface, list)| Some((interface, list.iter().map(address).collect::<Option<_>>()?)))
        .ok_or_else(|| "write an interface and its addresses, such as eth0=192.0.2.1,2001:db8::1".to_owned())
}

fn named_list(text: &str) -> Option<(String, Vec<String>)> {
    let (name, list) = text.split_once('=')?;
    let list: Vec<_> = list.split(',').map(|word| word.trim().to_owned()).collect();
    (!name.is_empty() && !list.iter().any(String::is_empty)).then(|| (name.to_owned(), list))
}

/// Plain seconds, or such as `30s`, `5m`, `1h`.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let plain = text.parse().ok().map(Duration::from_secs);
    let duration = plain.or_else(|| humantime::parse_duration(text).ok());
    duration.ok_or_else(|| "no duration; write seconds, or such as 30s, 5m, 1h".to_owned())
}
