//! What happened to the nodes of a cluster, in one order.

use crate::words::EventKind;
use serde::{Deserialize, Serialize};

/// One event. A field that makes no sense for its kind is left out.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventShow {
    /// When (RFC 3339, UTC).
    pub time: String,
    /// The same in Unix milliseconds. Never lower than that of an event that the node knew of before.
    pub at_unix_ms: u64,
    /// The node that noted it; if several did, the first one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub node: String,
    /// Its number.
    #[serde(default)]
    pub node_id: u16,
    /// Grows from one event of a node to the next, also over restarts.
    pub number: u64,
    /// `group`, `ageing`, `member`, `policy`, `node`, `drill`, or `journal`: about the events themselves.
    pub kind: EventKind,
    /// What happened, in one word: `taken`, `let_go`, `aggressive`, `normal`, `joined`, `down`, ...
    pub what: String,
    /// The same in a few words.
    pub text: String,
    /// Why, or who asked for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// How long it took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub took_ms: Option<u64>,
    /// Sessions that moved with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<u64>,
    /// Redundancy group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<u8>,
    /// Ageing epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub epoch: Option<u64>,
    /// Policy revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u32>,
    /// SHA-256 of the policy's text, hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,
    /// The node that a group comes from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from_id: Option<u16>,
    /// The node that a group goes to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to_id: Option<u16>,
    /// Another node that it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// Its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_id: Option<u16>,
    /// The same text at every node that notes the same event: such an event is shown once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<String>,
    /// All nodes that noted it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub noted_by: Vec<String>,
}

/// `events`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventList {
    /// Oldest first.
    pub events: Vec<EventShow>,
    /// Members whose events are missing.
    #[serde(default)]
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One line of `GET /v1/events/watch`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventLine {
    /// An event, old or new.
    Event(Box<EventShow>),
    /// A member does not answer. It is asked again, and what it notes meanwhile comes later.
    Lost(super::UnansweredNode),
    /// A member that was lost answers again.
    Found {
        /// The node.
        node: String,
    },
}

/// Which events are asked for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EventQuery {
    /// Those since then: `10m` ago, or an RFC 3339 time. Without it the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// What a member asks another one for: only its own events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OwnEventQuery {
    /// Not older than this (Unix time in ms).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_unix_ms: Option<u64>,
    /// With a higher number than this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<u64>,
    /// At most so many, the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<usize>,
}

/// A member's own events.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OwnEvents {
    /// Oldest first.
    pub events: Vec<EventShow>,
    /// The number of its newest one, whether it was asked for or not.
    pub newest: u64,
    /// The time of the newest event of any node that it knows of.
    #[serde(default)]
    pub latest_unix_ms: u64,
}

impl EventShow {
    /// Returns the cause as text for people. Role changes carry a machine-readable cause, all other events free text.
    pub fn cause_text(&self) -> Option<&str> {
        let is_role_change = self.kind == EventKind::Group && matches!(&*self.what, "taken" | "let_go");
        self.cause.as_deref().map(|cause| if is_role_change { crate::cause_text(cause) } else { cause })
    }
}
