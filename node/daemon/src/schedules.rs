//! Compares the members' clocks, hands the time to witnesses, reports what is wrong with the clocks, and records the
//! edges of scheduled rules. None of this runs while the policy has no such rules.

use crate::core::NodeCore;
use crate::core::journal::event;
use crate::core::problems::ProblemRegistry;
use crate::core::schedule_clock::{EDGE_CHECK_INTERVAL, since_boot_ms};
use crate::member_client::{RemoteMember, other_members};
use crate::policy::ActivePolicy;
use crate::replication::NodeReplicationState;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::EventInfo;
use tidegate_api::{AgreedTimeRequest, WallClockQuery, WallClockReport, request};
use tidegate_health::condition::Condition;
use tidegate_rules::{Policy, PolicyFile};
use tidegate_sync::agreed_time::{
    AgreedTime, ClockCorrection, ClockReport, LocalClocks, READING_TIMEOUT_MS, WRONG_CLOCK_MS,
};
use tidegate_sync::cluster::Role;
use tidegate_sync::format::Format;
use tokio::time::{Instant, sleep};

const COMPARISON_INTERVAL: Duration = Duration::from_secs(2);
const READING_TIMEOUT: Duration = Duration::from_millis(READING_TIMEOUT_MS as u64);
/// Time for which a starting member waits for the others before it trusts its own clock.
const STARTUP_WAIT_MS: u64 = 10_000;
const RULES_PER_EVENT_MAX: usize = 10;

/// One member's answer.
struct Reading {
    member: RemoteMember,
    clocks: ClockReport,
    next_edges: Vec<Option<i64>>,
}

/// The result of one comparison of the clocks.
struct Round {
    local: LocalClocks,
    state: AgreedTime,
    readings: Vec<Reading>,
    next_edges: Vec<Option<i64>>,
}

/// Never returns.
pub(crate) async fn run_schedules(
    core: Arc<NodeCore>,
    replication: Arc<NodeReplicationState>,
    problems: Arc<ProblemRegistry>,
) {
    tokio::join!(compare_periodically(&core, &replication, &problems), record_edges(&core));
}

async fn wait_for_timed_rules(core: &NodeCore) {
    let mut desired = core.update_delivery.subscribe_policy();
    if desired.wait_for(|it| it.policy.as_ref().is_some_and(|it| it.has_timed_rules())).await.is_err() {
        std::future::pending().await
    }
}

fn timed_policy(core: &NodeCore) -> Option<Arc<ActivePolicy>> {
    core.policy.active_policy().filter(|it| it.policy.has_timed_rules())
}

async fn compare_periodically(
    core: &NodeCore,
    replication: &NodeReplicationState,
    problems: &ProblemRegistry,
) {
    loop {
        wait_for_timed_rules(core).await;
        while let Some(active) = timed_policy(core) {
            let began = Instant::now();
            let round: Round = compare_clocks(core, replication, &active).await;
            correct_witnesses(core, &round).await;
            problems.replace(Condition::TimeUnknown, describe_unknown_time(&round).as_slice());
            let wrong_clocks: Vec<String> = describe_wrong_clocks(&core.name(), &round);
            let is_disputed = !matches!(round.state, AgreedTime::Agreed { .. });
            problems.replace(Condition::ClocksConflict, if is_disputed { &wrong_clocks } else { &[] });
            problems.replace(Condition::ClockWrong, if is_disputed { &[] } else { &wrong_clocks });
            problems.replace(Condition::ScheduleDiffers, &describe_differing_edges(&active, &round));
            let is_waiting = round.state == AgreedTime::Waiting;
            tokio::time::sleep_until(
                began + if is_waiting { EDGE_CHECK_INTERVAL } else { COMPARISON_INTERVAL },
            )
            .await;
        }
        for kind in [
            Condition::TimeUnknown,
            Condition::ClocksConflict,
            Condition::ClockWrong,
            Condition::ScheduleDiffers,
        ] {
            problems.mark_resolved(kind);
        }
        sleep(EDGE_CHECK_INTERVAL).await;
    }
}

