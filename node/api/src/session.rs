//! API types for sessions, and the filters that `list`, `summary`, `clear` and `watch` share.

use clap::Args;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// One session, with both directions.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct SessionDetails {
    /// Unique ID in the form `origin-incarnation-counter`. IDs are never reused.
    pub id: String,
    /// Protocol name, or the number if the protocol has no name.
    pub protocol: String,
    pub protocol_number: u8,
    /// TCP state (`syn_sent` to `reset`), or `one_way` or `replied` for other protocols.
    pub state: String,
    /// Ingress zone of the original direction.
    pub from_zone: String,
    /// Ingress zone of the reply direction.
    pub to_zone: String,
    /// The rule that permitted the session, as `from/to/name`.
    #[serde(rename = "policy")]
    pub policy_rule: String,
    /// The policy revision that the rule and timeout come from.
    #[serde(rename = "revision")]
    pub policy_revision: u32,
    /// The matched application, if the rule names one.
    pub application: Option<String>,
    /// Effective idle timeout in seconds; null means `never`.
    pub timeout_s: Option<f64>,
    /// The setting that determined the timeout.
    pub timeout_source: String,
    /// Seconds until the session expires if it stays idle; null if the timeout is `never`.
    pub remaining_s: Option<f64>,
    /// Seconds since the last packet.
    pub idle_s: f64,
    /// Seconds since the first packet.
    pub age_s: f64,
    /// Time of the first packet (RFC 3339, UTC).
    pub started_at: String,
    /// The original direction.
    pub forward: DirectionDetails,
    /// The reply direction.
    pub reply: DirectionDetails,
    /// The uplink that the session keeps. Omitted if the session has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<UplinkDetails>,
    /// The limit that polices the session's packets. Omitted if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_limit: Option<BandwidthLimitDetails>,
    /// The worker whose shard contains the session.
    pub worker: u16,
    /// The node that saw the first packet.
    #[serde(rename = "origin")]
    pub origin_node: String,
    /// The session owner, which decides when the session expires.
    #[serde(rename = "owner")]
    pub owner_node: String,
    /// Nodes other than the owner that have a replica. For nodes other than the responding one, this is
    /// inferred from the node being in sync and the session being subject to replication.
    #[serde(rename = "replicas")]
    pub replica_nodes: Vec<String>,
    /// The egress interfaces to which packets are copied. Present only for a multicast session.
    #[serde(rename = "leaves", default, skip_serializing_if = "Option::is_none")]
    pub multicast_leaves: Option<Vec<MulticastLeaf>>,
    /// True if an application helper (ALG) opened the session, as for an FTP data connection. The name is the
    /// Junos term.
    #[serde(rename = "resource_manager")]
    pub is_opened_by_alg: bool,
    /// ID of the control session that announced this one; null unless an ALG opened the session.
    #[serde(rename = "parent")]
    pub parent_session_id: Option<String>,
}

/// The next hop by which an outbound flow leaves, or by which the replies leave if the flow was translated on
/// arrival, as for a port forward. Other flows to a directly connected host or into a tunnel have no uplink.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct UplinkDetails {
    /// Name of the egress `[[port]]`; null if the uplink is lost or there is no route.
    pub port: Option<String>,
    /// The gateway's address; null if `port` is null or the remote host is directly connected.
    pub gateway: Option<String>,
    /// True if the uplink has failed and the session cannot move to another one, so that its packets are
    /// dropped as `uplink_lost`. Omitted if false.
    #[serde(rename = "lost", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lost: bool,
}

impl fmt::Display for UplinkDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.port, &self.gateway) {
            _ if self.is_lost => f.write_str("lost (packets are dropped as uplink_lost)"),
            (Some(port), Some(gateway)) => write!(f, "{port} via {gateway}"),
            (Some(port), None) => f.write_str(port),
            (None, _) => f.write_str("no route"),
        }
    }
}

