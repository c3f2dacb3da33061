//! Applies the cluster's committed ageing mode to all workers, or a local decision while the cluster cannot
//! commit. Also proposes the next ageing epoch (a start or stop of aggressive ageing) to the cluster when
//! `AgeingController` selects this node to do so.

use super::AgeingManager;
use super::pressure::table_pressure;
use crate::core::NodeCore;
use crate::core::journal::event;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api as api;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_dataplane::engine::EarlyExpiryCounters;
use tidegate_sync::ageing::epoch::{
    AgeingController, AgeingDecision, AgeingDecisionSource, AgeingInputs, AgeingModeSwitch, AgeingWatermarks,
    CommittedAgeingMode,
};
use tidegate_sync::cluster::{Command, Outcome};
use tidegate_sync_net::cluster::MembershipState;
use tidegate_util::unix_ms;
use tidegate_workers::NodeWorkers;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Interval between occupancy checks.
const OCCUPANCY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for a Raft proposal to change the ageing mode, after which a new one can be made from the current
/// occupancy.
const MODE_CHANGE_PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's current ageing mode and its cause.
#[derive(Clone, Debug, Default)]
pub(super) struct AgeingMode {
    epoch: u64,
    aggressive: bool,
    decided_by: AgeingDecisionSource,
    switch_reason: Option<String>,
    since_unix_ms: Option<u64>,
    /// Counters of early-expired sessions when the current mode began.
    early_expiries_at_mode_start: EarlyExpiryCounters,
}

impl AgeingMode {
    pub(super) fn status(&self, workers: &NodeWorkers) -> api::AgeingStatus {
        api::AgeingStatus {
            epoch: self.epoch,
            aggressive: self.aggressive,
            decided_by: self.decided_by.into_str().to_owned(),
            cause: self.switch_reason.clone(),
            since: self.since_unix_ms.map(rfc3339_from_unix_ms),
            idle_sessions_displaced: total_early_expiries(workers).displace_idle,
        }
    }
}

/// Checks occupancy periodically and updates the ageing mode. Does nothing on a witness. Never returns.
pub(crate) async fn run_ageing_controller(ageing: Arc<AgeingManager>) {
    if ageing.core.is_witness() {
        return std::future::pending().await;
    }
    let (mut controller, mut proposal_task) = (AgeingController::default(), None);
    let mut tick = tokio::time::interval(OCCUPANCY_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tick.tick().await;
        reevaluate_ageing_mode(&ageing, &mut controller, &mut proposal_task);
    }
}

fn reevaluate_ageing_mode(
    ageing: &AgeingManager,
    controller: &mut AgeingController,
    proposal_task: &mut Option<JoinHandle<()>>,
) {
    let core = &ageing.core;
    // Read this first, so that the occupancy and the watermarks are at least as recent.
    let enforcement = core.membership.policy_enforcement();
    let is_up_to_date: bool = enforcement.enforced_revision.is_some()
        && !enforcement.is_policy_outdated()
        && ageing.replication.is_in_sync();
    let tables = ageing.table_usages();
    let committed = committed_ageing_mode_and_cause(core);
    let inputs = AgeingInputs {
        local_node: core.id(),
        table_usage: &tables,
        is_up_to_date,
        committed_mode: committed.as_ref().map(|(committed, _)| *committed),
    };
    let watermarks: AgeingWatermarks = active_watermarks(core);
    let decision = controller.evaluate(&inputs, &watermarks, core.clock.now());
    core.update_delivery.set_table_pressure(table_pressure(
        ageing,
        decision.aggressive,
        watermarks.is_low_reached(&tables),
    ));
    record_ageing_decision(ageing, &decision, committed);
    let can_propose = proposal_task.as_ref().is_none_or(JoinHandle::is_finished);
    if let Some(change) = decision.switch_to_propose.filter(|_| can_propose) {
        *proposal_task = Some(tokio::spawn(propose_ageing_mode_switch(core.clone(), change)));
    }
}

/// Returns the committed ageing state and its cause. Returns `None` unless this node is a working member of a
/// cluster with quorum.
fn committed_ageing_mode_and_cause(core: &NodeCore) -> Option<(CommittedAgeingMode, Option<String>)> {
    let cluster = core.membership.cluster()?;
    let is_authoritative = cluster.health().has_quorum
        && *cluster.subscribe_membership_state().borrow() == MembershipState::Member;
    let state = cluster.subscribe_state().borrow().clone();
    let ageing = &state.ageing;
    let cause = (ageing.epoch > 0).then(|| ageing.reason.clone());
    is_authoritative
        .then_some((CommittedAgeingMode { epoch: ageing.epoch, is_aggressive: ageing.is_aggressive }, cause))
}

/// Returns the watermarks of the active policy.
pub(crate) fn active_watermarks(core: &NodeCore) -> AgeingWatermarks {
    let active_policy = core.policy.active_policy();
    let settings = active_policy.as_ref().map(|p| p.policy.aging().clone()).unwrap_or_default();
    AgeingWatermarks {
        high_percent: settings.high_watermark,
        low_percent: settings.low_watermark,
        aggressive_dwell_ms: u64::from(settings.dwell_s) * 1_000,
    }
}

