//! Sends the records of rules with `log = true` to stderr as structured events, and to every configured
//! syslog server and IPFIX collector. Stderr discards what exceeds its rate, and the others have a backlog.

use super::backlog::{Backlog, DroppedEvents, RecordContent, Subscription};
use super::feed::{Feed, SharedBacklog};
use super::ipfix::run_exporter;
use super::rate_limit::{RateLimiter, RecordPriority};
use super::record::{RecordBuilder, WallClockConverter};
use super::ring::{EXTRA_RING_BYTES_MAX, RING_POLL_INTERVAL};
use super::send::{LogCounters, LogStats, SyslogMessages, spawn_syslog_sender};
use super::syslog::{RecordKind, SyslogEncoder};
use super::tunnel::TunnelRecord;
use crate::telemetry::log_queue;
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tidegate_api::FlowRecord;
use tidegate_config::{Config, ExportedSessionScope};
use tidegate_dataplane::engine::EngineEvent;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_health::condition::Condition;
use tidegate_netlink::MirrorHandle;
use tidegate_util::lock;
use tokio::task::JoinSet;

/// Together with the larger rings, the backlog of all servers and collectors takes at most 32 MB.
pub(super) const BACKLOG_BYTES_MAX: usize = 32_000_000 - EXTRA_RING_BYTES_MAX;
/// The longest that a backlog may delay a stop, and a rate that sends a full backlog in this time.
const STOP_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
const STOP_FLUSH_RATE_PER_S: u32 = 20_000;

/// All destinations of flow log records.
pub(crate) struct FlowLogs {
    builder: Arc<RecordBuilder>,
    stderr_limiter: RateLimiter,
    stderr_sent_records: AtomicU64,
    stderr_dropped_records: AtomicU64,
    backlog: Arc<SharedBacklog>,
    /// The names and counters of the servers and collectors, in the order of the backlog's queues.
    destinations: Vec<(String, Arc<LogCounters>)>,
}

impl FlowLogs {
    /// Creates the configured destinations, and spawns a task for each server and collector.
    pub(crate) fn start(
        config: &Config,
        mirror: &MirrorHandle,
        engine_clock: UptimeClock,
        tasks: &mut JoinSet<()>,
    ) -> FlowLogs {
        let clock = WallClockConverter { engine_clock };
        let servers = config.syslog.iter().map(|it| (Subscription::Syslog, it.rate_per_s));
        let collectors = config.ipfix.iter().map(|it| match it.sessions {
            ExportedSessionScope::All => (Subscription::AllFlows, it.rate_per_s),
            ExportedSessionScope::Logged => (Subscription::LoggedFlows, it.rate_per_s),
        });
        let subscriptions: Vec<(Subscription, u32)> = servers.chain(collectors).collect();
        let port_names: Vec<String> = config.ports.iter().map(|p| p.name.clone()).collect();
        let mut logs = FlowLogs {
            builder: Arc::new(RecordBuilder { node_name: config.name.clone(), port_names, clock }),
            stderr_limiter: RateLimiter::new(config.log_rate_per_s),
            stderr_sent_records: AtomicU64::new(0),
            stderr_dropped_records: AtomicU64::new(0),
            backlog: SharedBacklog::new(Backlog::new(&subscriptions, BACKLOG_BYTES_MAX), clock),
            destinations: Vec::new(),
        };
        for server in &config.syslog {
            let (feed, counters) =
                logs.add_destination(format!("{}:{}", server.transport.into_str(), server.server));
            let encoder: SyslogEncoder = SyslogEncoder::new(&config.name, server);
            let messages = SyslogMessages { feed, builder: logs.builder.clone(), encoder };
            spawn_syslog_sender(server, messages, counters, tasks);
        }
        for collector in &config.ipfix {
            let (feed, counters) = logs.add_destination(format!("ipfix:{}", collector.collector));
            tasks.spawn(run_exporter(*collector, feed, mirror.clone(), counters).boxed());
        }
        logs
    }

    fn add_destination(&mut self, name: String) -> (Feed, Arc<LogCounters>) {
        let feed = Feed { backlog: self.backlog.clone(), destination: self.destinations.len() };
        let counters: Arc<LogCounters> = Arc::default();
        self.destinations.push((name, counters.clone()));
        (feed, counters)
    }

    /// Returns the counters of each destination.
    pub(crate) fn stats(&self) -> Vec<LogStats> {
        let stderr = LogStats {
            target: "stderr".to_owned(),
            sent_records: self.stderr_sent_records.load(Ordering::Relaxed),
            dropped_records: self.stderr_dropped_records.load(Ordering::Relaxed),
            failed_records: 0,
        };
        let backlog = self.backlog.lock();
        let others = std::iter::zip(&self.destinations, backlog.queues())
            .map(|((name, counters), queue)| counters.stats(name, queue.discarded_records()));
        std::iter::once(stderr).chain(others).collect()
    }

