//! API types for the `policy` commands: checking, showing and changing the policy.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_policy::peer_records::PeerMode;
use tidegate_rules::PublicKey;

/// Result of `policy check FILE`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyCheck {
    pub file: String,
    /// True if the policy can be applied.
    #[serde(rename = "ok")]
    pub is_valid: bool,
    pub errors: usize,
    pub warnings: usize,
    /// All diagnostics, in file order.
    pub diagnostics: Vec<Diagnostic>,
}

/// Response of `policy show [REV]`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyDetails {
    pub revision: u32,
    /// SHA-256 of the stored policy text, in hexadecimal. In a cluster, that text has encrypted secrets and the
    /// records of the WireGuard peers, so its hash can differ from that of the applied file.
    pub sha256: String,
    /// Origin of the policy: a file, or the cluster.
    #[serde(rename = "source")]
    pub loaded_from: String,
    /// Time at which the revision became active on this node (RFC 3339, UTC); null for an inactive revision.
    pub loaded_at: Option<String>,
    /// Rules in evaluation order.
    pub rules: Vec<RuleDetails>,
    /// First packets that matched no rule; null for an inactive revision.
    pub default_deny_hits: Option<u64>,
    /// The effective value and origin of every flow setting (`--effective`).
    #[serde(rename = "effective", default, skip_serializing_if = "Vec::is_empty")]
    pub effective_settings: Vec<Setting>,
    /// Workers that did not respond. Their counts are missing.
    pub unanswered_workers: Vec<u16>,
    /// Nodes that did not respond. Rule usage is incomplete without them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// One rule in `policy show`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RuleDetails {
    /// Ingress zone.
    #[serde(rename = "from")]
    pub from_zone: String,
    /// Egress zone.
    #[serde(rename = "to")]
    pub to_zone: String,
    pub name: String,
    /// Source address sets, prefixes, or `any`.
    pub source: Vec<String>,
    /// Destination address sets, prefixes, or `any`.
    pub destination: Vec<String>,
    /// Applications, or `any`.
    pub application: Vec<String>,
    /// `permit`, `deny` or `reject`.
    pub action: String,
    /// Idle timeout of the rule's sessions in seconds, or `never`; null if the rule sets none.
    pub session_ttl: Option<String>,
    /// True if first packets are logged.
    pub log: bool,
    /// True if both endpoints get a RST when a connection of this rule loses its session.
    #[serde(rename = "tcp_rst")]
    pub reset_on_lost_session: bool,
    /// False if the SYN and sequence checks are off for the rule's connections; null: `[tcp]` decides.
    pub tcp_checks: Option<bool>,
    /// True if the rule's sessions are replicated; null: `replication.protocols` decides.
    #[serde(rename = "sync")]
    pub replicate_sessions: Option<bool>,
    /// The number of peers that must acknowledge a session before its first packet is forwarded: `none`,
    /// `one` or `all`; null: `replication.setup_ack` decides.
    #[serde(rename = "setup_ack")]
    pub required_peer_acks: Option<String>,
    /// True if the rule's sessions may use the reserved slots of the session table.
    #[serde(rename = "critical")]
    pub may_use_reserved_slots: bool,
    /// The name of the rule's `[[limit]]`, or `none` if the rule is exempt from named limits; null: the limit
    /// of the ingress zone applies.
    pub limit: Option<String>,
    /// True if the rule matches only flows that were addressed to a public (NAT) address.
    #[serde(rename = "translated")]
    pub matches_only_dnat: bool,
    /// Absent unless the rule has `schedule` or `expires`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timing: Option<RuleTimingDetails>,
    /// A disabled rule matches nothing.
    pub enabled: bool,
    /// First packets matched since a rule of this name first became active; null for an inactive revision.
    pub hits: Option<u64>,
    /// Usage across all nodes; null unless requested.
    #[serde(rename = "cluster", default, skip_serializing_if = "Option::is_none")]
    pub cluster_usage: Option<ClusterRuleUsage>,
}

