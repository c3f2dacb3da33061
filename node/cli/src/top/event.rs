//! Formats session and cluster events as lines for `top`.

use super::super::output::duration;
use super::super::session::end;
use tidegate_api::{EventKind, EventShow, FlowRecord, WatchLine, cause_text};

/// An entry in the list of recent events.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TopEvent {
    /// RFC 3339 timestamp in UTC.
    pub(super) time: String,
    pub(super) text: String,
    /// True for a session event, false for a cluster event.
    pub(super) is_of_session: bool,
}

impl TopEvent {
    /// Converts a session creation or deletion into an event. Returns `None` for any other line of the
    /// session watch stream.
    pub(super) fn of_session(line: &WatchLine) -> Option<TopEvent> {
        let (flow, what) = match line {
            WatchLine::Created(flow) => (flow, format!("created, policy {}", flow.policy)),
            WatchLine::Ended(flow) => (flow, ended(flow)),
            _ => return None,
        };
        let (source, destination) =
            (end(&flow.source, flow.source_port), end(&flow.destination, flow.destination_port));
        let text = format!("{}: {} {source} -> {destination} {what}", flow.node, flow.protocol);
        Some(TopEvent { time: flow.time.clone(), text, is_of_session: true })
    }

    /// Converts a cluster event, with the same wording as `tidegate events`.
    pub(super) fn of_cluster(event: &EventShow) -> TopEvent {
        let EventShow { time, node, kind, what, text, cause, .. } = event;
        // Only a role change has a machine-readable cause. Other causes are free text.
        let is_role_change = *kind == EventKind::Group && matches!(what.as_str(), "taken" | "let_go");
        let cause = cause.as_deref().map(|cause| if is_role_change { cause_text(cause) } else { cause });
        let cause = cause.map_or(String::new(), |cause| format!(": {cause}"));
        TopEvent { time: time.clone(), text: format!("{node}: {text}{cause}"), is_of_session: false }
    }

    /// Returns the time in the form `12-18 15:54:35`. Parts that the timestamp does not contain are left
    /// empty.
    pub(super) fn when(&self) -> String {
        let part = |range| self.time.get(range).unwrap_or_default();
        format!("{} {}", part(5..10), part(11..19))
    }
}

fn ended(flow: &FlowRecord) -> String {
    let reason = flow.reason.as_deref().unwrap_or("ended");
    let bytes = super::super::output::bytes(flow.bytes.saturating_add(flow.reply_bytes));
    format!("{reason} after {}, {bytes}", duration(Some(flow.duration_s.unwrap_or_default())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failover_cause_is_described() {
        let event = EventShow {
            node: "fw-2".to_owned(),
            kind: EventKind::Group,
            what: "taken".to_owned(),
            text: "group 1 moved".to_owned(),
            cause: Some("drained".to_owned()),
            ..EventShow::default()
        };
        assert_eq!(TopEvent::of_cluster(&event).text, "fw-2: group 1 moved: drained or stopped");
    }
}
