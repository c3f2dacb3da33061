//! Implements `session list|show|summary|clear`.

use super::OutputFormat;
use super::ask::{is_yes, terminal};
use super::output::{
    bytes, duration, layout, note_unanswered, or_dash, print_facts, print_json, print_table, print_value,
    write_failure,
};
use ipnet::IpNet;
use std::io::{self, BufWriter, Write};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{Exit, VerbFailure, VerbResult};
use tidegate_api::question;
use tidegate_api::{
    ClearReply, ClearRequest, Leaf, ListEnd, ListLine, NodeSummary, RawListLine, SessionQuery, SessionShow,
    SessionSummary, UnansweredNode, WingShow, WingTcp,
};
use tidegate_rules::NEVER_SHARE_PERCENT;

/// Number of rows that are buffered to determine the column widths of a streamed table. Later rows may be
/// wider.
const SAMPLE_ROWS: usize = 200;

/// Nice increment for `session list` (see nice(2)).
const LIST_NICE: i32 = 10;

/// Runs `session list`. The list is streamed, so neither the daemon nor the CLI buffers more than one batch.
pub(super) async fn list(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> VerbResult {
    // Lower this process's priority, because listing a million sessions takes about a second of CPU time that
    // packet processing may need. A failure is harmless.
    let _ = rustix::process::nice(LIST_NICE);
    note_host_bits(&query);
    let mut lines = client.follow(question::Sessions, &query).await?;
    let mut printer = SessionPrinter::new(output);
    printer.begin().map_err(write_failure)?;
    let mut end: Option<ListEnd> = None;
    while let Some(line) = lines.next().await? {
        let ended = if output == OutputFormat::Json {
            match RawListLine::read(&line).map_err(not_understood)? {
                RawListLine::Session(json) => printer.json(json.get()).map(|()| None),
                RawListLine::End(e) => Ok(Some(e)),
            }
        } else {
            match ListLine::read(&line).map_err(not_understood)? {
                ListLine::Session(session) => printer.session(&session).map(|()| None),
                ListLine::End(e) => Ok(Some(e)),
            }
        };
        end = ended.map_err(write_failure)?;
    }
    printer.end().map_err(write_failure)?;
    match end {
        Some(end) => {
            if let Some(matched) = end.matched.filter(|m| *m > end.listed) {
                eprintln!(
                    "tidegate: showing the first {} of {matched} sessions; raise `--limit` to see more",
                    end.listed
                );
            }
            Ok(note_silent(&end.unanswered_workers, &end.unanswered_nodes))
        }
        None => Err(VerbFailure::error("the session list ended unexpectedly; see the daemon's log")),
    }
}

fn not_understood(e: serde_json::Error) -> VerbFailure {
    VerbFailure::error(format!(
        "cannot parse the daemon's response: {e}; the daemon may be running a different version"
    ))
}

/// Prints sessions as they arrive, either as table rows or as a JSON array with one session per line.
struct SessionPrinter {
    out: BufWriter<io::Stdout>,
    output: OutputFormat,
    count: u64,
    sample: Vec<Vec<String>>,
    widths: Option<Vec<usize>>,
    /// The terminal's width, if the table is too wide for it and rows are printed as `HEADING: value` pairs.
    labelled_width: Option<usize>,
}

impl SessionPrinter {
    fn new(output: OutputFormat) -> Self {
        let out = BufWriter::with_capacity(64 * 1024, io::stdout());
        SessionPrinter { out, output, count: 0, sample: Vec::new(), widths: None, labelled_width: None }
    }

    fn begin(&mut self) -> io::Result<()> {
        match self.output {
            OutputFormat::Json => self.out.write_all(b"["),
            _ => {
                self.sample.push(header(self.output).iter().map(|h| (*h).to_owned()).collect());
                Ok(())
            }
        }
    }

    fn json(&mut self, session: &str) -> io::Result<()> {
        self.count += 1;
        self.out.write_all(if self.count == 1 { b"\n" } else { b",\n" })?;
        self.out.write_all(session.as_bytes())
    }

    fn session(&mut self, session: &SessionShow) -> io::Result<()> {
        let output = self.output;
        let leaves = session.leaves.iter().flatten().map(|leaf| leaf_row(leaf, output));
        std::iter::once(row(session, output)).chain(leaves).try_for_each(|row| self.row(row))
    }

    fn row(&mut self, row: Vec<String>) -> io::Result<()> {
        if self.widths.is_some() {
            return self.write_row(&row);
        }
        self.sample.push(row);
        if self.sample.len() > SAMPLE_ROWS { self.write_sample() } else { Ok(()) }
    }

    fn write_sample(&mut self) -> io::Result<()> {
        let sample = std::mem::take(&mut self.sample);
        let columns = sample.first().map_or(0, Vec::len);
        let width = |c: usize| sample.iter().map(|r| r[c].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..columns).map(width).collect();
        self.labelled_width =
            layout::terminal_width().filter(|&max| max < layout::total_width(&widths) && sample.len() > 1);
        self.widths = Some(widths);
        // Labelled rows need no header line.
        sample.iter().skip(usize::from(self.labelled_width.is_some())).try_for_each(|row| self.write_row(row))
    }

    fn write_row(&mut self, row: &[String]) -> io::Result<()> {
        let widths = self.widths.as_deref().unwrap_or_default();
        if let Some(max_width) = self.labelled_width {
            return self.out.write_all(layout::labelled_row(header(self.output), row, max_width).as_bytes());
        }
        let cells: Vec<String> =
            row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}", width = *width)).collect();
        writeln!(self.out, "{}", cells.join("  ").trim_end())
    }

    fn end(&mut self) -> io::Result<()> {
        if self.output == OutputFormat::Json {
            self.out.write_all(if self.count == 0 { b"]\n" } else { b"\n]\n" })?;
        } else if self.widths.is_none() {
            self.write_sample()?;
        }
        self.out.flush()
    }
}

