//! Sends the records of rules with `log = true` to stderr as structured events, and to every configured
//! syslog server and IPFIX collector. Each destination has its own rate limit.

use super::bound::RateBound;
use super::ipfix::{Flow, IpfixTarget};
use super::record::{self, WallClock};
use super::send::{LogNumbers, SyslogTarget};
use super::syslog::{Encoder, RecordKind};
use super::tunnel::TunnelRecord;
use crate::parts::policy::PolicyStore;
use crate::parts::view::NamesView;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidegate_api::FlowRecord;
use tidegate_config::Config;
use tidegate_dataplane::engine::{Event, Happened};
use tidegate_netlink::MirrorHandle;
use tidegate_rules::Action;
use tokio::task::JoinSet;

/// All destinations of flow log records.
pub(crate) struct Logs {
    node: String,
    ports: Vec<String>,
    stderr: RateBound,
    stderr_sent: AtomicU64,
    stderr_left_out: AtomicU64,
    servers: Vec<SyslogTarget>,
    collectors: Vec<IpfixTarget>,
}

impl Logs {
    /// Creates the configured destinations, and spawns a task for each server and collector.
    pub(crate) fn start(config: &Config, mirror: &MirrorHandle, tasks: &mut JoinSet<()>) -> Logs {
        Logs {
            node: config.name.clone(),
            ports: config.ports.iter().map(|p| p.name.clone()).collect(),
            stderr: RateBound::new(config.log_rate_per_s),
            stderr_sent: AtomicU64::new(0),
            stderr_left_out: AtomicU64::new(0),
            servers: config
                .syslog
                .iter()
                .map(|s| SyslogTarget::start(s, Encoder::new(&config.name, s), tasks))
                .collect(),
            collectors: config.ipfix.iter().map(|it| IpfixTarget::start(it, mirror, tasks)).collect(),
        }
    }

    /// Returns the counters of each destination.
    pub(crate) fn numbers(&self) -> Vec<LogNumbers> {
        let stderr = LogNumbers {
            target: "stderr".to_owned(),
            sent: self.stderr_sent.load(Ordering::Relaxed),
            left_out: self.stderr_left_out.load(Ordering::Relaxed),
            failed: 0,
        };
        let servers = self.servers.iter().map(SyslogTarget::numbers);
        std::iter::once(stderr)
            .chain(servers)
            .chain(self.collectors.iter().map(IpfixTarget::numbers))
            .collect()
    }

    /// Logs that a tunnel came up or went down, with its user and addresses.
    pub(crate) fn tunnel(&self, r: &TunnelRecord) {
        let now = Instant::now();
        if let Some(left_out) = self.stderr.admit(now) {
            self.stderr_sent.fetch_add(1, Ordering::Relaxed);
            let [event, _, words] = r.names();
            tracing::info!(
                target: "tidegate::flow",
                event,
                user = r.user,
                group = r.group,
                device = r.device,
                app = r.app,
                source = r.source,
                addresses = r.addresses.join(" "),
                duration_s = r.duration_s,
                left_out = (left_out > 0).then_some(left_out),
                "{words}"
            );
        } else {
            self.stderr_left_out.fetch_add(1, Ordering::Relaxed);
        }
        for server in &self.servers {
            if let Some(left_out) = server.admit(now) {
                server.send_tunnel(r, left_out);
            }
        }
    }

    /// Counts events that were dropped before it was known whether they should be logged.
    pub(super) fn left_out(&self, count: u64) {
        self.stderr.add_left_out(count);
        self.stderr_left_out.fetch_add(count, Ordering::Relaxed);
        self.servers.iter().for_each(|s| s.left_out(count));
        self.collectors.iter().for_each(|it| it.left_out(count));
    }

    /// Reports the number of dropped records to stderr and to each syslog server, once that destination's
    /// rate limit window has ended. IPFIX collectors get no such report.
    pub(super) fn owed(&self, now: Instant) {
        if let Some(left_out) = self.stderr.owed(now) {
            tracing::info!(left_out, "session log records were dropped");
        }
        self.servers.iter().for_each(|s| s.owed(now));
    }

    /// Exports an engine event to the IPFIX collectors and, if the policy requests it, logs it to stderr and
    /// syslog. The log record is built only if some destination's rate limit admits it.
    pub(super) fn pass(&self, event: &Event, policy: &PolicyStore, clock: WallClock, now: Instant) {
        if !self.collectors.is_empty()
            && let Some(flow) = Flow::of(event, clock)
        {
            self.collectors.iter().for_each(|it| it.send(&flow, now));
        }
        let kind = match event {
            Event::Session(e) if e.logged => match e.what {
                Happened::Created => RecordKind::Create,
                Happened::Ended(_) => RecordKind::Close,
                Happened::Changed { .. } => return,
            },
            Event::Refused(e) if e.action == Action::Reject => RecordKind::Reject,
            Event::Refused(_) => RecordKind::Deny,
            _ => return,
        };
        let stderr = self.stderr.admit(now);
        if stderr.is_none() {
            self.stderr_left_out.fetch_add(1, Ordering::Relaxed);
        }
        let servers = self.servers.iter().filter_map(|s| s.admit(now).map(|left_out| (s, left_out)));
        let servers: Vec<_> = servers.collect();
        if stderr.is_none() && servers.is_empty() {
            return;
        }
        let names = NamesView {
            names: policy.names(),
            ports: self.ports.clone(),
            zones: Vec::new(),
            policy: None,
            node: self.node.clone(),
            nodes: Default::default(),
            view: None,
            replicated: None,
        };
        let record = match event {
            Event::Session(e) => record::session(e, &names, clock),
            Event::Refused(e) => record::refused(e, &names, clock),
            _ => return,
        };
        if let Some(left_out) = stderr {
            self.stderr_sent.fetch_add(1, Ordering::Relaxed);
            print(kind, &record, left_out);
        }
        for (server, left_out) in servers {
            server.send(kind, &record, left_out);
        }
    }
}

/// Writes a record to stderr in the configured log format.
fn print(kind: RecordKind, r: &FlowRecord, left_out: u64) {
    tracing::info!(
        target: "tidegate::flow",
        event = kind.name(),
        session = r.id,
        reason = r.reason,
        start = r.started_at,
        end = (kind == RecordKind::Close).then_some(r.time.as_str()),
        duration_s = r.duration_s,
        protocol = r.protocol,
        source = r.source,
        source_port = r.source_port,
        destination = r.destination,
        destination_port = r.destination_port,
        nat_source = r.nat_source,
        nat_source_port = r.nat_source_port,
        nat_destination = r.nat_destination,
        nat_destination_port = r.nat_destination_port,
        from_zone = r.from_zone,
        to_zone = r.to_zone,
        ingress_port = r.ingress_port,
        egress_port = r.egress_port,
        policy = r.policy,
        application = r.application,
        state = r.state,
        packets = r.packets,
        bytes = r.bytes,
        reply_packets = r.reply_packets,
        reply_bytes = r.reply_bytes,
        left_out = (left_out > 0).then_some(left_out),
        "{}",
        kind.words()
    );
}
