//! Handles `request::WatchDrops`: streams the dropped flows of all nodes as JSON lines until the client
//! disconnects.

use super::cluster_wide;
use super::query::{self, SessionFilterNames};
use super::taps::{DROP_POLL_INTERVAL, NodeTaps, l4_ports_for_display, port_name, xdp_and_kernel_drops};
use super::targets::{QueryTargets, select_targets};
use crate::commands::error::StreamResult;
use crate::commands::json_lines::{ChunkSender, encode_line, stream_lines};
use crate::commands::relay;
use crate::commands::relay::{LocalStream, RelayedEndpoint};
use crate::core::display::{NameResolver, protocol_name};
use crate::core::source_route::describe_source_route;
use crate::node::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::WatchDrops;
use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_api::{DropLine, DroppedFlow, SessionQuery};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{PacketDisposition, TappedPacket};
use tidegate_dataplane::route::RouteSnapshot;
use tidegate_util::unix_ms;
use tokio::time::{Instant, sleep};

/// Interval at which repeated drops of the same flow are reported.
const REPEAT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of dropped flows that a node tracks and reports at a time. Drops of further flows are only
/// counted.
const MAX_TRACKED_FLOWS: usize = 1_000;

impl RelayedEndpoint for WatchDrops {
    type ResponseLine = DropLine;
}

pub(crate) async fn watch(node: Arc<Node>, query: SessionQuery) -> StreamResult {
    let filter = query::parse_filter_rejecting_sort_limit(&query, &SessionFilterNames::from_node(&node))?;
    let QueryTargets { includes_local, remote_members } = match query.local_table_only {
        true => QueryTargets { includes_local: true, remote_members: Vec::new() },
        false => select_targets(&node, &query)?,
    };
    let taps = match includes_local {
        true => Some(NodeTaps::open_for_drops(&node, filter).await?),
        false => None,
    };
    let forwarded_query = cluster_wide::query_for_peers(&query);
    let is_unfiltered = forwarded_query.is_unfiltered();
    Ok(stream_lines(move |sender| async move {
        let local = taps.map(|taps| LocalStream {
            unanswered_workers: taps.unanswered_workers.clone(),
            producer: stream_local_drops(&node, taps, is_unfiltered, &sender),
        });
        relay::merge_streams(&node, local, remote_members, WatchDrops, forwarded_query, &sender).await;
    }))
}

/// Streams only this node's drops, on behalf of another member.
pub(crate) async fn watch_on_member_request(node: Arc<Node>, query: SessionQuery) -> StreamResult {
    watch(node, SessionQuery { local_table_only: true, ..query }).await
}

/// Streams this node's drops. If `is_unfiltered` is true, also reports drops that are only visible in counters.
async fn stream_local_drops(node: &Node, mut taps: NodeTaps, is_unfiltered: bool, sender: &ChunkSender) {
    let read_untapped_drops = || {
        let (service, refused, _) = node.zone_services_status.drop_reason_count_and_description();
        let mut counters = xdp_and_kernel_drops(node);
        counters.push((service, refused));
        counters
    };
    let (mut flows, mut counts, mut repeats_reported_at) =
        (DroppedFlows::default(), read_untapped_drops(), Instant::now());
    while !sender.is_closed() {
        sleep(DROP_POLL_INTERVAL).await;
        let Some(buffers) = taps.swap_buffers(usize::MAX).await else { return };
        let mut due = Vec::new();
        for buffer in buffers {
            flows.drops_omitted_from_output += buffer.missed_packets;
            due.extend(
                buffer
                    .packets()
                    .filter(|(packet, _)| flows.record_and_check_new_flow(packet))
                    .map(|(packet, _)| (*packet, 1)),
            );
        }
        let mut counter_lines = Vec::new();
        if repeats_reported_at.elapsed() >= REPEAT_REPORT_INTERVAL {
            repeats_reported_at = Instant::now();
            due.extend(flows.take_repeated_drop_counts());
            counter_lines.extend(
                (flows.drops_omitted_from_output > 0).then(|| DropLine::Omitted {
                    count: std::mem::take(&mut flows.drops_omitted_from_output),
                }),
            );
            if is_unfiltered {
                let before = std::mem::replace(&mut counts, read_untapped_drops());
                let increased =
                    counts.iter().zip(before).filter(|((_, current), (_, previous))| current > previous);
                counter_lines.extend(increased.map(|((reason, current), (_, previous))| {
                    DropLine::DroppedBeforeWorker {
                        time: rfc3339_from_unix_ms(unix_ms()),
                        node: node.name(),
                        reason: (*reason).to_owned(),
                        packets: current - previous,
                    }
                }));
            }
        }
        if due.is_empty() && counter_lines.is_empty() {
            continue;
        }
        let (names, clock_zero_unix_ms) =
            (node.name_resolver(), unix_ms().saturating_sub(node.core.clock.now().0));
        let routes = node.core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
        let dropped = due.iter().filter_map(|(packet, packets)| {
            to_drop_line(packet, *packets, &names, &routes, clock_zero_unix_ms)
        });
        let chunk: Vec<u8> =
            dropped.chain(counter_lines).flat_map(|output_line| encode_line(&output_line)).collect();
        if sender.send(Ok(chunk.into())).await.is_err() {
            return;
        }
    }
}

