//! Summarises recent flow events in a few lines, however many flows there are.

use super::flow::{FlowState, FlowStats};
use super::stats::ProbeStats;
use std::time::Duration;
use tidegate_api::value_text::format_duration_ms;

/// The flow states at the last poll, used to detect changes.
#[derive(Debug, Default)]
pub struct FlowWatcher {
    last_poll_at: Duration,
    flows_at_last_poll: Vec<FlowSnapshot>,
}

#[derive(Clone, Copy, Debug)]
struct FlowSnapshot {
    state: FlowState,
    resets: u64,
    corrupted_bytes: u64,
}

/// The flows affected by one kind of event.
#[derive(Default)]
struct AffectedFlows<'a> {
    flow_count: usize,
    first_flow: Option<&'a FlowStats>,
    /// The shortest and longest gap between replies among these flows.
    reply_gap_range: Option<(Duration, Duration)>,
}

impl<'a> AffectedFlows<'a> {
    fn add(&mut self, flow: &'a FlowStats) {
        self.flow_count += 1;
        self.first_flow.get_or_insert(flow);
    }

    fn add_with_reply_gap(&mut self, flow: &'a FlowStats, gap: Duration) {
        self.add(flow);
        let (shortest, longest) = self.reply_gap_range.get_or_insert((gap, gap));
        (*shortest, *longest) = (gap.min(*shortest), gap.max(*longest));
    }

    /// Returns the first flow's name and the number of others.
    fn describe_flows(&self) -> String {
        let name = self.first_flow.map_or("", FlowStats::name);
        match self.flow_count.saturating_sub(1) {
            0 => name.to_owned(),
            others => format!("{name} and {others} more"),
        }
    }

