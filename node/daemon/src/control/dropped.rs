//! Handles `question::WatchDrops`: streams the dropped flows of all nodes as JSON lines until the client
//! disconnects.

use super::error::StreamAnswer;
use super::everywhere;
use super::lines::{Sender, line, lines};
use super::query::{self, Vocabulary};
use super::relay::{self, OwnPart, Relayed};
use super::taps::{DROPS_EVERY, NodeTaps, port_name, shown_ports, unseen_drops};
use super::targets::{Targets, targets};
use crate::node::Node;
use crate::parts::view::{NamesView, protocol_name};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::moment::{rfc3339_ms, unix_ms};
use tidegate_api::question::WatchDrops;
use tidegate_api::{DropLine, DroppedFlow, SessionQuery};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{PacketFate, TappedPacket};
use tokio::time::{Instant, sleep};

/// Interval at which repeated drops of the same flow are reported.
const REPEATS_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of dropped flows that a node tracks and reports at a time. Drops of further flows are only
/// counted.
const FLOWS_MAX: usize = 1_000;

impl Relayed for WatchDrops {
    type Line = DropLine;
}

pub(super) async fn follow(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    let filter = query::unordered(&query, &Vocabulary::of(&node))?;
    let Targets { here, others } = match query.local {
        true => Targets { here: true, others: Vec::new() },
        false => targets(&node, &query)?,
    };
    let taps = match here {
        true => Some(NodeTaps::for_drops(&node, filter).await?),
        false => None,
    };
    let passed = everywhere::passed_on(&query);
    let wants_all = passed.is_unfiltered();
    Ok(lines(move |sender| async move {
        let own = taps.map(|taps| OwnPart {
            unanswered_workers: taps.unanswered_workers.clone(),
            tell: tell(&node, taps, wants_all, &sender),
        });
        relay::together(&node, own, others, (WatchDrops, passed), &sender).await;
    }))
}

/// Streams only this node's drops, on behalf of another member.
pub(super) async fn follow_own(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    follow(node, SessionQuery { local: true, ..query }).await
}

/// Streams this node's drops. If `wants_all` is true, also reports drops that are only visible in counters.
async fn tell(node: &Node, mut taps: NodeTaps, wants_all: bool, sender: &Sender) {
    let unseen = || {
        let (service, refused, _) = node.services.refused();
        let mut all = unseen_drops(node);
        all.push((service, refused));
        all
    };
    let (mut flows, mut counts, mut repeated) = (DroppedFlows::default(), unseen(), Instant::now());
    while !sender.is_closed() {
        sleep(DROPS_EVERY).await;
        let Some(takes) = taps.take(usize::MAX).await else { return };
        let mut due = Vec::new();
        for take in takes {
            flows.left_out += take.left_out;
            due.extend(
                take.packets().filter(|(packet, _)| flows.is_new(packet)).map(|(packet, _)| (*packet, 1)),
            );
        }
        let mut told = Vec::new();
        if repeated.elapsed() >= REPEATS_EVERY {
            repeated = Instant::now();
            due.extend(flows.repeats());
            told.extend(
                (flows.left_out > 0)
                    .then(|| DropLine::LeftOut { count: std::mem::take(&mut flows.left_out) }),
            );
            if wants_all {
                let before = std::mem::replace(&mut counts, unseen());
                let more = counts.iter().zip(before).filter(|((_, now), (_, then))| now > then);
                told.extend(more.map(|((reason, now), (_, then))| DropLine::Counted {
                    time: rfc3339_ms(unix_ms()),
                    node: node.name(),
                    reason: (*reason).to_owned(),
                    packets: now - then,
                }));
            }
        }
        if due.is_empty() && told.is_empty() {
            continue;
        }
        let (names, began_ms) = (node.names(), unix_ms().saturating_sub(node.core.started.reading().0));
        let dropped = due.iter().filter_map(|(packet, packets)| shown(packet, *packets, &names, began_ms));
        let chunk: Vec<u8> = dropped.chain(told).flat_map(|next| line(&next)).collect();
        if sender.send(Ok(chunk.into())).await.is_err() {
            return;
        }
    }
}

fn flow_of(packet: &TappedPacket) -> Option<(Tuple, DropReason)> {
    let PacketFate::Dropped(reason) = packet.fate else { return None };
    Some((packet.seen.tuple?, reason))
}

/// Converts a dropped packet to an output line. `began_ms` is the Unix time at which the engines' clock was
/// zero.
fn shown(packet: &TappedPacket, packets: u64, names: &NamesView, began_ms: u64) -> Option<DropLine> {
    let (tuple, reason) = flow_of(packet)?;
    let [source_port, destination_port] = shown_ports(&tuple);
    let [from_zone, to_zone] = packet.seen.zones.map(|zone| Some(names.names.zone_name(zone?).to_owned()));
    Some(DropLine::Dropped(Box::new(DroppedFlow {
        time: rfc3339_ms(began_ms + packet.at_us / 1_000),
        node: names.node.clone(),
        reason: reason.name().to_owned(),
        rule: packet.seen.rule.map(|rule| names.names.rule_name(rule).to_owned()),
        session: packet.seen.session.map(|id| id.to_string()),
        protocol: protocol_name(tuple.protocol),
        source: tuple.src.to_string(),
        source_port,
        destination: tuple.dst.to_string(),
        destination_port,
        ingress_port: port_name(names, packet.port),
        from_zone,
        to_zone,
        packets,
    })))
}

/// Recently reported flows, each with its latest packet and the number of drops since its last report.
#[derive(Default)]
struct DroppedFlows {
    told: BTreeMap<(Tuple, DropReason), (TappedPacket, u64)>,
    left_out: u64,
}

impl DroppedFlows {
    /// Records a dropped packet. Returns true if its flow is new and should be reported immediately.
    fn is_new(&mut self, packet: &TappedPacket) -> bool {
        let Some(flow) = flow_of(packet) else { return false };
        if let Some((last, since)) = self.told.get_mut(&flow) {
            (*last, *since) = (*packet, *since + 1);
            return false;
        }
        let has_room = self.told.len() < FLOWS_MAX;
        match has_room {
            true => _ = self.told.insert(flow, (*packet, 0)),
            false => self.left_out += 1,
        }
        has_room
    }

    /// Returns the flows with further drops since their last report, and resets their counts. All other flows
    /// are removed.
    fn repeats(&mut self) -> Vec<(TappedPacket, u64)> {
        self.told.retain(|_, (_, since)| *since > 0);
        self.told.values_mut().map(|(last, since)| (*last, std::mem::take(since))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::engine::Sighting;
    use tidegate_dataplane::route::PortId;

    #[test]
    fn a_flood_is_a_bounded_number_of_lines_and_no_packet_is_lost_from_sight() {
        // Fails if every packet produces a line, if repeats are not reported, or if flows over the limit are
        // not counted.
        let from = |src_port| TappedPacket {
            at_us: 0,
            port: PortId(0),
            fate: PacketFate::Dropped(DropReason::PolicyDeny),
            seen: Sighting { tuple: Some(Tuple { src_port, ..Tuple::default() }), ..Sighting::default() },
            length: 60,
            copied: 0,
        };
        let mut flows = DroppedFlows::default();
        assert_eq!((0..50).filter(|_| flows.is_new(&from(0))).count(), 1);
        assert_eq!((1..1_500).filter(|port| flows.is_new(&from(*port))).count(), FLOWS_MAX - 1);
        assert_eq!((flows.repeats(), flows.left_out), (vec![(from(0), 49)], 500));
        assert!(flows.is_new(&from(1)) && !flows.is_new(&from(0)));
    }
}
