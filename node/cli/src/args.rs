//! The command line: verbs, filters, and help that teaches.

use super::args_capture::CaptureArgs;
use super::args_cluster::ClusterVerb;
use super::args_drill::DrillVerb;
use super::args_drops::DropsArgs;
use super::args_gateway::GatewayVerb;
use super::args_group::{GroupVerb, NodeVerb};
use super::args_lists::{BlockArgs, ListVerb, block_named};
use super::args_policy::PolicyVerb;
use super::args_probe::ProbeVerb;
use super::args_top::TopArgs;
use super::args_tunnel::TunnelVerb;
use clap::{Parser, Subcommand, ValueEnum};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use tidegate_api::{SessionQuery, UnblockRequest};
use tidegate_config::SOCKET_DEFAULT;

/// A session-aware firewall node: run it, look into it, change its policy.
#[derive(Parser, Debug)]
#[command(
    name = "tidegate",
    version,
    propagate_version = true,
    arg_required_else_help = true,
    args_override_self = true
)]
#[command(after_help = "\
Examples:
  tidegate run --config /etc/tidegate/node.toml   start the node in the foreground
  tidegate status                                 is everything as it should be?
  tidegate top                                    nodes, the busiest sessions, what happened last
  tidegate session list --protocol tcp --destination-port 443
  tidegate policy check policy.toml               every mistake in the file, no daemon needed
  tidegate policy apply policy.toml               agreed on by the cluster, enforced by every node
  tidegate sync status                            do all nodes hold all sessions?
  tidegate cluster members                        who is in the cluster, and how it is with them
  tidegate events --since 1h                      what happened, on all nodes
  tidegate explain tcp 10.0.4.7 192.0.2.10:443    why does this connection fail?
  tidegate drops                                  why were packets not forwarded?

Exit codes: 0 ok, 1 error, 2 usage or configuration, 3 no daemon reached or no
quorum, 4 refused without confirmation, 5 degraded or a drill failed.")]
pub struct Cli {
    /// Control socket of the daemon.
    #[arg(long, global = true, value_name = "SOCKET", env = "TIDEGATE_CONTROL", default_value = SOCKET_DEFAULT)]
    pub control: PathBuf,
    /// Output: a table, a wider table, or JSON for scripts.
    #[arg(short, long, global = true, value_name = "FORMAT", value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
    /// Do not ask before a change that cannot be undone.
    #[arg(long, global = true)]
    pub yes: bool,
    /// What to do.
    #[command(subcommand)]
    pub verb: Verb,
}

/// One end of a flow: `192.0.2.10`, `192.0.2.10:443`, `2001:db8::1` or `[2001:db8::1]:443`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlowEnd {
    /// Its address.
    pub address: IpAddr,
    /// Its port, if one is named.
    pub port: Option<u16>,
}

impl FromStr for FlowEnd {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<FlowEnd, Self::Err> {
        let alone = text.parse().map(|address| FlowEnd { address, port: None });
        alone
            .or_else(|_| {
                let end: SocketAddr = text.parse()?;
                Ok::<_, std::net::AddrParseError>(FlowEnd { address: end.ip(), port: Some(end.port()) })
            })
            .map_err(|_| "no address; write such as 192.0.2.10, 192.0.2.10:443 or [2001:db8::1]:443")
    }
}

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum OutputFormat {
    /// The columns that matter most.
    Table,
    /// All columns.
    Wide,
    /// JSON, snake_case, units in names.
    Json,
}

