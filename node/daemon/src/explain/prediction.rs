//! Obtains an engine's decisions for a flow.

use crate::commands::error::ApiError;
use std::sync::Arc;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{
    Engine, FlowOutcome, FlowPrediction, FlowQuery, FlowStep, LimitKind, Surroundings,
};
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

/// Asks a worker what it has learned about the node's peers and providers. All workers know the same.
pub(super) async fn ask_for_surroundings(workers: &NodeWorkers) -> Result<Surroundings, ApiError> {
    let answer = workers.run_on_worker(0, |engine: &mut Engine, _| engine.shard_state.surroundings()).await;
    answer.map_err(|_| ApiError::degraded("worker 0 did not respond\n  help: see `tidegate status`"))
}

/// Asks a temporary engine, which enforces `policy` and has no sessions.
pub(super) fn predict_under_policy(
    policy: &Arc<Policy>,
    lists: Arc<AddressListSnapshot>,
    routes: &Arc<RouteSnapshot>,
    surroundings: Surroundings,
    query: &FlowQuery,
) -> Result<FlowPrediction, ApiError> {
    let mut engine: Engine = Engine::temporary(policy.clone(), lists, routes)
        .map_err(|error| ApiError::degraded(error.to_string()))?;
    engine.shard_state.set_surroundings(surroundings);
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