/// Records the decision. If the mode changed, reports that to the log, the journal and session watchers.
fn record_ageing_decision(
    ageing: &AgeingManager,
    decision: &AgeingDecision,
    committed: Option<(CommittedAgeingMode, Option<String>)>,
) {
    let (core, mut mode) = (&ageing.core, ageing.lock_mode());
    let (epoch, cause) = match committed {
        Some((committed, cause)) => (committed.epoch, cause),
        None => (mode.epoch, decision.local_switch_reason.clone().or_else(|| mode.switch_reason.clone())),
    };
    let mode_changed = decision.aggressive != mode.aggressive;
    (mode.epoch, mode.decided_by, mode.switch_reason) = (epoch, decision.decided_by, cause);
    if !mode_changed {
        return;
    }
    let reaped = total_early_expiries(&core.workers);
    let reaped_before = std::mem::replace(&mut mode.early_expiries_at_mode_start, reaped);
    mode.aggressive = decision.aggressive;
    let now_ms = unix_ms();
    let previous_since_ms = mode.since_unix_ms.replace(now_ms);
    let reaped_in_epoch = if mode.aggressive {
        EarlyExpiryCounters::default()
    } else {
        early_expiry_delta(reaped, reaped_before)
    };
    let transition = api::AgeingTransition {
        time: rfc3339_from_unix_ms(now_ms),
        node: core.name(),
        ageing: mode.status(&core.workers),
        reaped: api::ReapedCounts {
            by_early_ageout: reaped_in_epoch.early_ageout,
            by_early_idle_limit: reaped_in_epoch.early_cutoff,
            by_half_open_limit: reaped_in_epoch.half_open,
            by_displace_idle: reaped_in_epoch.displace_idle,
        },
    };
    drop(mode);
    log_transition(&transition);
    core.journal.record(event::ageing_changed(
        &transition.ageing,
        previous_since_ms.map(|since| now_ms.saturating_sub(since)),
    ));
    ageing.session_watchers.broadcast_ageing_transition(transition);
}

fn log_transition(transition: &api::AgeingTransition) {
    let api::AgeingTransition { ageing: status, reaped, .. } = transition;
    let cause = status.cause.as_deref().unwrap_or_default();
    if status.aggressive {
        tracing::warn!(
            epoch = status.epoch,
            decided_by = status.decided_by,
            "aggressive ageing started: {cause}"
        );
    } else {
        tracing::info!(
            epoch = status.epoch,
            decided_by = status.decided_by,
            early_ageout = reaped.by_early_ageout,
            early = reaped.by_early_idle_limit,
            half_open = reaped.by_half_open_limit,
            displace_idle = reaped.by_displace_idle,
            "aggressive ageing stopped: {cause}"
        );
    }
}

/// Returns the number of sessions that the workers have expired before their normal timeout.
fn total_early_expiries(workers: &NodeWorkers) -> EarlyExpiryCounters {
    let mut sum = EarlyExpiryCounters::default();
    workers.published_metrics().iter().for_each(|n| sum.add(&n.pipeline_stats.counters.reaped_early));
    sum
}

fn early_expiry_delta(current: EarlyExpiryCounters, earlier: EarlyExpiryCounters) -> EarlyExpiryCounters {
    EarlyExpiryCounters {
        early_ageout: current.early_ageout.saturating_sub(earlier.early_ageout),
        early_cutoff: current.early_cutoff.saturating_sub(earlier.early_cutoff),
        half_open: current.half_open.saturating_sub(earlier.half_open),
        displace_idle: current.displace_idle.saturating_sub(earlier.displace_idle),
    }
}

async fn propose_ageing_mode_switch(core: Arc<NodeCore>, change: AgeingModeSwitch) {
    let Some(cluster) = core.membership.cluster() else { return };
    let AgeingModeSwitch { epoch, switches_to_aggressive, switch_reason } = change;
    let command = Command::SetAgeing { epoch, is_aggressive: switches_to_aggressive, reason: switch_reason };
    let action = if switches_to_aggressive { "start" } else { "stop" };
    match cluster.propose(command, "the cluster", MODE_CHANGE_PROPOSAL_TIMEOUT).await {
        // A refusal means that another node proposed first. Its change has arrived or will arrive.
        Ok(Outcome::Done | Outcome::Refused(_)) => {}
        Ok(other) => {
            tracing::debug!(
                ?other,
                "internal error: the request to {action} aggressive ageing got an unexpected reply, which \
                 is ignored"
            )
        }
        Err(error) => {
            tracing::warn!(
                epoch,
                %error,
                "the cluster did not confirm this node's request to {action} aggressive ageing. While \
                 there is no quorum, each node starts and stops aggressive ageing on its own"
            )
        }
    }
}
