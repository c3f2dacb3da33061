//! Describes the limit that a permitted flow would reach.

use crate::telemetry::limits::NamedHit;
use tidegate_api::LimitAction;
use tidegate_dataplane::engine::{LimitHit, LimitKind};
use tidegate_rules::{NamedLimit, Policy};

/// Returns true if the limit concerns the table as a whole: its capacity, or `limits.sessions_per_source`.
pub(super) fn is_table_limit(hit: &LimitHit) -> bool {
    match hit.kind {
        LimitKind::TableFull | LimitKind::TableReserve => true,
        LimitKind::SessionsPerSource => hit.named_limit.is_none(),
        _ => false,
    }
}

/// Describes a limit that the flow would reach. Also returns true if the limit refuses the flow.
pub(super) fn describe_reached_limit(hit: LimitHit, policy: &Policy) -> (String, bool) {
    let named_hit: NamedHit = NamedHit::new(hit, policy);
    let action: LimitAction = named_hit.action();
    let consequence: &str = match action {
        LimitAction::Challenged => "the first SYN is answered with a challenge; ",
        LimitAction::Logged => "the flow is only logged; ",
        _ => "",
    };
    let description: String = format!("{}; {consequence}{}", named_hit.describe(), named_hit.next_step());
    (description, action == LimitAction::Refused)
}

/// Describes a named limit that applies to the flow and is not reached.
pub(super) fn describe_unreached_limit(limit: &NamedLimit) -> String {
    let mode: &str = if limit.is_log_only { " (log-only)" } else { "" };
    format!("limit {}{mode} applies, and is not reached", limit.name)
}