/// The times at which a rule is active. They are in RFC 3339, with the offset of the rule's first schedule.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RuleTimingDetails {
    /// The schedules, of which one must be open.
    pub schedule: Vec<String>,
    pub expires: Option<String>,
    /// `all`, `tcp` or `none`.
    pub keep_sessions: String,
    /// True if the rule is active now; null if the node does not know the time.
    pub in_force: Option<bool>,
    /// The time at which `in_force` changes next; null if it never does, or if the time is unknown.
    pub next_change: Option<String>,
}

/// Usage of a rule across all nodes. The counts survive daemon restarts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ClusterRuleUsage {
    /// First packets that the rule matched.
    pub hits: u64,
    /// Time of the last hit (RFC 3339, UTC); null if there was none since counting began.
    pub last_hit_at: Option<String>,
    /// Seconds since `last_hit_at`.
    #[serde(rename = "idle_s")]
    pub last_hit_age_s: Option<u64>,
    /// Time since which all nodes have counted hits on the rule (RFC 3339, UTC).
    pub counted_since: String,
    /// Seconds since `counted_since`.
    #[serde(rename = "counted_s")]
    pub counting_duration_s: u64,
    /// True if counting began again when a member was removed, because its hit counts left with it.
    pub counted_since_removal: bool,
    /// Live sessions that the rule permitted.
    pub sessions: u64,
}

/// One flow setting.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Setting {
    /// Key, as in the policy file.
    pub key: String,
    /// Effective value.
    pub value: String,
    /// Origin of the value: `file` or `default`.
    #[serde(rename = "from")]
    pub value_origin: String,
}

/// The text of a policy, for `policy export` and `policy diff`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyText {
    pub revision: u32,
    /// Origin of the policy: a file, or the cluster.
    #[serde(rename = "source")]
    pub loaded_from: String,
    /// The policy text, including comments.
    pub text: String,
    /// The first line of an exported file, which names the cluster and the revision. Null on a standalone
    /// node.
    #[serde(rename = "origin", default, skip_serializing_if = "Option::is_none")]
    pub export_header: Option<String>,
    /// The public keys of the WireGuard peers that commands have added and no applied file has contained.
    /// Present only for a cluster's active policy, if the request names no revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Vec<String>>")]
    pub added_peers: Option<Vec<PublicKey>>,
}

/// Result of `policy diff FILE|REV [REV]`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PolicyDiff {
    /// The revision on the `-` side: the active one, unless two revisions were given.
    #[serde(rename = "revision")]
    pub old_revision: u32,
    /// The file on the `+` side; null if that side is a revision.
    #[serde(rename = "file")]
    pub new_file: Option<String>,
    /// The revision on the `+` side; null if that side is a file.
    #[serde(rename = "with_revision")]
    pub new_revision: Option<u32>,
    /// True if the texts differ.
    pub changed: bool,
    /// The differences as a unified diff.
    pub diff: String,
}

/// Response of `policy reload`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct PolicyReload {
    /// The revision that is now active.
    pub revision: u32,
    /// The file that the policy was read from.
    #[serde(rename = "source")]
    pub policy_file: String,
    pub warnings: Vec<Diagnostic>,
    /// Seconds until the policy is rolled back unless it is confirmed; null if no confirmation is needed.
    pub confirm_within_s: Option<f64>,
    /// Workers that did not acknowledge the policy in time. They load it as soon as they run again.
    pub unanswered_workers: Vec<u16>,
}

