//! Prints a streamed API response line by line.

use super::OutputFormat;
use super::output::{note_unanswered, print};
use serde::de::DeserializeOwned;
use tidegate_api::UnansweredNode;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question::{Lines, Question};

/// Prints the stream until Ctrl-C, or fails if the daemon stops; `ended` describes the consequence in that
/// error message. `text` formats each line unless the output is JSON. `exit` is called for each line: the
/// last code that it returned is the exit code after Ctrl-C, which is otherwise 0.
pub(super) async fn follow<Q: Question<Answer = Lines<T>>, T: DeserializeOwned>(
    client: &ControlClient,
    output: OutputFormat,
    (question, request): (Q, &Q::Request),
    ended: &str,
    text: impl Fn(&T) -> String,
    exit: impl Fn(&T) -> Option<Exit>,
) -> VerbResult {
    let mut ends_as = Exit::Ok;
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    let mut lines = tokio::select! {
        lines = client.follow(question, request) => lines?,
        _ = &mut interrupted => return Ok(ends_as),
    };
    loop {
        let line = tokio::select! {
            line = lines.next() => line?,
            _ = &mut interrupted => return Ok(ends_as),
        };
        let Some(line) = line else {
            return Err(VerbFailure::new(Exit::Unreachable, format!("the daemon stopped; {ended}")));
        };
        let read: T = serde_json::from_slice(&line).map_err(|e| {
            VerbFailure::error(format!(
                "cannot parse the daemon's response: {e}; the daemon may be running a different version"
            ))
        })?;
        ends_as = exit(&read).unwrap_or(ends_as);
        let text = match output {
            OutputFormat::Json => String::from_utf8_lossy(&line).into_owned(),
            _ => text(&read),
        };
        print(&(text + "\n"))?;
    }
}

/// Reports on stderr the workers and nodes that did not respond at the start of a cluster-wide stream.
/// Returns `Exit::Degraded` if there are any.
pub(super) fn note_silent(workers: &[u16], nodes: &[UnansweredNode]) -> Exit {
    let mut exit = note_unanswered(workers);
    for node in nodes {
        eprintln!("tidegate: cannot query node {} ({}); retrying", node.node, node.why);
        exit = Exit::Degraded;
    }
    exit
}

/// Formats the notice that a node is unreachable.
pub(super) fn lost(node: &UnansweredNode) -> String {
    format!("... {} is unreachable: {}", node.node, node.why)
}

/// Formats the notice that a node is reachable again.
pub(super) fn found(node: &str) -> String {
    format!("... {node} is reachable again")
}
