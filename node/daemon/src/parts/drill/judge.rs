//! Evaluates a drill's measurements and produces its verdict.

use super::flood::{self, FloodResult};
use super::plan::{AddressHolder, Promise};
use super::scene::Scene;
use std::collections::BTreeMap;
use tidegate_api::EventKind;
use tidegate_api::counted;
use tidegate_api::{
    DrillCheck, DrillFlow, DrillReport, DrillSessions, DrillStep, DrillVerdict, EventShow, Gaps, ProbeFlow,
    ProbeReport,
};

/// Time within which the cluster must be healthy again after the last fault.
pub(crate) const WHOLE_S_MAX: u64 = 10;
/// If the drill's coordinator or the traffic probe stalls for longer than this, a failed timing check can be
/// inconclusive.
const LATE_MS_MAX: u64 = 250;
/// Maximum number of flows in a report.
const FLOWS_MAX: usize = 100;

/// Observations that the coordinator made during a drill.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) before: Scene,
    pub(crate) after: Scene,
    /// Events that the nodes recorded since the first fault.
    pub(crate) events: Vec<EventShow>,
    /// The coordinator's longest delay in waking up from a timer.
    pub(crate) late_ms: u64,
    /// Time from the end of the last fault until the cluster was healthy. `None` if it did not recover in
    /// time.
    pub(crate) whole_ms: Option<u64>,
    /// Whether all nodes have the same sessions, or an error if that could not be verified.
    pub(crate) same_sessions: Option<Result<bool, String>>,
    pub(crate) sessions: DrillSessions,
    /// The probe's reports from before the first fault and from the end of the drill. The second is an error
    /// if the probe did not answer.
    pub(crate) probe: Option<(ProbeReport, Result<ProbeReport, String>)>,
    /// Revision number and SHA-256 of a policy that the cluster acknowledged during the drill.
    pub(crate) applied: Option<(u32, String)>,
    /// The result of a flood drill. `None` for other drills, or if aggressive ageing did not start and stop
    /// on all nodes.
    pub(crate) flood: Option<FloodResult>,
    /// Error messages of the steps that failed.
    pub(crate) failed_steps: Vec<String>,
}

/// Fills in the report's checks, flows, sessions and verdict.
pub(crate) fn judge(report: &mut DrillReport, promise: &Promise, it: &Measured) {
    let mut checks = Vec::new();
    checks.extend(it.failed_steps.iter().map(|why| check("steps", false, "no errors", error(why))));
    checks.push(whole(it));
    checks.push(policy(it));
    checks.extend(holder(promise, it));
    checks.push(tables(it));
    checks.push(sessions(it));
    checks.extend(same(it));
    checks.extend(ageing(promise, it));
    if let Some((before, after)) = &it.probe {
        match after {
            Ok(after) => {
                report.flows = flows(before, after);
                report.gaps_ms = Some(gaps(&report.flows));
                checks.extend(traffic(promise, before, after, &report.flows));
            }
            Err(why) => {
                let check = check("probe", false, "a report from the probe", error(why));
                checks.push(DrillCheck { verdict: DrillVerdict::Inconclusive, ..check });
            }
        }
    }
    let late_ms = match &it.probe {
        Some((_, Ok(probe))) => it.late_ms.max(probe.paused_max_ms as u64),
        _ => it.late_ms,
    };
    // A timing failure that a slow machine can explain is inconclusive. A slow machine never excuses lost
    // sessions or corrupted bytes.
    if late_ms > LATE_MS_MAX {
        let is_excused = |check: &&mut DrillCheck| {
            let is_gap = check.name == GAPS;
            check.verdict == DrillVerdict::Failed
                && if is_gap { explains(late_ms, promise, &report.flows) } else { is_about_time(&check.name) }
        };
        for check in checks.iter_mut().filter(is_excused) {
            check.verdict = DrillVerdict::Inconclusive;
            check.found += &format!(
                "; this result is unreliable, because a node or the traffic probe stalled for {late_ms} \
                 ms. Run the drill again"
            );
        }
    }
    report.sessions = it.sessions.clone();
    report.ageing = it.flood.as_ref().map(|result| flood::measure(&it.before, result));
    report.checks = checks;
    let has = |verdict| report.checks.iter().find(|check| check.verdict == verdict);
    (report.verdict, report.summary) = match (has(DrillVerdict::Failed), has(DrillVerdict::Inconclusive)) {
        (Some(check), _) => (DrillVerdict::Failed, say(check)),
        (None, Some(check)) => (DrillVerdict::Inconclusive, say(check)),
        (None, None) => (DrillVerdict::Passed, passed(report)),
    };
}

