//! Everything that can be wrong with a node, and what each condition means.

use crate::issue::{IssueProperties, ReadinessIssue};
use crate::severity::Severity;

use tidegate_dataplane::addr::{Addr, Mac};

/// A fact about a node's health. An unnamed string is the description by the component that found the condition.
/// The comments on the variants appear in the manual.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(test, derive(strum::EnumIter, strum::EnumMessage))]
pub enum Condition {
    /// A worker thread is not responding.
    WorkerDead(usize),
    /// A worker cannot send on some interfaces yet.
    WorkerNotReady(u16),
    /// A worker has almost no idle time.
    WorkerSaturated(String),
    Stopping,
    /// An interface is down or missing.
    PortDown(String),
    /// An interface is losing packets.
    PortFault(String),
    /// No interface is up.
    NoPortUp,
    /// A member of a bond is down.
    BondMemberDown {
        interface: String,
    },
    /// The policy lacks a port's zone, so the port's traffic is dropped.
    UndefinedZone {
        port: String,
        zone: String,
    },
    /// The node has more addresses than the XDP program can hold.
    TooManyAddresses(String),
    /// The kernel's routes have not been read yet.
    RoutesNotRead,
    /// Some packets may take outdated routes.
    RoutesBehind,
    /// The daemon cannot follow changes to the kernel's routes.
    RoutesNotTracked {
        error: String,
    },
    /// New hosts are unreachable, because the kernel's [neighbour table](limits.md#neighbours) is full.
    NeighbourTableFull {
        family: &'static str,
    },
    /// A [routing rule](limits.md#routing-rules) makes the default route unusable for transit traffic.
    RoutingRuleDrops(String),
    /// Nothing on this node answers for a [virtual service](../operating/gateway-services.md).
    VirtualServiceDown(String),
    /// The [notify command](../operating/failover.md#notify-commands) keeps failing.
    NotifyFailed(String),
    /// An uplink is down, and another one works.
    UplinkDown(String),
    /// An uplink loses many probes, so new flows prefer a healthy one.
    UplinkLossy(String),
    /// All uplinks of an address family are down.
    AllUplinksDown(String),
    /// A default route that Tidegate does not own overrides the uplinks, or the kernel refuses their routes.
    UplinkRoutes(String),
    /// No `ip rule` selects an uplink's `table`, so no host prefers that uplink.
    UplinkTableUnused(String),
    /// An interface without an `[[uplink]]` has lost a default route since the daemon started.
    DefaultRouteLost(String),
    /// Kernel forwarding cannot be switched off, so traffic may bypass the policy.
    KernelForwardingOn,
    /// A sysctl that fail-closed protection needs has a wrong value.
    WrongKernelSetting {
        setting: String,
    },
    /// An interface lacks the XDP program.
    XdpProgramMissing,
    /// The zones' `services` are not enforced.
    ServicesNotEnforced(String),
    /// A zone has no `services` key, which only a policy from before 0.11.0 may omit.
    ServicesMissing(String),
    /// A port accepts [router advertisements](../operating/security.md#router-advertisements) only because it used them
    /// before an upgrade.
    AcceptRaUnset {
        port: String,
    },
    /// The rules for `services` could not be saved for the next boot.
    ServicesNotSaved(String),
    /// Packets are dropped because a kernel IPsec policy covers them.
    IpsecDrops(String),
    /// No policy is loaded, so all traffic is denied.
    NoPolicy(String),
    /// The node does not enforce the cluster's current policy.
    PolicyNotEnforced(String),
    /// The nodes enforce different revisions.
    PolicyDiffers(String),
    /// The policy file still contains a policy that was never confirmed, so the node enforces the last confirmed one.
    PolicyRolledBack(String),
    /// The policy has [scheduled rules](../operating/schedules.md#clocks), and the node does not know the time.
    TimeUnknown(String),
    /// The members' clocks conflict and nothing shows which is right, so schedules may follow the wrong one.
    ClocksConflict(String),
    /// A member's clock is at least five seconds away from the time that schedules use.
    ClockWrong(String),
    /// Two releases have different time zone rules for a schedule.
    ScheduleDiffers(String),
    /// A write to the state directory has been waiting for five seconds.
    DiskStalled {
        directory: String,
    },
    /// Blocks could not be written to disk.
    BlocksNotSaved(String),
    /// There are at least 4,000 blocks, so [fail2ban](../operating/feeds.md#fail2ban) can add no more.
    BlocksNearlyFull {
        count: usize,
    },
    /// Host names in an address list cannot be refreshed.
    StaleHostNames(String),
    /// An address list has not been replaced within its `max_age_s`.
    ListOutdated {
        list: String,
    },
    /// Another program has [rules in a forward chain](../operating/feeds.md), which transit traffic bypasses.
    ForeignForwardChain {
        table: String,
    },
    /// The session table is full. With `displace_idle`, a node reports this only while it refuses flows for lack of a
    /// slot.
    TableFull,
    /// A limit is refusing new flows.
    LimitRefusesFlows(String),
    /// New flows have reached a limit that only logs or challenges them.
    LimitReached(String),
    /// This witness is not in a cluster.
    WitnessWithoutCluster,
    /// The member was removed or fenced, or its store has failed.
    OutOfRaft(String),
    /// Another member is connected, but cannot vote or receive changes, for example because its disk is full.
    MemberOutOfRaft(String),
    /// Another node has [lost committed changes](../operating/cluster.md#a-member-was-reverted).
    PeerLostChanges {
        peer: String,
    },
    /// Two members disagree on what the cluster has committed, because one [was reverted](../operating/cluster.md#a-member-was-reverted).
    StateDiffers {
        peer: String,
    },
    /// A member is older than the previous release, or has been unreachable since it ran such a release. The cluster
    /// [refuses changes](../operating/upgrade.md#upgrade-an-older-cluster).
    ClusterFormatTooOld(String),
    /// The member cannot reach a majority of the voters.
    NoQuorum(String),
    /// Another member is unreachable.
    MemberDisconnected(String),
    /// A cluster address of this member is not assigned to the machine.
    ClusterAddressAbsent {
        address: String,
    },
    /// Other members reach this node at only one address.
    SingleClusterAddress,
    /// A peer's heartbeats arrive at only some of this node's cluster addresses.
    ClusterNetworkLost {
        address: String,
        peers: String,
    },
    /// At least 30% of a peer's heartbeats are lost on one network. Replication uses another network if it can.
    ClusterNetworkLossy {
        address: String,
        peer: String,
    },
    /// A certificate expires soon, or has expired.
    Certificate(String),
    /// This node lacks sessions of its peers.
    OutOfSync(String),
    /// A peer lacks sessions of this node.
    PeerOutOfSync(String),
    /// A peer is running, but sessions are not being replicated with it.
    ReplicationFailed {
        peer: String,
    },
    /// The session table keeps differing from a peer's, despite repairs.
    TablesDiverge {
        peer: String,
    },
    /// The node leaves routed traffic to a peer with which it cannot replicate.
    YieldsToPeer {
        peer: String,
    },
    /// Peers drop the replies of sessions that `min_age_s` withholds from them.
    MinAgeBreaksReplies(String),
    /// The network between the nodes is partitioned.
    Partitioned(String),
    /// A redundancy group has no active node.
    NoActiveNode {
        group: u8,
    },
    /// A machine that is not a reachable member holds a virtual address.
    AddressInUse {
        port: String,
        address: Addr,
        mac: Mac,
    },
    /// Another machine also answers for an active virtual address.
    AddressConflict {
        port: String,
        address: Addr,
        mac: Mac,
    },
    /// A fault appears whenever this node is active, so moves are damped.
    FaultFollowsRole {
        group: u8,
    },
    /// A service got no default route on this node, but has since got one on a peer.
    ProviderWasSilent {
        service: String,
    },
    /// A redundancy group is not on its preferred node.
    NotOnPreferredNode(String),
    /// A standby of a group with `balance` carries no hosts.
    NotSharing(String),
    /// The active node has stopped answering a standby's [probes](../operating/failover.md#silent-ports) on a port, or its
    /// virtual MAC address is filtered there.
    SilentPort(String),
    /// The active node does not answer a standby's probes on a port that has never answered, has just come up, or has
    /// been accepted.
    PortUnproved(String),
    /// An interface cannot receive its group's `virtual_mac`, so this node announces its own MAC address there.
    VirtualMacUnused {
        port: String,
        reason: String,
    },
    /// The node is drained.
    Drained,
    /// An operator ran `node drain --yes` while no other node was reachable.
    DrainedWithoutPeer,
    /// The VPN gateway has a problem.
    VpnGateway(String),
    /// The daemon cannot write its log.
    LogOutputFailed(String),
    /// Records of sessions or tunnels for a syslog server or an IPFIX collector were
    /// [discarded](../operating/logs.md#rate-limits-and-lost-records) in the last ten minutes.
    LogRecordsLost {
        target: String,
    },
    /// A syslog server is unreachable.
    SyslogUnreachable {
        server: String,
        error: String,
    },
    /// The metrics listener could not be started.
    MetricsUnavailable(String),
    /// The ready file cannot be written.
    ReadyFileFailed(String),
    /// The node configuration has changed since the daemon started.
    ConfigEdited {
        file: String,
    },
    /// A setting or route may not have the intended effect.
    ConfigurationNotice(String),
    FirstComparisonPending,

