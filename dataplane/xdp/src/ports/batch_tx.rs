//! Manages XDP batch transmit. It is used only on the queues of fast-path interfaces, which accept redirected
//! frames. A transmitter belongs to a device's queue and serves all ports on the device. It copies frames
//! after the worker has inserted their VLAN tags.

use super::{PortManager, PortTable};
use crate::batch_tx::BatchTransmitter;
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use crate::queue::PortQueue;
use crate::socket::SocketMode;
use tidegate_dataplane::route::PortId;

/// Maximum number of batch transmitters per node, because each takes tens of milliseconds to create. Further
/// queues send only through AF_XDP.
const MAX_BATCH_TRANSMITTERS: usize = 64;

impl<P: PacketPipeline> PortManager<P> {
    /// Creates batch transmitters for the queues of a port's device, when the first port on the device joins
    /// the fast path. Does nothing in zero-copy mode or on a bond. Failure is not fatal.
    pub(super) fn add_batch_transmitters(&self, table: &mut PortTable, port: PortId, device: &InterfaceInfo) {
        // Batch transmit copies each frame, which a zero-copy socket does not need to do.
        let is_zero_copy: bool = table.device(port).is_some_and(|it| it.socket_mode == SocketMode::ZeroCopy);
        if is_zero_copy
            || table.native_bonds.contains_key(&device.ifindex)
            || table.fastpath_ports.batch_transmitter_count_by_ifindex.contains_key(&device.ifindex)
        {
            return;
        }
        let remaining = MAX_BATCH_TRANSMITTERS
            .saturating_sub(table.fastpath_ports.batch_transmitter_count_by_ifindex.values().sum());
        let has_queue = |worker: &u16| {
            self.workers.run_on_worker(*worker, move |w, _| w.tx_queue_mut(port).is_some()).unwrap_or(false)
        };
        let ifindex: u32 = table.device(port).map_or(device.ifindex, |it| it.socket_device().ifindex);
        let count =
            table.fastpath_ports.batch_transmitter_count_by_ifindex.entry(device.ifindex).or_default();
        for worker in (0..self.workers.worker_count()).filter(has_queue).take(remaining) {
            match BatchTransmitter::new(ifindex) {
                Ok(batch_tx) => self.set_batch_transmitter(worker, port, Some(Box::new(batch_tx))),
                Err(error) => {
                    return tracing::warn!(
                        interface = device.name,
                        %error,
                        "cannot enable a transmit optimisation on this interface. Forwarding still works, \
                         but the maximum packet rate may be lower"
                    );
                }
            }
            *count += 1;
        }
    }

    /// Removes the batch transmitters of the device `ifindex`. The workers must still be connected to `port`,
    /// which is a port on that device.
    pub(super) fn remove_batch_transmitters(&self, table: &mut PortTable, port: PortId, ifindex: u32) {
        if table
            .fastpath_ports
            .batch_transmitter_count_by_ifindex
            .remove(&ifindex)
            .is_some_and(|count| count > 0)
        {
            (0..self.workers.worker_count())
                .for_each(|worker| self.set_batch_transmitter(worker, port, None));
        }
    }

    /// Replaces a worker's batch transmitter for a port's device. The unused transmitter is dropped in this
    /// thread, not in the worker's.
    fn set_batch_transmitter(&self, worker: u16, port: PortId, batch_tx: Option<Box<BatchTransmitter>>) {
        drop(self.workers.run_on_worker(worker, move |w, _| match w.tx_queue_mut(port) {
            Some(PortQueue::Socket(queue)) => queue.set_batch_transmitter(batch_tx),
            _ => batch_tx,
        }));
    }
}
