//! Exports flows to one collector as IPFIX (RFC 7011) over UDP, with the NAT events of RFC 8158.

mod message;
#[cfg(test)]
mod tests;

use super::backlog::{NextRecord, QueuedRecord, RecordContent};
use super::feed::Feed;
use super::send::{LogCounters, UdpSender};
use message::{ExportedFlow, IpfixMessageEncoder};
use std::sync::Arc;
use std::time::Duration;
use tidegate_config::IpfixConfig;
use tidegate_dataplane::route::PortId;
use tidegate_netlink::MirrorHandle;
use tidegate_util::unix_ms;
use tokio::time::MissedTickBehavior;

/// Maximum number of flows to dequeue at a time.
const DEQUEUE_BATCH_SIZE: usize = 256;

/// Waits for a flow, and adds it to `flows` with those that the rate allows at once.
async fn receive_flows(feed: &Feed, flows: &mut Vec<ExportedFlow>) {
    let (first, _) = feed.next().await;
    let further = std::iter::from_fn(|| match feed.try_next() {
        NextRecord::Record(record, _) => Some(record),
        _ => None,
    });
    let export = |record: QueuedRecord| match &record.content {
        RecordContent::Event(event) => ExportedFlow::from_event(event, feed.backlog.clock),
        RecordContent::Tunnel(_) => None,
    };
    flows.extend(first.into_iter().chain(further).take(DEQUEUE_BATCH_SIZE).filter_map(export));
}

/// Sends the flows of `feed` to the collector. Never returns.
pub(super) async fn run_exporter(
    config: IpfixConfig,
    feed: Feed,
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
            () = receive_flows(&feed, &mut flows) => {}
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
