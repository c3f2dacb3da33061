//! Sends the records of rules with `log = true` to stderr as structured events, and to every configured
//! syslog server and IPFIX collector. Each destination has its own rate limit.

use super::ipfix::{ExportedFlow, IpfixTarget};
use super::rate_limit::{RateLimiter, RecordPriority};
use super::record::{self, WallClockConverter};
use super::send::{LogStats, SyslogTarget};
use super::syslog::{RecordKind, SyslogEncoder};
use super::tunnel::TunnelRecord;
use crate::core::display::NameResolver;
use crate::policy::PolicyStore;
use crate::telemetry::log_queue;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidegate_api::FlowRecord;
use tidegate_config::Config;
use tidegate_dataplane::engine::{EngineEvent, SessionEventKind};
use tidegate_health::condition::Condition;
use tidegate_netlink::MirrorHandle;
use tidegate_rules::Action;
use tokio::task::JoinSet;

/// All destinations of flow log records.
pub(crate) struct FlowLogs {
    node_name: String,
    port_names: Vec<String>,
    stderr_limiter: RateLimiter,
    stderr_sent_records: AtomicU64,
    stderr_dropped_records: AtomicU64,
    syslog_servers: Vec<SyslogTarget>,
    ipfix_collectors: Vec<IpfixTarget>,
}

impl FlowLogs {
    /// Creates the configured destinations, and spawns a task for each server and collector.
    pub(crate) fn start(config: &Config, mirror: &MirrorHandle, tasks: &mut JoinSet<()>) -> FlowLogs {
        FlowLogs {
            node_name: config.name.clone(),
            port_names: config.ports.iter().map(|p| p.name.clone()).collect(),
            stderr_limiter: RateLimiter::new(config.log_rate_per_s),
            stderr_sent_records: AtomicU64::new(0),
            stderr_dropped_records: AtomicU64::new(0),
            syslog_servers: config
                .syslog
                .iter()
                .map(|s| SyslogTarget::start(s, SyslogEncoder::new(&config.name, s), tasks))
                .collect(),
            ipfix_collectors: config.ipfix.iter().map(|it| IpfixTarget::start(it, mirror, tasks)).collect(),
        }
    }

    /// Returns the counters of each destination.
    pub(crate) fn stats(&self) -> Vec<LogStats> {
        let stderr = LogStats {
            target: "stderr".to_owned(),
            sent_records: self.stderr_sent_records.load(Ordering::Relaxed),
            dropped_records: self.stderr_dropped_records.load(Ordering::Relaxed),
            failed_records: 0,
        };
        let servers = self.syslog_servers.iter().map(SyslogTarget::stats);
        std::iter::once(stderr)
            .chain(servers)
            .chain(self.ipfix_collectors.iter().map(IpfixTarget::stats))
            .collect()
    }

    pub(crate) fn conditions(&self) -> impl Iterator<Item = Condition> {
        self.syslog_servers.iter().filter_map(SyslogTarget::condition)
    }

    /// Logs that a tunnel came up or went down, with its user and addresses.
    pub(crate) fn log_tunnel(&self, record: &TunnelRecord) {
        let now = Instant::now();
        if let Some(dropped) =
            self.stderr_limiter.try_admit_taking_suppressed_count(RecordPriority::Normal, now)
        {
            self.stderr_sent_records.fetch_add(1, Ordering::Relaxed);
            let [event, _, message] = record.event_name_msgid_and_text();
            tracing::info!(
                target: "tidegate::flow",
                event,
                user = record.user,
                group = record.auth_group,
                device = record.device,
                app = record.app,
                source = record.outer_address,
                addresses = record.inner_addresses.join(" "),
                duration_s = record.duration_s,
                left_out = (dropped > 0).then_some(dropped),
                "{message}"
            );
        } else {
            self.stderr_dropped_records.fetch_add(1, Ordering::Relaxed);
        }
        for server in &self.syslog_servers {
            if let Some(dropped) = server.try_admit_taking_suppressed_count(RecordPriority::Normal, now) {
                server.send_tunnel_record(record, dropped);
            }
        }
    }

    /// Counts events that were dropped before it was known whether they should be logged.
    pub(super) fn count_dropped_events(&self, count: u64) {
        self.stderr_limiter.add_to_suppressed_count(count);
        self.stderr_dropped_records.fetch_add(count, Ordering::Relaxed);
        self.syslog_servers.iter().for_each(|s| s.count_dropped(count));
        self.ipfix_collectors.iter().for_each(|it| it.count_dropped(count));
    }

