//! Exports flows to one collector as IPFIX (RFC 7011) over UDP, with the NAT events of RFC 8158.
//!
//! Flows wait in a bounded queue. When the queue is full, flows are dropped and counted, so a collector never
//! blocks the daemon.

mod message;
#[cfg(test)]
mod tests;

pub(super) use message::ExportedFlow;

use super::rate_limit::{RateLimiter, RecordPriority};
use super::send::{LogCounters, LogStats, UdpSender};
use message::IpfixMessageEncoder;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_config::{ExportedSessionScope, IpfixConfig};
use tidegate_dataplane::route::PortId;
use tidegate_netlink::MirrorHandle;
use tidegate_util::unix_ms;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

/// Queue capacity per collector in flows (at most 2 MB).
const QUEUE_CAPACITY: usize = 16_384;
/// Maximum number of flows to dequeue at a time.
const DEQUEUE_BATCH_SIZE: usize = 256;

/// The queue and counters for one IPFIX collector.
pub(super) struct IpfixTarget {
    name: String,
    session_export_scope: ExportedSessionScope,
    rate_limiter: RateLimiter,
    queue: mpsc::Sender<ExportedFlow>,
    counters: Arc<LogCounters>,
}

impl IpfixTarget {
    /// Spawns the export task.
    pub(super) fn start(config: &IpfixConfig, mirror: &MirrorHandle, tasks: &mut JoinSet<()>) -> IpfixTarget {
        let (queue, flows) = mpsc::channel(QUEUE_CAPACITY);
        let counters = Arc::<LogCounters>::default();
        tasks.spawn(run_exporter(*config, flows, mirror.clone(), counters.clone()));
        let name = format!("ipfix:{}", config.collector);
        IpfixTarget {
            name,
            session_export_scope: config.sessions,
            rate_limiter: RateLimiter::new(config.rate_per_s),
            queue,
            counters,
        }
    }

    pub(super) fn stats(&self) -> LogStats {
        self.counters.stats(&self.name)
    }

    /// Counts events that were dropped before they reached this target.
    pub(super) fn count_dropped(&self, count: u64) {
        self.counters.count_dropped(count);
    }

    /// Queues a flow if this collector is configured for it. Drops and counts the flow if the rate limit is
    /// reached or the queue is full.
    pub(super) fn queue_flow(&self, flow: &ExportedFlow, priority: RecordPriority, now: Instant) {
        let is_wanted = flow.policy_requests_log || self.session_export_scope == ExportedSessionScope::All;
        if is_wanted
            && (!priority.fits_queue(self.queue.capacity(), QUEUE_CAPACITY)
                || self.rate_limiter.try_admit_taking_suppressed_count(priority, now).is_none()
                || self.queue.try_send(*flow).is_err())
        {
            self.counters.count_dropped(1);
        }
    }
}

async fn run_exporter(
    config: IpfixConfig,
    mut queue: mpsc::Receiver<ExportedFlow>,
    mirror: MirrorHandle,
    counters: Arc<LogCounters>,
) {
    let (mut exporter, mut sender) =
        (IpfixMessageEncoder::new(config.observation_domain), UdpSender::new(config.collector));
    // A collector restart cannot be detected over UDP, so resend the templates periodically (RFC 7011 section
    // 8.4).
    let mut template_refresh = tokio::time::interval(Duration::from_secs(config.template_interval_s.into()));
    template_refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut flows, mut templates_sent) = (Vec::new(), false);
    loop {
        tokio::select! {
            biased;
            _ = template_refresh.tick() => templates_sent = false,
            count = queue.recv_many(&mut flows, DEQUEUE_BATCH_SIZE) => if count == 0 { return },
        }
        let forwarding = mirror.subscribe_updates().borrow().forwarding_state.clone();
        let ifindex = |port: PortId| Some(forwarding.ports.get(usize::from(port.0))?.link.as_ref()?.ifindex);
        let now_s = (unix_ms() / 1_000) as u32;
        let mut rest = flows.as_slice();
        loop {
            // A refused datagram means that no collector was listening. A collector that has started since
            // then needs the templates.
            if !templates_sent || sender.take_send_failure() {
                templates_sent = sender.send(&exporter.encode_templates(now_s)).await;
            }
            if rest.is_empty() {
                break;
            }
            let (message, count) = exporter.encode_flows(rest, now_s, ifindex);
            counters.count_send_result(sender.send(&message).await, count as u64);
            rest = &rest[count..];
        }
        flows.clear();
    }
}