fn header(output: OutputFormat) -> &'static [&'static str] {
    match output {
        OutputFormat::Wide => &[
            "ID",
            "PROTO",
            "STATE",
            "SOURCE",
            "DESTINATION",
            "FROM",
            "TO",
            "POLICY",
            "APPLICATION",
            "TIMEOUT",
            "REMAINING",
            "SET BY",
            "PACKETS",
            "BYTES",
            "REPLY PACKETS",
            "REPLY BYTES",
            "AGE",
            "OWNER",
            "REPLICAS",
            "ORIGIN",
            "WORKER",
        ],
        _ => &[
            "ID",
            "PROTO",
            "STATE",
            "SOURCE",
            "DESTINATION",
            "POLICY",
            "REMAINING",
            "PACKETS",
            "BYTES",
            "OWNER",
        ],
    }
}

fn row(s: &SessionShow, output: OutputFormat) -> Vec<String> {
    let first = [
        s.id.clone(),
        s.protocol.clone(),
        s.state.clone(),
        end(&s.forward.source, s.forward.source_port),
        end(&s.forward.destination, s.forward.destination_port),
    ];
    let rest = match output {
        OutputFormat::Wide => vec![
            s.from_zone.clone(),
            s.to_zone.clone(),
            s.policy.clone(),
            or_dash(s.application.as_deref()),
            duration(s.timeout_s),
            duration(s.remaining_s),
            s.timeout_source.clone(),
            s.forward.packets.to_string(),
            s.forward.bytes.to_string(),
            s.reply.packets.to_string(),
            s.reply.bytes.to_string(),
            duration(Some(s.age_s)),
            s.owner.clone(),
            replicas(s),
            s.origin.clone(),
            s.worker.to_string(),
        ],
        _ => vec![
            s.policy.clone(),
            duration(s.remaining_s),
            (s.forward.packets + s.reply.packets).to_string(),
            bytes(s.forward.bytes + s.reply.bytes),
            s.owner.clone(),
        ],
    };
    first.into_iter().chain(rest).collect()
}