    /// A readiness issue that is not specific to a group.
    Issue(ReadinessIssue),
    GroupIssue {
        group: u8,
        issue: ReadinessIssue,
    },
    /// An operator has accepted a difference between the nodes.
    AcceptedDifference(ReadinessIssue),
    /// The node is not in a cluster.
    Standalone,
    /// No other forwarding node is known to be alive.
    Alone,
    /// A live peer has less serious readiness issues.
    Outranked,
    /// A live peer is fitter to forward, all things considered.
    FitterPeer,
}

/// What a condition means for the traffic that routers and load balancers send to the node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Effect {
    Nothing,
    /// `/readyz` fails.
    NotReady,
    /// `/readyz` passes, and the node withdraws its routes in favour of a fitter peer.
    Drained,
    /// `/readyz` fails, and the node withdraws its routes in favour of a fitter peer.
    Stale,
    /// Worse than `Stale`, but counts only if the node is outranked.
    WorseThanPeer,
    /// `/readyz` fails, and the node withdraws its routes although it could forward.
    Withdrawn,
    /// `/readyz` fails, and the node withdraws its routes.
    CannotForward,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Description {
    /// The stable name in JSON and metrics.
    pub code: &'static str,
    pub severity: Severity,
    pub(crate) effect: Effect,
    /// The line for the operator, which includes the next step unless that is obvious.
    pub message: String,
    pub remedy: &'static str,
}

