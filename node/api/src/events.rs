//! API types for the event log, which merges the events of all members into one timeline.

use crate::string_enums::EventKind;
use serde::{Deserialize, Serialize};

/// One event. Fields that do not apply to its kind are omitted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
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
    /// `group`, `ageing`, `member`, `policy`, `node`, `drill`, `block`, `gateway`, `session`, `limit`, or
    /// `journal` for events about the event log itself.
    pub kind: EventKind,
    /// A keyword for the event type, such as `taken`, `let_go`, `aggressive`, `normal`, `joined` or `down`.
    #[serde(rename = "what")]
    pub event_type: String,
    /// A short description.
    pub text: String,
    /// The cause of the event, or its requester.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The duration of the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// Number of sessions that moved with the event.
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
    /// SHA-256 of the policy text, in hexadecimal.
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
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventList {
    /// Oldest first.
    pub events: Vec<EventInfo>,
    /// Members that did not respond, and whose events are therefore missing.
    #[serde(default)]
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One line of `GET /v1/events/watch`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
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
    #[serde(rename = "latest_unix_ms", default)]
    pub newest_known_event_unix_ms: u64,
}

impl EventInfo {
    /// Returns the cause as text for people. Role changes carry a machine-readable cause, all other events free text.
    pub fn cause_text(&self) -> Option<&str> {
        let is_role_change = self.kind == EventKind::Group && matches!(&*self.event_type, "taken" | "let_go");
        self.cause.as_deref().map(|cause| if is_role_change { crate::describe_cause(cause) } else { cause })
    }
}