/// Formats the row for one leaf (outgoing interface) of the multicast session that is listed above it. Only
/// the columns that are specific to the leaf are filled in.
fn leaf_row(leaf: &Leaf, output: OutputFormat) -> Vec<String> {
    let cell = |heading: &&str| match *heading {
        "ID" => format!("  leaf {}", leaf.port),
        "TO" => leaf.zone.clone(),
        "POLICY" => leaf.policy.clone(),
        "APPLICATION" => or_dash(leaf.application.as_deref()),
        "TIMEOUT" | "REMAINING" => leaf.timeout_s.to_string(),
        _ => String::new(),
    };
    header(output).iter().map(cell).collect()
}

fn replicas(s: &SessionShow) -> String {
    or_dash((!s.replicas.is_empty()).then(|| s.replicas.join(" ")))
}

/// Formats an address and optional port. An IPv6 address is put in brackets if there is a port.
pub(super) fn end(address: &str, port: Option<u16>) -> String {
    match port {
        Some(port) if address.contains(':') => format!("[{address}]:{port}"),
        Some(port) => format!("{address}:{port}"),
        None => address.to_owned(),
    }
}

fn wing_text(w: &WingShow) -> String {
    format!(
        "{} -> {}, zone {}, ingress {}, egress {}, {} packets, {} bytes",
        end(&w.source, w.source_port),
        end(&w.destination, w.destination_port),
        w.zone,
        or_dash(w.ingress_port.as_deref()),
        or_dash(w.egress_port.as_deref()),
        w.packets,
        w.bytes
    )
}

/// Runs `session show ID`.
pub(super) async fn show(client: &ControlClient, output: OutputFormat, id: &str, local: bool) -> VerbResult {
    let query = SessionQuery { id: Some(id.to_owned()), local, ..SessionQuery::default() };
    let s: SessionShow = client.ask(question::Session, &query).await?;
    if output == OutputFormat::Json {
        print_json(&s)?;
        return Ok(Exit::Ok);
    }
    let mut facts = vec![
        ("session", s.id.clone()),
        ("protocol", format!("{} ({})", s.protocol, s.protocol_number)),
        ("state", s.state.clone()),
        ("forward", wing_text(&s.forward)),
        ("reply", wing_text(&s.reply)),
    ];
    facts.extend(s.forward.tcp.iter().map(|t| ("forward TCP", tcp_text(t))));
    facts.extend(s.reply.tcp.iter().map(|t| ("reply TCP", tcp_text(t))));
    facts.extend([
        ("zones", format!("{} -> {}", s.from_zone, s.to_zone)),
        ("policy", format!("{} (revision {})", s.policy, s.revision)),
        ("application", or_dash(s.application.as_deref())),
        ("timeout", format!("{}, set by {}", duration(s.timeout_s), s.timeout_source)),
        ("remaining", duration(s.remaining_s)),
        ("idle", duration(Some(s.idle_s))),
        ("started", format!("{} ({} ago)", s.started_at, duration(Some(s.age_s)))),
        ("owner", s.owner.clone()),
        ("replicas", replicas(&s)),
        ("origin", s.origin.clone()),
        ("worker", s.worker.to_string()),
    ]);
    if let Some(leaves) = &s.leaves {
        let plural = if leaves.len() == 1 { "interface" } else { "interfaces" };
        facts.push((
            "multicast",
            format!("forwarded to {} outgoing {plural} (one `leaf` line each)", leaves.len()),
        ));
        facts.extend(leaves.iter().map(|leaf| ("leaf", leaf_text(leaf))));
    }
    if s.resource_manager {
        facts.push(("opened by", "the FTP application helper (ALG)".to_owned()));
        facts.push(("parent session", or_dash(s.parent.as_deref())));
    }
    print_facts(&facts)?;
    Ok(Exit::Ok)
}

fn leaf_text(leaf: &Leaf) -> String {
    let Leaf { port, zone, policy, application, timeout_s } = leaf;
    let application = or_dash(application.as_deref());
    format!("out {port}, zone {zone}, policy {policy}, application {application}, timeout {timeout_s}")
}

/// Formats the tracked TCP state of one direction.
fn tcp_text(t: &WingTcp) -> String {
    format!(
        "highest sequence {}, highest ACK {}, largest window {} bytes (scaled), window scale {}, MSS {}",
        t.sequence_max,
        t.acknowledgement_max,
        t.window_bytes_max,
        or_dash(t.window_scale),
        or_dash(t.mss_bytes)
    )
}