fn say(check: &DrillCheck) -> String {
    format!("{}: expected {}, found {}", check.label(), check.expected, check.found)
}

fn passed(report: &DrillReport) -> String {
    match &report.gaps_ms {
        Some(gaps) => format!("all checks passed; the longest traffic gap was {:.0} ms", gaps.max),
        None => "all checks passed".to_owned(),
    }
}

fn is_about_time(name: &str) -> bool {
    matches!(name, "cluster whole" | "virtual addresses" | "datagrams" | "ageing")
}

/// Name of the check for the longest traffic gap.
const GAPS: &str = "gaps";

/// Returns true if a stall of `late_ms` can explain why the longest gap exceeds its limit. After an outage,
/// TCP backoff can delay the next retransmission by up to twice the length of the outage.
fn explains(late_ms: u64, promise: &Promise, flows: &[DrillFlow]) -> bool {
    let longest = flows.first().map_or(0.0, |flow| flow.gap_max_ms);
    longest <= (promise.gap_ms_max + 3 * late_ms) as f64
}

fn check(name: &str, is_well: bool, expected: impl Into<String>, found: impl Into<String>) -> DrillCheck {
    let verdict = if is_well { DrillVerdict::Passed } else { DrillVerdict::Failed };
    DrillCheck { name: name.to_owned(), verdict, expected: expected.into(), found: one_line(&found.into()) }
}

/// Describes an error as the result of a check.
fn error(message: &str) -> String {
    format!("an error: {message}")
}

/// Joins the lines of a message, such as an error and its `help:` hint, because a drill report would show
/// line breaks as escape sequences.
pub(crate) fn one_line(message: &str) -> String {
    message.replace("\n  help:", "; help:").split_whitespace().collect::<Vec<&str>>().join(" ")
}

fn whole(it: &Measured) -> DrillCheck {
    let expected = format!("a healthy cluster within {WHOLE_S_MAX} s");
    match it.whole_ms {
        Some(ms) => check(
            "cluster whole",
            ms <= WHOLE_S_MAX * 1_000,
            expected,
            format!("a healthy cluster after {:.1} s", ms as f64 / 1e3),
        ),
        None => {
            let mut found: Vec<String> = vec!["no recovery".to_owned()];
            found.extend(it.after.problems());
            check("cluster whole", false, expected, found.join("; "))
        }
    }
}

/// Checks that every forwarding node that answered enforces the expected policy revision or a later one. The
/// expected revision is the one that the drill applied, or else the newest that was active before the drill.
fn policy(it: &Measured) -> DrillCheck {
    let of = |scene: &Scene| {
        let known = |it: &tidegate_api::NodeLook| {
            Some((it.status.policy_revision?, it.status.policy_sha256.clone()?))
        };
        scene.forwarding().filter_map(known).max()
    };
    let Some((revision, sha256)) = it.applied.clone().or_else(|| of(&it.before)) else {
        return check("policy", true, "no policy", "no policy");
    };
    let has = |node: &&tidegate_api::NodeLook| {
        // A later revision may have a different text, so its hash is not compared.
        let now = node.status.policy_revision.unwrap_or(0);
        now > revision || now == revision && node.status.policy_sha256.as_ref() == Some(&sha256)
    };
    let lacks: Vec<&str> =
        it.after.forwarding().filter(|node| !has(node)).map(|node| &*node.status.node).collect();
    let expected: String = format!("revision {revision} active on all nodes");
    let found = match lacks.is_empty() {
        true => expected.clone(),
        false => format!("a different policy on {}", lacks.join(", ")),
    };
    check("policy", lacks.is_empty(), expected, found)
}

