//! Command-line definition: top-level commands, filters and help texts.

pub(crate) mod blocks;
pub(crate) mod capture;
pub(crate) mod cluster;
pub(crate) mod drill;
pub(crate) mod drops;
pub(crate) mod explain;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod lists;
pub(crate) mod namespace;
pub(crate) mod policy;
pub(crate) mod probe;
pub(crate) mod schema;
pub(crate) mod status;
pub(crate) mod top;
pub(crate) mod tunnel;

use blocks::{BlockArgs, parse_unblock_target};
use capture::CaptureArgs;
use clap::{Parser, Subcommand, ValueEnum};
use cluster::ClusterCommand;
use drill::DrillCommand;
use drops::DropsArgs;
use gateway::GatewayCommand;
use group::{GroupCommand, NodeCommand};
use lists::ListCommand;
use policy::PolicyCommand;
use probe::ProbeCommand;
use status::StatusArgs;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use tidegate_api::{SessionQuery, UnblockRequest};
use tidegate_config::CONTROL_SOCKET_DEFAULT;
use top::TopArgs;
use tunnel::TunnelCommand;

/// Active/active stateful firewall for Linux.
///
/// The nodes of a cluster replicate their sessions and agree on one policy through Raft, so connections, NAT
/// and WireGuard tunnels survive the loss of a node. The systemd service `tidegate` runs the daemon (on a
/// witness, `tidegate-witness`). Most commands talk to the daemon through its control socket.
#[derive(Parser, Debug)]
#[command(
    name = "tidegate",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    args_override_self = true,
    max_term_width = 80
)]
#[command(after_help = "\
Examples:
  tidegate status
  tidegate policy edit
  tidegate policy check policy.toml
  tidegate policy apply policy.toml --confirm-within 5m
  tidegate session list --protocol tcp --destination-port 443
  tidegate explain tcp 10.0.4.7 192.0.2.10:443
  tidegate drops --follow
  tidegate session capture --destination-port 53 --write dns.pcapng
  tidegate block 198.51.100.7 --for 1h
  tidegate events --since 1h
  tidegate cluster switchover --to fw-2
  tidegate node drain

Files:
  /etc/tidegate/node.toml    Settings of this machine
  /etc/tidegate/policy.toml  Policy of a node that is not in a cluster
  /var/lib/tidegate          Cluster identity and Raft store

Exit codes:
  0  Success
  1  Error
  2  Invalid command line, configuration or policy
  3  Daemon unreachable, no quorum, or the outcome of a change is unknown
  4  Refused for safety, for example because confirmation is required
  5  Degraded, or a drill failed")]
pub struct Cli {
    /// Path of the daemon's control socket.
    #[arg(long, global = true, value_name = "SOCKET", env = "TIDEGATE_CONTROL", default_value = CONTROL_SOCKET_DEFAULT)]
    pub control: PathBuf,
    /// Output format.
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Skip the confirmation prompt for disruptive or irreversible changes.
    #[arg(long, global = true)]
    pub yes: bool,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// An endpoint of a flow: `192.0.2.10`, `192.0.2.10:443`, `2001:db8::1` or `[2001:db8::1]:443`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlowEndpoint {
    pub address: IpAddr,
    /// The port, if one was given.
    pub port: Option<u16>,
}

impl FromStr for FlowEndpoint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FlowEndpoint, Self::Err> {
        let without_port = text.parse().map(|address| FlowEndpoint { address, port: None });
        without_port
            .or_else(|_| {
                let socket_address: SocketAddr = text.parse()?;
                Ok::<_, std::net::AddrParseError>(FlowEndpoint {
                    address: socket_address.ip(),
                    port: Some(socket_address.port()),
                })
            })
            .map_err(|_| "expected an IP address, such as 192.0.2.10, 192.0.2.10:443 or [2001:db8::1]:443")
    }
}

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum OutputFormat {
    /// A table with the most important columns.
    Table,
    /// A table with all columns.
    Wide,
    /// JSON for scripts. Keys are in snake_case, and the key of a measurement includes the unit.
    Json,
}

