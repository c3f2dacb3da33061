//! Converts the time axes of a decision to the schedules of its rules.

use super::super::draft::DraftTiming;
use super::super::schedules::{OpenTimes, ScheduleWriter, UNKNOWN_TIME_ZONE_REASON};
use super::decisions::{FlowDecision, Verdict, flows_selected_in_both};
use super::flows::{FlowSet, LOCAL_AXES, LimitExceeded, UTC_AXES, WorkBudget};
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use tidegate_rules::SCHEDULES_PER_RULE_MAX;

pub(super) struct TimingWriter<'z> {
    pub(super) local_zone: Option<&'z TimeZone>,
    /// The result of [`flows_cut_off`].
    pub(super) cut_off_flows: Vec<FlowSet>,
    pub(super) schedules: ScheduleWriter,
}

impl TimingWriter<'_> {
    /// Returns the timing of a decision's rules, or the reason why they cannot have it.
    pub(super) fn write(&mut self, decision: &FlowDecision) -> Result<DraftTiming, String> {
        let flows: &FlowSet = &decision.flows;
        let depends_on = |axes| flows.depends_on_time_axes(axes);
        let ([week_axis, date_axis], zone) = match (depends_on(UTC_AXES), depends_on(LOCAL_AXES)) {
            (false, false) => return Ok(DraftTiming::default()),
            (true, false) => (UTC_AXES, &TimeZone::UTC),
            (false, true) => (LOCAL_AXES, self.local_zone.ok_or(UNKNOWN_TIME_ZONE_REASON)?),
            (true, true) => return Err("it combines UTC and local time".to_owned()),
        };
        if flows[date_axis].range_count() > SCHEDULES_PER_RULE_MAX {
            return Err(format!("it has more than {SCHEDULES_PER_RULE_MAX} periods"));
        }
        let any_time: FlowSet = flows.at_any_time();
        let date = |s: u128| Some(Offset::UTC.to_datetime(Timestamp::from_second(s.try_into().ok()?).ok()?));
        let mut timing = DraftTiming::default();
        for (first_s, last_s) in flows[date_axis].iter() {
            let windows = flows[week_axis].iter().map(|(first, last)| first as u32..last as u32 + 1);
            let bound = |s: Option<u128>| s.map(|s| date(s).ok_or("a date is out of range")).transpose();
            let times = OpenTimes {
                weekly: (flows[week_axis] != any_time[week_axis]).then(|| windows.collect()),
                start: bound(Some(first_s).filter(|s| *s > 0))?,
                end: bound(last_s.checked_add(1))?,
            };
            timing.schedule.push(self.schedules.write("times", zone, &times)?);
        }
        let is_kept = || !self.cut_off_flows.iter().any(|cut_off| cut_off.overlaps(&any_time));
        timing.keep_sessions = (decision.verdict == Verdict::Accept && is_kept()).then_some("all");
        Ok(timing)
    }
}

/// Returns the flows that `decisions` permit at some time, and whose later packets or replies are dropped at some
/// time. Their sessions must not outlive a window. Returns nothing if no decision depends on the time.
pub(super) fn flows_cut_off(
    decisions: &[FlowDecision],
    later_packets_and_replies: &[Vec<FlowDecision>],
    budget: &WorkBudget,
) -> Result<Vec<FlowSet>, LimitExceeded> {
    if !decisions.iter().any(|decision| decision.flows.depends_on_time()) {
        return Ok(Vec::new());
    }
    let is_accept: fn(&FlowDecision) -> bool = |it| it.verdict == Verdict::Accept;
    let is_deny: fn(&FlowDecision) -> bool = |it| it.verdict != Verdict::Accept;
    let most_lenient: Vec<FlowDecision> = decisions
        .iter()
        .filter(|it| is_accept(it) || !it.flows.depends_on_time())
        .map(|it| it.with_flows(it.flows.at_any_time()))
        .collect();
    let mut cut_off: Vec<FlowSet> = Vec::new();
    for follow_up in later_packets_and_replies {
        cut_off.extend(flows_selected_in_both((follow_up, is_deny), (&most_lenient, is_accept), budget)?);
    }
    Ok(cut_off)
}