/// The verbs.
#[derive(Subcommand, Debug)]
pub enum Verb {
    /// Run the node in the foreground until SIGTERM or SIGINT.
    ///
    /// Checks the configuration and the needed capabilities first, and says what to do if something
    /// is wrong. Logs go to stderr. Needs CAP_NET_ADMIN, CAP_NET_RAW, CAP_SYS_ADMIN and,
    /// where locked memory is limited, CAP_IPC_LOCK.
    #[command(after_help = "Example:\n  tidegate run --config deploy/examples/node.toml")]
    Run {
        /// The node's configuration file.
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// What runs, what forwards, what is wrong. Exit code 5 if anything is.
    Status,
    /// Nodes, the busiest sessions and the last events, until q.
    ///
    /// Shows how full each node's session table is against the watermarks, the first sessions by rate, bytes, duration
    /// or remaining time (the keys r, b, d and m), and what happened last. Sends only what changed: on a slow line
    /// give a longer --interval. Colors are off with NO_COLOR.
    #[command(after_help = "\
Examples:
  tidegate top
  tidegate top --interval 10s --sort bytes --zone inside
  tidegate top --batch 1 > screen.txt
  tidegate top --by source --most bytes
  tidegate top --by port --most refused --interval 10s -o json")]
    Top(Box<TopArgs>),
    /// What happened on all nodes, in one order: roles, ageing, members, policies, and nodes that came and went.
    ///
    /// Shows the newest 50 events, whichever node is asked. What all nodes agree on is shown once, at the time of the
    /// first of them. A node that does not answer is named, and the exit code is 5. `-o wide` says who noted it.
    #[command(after_help = "\
Examples:
  tidegate events
  tidegate events --since 2h
  tidegate events --since 2026-01-31T03:00:00Z -o json | jq '.events[] | select(.kind == \"group\")'
  tidegate events --follow")]
    Events {
        /// Go on with new events as they come, until Ctrl-C. With -o json one object a line.
        #[arg(short, long)]
        follow: bool,
        /// All since then: how long ago, or a time in UTC.
        #[arg(long, value_name = "DURATION|TIME")]
        since: Option<String>,
    },
    /// The ports that the dataplane has taken over.
    #[command(subcommand)]
    Port(PortVerb),
    /// Sessions: every flow that is let through has one, for both directions.
    #[command(subcommand)]
    Session(Box<SessionVerb>),
    /// The policy: check a file, apply it to the cluster, look at what is in force and what was before.
    #[command(subcommand)]
    Policy(PolicyVerb),
    /// The cluster: form it, see who is in it, let nodes in and out.
    #[command(subcommand)]
    Cluster(ClusterVerb),
    /// Virtual addresses: which node answers for them, and which could.
    #[command(subcommand)]
    Group(GroupVerb),
    /// The tunnel gateway.
    #[command(subcommand)]
    Gateway(GatewayVerb),
    /// Address lists: rules name them, and they change without a new policy.
    #[command(subcommand)]
    List(ListVerb),
    /// Deny everything from and to an address at once, on all nodes; or list what is blocked.
    ///
    /// A block is asked before the first rule, also for the nodes' own programs and the tunnel gateway. Live sessions end. It
    /// works without a quorum too (exit code 5). Whoever is connected to a node itself is named, and cut off only with --yes.
    #[command(
        after_help = "Examples:\n  tidegate block 198.51.100.7 --for 1h --why \"scans us\"\n  tidegate block"
    )]
    Block(BlockArgs),
    /// End blocks.
    #[command(after_help = "Example:\n  tidegate unblock 198.51.100.7")]
    Unblock {
        /// The address or prefix as it was blocked, or the number of one block.
        #[arg(value_name = "ADDRESS|NUMBER", value_parser = block_named)]
        which: UnblockRequest,
    },
    /// Take this node out, and in again.
    #[command(subcommand)]
    Node(NodeVerb),
    /// Rehearse failures: what the cluster promises is measured and judged.
    #[command(subcommand)]
    Drill(DrillVerb),
    /// Replication of sessions: how far each node is, and having all of them sent again.
    #[command(subcommand)]
    Sync(SyncVerb),
    /// Why a flow passes or fails: its way through each node, step by step.
    ///
    /// Says what would become of its first packet now: port, zones, route, rule with its line, neighbour, translation; then its
    /// sessions, and what was dropped lately between the two. Nodes with another answer are shown too. Asks the neighbour, and
    /// sends nothing else.
    ///
    /// With one address: where each node has that host, its sessions, and what of its traffic failed lately.
    #[command(after_help = "\
