//! The `explain` command for a single host address.

use super::explain::{dropped, no_answer, step};
use super::output::{duration, print_value};
use super::session::{end, note_nodes};
use super::{FlowEnd, OutputFormat};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{VerbFailure, VerbResult};
use tidegate_api::{HostAtNode, HostExplained, HostQuery, SessionShow, question};

/// Maximum number of recent drops, and of unanswered flows, shown per node. `-o json` lists them all.
const PAST_SHOWN: usize = 5;

pub(super) async fn explain(client: &ControlClient, output: OutputFormat, asked: &str) -> VerbResult {
    let Ok(FlowEnd { address, port: None }) = asked.parse() else {
        return Err(VerbFailure::usage(format!(
            "expected an IP address without a port, found {asked}\n  \
             help: use `tidegate explain 10.0.4.7` for a host, or `tidegate explain tcp 10.0.4.7 \
             192.0.2.10:443` for a flow"
        )));
    };
    let explained = client.ask(question::ExplainHost, &HostQuery { address }).await?;
    print_value(output, &explained, in_words)?;
    Ok(note_nodes(&explained.unanswered_nodes, "that node's results are not shown"))
}

fn in_words(it: &HostExplained) -> String {
    let mut text = format!(
        "{}: {} sessions as source, {} as destination\n",
        it.address, it.sessions_from, it.sessions_to
    );
    text.extend(it.sessions.iter().map(session));
    for (number, node) in it.nodes.iter().enumerate() {
        if number > 0 && node.steps == it.nodes[0].steps {
            text.push_str(&format!("{}: same result\n", node.node));
        } else {
            text.push_str(&format!("{}:\n", node.node));
            text.extend(node.steps.iter().map(step));
        }
        text.push_str(&past(node));
    }
    text
}

fn session(it: &SessionShow) -> String {
    let first = &it.forward;
    format!(
        "  {:<12} {} {} -> {}, {}, {}, age {}: packets: {} sent, {} received\n",
        "session",
        it.protocol,
        end(&first.source, first.source_port),
        end(&first.destination, first.destination_port),
        it.state,
        it.policy,
        duration(Some(it.age_s)),
        first.packets,
        it.reply.packets
    )
}

fn past(it: &HostAtNode) -> String {
    let mut text: String = it.recent_drops.iter().take(PAST_SHOWN).map(dropped).collect();
    text.extend(it.unanswered.iter().take(PAST_SHOWN).map(no_answer));
    let more =
        it.recent_drops.len().saturating_sub(PAST_SHOWN) + it.unanswered.len().saturating_sub(PAST_SHOWN);
    if more > 0 {
        text.push_str(&format!("  {:<12} {more} more flows; `-o json` lists them\n", ""));
    }
    text
}
