//! Command-line arguments of `group` and `node`.

use clap::Subcommand;
use std::path::PathBuf;

/// Subcommands of `group`.
#[derive(Subcommand, Debug)]
pub enum GroupCommand {
    /// List the redundancy groups with their virtual addresses, active node and standbys.
    ///
    /// Exits with code 5 if a group has no active node or a split brain is possible.
    #[command(after_help = "Examples:\n  tidegate group list\n  tidegate group list -o json")]
    List,
    /// Show each node's role in a redundancy group, and the reason for any node that is not ready.
    ///
    /// A node is `active`, `standby`, `unreachable` or `ineligible`. An ineligible node has priority 0, is
    /// drained, has none of the group's interfaces, or has a virtual address assigned in Linux. The exit
    /// codes are those of `group list`.
    #[command(after_help = "Example:\n  tidegate group show 1")]
    Show {
        /// Redundancy group number.
        id: u8,
    },
    /// Let node priorities choose the active node again, after a manual switchover or failover.
    ///
    /// This command does not move the group by itself. If `preempt` is set, the group moves to the node with
    /// the highest priority after `hold_s` seconds.
    #[command(after_help = "Example:\n  tidegate group reset 1")]
    Reset {
        /// Redundancy group number.
        id: u8,
    },
}

/// Subcommands of `node`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Check node.toml for errors that would keep the daemon from starting.
    ///
    /// The command also checks that `control.read_group` exists. On a standalone node, it checks the policy
    /// file. On a cluster member, it checks that the configured role is the member's role. The exit code is 2
    /// if there are errors.
    ///
    /// Does not need the daemon, and changes nothing. Does not check interfaces, CPUs or memory. Run the
    /// command as root, so that it can read `cluster.directory`.
    ///
    /// With -o json, prints `file`, `ok`, `errors` (a count), `diagnostics` (errors in the file) and
    /// `startup_errors` (the other errors). `startup_warnings` says why the daemon would start without the
    /// text of its policy file.
    #[command(after_help = "Example:\n  tidegate node check && systemctl restart tidegate")]
    Check {
        /// Node configuration file (node.toml).
        #[arg(long, value_name = "FILE", default_value = "/etc/tidegate/node.toml")]
        config: PathBuf,
    },
    /// Drain this node for maintenance, moving its redundancy groups to other nodes.
    ///
    /// The node does not become active for any group until you run `node undrain`. A restart does not end the
    /// drain. Existing sessions continue, and the node still forwards traffic that reaches it by other
    /// routes.
    ///
    /// A group does not move while all other nodes are less healthy than this node. In that case, this node
    /// stays active for the group, and the exit code is 5. The same holds for the routes of a node with a ready file.
    ///
    /// With --yes, a node that reaches no other node withdraws its routes and fails /readyz until one returns. The
    /// command never prompts.
    #[command(after_help = "\
Example:
  # Restart a node without interrupting traffic.
  tidegate node drain && systemctl restart tidegate
  # Repeat until the reply contains \"ok\":true.
  curl -s --unix-socket /run/tidegate/control.sock http://localhost/readyz
  tidegate node undrain")]
    Drain,
    /// Allow this node to become active for redundancy groups again.
    Undrain,
    /// Accept an intended difference between nodes, such as a different uplink.
    ///
    /// An accepted difference is still shown, but no longer counts as a problem. `tidegate status` names the
    /// differences that count as problems. All nodes honour the acceptance, but only this node stores it, so
    /// list or undo it on this node. A node can accept at most 64 differences.
    ///
    /// If you give no arguments, the command lists the differences and shows which of them are accepted.
    #[command(after_help = "\
Examples:
  # Stop warning that the nodes have different routes to zone wan.
  # (way:ZONE means the routes to that zone.)
  tidegate node accept way:wan
  # Undo that: --again means \"warn again\".
  tidegate node accept --again way:wan")]
    Accept {
        /// Differences to accept: way:ZONE (the route to a zone), table:ID (a routing table that an `ip rule`
        /// selects), zone:PORT (an interface's zone), mtu:PORT (an interface's MTU), service:NAME (a virtual service without its program)
        /// or silent:PORT (a port on which the nodes are isolated from each other). PORT is the name of a `[[port]]`.
        names: Vec<String>,
        /// Undo the acceptance, so that the difference counts as a problem again.
        #[arg(long, requires = "names")]
        again: bool,
    },
}
