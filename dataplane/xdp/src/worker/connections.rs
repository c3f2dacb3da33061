//! Adds and removes a worker's queues, and connects interfaces to them.

use super::bond::{ActiveMember, BondEgress};
use super::{DeviceAndVlan, DeviceQueue, TransmitPath, Worker};
use crate::io::PacketIo;
use crate::pipeline::PacketPipeline;
use tidegate_dataplane::route::{PORT_ID_COUNT, PortId};

impl<P: PacketPipeline, Q: PacketIo> Worker<P, Q> {
    /// Adds queues of a device. Their frames belong to no interface until `connect_port` is called.
    pub(crate) fn add_queues(&mut self, queues: Vec<DeviceQueue<Q>>) {
        self.queues.extend(queues);
        self.update_buffer_limits();
        self.rebuild_queue_lookup();
        // A packet may already be waiting for a receive buffer.
        self.refill_rx_buffers();
    }

    /// Removes and returns the queues of a device. An interface that is still connected, as when a member
    /// leaves its bond, keeps the counters of those queues.
    pub(crate) fn remove_queues(&mut self, ifindex: u32) -> Vec<DeviceQueue<Q>> {
        let (mut removed, kept): (Vec<DeviceQueue<Q>>, Vec<DeviceQueue<Q>>) =
            std::mem::take(&mut self.queues).into_iter().partition(|q| q.ifindex == ifindex);
        self.queues = kept;
        for (port, stats) in removed.iter_mut().flat_map(|queue| queue.stats_by_port()) {
            self.closed_queue_stats.entry(port).or_default().add(&stats);
        }
        self.update_buffer_limits();
        self.rebuild_queue_lookup();
        removed
    }

    /// Attaches an interface to `segment` and sets its transmit path.
    pub(crate) fn connect_port(&mut self, port: PortId, segment: DeviceAndVlan, egress: TransmitPath) {
        let at = usize::from(port.0);
        if at >= PORT_ID_COUNT {
            return;
        }
        (self.device_and_vlan_by_port[at], self.transmit_path_by_port[at]) = (Some(segment), egress);
        self.bond_egress_by_port[at] = None;
        self.map_ingress_segment_to_port(port, segment);
        self.rebuild_queue_lookup();
    }

    /// Makes an interface on a bond transmit on `members`: the ifindex and transmit path of each active member.
    /// Replaces the previous members. Receiving is set up separately, with `map_ingress_segment_to_port`.
    pub(crate) fn connect_bond_port(&mut self, port: PortId, vlan: u16, members: Vec<(u32, TransmitPath)>) {
        let at: usize = usize::from(port.0);
        if at >= PORT_ID_COUNT {
            return;
        }
        let mut members: Vec<ActiveMember> = members
            .into_iter()
            .map(|(ifindex, path)| ActiveMember { ifindex, path, tx_queue_index: None })
            .collect();
        members.sort_unstable_by_key(|member| member.ifindex);
        (self.device_and_vlan_by_port[at], self.transmit_path_by_port[at]) = (None, TransmitPath::None);
        self.bond_egress_by_port[at] = Some(BondEgress { vlan, members });
        self.rebuild_queue_lookup();
    }

    /// Assigns the frames received on `segment` to the interface `port`.
    pub(crate) fn map_ingress_segment_to_port(&mut self, port: PortId, segment: DeviceAndVlan) {
        for queue in self.queues.iter_mut().filter(|queue| queue.ifindex == segment.ifindex) {
            queue.connect_port(port, segment.vlan);
        }
    }

    /// Stops receiving and transmitting on an interface, and keeps its counters.
    pub(crate) fn disconnect_port(&mut self, port: PortId) {
        let at = usize::from(port.0);
        if at >= PORT_ID_COUNT {
            return;
        }
        (self.device_and_vlan_by_port[at], self.transmit_path_by_port[at]) = (None, TransmitPath::None);
        self.bond_egress_by_port[at] = None;
        for queue in &mut self.queues {
            self.closed_queue_stats.entry(port).or_default().add(&queue.disconnect_port(port));
        }
        self.rebuild_queue_lookup();
    }

    /// Returns this worker's own transmit queue for an interface, if it has one. A bond has no single queue.
    pub(crate) fn tx_queue_mut(&mut self, port: PortId) -> Option<&mut Q> {
        let at = usize::from(port.0);
        let queue_index = matches!(self.transmit_path_by_port.get(at)?, TransmitPath::Queue(_))
            .then_some(self.tx_queue_index_by_port[at])?;
        Some(&mut self.queues.get_mut(usize::from(queue_index))?.packet_io)
    }

    /// Recomputes the index of each interface's transmit queue, and the list of file descriptors to poll.
    pub(super) fn rebuild_queue_lookup(&mut self) {
        for (port, egress) in self.transmit_path_by_port.iter_mut().enumerate() {
            if let (TransmitPath::Queue(queue), Some(DeviceAndVlan { ifindex, .. })) =
                (*egress, self.device_and_vlan_by_port[port])
            {
                let queue_index =
                    self.queues.iter().position(|q| q.ifindex == ifindex && q.queue_index == queue);
                match queue_index.and_then(|p| u16::try_from(p).ok()) {
                    Some(queue_index) => self.tx_queue_index_by_port[port] = queue_index,
                    None => *egress = TransmitPath::None,
                }
            }
        }
        for member in self.bond_egress_by_port.iter_mut().flatten().flat_map(|bond| &mut bond.members) {
            member.tx_queue_index = self.queues.iter().position(|queue| {
                queue.ifindex == member.ifindex && member.path == TransmitPath::Queue(queue.queue_index)
            });
        }
        let waker_fd = self.inter_worker_rings.wakers[usize::from(self.worker_index)].fd();
        let fds = self.queues.iter().filter_map(|q| q.packet_io.fd());
        self.poll_fds = std::iter::once(waker_fd)
            .chain(fds)
            .map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 })
            .collect();
    }
}