/// Request body of `policy apply`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApplyRequest {
    /// The file name as the operator gave it, for diagnostics.
    pub file: String,
    /// The complete policy, in TOML.
    pub text: String,
    /// Apply only if this revision is active; null: no precondition.
    #[serde(rename = "base", default)]
    pub expected_active_revision: Option<u32>,
    /// Only check the policy and report what would change.
    #[serde(default)]
    pub dry_run: bool,
    /// Roll back unless the change is confirmed within this many milliseconds. The range is one second to 24
    /// hours.
    #[serde(default)]
    pub confirm_within_ms: Option<u64>,
    /// Proceed even if the new policy would lock out clients that are now connected to the nodes themselves,
    /// as with SSH. Also accepts a WireGuard `public_key`, or a redundancy group's `[[port]]`, that no node
    /// has.
    #[serde(rename = "yes", default, skip_serializing_if = "is_false")]
    pub allow_lockout: bool,
    /// One line of up to 200 characters for the history.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    /// The text is a stored policy, or differs from one only in its WireGuard peers. Zones without `services` and
    /// restrictions that hosts escape through NAT64 are then only warnings.
    #[serde(default, skip_serializing_if = "is_false")]
    pub is_stored_policy: bool,
    /// How the text treats the WireGuard peers.
    #[serde(default, skip_serializing_if = "PeerMode::is_default")]
    pub peer_mode: PeerMode,
    /// The public keys of the peers that the client has copied from the active policy into the file. They
    /// still count as added by a command.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(with = "Vec<String>")]
    pub kept_peers: Vec<PublicKey>,
}

/// Counts and names WireGuard peers for a message. A long list is cut short.
pub fn describe_wireguard_peers(names: &[String]) -> String {
    const NAMES_SHOWN_MAX: usize = 50;
    let (shown, rest) = names.split_at(names.len().min(NAMES_SHOWN_MAX));
    let rest: String = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    format!("{}: {}{rest}", crate::format_count(names.len() as u64, "WireGuard peer"), shown.join(", "))
}

/// Request body of `policy rollback`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// The revision whose text is restored.
    pub revision: u32,
    /// Roll back only if this revision is active; null: no precondition.
    #[serde(rename = "base", default)]
    pub expected_active_revision: Option<u32>,
    /// Undo the rollback unless it is confirmed within this many milliseconds.
    #[serde(default)]
    pub confirm_within_ms: Option<u64>,
    /// Proceed even if the restored policy would lock out clients that are now connected to the nodes
    /// themselves, as with SSH. Also accepts a WireGuard `public_key`, or a redundancy group's `[[port]]`,
    /// that no node has.
    #[serde(rename = "yes", default, skip_serializing_if = "is_false")]
    pub allow_lockout: bool,
}

/// Request body of `policy reload`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReloadRequest {
    /// Proceed even if the new policy would lock out clients that are now connected to the node itself, as
    /// with SSH. Also accepts a WireGuard `public_key` that the node does not have.
    #[serde(rename = "yes", default, skip_serializing_if = "is_false")]
    pub allow_lockout: bool,
    /// Roll back unless the change is confirmed within this many milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirm_within_ms: Option<u64>,
}

/// The WireGuard public keys whose private keys a node has, for a member that is validating a policy change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WireGuardKeys {
    /// The key in the node's key file; null if the node has no usable file.
    pub in_file: Option<PublicKey>,
    /// The key of the running device; null if there is no device.
    pub in_use: Option<PublicKey>,
}

impl WireGuardKeys {
    /// Returns true if the node could serve a policy with this public key.
    pub fn contains(&self, key: PublicKey) -> bool {
        self.in_file == Some(key) || self.in_use == Some(key)
    }
}

/// Lets serde omit a false flag, because a daemon rejects the fields that it does not know.
fn is_false(flag: &bool) -> bool {
    !flag
}

/// Request body of `policy confirm`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConfirmRequest {
    /// The revision to confirm; null: the one awaiting confirmation.
    #[serde(default)]
    pub revision: Option<u32>,
}

