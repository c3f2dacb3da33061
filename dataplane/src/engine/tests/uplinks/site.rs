//! The fixture: a standalone node or an HA pair, with helpers that send flows through it.

use super::*;
use crate::engine::tests::nat::parse_output;
use crate::engine::tests::park::drain_outbox;
use crate::engine::tests::replica::EngineCluster;
use crate::group::{ActiveGroups, GroupId, VirtualAddress, VirtualAddresses};
use crate::packet::{L4, Packet};
use crate::route::PortHashing;

const GROUP: GroupId = GroupId(1);

/// The neighbour that receives a packet and the tuple that it sees, or the reason why the packet was dropped.
pub(super) type Delivery = Result<(Neighbour, Tuple), DropReason>;

/// A flow as its two endpoints see it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Flow {
    /// The neighbour on the client's side.
    pub(super) from: Neighbour,
    /// The tuple that the client sends.
    pub(super) sent: Tuple,
    /// The neighbour on the server's side.
    pub(super) to: Neighbour,
    /// The tuple that the server receives.
    pub(super) received: Tuple,
}

pub(super) struct Site {
    pub(super) cluster: EngineCluster,
    /// The interface that has no carrier in the snapshots that are installed from now on.
    pub(super) down_port: Option<PortId>,
    layout: ZoneLayout,
    pub(super) active_groups: Vec<Arc<ActiveGroups>>,
    /// The node that is active for the redundancy group, and receives all packets.
    active_node: u16,
    /// The resets and ICMP errors that the nodes have generated.
    generated: Vec<(Neighbour, Packet)>,
}

impl Site {
    /// Creates a node without replication. It has no default route yet.
    pub(super) fn standalone(layout: ZoneLayout, nat: &str) -> Site {
        Site::new(1, layout, nat, |config| config)
    }

    /// Creates two nodes with different hash keys, of which node 1 is active. They have no default route yet.
    pub(super) fn pair(layout: ZoneLayout, nat: &str) -> Site {
        Site::new(2, layout, nat, |config| config)
    }

    pub(super) fn new(
        node_count: u16,
        layout: ZoneLayout,
        nat: &str,
        configure: fn(EngineConfig) -> EngineConfig,
    ) -> Site {
        // Most tests loop over scenarios. The last one in the output is the one that failed.
        println!("scenario: {layout:?} {nat:?}");
        let policy = format!("{BASE_POLICY}{nat}");
        let addresses = [(WAN1, PUBLIC_A[V4]), (WAN1, PUBLIC_C), (WAN2, PUBLIC_B[V4])]
            .map(|(port, address)| VirtualAddress { group: GROUP, port, address: ip(address) });
        let addresses =
            Arc::new(VirtualAddresses { addresses: addresses.to_vec(), ..VirtualAddresses::default() });
        let mut cluster = EngineCluster::with_policy(node_count, &policy);
        let mut active_groups = Vec::new();
        for node in 1..=node_count {
            let lab = cluster.node(node);
            let hash_key = [u64::from(node) * 0x9e37_79b9_7f4a, u64::from(node) * 0xc2b2_ae3d_27d4];
            let config = configure(EngineConfig { hash_key, ..*lab.engine.shard_state.config() });
            lab.engine = Engine::new(config, Arc::new(RouteSnapshot::empty())).unwrap();
            lab.set_policy(&policy);
            let groups = Arc::<ActiveGroups>::default();
            groups.renew_lease(Now(u64::MAX));
            lab.engine.forwarder.set_shared_active_groups(Arc::clone(&groups));
            lab.engine.forwarder.set_virtual_addresses(&mut lab.engine.shard_state, Arc::clone(&addresses));
            active_groups.push(groups);
            if node_count > 1 {
                lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
                cluster.set_view(node, &[1, 2]);
            }
        }
        let mut site =
            Site { cluster, down_port: None, layout, active_groups, active_node: 1, generated: Vec::new() };
        site.set_routes(&[], &[]);
        site.switch_over_to(1);
        site
    }

    pub(super) fn active(&mut self) -> &mut EngineLab {
        self.cluster.node(self.active_node)
    }

    /// Replicates all pending changes, and then moves the redundancy group and the traffic to `node`.
    pub(super) fn switch_over_to(&mut self, node: u16) {
        self.cluster.replicate();
        self.active_groups.iter().for_each(|groups| groups.deactivate(GROUP));
        self.active_groups[usize::from(node) - 1].activate(GROUP, 1);
        self.active_node = node;
    }

    /// Replaces the default routes on all nodes. See [`network::add_default_routes`].
    pub(super) fn set_routes(&mut self, best: &[Neighbour], backups: &[Neighbour]) {
        for node in 1..=self.cluster.nodes.len() as u16 {
            self.set_routes_on(node, best, backups);
        }
    }

    pub(super) fn set_routes_on(&mut self, node: u16, best: &[Neighbour], backups: &[Neighbour]) {
        self.install_snapshot(node, |builder| {
            network::add_default_routes(builder.set_port_hashing(PortHashing::BOTH), best, backups)
        });
    }

    /// Installs a snapshot that has the connected routes, and the routes that `add_routes` adds.
    pub(super) fn install_snapshot(&mut self, node: u16, add_routes: impl FnOnce(&mut SnapshotBuilder)) {
        let lab = self.cluster.node(node);
        lab.route_generation += 1;
        let mut builder = SnapshotBuilder::new(lab.route_generation);
        network::add_interfaces(&mut builder, &lab.names, self.layout, self.down_port);
        add_routes(&mut builder);
        lab.engine.shard_state.set_routes(Arc::new(builder.build()));
    }

