//! API types for a node's status, interfaces, drop counters and health probes.

use crate::string_enums::{MemberRole, PortState, SocketMode, XdpMode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tidegate_health::condition::Description;

/// Response of `tidegate status`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Status {
    pub version: String,
    pub node: String,
    /// The node's number in its cluster, or else the configured number.
    pub node_id: u16,
    /// `node`, or `witness`, which votes and has no dataplane.
    pub role: MemberRole,
    /// Process ID of the daemon.
    pub pid: u32,
    /// Seconds since the daemon started.
    pub uptime_s: f64,
    /// The active policy revision; null if no policy is loaded.
    pub policy_revision: Option<u32>,
    /// SHA-256 of the stored policy text, in hexadecimal. In a cluster, that text has encrypted secrets and the
    /// records of the WireGuard peers, so its hash can differ from that of the applied file.
    pub policy_sha256: Option<String>,
    /// Null on a standalone node.
    pub cluster: Option<super::ClusterStatus>,
    /// Replication status; null on a standalone node.
    pub sync: Option<super::SyncStatus>,
    /// Reports whether the cluster survives the loss of any one member; null on a standalone node.
    #[serde(rename = "failover", default, skip_serializing_if = "Option::is_none")]
    pub redundancy: Option<super::RedundancyStatus>,
    /// The active node and the standby of each redundancy group, as far as this member knows.
    pub groups: Vec<GroupSummary>,
    /// Number of interfaces that carry traffic.
    pub ports_up: u32,
    /// Number of configured interfaces.
    pub ports_configured: u32,
    /// Workers that responded in time.
    pub workers_alive: u16,
    pub workers_started: u16,
    /// Estimated kernel memory of the AF_XDP sockets. Absent if no socket is open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_kernel_memory_bytes: Option<u64>,
    /// Session table usage.
    pub table: SessionTableUsage,
    /// State of aggressive ageing.
    pub ageing: super::AgeingStatus,
    /// The limits that new flows are currently reaching on this node.
    pub limit_episodes: Vec<super::LimitEpisode>,
    pub uplinks: Vec<super::UplinkStatus>,
    /// The absolute path of the node configuration.
    pub config_file: Option<String>,
    pub fragments: FragmentCacheUsage,
    /// Usage of the fast path.
    #[serde(rename = "express")]
    pub fastpath: FastPathUsage,
    /// State of the fail-closed guards, which keep transit traffic from bypassing the dataplane.
    #[serde(rename = "walls")]
    pub guards: GuardStatus,
    /// State of the netlink mirror of the kernel's routing and neighbour tables.
    pub routes: RouteStatus,
    /// All current problems. Empty if the node is healthy.
    #[serde(rename = "degraded")]
    pub degraded_reasons: Vec<String>,
    /// Notices for the operator that do not make the node degraded.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The entries of `degraded` and `notes` with their codes, most severe first.
    pub conditions: Vec<ConditionInfo>,
}

/// A health condition that currently applies to the node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConditionInfo {
    /// The stable name of the condition, for scripts.
    pub code: String,
    /// `critical`, `warning` or `note`.
    pub severity: String,
    /// The condition's line in `degraded` or `notes`.
    pub message: String,
    /// What the operator should do.
    pub remedy: String,
}

impl From<Description> for ConditionInfo {
    fn from(it: Description) -> ConditionInfo {
        ConditionInfo {
            code: it.code.to_owned(),
            severity: it.severity.into_str().to_owned(),
            message: it.message,
            remedy: it.remedy.to_owned(),
        }
    }
}

/// The roles in one redundancy group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GroupSummary {
    pub id: u8,
    /// Name of the active node; null: the group has none, or this member does not know which node it is.
    #[serde(rename = "active")]
    pub active_node: Option<String>,
    /// Name of the node that would take over next; null: no node could.
    #[serde(rename = "standby")]
    pub standby_node: Option<String>,
    /// Names of the standbys that carry a share of the hosts. A witness omits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sharing: Vec<String>,
}

/// Session table usage, in sessions.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SessionTableUsage {
    pub capacity: u64,
    pub in_use: u64,
    pub occupancy_percent: f64,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FastPathUsage {
    /// Sessions offloaded to the fast path.
    pub sessions: u64,
    /// Packets that the fast path has forwarded.
    pub packets: u64,
    /// Names of the interfaces that use the fast path.
    pub ports: Vec<String>,
    /// The remaining interfaces, each with the reason why it does not use the fast path.
    #[serde(rename = "without")]
    pub excluded_ports: std::collections::BTreeMap<String, String>,
    /// Names of the interfaces in TC mode, with or without the fast path.
    pub tc_ports: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct FragmentCacheUsage {
    /// Maximum number of incomplete datagrams (`fragments.datagrams`).
    pub capacity: u64,
    /// Current number of incomplete datagrams.
    pub in_use: u64,
    /// Datagrams evicted since startup because the cache was full.
    pub evicted: u64,
}

/// State of the two fail-closed guards: the kernel settings and the XDP program.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct GuardStatus {
    /// True if kernel forwarding is off wherever it must be. Wrong ICMP redirect and router advertisement
    /// settings do not affect this value, and appear only in `wrong_settings`.
    pub kernel_forwarding_off: bool,
    /// Kernel settings (sysctls) that the daemon found wrong in its latest periodic check and could not
    /// correct, each as `path = value`.
    pub wrong_settings: Vec<String>,
    /// Number of times since startup that a wrong setting was corrected.
    pub settings_repaired: u64,
    /// True if every open interface has the XDP program that drops transit traffic while no daemon runs.
    pub xdp_program_attached: bool,
    /// Kernel settings (sysctls) that should be 1 but cannot be set. Without them, the kernel does not
    /// identify itself as a router, and IPv6 hosts drop a default route that they learned from a router
    /// advertisement.
    #[serde(rename = "no_router", default, skip_serializing_if = "Vec::is_empty")]
    pub unset_router_settings: Vec<String>,
}