/// Sets this node's schedule clock for the first policy that has timed rules.
pub(crate) async fn learn_time(core: &NodeCore, replication: &NodeReplicationState, active: &ActivePolicy) {
    compare_clocks(core, replication, active).await;
    core.schedule_clock.with_state(|state, _| *state = state.without_pause());
}

/// Reads the clocks of the reachable members, and sets this node's schedule clock by them.
async fn compare_clocks(core: &NodeCore, replication: &NodeReplicationState, active: &ActivePolicy) -> Round {
    let members: Vec<RemoteMember> = other_members(core, replication);
    let at_unix_s = core.schedule_clock.now().unwrap_or_default();
    let query = WallClockQuery { revision: active.policy.revision(), at_unix_s };
    let read = async |member: &RemoteMember| {
        let sent_at = since_boot_ms();
        let report = member.send_request(core, request::WallClock, &query, READING_TIMEOUT).await.ok()?;
        Some((member.clone(), sent_at, since_boot_ms(), report))
    };
    let answers: Vec<Option<(RemoteMember, i64, i64, WallClockReport)>> =
        join_all(members.iter().map(read)).await;
    let next_edges: Vec<Option<i64>> = next_edges(active, at_unix_s);
    core.schedule_clock.with_state(|state, local| {
        let to_reading =
            |(member, sent_at, received_at, report): (RemoteMember, i64, i64, WallClockReport)| {
                let clocks = ClockReport {
                    wall_ms: report.wall_unix_ms as i64,
                    agreed_ms: report.agreed_unix_ms.map(|it| it as i64),
                    is_trusted_alone: report.is_trusted_alone,
                    is_verified: report.is_verified == Some(true),
                };
                let clocks: ClockReport = clocks.after_round_trip(sent_at, received_at, local)?;
                Some(Reading { member, clocks, next_edges: report.next_edges })
            };
        let readings: Vec<Reading> = answers.into_iter().flatten().filter_map(to_reading).collect();
        let others: Vec<ClockReport> = readings.iter().map(|it| it.clocks).collect();
        let may_wait = others.len() < members.len() && core.clock.now().0 < STARTUP_WAIT_MS;
        *state = match members.is_empty() {
            true => AgreedTime::Alone,
            false => state.after_round(local, &others, may_wait),
        };
        Round { local, state: *state, readings, next_edges }
    })
}

/// Answers another member's [`compare_clocks`].
pub(crate) fn report_wall_clock(core: &NodeCore, query: &WallClockQuery) -> WallClockReport {
    let active = core.policy.active_policy().filter(|it| it.policy.revision() == query.revision);
    let next_edges = active.map(|it| next_edges(&it, query.at_unix_s)).unwrap_or_default();
    let report: ClockReport = core.schedule_clock.with_state(|state, local| state.report(local));
    WallClockReport {
        wall_unix_ms: report.wall_ms as u64,
        agreed_unix_ms: report.agreed_ms.map(|it| it as u64),
        is_trusted_alone: report.is_trusted_alone,
        is_verified: witnesses_keep_time(core).then_some(report.is_verified),
        next_edges,
    }
}

fn witnesses_keep_time(core: &NodeCore) -> bool {
    let format: Option<Format> = core.membership.cluster().map(|it| it.subscribe_state().borrow().format);
    format.is_some_and(|it| it >= Format::FIRST_WITH_TIME_ON_WITNESSES)
}