fn holder(promise: &Promise, it: &Measured) -> Option<DrillCheck> {
    let former = &it.before.holder()?.status.node;
    let taken: Vec<&EventShow> =
        it.events.iter().filter(|event| event.kind == EventKind::Group && event.what == "taken").collect();
    let others = taken.iter().find(|event| event.node != *former);
    let nobody = it.after.members.iter().all(|it| it.holds.is_empty());
    if nobody {
        return Some(check("virtual addresses", false, "an active node", "no active node"));
    }
    let expected = match promise.holder {
        AddressHolder::Any => return None,
        AddressHolder::Changes => "a takeover by another node",
        AddressHolder::Stays => "no takeover",
    };
    let found = match taken.last() {
        None => "no takeover".to_owned(),
        Some(last) => {
            let event = others.unwrap_or(last);
            let took = event.took_ms.map_or(String::new(), |ms| format!(" (no node was active for {ms} ms)"));
            format!("a takeover by {}{took}", event.node)
        }
    };
    let is_well = if promise.holder == AddressHolder::Changes { others.is_some() } else { taken.is_empty() };
    Some(check("virtual addresses", is_well, expected, found))
}

fn tables(it: &Measured) -> DrillCheck {
    let full = |node: &tidegate_api::NodeLook| {
        // A daemon that was restarted in between counts from 0.
        let before =
            it.before.member(&node.status.node).filter(|then| then.status.uptime_s <= node.status.uptime_s);
        node.table_full.saturating_sub(before.map_or(0, |then| then.table_full))
    };
    let packets: u64 = it.after.members.iter().map(full).sum();
    let drops = |count: u64| format!("{} dropped because a session table was full", counted(count, "packet"));
    check("session tables", packets == 0, drops(0), drops(packets))
}

fn sessions(it: &Measured) -> DrillCheck {
    let unknown: u64 =
        it.sessions.lost.iter().filter(|lost| lost.cause == UNKNOWN).map(|lost| lost.sessions).sum();
    let found = format!("{unknown} of {} lost", it.sessions.before);
    check("sessions", unknown == 0, "none lost", found)
}

/// Cause given to a session that disappeared without an end event.
pub(crate) const UNKNOWN: &str = "unknown";

/// Compares the session IDs from before and after a drill, and counts the missing sessions by cause. `ends`
/// maps session IDs to their reported end causes.
pub(crate) fn compare(
    before: &[String],
    after: &std::collections::BTreeSet<String>,
    ends: &BTreeMap<String, String>,
) -> DrillSessions {
    let mut lost: BTreeMap<&str, u64> = BTreeMap::new();
    for id in before.iter().filter(|id| !after.contains(*id)) {
        *lost.entry(ends.get(id).map_or(UNKNOWN, |cause| cause)).or_default() += 1;
    }
    let gone: u64 = lost.values().sum();
    let lost = lost
        .into_iter()
        .map(|(cause, sessions)| tidegate_api::LostSessions { cause: cause.to_owned(), sessions });
    DrillSessions { before: before.len() as u64, kept: before.len() as u64 - gone, lost: lost.collect() }
}

fn same(it: &Measured) -> Option<DrillCheck> {
    let expected = "the same sessions on all nodes";
    Some(match it.same_sessions.as_ref()? {
        Ok(true) => check("copies of sessions", true, expected, expected),
        Ok(false) => {
            check("copies of sessions", false, expected, "differences; run `tidegate session verify`")
        }
        Err(why) => DrillCheck {
            verdict: DrillVerdict::Inconclusive,
            ..check("copies of sessions", false, expected, error(why))
        },
    })
}

fn ageing(promise: &Promise, it: &Measured) -> Option<DrillCheck> {
    if !promise.ages {
        let is_start = |event: &&EventShow| event.kind == EventKind::Ageing && event.what == "aggressive";
        let starts: usize = it.events.iter().filter(is_start).count();
        let found: String = format!("{} of aggressive ageing", counted(starts as u64, "run"));
        return (starts > 0).then(|| check("ageing", false, "normal ageing throughout", found));
    }
    let found: Result<String, String> = match &it.flood {
        Some(result) => flood::evaluate(&it.before, result),
        None => Err("aggressive ageing unfinished or never started when the drill ended".to_owned()),
    };
    let expected: &str = "aggressive ageing to run once and bring all session tables below the low \
        watermark";
    Some(check("ageing", found.is_ok(), expected, found.unwrap_or_else(|why| why)))
}

