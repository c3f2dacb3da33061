//! Command-line arguments of `cluster`.

use super::policy::parse_duration;
use clap::{Subcommand, ValueEnum};
use std::path::PathBuf;
use std::time::Duration;

/// Subcommands of `cluster`.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster with this node as its first member.
    ///
    /// Creates the cluster's certificate authority (CA) and this node's certificate. The active policy
    /// becomes revision 1. Traffic is not interrupted.
    ///
    /// To add a node, run `cluster token create` on this node and `cluster join` on the new node.
    #[command(after_help = "\
Examples:
  tidegate cluster init --name edge --address 10.90.0.1
  tidegate cluster init --name edge --node fw-1 \\
      --address 10.90.0.1 --address 192.0.2.1:7400")]
    Init {
        /// Cluster name (letters, digits, - and _).
        #[arg(long)]
        name: String,
        /// Name of this node in the cluster (default: the configured name).
        ///
        /// The new name appears in session logs after the daemon's next restart.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Address at which other members reach this node (default port: UDP 7400).
        ///
        /// Repeat this option for each heartbeat path, with the preferred path first. A node can have up to 8
        /// paths.
        #[arg(long = "address", value_name = "IP[:PORT]", required = true, num_args = 1..)]
        addresses: Vec<String>,
        /// Succeed without a change if this node is already a member of a cluster with this name.
        #[arg(long)]
        if_needed: bool,
    },
    /// Join this node to a cluster, using a join token.
    ///
    /// The token contains the cluster's fingerprint and a secret. The node sends the secret only after it has
    /// verified that fingerprint. After joining, the node enforces the cluster's policy instead of its policy
    /// file. If the cluster's reply is lost, you can safely run the same command again.
    ///
    /// The node discards its own address lists and blocks, and keeps a copy in its state directory. If it has
    /// list entries or permanent blocks, the command asks for confirmation on a terminal. Without a terminal,
    /// it then requires --yes and otherwise exits with code 4.
    #[command(override_usage = "tidegate cluster join [OPTIONS] <TOKEN> --address <IP[:PORT]>...")]
    #[command(after_help = "\
Examples:
  tidegate cluster join tidegate-join-1-... --address 10.90.0.2
  tidegate cluster join token.txt --address 10.90.0.2
  ssh fw-1 tidegate cluster token create \\
      | tidegate cluster join - --address 10.90.0.2")]
    Join {
        /// Join token, a file that contains the token, or - for stdin.
        token: String,
        /// Name of this node in the cluster (default: the configured name).
        ///
        /// The new name appears in session logs after the daemon's next restart.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
        /// Address at which other members reach this node (default port: UDP 7400).
        ///
        /// Repeat this option for each heartbeat path, with the preferred path first. A node can have up to 8
        /// paths.
        #[arg(long = "address", value_name = "IP[:PORT]", required = true, num_args = 1..)]
        addresses: Vec<String>,
        /// Succeed without a change if this node is already a member of the token's cluster.
        ///
        /// The token is then not used up, and may already be used or expired.
        #[arg(long)]
        if_needed: bool,
    },
    /// Create, list and revoke single-use join tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show the Raft leader, quorum, policy, certificate and members, as seen by this node.
    ///
    /// Exits with code 5 if the cluster cannot accept changes, for example without a quorum. The exit code is
    /// also 5 if this node was removed, was fenced by `cluster recover`, has a failed Raft store or cannot
    /// enforce the cluster's policy.
    Status,
    /// List the members with their role, addresses, connection state and active policy revision.
    Members,
    /// Show session table occupancy for each node and for the cluster.
    ///
    /// OWNED counts the sessions that the node owns. USED also includes replicas of other nodes' sessions.
    /// For the cluster's occupancy, each session is counted once, and the total is divided by the capacity of
    /// the smallest session table.
    ///
    /// Also works on a standalone node. Exits with code 5 if the occupancy of a node is unknown.
    #[command(after_help = "\
Examples:
  tidegate cluster occupancy
  tidegate cluster occupancy -o json | jq .cluster.occupancy_percent")]
    Occupancy,
    /// Show how the loss of a member would affect sessions, virtual addresses and the policy.
    ///
    /// Exits with code 5 if traffic would be affected.
    #[command(after_help = "Examples:\n  tidegate cluster impact\n  tidegate cluster impact fw-1")]
    Impact {
        /// Member name or number (default: each member in turn).
        node: Option<String>,
    },
    /// Show the changes committed through Raft, with time, user, node and outcome.
    History {
        /// Show the history of aggressive ageing instead: when it started and stopped, and why.
        #[arg(long)]
        ageing: bool,
    },
    /// Gracefully move redundancy groups to another node, without packet loss.
    ///
    /// Waits up to 60 seconds until the target node has all sessions, then makes that node the active node
    /// for the virtual addresses. If the target has a health problem that the active node does not have, the
    /// command names the problem, moves nothing and exits with code 4.
    ///
    /// The group then stays on the target node, regardless of node priorities, until the group is moved again
    /// or you run `group reset`.
    #[command(after_help = "\