/// Hands the time to the witnesses that lack it. The next round repeats a request that fails.
async fn correct_witnesses(core: &NodeCore, round: &Round) {
    let correct = async |reading: &Reading| {
        let correction: ClockCorrection = round.state.correction_for(round.local, reading.clocks)?;
        let time = AgreedTimeRequest {
            wall_unix_ms: correction.wall_ms as u64,
            agreed_unix_ms: correction.agreed_ms as u64,
            is_verified: correction.is_verified,
        };
        reading.member.send_request(core, request::SetAgreedTime, &time, READING_TIMEOUT).await.ok()
    };
    if witnesses_keep_time(core) {
        let witnesses: Vec<&Reading> =
            round.readings.iter().filter(|it| it.member.role == Role::Witness).collect();
        join_all(witnesses.into_iter().map(correct)).await;
    }
}

/// Answers a node's [`correct_witnesses`].
pub(crate) fn keep_agreed_time(core: &NodeCore, time: &AgreedTimeRequest) {
    let correction = ClockCorrection {
        wall_ms: time.wall_unix_ms as i64,
        agreed_ms: time.agreed_unix_ms as i64,
        is_verified: time.is_verified,
    };
    if core.is_witness() {
        core.schedule_clock.with_state(|state, local| *state = state.after_correction(local, correction));
    }
}

fn next_edges(active: &ActivePolicy, unix_s: i64) -> Vec<Option<i64>> {
    active.policy_file.schedules.iter().map(|it| it.next_possible_edge(unix_s)).collect()
}

fn describe_unknown_time(round: &Round) -> Option<String> {
    let cause: &str = match round.state {
        AgreedTime::Waiting => "this node is waiting for the other members' clocks",
        _ => "this node's clock has not been set",
    };
    let message = || format!("{cause}, so rules with `schedule` or `expires` deny but do not permit");
    round.state.unix_ms(round.local).is_none().then(message)
}

/// The text has no figure, so that it is logged only once.
fn describe_wrong_clocks(local_name: &str, round: &Round) -> Vec<String> {
    let Some(now) = round.state.without_pause().unix_ms(round.local) else { return Vec::new() };
    let others = round.readings.iter().map(|it| (it.member.name.as_str(), it.clocks.wall_ms));
    let describe = |(member, wall_ms): (&str, i64)| {
        let direction: &str = if wall_ms > now { "ahead of" } else { "behind" };
        format!(
            "the clock of {member} is at least five seconds {direction} the time that schedules use on {local_name}"
        )
    };
    let is_wrong = |(_, wall_ms): &(&str, i64)| wall_ms.abs_diff(now) >= WRONG_CLOCK_MS as u64;
    others.chain([(local_name, round.local.unix_ms)]).filter(is_wrong).map(describe).collect()
}

fn describe_differing_edges(active: &ActivePolicy, round: &Round) -> Vec<String> {
    let describe = |reading: &Reading| {
        let index = round.next_edges.iter().zip(&reading.next_edges).position(|(own, other)| own != other)?;
        let name: &str = &active.policy_file.schedules[index].name;
        Some(format!("{} has other time zone rules for schedule {name}", reading.member.name))
    };
    round.readings.iter().filter_map(describe).collect()
}

async fn record_edges(core: &NodeCore) {
    loop {
        wait_for_timed_rules(core).await;
        let Some(active) = timed_policy(core) else {
            sleep(EDGE_CHECK_INTERVAL).await;
            continue;
        };
        let mut detector: EdgeDetector = EdgeDetector::default();
        while core.policy.active_policy().is_some_and(|it| Arc::ptr_eq(&it, &active)) {
            if let Some(now) = core.schedule_clock.now() {
                for event in detector.advance(&active.policy, &active.policy_file, now) {
                    core.journal.record(event);
                }
            }
            sleep(EDGE_CHECK_INTERVAL).await;
        }
    }
}

/// Finds the edges of one policy's rules.
#[derive(Default)]
struct EdgeDetector {
    last_known: Option<Policy>,
    /// The latest time so far, which stays ahead of a clock that was set back.
    latest_unix_s: i64,
}