/// Returns each flow's results for the drill, sorted by longest gap, descending.
fn flows(before: &ProbeReport, after: &ProbeReport) -> Vec<DrillFlow> {
    let then: BTreeMap<&str, &ProbeFlow> = before.flows.iter().map(|flow| (&*flow.flow, flow)).collect();
    let none = ProbeFlow::default();
    let mut flows: Vec<DrillFlow> = after
        .flows
        .iter()
        .map(|flow| {
            let then = then.get(&*flow.flow).copied().unwrap_or(&none);
            DrillFlow {
                flow: flow.flow.clone(),
                gap_max_ms: flow.gap_max_ms.max(flow.gap_ms),
                lost: flow.lost.saturating_sub(then.lost),
                resets: flow.resets.saturating_sub(then.resets),
                corrupted_bytes: flow.corrupted_bytes.saturating_sub(then.corrupted_bytes),
            }
        })
        .collect();
    flows.sort_by(|a, b| b.gap_max_ms.total_cmp(&a.gap_max_ms).then(a.flow.cmp(&b.flow)));
    flows
}

/// Returns the gap percentiles. `flows` must be sorted by longest gap, descending.
fn gaps(flows: &[DrillFlow]) -> Gaps {
    let at = |percent: usize| {
        // The percentile is the smallest gap that `percent` percent of the flows do not exceed.
        let longer = flows.len() * (100 - percent) / 100;
        flows.get(longer).map_or(0.0, |flow| flow.gap_max_ms)
    };
    Gaps { p50: at(50), p99: at(99), max: at(100) }
}

fn traffic(
    promise: &Promise,
    before: &ProbeReport,
    after: &ProbeReport,
    flows: &[DrillFlow],
) -> Vec<DrillCheck> {
    if flows.is_empty() {
        return vec![check("probe", false, "at least one probe flow", "no flows")];
    }
    let sum = |of: fn(&DrillFlow) -> u64| flows.iter().map(of).sum::<u64>();
    let (resets, corrupted, lost) = (sum(|it| it.resets), sum(|it| it.corrupted_bytes), sum(|it| it.lost));
    let gap = flows.first().map_or(0.0, |flow| flow.gap_max_ms);
    let limit = promise.gap_ms_max;
    let denied = after.denied_seen.saturating_sub(before.denied_seen);
    let mut checks = vec![
        check("connections", resets == 0, "none broken", format!("{resets} broken")),
        check("bytes", corrupted == 0, "0 corrupted bytes", counted(corrupted, "corrupted byte")),
        check(GAPS, gap <= limit as f64, format!("at most {limit} ms"), format!("{gap:.0} ms")),
    ];
    if promise.lossless {
        checks.push(check("datagrams", lost == 0, "none lost", format!("{lost} lost")));
    }
    if after.denied_sent > 0 {
        let found = format!("{} reaching the server", counted(denied, "denied attempt"));
        checks.push(check("denied traffic", denied == 0, "0 denied attempts reaching the server", found));
    }
    checks
}

/// Converts the nodes' events to timeline steps, with times relative to `began_unix_ms`.
pub(crate) fn steps(events: &[EventShow], began_unix_ms: u64, hurts: &[String]) -> Vec<DrillStep> {
    let (mut detected, mut decided) = (false, false);
    let mut what = |event: &EventShow| match (&event.kind, &*event.what) {
        (EventKind::Node, "down")
            if !detected && event.peer.as_ref().is_some_and(|peer| hurts.contains(peer)) =>
        {
            detected = true;
            "detect"
        }
        (EventKind::Group, "taken") if !decided => {
            decided = true;
            "decide"
        }
        _ => "note",
    };
    let is_news = |event: &&EventShow| event.kind != EventKind::Drill;
    let step = |event: &EventShow| DrillStep {
        at_ms: event.at_unix_ms as i64 - began_unix_ms as i64,
        what: what(event).to_owned(),
        node: Some(event.node.clone()),
        text: match event.cause_text() {
            Some(cause) => format!("{} ({cause})", event.text),
            None => event.text.clone(),
        },
    };
    events.iter().filter(is_news).map(step).collect()
}