/// A `[[limit]]` with `bandwidth` or `bandwidth_per_source`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct BandwidthLimitDetails {
    pub name: String,
    /// The rates, as text for people.
    pub rates: String,
    /// True if the excess is only counted.
    #[serde(rename = "log_only")]
    pub is_log_only: bool,
}

impl fmt::Display for BandwidthLimitDetails {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "limit {}{}: {}", self.name, if self.is_log_only { " (log-only)" } else { "" }, self.rates)
    }
}

/// One egress interface (leaf) of a multicast template, which is the session of a multicast flow. The leaf
/// has the same lifetime as the template.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct MulticastLeaf {
    /// Name of the egress `[[port]]`.
    #[serde(rename = "port")]
    pub egress_port: String,
    /// Egress zone.
    pub zone: String,
    /// The rule that permits the leaf, as `from/to/name`.
    #[serde(rename = "policy")]
    pub policy_rule: String,
    /// The matched application, if the rule names one.
    pub application: Option<String>,
    /// Always -1: a leaf has no timeout of its own.
    pub timeout_s: i64,
}

/// One direction of a session.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DirectionDetails {
    pub source: String,
    /// Source port, or the identifier of an ICMP query; null if the protocol has neither.
    pub source_port: Option<u16>,
    pub destination: String,
    /// Null if the protocol has no ports.
    pub destination_port: Option<u16>,
    /// Ingress zone.
    #[serde(rename = "zone")]
    pub ingress_zone: String,
    /// The `[[port]]` on which this direction's last packet arrived. If none has arrived yet, the `[[port]]`
    /// on which it is expected.
    pub ingress_port: Option<String>,
    /// The egress `[[port]]`, if a route currently exists.
    pub egress_port: Option<String>,
    /// Packets forwarded.
    pub packets: u64,
    /// IP bytes forwarded.
    pub bytes: u64,
    /// TCP state of this direction's sender; null for other protocols.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp: Option<DirectionTcpState>,
}

/// TCP tracking state of one direction. The values never decrease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct DirectionTcpState {
    /// Highest end sequence number of any segment sent.
    pub sequence_max: u32,
    /// Highest acknowledgement number sent.
    pub acknowledgement_max: u32,
    /// Largest advertised window after scaling, in bytes.
    pub window_bytes_max: u32,
    /// Window scale option in the SYN; null if none was seen.
    pub window_scale: Option<u8>,
    /// MSS option in the SYN after clamping by the policy's `[mss]`, in bytes; null if none was seen.
    pub mss_bytes: Option<u16>,
}

