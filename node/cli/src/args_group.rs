//! `group`, `node`: the command line.

use clap::Subcommand;

/// `group`.
#[derive(Subcommand, Debug)]
pub enum GroupVerb {
    /// List the redundancy groups with their virtual addresses, active node and standbys.
    #[command(after_help = "Examples:\n  tidegate group list\n  tidegate group list -o json")]
    List,
    /// Show each node's role in a redundancy group, and why a node is not ready.
    #[command(after_help = "Example:\n  tidegate group show 1")]
    Show {
        /// Redundancy group number.
        id: u8,
    },
    /// Restore selection by priority after a manual switchover or failover.
    ///
    /// This command does not move the group by itself. If `preempt` is set, the group moves to the node with
    /// the highest priority after `hold_s` seconds.
    #[command(after_help = "Example:\n  tidegate group reset 1")]
    Reset {
        /// Redundancy group number.
        id: u8,
    },
}

/// `node`.
#[derive(Subcommand, Debug)]
pub enum NodeVerb {
    /// Drain this node for maintenance, moving its redundancy groups to other nodes.
    ///
    /// The node does not become active for any group until `node undrain`, even after a restart. Existing
    /// sessions continue, and the node still forwards traffic that reaches it by other routes.
    ///
    /// If every other node is less healthy for a group, this node stays active for that group for now, and
    /// the exit code is 5.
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
    /// An accepted difference is still shown, but no longer counts as a problem. Accepting it on one node
    /// applies to the whole cluster. `tidegate status` names the differences that count as problems.
    ///
    /// Without a name, lists the differences and shows which of them are accepted.
    #[command(
        after_help = "Examples:\n  tidegate node accept way:wan\n  tidegate node accept --again way:wan"
    )]
    Accept {
        /// Differences to accept: way:ZONE (the route to a zone), zone:PORT or mtu:PORT, where PORT is a
        /// `[[port]]` name.
        names: Vec<String>,
        /// Undo the acceptance, so that the difference counts as a problem again.
        #[arg(long, requires = "names")]
        again: bool,
    },
}