/// Returns the timeline step at which the flow with the longest gap resumed. `began_ms` is the time of the
/// first fault on the probe's clock. Returns `None` if that gap is at most three probe intervals long, or
/// ended before the first fault.
pub(crate) fn first_packet(probe: &ProbeReport, began_ms: u64) -> Option<DrillStep> {
    let flow = probe.flows.iter().max_by(|a, b| a.gap_max_ms.total_cmp(&b.gap_max_ms))?;
    let is_gap = flow.gap_max_ms > 3.0 * probe.every_ms && flow.gap_max_end_ms > began_ms;
    is_gap.then(|| DrillStep {
        at_ms: flow.gap_max_end_ms as i64 - began_ms as i64,
        what: "first_packet".to_owned(),
        node: None,
        text: format!(
            "packets are passing again on all test connections; the longest gap was {:.0} ms",
            flow.gap_max_ms
        ),
    })
}

/// Truncates the report's flow list to `FLOWS_MAX` entries.
pub(crate) fn bound(report: &mut DrillReport) {
    report.flows.truncate(FLOWS_MAX);
}

#[cfg(test)]
mod tests {
    use super::super::scene::tests::cluster;
    use super::*;

    const PROMISE: Promise =
        Promise { holder: AddressHolder::Changes, gap_ms_max: 500, lossless: false, ages: false };

    fn probe(gap_max_ms: f64, resets: u64, denied_seen: u64) -> ProbeReport {
        let flow = ProbeFlow { flow: "tcp a > b".into(), gap_max_ms, resets, ..ProbeFlow::default() };
        ProbeReport { flows: vec![flow], denied_sent: 10, denied_seen, ..ProbeReport::default() }
    }

    fn taken(node: &str) -> EventShow {
        EventShow {
            node: node.into(),
            kind: EventKind::Group,
            what: "taken".into(),
            took_ms: Some(120),
            ..EventShow::default()
        }
    }

    fn good() -> Measured {
        Measured {
            before: cluster(),
            after: cluster(),
            events: vec![taken("b")],
            whole_ms: Some(900),
            same_sessions: Some(Ok(true)),
            probe: Some((probe(9_000.0, 3, 0), Ok(probe(210.0, 3, 0)))),
            ..Measured::default()
        }
    }

    fn judged(promise: &Promise, it: &Measured) -> DrillReport {
        let mut report = DrillReport { hurts: vec!["a".into()], ..DrillReport::default() };
        judge(&mut report, promise, it);
        report
    }

    #[test]
    fn each_promise_that_is_broken_fails_the_drill() {
        // Each case violates one expectation, and exactly the corresponding check must fail.
        let report = judged(&PROMISE, &good());
        assert_eq!(report.verdict, DrillVerdict::Passed, "{}", report.summary);
        assert_eq!(report.gaps_ms, Some(Gaps { p50: 210.0, p99: 210.0, max: 210.0 }));
        type Breaks = fn(&mut Measured);
        let breaks: [(&str, Breaks); 13] = [
            ("steps", |it| it.failed_steps.push("no answer".into())),
            ("cluster whole", |it| it.whole_ms = Some(10_001)),
            ("cluster whole", |it| it.whole_ms = None),
            ("policy", |it| it.applied = Some((5, "cc".into()))),
            ("policy", |it| it.after.members[1].status.policy_sha256 = Some("cc".into())),
            ("virtual addresses", |it| it.events.clear()),
            ("virtual addresses", |it| it.after.members[0].holds.clear()),
            ("session tables", |it| it.after.members[0].table_full = 1),
            ("sessions", |it| {
                it.sessions.lost = vec![tidegate_api::LostSessions { cause: UNKNOWN.into(), sessions: 1 }]
            }),
            ("copies of sessions", |it| it.same_sessions = Some(Ok(false))),
            ("connections", |it| it.probe.as_mut().unwrap().1 = Ok(probe(0.0, 4, 0))),
            ("gaps", |it| it.probe.as_mut().unwrap().1 = Ok(probe(501.0, 3, 0))),
            ("denied traffic", |it| it.probe.as_mut().unwrap().1 = Ok(probe(0.0, 3, 1))),
        ];
        for (name, breaks) in breaks {
            let mut it = good();
            breaks(&mut it);
            let report = judged(&PROMISE, &it);
            let failed: Vec<&str> = report
                .checks
                .iter()
                .filter(|it| it.verdict == DrillVerdict::Failed)
                .map(|it| &*it.name)
                .collect();
            assert_eq!((report.verdict, failed), (DrillVerdict::Failed, vec![name]));
        }
        let stays = Promise { holder: AddressHolder::Stays, ..PROMISE };
        assert_eq!(judged(&stays, &good()).verdict, DrillVerdict::Failed);
        let ages = Promise { ages: true, ..PROMISE };
        assert_eq!(judged(&ages, &good()).verdict, DrillVerdict::Failed);
    }