/// Session filters for the command line and the API. A session must match all given filters.
///
/// Address and port filters apply to the original direction, and match either before or after NAT.
#[derive(Args, Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[command(next_help_heading = "Filters (a session must match all of them; see docs/reference/cli.md)")]
#[serde(default, deny_unknown_fields)]
pub struct SessionQuery {
    /// Session ID.
    #[arg(long, value_name = "ID")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Protocol: tcp, udp, icmp, icmpv6, sctp, gre, esp, or a number.
    #[arg(long, value_name = "PROTOCOL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// Source prefix or address, in the original direction.
    ///
    /// All address and port filters match either before or after NAT. Host bits in a prefix are ignored, with
    /// a warning on the command line.
    #[arg(long, value_name = "PREFIX")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_prefix: Option<String>,
    /// Destination prefix or address, in the original direction.
    #[arg(long, value_name = "PREFIX")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination_prefix: Option<String>,
    /// Source port or range in the original direction, such as 53 or 1024-2047.
    #[arg(long, value_name = "PORT[-PORT]")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source_port: Option<String>,
    /// Destination port or range in the original direction, such as 443 or 8000-8099.
    #[arg(long, value_name = "PORT[-PORT]")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<String>,
    /// Interface that the session enters or leaves by, in either direction. Give a port or interface name.
    #[arg(long, value_name = "PORT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Source or destination zone of the session.
    #[arg(long, value_name = "ZONE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Rule that permitted the session, given as NAME or FROM-ZONE/TO-ZONE/NAME.
    #[arg(long, value_name = "RULE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// Application that the session matched, such as https.
    #[arg(long, value_name = "APPLICATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// Address family: ipv4 or ipv6.
    #[arg(long, value_name = "FAMILY", value_parser = ["ipv4", "ipv6"])]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub family: Option<String>,
    /// State: one_way, replied, syn_sent, syn_received, established, half_closed, time_wait, closed, reset.
    #[arg(long, value_name = "STATE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Name or number of the node that owns the session.
    #[arg(long, value_name = "NODE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// Query only this node (name or number). Each node reports the sessions that it owns.
    #[arg(long, value_name = "NODE")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Query only the receiving node's table, including replicas of other nodes' sessions.
    #[arg(skip)]
    #[serde(rename = "local", skip_serializing_if = "std::ops::Not::not")]
    pub local_table_only: bool,
    /// Used between nodes: the possible session owners in the requesting node's view, as comma-separated
    /// `node.incarnation` pairs.
    #[arg(skip)]
    #[serde(rename = "view", skip_serializing_if = "Option::is_none")]
    pub possible_owners: Option<String>,
    /// Minimum time since the session's first packet, in seconds or as a duration such as 5m or 2h.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_duration: Option<String>,
    /// Maximum time since the session's first packet, in seconds or as a duration such as 5m or 2h.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_duration: Option<String>,
    /// Minimum time until the session ages out. Sessions with timeout `never` always match.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_remaining: Option<String>,
    /// Maximum time until the session ages out. Sessions with timeout `never` do not match.
    #[arg(long, value_name = "DURATION")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_remaining: Option<String>,
    /// Minimum number of packets, both directions combined.
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_packets: Option<String>,
    /// Maximum number of packets, both directions combined.
    #[arg(long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_packets: Option<String>,
    /// Minimum total bytes in both directions, such as 1500, 10kB or 5MiB (kB is 1000, KiB is 1024).
    #[arg(long, value_name = "BYTES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_bytes: Option<String>,
    /// Maximum total bytes in both directions, such as 1500, 10kB or 5MiB (kB is 1000, KiB is 1024).
    #[arg(long, value_name = "BYTES")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<String>,
    /// Only sessions that pass through a VPN tunnel.
    ///
    /// Cannot be combined with the interface filter.
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tunnel: bool,
    /// Only sessions opened by an application helper (ALG), such as FTP data connections.
    #[arg(long)]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub resource_manager: bool,
    /// Maximum number of sessions to return. Applies only to listings. With `sort`, the default is 1000 and
    /// the maximum is 100000.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u64>,
    /// Sort order, as `FIELD` or `FIELD:desc`. Applies only to listings. The fields are `duration`, `idle`,
    /// `remaining`, `timeout`, `packets`, `bytes`, `protocol`, `state`, `source`, `destination`,
    /// `source-port` and `destination-port`.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
}

impl SessionQuery {
    /// Returns true if no filter is set, so every session matches.
    pub fn is_unfiltered(&self) -> bool {
        let all = SessionQuery {
            limit: self.limit,
            sort: self.sort.clone(),
            local_table_only: self.local_table_only,
            possible_owners: self.possible_owners.clone(),
            ..SessionQuery::default()
        };
        *self == all
    }
}

/// One line of a session listing. The last line is always `end`; a listing without it was truncated.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SessionListLine {
    /// One matching session.
    Session(Box<SessionDetails>),
    /// The last line.
    End(SessionListEnd),
}

const SESSION_LINE_PREFIX: &[u8] = b"{\"session\":";
const ROW_LINE_PREFIX: &[u8] = b"{\"row\":";

/// One line of a listing for the table of `session list`. The last line is always `end`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum SessionRowLine {
    /// One matching session, as the cells of its row with tabs between them.
    Row(String),
    /// One matching session in full. This form is used for NAT64 and multicast sessions, in sorted listings, and
    /// for the sessions of members that run an older release.
    Session(Box<SessionDetails>),
    /// The last line.
    End(SessionListEnd),
}

