//! `status`, `/readyz` and the ready file, as functions of a node's conditions.

use crate::condition::{Condition, Description, Effect};
use crate::report::ForwardingFitness;
use crate::severity::Severity;

/// Returns what `status` shows, most severe first. Everything above [`Severity::Note`] makes the node degraded.
pub fn status(conditions: &[Condition]) -> Vec<Description> {
    let mut shown: Vec<Description> =
        conditions.iter().map(Condition::describe).filter(|it| it.severity != Severity::Hidden).collect();
    shown.sort_by_key(|it| it.severity);
    shown
}

/// Describes the conditions, apart from the readiness issues of a node that no peer outranks.
fn in_effect(conditions: &[Condition]) -> impl Iterator<Item = Description> {
    let is_outranked: bool = conditions.contains(&Condition::Outranked);
    conditions
        .iter()
        .map(Condition::describe)
        .filter(move |it| it.effect != Effect::WorseThanPeer || is_outranked)
}

/// Returns the reasons why `/readyz` fails.
pub fn readiness_problems(conditions: &[Condition]) -> Vec<String> {
    let fails = |it: &Description| match it.effect {
        Effect::Nothing | Effect::Drained => false,
        Effect::WorseThanPeer => it.severity != Severity::Hidden,
        Effect::NotReady | Effect::Stale | Effect::Withdrawn | Effect::CannotForward => true,
    };
    in_effect(conditions).filter(fails).map(|it| it.message).collect()
}

/// Returns the level by which nodes decide which of them announce routes.
pub fn fitness(conditions: &[Condition]) -> ForwardingFitness {
    let level = |it: Description| match it.effect {
        Effect::Nothing | Effect::NotReady | Effect::Withdrawn => ForwardingFitness::Fit,
        Effect::Drained => ForwardingFitness::Drained,
        Effect::Stale => ForwardingFitness::SessionsOrPolicyStale,
        Effect::WorseThanPeer => ForwardingFitness::NotReady,
        Effect::CannotForward => ForwardingFitness::CannotForward,
    };
    in_effect(conditions).map(level).max().unwrap_or_default()
}

/// Returns the reason why routers should not send traffic to the node, if there is one.
///
/// A member that can forward withdraws only in favour of a peer, so that a fault which all nodes share does not
/// withdraw all routes. Without a live peer, it withdraws only while it knows that it is missing sessions.
pub fn route_withdrawal_reason(conditions: &[Condition]) -> Option<String> {
    let [is_standalone, is_alone, has_fitter_peer] =
        [Condition::Standalone, Condition::Alone, Condition::FitterPeer].map(|it| conditions.contains(&it));
    let is_out_of_sync: bool = conditions.iter().any(|it| matches!(it, Condition::OutOfSync(_)));
    let withdraws = |it: &Description| match it.effect {
        Effect::Nothing => false,
        Effect::NotReady => is_standalone,
        Effect::Drained => is_standalone || has_fitter_peer,
        Effect::Stale => has_fitter_peer || is_alone && is_out_of_sync,
        Effect::WorseThanPeer => has_fitter_peer || is_alone,
        Effect::Withdrawn | Effect::CannotForward => true,
    };
    let reasons: Vec<String> = in_effect(conditions).filter(withdraws).map(|it| it.message).collect();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::condition::Condition::*;
    use crate::issue::ReadinessIssue::{NoNatPorts, NoPacketsReceived, PeerSessionsMissing};

    #[test]
    fn consumers_follow_from_the_conditions() {
        let text = String::new;
        // The columns say whether `status` is ok, `/readyz` passes, and the ready file exists.
        let table = [
            (vec![], [true, true, true]),
            (vec![ConfigEdited { file: text() }, BondMemberDown { interface: text() }], [true, true, true]),
            (vec![LogRecordsLost { target: text() }], [true, true, true]),
            (vec![SyslogUnreachable { server: text(), error: text() }, Standalone], [true, true, true]),
            (vec![LimitRefusesFlows(text()), TableFull, Standalone], [false, true, true]),
            (vec![WorkerDead(0), Alone], [false, false, false]),
            (vec![Stopping], [true, false, false]),
            (vec![PortDown(text())], [false, false, true]),
            (vec![PortDown(text()), Standalone], [false, false, false]),
            (vec![Drained, Alone], [true, true, true]),
            (vec![Drained, DrainedWithoutPeer, Alone], [false, false, false]),
            (vec![Drained, FitterPeer], [true, true, false]),
            (vec![Drained, Standalone], [true, true, false]),
            (vec![OutOfSync(text())], [false, false, true]),
            (vec![OutOfSync(text()), Alone], [false, false, false]),
            (vec![OutOfRaft(text()), Alone], [false, false, true]),
            (vec![OutOfRaft(text()), FitterPeer], [false, false, false]),
            (vec![Issue(NoNatPorts), Alone], [false, true, true]),
            (vec![Issue(NoNatPorts), Outranked, FitterPeer], [false, false, false]),
            (vec![Issue(PeerSessionsMissing), Outranked, Alone], [false, false, false]),
            (vec![Issue(NoPacketsReceived { port: text() }), Outranked, FitterPeer], [true, true, false]),
            (vec![ReplicationFailed { peer: text() }, TablesDiverge { peer: text() }], [false, true, true]),
            (vec![ReplicationFailed { peer: text() }, YieldsToPeer { peer: text() }], [false, false, false]),
        ];
        for (conditions, expected) in table {
            let results = [
                status(&conditions).iter().all(|it| it.severity == Severity::Note),
                readiness_problems(&conditions).is_empty(),
                route_withdrawal_reason(&conditions).is_none(),
            ];
            assert_eq!(results, expected, "{conditions:?}");
        }
    }
}
