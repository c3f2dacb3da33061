//! Opens in-process ports: virtual interfaces whose other end is in this process.

use super::OpenPorts;
use crate::error::WorkerError;
use crate::pipeline::Pipeline;
use crate::process_port::{FarEnd, ProcessMacs, ProcessPort};
use crate::queue::PortQueue;
use crate::worker::{DeviceQueue, PortSegment, TransmitPath};
use std::sync::Arc;
use tidegate_dataplane::route::PortId;

impl<P: Pipeline> OpenPorts<P> {
    /// Opens an in-process port with one queue per worker. The port stays open for as long as the workers
    /// run. Fails if a worker does not respond.
    pub fn open_process_port(
        &self,
        port: PortId,
        macs: ProcessMacs,
        far_end: &Arc<dyn FarEnd>,
    ) -> Result<ProcessPort, WorkerError> {
        let (far, queues) = ProcessPort::new(self.workers.area(), self.workers.bells(), macs, far_end);
        // Use a device number that cannot collide with a real ifindex.
        let segment = PortSegment { device: u32::MAX - u32::from(port.0), vlan: 0 };
        for (worker, queue) in (0..).zip(queues) {
            self.workers.call_worker(worker, move |w, _| {
                w.install(vec![DeviceQueue::new(segment.device, 0, PortQueue::Process(queue))]);
                w.connect(port, segment, TransmitPath::Queue(0));
            })?;
        }
        Ok(far)
    }
}
