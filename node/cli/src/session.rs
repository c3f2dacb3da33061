//! Implements `session show|summary|clear`, and helpers that the other session commands share.

use super::OutputFormat;
use super::output::{
    format_duration, format_endpoint, or_dash, print_as_json_or_text, print_fields, print_json, print_table,
    warn_unanswered_nodes, warn_unanswered_workers,
};
use super::prompt::{can_prompt, prompt_yes_no};
use ipnet::IpNet;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{
    ClearReply, ClearRequest, DirectionDetails, DirectionTcpState, MulticastLeaf, NodeSummary,
    SessionDetails, SessionQuery, SessionSummary, UnansweredNode,
};
use tidegate_api::{format_count, request};
use tidegate_rules::NEVER_EXPIRING_SESSIONS_PERCENT_MAX;

pub(super) fn format_replicas(session: &SessionDetails) -> String {
    or_dash((!session.replica_nodes.is_empty()).then(|| session.replica_nodes.join(" ")))
}

fn format_direction(direction: &DirectionDetails) -> String {
    format!(
        "{} -> {}, zone {}, ingress {}, egress {}, {} packets, {} bytes",
        format_endpoint(&direction.source, direction.source_port),
        format_endpoint(&direction.destination, direction.destination_port),
        direction.ingress_zone,
        or_dash(direction.ingress_port.as_deref()),
        or_dash(direction.egress_port.as_deref()),
        direction.packets,
        direction.bytes
    )
}

pub(super) async fn run_show(
    client: &ControlClient,
    output: OutputFormat,
    id: &str,
    local: bool,
) -> CommandResult {
    let query = SessionQuery { id: Some(id.to_owned()), local_table_only: local, ..SessionQuery::default() };
    let session: SessionDetails = client.query(request::Session, &query).await?;
    if output == OutputFormat::Json {
        print_json(&session)?;
        return Ok(Exit::Ok);
    }
    let mut fields = vec![
        ("session", session.id.clone()),
        ("protocol", format!("{} ({})", session.protocol, session.protocol_number)),
        ("state", session.state.clone()),
        ("forward", format_direction(&session.forward)),
        ("reply", format_direction(&session.reply)),
    ];
    fields.extend(session.uplink.iter().map(|uplink| ("uplink", uplink.to_string())));
    fields.extend(session.bandwidth_limit.iter().map(|limit| ("bandwidth", limit.to_string())));
    fields.extend(session.forward.tcp.iter().map(|tcp| ("forward TCP", format_tcp_state(tcp))));
    fields.extend(session.reply.tcp.iter().map(|tcp| ("reply TCP", format_tcp_state(tcp))));
    fields.extend([
        ("zones", format!("{} -> {}", session.from_zone, session.to_zone)),
        ("policy", format!("{} (revision {})", session.policy_rule, session.policy_revision)),
        ("application", or_dash(session.application.as_deref())),
        ("timeout", format!("{}, set by {}", format_duration(session.timeout_s), session.timeout_source)),
        ("remaining", format_duration(session.remaining_s)),
        ("idle", format_duration(Some(session.idle_s))),
        ("started", format!("{} ({} ago)", session.started_at, format_duration(Some(session.age_s)))),
        ("owner", session.owner_node.clone()),
        ("replicas", format_replicas(&session)),
        ("origin", session.origin_node.clone()),
        ("worker", session.worker.to_string()),
    ]);
    if let Some(leaves) = &session.multicast_leaves {
        let noun = if leaves.len() == 1 { "interface" } else { "interfaces" };
        fields.push((
            "multicast",
            format!("forwarded to {} outgoing {noun} (one `leaf` line each)", leaves.len()),
        ));
        fields.extend(leaves.iter().map(|leaf| ("leaf", format_multicast_leaf(leaf))));
    }
    if session.is_opened_by_alg {
        fields.push(("opened by", "the FTP application helper (ALG)".to_owned()));
        fields.push(("parent session", or_dash(session.parent_session_id.as_deref())));
    }
    print_fields(&fields)?;
    Ok(Exit::Ok)
}

fn format_multicast_leaf(leaf: &MulticastLeaf) -> String {
    let MulticastLeaf { egress_port: port, zone, policy_rule: policy, application, timeout_s } = leaf;
    let application = or_dash(application.as_deref());
    format!("out {port}, zone {zone}, policy {policy}, application {application}, timeout {timeout_s}")
}

