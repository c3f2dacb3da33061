//! Adds a DMZ, VPN tunnels and a second redundancy group to an HA pair, and carries packets through it.

use super::*;
use crate::engine::tests::nat::parse_output;
use crate::engine::tests::park::drain_outbox;
use crate::group::{GroupId, VirtualAddress, VirtualAddresses};
use crate::route::WIREGUARD_PORT;
use tidegate_rules::GatewayListenConfig;

pub(super) const DMZ_PORT: PortId = PortId(3);
const HOST_MAC: Mac = Mac([2, 0xd, 0, 0, 0, 1]);

/// Where a packet enters or leaves the pair.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Place {
    At(Neighbour),
    Dmz,
    Tunnel,
    Gateway,
}

pub(super) struct Office {
    pub(super) site: Site,
    pub(super) features: Features,
    /// The active nodes of group 1, which has the VPN gateway, and of group 2, which the inside hosts use.
    active_nodes: [u16; 2],
}

impl Office {
    pub(super) fn new(features: Features) -> Office {
        let mut site = Site::pair(features.scenario.0, NO_NAT);
        let on_providers = |(group, [a, b]): (u8, [&str; 2])| {
            [(WAN1, a), (WAN2, b)].map(|(port, it)| VirtualAddress {
                group: GroupId(group),
                port,
                address: ip(it),
            })
        };
        let mut addresses = [(1, GROUP_1[V4]), (1, GROUP_1[V6]), (2, GROUP_2)].map(on_providers).concat();
        addresses.push(VirtualAddress { address: ip(PUBLIC_C), ..addresses[0] });
        let addresses = Arc::new(VirtualAddresses { addresses, ..VirtualAddresses::default() });
        for lab in &mut site.cluster.nodes {
            lab.set_policy(&features.policy());
            lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, addresses.clone());
            lab.engine.forwarder.gateway_binding = Some(GatewayListenConfig {
                group: GroupId(1),
                connect_ip_port: None,
                wireguard_port: Some(51_820),
            });
        }
        Office { site, features, active_nodes: [1, 1] }
    }

    /// Makes `gateway_node` active for group 1, and installs the routes on both nodes.
    pub(super) fn arrange(&mut self, gateway_node: u16, routing: Routing) {
        self.replicate();
        self.active_nodes =
            [gateway_node, if self.features.is_active_active { 3 - gateway_node } else { gateway_node }];
        for (group, node) in [GroupId(1), GroupId(2)].into_iter().zip(self.active_nodes) {
            self.site.active_groups.iter().for_each(|groups| groups.deactivate(group));
            self.site.active_groups[usize::from(node) - 1].activate(group, 1);
        }
        let family = self.features.scenario.2;
        for node in [1, 2] {
            let lab = self.site.cluster.node(node);
            let lan = lab.engine.shard_state.routes.port(Lan.port()).unwrap().clone();
            let [dmz, tunnel] = [(DMZ_PORT, "dmz"), (TUNNEL_PORT, "tunnel")].map(|(id, name)| PortInfo {
                id,
                name: name.into(),
                mac: port_mac(id),
                zone: lab.names.find_zone(name),
                ..lan
            });
            self.site.install_snapshot(node, |builder| {
                builder.port(dmz).port(tunnel);
                for (port, host) in [(DMZ_PORT, DMZ_HOST), (TUNNEL_PORT, BRANCH), (TUNNEL_PORT, PHONE)] {
                    let (host, hop) =
                        (ip(host[family]), NextHop { port: Some(port), gateway: None, weight: 1, mtu: None });
                    builder.add_route(host.to_ip().into(), Route::Via(vec![hop]));
                    match port == TUNNEL_PORT && node != gateway_node {
                        true => builder.neighbour_via_physical_port(port, host, lan.id, lan.mac),
                        false => builder.add_neighbour(port, host, HOST_MAC),
                    };
                }
                builder.add_route(
                    ip(ROUTED_HOST[family]).to_ip().into(),
                    Route::Via(vec![Lan.next_hop(family)]),
                );
                builder.tunnel_relay_port((node == gateway_node).then_some(lan.id));
                routing.add_routes(builder, family);
                if self.features.keep_sessions.is_some() {
                    routing.declare_uplinks(builder);
                }
            });
        }
    }

    /// Exchanges and acknowledges all pending records.
    pub(super) fn replicate(&mut self) {
        self.site.cluster.replicate();
        for lab in &mut self.site.cluster.nodes {
            let head = lab.engine.shard_state.change_log_head();
            lab.engine.shard_state.set_peer_ack_watermarks(AckWatermarks::all_at(head));
            lab.engine.release_queued_packets(lab.now);
        }
    }

    /// Sends a packet to the node that would receive it. Returns where it leaves the pair, and its tuple there.
    pub(super) fn send(
        &mut self,
        from: Place,
        tuple: Tuple,
        (flags, seq, ack): Segment,
    ) -> Result<(Place, Tuple), DropReason> {
        let (mut port, uses_group_2) = match from {
            At(neighbour) if tuple.dst_port == 51_820 => (neighbour.port(), false),
            At(neighbour) => (neighbour.port(), neighbour == Lan || GROUP_2.map(ip).contains(&tuple.dst)),
            Dmz => (DMZ_PORT, true),
            Tunnel => (TUNNEL_PORT, false),
            Gateway => (WIREGUARD_PORT, false),
        };
        let mut frame =
            frames::transport(&tuple, flags, (seq, ack), if flags & PSH == 0 { "" } else { "data" });
        frame[..6].copy_from_slice(&port_mac(port).0);
        (port, frame) = self.forward(self.active_nodes[usize::from(uses_group_2)], port, frame)?;
        if frame[..6] == port_mac(port).0 {
            (port, frame) = self.forward(self.active_nodes[0], port, frame)?;
        }
        let place = match port {
            DMZ_PORT => Dmz,
            TUNNEL_PORT => Tunnel,
            WIREGUARD_PORT => Gateway,
            _ => At(Neighbour::receiving(port, &frame).unwrap()),
        };
        let sent = parse_output(&frame).tuple;
        if let At(provider @ (ProviderA | ProviderB)) = place {
            assert!(REMOTE.map(ip).contains(&sent.dst), "{sent:?} has leaked to {provider:?}");
            let is_valid = sent.src == ip(DMZ_HOST[V6])
                || features::provider_networks(provider).iter().any(|it| it.contains(&sent.src.to_ip()));
            assert!(is_valid, "{provider:?} does not accept the source of {sent:?}");
        }
        Ok((place, sent))
    }

    /// Passes a frame through one node, and compares the result with what `explain` has predicted.
    fn forward(&mut self, node: u16, port: PortId, frame: Vec<u8>) -> Result<(PortId, Vec<u8>), DropReason> {
        if !self.features.is_replication_slow {
            self.replicate();
        }
        let (packet, lab) = (parse_output(&frame), self.site.cluster.node(node));
        let query = FlowQuery { tuple: packet.tuple, ingress: port, is_source_port_assumed: false };
        let prediction = lab.engine.forwarder.predict_flow(&lab.engine.shard_state, &query, lab.now).unwrap();
        let parked =
            |lab: &EngineLab| lab.engine.shard_state.counters().queued_packets.parked_awaiting_session;
        let parked_before = parked(lab);
        let result = self.process(node, port, frame);
        // `explain` cannot be asked about the gateway's packets or TCP replies, and does not wait for a replica.
        let is_reply = ![443, 51_820].contains(&query.tuple.dst_port);
        let is_early = parked(self.site.cluster.node(node)) != parked_before;
        // Nor does it know that a segment is a retransmission.
        let has_data = matches!(packet.l4_info, crate::packet::L4::Tcp(segment) if segment.payload_len > 0);
        if !(has_data
            || is_reply && (port == WIREGUARD_PORT || query.tuple.protocol == proto::TCP || is_early))
        {
            assert_predicted(&query, &prediction, &result);
        }
        result
    }

    /// Lets time pass while the node holds the frame.
    fn process(&mut self, node: u16, port: PortId, frame: Vec<u8>) -> Result<(PortId, Vec<u8>), DropReason> {
        match self.site.cluster.node(node).process(port, frame) {
            (Verdict::Transmit(port), frame) => return Ok((port, frame)),
            (Verdict::Consumed, _) => {}
            (other, _) => return Err(drop_reason(other)),
        }
        let forged = |lab: &EngineLab| lab.engine.shard_state.counters().drops.get(DropReason::ReversePath);
        let forged_before = forged(self.site.cluster.node(node));
        for _ in 0..30 {
            self.replicate();
            self.site.cluster.nodes.iter_mut().for_each(|lab| lab.wait_ms(10));
            let is_unicast = |(_, frame): &(PortId, Vec<u8>)| frame[0] & 1 == 0;
            if let Some(released) = drain_outbox(self.site.cluster.node(node)).into_iter().find(is_unicast) {
                return Ok(released);
            }
        }
        // A forged datagram can look like a reply whose session is on its way, so it waits before it is refused.
        let is_forged = forged(self.site.cluster.node(node)) > forged_before;
        assert!(is_forged, "node {node} has held a packet, and then dropped it");
        Err(DropReason::ReversePath)
    }
}

fn assert_predicted(
    query: &FlowQuery,
    prediction: &FlowPrediction,
    result: &Result<(PortId, Vec<u8>), DropReason>,
) {
    let outcome = match result {
        Ok((WIREGUARD_PORT, _)) => FlowOutcome::VpnGateway,
        Ok(_) => FlowOutcome::Forwarded,
        Err(reason) => FlowOutcome::Dropped(*reason),
    };
    assert_eq!(prediction.outcome, outcome, "{query:?}: {prediction:?}");
    let (FlowOutcome::Forwarded, Ok((port, frame))) = (outcome, result) else { return };
    let (mut expected, sent) = (query.tuple, parse_output(frame).tuple);
    for step in &prediction.steps {
        match *step {
            FlowStep::Translation(real) => expected = real,
            FlowStep::PublicSource(address) => expected.src = address,
            _ => {}
        }
    }
    let next_hop = Mac(*frame.first_chunk().unwrap());
    assert!(prediction.steps.contains(&FlowStep::Neighbour(next_hop)), "{query:?}: {prediction:?}");
    let is_relayed = next_hop == port_mac(*port);
    assert!(is_relayed || sent == Tuple { src_port: sent.src_port, ..expected }, "{sent:?}: {prediction:?}");
}