impl EdgeDetector {
    /// Returns the events for the rules that have switched since the previous call.
    fn advance(&mut self, policy: &Policy, file: &PolicyFile, now: i64) -> Vec<EventInfo> {
        let current: Policy = policy.at_time(Some(now));
        let switched = self.last_known.as_ref().map(|it| current.switched_rules(it)).unwrap_or_default();
        let event = |is_active: bool| {
            let rules: Vec<u32> =
                switched.iter().filter(|(_, it)| *it == is_active).map(|(index, _)| *index).collect();
            let first: u32 = *rules.first()?;
            // Nodes notice an edge at different times, so the key has the time at which it was due.
            let timing = file.rules[first as usize].timing.as_ref();
            let due: Option<i64> = timing.and_then(|it| it.next_change(&file.schedules, self.latest_unix_s));
            let dedup_key: Option<String> = due
                .filter(|due| *due <= now)
                .map(|due| format!("rules {} {first} {} {due}", policy.revision(), rules.len()));
            let text: String = describe_edge(policy, &rules, is_active);
            Some(event::rules_switched(text, is_active, dedup_key))
        };
        let events: Vec<EventInfo> = [false, true].into_iter().filter_map(event).collect();
        (self.last_known, self.latest_unix_s) = (Some(current), self.latest_unix_s.max(now));
        events
    }
}

fn describe_edge(policy: &Policy, rule_indices: &[u32], is_active: bool) -> String {
    let name = |index: &u32| {
        let rule = &policy.rules()[*index as usize];
        format!("{}/{}/{}", rule.from_zone, rule.to_zone, rule.name)
    };
    let names: Vec<String> = rule_indices.iter().take(RULES_PER_EVENT_MAX).map(name).collect();
    let rules: String = match (rule_indices.len(), names.join(", ")) {
        (1, name) => format!("rule {name} is"),
        (..=RULES_PER_EVENT_MAX, names) => format!("rules {names} are"),
        (count, names) => format!("rules {names} and {} more are", count - RULES_PER_EVENT_MAX),
    };
    format!("{rules} {} active", if is_active { "now" } else { "no longer" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::journal::keep_newest_events;
    use tidegate_api::EventInfo;

    /// Returns the events of a node that looks at these times. Its rule is active from second 60 to 120 of each day.
    fn events_at(times: impl IntoIterator<Item = i64>) -> Vec<EventInfo> {
        let text = "zone = [{ name = 'a', services = [] }]
            schedule = [{ name = 's', time_zone = 'UTC', weekly = ['mon-sun 00:01-00:02'] }]
            [[rule]]\nname = 'r'\nfrom = 'a'\nto = 'a'\naction = 'deny'\nschedule = 's'
            source = 'any'\ndestination = 'any'\napplication = 'any'";
        let file = tidegate_policy::check(text, "p").parsed_policy.unwrap();
        let policy = crate::policy::compile_with_empty_name_registry(&file).unwrap();
        let mut detector = EdgeDetector::default();
        times.into_iter().flat_map(|now| detector.advance(&policy, &file, now)).collect()
    }

    fn keys_at<const N: usize>(times: [i64; N]) -> Vec<Option<String>> {
        events_at(times).into_iter().map(|it| it.dedup_key).collect()
    }

    #[test]
    fn each_edge_has_its_own_key_on_all_nodes() {
        let keys = keys_at([59, 60, 120, 86_460]);
        assert_eq!(keys, keys_at([10, 63, 125, 86_461]));
        assert_eq!(keys.iter().flatten().collect::<std::collections::BTreeSet<_>>().len(), 3);
    }

    #[test]
    fn edge_that_repeats_after_a_clock_step_is_not_merged() {
        assert_eq!(keys_at([59, 60, 50, 60])[1..], [None, None]);
    }

    #[test]
    fn edges_do_not_displace_other_events() {
        let mut events = vec![event::node_down(2)];
        events.extend(events_at((0..10).flat_map(|day| [0, 60].map(|it| day * 86_400 + it))));
        keep_newest_events(&mut events, 4);
        assert_eq!(events.iter().filter(|it| it.event_type.starts_with("rules_")).count(), 3);
    }
}