/// Runs `session summary`.
pub(super) async fn summary(client: &ControlClient, output: OutputFormat, query: SessionQuery) -> VerbResult {
    note_host_bits(&query);
    let s: SessionSummary = client.ask(question::SummarizeSessions, &query).await?;
    if output == OutputFormat::Json {
        print_json(&s)?;
        return Ok(note_silent(&s.unanswered_workers, &s.unanswered_nodes));
    }
    let list = |m: &std::collections::BTreeMap<String, u64>| {
        let parts: Vec<String> = m.iter().map(|(k, n)| format!("{k} {n}")).collect();
        if parts.is_empty() { "-".to_owned() } else { parts.join(", ") }
    };
    let share = if s.maximum == 0 { 0.0 } else { s.in_use as f64 * 100.0 / s.maximum as f64 };
    let mut facts =
        vec![("maximum", s.maximum.to_string()), ("in use", format!("{} ({share:.1} %)", s.in_use))];
    if s.nodes.len() > 1 || s.copies > 0 {
        facts.push(("replicas", format!("{} (sessions owned by another node)", s.copies)));
    }
    if let Some(matching) = s.matching {
        facts.push(("matching", matching.to_string()));
    }
    facts.extend([
        ("unicast", s.unicast.to_string()),
        ("multicast", s.multicast.to_string()),
        ("valid", s.valid.to_string()),
        ("pending", format!("{} (TCP handshake not complete)", s.pending)),
        ("invalidated", format!("{} (expired, about to be removed)", s.invalidated)),
        (
            "now denied",
            format!("{} sessions are being closed because the policy no longer permits them", s.in_drop),
        ),
        (
            "never expire",
            format!(
                "{} sessions. Such sessions may fill at most {NEVER_SHARE_PERCENT} % of the session table. \
                 Beyond that, new ones get a 32-day timeout ({} so far)",
                s.never, s.never_capped
            ),
        ),
        ("by protocol", list(&s.by_protocol)),
        ("by state", list(&s.by_state)),
        ("created", s.created.to_string()),
        ("failed", format!("{} new sessions were refused because the session table was full", s.failed)),
        ("ended", list(&s.ended)),
    ]);
    print_facts(&facts)?;
    super::output::print("\n")?;
    let header =
        ["NODE", "MAXIMUM", "IN USE", "REPLICAS", "VALID", "PENDING", "INVALIDATED", "IN DROP", "FAILED"];
    let row = |n: &NodeSummary| {
        let numbers = [n.maximum, n.in_use, n.copies, n.valid, n.pending, n.invalidated, n.in_drop, n.failed];
        std::iter::once(n.node.clone()).chain(numbers.map(|n| n.to_string())).collect()
    };
    print_table(&header, s.nodes.iter().map(row))?;
    Ok(note_silent(&s.unanswered_workers, &s.unanswered_nodes))
}

/// Runs `session clear` (J10).
pub(super) async fn clear(
    client: &ControlClient,
    output: OutputFormat,
    query: SessionQuery,
    all: bool,
    yes: bool,
) -> VerbResult {
    if query.is_unfiltered() && !all {
        return Err(VerbFailure::usage(
            "`session clear` requires a filter\n  \
             help: add a filter such as `--protocol tcp`, or pass `--all` \
             (see `tidegate session clear --help`)",
        ));
    }
    note_host_bits(&query);
    let own_connection = own_connection(std::env::var("SSH_CONNECTION").ok().as_deref());
    let terminal = terminal();
    if !yes && !terminal {
        return Err(VerbFailure::new(
            Exit::Refused,
            "`session clear` needs confirmation, but there is no terminal to prompt on; \
             nothing was cleared\n  help: add `--yes` to proceed without confirmation",
        ));
    }
    if !yes || own_connection.is_some() {
        let preview = ClearRequest { query: query.clone(), all, preview: true, own_connection };
        let found: ClearReply = client.ask(question::ClearSessions, &preview).await?;
        note_nodes(&found.unanswered_nodes, "that node's sessions are not counted");
        if let Some(own) = &found.own_connection {
            eprintln!(
                "tidegate: warning: this command is about to clear your own SSH connection (session {}, {} \
                 -> {})",
                own.id,
                end(&own.forward.source, own.forward.source_port),
                end(&own.forward.destination, own.forward.destination_port)
            );
        }
        if !yes && !is_yes(&format!("Clear {} sessions?", found.cleared))? {
            return Err(VerbFailure::new(Exit::Refused, "nothing was cleared"));
        }
    }
    let request = ClearRequest { query, all, preview: false, own_connection: None };
    let reply: ClearReply = client.ask(question::ClearSessions, &request).await?;
    print_value(output, &reply, |reply| {
        let rows = reply.nodes.iter().map(|n| format!("{}: {} sessions cleared\n", n.node, n.cleared));
        rows.collect::<String>() + &format!("{} sessions cleared\n", reply.cleared)
    })?;
    let exit = note_unanswered(&reply.unanswered_workers);
    Ok(exit.max(note_nodes(&reply.unanswered_nodes, "that node's sessions may not have been cleared")))
}