/// The top-level subcommands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Run the firewall daemon in the foreground.
    ///
    /// The daemon first checks its configuration and capabilities, and explains how to fix any problem. It
    /// logs to stderr and runs until SIGTERM or SIGINT.
    ///
    /// Requires CAP_NET_ADMIN, CAP_NET_RAW and CAP_SYS_ADMIN. If the amount of locked memory is limited, the
    /// daemon also requires CAP_IPC_LOCK.
    ///
    /// On a standalone node, SIGHUP reloads the policy file, as `policy reload` does.
    #[command(after_help = "Example:\n  tidegate run --config /etc/tidegate/node.toml")]
    Run {
        /// Node configuration file (node.toml).
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Show the health of this node and any problems.
    ///
    /// Exits with code 5 if there is a problem. With `--require`, only that requirement decides the exit code.
    ///
    /// `-o wide` adds details about Raft, the cluster format, the certificate, replication, workers, fragment
    /// reassembly, routes and the fail-closed protections.
    #[command(after_help = "Examples:\n  tidegate status\n  tidegate status --require redundant --wait 5m")]
    Status(StatusArgs),
    /// Show a live view of nodes, top sessions and recent events.
    ///
    /// Shows the top sessions, the latest events, and how full each node's session table is compared with the
    /// ageing watermarks. Press r, b, d or m to sort by rate, bytes, duration or remaining time, and q to
    /// quit.
    ///
    /// Only the changed parts of the screen are redrawn. On a slow connection, use a longer --interval. Set
    /// NO_COLOR to disable colours.
    ///
    /// Exits with code 0 after q, Ctrl-C or SIGTERM. Without a terminal, the exit code is 2 unless you give
    /// --batch or -o json. JSON output requires --by.
    #[command(after_help = "\
Examples:
  tidegate top
  tidegate top --interval 10s --sort bytes --zone inside
  tidegate top --batch 1 > screen.txt
  tidegate top --by source --most bytes
  tidegate top --by port --most refused --interval 10s -o json")]
    Top(Box<TopArgs>),
    /// Show the event log: failovers, policy and membership changes.
    ///
    /// Merges the events of all nodes into one timeline. The timeline also shows when aggressive ageing
    /// started or stopped, and when nodes went up or down. Shows the latest 50 events by default, and gives
    /// the same result on any node.
    ///
    /// A cluster-wide event is shown once, with the time at which the first node recorded it. `-o wide` lists
    /// all nodes that recorded it. If a node does not respond, the output names that node and the exit code
    /// is 5.
    ///
    /// The log survives a restart, even after `kill -9`, but a power failure can lose the latest events. A
    /// terminal narrower than 110 columns shows sentences instead of a table, unless you give `-o wide`.
    #[command(after_help = "\
Examples:
  tidegate events
  tidegate events --since 2h
  tidegate events --since 2026-01-31T03:00:00Z
  tidegate events -o json | jq '.events[] | select(.kind == \"group\")'
  tidegate events --follow")]
    Events {
        /// Keep printing new events until Ctrl-C (with -o json, one object per line).
        ///
        /// Polls all nodes twice a second. The events of an unreachable node appear later, with their
        /// original timestamps.
        #[arg(short, long)]
        follow: bool,
        /// Show all events since this time. Give a UTC time, or a duration such as 2h for two hours ago.
        #[arg(long, value_name = "DURATION|TIME")]
        since: Option<String>,
    },
    /// List the firewall's interfaces, or release them to the kernel.
    #[command(subcommand)]
    Port(PortCommand),
    /// List, watch, capture and clear sessions.
    ///
    /// Every permitted flow has one session, which covers both directions and includes any NAT mapping.
    ///
    /// A filter with an unknown name or keyword is an error, and the message suggests the closest valid one.
    #[command(subcommand)]
    Session(Box<SessionCommand>),
    /// Check, apply, roll back and import firewall and NAT policy.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Manage the Raft cluster: members, switchover and failover.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Show redundancy groups, virtual addresses and active nodes.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Manage the VPN gateway: WireGuard peers and CONNECT-IP clients.
    #[command(subcommand)]
    Gateway(GatewayCommand),
    /// Manage the address lists that policy rules refer to.
    ///
    /// You can change the entries of a list without applying a new policy.
    #[command(subcommand)]
    List(ListCommand),
    /// Block an address or prefix on all nodes, or list the blocks.
    ///
    /// A block takes effect immediately. It denies all traffic from and to the address, and ends the existing
    /// sessions of that address. Blocks are checked before all rules, and also apply to the nodes' own
    /// services and to the VPN gateway.
    ///
    /// Blocking also works without a quorum, in which case the exit code is 5. A block can cut off a
    /// connection to a firewall node, such as your SSH session. In that case, the command shows the
    /// connection and requires --yes.
    ///
    /// A public NAT address is refused with exit code 4.
    #[command(after_help = "\
Examples:
  tidegate block 198.51.100.7 --for 1h --why \"port scan\"
  tidegate block")]
    Block(BlockArgs),
    /// Remove the block on an address or prefix.
    ///
    /// Names any overlapping blocks that remain. Also works without a quorum, in which case the exit code is
    /// 5.
    #[command(after_help = "Example:\n  tidegate unblock 198.51.100.7")]
    Unblock {
        /// Address or prefix to unblock, exactly as it was blocked. You can also give the block number that
        /// `tidegate block` lists.
        #[arg(value_name = "ADDRESS|NUMBER", value_parser = parse_unblock_target)]
        which: UnblockRequest,
        /// Remove only the blocks that have exactly this reason.
        #[arg(long, value_name = "TEXT")]
        why: Option<String>,
        /// Succeed without a change if there is no such block.
        #[arg(long)]
        if_needed: bool,
    },
    /// Check node.toml, drain this node, or accept differences.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Run failover and flood drills, and show their reports.
    #[command(subcommand)]
    Drill(DrillCommand),
    /// Show the status of session replication, or force a resync.
    #[command(subcommand)]
    Sync(SyncCommand),
    /// Trace a flow through routing, policy and NAT on every node.
    ///
    /// Shows how the first packet of the flow would be handled now: ingress interface, zones, route, matching
    /// rule with its line number, next hop and NAT. Then shows the existing sessions and recent drops between
    /// the two hosts. If another node would handle the packet differently, the output shows the difference.
    /// The command sends no packets, except ARP or NDP requests for the next hop.
    ///
    /// If you give only one address, the command shows how each node reaches that host. It also shows the
    /// host's sessions, and any of the host's recent flows that were dropped or got no reply.
    ///
    /// The dataplane itself makes these decisions, with its current NAT mappings and limits. Without --expect,
    /// the exit code is 0 whether the flow is permitted or denied, and 5 if a node does not respond.
    #[command(after_help = "\
Examples:
  tidegate explain tcp 10.0.4.7 192.0.2.10:443
  tidegate explain 10.0.4.7
  tidegate explain icmp 10.0.4.7 192.0.2.10
  tidegate explain tcp [2001:db8::7]:40000 [2001:db8:1::1]:22 --interface dmz
  tidegate explain tcp 10.0.4.7 192.0.2.10:443 --at '2026-01-31 03:12'
  tidegate explain tcp 10.0.4.7 192.0.2.10:22 --policy policy.toml --expect deny")]
    Explain {
        /// Protocol: tcp, udp, icmp, icmpv6, sctp, gre, esp or a number. To look up a host instead of a flow,
        /// give only the host's address.
        #[arg(value_name = "PROTOCOL|ADDRESS")]
        protocol: String,
        /// Source address, optionally with a port.
        ///
        /// The default is a new flow from port 49152. Give the port of an existing connection to see its
        /// session's path, which can differ from that of a new flow.
        #[arg(requires = "destination")]
        source: Option<FlowEndpoint>,
        /// Destination address, with a port if the protocol has ports.
        destination: Option<FlowEndpoint>,
        /// Interface or `[[port]]` on which the packet arrives (default: the interface that leads to the
        /// source address).
        ///
        /// If an Internet client addresses the public address of another uplink that has a route to the
        /// client, the default is that uplink.
        #[arg(long, value_name = "INTERFACE", requires = "source")]
        interface: Option<String>,
        /// Use the policy and the schedules as of this time. Give a time, which is in UTC unless it has an offset, or
        /// a duration such as 2h for two hours ago. A past time requires a cluster.
        ///
        /// A future time uses the current policy. The current zones and routes are always used.
        #[arg(long, value_name = "DURATION|TIME", requires = "source")]
        at: Option<String>,
        #[command(flatten)]
        test: explain::PolicyTestArgs,
    },
    /// Show drop counters by reason, or follow dropped flows live.
    ///
    /// The counters are for this node only. With --follow, the command shows drops on all nodes.
    ///
    /// If a worker is stalled, its counts are out of date and the exit code is 5.
    #[command(after_help = "\
Examples:
  tidegate drops --nonzero
  tidegate drops --follow
  tidegate drops --follow --source-prefix 10.0.4.7 -o json")]
    Drops(Box<DropsArgs>),
    /// Measure outages and packet loss between two hosts.
    ///
    /// Sends test traffic from a client to a server, and reports every gap, lost datagram and broken
    /// connection. Does not need the daemon.
    #[command(subcommand)]
    Probe(ProbeCommand),
    /// Collect this member's state into one archive.
    ///
    /// The archive has the status, events, drops, metrics, configuration, policy and cluster views. It contains
    /// names and addresses, but no key, token, password hash or comment from a file. It also has the kernel's
    /// interfaces and routes.
    ///
    /// If the daemon is stopped or hung, the command reads the event log and any `policy` file from disk. A cluster's
    /// active policy must then come from another member's bundle. Each request may take 10 seconds. The command
    /// names the missing parts, and exits with code 0 whenever it has written an archive.
    #[command(after_help = "Example:\n  tidegate support-bundle fw-1.tar")]
    SupportBundle {
        /// New tar file (default: tidegate-NODE-TIME.tar).
        file: Option<PathBuf>,
        /// Node configuration file (default: the daemon's, or else /etc/tidegate/node.toml).
        #[arg(long, value_name = "FILE")]
        config: Option<PathBuf>,
    },
    /// Connect this machine to a VPN gateway as a client.
    ///
    /// Uses CONNECT-IP over HTTP/3. Does not need the daemon.
    #[command(subcommand)]
    Tunnel(TunnelCommand),
    /// Run a VPN or an uplink client in a namespace.
    ///
    /// The units tidegate-namespace@NAME and tidegate-service@NAME call this command.
    #[command(after_help = "Example:\n  tidegate namespace check /etc/tidegate/namespaces/ipsec")]
    Namespace(namespace::NamespaceArgs),
    /// Print a shell completion script.
    #[command(after_help = "Example:\n  tidegate completions bash > /etc/bash_completion.d/tidegate")]
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Print the JSON Schema of a file, or the OpenAPI description.
    ///
    /// With a schema, an editor completes and checks the keys. Does not need the daemon.
    #[command(after_help = "Example:\n  tidegate schema policy > policy.schema.json")]
    Schema {
        /// What to describe.
        subject: schema::SchemaSubject,
    },
    /// Print the version.
    ///
    /// This is the installed program's version. `status` shows that of the running daemon.
    Version,
    /// Write the man pages of all commands (used to build packages).
    #[command(hide = true)]
    ManPages {
        /// Output directory, which is created if it does not exist.
        directory: PathBuf,
    },
    /// Pause the daemon that started this command (used internally by drills).
    #[command(hide = true)]
    HoldParent {
        /// Length of the pause in milliseconds.
        ms: u64,
    },
}