Examples:
  tidegate explain tcp 10.0.4.7 192.0.2.10:443
  tidegate explain 10.0.4.7
  tidegate explain icmp 10.0.4.7 192.0.2.10
  tidegate explain tcp [2001:db8::7]:40000 [2001:db8:1::1]:22 --interface dmz
  tidegate explain tcp 10.0.4.7 192.0.2.10:443 --at '2026-01-31 03:12'")]
    Explain {
        /// Protocol: tcp, udp, icmp, icmpv6, sctp, gre, esp, or a number. Or one address, and nothing else.
        #[arg(value_name = "PROTOCOL|ADDRESS")]
        protocol: String,
        /// Who begins it: an address, and a port if that matters.
        #[arg(requires = "destination")]
        source: Option<FlowEnd>,
        /// Whom it is for: an address, and its port.
        destination: Option<FlowEnd>,
        /// The port or network interface that it comes in by; otherwise the one that leads back to its source.
        #[arg(long, value_name = "PORT", requires = "source")]
        interface: Option<String>,
        /// By the policy of then, with the zones and routes of now: how long ago, or a time in UTC. Only in a cluster.
        #[arg(long, value_name = "DURATION|TIME", requires = "source")]
        at: Option<String>,
    },
    /// Why packets were dropped: every reason with its count, or each flow as it happens.
    #[command(after_help = "\
Examples:
  tidegate drops --nonzero
  tidegate drops --follow
  tidegate drops --follow --source-prefix 10.0.4.7 -o json")]
    Drops(Box<DropsArgs>),
    /// Traffic between two hosts that shows every gap, loss and break on the way. Needs no daemon.
    #[command(subcommand)]
    Probe(ProbeVerb),
    /// Connect this machine to a tunnel gateway. Needs no daemon.
    #[command(subcommand)]
    Tunnel(TunnelVerb),
    /// Print a completion script for a shell.
    #[command(after_help = "Example:\n  tidegate completions bash > /etc/bash_completion.d/tidegate")]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Print the version.
    Version,
    /// Has the daemon that starts it stand still for a drill.
    #[command(hide = true)]
    HoldParent {
        /// For so many milliseconds.
        ms: u64,
    },
}

/// `port`.
#[derive(Subcommand, Debug)]
pub enum PortVerb {
    /// Every configured port: interface, state, addresses, packets. `-o wide` adds MAC, MTU, drops.
    List,
    /// Give interfaces back to the kernel, when the daemon is stopped for good.
    ///
    /// Takes the XDP program off, which drops transit while no daemon runs. The kernel forwards nothing all the same,
    /// until you switch its forwarding on. Needs root, and no daemon.
    #[command(after_help = "Examples:\n  tidegate port release\n  tidegate port release eth1 eth2")]
    Release {
        /// Network interfaces; without any all that have the program.
        #[arg(value_name = "INTERFACE")]
        interfaces: Vec<String>,
    },
}

/// `sync`.
#[derive(Subcommand, Debug)]
pub enum SyncVerb {
    /// Who is there, who is in sync, and how far each peer is behind. Exit code 5 if anything is not as it should be.
    ///
    /// LAG is changes that were not sent to the peer yet; PENDING what it has not acknowledged. `-o wide` adds records
    /// by kind, resyncs by reason, and what was refused.
    #[command(after_help = "Examples:\n  tidegate sync status\n  tidegate sync status -o wide")]
    Status,
    /// Exchange all sessions with the peers anew. Interrupts nothing; needed only when `session verify` finds something.
    #[command(after_help = "Examples:\n  tidegate sync resync\n  tidegate sync resync --peer fw-2")]
    Resync {
        /// Only with this peer: name or number.
        #[arg(long, value_name = "NODE")]
        peer: Option<String>,
    },
}

