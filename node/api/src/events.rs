//! API types for the event log, which merges the events of all members into one timeline.

use crate::string_enums::EventKind;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// One event. Fields that do not apply to its kind are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EventInfo {
    /// The time of the event (RFC 3339, UTC).
    pub time: String,
    /// The same time in Unix milliseconds. Never earlier than any event that the node already knew of.
    pub at_unix_ms: u64,
    /// The node that recorded the event, or the first one if several did.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// The ID of `node`.
    #[serde(default)]
    pub node_id: u16,
    /// A per-node sequence number that keeps increasing across restarts.
    #[serde(rename = "number")]
    pub sequence_number: u64,
    /// `group`, `ageing`, `member`, `policy`, `node`, `drill`, `block`, `list`, `gateway`, `session`, `limit`,
    /// `uplink`, or `journal` for events about the event log itself.
    pub kind: EventKind,
    /// The event type. Its values depend on `kind`.
    ///
    /// `group`: The node became active for a redundancy group (`taken`) or released it (`let_go`). An
    /// operator requested a switchover (`switchover_asked`) or a forced failover (`failover_asked`). The node
    /// stopped being ready for a group (`monitor_failed`) or became ready again (`monitor_well`). Its notify
    /// command keeps failing (`notify_failed`) or works again (`notify_recovered`).
    ///
    /// `node`: The daemon started (`started`), is stopping (`ending`) or stalled for one second or longer
    /// (`paused`). A peer came up (`alive`) or went down (`down`). The node has its peers' sessions
    /// (`in_sync`), or fell out of sync on the minority side of a partition (`cut_off`). An operator
    /// `drained` or `undrained` the node.
    ///
    /// `member`: The cluster was created (`founded`) or rebuilt with `cluster recover` (`recovered`). A
    /// member `joined`, was `removed` or changed its addresses (`moved`). The set of Raft voters changed
    /// (`voters`).
    ///
    /// `policy`: A revision became active (`in_force`). The policy was rolled back by an operator
    /// (`rolled_back`), or because it was not confirmed in time (`fell_back`). The node cannot enforce a
    /// revision (`refused`), or no longer has a policy and denies all traffic (`withdrawn`). Scheduled or expiring rules
    /// became active (`rules_on`) or inactive (`rules_off`).
    ///
    /// `ageing`: Aggressive ageing started (`aggressive`) or stopped (`normal`).
    ///
    /// `session`: An operator `cleared` sessions.
    ///
    /// `limit`: New flows started to reach a limit. They are `refused`, their SYNs are `challenged`, or they
    /// are only `logged` because of `log_only`.
    ///
    /// `block`: An address or prefix was `blocked` or `unblocked`.
    ///
    /// `list`: An operator or a feed `edited` an address list.
    ///
    /// `gateway`: The VPN gateway became active on the node (`serves`) or could not run there (`failed`). An
    /// operator disconnected VPN clients (`cleared`).
    ///
    /// `uplink`: An uplink became `up`, `lossy`, `down` or `unknown`. Without `[[uplink]]`, a default route disappeared
    /// (`route_lost`) or returned (`route_restored`).
    ///
    /// `drill`: A drill injected a `fault` on the node.
    ///
    /// `journal`: The log has a gap, because events occurred faster than they could be recorded (`left_out`).
    #[serde(rename = "what")]
    pub event_type: String,
    /// A short description for people. Scripts should match on `kind` and `what` instead.
    pub text: String,
    /// The cause of the event, or its requester. In `taken` and `let_go` events, the values are those of a
    /// redundancy group's `cause` in `GET /v1/groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// How long the event lasted, such as a takeover or a stall, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// Number of sessions that were taken over or cleared.
    #[serde(rename = "sessions", default, skip_serializing_if = "Option::is_none")]
    pub moved_sessions: Option<u64>,
    /// Redundancy group.
    #[serde(rename = "group", default, skip_serializing_if = "Option::is_none")]
    pub redundancy_group: Option<u8>,
    /// The ageing epoch, which increases each time aggressive ageing starts or stops.
    #[serde(rename = "epoch", default, skip_serializing_if = "Option::is_none")]
    pub ageing_epoch: Option<u64>,
    /// Policy revision.
    #[serde(rename = "revision", default, skip_serializing_if = "Option::is_none")]
    pub policy_revision: Option<u32>,
    /// SHA-256 of the stored policy text, in hexadecimal. In a cluster, that text has encrypted secrets and the
    /// records of the WireGuard peers, so its hash can differ from that of the applied file.
    #[serde(rename = "sha256", default, skip_serializing_if = "Option::is_none")]
    pub policy_sha256: Option<String>,
    /// The node that a redundancy group moved from.
    #[serde(rename = "from", default, skip_serializing_if = "Option::is_none")]
    pub from_node: Option<String>,
    /// The ID of `from`.
    #[serde(rename = "from_id", default, skip_serializing_if = "Option::is_none")]
    pub from_node_id: Option<u16>,
    /// The node that a redundancy group moved to.
    #[serde(rename = "to", default, skip_serializing_if = "Option::is_none")]
    pub to_node: Option<String>,
    /// The ID of `to`.
    #[serde(rename = "to_id", default, skip_serializing_if = "Option::is_none")]
    pub to_node_id: Option<u16>,
    /// Another node that the event concerns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// The ID of `peer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_id: Option<u16>,
    /// A deduplication key. Nodes that record the same event use the same key, and the event is shown once.
    #[serde(rename = "shared", default, skip_serializing_if = "Option::is_none")]
    pub dedup_key: Option<String>,
    /// All nodes that recorded the event.
    #[serde(rename = "noted_by", default, skip_serializing_if = "Vec::is_empty")]
    pub recorded_by: Vec<String>,
}

