//! Manages XDP batch transmit. It is used only on the queues of fast-path interfaces, which accept redirected
//! frames.

use super::{OpenPorts, PortTable};
use crate::multiplier::Multiplier;
use crate::pipeline::Pipeline;
use crate::port::CandidatePort;
use crate::queue::PortQueue;
use crate::socket::SocketMode;
use tidegate_dataplane::route::PortId;

/// Maximum number of batch transmitters per node, because each takes tens of milliseconds to create. Further
/// queues send only through AF_XDP.
const MULTIPLIERS_MAX: usize = 64;

impl<P: Pipeline> OpenPorts<P> {
    /// Creates batch transmitters for a port's queues, once each time the port joins the fast path. Does
    /// nothing in zero-copy mode. Failure is not fatal.
    pub(super) fn add_multipliers(&self, table: &mut PortTable, port: PortId, device: &CandidatePort) {
        // Batch transmit copies each frame, which a zero-copy socket does not need to do.
        let is_zero_copy: bool = table.device(port).is_some_and(|it| it.socket_mode == SocketMode::ZeroCopy);
        if is_zero_copy || table.express.multipliers.contains_key(&port) {
            return;
        }
        let room = MULTIPLIERS_MAX.saturating_sub(table.express.multipliers.values().sum());
        let has_queue = |worker: &u16| {
            self.workers.call_worker(*worker, move |w, _| w.queue_to(port).is_some()).unwrap_or(false)
        };
        let count = table.express.multipliers.entry(port).or_default();
        for worker in (0..self.workers.count()).filter(has_queue).take(room) {
            match Multiplier::new(device.ifindex) {
                Ok(multiplier) => self.set_multiplier(worker, port, Some(Box::new(multiplier))),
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

    pub(super) fn remove_multipliers(&self, table: &mut PortTable, port: PortId) {
        if table.express.multipliers.remove(&port).is_some_and(|count| count > 0) {
            (0..self.workers.count()).for_each(|worker| self.set_multiplier(worker, port, None));
        }
    }

    /// Replaces a worker's batch transmitter for a port. The unused transmitter is dropped in this thread,
    /// not in the worker's.
    fn set_multiplier(&self, worker: u16, port: PortId, multiplier: Option<Box<Multiplier>>) {
        drop(self.workers.call_worker(worker, move |w, _| match w.queue_to(port) {
            Some(PortQueue::Device(queue)) => queue.set_multiplier(multiplier),
            _ => multiplier,
        }));
    }
}
