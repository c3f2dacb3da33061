//! What a compiled policy answers: about a flow, and about its zones and rules.

use crate::Action;
use crate::names::{AppId, ClassId, RuleId, ZoneId};
use crate::replication::SetupAck;
use serde::Serialize;
use std::sync::Arc;

/// What the policy says about a flow's first packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Judgement {
    /// What to do.
    pub action: Action,
    /// The rule that said so; `None` is the default deny.
    pub rule: Option<RuleId>,
    /// Whether the rule wants its flows logged.
    pub log: bool,
    /// Whether the rule answers a TCP packet that is no SYN and belongs to no session (J7).
    pub tcp_rst: bool,
    /// Whether peers are told of the flow's session.
    pub sync: bool,
    /// Whether its first packet waits for peers; never so without `sync`.
    pub setup_ack: SetupAck,
    /// Whether its session may use the reserve of the table.
    pub critical: bool,
    /// The application that matched; 0 is none.
    pub application: AppId,
    /// Idle timeout of the flow's session (F5).
    pub class: ClassId,
    /// Whether it is an FTP control connection, for a helper to read (J12).
    pub ftp: bool,
    /// Whether one of its ends is blocked: then no rule was asked.
    pub is_blocked: bool,
}

/// A zone of the policy, for show.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ZoneInfo {
    /// Its number.
    #[serde(skip)]
    pub id: ZoneId,
    /// Its name.
    pub name: Arc<str>,
    /// What an operator says about it.
    pub description: Option<Arc<str>>,
}

/// A rule of the policy, for hit counters; what it says is in the file at the same place.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct RuleInfo {
    /// Its number; its name in [`Names`] is `from/to/name`.
    #[serde(skip)]
    pub id: RuleId,
    /// Its name within its zones.
    pub name: Arc<str>,
    /// Zone name, or `any`.
    pub from: Arc<str>,
    /// Zone name, or `any`.
    pub to: Arc<str>,
    /// A rule that is not enabled matches nothing.
    pub enabled: bool,
    /// Line in the policy file.
    pub line: u32,
}
