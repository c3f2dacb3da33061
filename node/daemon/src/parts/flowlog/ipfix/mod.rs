//! Flow export to one collector: IPFIX (RFC 7011) over UDP, with the NAT events of RFC 8158.
//!
//! Flows wait in a bounded queue. When it is full they are left out and counted; nothing else waits for it.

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

/// Flows that wait for a collector: 2 MB at most.
const QUEUE: usize = 16_384;
/// Flows that are written at a time.
const BATCH: usize = 256;

/// One collector.
pub(super) struct IpfixTarget {
    name: String,
    sessions: ExportedSessions,
    bound: RateBound,
    queue: mpsc::Sender<Flow>,
    counts: Arc<LogCounts>,
}

impl IpfixTarget {
    /// Starts the task that sends.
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

    /// Events that were lost before they came here.
    pub(super) fn left_out(&self, count: u64) {
        self.counts.left_out(count);
    }

    /// Queues a flow, if this collector wants it and may have one more.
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
    // Over UDP nobody knows when a collector has started anew (RFC 7011 section 8.4).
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
            // A machine that refused a datagram has no collector that could know them.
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