/// Subcommands of `port`.
#[derive(Subcommand, Debug)]
pub enum PortCommand {
    /// List the configured interfaces with their state, addresses and packet counters.
    ///
    /// `-o wide` adds the MAC address, MTU, bond members, drops and use of the fast path.
    List,
    /// Return interfaces to the kernel after you have stopped the daemon permanently.
    ///
    /// When the daemon stops, Tidegate's XDP or TC program stays attached and drops transit traffic. This command
    /// detaches that program. The kernel does not forward traffic until you also enable IP forwarding.
    /// Requires root, and the daemon must be stopped. While it runs, the exit code is 4.
    #[command(after_help = "Examples:\n  tidegate port release\n  tidegate port release eth1 eth2")]
    Release {
        /// Interfaces to release (default: all that have Tidegate's program).
        ///
        /// Without interface names, the command also deletes the saved `services` rules. A released interface is
        /// no longer restricted by them.
        #[arg(value_name = "INTERFACE")]
        interfaces: Vec<String>,
        /// Keep Tidegate's nftables rules, so that the node stays closed during a downgrade.
        #[arg(long)]
        keep_rules: bool,
    },
}

/// Subcommands of `sync`.
#[derive(Subcommand, Debug)]
pub enum SyncCommand {
    /// Show which peers are reachable and in sync, and their replication lag.
    ///
    /// LAG counts changes that have not been sent to the peer yet. PENDING shows the data that the peer has
    /// not acknowledged yet. `-o wide` adds counters for each record type, for each resync reason, and for
    /// rejected records. Exits with code 5 if replication has a problem.
    #[command(after_help = "Examples:\n  tidegate sync status\n  tidegate sync status -o wide")]
    Status,
    /// Resynchronise all sessions with the peers.
    ///
    /// Traffic is not interrupted. A resync is only needed if `session verify` finds differences. Exits with
    /// code 5 if a peer is not connected.
    #[command(after_help = "Examples:\n  tidegate sync resync\n  tidegate sync resync --peer fw-2")]
    Resync {
        /// Resync only with this peer (name or number).
        #[arg(long, value_name = "NODE")]
        peer: Option<String>,
    },
}

