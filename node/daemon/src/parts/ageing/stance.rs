//! Applies the cluster's committed ageing mode to all workers, or a local decision while the cluster cannot
//! commit. Also proposes the next ageing epoch (a start or stop of aggressive ageing) to the cluster when
//! `Epochs` selects this node to do so.

use super::Ageing;
use crate::parts::core::NodeCore;
use crate::parts::journal::Happening;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api as api;
use tidegate_api::moment::{rfc3339_ms, unix_ms};
use tidegate_dataplane::engine::{Pressure, Reaped};
use tidegate_sync::ageing::epoch::{
    Agreed, DecidedBy, EpochChange, EpochDecision, EpochSight, Epochs, Watermarks,
};
use tidegate_sync::ageing::occupancy::TableUse;
use tidegate_sync::cluster::{Command, Outcome, Role};
use tidegate_sync_net::cluster::MembershipState;
use tidegate_workers::NodeWorkers;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// Interval between occupancy checks.
const LOOK: Duration = Duration::from_millis(50);
/// Timeout for a Raft proposal to change the ageing mode, after which a new one can be made from the current
/// occupancy.
const PROPOSE_MAX: Duration = Duration::from_secs(2);

/// This node's current ageing mode and its cause.
#[derive(Clone, Debug, Default)]
pub(super) struct Stance {
    epoch: u64,
    aggressive: bool,
    by: DecidedBy,
    cause: Option<String>,
    since_unix_ms: Option<u64>,
    /// Counters of early-expired sessions when the current mode began.
    before: Reaped,
}

impl Stance {
    pub(super) fn show(&self) -> api::AgeingShow {
        api::AgeingShow {
            epoch: self.epoch,
            aggressive: self.aggressive,
            decided_by: self.by.name().to_owned(),
            cause: self.cause.clone(),
            since: self.since_unix_ms.map(rfc3339_ms),
        }
    }
}

/// Checks occupancy periodically and updates the ageing mode. Does nothing on a witness. Never returns.
pub(crate) async fn decide(ageing: Arc<Ageing>) {
    if ageing.core.is_witness() {
        return std::future::pending().await;
    }
    let (mut epochs, mut proposing) = (Epochs::default(), None);
    let mut tick = tokio::time::interval(LOOK);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        tick.tick().await;
        look(&ageing, &mut epochs, &mut proposing);
    }
}

fn look(ageing: &Ageing, epochs: &mut Epochs, proposing: &mut Option<JoinHandle<()>>) {
    let core = &ageing.core;
    let tables = ageing.tables();
    let agreed = agreed(core);
    let sight =
        EpochSight { me: core.id(), tables: &tables, agreed: agreed.as_ref().map(|(agreed, _)| *agreed) };
    let decision = epochs.look(&sight, &watermarks(core), core.started.reading());
    core.delivery.press(pressure(core, &tables, decision.aggressive));
    take(ageing, &decision, agreed);
    let free = proposing.as_ref().is_none_or(JoinHandle::is_finished);
    if let Some(change) = decision.propose.filter(|_| free) {
        *proposing = Some(tokio::spawn(propose(core.clone(), change)));
    }
}

/// Returns the committed ageing state and its cause. Returns `None` unless this node is a working member of a
/// cluster with quorum.
fn agreed(core: &NodeCore) -> Option<(Agreed, Option<String>)> {
    let cluster = core.membership.cluster()?;
    let counts = cluster.health().quorum && *cluster.standing().borrow() == MembershipState::Member;
    let state = cluster.state().borrow().clone();
    let ageing = &state.ageing;
    let cause = (ageing.epoch > 0).then(|| ageing.reason.clone());
    counts.then_some((Agreed { epoch: ageing.epoch, on: ageing.on }, cause))
}

/// Returns the watermarks of the active policy.
pub(crate) fn watermarks(core: &NodeCore) -> Watermarks {
    let in_force = core.policy.current();
    let settings = in_force.as_ref().map(|p| p.policy.aging().clone()).unwrap_or_default();
    Watermarks {
        high: settings.high_watermark,
        low: settings.low_watermark,
        dwell_ms: u64::from(settings.dwell_s) * 1_000,
    }
}

/// Computes the table pressure state to send to the engines.
fn pressure(core: &NodeCore, tables: &[TableUse], aggressive: bool) -> Pressure {
    let full_members = |state: &tidegate_sync::cluster::ClusterState| {
        state.members.values().filter(|m| m.role == Role::Node).count()
    };
    let clustered = core.membership.cluster().is_some_and(|c| full_members(&c.state().borrow()) > 1);
    let limits = core.policy.current().map(|p| *p.policy.limits()).unwrap_or_default();
    let crowded = is_crowded(tables, core.id(), limits.reserve(clustered));
    Pressure { aggressive, clustered, crowded }
}