/// The response of `events`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EventList {
    /// Oldest first.
    pub events: Vec<EventInfo>,
    /// Members that did not respond, and whose events are therefore missing.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One line of `GET /v1/events/watch` and of `events --follow -o json`: an object with a single key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventLine {
    /// A past or new event.
    Event(Box<EventInfo>),
    /// A member stopped responding. The request is retried, and events that the member records in the
    /// meantime arrive later.
    #[serde(rename = "lost")]
    NodeLost(super::UnansweredNode),
    /// A lost member is responding again.
    #[serde(rename = "found")]
    NodeReconnected { node: String },
}

/// Query parameters for `events`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct EventQuery {
    /// The start time: a duration before now, such as `10m`, or an RFC 3339 time. If omitted, the newest
    /// events are returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// A query from one member to another for the events that the other member recorded itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LocalEventQuery {
    /// Return only events at or after this Unix time, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_unix_ms: Option<u64>,
    /// Return only events with a higher sequence number than this.
    #[serde(rename = "after", default, skip_serializing_if = "Option::is_none")]
    pub after_sequence_number: Option<u64>,
    /// Return at most this many of the newest events.
    #[serde(rename = "last", default, skip_serializing_if = "Option::is_none")]
    pub max_newest_events: Option<usize>,
}

/// The response to a [`LocalEventQuery`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LocalEvents {
    /// Oldest first.
    pub events: Vec<EventInfo>,
    /// The sequence number of the member's newest event, even if that event did not match the query.
    #[serde(rename = "newest")]
    pub newest_sequence_number: u64,
    /// The time of the newest event from any node that the member knows of.
    #[serde(rename = "latest_unix_ms")]
    pub newest_known_event_unix_ms: u64,
}

impl EventInfo {
    /// Returns the cause as text for people. Role changes carry a machine-readable cause, all other events free text.
    pub fn cause_text(&self) -> Option<&str> {
        let is_role_change = self.kind == EventKind::Group && matches!(&*self.event_type, "taken" | "let_go");
        self.cause.as_deref().map(|cause| if is_role_change { crate::describe_cause(cause) } else { cause })
    }
}