fn dropped_tuple_and_reason(packet: &TappedPacket) -> Option<(Tuple, DropReason)> {
    let PacketDisposition::Dropped(reason) = packet.disposition else { return None };
    Some((packet.metadata.tuple?, reason))
}

/// Converts a dropped packet to an output line. `clock_zero_unix_ms` is the Unix time at which the engines' clock was
/// zero.
fn to_drop_line(
    packet: &TappedPacket,
    packets: u64,
    names: &NameResolver,
    routes: &RouteSnapshot,
    clock_zero_unix_ms: u64,
) -> Option<DropLine> {
    let (tuple, reason) = dropped_tuple_and_reason(packet)?;
    let [source_port, destination_port] = l4_ports_for_display(&tuple);
    let [from_zone, to_zone] =
        packet.metadata.src_and_dst_zones.map(|zone| Some(names.name_registry.zone_name(zone?).to_owned()));
    Some(DropLine::Dropped(Box::new(DroppedFlow {
        time: rfc3339_from_unix_ms(clock_zero_unix_ms + packet.timestamp_us / 1_000),
        node: names.local_node_name.clone(),
        reason: reason.name().to_owned(),
        rule: packet.metadata.rule.map(|rule| names.name_registry.rule_name(rule).to_owned()),
        session: packet.metadata.session.map(|id| id.to_string()),
        protocol: protocol_name(tuple.protocol),
        source: tuple.src.to_string(),
        source_port,
        destination: tuple.dst.to_string(),
        destination_port,
        ingress_interface: port_name(names, packet.port),
        from_zone,
        to_zone,
        source_route: (reason == DropReason::ReversePath).then(|| {
            describe_source_route(
                routes,
                &names.name_registry,
                names.policy.as_deref(),
                [&tuple; 2],
                packet.port,
            )
        }),
        packets,
    })))
}

/// Recently reported flows, each with its latest packet and the number of drops since its last report.
#[derive(Default)]
struct DroppedFlows {
    repeated_drops_by_flow: BTreeMap<(Tuple, DropReason), (TappedPacket, u64)>,
    drops_omitted_from_output: u64,
}

impl DroppedFlows {
    /// Records a dropped packet. Returns true if its flow is new and should be reported immediately.
    fn record_and_check_new_flow(&mut self, packet: &TappedPacket) -> bool {
        let Some(flow) = dropped_tuple_and_reason(packet) else { return false };
        if let Some((last_packet, repeat_count)) = self.repeated_drops_by_flow.get_mut(&flow) {
            (*last_packet, *repeat_count) = (*packet, *repeat_count + 1);
            return false;
        }
        let has_capacity = self.repeated_drops_by_flow.len() < MAX_TRACKED_FLOWS;
        match has_capacity {
            true => _ = self.repeated_drops_by_flow.insert(flow, (*packet, 0)),
            false => self.drops_omitted_from_output += 1,
        }
        has_capacity
    }

    /// Returns the flows with further drops since their last report, and resets their counts. All other flows
    /// are removed.
    fn take_repeated_drop_counts(&mut self) -> Vec<(TappedPacket, u64)> {
        self.repeated_drops_by_flow.retain(|_, (_, repeat_count)| *repeat_count > 0);
        self.repeated_drops_by_flow
            .values_mut()
            .map(|(last_packet, repeat_count)| (*last_packet, std::mem::take(repeat_count)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::engine::TappedPacketMetadata;
    use tidegate_dataplane::route::PortId;

    #[test]
    fn flood_output_is_bounded_and_counts_every_drop() {
        // Fails if every packet produces a line, if repeats are not reported, or if flows over the limit are
        // not counted.
        let packet_from = |src_port| TappedPacket {
            timestamp_us: 0,
            port: PortId(0),
            disposition: PacketDisposition::Dropped(DropReason::PolicyDeny),
            metadata: TappedPacketMetadata {
                tuple: Some(Tuple { src_port, ..Tuple::default() }),
                ..TappedPacketMetadata::default()
            },
            frame_len: 60,
            captured_len: 0,
        };
        let mut flows = DroppedFlows::default();
        assert_eq!((0..50).filter(|_| flows.record_and_check_new_flow(&packet_from(0))).count(), 1);
        assert_eq!(
            (1..1_500).filter(|port| flows.record_and_check_new_flow(&packet_from(*port))).count(),
            MAX_TRACKED_FLOWS - 1
        );
        assert_eq!(
            (flows.take_repeated_drop_counts(), flows.drops_omitted_from_output),
            (vec![(packet_from(0), 49)], 500)
        );
        assert!(
            flows.record_and_check_new_flow(&packet_from(1))
                && !flows.record_and_check_new_flow(&packet_from(0))
        );
    }
}
