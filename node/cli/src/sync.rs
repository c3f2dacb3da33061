//! Implements `sync status`, `sync resync` and `session verify`.

use super::OutputFormat;
use super::output::{format_bytes, or_dash, print_fields, print_json, print_table, warn_unanswered_workers};
use std::collections::BTreeMap;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandResult, Exit};
use tidegate_api::request;
use tidegate_api::{ResyncRequest, ResyncResponse, SyncPeer, SyncStatus, VerifyResponse, ViewNode};

/// Runs `sync status`. The exit code is 5 if replication is degraded or a worker does not respond.
pub(super) async fn run_status(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let status: SyncStatus = client.get(request::SyncStatus).await?;
    let problems = status.problems();
    let exit = if problems.is_empty() { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&status)?;
        return Ok(exit.max(warn_unanswered_workers(&status.unanswered_workers)));
    }
    let mut fields = status_fields(&status);
    fields.push(("packets queued", describe_queued_packets(&status)));
    if output == OutputFormat::Wide {
        fields.push((
            "about to expire",
            format!(
                "{} sessions are idle on this node. It is asking the other nodes whether they are still in \
                 use",
                status.awaiting_idle_query
            ),
        ));
        fields.push(("daemon stalls", status.stall_count.to_string()));
        fields.push(("counters", format_nonzero_counts(&status.counters)));
    }
    fields.extend(problems.into_iter().map(|reason| ("degraded", reason)));
    print_fields(&fields)?;
    if status.peers.is_empty() {
        return Ok(exit.max(warn_unanswered_workers(&status.unanswered_workers)));
    }
    super::output::print("\n")?;
    let mut header = vec![
        "PEER",
        "CONNECTED",
        "ALIVE",
        "IN SYNC",
        "LAG",
        "PENDING",
        "SENT",
        "RECEIVED",
        "HEARTBEAT",
        "AGREED",
        "REPAIRED",
    ];
    if output == OutputFormat::Wide {
        header.extend(["BOOT", "RTT", "RECORDS SENT", "RECORDS RECEIVED", "RESYNCS", "REFUSED", "PROBLEM"]);
    }
    print_table(&header, status.peers.iter().map(|peer| peer_row(peer, output)))?;
    Ok(exit.max(warn_unanswered_workers(&status.unanswered_workers)))
}

pub(super) fn describe_replication(status: &SyncStatus) -> String {
    let failing: Vec<&str> = status
        .peers
        .iter()
        .filter(|it| it.replication_failed || it.alive && it.tables_diverge)
        .map(|it| &*it.node)
        .collect();
    match (failing.is_empty(), status.in_sync) {
        (false, _) => format!("FAILING with {}", failing.join(", ")),
        (true, true) if !status.peers.is_empty() && status.peers.iter().all(|it| !it.alive) => {
            "no live peer".to_owned()
        }
        (true, true) => "in sync".to_owned(),
        (true, false) => "not in sync".to_owned(),
    }
}

/// Returns the replication summary, which `tidegate status -o wide` also shows.
pub(super) fn status_fields(status: &SyncStatus) -> Vec<(&'static str, String)> {
    let state: String = describe_replication(status);
    let node = |n: &ViewNode| if n.in_sync { n.node.clone() } else { format!("{} (not in sync)", n.node) };
    let alive: Vec<String> = status.membership_view.iter().filter(|n| n.alive).map(node).collect();
    vec![
        (
            "replication",
            format!("{state}; a node failure is detected within {} ms", status.failure_detection_ms),
        ),
        ("live nodes", alive.join(", ")),
    ]
}

/// Describes the packets that are queued until their session is replicated: the current numbers, followed by
/// the totals since startup.
fn describe_queued_packets(status: &SyncStatus) -> String {
    let current = format!(
        "{} arrived before their session was replicated to this node; {} are waiting until their new \
         session is replicated to the other nodes (`setup_ack`)",
        status.packets_awaiting_session, status.packets_awaiting_setup_ack
    );
    match status.waited_packets_by_outcome.values().any(|n| *n > 0) {
        true => format!("{current}; totals: {}", format_nonzero_counts(&status.waited_packets_by_outcome)),
        false => current,
    }
}

fn format_nonzero_counts(map: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = map.iter().filter(|(_, n)| **n > 0).map(|(k, n)| format!("{k} {n}")).collect();
    or_dash((!parts.is_empty()).then(|| parts.join(", ")))
}

