//! Rule usage statistics that nodes exchange.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RuleHitStats {
    /// Time at which counting began.
    pub since_unix_s: u64,
    /// First packets that the rule matched.
    pub hits: u64,
    /// Time of the last hit.
    #[serde(rename = "last_unix_s")]
    pub last_hit_unix_s: Option<u64>,
    /// Identifies the conditions that the rule has had since `since_unix_s`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub match_digest: Option<u64>,
}

impl RuleHitStats {
    /// Combines the usage of two consecutive periods.
    pub fn merge_later_period(self, later: RuleHitStats) -> RuleHitStats {
        RuleHitStats {
            hits: self.hits.saturating_add(later.hits),
            last_hit_unix_s: self.last_hit_unix_s.max(later.last_hit_unix_s),
            ..self
        }
    }

    /// Combines the usage of two nodes. Uses the later start time, because earlier hits on the node that
    /// started later are unknown.
    pub fn merge_other_node(self, other: RuleHitStats) -> RuleHitStats {
        RuleHitStats {
            since_unix_s: self.since_unix_s.max(other.since_unix_s),
            ..self.merge_later_period(other)
        }
    }
}

/// One node's usage statistics for a rule.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct NodeRuleUsage {
    /// Hits on that node.
    #[serde(rename = "matched")]
    pub hit_stats: RuleHitStats,
    /// Sessions that the rule permitted, including replicas.
    pub sessions: u64,
}

/// Rule usage keyed by `from/to/name`.
pub type RuleUsageByName = BTreeMap<String, NodeRuleUsage>;