    #[test]
    fn failed_step_is_reported_on_one_line() {
        let refusal: &str = "b is not ready\n  help: set\n    allow = []";
        let report = judged(&PROMISE, &Measured { failed_steps: vec![refusal.into()], ..good() });
        assert_eq!(report.checks[0].name, "steps");
        assert_eq!(
            report.summary,
            "drill steps: expected no errors, found an error: b is not ready; help: set allow = []"
        );
    }

    #[test]
    fn a_slow_machine_excuses_what_is_late_and_nothing_else() {
        let mut it = Measured { late_ms: 400, ..good() };
        it.probe.as_mut().unwrap().1 = Ok(probe(1_700.0, 3, 0));
        assert_eq!(judged(&PROMISE, &it).verdict, DrillVerdict::Inconclusive);
        it.probe.as_mut().unwrap().1 = Ok(probe(1_701.0, 3, 0));
        assert_eq!(judged(&PROMISE, &it).verdict, DrillVerdict::Failed);
        it.probe.as_mut().unwrap().1 = Ok(probe(5_000.0, 4, 0));
        assert_eq!(judged(&PROMISE, &it).verdict, DrillVerdict::Failed);
    }

    #[test]
    fn sessions_that_ended_for_a_reason_are_not_missed() {
        let ids = |all: &[&str]| all.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
        let ends = BTreeMap::from([("2".to_owned(), "closed".to_owned())]);
        let found = compare(&ids(&["1", "2", "3"]), &ids(&["1", "9"]).into_iter().collect(), &ends);
        let lost = |cause: &str| tidegate_api::LostSessions { cause: cause.to_owned(), sessions: 1 };
        assert_eq!(found, DrillSessions { before: 3, kept: 1, lost: vec![lost("closed"), lost(UNKNOWN)] });
    }

    #[test]
    fn the_first_packet_comes_at_the_end_of_the_longest_gap() {
        let flow =
            |gap_max_ms, gap_max_end_ms| ProbeFlow { gap_max_ms, gap_max_end_ms, ..ProbeFlow::default() };
        let flows = vec![flow(300.0, 5_400), flow(420.0, 5_500)];
        let probe = ProbeReport { every_ms: 20.0, flows, ..ProbeReport::default() };
        assert_eq!(first_packet(&probe, 5_000).unwrap().at_ms, 500);
        let quiet = ProbeReport { flows: vec![flow(45.0, 5_400)], ..probe };
        assert_eq!(first_packet(&quiet, 5_000), None);
    }

    #[test]
    fn the_timeline_names_who_noticed_and_who_took_over_first() {
        let down =
            EventShow { kind: EventKind::Node, what: "down".into(), peer: Some("a".into()), ..taken("b") };
        let events = [
            EventShow { at_unix_ms: 1_100, ..down.clone() },
            EventShow { at_unix_ms: 1_130, ..taken("b") },
            EventShow { at_unix_ms: 1_140, ..down },
            EventShow { kind: EventKind::Drill, ..taken("a") },
        ];
        let steps = steps(&events, 1_000, &["a".to_owned()]);
        let seen: Vec<(i64, &str)> = steps.iter().map(|step| (step.at_ms, &*step.what)).collect();
        assert_eq!(seen, [(100, "detect"), (130, "decide"), (140, "note")]);
    }
}