fn peer_row(peer: &SyncPeer, output: OutputFormat) -> Vec<String> {
    let yes_no = |b: bool| if b { "yes" } else { "no" }.to_owned();
    let heartbeat = match peer.last_heartbeat_age_ms {
        Some(age) if peer.heartbeat_state == "alive" => format!("{age} ms ago"),
        Some(age) => format!("{}, {age} ms ago", peer.heartbeat_state),
        None => "never".to_owned(),
    };
    let in_sync = if peer.is_table_full {
        "table full".to_owned()
    } else {
        yes_no(peer.in_sync && !peer.replication_failed)
    };
    let mut row = vec![
        peer.node.clone(),
        yes_no(peer.connected),
        yes_no(peer.alive),
        in_sync,
        peer.unsent_session_updates.to_string(),
        format_bytes(peer.pending_bytes),
        format_bytes(peer.bytes_sent),
        format_bytes(peer.bytes_received),
        heartbeat,
        or_dash(peer.tables_agreed_age_ms.map(|ms| format!("{} s ago", ms / 1000))),
        peer.repaired_sessions.to_string(),
    ];
    if output == OutputFormat::Wide {
        row.extend([
            or_dash(peer.incarnation),
            or_dash(peer.rtt_us.map(|us| format!("{us} us"))),
            format_nonzero_counts(&peer.records_sent),
            format_nonzero_counts(&peer.records_received),
            format_nonzero_counts(&peer.resyncs_by_reason),
            format_nonzero_counts(&peer.rejected_records_by_reason),
            or_dash(peer.unreachable_reason.as_deref()),
        ]);
    }
    row
}

pub(super) async fn run_resync(
    client: &ControlClient,
    output: OutputFormat,
    peer: Option<String>,
) -> CommandResult {
    let response: ResyncResponse = client.query(request::Resync, &ResyncRequest { peer }).await?;
    let exit = if response.unconnected_peers.is_empty() { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&response)?;
        return Ok(exit);
    }
    let mut text = match response.peers.is_empty() {
        true => "no peer to resync with\n".to_owned(),
        false => format!(
            "started a resync of all sessions with {}; see `tidegate sync status`\n",
            response.peers.join(", ")
        ),
    };
    if !response.unconnected_peers.is_empty() {
        text.push_str(&format!(
            "skipped peers that are not connected: {}\n",
            response.unconnected_peers.join(", ")
        ));
    }
    super::output::print(&text)?;
    Ok(exit)
}

/// Runs `session verify`. The exit code is 5 if sessions differ or a node does not respond.
pub(super) async fn run_verify(client: &ControlClient, output: OutputFormat) -> CommandResult {
    let verification: VerifyResponse = client.get(request::VerifySessions).await?;
    let exit = if verification.all_nodes_agree && verification.unanswered_nodes.is_empty() {
        Exit::Ok
    } else {
        Exit::Degraded
    };
    for node in &verification.unanswered_nodes {
        eprintln!(
            "tidegate: cannot query node {} ({}); its sessions were not compared",
            node.node, node.reason
        );
    }
    if output == OutputFormat::Json {
        print_json(&verification)?;
        return Ok(exit);
    }
    let node = |n: &tidegate_api::VerifiedNode| format!("{} {}", n.node, n.sessions);
    let nodes: Vec<String> = verification.nodes.iter().map(node).collect();
    let mut text = format!("replicated sessions per node: {}\n", nodes.join(", "));
    if verification.all_nodes_agree {
        text.push_str(if verification.nodes.len() > 1 {
            "the sessions match on all of these nodes\n"
        } else {
            "there is no other node to compare with\n"
        });
    }
    for session in &verification.differing {
        if !session.missing_on.is_empty() {
            text.push_str(&format!("{}: missing on {}\n", session.id, session.missing_on.join(", ")));
        }
        for (field, values) in &session.values_by_field_and_node {
            let values: Vec<String> =
                values.iter().map(|(node, value)| format!("{value} on {node}")).collect();
            text.push_str(&format!("{}: {field} is {}\n", session.id, values.join(", ")));
        }
    }
    if !verification.all_nodes_agree {
        text.push_str(&format!(
            "at least {} sessions differ between the nodes listed above\n  help: a node lacks sessions until \
             `tidegate sync status` shows it in sync. Otherwise, run `tidegate sync resync` to replicate all sessions \
             again\n",
            verification.differing.len().max(verification.differing_buckets as usize)
        ));
    }
    super::output::print(&text)?;
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_packets_and_totals_are_described() {
        // Fails if either kind of queued packet is omitted, or if zero totals are printed.
        let mut status = SyncStatus {
            packets_awaiting_session: 2,
            packets_awaiting_setup_ack: 3,
            ..SyncStatus::default()
        };
        let zero = ["parked", "setup_held", "setup_timeouts"].map(|name| (name.to_owned(), 0));
        status.waited_packets_by_outcome = BTreeMap::from(zero);
        assert_eq!(
            describe_queued_packets(&status),
            "2 arrived before their session was replicated to this node; 3 are waiting until their new \
             session is replicated to the other nodes (`setup_ack`)"
        );
        status.waited_packets_by_outcome.extend([("parked".to_owned(), 7), ("setup_held".to_owned(), 4)]);
        assert_eq!(
            describe_queued_packets(&status),
            "2 arrived before their session was replicated to this node; 3 are waiting until their new \
             session is replicated to the other nodes (`setup_ack`); totals: parked 7, setup_held 4"
        );
    }
}