impl SessionRowLine {
    /// Parses one line, which may also be a [`SessionListLine`]. A listing can have a million lines, so the
    /// parser is instantiated in this crate, which is built with optimisation.
    ///
    /// # Errors
    /// Returns serde's error if the line does not parse, for example because it comes from another release.
    pub fn parse(line: &[u8]) -> serde_json::Result<SessionRowLine> {
        serde_json::from_slice(line)
    }

    /// Appends a `row` line, including its newline.
    pub fn append_row(out: &mut Vec<u8>, row: &str) {
        append_line(out, ROW_LINE_PREFIX, &row);
    }

    /// Returns true for a `row` or `session` line, without parsing it.
    pub fn is_row_or_session(line: &[u8]) -> bool {
        line.starts_with(ROW_LINE_PREFIX) || line.starts_with(SESSION_LINE_PREFIX)
    }
}

impl SessionListLine {
    /// Appends a `session` line, including its newline.
    pub fn append_session(out: &mut Vec<u8>, session: &SessionDetails) {
        append_line(out, SESSION_LINE_PREFIX, session);
    }

    /// Returns the JSON of the session in a line without its newline, if the line has the form that
    /// `append_session` writes. The JSON is not validated.
    pub fn session_json(line: &[u8]) -> Option<&[u8]> {
        line.strip_prefix(SESSION_LINE_PREFIX)?.strip_suffix(b"}")
    }
}

fn append_line(out: &mut Vec<u8>, prefix: &[u8], value: &impl Serialize) {
    out.extend_from_slice(prefix);
    // Serialization cannot fail, because the values contain no maps.
    _ = serde_json::to_writer(&mut *out, value);
    out.extend_from_slice(b"}\n");
}

/// Like [`SessionListLine`], but leaves the session's JSON unparsed, for callers that only pass it on.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RawSessionListLine {
    Session(Box<serde_json::value::RawValue>),
    End(SessionListEnd),
}

impl RawSessionListLine {
    /// Parses one line, like [`SessionRowLine::parse`].
    pub fn parse(line: &[u8]) -> serde_json::Result<RawSessionListLine> {
        serde_json::from_slice(line)
    }
}

/// The trailer of a session listing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SessionListEnd {
    /// Number of sessions listed.
    #[serde(rename = "listed")]
    pub listed_sessions: u64,
    /// With `sort`, the total number of matching sessions. The listing holds the first ones in sort order.
    #[serde(rename = "matched", default, skip_serializing_if = "Option::is_none")]
    pub matching_sessions: Option<u64>,
    /// Workers of this node that did not respond. Their sessions are missing.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond, or whose response was truncated. Their sessions are missing.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// Response of `session summary`: totals over all nodes, each of which counts the sessions that it owns.