fn own(
    code: &'static str,
    severity: Severity,
    effect: Effect,
    cause: &str,
    remedy: &'static str,
) -> Description {
    let message: String = if remedy.is_empty() { cause.to_owned() } else { format!("{cause}; {remedy}") };
    Description { code, severity, effect, message, remedy }
}

/// Describes a condition in the words of its component, which has more specific advice than `remedy`.
fn reported(
    code: &'static str,
    severity: Severity,
    effect: Effect,
    message: &str,
    remedy: &'static str,
) -> Description {
    Description { code, severity, effect, message: message.to_owned(), remedy }
}

impl Condition {
    pub fn describe(&self) -> Description {
        use Effect::{CannotForward, Drained, NotReady, Nothing, Stale, Withdrawn, WorseThanPeer};
        use Severity::{Critical, Hidden, Note, Warning};
        match self {
            Self::WorkerDead(worker) => own(
                "worker_dead",
                Critical,
                CannotForward,
                &format!("worker {worker} is not responding"),
                "see the daemon's log",
            ),
            Self::WorkerNotReady(worker) => own(
                "worker_not_ready",
                Warning,
                NotReady,
                &format!(
                    "worker thread {worker} is not ready yet: it cannot send packets on some interfaces"
                ),
                "wait a moment",
            ),
            Self::WorkerSaturated(text) => reported("worker_saturated", Note, Nothing, text, "add workers"),
            Self::Stopping => own("stopping", Hidden, CannotForward, "the daemon is stopping", ""),
            Self::PortDown(text) => {
                reported("port_down", Warning, NotReady, text, "run `tidegate port list`")
            }
            Self::PortFault(text) => {
                reported("port_fault", Critical, Nothing, text, "run `tidegate port list`")
            }
            Self::NoPortUp => {
                own("no_port_up", Critical, CannotForward, "no port is up", "run `tidegate port list`")
            }
            Self::BondMemberDown { interface } => own(
                "bond_member_down",
                Note,
                Nothing,
                &format!("bond member {interface} is down"),
                "check its cable and switch port",
            ),
            Self::UndefinedZone { port, zone } => own(
                "undefined_zone",
                Critical,
                Nothing,
                &format!(
                    "port {port} is configured in zone \"{zone}\", but the policy has no zone of that \
                     name; traffic received on this port is dropped"
                ),
                "correct `zone` in node.toml",
            ),
            Self::TooManyAddresses(text) => {
                reported("too_many_addresses", Warning, Nothing, text, "remove local addresses")
            }
            Self::RoutesNotRead => own(
                "routes_not_read",
                Note,
                CannotForward,
                "the kernel's current routes have not been read yet",
                "wait a moment",
            ),
            Self::RoutesBehind => own(
                "routes_behind",
                Warning,
                Nothing,
                "Tidegate is still reading the kernel's routes, and some packets may take outdated routes",
                "if this lasts for a minute, look for a flapping interface or BGP session",
            ),
            Self::NeighbourTableFull { family } => own(
                "neighbour_table_full",
                Warning,
                Nothing,
                &format!(
                    "packets to new hosts are dropped, because the kernel's neighbour table has reached \
                     `net.{family}.neigh.default.gc_thresh3`"
                ),
                "raise that sysctl above the number of addresses on the attached networks",
            ),
            Self::RoutesNotTracked { error } => own(
                "routes_not_tracked",
                Warning,
                Nothing,
                &format!("cannot track changes to the kernel's routing table ({error})"),
                "Tidegate forwards with the last known routes and keeps retrying",
            ),
            Self::VirtualServiceDown(text) => own(
                "virtual_service_down",
                Warning,
                Nothing,
                text,
                "start the program, and let it listen on all addresses",
            ),
            Self::NotifyFailed(text) => own(
                "notify_failed",
                Warning,
                Nothing,
                text,
                "repair the command, which the daemon keeps retrying",
            ),
            Self::UplinkDown(text) => own("uplink_down", Warning, Nothing, text, "check the provider"),
            Self::UplinkLossy(text) => {
                own("uplink_lossy", Warning, Nothing, text, "check the line and its load")
            }
            Self::AllUplinksDown(text) => {
                own("all_uplinks_down", Critical, Nothing, text, "check the providers and the probe targets")
            }
            Self::UplinkRoutes(text) => reported("uplink_routes", Warning, Nothing, text, "check `ip route`"),
            Self::UplinkTableUnused(text) => own(
                "uplink_table_unused",
                Note,
                Nothing,
                text,
                "add the rules, also to the network configuration, or remove `table` from the uplink",
            ),
            Self::DefaultRouteLost(text) => own(
                "default_route_lost",
                Note,
                Nothing,
                text,
                "check the provider, or restart the daemon if this is intended",
            ),
            Self::KernelForwardingOn => own(
                "kernel_forwarding_on",
                Critical,
                Nothing,
                "KERNEL FORWARDING IS ON and cannot be switched off: transit traffic may bypass the policy",
                "make /proc/sys/net writable",
            ),
            Self::WrongKernelSetting { setting } => own(
                "wrong_kernel_setting",
                Warning,
                Nothing,
                &format!("fail-closed protection is not guaranteed: {setting}"),
                "correct the setting with `sysctl`",
            ),
            Self::XdpProgramMissing => own(
                "xdp_program_missing",
                Critical,
                Nothing,
                "the XDP program is missing on one of Tidegate's interfaces: transit traffic on that \
                 interface may reach the kernel without being checked against the policy",
                "run `tidegate port list`",
            ),
            Self::ServicesNotEnforced(text) => {
                reported("services_not_enforced", Critical, Nothing, text, "check that `nft` works")
            }
            Self::ServicesMissing(text) => {
                reported("services_missing", Warning, Nothing, text, "add the key to the policy")
            }
            Self::AcceptRaUnset { port } => own(
                "accept_ra_unset",
                Warning,
                Nothing,
                &format!(
                    "port {port} accepts router advertisements as it did before the upgrade, so its hosts can change \
                     this node's routes"
                ),
                "set `accept_ra` to true or false in its [[port]], and restart the daemon",
            ),
            Self::ServicesNotSaved(text) => {
                reported("services_not_saved", Warning, Nothing, text, "check the disk")
            }
            Self::RoutingRuleDrops(text) => {
                reported("routing_rule_drops", Warning, Nothing, text, "remove or narrow the rule")
            }
            Self::IpsecDrops(text) => reported("ipsec_drops", Warning, Nothing, text, "run `ip xfrm policy`"),
            Self::NoPolicy(text) => {
                reported("no_policy", Critical, CannotForward, text, "load or apply a policy")
            }
            Self::PolicyNotEnforced(text) => {
                reported("policy_not_enforced", Warning, Stale, text, "run `tidegate cluster status`")
            }
            Self::PolicyDiffers(text) => {
                reported("policy_differs", Warning, Nothing, text, "run `tidegate cluster members`")
            }
            Self::PolicyRolledBack(text) => reported(
                "policy_rolled_back",
                Warning,
                Nothing,
                text,
                "revert the policy file, and reload it",
            ),
            Self::TimeUnknown(text) => {
                own("time_unknown", Warning, Nothing, text, "if this lasts, check NTP")
            }
            Self::ClocksConflict(text) => {
                own("clocks_conflict", Warning, Nothing, text, "check NTP on all members")
            }
            Self::ClockWrong(text) => own("clock_wrong", Note, Nothing, text, "check NTP on all members"),
            Self::ScheduleDiffers(text) => {
                own("schedule_differs", Note, Nothing, text, "run the same release on all nodes")
            }
            Self::DiskStalled { directory } => own(
                "disk_stalled",
                Warning,
                Nothing,
                &format!(
                    "the disk of {directory} is not responding, so changes that must be stored are waiting"
                ),
                "check the disk or its storage network",
            ),
            Self::BlocksNotSaved(text) => {
                reported("blocks_not_saved", Warning, Nothing, text, "check the disk")
            }
            Self::StaleHostNames(text) => {
                reported("stale_host_names", Note, Nothing, text, "check the DNS servers")
            }
            Self::BlocksNearlyFull { count } => own(
                "blocks_nearly_full",
                Note,
                Nothing,
                &format!("there are {count} blocks, so new bans from fail2ban are refused"),
                "shorten the bans, or move them to an address list",
            ),
            Self::ListOutdated { list } => reported(
                "list_outdated",
                Note,
                Nothing,
                &format!(
                    "address list {list} has not been updated within its `max_age_s`, and keeps its last entries; \
                     see `journalctl -u tidegate-feed@{list}`"
                ),
                "repair the feed",
            ),
            Self::ForeignForwardChain { table } => own(
                "foreign_forward_chain",
                Note,
                Nothing,
                &format!(
                    "the forward rules in nftables table `{table}` have no effect on traffic through Tidegate"
                ),
                "move them to the policy, an address list or `tidegate block`; for fail2ban, set \
                 `banaction = tidegate`",
            ),
            Self::TableFull => own(
                "table_full",
                Critical,
                Nothing,
                "the session table is full, so this node refuses new sessions unless they match a rule with \
                 `critical = true`",
                "see `table.capacity`",
            ),
            Self::LimitRefusesFlows(text) => {
                reported("limit_refuses_flows", Warning, Nothing, text, "check the host, or raise the limit")
            }
            Self::LimitReached(text) => {
                reported("limit_reached", Note, Nothing, text, "check the host, or raise the limit")
            }
            Self::WitnessWithoutCluster => own(
                "witness_without_cluster",
                Warning,
                Nothing,
                "this witness is not in a cluster",
                "run `tidegate cluster join TOKEN`",
            ),
            Self::OutOfRaft(text) => {
                reported("out_of_raft", Warning, Stale, text, "run `tidegate cluster status`")
            }
            Self::MemberOutOfRaft(text) => {
                reported("member_out_of_raft", Warning, Nothing, text, "run `tidegate status` on that member")
            }
            Self::PeerLostChanges { peer } => own(
                "peer_lost_changes",
                Warning,
                Nothing,
                &format!("{peer} has lost committed changes, and has left Raft"),
                "`tidegate status` on that node shows the recovery",
            ),
            Self::StateDiffers { peer } => reported(
                "state_differs",
                Critical,
                Nothing,
                &format!(
                    "this member and {peer} disagree on the committed policy, blocks or other cluster state, probably \
                     because a disk was reverted to a snapshot. First run `tidegate policy backup FILE` on each node. \
                     Then stop the daemon of the member whose state is to go, once another node forwards the traffic. On \
                     a node that stays, run `tidegate cluster remove`, or `tidegate cluster recover --force` if it has \
                     no quorum. Then move the stopped member's cluster directory aside, copy its `services*` files \
                     into a new one, and join it again"
                ),
                "rejoin one of them",
            ),
            Self::ClusterFormatTooOld(text) => reported(
                "cluster_format_too_old",
                Warning,
                Nothing,
                text,
                "upgrade or remove the older members",
            ),
            Self::NoQuorum(text) => {
                reported("no_quorum", Warning, Nothing, text, "restore the missing voters")
            }
            Self::MemberDisconnected(text) => {
                reported("member_disconnected", Warning, Nothing, text, "check the member and its network")
            }
            Self::ClusterAddressAbsent { address } => own(
                "cluster_address_absent",
                Warning,
                Nothing,
                &format!(
                    "other members connect to this member at {address}, but that address is not assigned to \
                     this machine"
                ),
                "if the address has changed, update `cluster.listen` and restart the daemon",
            ),
            Self::ClusterNetworkLost { address, peers } => own(
                "cluster_network_lost",
                Warning,
                Nothing,
                &format!("no heartbeats from {peers} arrive at cluster address {address}"),
                "check the cables, switches and packet filters of that network",
            ),
            Self::ClusterNetworkLossy { address, peer } => own(
                "cluster_network_lossy",
                Warning,
                Nothing,
                &format!("the path from {peer} to cluster address {address} is losing many packets"),
                "check the cables, switches and load of that network",
            ),
            Self::SingleClusterAddress => own(
                "single_cluster_address",
                Note,
                Nothing,
                "other members reach this node at only one address, so a single switch failure could \
                 partition the cluster",
                "add the address of a forwarding interface to `cluster.listen`",
            ),
            Self::Certificate(text) => {
                reported("certificate", Warning, Nothing, text, "renew the certificate")
            }
            Self::OutOfSync(text) => {
                reported("out_of_sync", Warning, Stale, text, "run `tidegate sync status`")
            }
            Self::PeerOutOfSync(text) => {
                reported("peer_out_of_sync", Warning, Nothing, text, "run `tidegate sync status`")
            }
            Self::ReplicationFailed { peer } => own(
                "replication_failed",
                Critical,
                Nothing,
                &format!(
                    "node {peer} is running, but sessions are not being replicated with it, so new \
                     connections that use both nodes fail"
                ),
                "check the network between the nodes, including its MTU",
            ),
            Self::TablesDiverge { peer } => own(
                "tables_diverge",
                Warning,
                Nothing,
                &format!("the session table keeps differing from that of node {peer}, despite repairs"),
                "run `tidegate session verify`",
            ),
            Self::YieldsToPeer { peer } => own(
                "yields_to_peer",
                Note,
                Withdrawn,
                &format!("this node leaves routed traffic to {peer}, because the two cannot replicate"),
                "it returns once they can",
            ),
            Self::MinAgeBreaksReplies(text) => {
                own("min_age_breaks_replies", Warning, Nothing, text, "remove `min_age_s` from the policy")
            }
            Self::ProviderWasSilent { service } => own(
                "provider_was_silent",
                Note,
                Nothing,
                &format!("service {service} got no default route on this node, but later did on another"),
                "unless the provider was down, check this node's link to it",
            ),
            Self::Partitioned(text) => {
                reported("partitioned", Warning, Nothing, text, "check the network between the nodes")
            }
            Self::NoActiveNode { group } => own(
                "no_active_node",
                Critical,
                Nothing,
                &format!("redundancy group {group} has no active node"),
                "run `tidegate group list`",
            ),
            Self::AddressInUse { port, address, mac } => own(
                "address_in_use",
                Warning,
                Nothing,
                &format!(
                    "virtual address {address} on interface {port} is in use by {mac}, which is not a \
                     reachable member"
                ),
                "this node takes over once that machine releases the address",
            ),
            Self::AddressConflict { port, address, mac } => own(
                "address_conflict",
                Critical,
                Nothing,
                &format!(
                    "address conflict on interface {port}: virtual address {address} is also used by {mac}"
                ),
                "check for a second active node, or a host with the same address",
            ),
            Self::FaultFollowsRole { group } => own(
                "fault_follows_role",
                Note,
                Nothing,
                &format!(
                    "a fault appears whenever this node is active for group {group}, so moves are damped"
                ),
                "check the notify command, and see `tidegate events`",
            ),
            Self::NotOnPreferredNode(text) => {
                reported("not_on_preferred_node", Note, Nothing, text, "run `tidegate group list`")
            }
            Self::NotSharing(text) => {
                reported("not_sharing", Note, Nothing, text, "run `tidegate group show ID`")
            }
            Self::SilentPort(text) => reported(
                "silent_port",
                Warning,
                Nothing,
                text,
                "check both nodes' switch ports, and add a `neighbour` monitor",
            ),
            Self::PortUnproved(text) => {
                reported("port_unproved", Note, Nothing, text, "test the port with a switchover")
            }
            Self::VirtualMacUnused { port, reason } => own(
                "virtual_mac_unused",
                Note,
                Nothing,
                &format!(
                    "interface {port} uses its own MAC address instead of the virtual one, because {reason}"
                ),
                "use a NIC, a bond or a VLAN on either, or remove the port from `virtual_mac`",
            ),
            Self::Drained => own(
                "node_drained",
                Note,
                Drained,
                "the node is drained",
                "`tidegate node undrain` returns it to service",
            ),
            Self::DrainedWithoutPeer => own(
                "drained_without_peer",
                Warning,
                Withdrawn,
                "the node was drained while it reached no other node, and is not ready until one returns",
                "if it is the only survivor, run `tidegate node undrain`",
            ),
            Self::VpnGateway(text) => {
                reported("vpn_gateway", Warning, Nothing, text, "run `tidegate gateway show`")
            }
            Self::LogOutputFailed(text) => {
                reported("log_output_failed", Warning, Nothing, text, "check the program that reads the log")
            }
            Self::LogRecordsLost { target } => own(
                "log_records_lost",
                Note,
                Nothing,
                &format!("session records for {target} were discarded in the last 10 minutes"),
                "check that the server keeps up, and raise its `rate_per_s` or log fewer sessions",
            ),
            Self::SyslogUnreachable { server, error } => own(
                "syslog_unreachable",
                Note,
                Nothing,
                &format!("syslog server {server} is unreachable ({error})"),
                "check the server and the route to it",
            ),
            Self::MetricsUnavailable(text) => {
                reported("metrics_unavailable", Warning, Nothing, text, "correct `metrics.listen`")
            }
            Self::ReadyFileFailed(text) => {
                reported("ready_file_failed", Warning, Nothing, text, "correct `ready.file`")
            }
            Self::ConfigEdited { file } => own(
                "config_edited",
                Note,
                Nothing,
                &format!("{file} has changed since the daemon started"),
                "run `tidegate node check`, then restart the daemon to apply it",
            ),
            Self::ConfigurationNotice(text) => {
                reported("configuration_notice", Note, Nothing, text, "check that this is intended")
            }
            Self::FirstComparisonPending => own(
                "first_comparison_pending",
                Hidden,
                CannotForward,
                "the node is still comparing its interfaces and routes with those of its peers",
                "wait for the comparison to finish",
            ),

            Self::Issue(issue) => {
                let IssueProperties { code, severity, remedy, .. } = issue.properties();
                // `PortDown` and `OutOfRaft` have the details of these issues.
                let is_duplicate: bool = issue.failed_port().is_some()
                    || matches!(issue, ReadinessIssue::RaftStoreFailed | ReadinessIssue::ChangesLost);
                let message: String = match issue.accept_command_argument() {
                    Some(name) => format!("{issue} (if this is intended, run `tidegate node accept {name}`)"),
                    None => issue.to_string(),
                };
                reported(code, if is_duplicate { Hidden } else { severity }, WorseThanPeer, &message, remedy)
            }
            Self::GroupIssue { group, issue } => {
                let IssueProperties { code, severity, remedy, .. } = issue.properties();
                reported(
                    code,
                    severity,
                    Nothing,
                    &format!("this node is not ready to serve group {group}: {issue}"),
                    remedy,
                )
            }
            Self::AcceptedDifference(issue) => reported(
                "accepted_difference",
                Note,
                Nothing,
                &format!("{issue} (accepted)"),
                "`tidegate node accept --again` makes it count again",
            ),
            Self::Standalone => own("standalone", Hidden, Nothing, "the node is not in a cluster", ""),
            Self::Alone => own("alone", Hidden, Nothing, "no other node is alive", ""),
            Self::Outranked => own("outranked", Hidden, Nothing, "another node can forward more", ""),
            Self::FitterPeer => own("fitter_peer", Hidden, Nothing, "another node is healthier", ""),
        }
    }
}