    /// Reports the number of dropped records to stderr and to each syslog server, once that destination's
    /// rate limit window has ended. IPFIX collectors get no such report.
    pub(super) fn report_dropped_records(&self, now: Instant) {
        if let Some(dropped) = self.stderr_limiter.take_suppressed_count_after_window(now) {
            tracing::info!(left_out = dropped, "session log records were dropped");
        }
        self.syslog_servers.iter().for_each(|s| s.report_dropped_records(now));
    }

    /// Exports an engine event to the IPFIX collectors and, if the policy requests it, logs it to stderr and
    /// syslog. The log record is built only if some destination's rate limit admits it.
    pub(super) fn log_event(
        &self,
        event: &EngineEvent,
        policy: &PolicyStore,
        clock: WallClockConverter,
        now: Instant,
    ) {
        let priority = RecordPriority::of_event(event);
        if !self.ipfix_collectors.is_empty()
            && let Some(flow) = ExportedFlow::from_event(event, clock)
        {
            self.ipfix_collectors.iter().for_each(|it| it.queue_flow(&flow, priority, now));
        }
        let kind = match event {
            EngineEvent::Session(e) if e.is_rule_logging_enabled => match e.kind {
                SessionEventKind::Created => RecordKind::Create,
                SessionEventKind::Ended(_) => RecordKind::Close,
                SessionEventKind::StateChanged { .. } => return,
            },
            EngineEvent::Refused(e) if e.action == Action::Reject => RecordKind::Reject,
            EngineEvent::Refused(_) => RecordKind::Deny,
            _ => return,
        };
        // The log counts and reports the other records that do not fit its queue.
        let stderr_admission = if priority == RecordPriority::Normal
            || priority.fits_queue(log_queue::free_slots(), log_queue::MAX_QUEUED_LINES)
        {
            self.stderr_limiter.try_admit_taking_suppressed_count(priority, now)
        } else {
            self.stderr_limiter.add_to_suppressed_count(1);
            None
        };
        if stderr_admission.is_none() {
            self.stderr_dropped_records.fetch_add(1, Ordering::Relaxed);
        }
        let servers = self
            .syslog_servers
            .iter()
            .filter_map(|s| s.try_admit_taking_suppressed_count(priority, now).map(|dropped| (s, dropped)));
        let servers: Vec<_> = servers.collect();
        if stderr_admission.is_none() && servers.is_empty() {
            return;
        }
        let names = NameResolver {
            name_registry: policy.name_registry(),
            port_names: self.port_names.clone(),
            zone_names_by_port: Vec::new(),
            policy: None,
            local_node_name: self.node_name.clone(),
            node_names: Default::default(),
            cluster_view: None,
            replicated_protocols: None,
        };
        let record = match event {
            EngineEvent::Session(e) => record::session_record(e, &names, clock),
            EngineEvent::Refused(e) => record::refused_flow_record(e, &names, clock),
            _ => return,
        };
        if let Some(dropped) = stderr_admission {
            self.stderr_sent_records.fetch_add(1, Ordering::Relaxed);
            log_to_stderr(kind, &record, dropped);
        }
        for (server, dropped) in servers {
            server.send(kind, &record, dropped);
        }
    }
}

/// Writes a record to stderr in the configured log format.
fn log_to_stderr(kind: RecordKind, record: &FlowRecord, dropped: u64) {
    tracing::info!(
        target: "tidegate::flow",
        event = kind.name(),
        session = record.session_id,
        reason = record.end_reason,
        start = record.started_at,
        end = (kind == RecordKind::Close).then_some(record.time.as_str()),
        duration_s = record.duration_s,
        displaced = record.displaced,
        idle_s = record.idle_s,
        protocol = record.protocol,
        source = record.source,
        source_port = record.source_port,
        destination = record.destination,
        destination_port = record.destination_port,
        nat_source = record.nat_source,
        nat_source_port = record.nat_source_port,
        nat_destination = record.nat_destination,
        nat_destination_port = record.nat_destination_port,
        from_zone = record.from_zone,
        to_zone = record.to_zone,
        ingress_port = record.ingress_port,
        egress_port = record.egress_port,
        policy = record.policy_rule,
        application = record.application,
        state = record.state,
        packets = record.packets,
        bytes = record.bytes,
        reply_packets = record.reply_packets,
        reply_bytes = record.reply_bytes,
        left_out = (dropped > 0).then_some(dropped),
        "{}",
        kind.message_text()
    );
}