    /// Advances the clock. Every 10 ms, the nodes run the sweep and exchange records.
    pub(super) fn wait_ms(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            self.cluster.nodes.iter_mut().for_each(|lab| lab.wait_ms(10));
            self.cluster.replicate();
            self.collect_generated();
        }
    }

    /// Empties the outboxes. The announcements of virtual addresses are broadcasts, and are discarded.
    pub(super) fn collect_generated(&mut self) {
        for (port, frame) in self.cluster.nodes.iter_mut().flat_map(drain_outbox) {
            if let Some(neighbour) = Neighbour::receiving(port, &frame) {
                self.generated.push((neighbour, parse_output(&frame)));
            }
        }
    }

    /// Returns and forgets the packets that the nodes have generated.
    pub(super) fn take_generated(&mut self) -> Vec<(Neighbour, Packet)> {
        std::mem::take(&mut self.generated)
    }

    /// Like `take_generated`, but returns only the TCP resets, each with its sequence number.
    pub(super) fn take_resets(&mut self) -> Vec<(Neighbour, Tuple, u32)> {
        let as_reset = |(to, packet): (Neighbour, Packet)| match packet.l4_info {
            L4::Tcp(segment) if segment.flags & RST != 0 => Some((to, packet.tuple, segment.seq)),
            _ => None,
        };
        self.take_generated().into_iter().filter_map(as_reset).collect()
    }

    /// Sends a frame from a neighbour to the active node. Returns the forwarded packet and its receiver.
    pub(super) fn send(
        &mut self,
        from: Neighbour,
        mut frame: Vec<u8>,
    ) -> Result<(Neighbour, Packet), DropReason> {
        frame[..6].copy_from_slice(&port_mac(from.port()).0);
        frame[6..12].copy_from_slice(&from.mac().0);
        let (verdict, frame) = self.active().process(from.port(), frame);
        self.collect_generated();
        match verdict {
            Verdict::Transmit(port) => {
                let to = Neighbour::receiving(port, &frame).expect("no neighbour has this MAC address");
                Ok((to, parse_output(&frame)))
            }
            // NAT64 forwards through the outbox.
            Verdict::Consumed => Ok(self.generated.pop().expect("the packet is held")),
            other => Err(drop_reason(other)),
        }
    }

    fn send_empty(&mut self, from: Neighbour, tuple: &Tuple, flags: u8, seq_ack: (u32, u32)) -> Delivery {
        self.send(from, frames::transport(tuple, flags, seq_ack, "")).map(|(to, packet)| (to, packet.tuple))
    }

    /// Sends a SYN or a datagram, which may be dropped.
    pub(super) fn try_start(&mut self, from: Neighbour, sent: Tuple) -> Delivery {
        self.send_empty(from, &sent, SYN, (1000, 0))
    }

    /// Sends only the first packet of a flow.
    #[track_caller]
    pub(super) fn start(&mut self, from: Neighbour, sent: Tuple) -> Flow {
        let (to, received) = self.try_start(from, sent).expect("first packet");
        Flow { from, sent, to, received }
    }

    /// Establishes a flow, and asserts that the reply returns to `from` with the reverse of `sent`.
    /// The next TCP sequence numbers are then 1001 for the client and 5001 for the server.
    #[track_caller]
    pub(super) fn open(&mut self, from: Neighbour, sent: Tuple) -> Flow {
        let flow = self.start(from, sent);
        let reply = self.send_empty(flow.to, &flow.received.reversed(), SYN | ACK, (5000, 1001));
        assert_eq!(reply, Ok((from, sent.reversed())), "first reply of {flow:?}");
        assert_eq!(self.request(&flow), Ok((flow.to, flow.received)), "second packet of {flow:?}");
        flow
    }

    /// Establishes 16 TCP and 16 UDP flows from `HOST` to `REMOTE`.
    #[track_caller]
    pub(super) fn open_many(&mut self, family: usize) -> Vec<Flow> {
        let tuples =
            (4000..4016).flat_map(|port| [proto::TCP, proto::UDP].map(|it| outbound(family, it, port)));
        tuples.map(|tuple| self.open(Lan, tuple)).collect()
    }

    /// Sends an ACK or a datagram from the client.
    pub(super) fn request(&mut self, flow: &Flow) -> Delivery {
        self.send_empty(flow.from, &flow.sent, ACK, (1001, 5001))
    }

    /// Sends an ACK or a datagram from the server.
    pub(super) fn reply(&mut self, flow: &Flow) -> Delivery {
        self.send_empty(flow.to, &flow.received.reversed(), ACK, (5001, 1001))
    }

    /// Asserts that both directions are forwarded with the neighbours and tuples of `flow`.
    #[track_caller]
    pub(super) fn assert_forwards(&mut self, flow: &Flow) {
        assert_eq!(self.request(flow), Ok((flow.to, flow.received)), "request of {flow:?}");
        assert_eq!(self.reply(flow), Ok((flow.from, flow.sent.reversed())), "reply of {flow:?}");
    }

    /// Asserts that every node has `count` sessions.
    #[track_caller]
    pub(super) fn assert_session_count(&self, count: usize) {
        assert_eq!(self.cluster.session_counts(), vec![count; self.cluster.nodes.len()]);
    }
}
