//! The `drops` command: prints the drop counters or, with `--follow`, dropped flows until Ctrl-C.

use super::output::format_endpoint;
use super::session::warn_if_host_bits_set;
use super::stream::{
    format_node_lost, format_node_reconnected, print_stream, warn_unanswered_at_stream_start,
};
use super::{DropsArgs, OutputFormat, status};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult};
use tidegate_api::{DropLine, DroppedFlow, SessionQuery, request};

pub(super) async fn run(client: &ControlClient, output: OutputFormat, args: DropsArgs) -> CommandResult {
    match args {
        DropsArgs { follow: true, local, filter, .. } => {
            follow_drops(client, output, SessionQuery { local_table_only: local, ..filter }).await
        }
        DropsArgs { all, nonzero, filter, .. } if filter.is_unfiltered() => {
            let hides_zeros = if output == OutputFormat::Json { nonzero } else { !all };
            status::run_drop_counters(client, output, hides_zeros).await
        }
        _ => Err(CommandFailure::usage_error(
            "a filter requires `--follow`; without it, this command shows only the total drop counters\n  \
             help: add `--follow` to watch the drops that match the filter, or remove the filter",
        )),
    }
}

async fn follow_drops(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> CommandResult {
    warn_if_host_bits_set(&query);
    let check_participants = |line: &DropLine| match line {
        DropLine::Watching(it) => {
            Some(warn_unanswered_at_stream_start(&it.unanswered_workers, &it.unanswered_nodes))
        }
        _ => None,
    };
    print_stream(
        client,
        output,
        request::WatchDrops,
        &query,
        "drops are no longer being reported",
        format_drop_line,
        check_participants,
    )
    .await
}

fn format_drop_line(line: &DropLine) -> String {
    match line {
        DropLine::Watching(it) => {
            format!("watching drops on {}; press Ctrl-C to stop", it.watched_nodes.join(", "))
        }
        DropLine::NodeLost(node) => format_node_lost(node),
        DropLine::NodeReconnected { node } => format_node_reconnected(node),
        DropLine::Omitted { count } => {
            format!("... {count} more drops omitted; use a filter to narrow the output")
        }
        DropLine::Dropped(flow) => format_dropped_flow(flow),
        DropLine::DroppedBeforeWorker { time, node, reason, packets } => {
            format!("{time}  {node}  {reason}  {packets} packets (flow details not available)")
        }
    }
}

fn format_dropped_flow(dropped: &DroppedFlow) -> String {
    let (source, destination) = (
        format_endpoint(&dropped.source, dropped.source_port),
        format_endpoint(&dropped.destination, dropped.destination_port),
    );
    let flow = format!("{} {source} -> {destination}", dropped.protocol);
    let zones = dropped.from_zone.as_ref().zip(dropped.to_zone.as_ref());
    let rule_or_zones = match (&dropped.rule, zones) {
        (Some(rule), _) => Some(format!("rule {rule}")),
        (None, Some((from, to))) => Some(format!("{from} -> {to}")),
        (None, None) => None,
    };
    let cells = [
        &dropped.time,
        &dropped.node,
        &dropped.reason,
        &flow,
        &format!("port {}", dropped.ingress_interface),
    ]
    .map(String::clone);
    let session = dropped.session.as_ref().map(|id| format!("session {id}"));
    let packets = (dropped.packets > 1).then(|| format!("{} packets", dropped.packets));
    cells
        .into_iter()
        .chain(rule_or_zones)
        .chain(session)
        .chain(packets)
        .chain(dropped.source_route.clone())
        .collect::<Vec<_>>()
        .join("  ")
}
