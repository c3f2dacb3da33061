//! Why a flow passes or fails: `explain`.

use super::{SessionShow, UnansweredNode};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A flow, as an operator names it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainQuery {
    /// Protocol: a name or a number.
    pub protocol: String,
    /// Who begins it.
    pub source: IpAddr,
    /// Its port; null: any that a client would choose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_port: Option<u16>,
    /// Whom it is for.
    pub destination: IpAddr,
    /// Its port; null where the protocol has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub destination_port: Option<u16>,
    /// The port or network interface that it comes in by; null: the one that leads back to its source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// By the policy of then: how long ago, or a time in UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
}

/// What becomes of the flow.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Explained {
    /// What each node would do with its first packet, the one that was asked first.
    pub nodes: Vec<Explanation>,
    /// Its sessions, wherever they are; the youngest few.
    pub sessions: Vec<SessionShow>,
    /// Nodes without an answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// What one node would do.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Explanation {
    /// Its name.
    pub node: String,
    /// Its number.
    pub node_id: u16,
    /// `forwarded`, `dropped`, `local`: for the node itself or from it, or `direct`: it does not come by this node.
    pub outcome: String,
    /// The reason, as `drops` names it (`service`: the node itself is not to be reached); null: it is not dropped.
    pub drop_reason: Option<String>,
    /// The rule that decides, as `from/to/name`; null: none does.
    pub rule: Option<String>,
    /// The policy that it is of.
    pub revision: Option<u32>,
    /// Its line there.
    pub line: Option<u32>,
    /// The way of its first packet, step by step.
    pub steps: Vec<ExplainStep>,
    /// Packets between the two addresses that were dropped here lately.
    pub recent_drops: Vec<RecentDropShow>,
    /// The last flow like it, whatever its source port, that this node sent on, and that aged out without an answer.
    #[serde(default)]
    pub unanswered: Option<UnansweredFlowShow>,
}

/// One step of the way.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ExplainStep {
    /// `addresses`, `comes_in`, `translation`, `route`, `sender`, `services`, `program`, `neighbour`, `zones`, `rule`, `table`, `leaves_as`
    /// or `policy`.
    pub about: String,
    /// What is found, in words.
    pub says: String,
    /// Whether the flow ends here.
    pub fails: bool,
}

/// A flow that nothing came back of.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct UnansweredFlowShow {
    /// Its source, with the port.
    pub source: String,
    /// Its destination, with the port.
    pub destination: String,
    /// Packets that were sent on.
    pub packets: u64,
    /// Seconds since its session ended.
    pub ago_s: u64,
}

/// Packets of a flow that were dropped.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RecentDropShow {
    /// Why, as `drops` names it.
    pub reason: String,
    /// One sentence about that.
    pub description: String,
    /// The rule that refused them, as `from/to/name`.
    #[serde(default)]
    pub rule: Option<String>,
    /// Protocol name or number; empty from a member of an older release.
    #[serde(default)]
    pub protocol: String,
    /// Source of the packets, with its port.
    pub source: String,
    /// Their destination, with its port.
    pub destination: String,
    /// The port that the last one came in by.
    pub port: Option<String>,
    /// How many.
    pub packets: u64,
    /// Seconds since the last one.
    pub ago_s: u64,
}

/// One address, as an operator names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HostQuery {
    /// The address.
    pub address: IpAddr,
}

/// What the nodes know of one address.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct HostExplained {
    /// The address.
    pub address: IpAddr,
    /// What each node knows, the one that was asked first.
    pub nodes: Vec<HostAtNode>,
    /// Sessions that it has begun, on all nodes.
    pub sessions_from: u64,
    /// Sessions that lead to it.
    pub sessions_to: u64,
    /// The youngest few of both.
    pub sessions: Vec<SessionShow>,
    /// Nodes without an answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// What one node knows of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostAtNode {
    /// Its name.
    pub node: String,
    /// Its number.
    pub node_id: u16,
    /// The way to the address: `route`, `zone`, `neighbour`.
    pub steps: Vec<ExplainStep>,
    /// Packets from or to it that were dropped here lately, the last first.
    pub recent_drops: Vec<RecentDropShow>,
    /// Flows from or to it that were sent on, and aged out without an answer; the last first.
    pub unanswered: Vec<UnansweredFlowShow>,
}
