//! Asks the workers which limit a permitted flow would reach, and describes the answer.

use crate::telemetry::limits::NamedHit;
use tidegate_api::LimitAction;
use tidegate_dataplane::engine::{Engine, LimitHit, LimitKind, NewFlow};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;
use tidegate_rules::{NamedLimit, Policy};
use tidegate_workers::NodeWorkers;

/// A flow that has passed every check before the limits.
#[derive(Clone, Copy, Debug)]
pub(super) struct PermittedFlow {
    pub(super) flow: NewFlow,
    pub(super) to_zone: ZoneId,
    pub(super) out_port: PortId,
}

/// Returns the limit that the flow would reach now, if any. `own_shard` is the shard that would handle the
/// flow, if that is known.
pub(super) async fn predict_limit_hit(
    workers: &NodeWorkers,
    permitted: PermittedFlow,
    own_shard: Option<u16>,
) -> Option<LimitHit> {
    let predict = move |engine: &mut Engine, now: Now| {
        let PermittedFlow { flow, to_zone, out_port }: PermittedFlow = permitted;
        engine.forwarder.predict_limit_hit(&engine.shard_state, &flow, to_zone, out_port, now)
    };
    let (hits_by_shard, _): (Vec<(u16, Option<LimitHit>)>, Vec<u16>) = workers.run_on_all(predict).await;
    select_prediction(&hits_by_shard, own_shard)
}

/// Returns the prediction of the flow's own shard, or otherwise the most severe one. The predictions can
/// differ, because each shard has its own part of the session table.
fn select_prediction(hits_by_shard: &[(u16, Option<LimitHit>)], own_shard: Option<u16>) -> Option<LimitHit> {
    match hits_by_shard.iter().find(|(shard, _)| Some(*shard) == own_shard) {
        Some((_, hit)) => *hit,
        None => hits_by_shard
            .iter()
            .filter_map(|(_, hit)| *hit)
            .min_by_key(|hit| (hit.is_log_only, hit.kind == LimitKind::SynFlood)),
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::limit_hit;

    #[test]
    fn own_shard_decides_and_otherwise_a_refusal() {
        let hit = |kind| limit_hit(kind, "10.0.0.7");
        let log_only = LimitHit { is_log_only: true, ..hit(LimitKind::SessionsPerSource) };
        let (challenge, refusal) = (hit(LimitKind::SynFlood), hit(LimitKind::TableFull));
        let hits = [(0, None), (1, Some(log_only)), (2, Some(challenge)), (3, Some(refusal))];
        assert_eq!(select_prediction(&hits, Some(0)), None);
        assert_eq!(select_prediction(&hits, Some(1)), Some(log_only));
        assert_eq!(select_prediction(&hits, None), Some(refusal));
        assert_eq!(select_prediction(&hits[..3], Some(3)), Some(challenge), "shard 3 did not respond");
    }
}
