//! The `drops` command: prints the drop counters or, with `--follow`, dropped flows until Ctrl-C.

use super::follow::{follow, found, lost, note_silent};
use super::session::{end, note_host_bits};
use super::{DropsArgs, OutputFormat, status};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{VerbFailure, VerbResult};
use tidegate_api::{DropLine, DroppedFlow, SessionQuery, question};

pub(super) async fn drops(client: &ControlClient, output: OutputFormat, args: DropsArgs) -> VerbResult {
    match args {
        DropsArgs { follow: true, local, filter, .. } => {
            follow_drops(client, output, SessionQuery { local, ..filter }).await
        }
        DropsArgs { nonzero, filter, .. } if filter.is_unfiltered() => {
            status::drops(client, output, nonzero).await
        }
        _ => Err(VerbFailure::usage(
            "a filter requires `--follow`; without it, this command shows only the total drop counters\n  \
             help: add `--follow` to watch the drops that match the filter, or remove the filter",
        )),
    }
}

async fn follow_drops(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> VerbResult {
    note_host_bits(&query);
    let silent = |line: &DropLine| match line {
        DropLine::Watching(it) => Some(note_silent(&it.unanswered_workers, &it.unanswered_nodes)),
        _ => None,
    };
    follow(client, output, (question::WatchDrops, &query), "drops are no longer being reported", text, silent)
        .await
}

/// Formats one line of the stream as text.
fn text(line: &DropLine) -> String {
    match line {
        DropLine::Watching(it) => format!("watching drops on {}; press Ctrl-C to stop", it.nodes.join(", ")),
        DropLine::Lost(node) => lost(node),
        DropLine::Found { node } => found(node),
        DropLine::LeftOut { count } => {
            format!("... {count} more drops omitted; use a filter to narrow the output")
        }
        DropLine::Dropped(flow) => row(flow),
        DropLine::Counted { time, node, reason, packets } => {
            format!("{time}  {node}  {reason}  {packets} packets (flow details not available)")
        }
    }
}

fn row(it: &DroppedFlow) -> String {
    let (source, destination) = (end(&it.source, it.source_port), end(&it.destination, it.destination_port));
    let flow = format!("{} {source} -> {destination}", it.protocol);
    let zones = it.from_zone.as_ref().zip(it.to_zone.as_ref());
    let about = match (&it.rule, zones) {
        (Some(rule), _) => Some(format!("rule {rule}")),
        (None, Some((from, to))) => Some(format!("{from} -> {to}")),
        (None, None) => None,
    };
    let cells =
        [&it.time, &it.node, &it.reason, &flow, &format!("port {}", it.ingress_port)].map(String::clone);
    let session = it.session.as_ref().map(|id| format!("session {id}"));
    let packets = (it.packets > 1).then(|| format!("{} packets", it.packets));
    cells.into_iter().chain(about).chain(session).chain(packets).collect::<Vec<_>>().join("  ")
}
