//! Implements `sync status`, `sync resync` and `session verify`.

use super::OutputFormat;
use super::output::{bytes, note_unanswered, or_dash, print_facts, print_json, print_table};
use std::collections::BTreeMap;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbResult};
use tidegate_api::question;
use tidegate_api::{ResyncBegun, ResyncRequest, SyncPeer, SyncStatus, Verification, ViewNode};

/// Runs `sync status`. The exit code is 5 if replication is degraded or a worker does not respond.
pub(super) async fn status(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let s: SyncStatus = client.get(question::SyncStatus).await?;
    let degraded = s.degraded();
    let exit = if degraded.is_empty() { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&s)?;
        return Ok(exit.max(note_unanswered(&s.unanswered_workers)));
    }
    let mut facts = facts(&s);
    facts.push(("packets queued", waiting(&s)));
    if output == OutputFormat::Wide {
        facts.push((
            "about to expire",
            format!(
                "{} sessions are idle on this node. It is asking the other nodes whether they are still in \
                 use",
                s.asking
            ),
        ));
        facts.push(("daemon stalls", s.pauses.to_string()));
        facts.push(("counters", counts(&s.counters)));
    }
    facts.extend(degraded.into_iter().map(|reason| ("degraded", reason)));
    print_facts(&facts)?;
    if s.peers.is_empty() {
        return Ok(exit.max(note_unanswered(&s.unanswered_workers)));
    }
    super::output::print("\n")?;
    let mut header =
        vec!["PEER", "CONNECTED", "ALIVE", "IN SYNC", "LAG", "PENDING", "SENT", "RECEIVED", "HEARTBEAT"];
    if output == OutputFormat::Wide {
        header.extend(["BOOT", "RTT", "RECORDS SENT", "RECORDS RECEIVED", "RESYNCS", "REFUSED", "PROBLEM"]);
    }
    print_table(&header, s.peers.iter().map(|p| row(p, output)))?;
    Ok(exit.max(note_unanswered(&s.unanswered_workers)))
}

/// Returns the replication summary, which `tidegate status -o wide` also shows.
pub(super) fn facts(s: &SyncStatus) -> Vec<(&'static str, String)> {
    let state = if s.in_sync { "in sync" } else { "not in sync" };
    let node = |n: &ViewNode| if n.in_sync { n.node.clone() } else { format!("{} (not in sync)", n.node) };
    let alive: Vec<String> = s.view.iter().filter(|n| n.alive).map(node).collect();
    vec![
        ("replication", format!("{state}; a node failure is detected within {} ms", s.detection_ms)),
        ("live nodes", alive.join(", ")),
    ]
}

/// Describes the packets that are queued until their session is replicated: the current numbers, followed by
/// the totals since startup.
fn waiting(s: &SyncStatus) -> String {
    let now = format!(
        "{} arrived before their session was replicated to this node; {} are waiting until their new \
         session is replicated to the other nodes (`setup_ack`)",
        s.parked_packets, s.held_packets
    );
    match s.waited_packets.values().any(|n| *n > 0) {
        true => format!("{now}; totals: {}", counts(&s.waited_packets)),
        false => now,
    }
}

fn counts(map: &BTreeMap<String, u64>) -> String {
    let parts: Vec<String> = map.iter().filter(|(_, n)| **n > 0).map(|(k, n)| format!("{k} {n}")).collect();
    or_dash((!parts.is_empty()).then(|| parts.join(", ")))
}

fn row(p: &SyncPeer, output: OutputFormat) -> Vec<String> {
    let yes = |b: bool| if b { "yes" } else { "no" }.to_owned();
    let heartbeat = match p.last_heartbeat_age_ms {
        Some(age) if p.heartbeat == "alive" => format!("{age} ms ago"),
        Some(age) => format!("{}, {age} ms ago", p.heartbeat),
        None => "never".to_owned(),
    };
    let in_sync = if p.has_no_room { "table full".to_owned() } else { yes(p.in_sync) };
    let mut row = vec![
        p.node.clone(),
        yes(p.connected),
        yes(p.alive),
        in_sync,
        p.lag_entries.to_string(),
        bytes(p.pending_bytes),
        bytes(p.bytes_sent),
        bytes(p.bytes_received),
        heartbeat,
    ];
    if output == OutputFormat::Wide {
        row.extend([
            or_dash(p.boot),
            or_dash(p.rtt_us.map(|us| format!("{us} us"))),
            counts(&p.records_sent),
            counts(&p.records_received),
            counts(&p.resyncs_by_reason),
            counts(&p.refused_by_reason),
            or_dash(p.problem.as_deref()),
        ]);
    }
    row
}