/// Response of `policy apply`, `policy rollback` and `policy confirm`: the active revision, and the nodes
/// that enforce it.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PolicyChangeResponse {
    /// The active revision. With `dry_run`, this is the revision before the change.
    pub revision: u32,
    /// SHA-256 of the stored policy text, in hexadecimal. In a cluster, that text has encrypted secrets and the
    /// records of the WireGuard peers, so its hash can differ from that of the applied file.
    pub sha256: String,
    /// True if the same text was already active, so nothing changed.
    pub unchanged: bool,
    pub dry_run: bool,
    /// Seconds left to confirm the revision; null if no confirmation is needed.
    pub confirm_within_s: Option<f64>,
    /// The previously active revision; null if nothing changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_revision: Option<u32>,
    /// Unified diff from the previous revision or, with `dry_run`, the changes that the file would make. Null
    /// if nothing changed, or if the diff would take too long to compute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diff: Option<String>,
    /// With `dry_run`, the effect on existing sessions; null on a witness.
    #[serde(rename = "effect", default, skip_serializing_if = "Option::is_none")]
    pub effect_on_sessions: Option<PolicyEffect>,
    /// Idle sessions on the queried node that expire because the change shortens their timeouts: at once, or when the
    /// revision is confirmed. Null with `dry_run`, on a witness, if nothing changed, or if counting took too long.
    #[serde(rename = "expires", default, skip_serializing_if = "Option::is_none")]
    pub expiring_sessions: Option<u64>,
    /// With `--watch`, the new flows that the policy would have denied during the watch.
    #[serde(rename = "watched", default, skip_serializing_if = "Option::is_none")]
    pub watched_flows: Option<WatchedFlows>,
    pub warnings: Vec<Diagnostic>,
    /// Enforcement status of every member except witnesses.
    pub nodes: Vec<NodeEnforcement>,
    /// Members that have not confirmed the change. Unlike `nodes`, this includes a member that missed the
    /// confirmation of a revision that it enforces.
    pub unanswered_nodes: Vec<super::UnansweredNode>,
}

/// The effect that a candidate policy (one that is not applied yet) would have on existing sessions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PolicyEffect {
    /// Sessions on the queried node, including replicas.
    pub sessions: u64,
    /// Sessions that would be closed.
    #[serde(rename = "ends")]
    pub closed_sessions: u64,
    /// Those of `ends` that stay permitted, but have been idle for longer than the timeout that they would get.
    #[serde(rename = "expires", default)]
    pub expiring_sessions: u64,
    /// `ends` broken down by the rule that permitted the session, as `from/to/name`.
    #[serde(rename = "by_rule")]
    pub closed_sessions_by_rule: std::collections::BTreeMap<String, u64>,
    /// Number of rules that can never match, for example because an earlier rule shadows them.
    #[serde(rename = "never_match")]
    pub unmatchable_rules: u64,
    /// Workers that did not respond. Their sessions are missing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unanswered_workers: Vec<u16>,
}

/// Request body of `POST /v1/policy/watch`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct CandidateRequest {
    /// The file name, for diagnostics.
    pub file: String,
    /// Text of the candidate policy.
    pub text: String,
}

/// One line of the response stream of `POST /v1/policy/watch`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum CandidateLine {
    /// The first line. From now on, new flows are also evaluated against the candidate policy.
    Watching {
        /// Nodes whose flows are evaluated.
        nodes: Vec<String>,
        /// Nodes that did not respond. They are retried.
        unanswered_nodes: Vec<super::UnansweredNode>,
    },
    /// A permitted flow that the candidate policy would deny. Only the first such flow of each active rule is
    /// reported.
    #[serde(rename = "refused")]
    FlowWouldBeDenied {
        /// The active rule that permitted the flow, as `from/to/name`.
        #[serde(rename = "rule")]
        permitting_rule: String,
        /// The candidate's rule that denies the flow, or `default`.
        #[serde(rename = "by")]
        denying_rule: String,
        /// The drop reason, if something other than the rules would stop the flow, such as NAT. `by` is then `default`.
        #[serde(rename = "reason", default, skip_serializing_if = "Option::is_none")]
        drop_reason: Option<String>,
        flow: Box<super::FlowRecord>,
    },
    /// Counts since the previous line of this kind, sent after each second with activity. Add them up to get
    /// the totals.
    #[serde(rename = "judged")]
    Evaluated(WatchedFlows),
    /// A node stopped responding. It is retried.
    #[serde(rename = "lost")]
    NodeLost(super::UnansweredNode),
    /// A node that was lost, or did not respond initially, is reachable again.
    #[serde(rename = "found")]
    NodeReconnected { node: String },
}

