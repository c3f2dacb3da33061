//! The `events` command: prints the event log of all nodes.

use super::OutputFormat;
use super::output::{layout, or_dash, print, print_json, print_table, warn_unanswered_nodes};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_api::markup::escape_line;
use tidegate_api::request;
use tidegate_api::value_text::format_duration_ms;
use tidegate_api::{EventInfo, EventLine, EventList, EventQuery};

/// On a narrower terminal, events are printed as sentences, as with `--follow`.
const TERMINAL_WIDTH_FOR_TABLE_MIN: usize = 110;

pub(super) async fn run_list(
    client: &ControlClient,
    output: OutputFormat,
    query: &EventQuery,
) -> CommandResult {
    let list: EventList = client.query(request::Events, query).await?;
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["TIME", "NODE", "EVENT", "TOOK", "SESSIONS", "CAUSE"];
    if wide {
        header.extend(["KIND", "LOGGED BY"]);
    }
    match output {
        OutputFormat::Json => print_json(&list)?,
        OutputFormat::Table
            if layout::terminal_width().is_some_and(|width| width < TERMINAL_WIDTH_FOR_TABLE_MIN) =>
        {
            print(&list.events.iter().map(|event| format_event(event) + "\n").collect::<String>())?;
        }
        _ => print_table(
            &header,
            list.events.iter().map(|event| {
                let mut row = vec![
                    event.time.clone(),
                    event.node.clone(),
                    event.text.clone(),
                    or_dash(event.took_ms.map(|ms| format_duration_ms(ms as f64))),
                    or_dash(event.moved_sessions),
                    or_dash(event.cause_text()),
                ];
                if wide {
                    row.extend([event.kind.to_string(), event.recorded_by.join(" ")]);
                }
                row
            }),
        )?,
    }
    Ok(warn_unanswered_nodes(&list.unanswered_nodes, "the list may be missing events from that node"))
}

/// Prints each event as it arrives.
pub(super) async fn run_follow(
    client: &ControlClient,
    output: OutputFormat,
    query: &EventQuery,
) -> CommandResult {
    let exit_for_line = |line: &EventLine| matches!(line, EventLine::NodeLost(_)).then_some(Exit::Degraded);
    super::stream::print_stream(
        client,
        output,
        request::WatchEvents,
        query,
        "events are no longer being reported",
        format_event_line,
        exit_for_line,
    )
    .await
}

fn format_event_line(line: &EventLine) -> String {
    match line {
        EventLine::Event(event) => format_event(event),
        EventLine::NodeLost(node) => {
            format!("... {} is not answering: {}; retrying", node.node, node.reason)
        }
        EventLine::NodeReconnected { node } => format!("... {node} is reachable again"),
    }
}

fn format_event(event: &EventInfo) -> String {
    let mut text = format!("{}  {}  {}", event.time, event.node, event.text);
    let details = [
        event.took_ms.map(|ms| format_duration_ms(ms as f64)),
        event.moved_sessions.map(|count| tidegate_api::format_count(count, "session")),
    ];
    let details: Vec<String> = details.into_iter().flatten().collect();
    if !details.is_empty() {
        text.push_str(&format!(" ({})", details.join(", ")));
    }
    if let Some(cause) = event.cause_text() {
        text.push_str(&format!(": {cause}"));
    }
    escape_line(&text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::EventKind;

    #[test]
    fn only_role_change_causes_are_reworded() {
        let event = |kind: EventKind, event_type: &str| EventInfo {
            kind,
            event_type: event_type.into(),
            cause: Some("drained".into()),
            ..EventInfo::default()
        };
        assert_eq!(event(EventKind::Group, "taken").cause_text(), Some("drained or stopped"));
        assert_eq!(event(EventKind::Group, "let_go").cause_text(), Some("drained or stopped"));
        assert_eq!(event(EventKind::Block, "blocked").cause_text(), Some("drained"));
    }

    #[test]
    fn event_line_includes_duration_and_cause() {
        // Fails if the line omits a unit, a figure or the cause.
        let event = EventInfo {
            time: "2026-01-31T03:00:00.000Z".into(),
            node: "fw-2".into(),
            text: "took group 1 from fw-1".into(),
            took_ms: Some(142),
            moved_sessions: Some(100),
            cause: Some("fw-1 is down".into()),
            ..EventInfo::default()
        };
        assert_eq!(
            format_event_line(&EventLine::Event(Box::new(event.clone()))),
            "2026-01-31T03:00:00.000Z  fw-2  took group 1 from fw-1 (142 ms, 100 sessions): fw-1 is down"
        );
        let bare = EventInfo { took_ms: None, moved_sessions: None, cause: None, ..event };
        assert_eq!(format_event(&bare), "2026-01-31T03:00:00.000Z  fw-2  took group 1 from fw-1");
        assert_eq!([9_990.0, 75_000.0].map(format_duration_ms), ["9.99 s", "1m15s"]);
    }
}