///
/// Every session counts as exactly one of `valid`, `pending`, `invalidated` and `in_drop`. Filters apply to
/// these four, to `unicast` and `multicast`, and to the breakdowns. The other fields always describe the
/// entire tables.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SessionSummary {
    pub unicast: u64,
    /// Multicast sessions, called templates.
    pub multicast: u64,
    /// Sessions that are forwarding traffic.
    pub valid: u64,
    /// TCP sessions whose handshake is not complete.
    #[serde(rename = "pending")]
    pub handshake_pending: u64,
    /// Expired sessions whose slots have not been freed yet. They match no packets.
    pub invalidated: u64,
    /// Sessions that the active policy denies. Their packets are dropped, and they are removed within a
    /// second.
    #[serde(rename = "in_drop")]
    pub denied_by_policy: u64,
    /// Live sessions without a timeout.
    #[serde(rename = "never")]
    pub without_timeout: u64,
    /// Sessions since startup that got a timeout of 2764800 s (32 days) instead of `never`, because the limit
    /// on sessions without a timeout was reached.
    #[serde(rename = "never_capped")]
    pub infinite_timeouts_capped: u64,
    /// Per-node counts.
    pub nodes: Vec<NodeSummary>,
    /// Capacity of the session table. In a cluster, every node stores every session, so this is the capacity
    /// of the smallest table.
    #[serde(rename = "maximum")]
    pub table_capacity: u64,
    /// Sessions in the table. In a cluster, each session is counted once.
    pub in_use: u64,
    /// Sessions that were replicated from another node, summed over all nodes.
    #[serde(rename = "copies")]
    pub replicas: u64,
    /// Sessions that match the filters, if any were given. `by_protocol` and `by_state` then count only
    /// these.
    #[serde(rename = "matching", default, skip_serializing_if = "Option::is_none")]
    pub matching_sessions: Option<u64>,
    /// Sessions in the table by protocol.
    pub by_protocol: std::collections::BTreeMap<String, u64>,
    /// Sessions in the table by state.
    pub by_state: std::collections::BTreeMap<String, u64>,
    /// Sessions created since startup.
    pub created: u64,
    /// New sessions refused because the table was full.
    #[serde(rename = "failed")]
    pub refused_table_full: u64,
    /// Sessions ended since startup, by cause.
    #[serde(rename = "ended")]
    pub ended_by_cause: std::collections::BTreeMap<String, u64>,
    /// Workers of this node that did not respond. Their counts are missing.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond. Their counts are missing.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One node's part of `session summary`. Fields have the same meaning as in the totals.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeSummary {
    pub node: String,
    pub node_id: u16,
    #[serde(rename = "maximum")]
    pub table_capacity: u64,
    /// Session slots in use, including replicas.
    pub in_use: u64,
    /// The part of `in_use` that is replicas.
    #[serde(rename = "copies")]
    pub replicas: u64,
    pub unicast: u64,
    pub multicast: u64,
    pub valid: u64,
    #[serde(rename = "pending")]
    pub handshake_pending: u64,
    pub invalidated: u64,
    #[serde(rename = "in_drop")]
    pub denied_by_policy: u64,
    #[serde(rename = "failed")]
    pub refused_table_full: u64,
    pub created: u64,
    /// Live sessions that the policy excludes from replication.
    #[serde(rename = "kept_by_policy", default, skip_serializing_if = "Option::is_none")]
    pub excluded_by_policy: Option<u64>,
    /// Live sessions that are too young to be replicated (`min_age_s`).
    #[serde(rename = "too_young", default, skip_serializing_if = "Option::is_none")]
    pub too_young_to_replicate: Option<u64>,
}

/// Request of `session clear`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ClearRequest {
    /// The filters that select the sessions to clear.
    #[serde(default)]
    pub query: SessionQuery,
    /// Confirms that all sessions are to be cleared. Required if there is no filter.
    #[serde(rename = "all", default)]
    pub confirm_clear_all: bool,
    /// Only count the matching sessions, and check whether the operator's own connection is among them.
    #[serde(default)]
    pub preview: bool,
    /// The operator's own connection, from `SSH_CONNECTION`: client address, client port, server address and
    /// server port.
    #[serde(rename = "own_connection", default)]
    pub operator_ssh_connection: Option<[String; 4]>,
}

/// Response of `session clear`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClearReply {
    /// Sessions cleared or, with `preview`, sessions that would be cleared.
    pub cleared: u64,
    /// Per-node counts.
    pub nodes: Vec<NodeClearCount>,
    /// With `preview`, the session of the operator's own connection, if it would be cleared.
    #[serde(rename = "own_connection", default, skip_serializing_if = "Option::is_none")]
    pub operator_ssh_session: Option<Box<SessionDetails>>,
    /// Workers of this node that did not respond. Their sessions may still exist.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond. Their sessions may still exist.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// Sessions cleared on one node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct NodeClearCount {
    pub node: String,
    pub node_id: u16,
    /// Counts only sessions that the node owned.
    pub cleared: u64,
}