    pub(crate) fn conditions(&self) -> Vec<Condition> {
        let mut conditions: Vec<Condition> = Vec::new();
        for ((name, counters), queue) in std::iter::zip(&self.destinations, self.backlog.lock().queues()) {
            if let Some(error) = lock(&counters.error).clone() {
                conditions.push(Condition::SyslogUnreachable { server: name.clone(), error });
            }
            if queue.has_lost_session_records(self.backlog.now()) {
                conditions.push(Condition::LogRecordsLost { target: name.clone() });
            }
        }
        conditions
    }

    /// Sends the backlog quickly, because the daemon is about to stop. Does not wait for a dead server.
    pub(crate) async fn flush_before_stop(&self) {
        if self.destinations.is_empty() {
            return;
        }
        self.backlog.lock().raise_rates(STOP_FLUSH_RATE_PER_S);
        let is_sending = || {
            let now: Now = self.backlog.now();
            self.backlog.lock().queues().iter().any(|queue| queue.len() > 0 && !queue.is_stalled(now))
        };
        let deadline: Instant = Instant::now() + STOP_FLUSH_TIMEOUT;
        // The latest events are still in the rings.
        tokio::time::sleep(2 * RING_POLL_INTERVAL).await;
        while is_sending() && Instant::now() < deadline {
            tokio::time::sleep(RING_POLL_INTERVAL).await;
        }
    }

    /// Warns of the records that the stopped senders have left behind.
    pub(crate) fn report_unsent_records(&self) {
        for ((name, _), queue) in std::iter::zip(&self.destinations, self.backlog.lock().queues()) {
            if queue.len() > 0 {
                let (destination, left_out) = (name.as_str(), queue.len());
                tracing::warn!(destination, left_out, "session log records were not sent before the stop");
            }
        }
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
        self.backlog.lock().push(&RecordContent::Tunnel(Box::new(record.clone())), self.backlog.now());
        self.backlog.wake_senders();
    }

    /// Counts events that were dropped before they reached any destination.
    pub(super) fn count_dropped_events(&self, dropped: DroppedEvents) {
        self.stderr_limiter.add_to_suppressed_count(dropped.all);
        self.stderr_dropped_records.fetch_add(dropped.all, Ordering::Relaxed);
        self.backlog.lock().count_dropped_events(dropped, self.backlog.now());
    }

    /// Queues engine events for the servers and collectors and, if the policy requests it, logs them to stderr. `names`
    /// must be at least as new as the events. Call this regularly even without events, to report discarded records.
    pub(super) fn log_events(&self, events: impl Iterator<Item = EngineEvent>, names: &Arc<NameRegistry>) {
        let (now, queued_at): (Instant, Now) = (Instant::now(), self.backlog.now());
        if let Some(dropped) = self.stderr_limiter.take_suppressed_count_after_window(now) {
            tracing::info!(left_out = dropped, "session log records were dropped");
        }
        self.backlog.lock().set_names(names.clone());
        for event in events {
            self.backlog.lock().push(&RecordContent::Event(event), queued_at);
            if RecordKind::of_event(&event).is_some() {
                self.offer_to_stderr(&event, names, now);
            }
        }
        self.backlog.wake_senders();
    }

    /// Builds and writes an event's record if the rate admits it.
    fn offer_to_stderr(&self, event: &EngineEvent, names: &Arc<NameRegistry>, now: Instant) {
        let priority: RecordPriority = RecordPriority::of_event(event);
        // The log counts and reports the other records that do not fit its queue.
        let admission: Option<u64> = if !priority.is_denial()
            || priority.fits_queue(log_queue::free_slots(), log_queue::MAX_QUEUED_LINES)
        {
            self.stderr_limiter.try_admit_taking_suppressed_count(priority, now)
        } else {
            self.stderr_limiter.add_to_suppressed_count(1);
            None
        };
        if let Some(dropped) = admission
            && let Some((kind, record)) = self.builder.build(event, names.clone())
        {
            self.stderr_sent_records.fetch_add(1, Ordering::Relaxed);
            log_to_stderr(kind, &record, dropped);
        } else {
            self.stderr_dropped_records.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Writes a record to stderr in the configured log format.
fn log_to_stderr(kind: RecordKind, record: &FlowRecord, dropped: u64) {
    tracing::info!(
        target: "tidegate::flow",
        event = kind.into_str(),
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
        source_mac = record.source_mac,
        left_out = (dropped > 0).then_some(dropped),
        "{}",
        kind.message_text()
    );
}