fn format_tcp_state(tcp: &DirectionTcpState) -> String {
    format!(
        "highest sequence {}, highest ACK {}, largest window {} bytes (scaled), window scale {}, MSS {}",
        tcp.sequence_max,
        tcp.acknowledgement_max,
        tcp.window_bytes_max,
        or_dash(tcp.window_scale),
        or_dash(tcp.mss_bytes)
    )
}

pub(super) async fn run_summary(
    client: &ControlClient,
    output: OutputFormat,
    query: SessionQuery,
) -> CommandResult {
    warn_if_host_bits_set(&query);
    let summary: SessionSummary = client.query(request::SummarizeSessions, &query).await?;
    if output == OutputFormat::Json {
        print_json(&summary)?;
        return Ok(warn_unanswered_workers_and_nodes(&summary.unanswered_workers, &summary.unanswered_nodes));
    }
    let format_counts = |m: &std::collections::BTreeMap<String, u64>| {
        let parts: Vec<String> = m.iter().map(|(k, n)| format!("{k} {n}")).collect();
        if parts.is_empty() { "-".to_owned() } else { parts.join(", ") }
    };
    let used_percent = if summary.table_capacity == 0 {
        0.0
    } else {
        summary.in_use as f64 * 100.0 / summary.table_capacity as f64
    };
    let mut fields = vec![
        ("maximum", summary.table_capacity.to_string()),
        ("in use", format!("{} ({used_percent:.1} %)", summary.in_use)),
    ];
    if summary.nodes.len() > 1 || summary.replicas > 0 {
        fields.push(("replicas", format!("{} (sessions owned by another node)", summary.replicas)));
    }
    if let Some(matching) = summary.matching_sessions {
        fields.push(("matching", matching.to_string()));
    }
    fields.extend([
        ("unicast", summary.unicast.to_string()),
        ("multicast", summary.multicast.to_string()),
        ("valid", summary.valid.to_string()),
        ("pending", format!("{} (TCP handshake not complete)", summary.handshake_pending)),
        ("invalidated", format!("{} (expired, about to be removed)", summary.invalidated)),
        (
            "now denied",
            format!(
                "{} sessions are being closed because the policy no longer permits them",
                summary.denied_by_policy
            ),
        ),
        (
            "never expire",
            format!(
                "{} sessions. Such sessions may fill at most {NEVER_EXPIRING_SESSIONS_PERCENT_MAX} % of the session table. \
                 Beyond that, new ones get a 32-day timeout ({} so far)",
                summary.without_timeout, summary.infinite_timeouts_capped
            ),
        ),
        ("by protocol", format_counts(&summary.by_protocol)),
        ("by state", format_counts(&summary.by_state)),
        ("created", summary.created.to_string()),
        (
            "failed",
            format!("{} new sessions were refused because the session table was full", summary.refused_table_full),
        ),
        ("ended", format_counts(&summary.ended_by_cause)),
    ]);
    print_fields(&fields)?;
    super::output::print("\n")?;
    let header =
        ["NODE", "MAXIMUM", "IN USE", "REPLICAS", "VALID", "PENDING", "INVALIDATED", "IN DROP", "FAILED"];
    let row = |n: &NodeSummary| {
        let numbers = [
            n.table_capacity,
            n.in_use,
            n.replicas,
            n.valid,
            n.handshake_pending,
            n.invalidated,
            n.denied_by_policy,
            n.refused_table_full,
        ];
        std::iter::once(n.node.clone()).chain(numbers.map(|n| n.to_string())).collect()
    };
    print_table(&header, summary.nodes.iter().map(row))?;
    Ok(warn_unanswered_workers_and_nodes(&summary.unanswered_workers, &summary.unanswered_nodes))
}

