//! Drills: rehearsed failures, measured and judged.

use crate::words::MemberRole;
use serde::{Deserialize, Serialize};

/// `drill list`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillList {
    /// All that there are.
    pub drills: Vec<DrillInfo>,
}

/// One drill.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillInfo {
    /// What `drill run` calls it.
    pub name: String,
    /// What it does to the cluster, in a sentence.
    pub does: String,
    /// What should come of it.
    pub expects: String,
    /// What `drill.allow` of a node that it hurts must name.
    pub needs: Vec<String>,
    /// Why it cannot run here now; null: it can.
    pub problem: Option<String>,
}

/// Body of `POST /v1/drills/plan` and `POST /v1/drills/run`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillRequest {
    /// Which drill.
    pub name: String,
    /// The node that it hurts; without one the drill chooses, such as the node that holds the virtual addresses.
    #[serde(default)]
    pub node: Option<String>,
    /// Where `tidegate probe client` answers, as a URL.
    #[serde(default)]
    pub probe: Option<String>,
    /// Who asked, when a member passes it on.
    #[serde(default)]
    pub by: Option<String>,
}

/// What a drill is about to do.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillPlan {
    /// Which drill.
    pub name: String,
    /// What it will do, with names.
    pub does: String,
    /// What should come of it, with figures.
    pub expects: String,
    /// The nodes that it hurts.
    pub hurts: Vec<String>,
    /// The member that conducts it and keeps its report.
    pub conductor: String,
    /// It is over by then, whatever happens.
    pub lasts_s_max: u64,
    /// A side effect on real traffic that the operator should know before confirming.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// How a drill stands, or ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrillVerdict {
    /// It is not over.
    #[default]
    Running,
    /// All that should come of it came.
    Passed,
    /// Something did not.
    Failed,
    /// The machine was too slow to tell, or a figure is missing.
    Inconclusive,
    /// It was stopped before its end.
    Stopped,
}

/// `drill report`: the record of one drill. Tables, pages and JUnit files are made of it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillReport {
    /// Its id: `drill report ID`.
    pub id: String,
    /// Which drill.
    pub name: String,
    /// How it stands.
    pub verdict: DrillVerdict,
    /// The same in a sentence.
    pub summary: String,
    /// The cluster's name.
    pub cluster: String,
    /// The member that conducted it.
    pub conductor: String,
    /// Who asked for it.
    pub by: String,
    /// When it began (RFC 3339, UTC).
    pub started_at: String,
    /// How long it took, so far.
    pub took_ms: u64,
    /// What it was to do.
    pub does: String,
    /// What was to come of it.
    pub expects: String,
    /// The nodes that it hurt.
    pub hurts: Vec<String>,
    /// All members at its start.
    pub nodes: Vec<DrillNode>,
    /// What happened, by time.
    pub timeline: Vec<DrillStep>,
    /// The longest gap of each flow that a probe sent; null: there was no probe.
    pub gaps_ms: Option<Gaps>,
    /// Each flow of the probe, those with the longest gaps first; at most 100.
    pub flows: Vec<DrillFlow>,
    /// What became of the sessions.
    pub sessions: DrillSessions,
    /// What was judged.
    pub checks: Vec<DrillCheck>,
    /// What aggressive ageing did. Only the flood drills have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ageing: Option<DrillAgeing>,
}

/// The effect of aggressive ageing in a flood drill, measured before the drill removed any session.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillAgeing {
    /// The number of the aggressive epoch.
    pub epoch: u64,
    /// Sessions that ended before their normal timeout, on all nodes together. Null if a node runs 0.4.0 or older.
    pub aged_out: Option<u64>,
    /// The time from the start of the flood until the flooded table was below the low watermark.
    pub took_ms: u64,
}

/// A member at the start of a drill.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillNode {
    /// Its name.
    pub node: String,
    /// `node` or `witness`.
    pub role: MemberRole,
    /// Its release.
    pub version: Option<String>,
}

/// One thing that happened.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillStep {
    /// Since the first fault; before it: negative.
    pub at_ms: i64,
    /// `ready`, `inject`, `detect`, `decide`, `first_packet`, `restore`, `whole`, or `note`.
    pub what: String,
    /// Where.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// In a few words.
    pub text: String,
}

/// Gaps of several flows, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Gaps {
    /// Half of the flows had none longer.
    pub p50: f64,
    /// 99 of a hundred had none longer.
    pub p99: f64,
    /// The longest.
    pub max: f64,
}

/// One flow of the probe, during the drill.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillFlow {
    /// As the probe names it: protocol, both ends.
    pub flow: String,
    /// Its longest gap.
    pub gap_max_ms: f64,
    /// Datagrams that did not come back.
    pub lost: u64,
    /// Times that its connection broke.
    pub resets: u64,
    /// Bytes that were not those that were sent.
    pub corrupted_bytes: u64,
}

/// Sessions before and after.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillSessions {
    /// There were so many, of those that were looked at.
    pub before: u64,
    /// Of these so many are still there.
    pub kept: u64,
    /// The others, by why they ended.
    pub lost: Vec<LostSessions>,
}

/// Sessions that ended for one reason.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LostSessions {
    /// Why, as session logs say it; `unknown`: nobody told.
    pub cause: String,
    /// How many.
    pub sessions: u64,
}

/// One thing that was judged.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillCheck {
    /// What, in a few words.
    pub name: String,
    /// `passed`, `failed` or `inconclusive`.
    pub verdict: DrillVerdict,
    /// What should be.
    pub expected: String,
    /// What was.
    pub found: String,
}

impl DrillCheck {
    /// Returns the name to print for people. `name` identifies the check for scripts and must not change.
    pub fn label(&self) -> &str {
        match self.name.as_str() {
            "steps" => "drill steps",
            "cluster whole" => "cluster recovery",
            "copies of sessions" => "session replicas",
            "bytes" => "data integrity",
            "gaps" => "longest traffic gap",
            "datagrams" => "UDP packet loss",
            name => name,
        }
    }
}

/// `drill report` without an id: what a node keeps.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct DrillReports {
    /// Newest first.
    pub reports: Vec<DrillReport>,
    /// Members whose reports are missing.
    #[serde(default)]
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// What one member says of itself to the member that conducts a drill.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct NodeLook {
    /// As `status` shows it, without what others would have to be asked for.
    pub status: super::Status,
    /// What drills may do to it, and what one does now.
    pub faults: super::FaultsShow,
    /// Redundancy groups that it answers for.
    pub holds: Vec<u8>,
    /// Of these, those that an operator put there.
    pub held_by_hand: Vec<u8>,
    /// Packets that found the session table full since its start.
    pub table_full: u64,
    /// Log index of the last entry that it applied.
    pub applied: u64,
    /// SHA-256 of the cluster's state there, hexadecimal.
    pub state_sha256: String,
    /// Share of a session table from which ageing is aggressive, in percent.
    pub high_watermark: u32,
    /// Sessions that aggressive ageing has ended since the daemon started. Releases up to 0.4.0 do not report it.
    #[serde(default)]
    pub aged_out: Option<u64>,
}

/// Body of `POST /v1/drills/end`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillEnd {
    /// The id of its report.
    pub id: String,
    /// The member that conducts it.
    pub conductor: String,
}

/// `GET /v1/drills/report`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DrillReportQuery {
    /// The id of one report; without it the newest ones of all members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Which member has it; without it all are asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conductor: Option<String>,
}
