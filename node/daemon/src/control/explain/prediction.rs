//! Obtains an engine's decisions for a flow.

use crate::control::http::error::ApiError;
use std::sync::Arc;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    Engine, EngineConfig, FlowOutcome, FlowPrediction, FlowQuery, FlowStep, LimitKind,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::group::VirtualAddresses;
use tidegate_dataplane::route::RouteSnapshot;
use tidegate_dataplane::time::Now;
use tidegate_rules::{AddressListSnapshot, Policy};
use tidegate_workers::NodeWorkers;

/// Asks the workers. Returns `None` if the one that would handle the flow does not respond.
pub(super) async fn predict_on_workers(workers: &NodeWorkers, query: FlowQuery) -> Option<FlowPrediction> {
    let prediction: FlowPrediction = ask_workers(workers, query).await?;
    if prediction.outcome != FlowOutcome::Dropped(DropReason::ZoneMismatch) {
        return Some(prediction);
    }
    ask_workers(workers, FlowQuery { is_source_port_assumed: true, ..query }).await.map(as_refused_move)
}

/// Explains a session that may not change zone with the route, zones and rule that a new flow would have.
fn as_refused_move(new_flow: FlowPrediction) -> FlowPrediction {
    let mut steps: Vec<FlowStep> = new_flow.steps;
    steps.retain(|step| {
        matches!(
            step,
            FlowStep::Translation(_) | FlowStep::Route { .. } | FlowStep::Zones(_) | FlowStep::Rule(_)
        )
    });
    FlowPrediction { steps, outcome: FlowOutcome::Dropped(DropReason::ZoneMismatch) }
}

async fn ask_workers(workers: &NodeWorkers, query: FlowQuery) -> Option<FlowPrediction> {
    let predict =
        move |engine: &mut Engine, now: Now| engine.forwarder.predict_flow(&engine.shard_state, &query, now);
    let (by_worker, _) = workers.run_on_all(predict).await;
    most_severe(by_worker.into_iter().filter_map(|(_, prediction)| prediction))
}

/// Without a source port, every worker answers. Their limits can differ, because each has its own part of the
/// session table.
fn most_severe(predictions: impl Iterator<Item = FlowPrediction>) -> Option<FlowPrediction> {
    let severity = |step: &FlowStep| match step {
        FlowStep::Limit(Some(hit)) => Some((!hit.is_log_only, hit.kind != LimitKind::SynFlood)),
        _ => None,
    };
    predictions.max_by_key(|prediction| prediction.steps.iter().find_map(severity))
}

/// Asks a temporary engine, which enforces `policy` and has no sessions.
pub(super) fn predict_under_policy(
    policy: &Arc<Policy>,
    lists: Arc<AddressListSnapshot>,
    routes: &Arc<RouteSnapshot>,
    query: &FlowQuery,
) -> Result<FlowPrediction, ApiError> {
    let config = EngineConfig {
        shard_index: 0,
        shard_count: 1,
        session_capacity: 1_024,
        hash_key: [1, 2],
        node_id: 0,
        incarnation: 0,
        extra_replica_slots: 0,
        icmp_errors_per_s: 1,
        fragment_config: FragmentConfig { max_datagrams: 1, ..FragmentConfig::default() },
    };
    let mut engine: Engine =
        Engine::new(config, routes.clone()).map_err(|error| ApiError::degraded(error.to_string()))?;
    engine.shard_state.set_address_lists(lists);
    engine.set_policy(policy.clone());
    let addresses = VirtualAddresses::of_groups(policy.groups(), |name| {
        Some(routes.ports().find(|port| *port.name == *name)?.id)
    });
    engine.forwarder.set_virtual_addresses(&mut engine.shard_state, Arc::new(addresses));
    engine
        .forwarder
        .predict_flow(&engine.shard_state, query, Now(0))
        .ok_or_else(|| ApiError::degraded("the flow belongs to no worker"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::limit_hit;
    use tidegate_dataplane::engine::LimitHit;

    #[test]
    fn refused_move_shows_new_zones_but_no_admission() {
        let zones = FlowStep::Zones(Default::default());
        let refused = as_refused_move(FlowPrediction {
            steps: vec![zones, FlowStep::Limit(None)],
            outcome: FlowOutcome::Forwarded,
        });
        assert_eq!(
            (refused.steps, refused.outcome),
            (vec![zones], FlowOutcome::Dropped(DropReason::ZoneMismatch))
        );
    }

    #[test]
    fn refusal_outranks_challenge_and_logging() {
        let hit = |kind| limit_hit(kind, "10.0.0.7");
        let log_only = LimitHit { is_log_only: true, ..hit(LimitKind::SessionsPerSource) };
        let ranked = [Some(hit(LimitKind::TableFull)), Some(hit(LimitKind::SynFlood)), Some(log_only), None]
            .map(|hit| FlowPrediction { steps: vec![FlowStep::Limit(hit)], outcome: FlowOutcome::Forwarded });
        for (rank, expected) in ranked.iter().enumerate() {
            assert_eq!(most_severe(ranked[rank..].iter().cloned()).as_ref(), Some(expected));
        }
    }
}