/// `session`.
#[derive(Subcommand, Debug)]
pub enum SessionVerb {
    /// List sessions, all or those that the filters name. They stream: `| head` is cheap.
    ///
    /// In a cluster every node answers for the sessions that it owns, whichever node is asked. A node that does not
    /// answer is named, and the exit code is 5.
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
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
        /// At most so many. With --sort 1000, if not given, and at most 100000.
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
        /// Sort by duration, idle, remaining, timeout, packets, bytes, protocol, state, source, destination,
        /// source-port or destination-port; with :desc the largest first.
        #[arg(long, value_name = "FIELD[:desc]")]
        sort: Option<String>,
        /// Only the table of this node: copies of sessions that other nodes own too.
        #[arg(long)]
        local: bool,
    },
    /// Everything about one session, both wings.
    #[command(after_help = "Example:\n  tidegate session show 1-6b01a2c3-42")]
    Show {
        /// Session id, as `session list` prints it.
        id: String,
        /// As this node's table has it, also if another node owns it.
        #[arg(long)]
        local: bool,
    },
    /// Tell of sessions as they come, change their state and end, until Ctrl-C.
    ///
    /// With -o json one object a line. When more happens than is read, events are left out, and a line says
    /// how many.
    #[command(after_help = "\
Examples:
  tidegate session watch --destination-port 443
  tidegate session watch --policy trust/untrust/web -o json")]
    Watch {
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
        /// Only what happens in the table of this node.
        #[arg(long)]
        local: bool,
    },
    /// Write the packets of a session, or of a filter, on all nodes into one pcapng file. Only for root.
    ///
    /// tcpdump on a port does not see what is forwarded. Each packet is there as it came and as it left, with its verdict as a
    /// comment; dropped ones too. Exit code 5 if the file lacks something, such as the part of a node that died.
    #[command(after_help = "\
Examples:
  tidegate session capture 1-6b01a2c3-42 -w session.pcapng
  tidegate session capture --source-prefix 10.0.4.7 --for 5m --snaplen 128 -w host.pcapng
  tidegate session capture --destination-port 53 -w - | tshark -r -")]
    Capture(Box<CaptureArgs>),
    /// How many sessions there are, by protocol and state, and how full the table is.
    ///
    /// Sums over all nodes of the cluster, each of which counts the sessions that it owns; then each node by itself.
    #[command(
        after_help = "Examples:\n  tidegate session summary\n  tidegate session summary --node fw-2 --protocol udp"
    )]
    Summary {
        /// Which sessions to count.
        #[command(flatten)]
        filter: SessionQuery,
        /// Only the table of this node: copies of sessions that other nodes own too.
        #[arg(long)]
        local: bool,
    },
    /// Do all nodes hold the same sessions? Compares digests, then names sessions and fields that differ.
    ///
    /// What is on its way between nodes is given a moment. Sessions whose protocol or rule is not replicated are
    /// left out. Exit code 5 when sessions differ, or a node does not answer.
    #[command(after_help = "Examples:\n  tidegate session verify\n  tidegate session verify -o json")]
    Verify,
    /// End sessions at once. Their next packets are judged anew, as first packets.
    ///
    /// In a cluster on all nodes, each of which ends the sessions that it owns; --node names one of them.
    ///
    /// Asks first on a terminal, and says if your own SSH connection would go. Without a terminal it
    /// refuses (exit code 4) unless --yes is given.
    #[command(after_help = "\
Examples:
  tidegate session clear --id 1-6b01a2c3-42
  tidegate session clear --protocol tcp --destination-port 8000-8099
  tidegate session clear --all --yes")]
    Clear {
        /// Which sessions.
        #[command(flatten)]
        filter: SessionQuery,
        /// Every session; takes no filter beside it.
        #[arg(long, conflicts_with = "SessionQuery")]
        all: bool,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        // clap's own check: duplicate flags or bad conflicts turn it red.
        Cli::command().debug_assert();
    }
}