    /// Formats a line by calling `line` with the first flow, or returns `None` if no flow is affected.
    fn format_with_first_flow(&self, line: impl FnOnce(&'a FlowStats) -> String) -> Option<String> {
        self.first_flow.map(line)
    }
}

impl FlowWatcher {
    /// Returns one line for each kind of event since the last call.
    pub(crate) fn poll_events(&mut self, stats: &ProbeStats, now: Duration) -> Vec<String> {
        let last_poll_at = std::mem::replace(&mut self.last_poll_at, now);
        let [mut silent, mut broken, mut recovered, mut corrupted] =
            [(); 4].map(|()| AffectedFlows::default());
        for (index, flow) in stats.flows().iter().enumerate() {
            let current = FlowSnapshot {
                state: flow.state(now),
                resets: flow.reset_count(),
                corrupted_bytes: flow.corrupted_bytes(),
            };
            let initial = FlowSnapshot { state: FlowState::Running, resets: 0, corrupted_bytes: 0 };
            let before = self.flows_at_last_poll.get(index).copied().unwrap_or(initial);
            if let Some(gap) = flow.last_silence_duration_since(last_poll_at) {
                recovered.add_with_reply_gap(flow, gap);
            }
            let newly_broken = current.state == FlowState::Broken && before.state != FlowState::Broken;
            if current.resets > before.resets || newly_broken {
                broken.add(flow);
            } else if current.state == FlowState::Silent && before.state != FlowState::Silent {
                silent.add_with_reply_gap(flow, flow.time_since_last_reply(now));
            }
            if current.corrupted_bytes > before.corrupted_bytes {
                corrupted.add(flow);
            }
            match self.flows_at_last_poll.get_mut(index) {
                Some(previous) => *previous = current,
                None => self.flows_at_last_poll.push(current),
            }
        }
        let lines = [
            recovered.format_with_first_flow(|_| {
                format!(
                    "recovered after {}: {}{}",
                    format_gap_range(&recovered),
                    recovered.describe_flows(),
                    local_stall_remark(stats, &recovered, now)
                )
            }),
            broken.format_with_first_flow(|first| {
                format!(
                    "connection failed: {}: {}",
                    broken.describe_flows(),
                    first.last_error().unwrap_or("unknown")
                )
            }),
            corrupted.format_with_first_flow(|_| format!("corrupted data: {}", corrupted.describe_flows())),
            silent.format_with_first_flow(|_| {
                format!("no replies: {}{}", silent.describe_flows(), local_stall_remark(stats, &silent, now))
            }),
        ];
        lines.into_iter().flatten().collect()
    }
}

/// Formats the range of the flows' gaps between replies.
fn format_gap_range(group: &AffectedFlows<'_>) -> String {
    let (shortest, longest) = group.reply_gap_range.unwrap_or_default();
    match (format_duration(shortest), format_duration(longest)) {
        (shortest, longest) if shortest == longest => longest,
        (shortest, longest) => format!("{shortest} to {longest}"),
    }
}

fn format_duration(duration: Duration) -> String {
    format_duration_ms(duration.as_millis() as f64)
}

/// Returns a remark if this process stalled for at least half of the flows' longest gap between replies,
/// which then says nothing about the network. Otherwise returns an empty string.
fn local_stall_remark(stats: &ProbeStats, group: &AffectedFlows<'_>, now: Duration) -> String {
    let (_, longest) = group.reply_gap_range.unwrap_or_default();
    let stalled = stats.longest_stall(now.saturating_sub(longest));
    match stalled * 2 >= longest {
        true => format!(" (this host itself stalled for {})", format_duration(stalled)),
        false => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flow::Protocol;
    use super::*;

    fn at_ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Fails if a gap, failure or recovery is not reported, is reported twice, or is reported once per flow.
    #[test]
    fn each_event_reported_once_for_all_flows() {
        let mut stats = ProbeStats::new("fw:7600".to_owned(), at_ms(20), &[]);
        for name in ["a", "b", "c"] {
            let index = stats.add_flow(FlowStats::new(name.to_owned(), Protocol::Tcp, at_ms(250), at_ms(0)));
            stats.flow_mut(index).record_connected();
        }
        let mut watcher = FlowWatcher::default();
        assert_eq!(watcher.poll_events(&stats, at_ms(100)), [""; 0]);
        assert_eq!(watcher.poll_events(&stats, at_ms(300)), ["no replies: a and 2 more"]);
        assert_eq!(watcher.poll_events(&stats, at_ms(400)), [""; 0]);
        stats.flow_mut(0).record_data_arrival(at_ms(450));
        stats.flow_mut(1).record_data_arrival(at_ms(480));
        stats.flow_mut(2).record_reset("reset by peer".to_owned());
        assert_eq!(
            watcher.poll_events(&stats, at_ms(500)),
            ["recovered after 450 ms to 480 ms: a and 1 more", "connection failed: c: reset by peer"]
        );
        stats.flow_mut(0).record_data_arrival(at_ms(600));
        stats.flow_mut(0).record_tcp_reply(2);
        assert_eq!(watcher.poll_events(&stats, at_ms(600)), ["corrupted data: a"]);
        // One flow stays broken and is not reported again. A new flow never connects.
        stats.flow_mut(2).record_connect_failure("refused".to_owned());
        let index = stats.add_flow(FlowStats::new("d".to_owned(), Protocol::Tcp, at_ms(250), at_ms(600)));
        stats.flow_mut(index).record_connect_failure("refused".to_owned());
        assert_eq!(watcher.poll_events(&stats, at_ms(601)), ["connection failed: d: refused"]);
        // A gap above the silence threshold that starts and ends between two polls.
        stats.flow_mut(0).record_data_arrival(at_ms(860));
        stats.flow_mut(1).record_data_arrival(at_ms(860));
        assert_eq!(
            watcher.poll_events(&stats, at_ms(870)),
            ["recovered after 260 ms to 380 ms: a and 1 more"]
        );
        stats.record_stall(at_ms(2_000), at_ms(1_100));
        stats.flow_mut(0).record_data_arrival(at_ms(2_060));
        let lines = watcher.poll_events(&stats, at_ms(2_060));
        assert_eq!(lines[0], "recovered after 1.20 s: a (this host itself stalled for 1.10 s)");
    }
}