/// Subcommands of `session`.
#[derive(Subcommand, Debug)]
pub enum SessionCommand {
    /// List all sessions, or those that match the filters.
    ///
    /// The output is streamed, so piping it to `head` is fast even with many sessions. In a cluster, the list
    /// covers all nodes, and each node reports the sessions that it owns. If a node does not respond, the
    /// output names that node and the exit code is 5.
    ///
    /// A multicast session has an extra `leaf` row for each egress interface.
    #[command(after_help = "\
Examples:
  tidegate session list --protocol udp --destination-port 53
  tidegate session list --source-prefix 10.1.0.0/24 --limit 20
  tidegate session list --sort bytes:desc --limit 10
  tidegate session list --state established --min-duration 2h --interface eth0
  tidegate session list --node fw-2
  tidegate session list --local
  tidegate session list --policy trust/untrust/web -o json")]
    List {
        /// Maximum number of sessions to list (with --sort, the default is 1000 and the maximum is 100000).
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
        /// Sort by duration, idle, remaining, timeout, packets, bytes, protocol, state, source, destination,
        /// source-port or destination-port. Append :desc for descending order.
        #[arg(long, value_name = "FIELD[:desc]")]
        sort: Option<String>,
        /// Use only this node's session table, including replicas of other nodes' sessions.
        #[arg(long)]
        local: bool,
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
    },
    /// Show all details of one session, in both directions.
    #[command(after_help = "Example:\n  tidegate session show 1-6b01a2c3-42")]
    Show {
        /// Session ID, as shown by `session list`.
        id: String,
        /// Show the entry in this node's session table, even if another node owns the session.
        #[arg(long)]
        local: bool,
    },
    /// Print sessions as they are created, change state and end.
    ///
    /// Runs until Ctrl-C. With -o json, prints one object per line. If events occur faster than the output is
    /// read, the command skips some events and prints how many it skipped.
    #[command(after_help = "\
Examples:
  tidegate session watch --destination-port 443
  tidegate session watch --policy trust/untrust/web -o json")]
    Watch {
        /// Watch only this node's session table.
        #[arg(long)]
        local: bool,
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
    },
    /// Capture packets on all nodes into one pcapng file.
    ///
    /// Captures one session, or the traffic that matches the filters. Requires root. Use this command instead
    /// of tcpdump, which does not see forwarded traffic with native XDP.
    ///
    /// A forwarded packet is recorded twice: as it was received and as it was sent. A packet comment gives
    /// the firewall's verdict. Dropped packets are included. Exits with code 5 if the capture is incomplete,
    /// for example because a node failed.
    ///
    /// Ctrl-C and SIGTERM end a capture normally. The exit code is 1 if no session has the given ID, and 3 if
    /// the local daemon stops.
    ///
    /// With -o json, a final report gives `file`, `frames`, `size_bytes` and `ended_by` (`time`, `size`,
    /// `interrupted` or `daemon`). Each entry of `nodes` has `frames` and the maximum timestamp error,
    /// `clock_error_us`. Four keys explain missing packets: `left_out` (rate limit or full queue),
    /// `dropped_unseen` (packets of any flow that XDP or the kernel dropped), `is_lane_limit_reached` (some
    /// sessions stayed on the fast path) and `unheard` (why the node was unreachable).
    #[command(after_help = "\
Examples:
  tidegate session capture 1-6b01a2c3-42 -w session.pcapng
  tidegate session capture --source-prefix 10.0.4.7 --for 5m --snaplen 128 \\
      -w host.pcapng
  tidegate session capture --destination-port 53 -w - | tshark -r -")]
    Capture(Box<CaptureArgs>),
    /// Show session counts by protocol and state, and table occupancy.
    ///
    /// Shows the totals for the cluster, followed by each node. Each node counts the sessions that it owns.
    ///
    /// A session is either valid (forwarding), pending (in its TCP handshake), invalidated (expired, but its
    /// slot is not free yet) or now denied (IN DROP: the active policy denies it, and it is removed within a
    /// second).
    #[command(after_help = "\
Examples:
  tidegate session summary
  tidegate session summary --node fw-2 --protocol udp")]
    Summary {
        /// Use only this node's session table, including replicas of other nodes' sessions.
        #[arg(long)]
        local: bool,
        /// Which sessions to count.
        #[command(flatten)]
        filter: SessionQuery,
    },
    /// Check that all nodes have the same sessions.
    ///
    /// Compares hashes of the session tables, then lists the sessions and fields that differ. The command
    /// waits briefly for updates that are still in transit. It ignores sessions that the policy excludes from
    /// replication by protocol or by rule. Exits with code 5 if sessions differ or a node does not respond.
    #[command(after_help = "Examples:\n  tidegate session verify\n  tidegate session verify -o json")]
    Verify,
    /// Delete sessions immediately.
    ///
    /// The next packet of a cleared session is evaluated as the first packet of a new flow. In a cluster,
    /// every node clears the matching sessions that it owns. Use --node to clear only the sessions of one
    /// node.
    ///
    /// On a terminal, the command asks for confirmation, and warns if your own SSH connection would be
    /// cleared. Without a terminal, it requires --yes and otherwise exits with code 4.
    #[command(after_help = "\
Examples:
  tidegate session clear --id 1-6b01a2c3-42
  tidegate session clear --protocol tcp --destination-port 8000-8099
  tidegate session clear --all --yes")]
    Clear {
        /// Clear all sessions (cannot be combined with filters).
        ///
        /// Does not select sessions that an application helper (ALG) opened. Select those with
        /// --resource-manager or --id, or clear their parent session.
        #[arg(long, conflicts_with = "SessionQuery")]
        all: bool,
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn clap_definition_is_consistent() {
        // Runs clap's own consistency check, which fails on duplicate flags or invalid conflicts.
        Cli::command().debug_assert();
    }
}
