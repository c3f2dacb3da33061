//! Prints a streamed API response line by line.

use super::OutputFormat;
use super::output::{print, print_verbatim, warn_unanswered_workers};
use serde::de::DeserializeOwned;
use tidegate_api::UnansweredNode;
use tidegate_api::client::{ControlClient, failure_from_json_error};
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::request::{ApiRequest, JsonLines};

/// Prints the stream until Ctrl-C, or fails if the daemon stops; `disconnect_message` describes the consequence in that
/// error message. `format_line` formats each line unless the output is JSON. `exit_for_line` is called for each line: the
/// last code that it returned is the exit code after Ctrl-C, which is otherwise 0.
pub(super) async fn print_stream<Q: ApiRequest<Response = JsonLines<T>>, T: DeserializeOwned>(
    client: &ControlClient,
    output: OutputFormat,
    endpoint: Q,
    request: &Q::Request,
    disconnect_message: &str,
    format_line: impl Fn(&T) -> String,
    exit_for_line: impl Fn(&T) -> Option<Exit>,
) -> CommandResult {
    let mut exit = Exit::Ok;
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    let mut lines = tokio::select! {
        lines = client.open_stream(endpoint, request) => lines?,
        _ = &mut interrupted => return Ok(exit),
    };
    loop {
        let line = tokio::select! {
            line = lines.next_line() => line?,
            _ = &mut interrupted => return Ok(exit),
        };
        let Some(line) = line else {
            return Err(CommandFailure::new(
                Exit::Unreachable,
                format!("the daemon stopped; {disconnect_message}"),
            ));
        };
        let parsed: T = serde_json::from_slice(&line).map_err(failure_from_json_error)?;
        exit = exit_for_line(&parsed).unwrap_or(exit);
        match output {
            OutputFormat::Json => print_verbatim(&format!("{}\n", String::from_utf8_lossy(&line)))?,
            _ => print(&(format_line(&parsed) + "\n"))?,
        }
    }
}

/// Reports on stderr the workers and nodes that did not respond at the start of a cluster-wide stream.
/// Returns `Exit::Degraded` if there are any.
pub(super) fn warn_unanswered_at_stream_start(workers: &[u16], nodes: &[UnansweredNode]) -> Exit {
    let mut exit = warn_unanswered_workers(workers);
    for node in nodes {
        eprintln!("tidegate: cannot query node {} ({}); retrying", node.node, node.reason);
        exit = Exit::Degraded;
    }
    exit
}

pub(super) fn format_node_lost(node: &UnansweredNode) -> String {
    format!("... {} is unreachable: {}", node.node, node.reason)
}

pub(super) fn format_node_reconnected(node: &str) -> String {
    format!("... {node} is reachable again")
}
