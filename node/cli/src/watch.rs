//! Implements `session watch`, which prints session events until Ctrl-C.

use super::OutputFormat;
use super::follow::{follow, found, lost, note_silent};
use super::output::duration;
use super::session::{end, note_host_bits};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{AgeingTurnShow, FlowRecord, SessionQuery, WatchLine};

/// Prints each event as it arrives.
pub(super) async fn watch(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> VerbResult {
    note_host_bits(&query);
    follow(
        client,
        output,
        (question::WatchSessions, &query),
        "sessions are no longer being watched",
        text,
        silent,
    )
    .await
}

/// On the `Watching` line, warns on stderr about workers and nodes that did not respond, and returns the exit
/// status. Returns `None` for other lines.
fn silent(line: &WatchLine) -> Option<Exit> {
    let WatchLine::Watching { unanswered_workers, unanswered_nodes, .. } = line else { return None };
    Some(note_silent(unanswered_workers, unanswered_nodes))
}

/// Formats an event as a human-readable line.
fn text(line: &WatchLine) -> String {
    match line {
        WatchLine::Watching { node, nodes, .. } => {
            let all = if nodes.is_empty() { node.clone() } else { nodes.join(", ") };
            format!("watching sessions on {all}; press Ctrl-C to stop")
        }
        WatchLine::Lost(node) => lost(node),
        WatchLine::Found { node } => found(node),
        WatchLine::Ageing(turn) => ageing(turn),
        WatchLine::LeftOut { count } => format!("... {count} events omitted"),
        WatchLine::Created(r) => row(r, "created", r.policy.clone()),
        WatchLine::Changed(r) => {
            let before = r.previous_state.as_deref().unwrap_or("?");
            row(r, "changed", format!("{before} -> {}", r.state.as_deref().unwrap_or("?")))
        }
        WatchLine::Ended(r) => {
            let reason = r.reason.as_deref().unwrap_or("?");
            let (packets, bytes) = (r.packets + r.reply_packets, r.bytes + r.reply_bytes);
            let after = duration(Some(r.duration_s.unwrap_or_default()));
            row(r, "ended", format!("{reason} after {after}, {packets} packets, {bytes} bytes"))
        }
    }
}

fn ageing(turn: &AgeingTurnShow) -> String {
    let (now, reaped) = (&turn.ageing, &turn.reaped);
    let cause = now.cause.as_deref().unwrap_or("?");
    let how = if now.aggressive { "aggressive" } else { "normal" };
    let mut text = format!(
        "{}  ageing   epoch {}: {} switched to {how} ageing: {cause}",
        turn.time, now.epoch, turn.node
    );
    if !now.aggressive {
        let ended = reaped.early_ageout + reaped.early + reaped.half_open;
        text.push_str(&format!("; {ended} sessions were aged out early"));
    }
    text
}

fn row(r: &FlowRecord, event: &str, detail: String) -> String {
    format!(
        "{}  {event:7}  {}  {}  {} -> {}  {detail}",
        r.time,
        r.id.as_deref().unwrap_or("-"),
        r.protocol,
        end(&r.source, r.source_port),
        end(&r.destination, r.destination_port),
    )
}