/// Runs `sync resync`.
pub(super) async fn resync(client: &ControlClient, output: OutputFormat, peer: Option<String>) -> VerbResult {
    let begun: ResyncBegun = client.ask(question::Resync, &ResyncRequest { peer }).await?;
    let exit = if begun.unconnected.is_empty() { Exit::Ok } else { Exit::Degraded };
    if output == OutputFormat::Json {
        print_json(&begun)?;
        return Ok(exit);
    }
    let mut text = match begun.peers.is_empty() {
        true => "no peer to resync with\n".to_owned(),
        false => format!(
            "started a resync of all sessions with {}; see `tidegate sync status`\n",
            begun.peers.join(", ")
        ),
    };
    if !begun.unconnected.is_empty() {
        text.push_str(&format!("skipped peers that are not connected: {}\n", begun.unconnected.join(", ")));
    }
    super::output::print(&text)?;
    Ok(exit)
}

/// Runs `session verify`. The exit code is 5 if sessions differ or a node does not respond.
pub(super) async fn verify(client: &ControlClient, output: OutputFormat) -> VerbResult {
    let v: Verification = client.get(question::VerifySessions).await?;
    let exit = if v.agree && v.unanswered_nodes.is_empty() { Exit::Ok } else { Exit::Degraded };
    for node in &v.unanswered_nodes {
        eprintln!("tidegate: cannot query node {} ({}); its sessions were not compared", node.node, node.why);
    }
    if output == OutputFormat::Json {
        print_json(&v)?;
        return Ok(exit);
    }
    let node = |n: &tidegate_api::VerifiedNode| format!("{} {}", n.node, n.sessions);
    let nodes: Vec<String> = v.nodes.iter().map(node).collect();
    let mut text = format!("replicated sessions per node: {}\n", nodes.join(", "));
    if v.agree {
        text.push_str(if v.nodes.len() > 1 {
            "the sessions match on all of these nodes\n"
        } else {
            "there is no other node to compare with\n"
        });
    }
    for session in &v.differing {
        if !session.missing_on.is_empty() {
            text.push_str(&format!("{}: missing on {}\n", session.id, session.missing_on.join(", ")));
        }
        for (field, values) in &session.fields {
            let values: Vec<String> =
                values.iter().map(|(node, value)| format!("{value} on {node}")).collect();
            text.push_str(&format!("{}: {field} is {}\n", session.id, values.join(", ")));
        }
    }
    if !v.agree {
        text.push_str(&format!(
            "at least {} sessions differ between the nodes listed above\n  help: run `tidegate sync resync` \
             to replicate all sessions again\n",
            v.differing.len().max(v.differing_buckets as usize)
        ));
    }
    super::output::print(&text)?;
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_that_wait_and_what_became_of_them_are_told() {
        // Fails if either kind of queued packet is omitted, or if zero totals are printed.
        let mut s = SyncStatus { parked_packets: 2, held_packets: 3, ..SyncStatus::default() };
        let zero = ["parked", "setup_held", "setup_timeouts"].map(|name| (name.to_owned(), 0));
        s.waited_packets = BTreeMap::from(zero);
        assert_eq!(
            waiting(&s),
            "2 arrived before their session was replicated to this node; 3 are waiting until their new \
             session is replicated to the other nodes (`setup_ack`)"
        );
        s.waited_packets.extend([("parked".to_owned(), 7), ("setup_held".to_owned(), 4)]);
        assert_eq!(
            waiting(&s),
            "2 arrived before their session was replicated to this node; 3 are waiting until their new \
             session is replicated to the other nodes (`setup_ack`); totals: parked 7, setup_held 4"
        );
    }
}