/// Returns true if another live node has only the reserved slots of its session table left. This matters
/// because sessions created here are replicated there. Always returns false if `reserve_percent` is 0.
fn is_crowded(tables: &[TableUse], me: u16, reserve_percent: u32) -> bool {
    let open = u64::from(100 - reserve_percent);
    let mut others = tables.iter().filter(|table| table.node != me && table.capacity > 0);
    reserve_percent > 0 && others.any(|table| table.used * 100 >= table.capacity * open)
}

/// Records the decision. If the mode changed, reports that to the log, the journal and session watchers.
fn take(ageing: &Ageing, decision: &EpochDecision, agreed: Option<(Agreed, Option<String>)>) {
    let (core, mut stance) = (&ageing.core, ageing.stance());
    let (epoch, cause) = match agreed {
        Some((agreed, cause)) => (agreed.epoch, cause),
        None => (stance.epoch, decision.cause.clone().or_else(|| stance.cause.clone())),
    };
    let turned = decision.aggressive != stance.aggressive;
    (stance.epoch, stance.by, stance.cause) = (epoch, decision.by, cause);
    if !turned {
        return;
    }
    let reaped = reaped(&core.workers);
    let since = std::mem::replace(&mut stance.before, reaped);
    stance.aggressive = decision.aggressive;
    let now_ms = unix_ms();
    let before = stance.since_unix_ms.replace(now_ms);
    let of_epoch = if stance.aggressive { Reaped::default() } else { less(reaped, since) };
    let turn = api::AgeingTurnShow {
        time: rfc3339_ms(now_ms),
        node: core.name(),
        ageing: stance.show(),
        reaped: api::ReapedShow {
            early_ageout: of_epoch.early_ageout,
            early: of_epoch.early,
            half_open: of_epoch.half_open,
        },
    };
    drop(stance);
    say(&turn);
    core.journal.note(Happening::ageing(&turn, before.map(|since| now_ms.saturating_sub(since))));
    ageing.hub.turn(turn);
}

fn say(turn: &api::AgeingTurnShow) {
    let api::AgeingTurnShow { ageing: now, reaped, .. } = turn;
    let cause = now.cause.as_deref().unwrap_or_default();
    if now.aggressive {
        tracing::warn!(epoch = now.epoch, decided_by = now.decided_by, "aggressive ageing started: {cause}");
    } else {
        tracing::info!(
            epoch = now.epoch,
            decided_by = now.decided_by,
            early_ageout = reaped.early_ageout,
            early = reaped.early,
            half_open = reaped.half_open,
            "aggressive ageing stopped: {cause}"
        );
    }
}

/// Returns the number of sessions that the workers have expired before their normal timeout.
fn reaped(workers: &NodeWorkers) -> Reaped {
    let mut sum = Reaped::default();
    workers.published().iter().for_each(|n| sum.add(&n.pipeline.counters.reaped));
    sum
}

fn less(now: Reaped, then: Reaped) -> Reaped {
    Reaped {
        early_ageout: now.early_ageout.saturating_sub(then.early_ageout),
        early: now.early.saturating_sub(then.early),
        half_open: now.half_open.saturating_sub(then.half_open),
    }
}

async fn propose(core: Arc<NodeCore>, change: EpochChange) {
    let Some(cluster) = core.membership.cluster() else { return };
    let EpochChange { epoch, on, cause } = change;
    let command = Command::SetAgeing { epoch, on, reason: cause };
    let action = if on { "start" } else { "stop" };
    match cluster.propose(command, "the cluster", PROPOSE_MAX).await {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_nodes_reserve_is_minded_and_only_if_there_is_one() {
        // Fails if the check includes the local table, which the engine counts exactly itself. Also fails if
        // it applies without a reserve, because one small full table would then block the whole cluster,
        // contrary to the policy.
        let table = |node, used| TableUse { node, owned: 0, used, capacity: 1_000 };
        let crowded = |others: u64, reserve| is_crowded(&[table(1, 1_000), table(2, others)], 1, reserve);
        assert_eq!([crowded(979, 2), crowded(980, 2), crowded(1_000, 0)], [false, true, false]);
        assert!(!is_crowded(&[TableUse { node: 2, ..TableUse::default() }], 1, 2), "it has just started");
    }
}
