//! The results of querying a compiled policy: the decision for a flow, and information about zones and rules.

use crate::Action;
use crate::names::{AppId, RuleId, TimeoutClassId, ZoneId};
use crate::replication::SetupAck;
use serde::Serialize;
use std::sync::Arc;

/// The policy decision for a flow's first packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PolicyDecision {
    pub action: Action,
    /// The matching rule, or `None` for the default deny or a blocked address.
    pub rule: Option<RuleId>,
    /// True if the flow is to be logged.
    pub should_log: bool,
    /// True if a non-SYN TCP packet without a session is answered with a RST (J7).
    pub tcp_rst: bool,
    /// True if the rule has `tcp_checks = false`.
    pub skips_tcp_checks: bool,
    /// True if the session is replicated to peers.
    pub is_replicated: bool,
    /// The peer acknowledgements of the new session that the first packet waits for. Always `SetupAck::None`
    /// if `sync` is false.
    pub setup_ack: SetupAck,
    /// True if the session may use the reserved part of the session table (`limits.reserve_percent`).
    pub may_use_session_reserve: bool,
    /// The named limit that applies to the flow: that of its rule, or otherwise that of its source zone.
    pub limit: Option<crate::LimitIndex>,
    /// The matching application, or 0 for none.
    pub application: AppId,
    /// Idle timeout of the flow's session (F5).
    pub timeout_class: TimeoutClassId,
    /// True for an FTP control connection that the ALG must inspect (J12).
    pub is_ftp_control: bool,
    /// True if the source or destination address is blocked, in which case no rule was evaluated.
    pub is_address_blocked: bool,
}

/// A zone of the policy, for `show` output.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ZoneInfo {
    #[serde(skip)]
    pub id: ZoneId,
    pub name: Arc<str>,
    pub description: Option<Arc<str>>,
    /// The limit for flows from this zone whose rule has no `limit` key.
    #[serde(skip)]
    pub limit: Option<crate::LimitIndex>,
    #[serde(skip)]
    pub reverse_path: crate::ReversePath,
}

/// Identifies a rule for hit counters. The rule's contents are at the same index in the policy file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct RuleInfo {
    /// The rule's ID. Its name in [`NameRegistry`](crate::names::NameRegistry) is `from/to/name`.
    #[serde(skip)]
    pub id: RuleId,
    /// The rule's name, unique within its pair of zones.
    pub name: Arc<str>,
    /// Zone name, or `any`.
    pub from_zone: Arc<str>,
    /// Zone name, or `any`.
    pub to_zone: Arc<str>,
    /// A disabled rule matches nothing.
    pub enabled: bool,
    /// Line in the policy file.
    pub line: u32,
}
