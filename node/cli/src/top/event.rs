//! Formats session and cluster events as lines for `top`.

use crate::output::{format_bytes, format_duration, format_endpoint};
use tidegate_api::{EventInfo, FlowRecord, WatchLine};

/// An entry in the list of recent events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TopEvent {
    /// RFC 3339 timestamp in UTC.
    pub(super) timestamp_rfc3339: String,
    pub(super) text: String,
    /// True for a session event, false for a cluster event.
    pub(super) is_session_event: bool,
}

impl TopEvent {
    /// Converts a session creation or deletion into an event. Returns `None` for any other line of the
    /// session watch stream.
    pub(super) fn from_session_line(line: &WatchLine) -> Option<TopEvent> {
        let (flow, description) = match line {
            WatchLine::Created(flow) => (flow, format!("created, policy {}", flow.policy_rule)),
            WatchLine::Ended(flow) => (flow, describe_session_end(flow)),
            _ => return None,
        };
        let (source, destination) = (
            format_endpoint(&flow.source, flow.source_port),
            format_endpoint(&flow.destination, flow.destination_port),
        );
        let text = format!("{}: {} {source} -> {destination} {description}", flow.node, flow.protocol);
        Some(TopEvent { timestamp_rfc3339: flow.time.clone(), text, is_session_event: true })
    }

    /// Converts a cluster event, with the same wording as `tidegate events`.
    pub(super) fn from_cluster_event(event: &EventInfo) -> TopEvent {
        let EventInfo { time, node, text, .. } = event;
        let cause: String = event.cause_text().map_or(String::new(), |cause| format!(": {cause}"));
        TopEvent {
            timestamp_rfc3339: time.clone(),
            text: format!("{node}: {text}{cause}"),
            is_session_event: false,
        }
    }

    /// Returns the time in the form `12-18 15:54:35`. Parts that the timestamp does not contain are left
    /// empty.
    pub(super) fn short_time(&self) -> String {
        let part = |range| self.timestamp_rfc3339.get(range).unwrap_or_default();
        format!("{} {}", part(5..10), part(11..19))
    }
}

fn describe_session_end(flow: &FlowRecord) -> String {
    let reason = flow.end_reason.as_deref().unwrap_or("ended");
    let bytes = format_bytes(flow.bytes.saturating_add(flow.reply_bytes));
    format!("{reason} after {}, {bytes}", format_duration(Some(flow.duration_s.unwrap_or_default())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::EventKind;

    #[test]
    fn failover_cause_is_described() {
        let event = EventInfo {
            node: "fw-2".to_owned(),
            kind: EventKind::Group,
            event_type: "taken".to_owned(),
            text: "group 1 moved".to_owned(),
            cause: Some("drained".to_owned()),
            ..EventInfo::default()
        };
        assert_eq!(TopEvent::from_cluster_event(&event).text, "fw-2: group 1 moved: drained or stopped");
    }
}