/// Counts of the new flows that were evaluated against a candidate policy.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct WatchedFlows {
    /// Flows evaluated.
    #[serde(rename = "flows")]
    pub evaluated_flows: u64,
    /// Flows that the candidate would deny.
    #[serde(rename = "refused")]
    pub denied_flows: u64,
    /// `refused` broken down by the active rule that permitted the flow, as `from/to/name`.
    #[serde(rename = "by_rule")]
    pub denied_flows_by_rule: std::collections::BTreeMap<String, u64>,
    /// Session events skipped because they arrived faster than they could be evaluated.
    #[serde(rename = "left_out")]
    pub skipped_events: u64,
}

impl WatchedFlows {
    /// Adds the counts of a later interval.
    pub fn add_later_interval(&mut self, later: WatchedFlows) {
        self.evaluated_flows += later.evaluated_flows;
        self.denied_flows += later.denied_flows;
        self.skipped_events += later.skipped_events;
        later
            .denied_flows_by_rule
            .into_iter()
            .for_each(|(rule, count)| *self.denied_flows_by_rule.entry(rule).or_default() += count);
    }
}

/// Reports whether one member enforces a revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct NodeEnforcement {
    pub node_id: u64,
    pub node: String,
    /// True if the member enforces the revision or a newer one.
    #[serde(rename = "enforced")]
    pub enforces_revision: bool,
    /// True if the member was reachable.
    pub connected: bool,
    /// The reason why the member is unreachable or does not enforce the revision.
    pub problem: Option<String>,
}

/// Response of `policy history`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct PolicyHistory {
    /// True if the history is up to date. Without quorum, this is false and the history is the node's last
    /// known state.
    #[serde(rename = "current")]
    pub is_up_to_date: bool,
    /// Oldest first.
    pub revisions: Vec<RevisionInfo>,
}

/// One policy revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevisionInfo {
    pub revision: u32,
    /// True for the active revision.
    #[serde(rename = "in_force")]
    pub is_active: bool,
    /// `confirmed`, `pending` (awaiting confirmation), `expired` (not confirmed in time) or `replaced`
    /// (before it was confirmed).
    #[serde(rename = "standing")]
    pub confirmation_state: String,
    /// `init`, `apply` or `rollback`.
    #[serde(rename = "source")]
    pub change_kind: String,
    /// For a rollback, the revision whose text was restored.
    pub rollback_to: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub comment: Option<String>,
    /// Time of the change, by the clock of the node that received the request (RFC 3339, UTC).
    #[serde(rename = "at")]
    pub changed_at: String,
    /// The operator who made the change.
    #[serde(rename = "by")]
    pub changed_by: String,
    /// The node that received the request.
    #[serde(rename = "via")]
    pub via_node: String,
    /// SHA-256 of the stored policy text, in hexadecimal. In a cluster, that text has encrypted secrets and the
    /// records of the WireGuard peers, so its hash can differ from that of the applied file.
    pub sha256: String,
    /// Length of the policy text.
    #[serde(rename = "bytes")]
    pub text_size_bytes: u64,
    /// True if the text is still stored, which is required to show the revision or roll back to it.
    pub text_kept: bool,
}

/// Request of `policy show`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyQuery {
    /// Include the effective value of every setting.
    #[serde(rename = "effective", default)]
    pub include_effective_settings: bool,
    /// Include rule usage from all nodes.
    #[serde(rename = "usage", default, skip_serializing_if = "std::ops::Not::not")]
    pub include_rule_usage: bool,
    /// Show this revision instead of the active one.
    #[serde(default)]
    pub revision: Option<u32>,
}

/// Request for the text of a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyTextQuery {
    /// Return this revision instead of the active one.
    #[serde(default)]
    pub revision: Option<u32>,
}