Examples:
  tidegate cluster switchover --to fw-2
  tidegate cluster switchover --group 1 --to fw-2")]
    Switchover {
        /// Move only this redundancy group (default: all groups that are active on other nodes).
        #[arg(long, value_name = "ID")]
        group: Option<u8>,
        /// Node that becomes active (name or number).
        #[arg(long, value_name = "NODE")]
        to: String,
        /// Succeed without a change if the node is already active for all selected groups.
        #[arg(long)]
        if_needed: bool,
    },
    /// Force an immediate failover, without waiting for session sync or health monitors.
    ///
    /// Use this command when `switchover` is refused. A connection breaks if its session has not been
    /// replicated to the target node yet. The failover is still refused if the target is drained, has
    /// priority 0 or cannot serve the virtual addresses.
    ///
    /// On a terminal, the command shows what may be lost and asks for confirmation. Without a terminal, it
    /// requires --yes and otherwise exits with code 4.
    #[command(after_help = "Example:\n  tidegate cluster failover --to fw-2 --yes")]
    Failover {
        /// Move only this redundancy group (default: all groups that are active on other nodes).
        #[arg(long, value_name = "ID")]
        group: Option<u8>,
        /// Node that becomes active (default: this node).
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
    },
    /// Permanently remove a member from the cluster.
    ///
    /// The removed node denies all traffic from then on, and its member number is never reused. To bring the
    /// node back, rename its cluster directory, copy its `services*` files into a new one, and then join the
    /// node to the cluster again.
    ///
    /// On a terminal, the command asks for confirmation. Without a terminal, it requires --yes and otherwise
    /// exits with code 4.
    #[command(after_help = "\
Examples:
  tidegate cluster remove fw-2
  tidegate cluster remove 2 --yes
  tidegate cluster remove --stolen fw-2")]
    Remove {
        /// Member name or number.
        node: String,
        /// Also replace the cluster's certificate authority (CA). Use this option if the member's machine,
        /// disk or backup is compromised.
        ///
        /// The keys on that machine then no longer give access to the cluster. This option also works for a
        /// node that has already been removed. Any member that is unreachable during the replacement must
        /// join the cluster again.
        #[arg(long)]
        stolen: bool,
    },
    /// Rotate the keys and certificates of all members.
    ///
    /// No connection is lost. Certificates are also renewed automatically. Exits with code 5 if the rotation
    /// fails on a member.
    Rotate,
    /// Recover the cluster from this node alone, after quorum is permanently lost.
    ///
    /// Rebuilds the cluster as a new generation, from this node's copy of the policy and history. Any change
    /// that never reached this node is lost. All other members are removed. If one of them comes back, it
    /// denies all traffic until you join it to the cluster again.
    ///
    /// If the cluster still has a quorum, the command refuses to run and exits with code 4. On a terminal,
    /// the command asks for confirmation. Without a terminal, it requires --yes.
    #[command(after_help = "Example:\n  tidegate cluster recover --force")]
    Recover {
        /// Confirm that you want to recover the cluster without a quorum.
        #[arg(long, required = true)]
        force: bool,
    },
    /// Reissue this node's certificate offline, after all certificates have expired.
    ///
    /// Stop the daemon first, and start it again afterwards. The command works directly on the files in
    /// `cluster.directory`. It needs the CA key. Every firewall node has that key, but a witness does not.
    #[command(after_help = "Example:\n  tidegate cluster reissue --config /etc/tidegate/node.toml")]
    Reissue {
        /// Node configuration file (node.toml).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

/// Subcommands of `cluster token`.
#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Create a join token and print it.
    ///
    /// Anyone who has the token can use it to join the cluster once, so treat it like a password.
    #[command(after_help = "\
Examples:
  tidegate cluster token create
  tidegate cluster token create --role witness --ttl 1h")]
    Create {
        /// How long the token is valid.
        ///
        /// The range is 1s to 7d.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
        ttl: Duration,
        /// Role of the member that joins with this token.
        #[arg(long, value_enum, default_value_t = MemberRole::Node)]
        role: MemberRole,
    },
    /// List join tokens, without their secrets.
    List,
    /// Revoke a join token.
    Revoke {
        /// Token ID, as shown by `cluster token list`.
        id: String,
    },
}

/// Values of `--role`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum MemberRole {
    /// Forwards traffic and votes in Raft.
    Node,
    /// Only votes in Raft, as the tiebreaker for a pair of nodes.
    Witness,
}
