//! The `events` command: prints the event log of all nodes.

use super::OutputFormat;
use super::output::{duration, layout, or_dash, print, print_json, print_table};
use super::session::note_nodes;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{EventLine, EventList, EventQuery, EventShow};

/// Durations below this number of milliseconds are shown in milliseconds, and others in larger units.
const SECONDS_FROM_MS: u64 = 10_000;
/// On a narrower terminal, events are printed as sentences, as with `--follow`.
const TABLE_MIN_WIDTH: usize = 110;

pub(super) async fn list(client: &ControlClient, output: OutputFormat, query: &EventQuery) -> VerbResult {
    let list: EventList = client.ask(question::Events, query).await?;
    let wide = output == OutputFormat::Wide;
    let mut header = vec!["TIME", "NODE", "EVENT", "TOOK", "SESSIONS", "CAUSE"];
    if wide {
        header.extend(["KIND", "LOGGED BY"]);
    }
    match output {
        OutputFormat::Json => print_json(&list)?,
        OutputFormat::Table if layout::terminal_width().is_some_and(|width| width < TABLE_MIN_WIDTH) => {
            print(&list.events.iter().map(|event| row(event) + "\n").collect::<String>())?;
        }
        _ => print_table(
            &header,
            list.events.iter().map(|event| {
                let mut row = vec![
                    event.time.clone(),
                    event.node.clone(),
                    event.text.clone(),
                    or_dash(event.took_ms.map(took)),
                    or_dash(event.sessions),
                    or_dash(event.cause_text()),
                ];
                if wide {
                    row.extend([event.kind.to_string(), event.noted_by.join(" ")]);
                }
                row
            }),
        )?,
    }
    Ok(note_nodes(&list.unanswered_nodes, "the list may be missing events from that node"))
}

/// Prints each event as it arrives.
pub(super) async fn follow(client: &ControlClient, output: OutputFormat, query: &EventQuery) -> VerbResult {
    let exit = |line: &EventLine| matches!(line, EventLine::Lost(_)).then_some(Exit::Degraded);
    super::follow::follow(
        client,
        output,
        (question::WatchEvents, query),
        "events are no longer being reported",
        text,
        exit,
    )
    .await
}

/// Formats one line of the stream as text.
fn text(line: &EventLine) -> String {
    match line {
        EventLine::Event(event) => row(event),
        EventLine::Lost(node) => {
            format!("... {} is not answering: {}; retrying", node.node, node.why)
        }
        EventLine::Found { node } => format!("... {node} is reachable again"),
    }
}

fn row(event: &EventShow) -> String {
    let mut text = format!("{}  {}  {}", event.time, event.node, event.text);
    let figures =
        [event.took_ms.map(took), event.sessions.map(|count| tidegate_api::counted(count, "session"))];
    let figures: Vec<String> = figures.into_iter().flatten().collect();
    if !figures.is_empty() {
        text.push_str(&format!(" ({})", figures.join(", ")));
    }
    if let Some(cause) = event.cause_text() {
        text.push_str(&format!(": {cause}"));
    }
    text
}

fn took(ms: u64) -> String {
    if ms < SECONDS_FROM_MS { format!("{ms} ms") } else { duration(Some(ms as f64 / 1e3)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_api::EventKind;

    #[test]
    fn only_role_change_causes_are_reworded() {
        let event = |kind: EventKind, what: &str| EventShow {
            kind,
            what: what.into(),
            cause: Some("drained".into()),
            ..EventShow::default()
        };
        assert_eq!(event(EventKind::Group, "taken").cause_text(), Some("drained or stopped"));
        assert_eq!(event(EventKind::Group, "let_go").cause_text(), Some("drained or stopped"));
        assert_eq!(event(EventKind::Block, "blocked").cause_text(), Some("drained"));
    }

    #[test]
    fn a_line_says_what_took_how_long_and_why() {
        // Fails if the line omits a unit, a figure or the cause.
        let event = EventShow {
            time: "2026-01-31T03:00:00.000Z".into(),
            node: "fw-2".into(),
            text: "took group 1 from fw-1".into(),
            took_ms: Some(142),
            sessions: Some(100),
            cause: Some("fw-1 is down".into()),
            ..EventShow::default()
        };
        assert_eq!(
            text(&EventLine::Event(Box::new(event.clone()))),
            "2026-01-31T03:00:00.000Z  fw-2  took group 1 from fw-1 (142 ms, 100 sessions): fw-1 is down"
        );
        let bare = EventShow { took_ms: None, sessions: None, cause: None, ..event };
        assert_eq!(row(&bare), "2026-01-31T03:00:00.000Z  fw-2  took group 1 from fw-1");
        assert_eq!((took(9_999).as_str(), took(75_000).as_str()), ("9999 ms", "1m15s"));
    }
}