/// State of the netlink mirror, the daemon's copy of the kernel's routing and neighbour tables.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct RouteStatus {
    /// Generation of the active snapshot of the routing and neighbour tables.
    pub generation: u32,
    /// Routes in the snapshot.
    pub routes: u64,
    /// Resolved neighbours in the snapshot.
    pub neighbours: u64,
    /// Number of times that the mirror lost events and reread all tables.
    pub resyncs: u64,
    /// Descriptions of routes and routing rules that the dataplane does not support.
    #[serde(rename = "notes", default, skip_serializing_if = "Vec::is_empty")]
    pub unsupported_route_notes: Vec<String>,
    /// The error that currently keeps the mirror from tracking the kernel.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// One `[[port]]` in `port list`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PortDetails {
    /// Name of the `[[port]]`.
    pub name: String,
    pub id: u8,
    pub zone: String,
    /// The configured selector for the Linux interface.
    #[serde(rename = "select")]
    pub interface_selector: String,
    /// Name of the matching Linux interface, if there is one.
    pub interface: Option<String>,
    pub ifindex: Option<u32>,
    /// `up`, `down` (no carrier, or administratively down) or `absent` (no such interface, or not opened).
    pub state: PortState,
    /// The reason why the interface is not up, or does not carry all traffic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// True if the link is up and the interface does not forward; `problem` names the symptom.
    #[serde(rename = "not_forwarding")]
    pub is_up_but_not_forwarding: bool,
    /// `native` or `tc`; null while the interface is not open.
    pub xdp_mode: Option<XdpMode>,
    /// `copy` or `zero-copy`; null while the interface is not open.
    pub socket_mode: Option<SocketMode>,
    /// A notice about an interface that otherwise works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// True if established sessions can use the fast path on this interface.
    #[serde(rename = "express")]
    pub is_fastpath_available: bool,
    /// The reason why the fast path is unavailable.
    #[serde(rename = "no_express", default, skip_serializing_if = "Option::is_none")]
    pub no_fastpath_reason: Option<String>,
    pub mac: Option<String>,
    pub mtu: Option<u32>,
    /// The largest packet that can be forwarded, in bytes, if that is less than `mtu`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forwarding_mtu: Option<u32>,
    /// The members of the interface's bond, if the bond runs in native mode.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub bond_members: Vec<BondMember>,
    /// IP addresses with prefix lengths.
    pub addresses: Vec<String>,
    /// True if the preferred IPv4 or IPv6 default route of the main table uses this interface.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_default_route: bool,
    /// Number of interface queues to which AF_XDP sockets are bound.
    pub queues: u16,
    /// True if frames may arrive with partial checksums.
    #[serde(rename = "partial_checksums")]
    pub may_receive_partial_checksums: bool,
    /// Number of times that the interface was opened.
    #[serde(rename = "opened")]
    pub times_opened: u64,
    pub rx_packets: u64,
    pub rx_bytes: u64,
    pub tx_packets: u64,
    pub tx_bytes: u64,
    /// Counters from the kernel and the XDP program, by cause.
    ///
    /// `express_lost` counts packets that the egress interface did not accept from XDP, on the fast path or
    /// in a batch. `multiplied` counts frames sent in batches through XDP, and does not indicate loss.
    /// `pass_to_cut` counts the GSO packets that TC mode has segmented for the workers, which is no
    /// loss either.
    pub kernel_counters: std::collections::BTreeMap<String, u64>,
}

/// One member of a bond in `port list`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BondMember {
    /// Name of the Linux interface.
    pub interface: String,
    /// True if transit traffic is sent through the member.
    #[serde(rename = "active")]
    pub is_active: bool,
}

impl PortDetails {
    /// Returns true if the interface is up and shows no symptom of not forwarding.
    pub fn carries_traffic(&self) -> bool {
        self.state == PortState::Up && !self.is_up_but_not_forwarding
    }
}

/// Response of `port list`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PortList {
    /// In configuration order.
    pub ports: Vec<PortDetails>,
}

/// Response of `tidegate drops`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DropsResponse {
    /// Sum over all reasons.
    pub total: u64,
    /// One entry for every drop reason.
    pub reasons: Vec<DropReasonCount>,
    /// A sentence about the latest flow that was dropped as `reverse_path`: its ingress interface, its source and the
    /// source's route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_reverse_path_drop: Option<String>,
    /// Stalled workers. Their counts date from before the stall, or are missing.
    pub unanswered_workers: Vec<u16>,
}

/// The counter for one drop reason.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DropReasonCount {
    /// Stable name of the reason.
    pub reason: String,
    /// Packets dropped since startup.
    pub packets: u64,
    /// A one-sentence explanation of the reason.
    pub description: String,
}

/// Response of `/livez` and `/readyz`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct HealthProbe {
    pub ok: bool,
    /// The reasons why `ok` is false.
    pub problems: Vec<String>,
}