/// Warns on stderr if a prefix filter has host bits set. The filter matches the entire network, but the user
/// may have meant only the host.
pub(super) fn note_host_bits(query: &SessionQuery) {
    let prefixes =
        [("source-prefix", &query.source_prefix), ("destination-prefix", &query.destination_prefix)];
    for (flag, text) in prefixes {
        if let Some(net) = text.as_deref().and_then(with_host_bits) {
            let (host, network) = (net.addr(), net.trunc());
            eprintln!(
                "tidegate: warning: `--{flag} {net}` matches the whole network {network}; to match only one \
                 host, use `--{flag} {host}`"
            );
        }
    }
}

fn with_host_bits(prefix: &str) -> Option<IpNet> {
    prefix.parse::<IpNet>().ok().filter(|net| net.addr() != net.network())
}

/// Warns on stderr about workers and nodes that did not respond. Returns `Exit::Degraded` if there are any.
fn note_silent(workers: &[u16], nodes: &[UnansweredNode]) -> Exit {
    note_unanswered(workers).max(note_nodes(nodes, "sessions owned by that node are not included"))
}

pub(super) fn note_nodes(nodes: &[UnansweredNode], what: &str) -> Exit {
    for node in nodes {
        eprintln!(
            "tidegate: cannot query node {} ({}); {what}. To check the connection to that node, run \
             `tidegate sync status`",
            node.node, node.why
        );
    }
    if nodes.is_empty() { Exit::Ok } else { Exit::Degraded }
}

/// Splits `SSH_CONNECTION` into client address, client port, server address and server port.
fn own_connection(value: Option<&str>) -> Option<[String; 4]> {
    let parts: Vec<String> = value?.split_whitespace().map(str::to_owned).collect();
    parts.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn j10_the_operators_own_connection_is_read_from_its_four_words() {
        // If the fields were reordered, the daemon would search for a connection that does not exist.
        assert_eq!(
            own_connection(Some("10.0.0.9 50000 10.0.0.1 22")),
            Some(["10.0.0.9", "50000", "10.0.0.1", "22"].map(str::to_owned))
        );
        assert_eq!(own_connection(Some("junk")), None);
        assert_eq!(own_connection(None), None);
    }

    #[test]
    fn only_a_prefix_with_host_bits_is_warned_about() {
        // Fails if a plain host or network triggers the warning, or a host address with its network's prefix
        // length does not.
        for exact in ["10.1.1.7", "10.1.1.0/24", "2001:db8::/32", "10.1.1.7/32", "junk"] {
            assert_eq!(with_host_bits(exact), None);
        }
        for ambiguous in ["10.1.1.7/24", "2001:db8::1/32"] {
            assert!(with_host_bits(ambiguous).is_some(), "{ambiguous}");
        }
    }

    #[test]
    fn ipv6_ends_are_bracketed() {
        // Without brackets, the port cannot be distinguished from the address.
        assert_eq!(end("2001:db8::1", Some(80)), "[2001:db8::1]:80");
        assert_eq!(end("10.0.0.1", Some(80)), "10.0.0.1:80");
        assert_eq!(end("10.0.0.1", None), "10.0.0.1");
    }
}