/// Runs `session clear` (J10).
pub(super) async fn run_clear(
    client: &ControlClient,
    output: OutputFormat,
    query: SessionQuery,
    all: bool,
    yes: bool,
) -> CommandResult {
    if query.is_unfiltered() && !all {
        return Err(CommandFailure::usage_error(
            "`session clear` requires a filter\n  \
             help: add a filter such as `--protocol tcp`, or pass `--all` \
             (see `tidegate session clear --help`)",
        ));
    }
    warn_if_host_bits_set(&query);
    let own_connection = split_ssh_connection_env_var(std::env::var("SSH_CONNECTION").ok().as_deref());
    let is_interactive = can_prompt();
    if !yes && !is_interactive {
        return Err(CommandFailure::new(
            Exit::Refused,
            "`session clear` needs confirmation, but there is no terminal to prompt on; \
             nothing was cleared\n  help: add `--yes` to proceed without confirmation",
        ));
    }
    if !yes || own_connection.is_some() {
        let preview = ClearRequest {
            query: query.clone(),
            confirm_clear_all: all,
            preview: true,
            operator_ssh_connection: own_connection,
        };
        let preview_reply: ClearReply = client.query(request::ClearSessions, &preview).await?;
        warn_unanswered_nodes(&preview_reply.unanswered_nodes, "that node's sessions are not counted");
        if let Some(own_session) = &preview_reply.operator_ssh_session {
            eprintln!(
                "tidegate: warning: this command is about to clear your own SSH connection (session {}, {} \
                 -> {})",
                own_session.id,
                format_endpoint(&own_session.forward.source, own_session.forward.source_port),
                format_endpoint(&own_session.forward.destination, own_session.forward.destination_port)
            );
        }
        if !yes && !prompt_yes_no(&format!("Clear {}?", format_count(preview_reply.cleared, "session")))? {
            return Err(CommandFailure::new(Exit::Refused, "nothing was cleared"));
        }
    }
    let request =
        ClearRequest { query, confirm_clear_all: all, preview: false, operator_ssh_connection: None };
    let reply: ClearReply = client.query(request::ClearSessions, &request).await?;
    print_as_json_or_text(output, &reply, |reply| {
        let line = |count: u64| format!("{} cleared\n", format_count(count, "session"));
        let rows = reply.nodes.iter().map(|n| format!("{}: {}", n.node, line(n.cleared)));
        rows.collect::<String>() + &line(reply.cleared)
    })?;
    let exit = warn_unanswered_workers(&reply.unanswered_workers);
    Ok(exit.max(warn_unanswered_nodes(
        &reply.unanswered_nodes,
        "that node's sessions may not have been cleared",
    )))
}

/// Warns on stderr if a prefix filter has host bits set. The filter matches the entire network, but the user
/// may have meant only the host.
pub(super) fn warn_if_host_bits_set(query: &SessionQuery) {
    let prefixes =
        [("source-prefix", &query.source_prefix), ("destination-prefix", &query.destination_prefix)];
    for (flag, text) in prefixes {
        if let Some(net) = text.as_deref().and_then(parse_prefix_with_host_bits) {
            let (host, network) = (net.addr(), net.trunc());
            eprintln!(
                "tidegate: warning: `--{flag} {net}` matches the whole network {network}; to match only one \
                 host, use `--{flag} {host}`"
            );
        }
    }
}

fn parse_prefix_with_host_bits(prefix: &str) -> Option<IpNet> {
    prefix.parse::<IpNet>().ok().filter(|net| net.addr() != net.network())
}

/// Warns on stderr about workers and nodes that did not respond. Returns `Exit::Degraded` if there are any.
pub(super) fn warn_unanswered_workers_and_nodes(workers: &[u16], nodes: &[UnansweredNode]) -> Exit {
    warn_unanswered_workers(workers)
        .max(warn_unanswered_nodes(nodes, "sessions owned by that node are not included"))
}

/// Splits `SSH_CONNECTION` into client address, client port, server address and server port.
fn split_ssh_connection_env_var(value: Option<&str>) -> Option<[String; 4]> {
    let parts: Vec<String> = value?.split_whitespace().map(str::to_owned).collect();
    parts.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn j10_ssh_connection_fields_are_parsed_in_order() {
        // If the fields were reordered, the daemon would search for a connection that does not exist.
        assert_eq!(
            split_ssh_connection_env_var(Some("10.0.0.9 50000 10.0.0.1 22")),
            Some(["10.0.0.9", "50000", "10.0.0.1", "22"].map(str::to_owned))
        );
        assert_eq!(split_ssh_connection_env_var(Some("junk")), None);
        assert_eq!(split_ssh_connection_env_var(None), None);
    }

    #[test]
    fn only_prefixes_with_host_bits_cause_warning() {
        // Fails if a plain host or network triggers the warning, or a host address with its network's prefix
        // length does not.
        for exact in ["10.1.1.7", "10.1.1.0/24", "2001:db8::/32", "10.1.1.7/32", "junk"] {
            assert_eq!(parse_prefix_with_host_bits(exact), None);
        }
        for ambiguous in ["10.1.1.7/24", "2001:db8::1/32"] {
            assert!(parse_prefix_with_host_bits(ambiguous).is_some(), "{ambiguous}");
        }
    }
}
