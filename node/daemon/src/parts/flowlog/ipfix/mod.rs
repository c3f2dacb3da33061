//! Exports flows to one collector as IPFIX (RFC 7011) over UDP, with the NAT events of RFC 8158.
//!
//! Flows wait in a bounded queue. When the queue is full, flows are dropped and counted, so a collector never
//! blocks the daemon.

mod message;
#[cfg(test)]
mod tests;

pub(super) use message::Flow;

use super::bound::RateBound;
use super::send::{LogCounts, LogNumbers, UdpWay};
use message::Exporter;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidegate_api::moment::unix_ms;
use tidegate_config::{ExportedSessions, IpfixConfig};
use tidegate_dataplane::route::PortId;
use tidegate_netlink::MirrorHandle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

/// Queue capacity per collector in flows (at most 2 MB).
const QUEUE: usize = 16_384;
/// Maximum number of flows to dequeue at a time.
const BATCH: usize = 256;

/// The queue and counters for one IPFIX collector.
pub(super) struct IpfixTarget {
    name: String,
    sessions: ExportedSessions,
    bound: RateBound,
    queue: mpsc::Sender<Flow>,
    counts: Arc<LogCounts>,
}

impl IpfixTarget {
    /// Spawns the export task.
    pub(super) fn start(config: &IpfixConfig, mirror: &MirrorHandle, tasks: &mut JoinSet<()>) -> IpfixTarget {
        let (queue, flows) = mpsc::channel(QUEUE);
        let counts = Arc::<LogCounts>::default();
        tasks.spawn(export(*config, flows, mirror.clone(), counts.clone()));
        let name = format!("ipfix:{}", config.collector);
        IpfixTarget {
            name,
            sessions: config.sessions,
            bound: RateBound::new(config.rate_per_s),
            queue,
            counts,
        }
    }

    pub(super) fn numbers(&self) -> LogNumbers {
        self.counts.numbers(&self.name)
    }

    /// Counts events that were dropped before they reached this target.
    pub(super) fn left_out(&self, count: u64) {
        self.counts.left_out(count);
    }

    /// Queues a flow if this collector is configured for it. Drops and counts the flow if the rate limit is
    /// reached or the queue is full.
    pub(super) fn send(&self, flow: &Flow, now: Instant) {
        let is_wanted = flow.is_logged || self.sessions == ExportedSessions::All;
        if is_wanted && (self.bound.admit(now).is_none() || self.queue.try_send(*flow).is_err()) {
            self.counts.left_out(1);
        }
    }
}

async fn export(
    config: IpfixConfig,
    mut queue: mpsc::Receiver<Flow>,
    mirror: MirrorHandle,
    counts: Arc<LogCounts>,
) {
    let (mut exporter, mut way) = (Exporter::new(config.observation_domain), UdpWay::new(config.collector));
    // A collector restart cannot be detected over UDP, so resend the templates periodically (RFC 7011 section
    // 8.4).
    let mut refresh = tokio::time::interval(Duration::from_secs(config.template_interval_s.into()));
    refresh.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut flows, mut has_templates) = (Vec::new(), false);
    loop {
        tokio::select! {
            biased;
            _ = refresh.tick() => has_templates = false,
            count = queue.recv_many(&mut flows, BATCH) => if count == 0 { return },
        }
        let derived = mirror.updates().borrow().derived.clone();
        let ifindex = |port: PortId| Some(derived.ports.get(usize::from(port.0))?.link.as_ref()?.index);
        let now_s = (unix_ms() / 1_000) as u32;
        let mut rest = flows.as_slice();
        loop {
            // A refused datagram means that no collector was listening. A collector that has started since
            // then needs the templates.
            if !has_templates || way.was_refused() {
                has_templates = way.send(&exporter.templates(now_s)).await;
            }
            if rest.is_empty() {
                break;
            }
            let (message, count) = exporter.data(rest, now_s, ifindex);
            counts.done(way.send(&message).await, count as u64);
            rest = &rest[count..];
        }
        flows.clear();
    }
}
