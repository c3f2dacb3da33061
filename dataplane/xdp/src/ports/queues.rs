//! Opening and closing the sockets of an interface, in copy or zero-copy mode.

use super::PortManager;
use crate::area::{PortFrame, UmemArea, WorkerArea};
use crate::error::{PortError, WorkerError};
use crate::ethtool;
use crate::frame_limits::FrameLimits;
use crate::io::PacketIo;
use crate::nic_quirks;
use crate::pipeline::PacketPipeline;
use crate::port::InterfaceInfo;
use crate::program::Hook;
use crate::queue::PortQueue;
use crate::socket::{MultiBufferQueue, SocketMode, XskQueue, estimate_kernel_memory_bytes};
use crate::worker::DeviceQueue;
use std::sync::Arc;
use std::{fmt, io};

/// The reason that an interface is in copy mode although zero-copy is configured.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CopyModeReason {
    /// Zero-copy drivers neither receive nor transmit without a native program.
    TcMode,
    /// The NIC would split large frames, and the second part would be parsed as a frame of its own.
    MtuAbove(u32),
    /// The driver accepts zero-copy sockets, but loses their frames.
    DriverBug,
    /// Binding a zero-copy socket failed with this error.
    BindFailed(String),
}

impl CopyModeReason {
    /// Returns why zero-copy must not be tried with this hook, MTU and buffer capacity, or `None` if it
    /// may be.
    pub(super) fn from_zero_copy_limits(hook: Hook, mtu: u32, capacity: u32) -> Option<CopyModeReason> {
        let mtu_max: u32 = nic_quirks::zero_copy_mtu_max(capacity);
        match hook {
            Hook::Tc => Some(CopyModeReason::TcMode),
            Hook::Xdp => (mtu > mtu_max).then_some(CopyModeReason::MtuAbove(mtu_max)),
        }
    }
}

impl fmt::Display for CopyModeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CopyModeReason::TcMode => f.write_str("zero-copy needs native XDP"),
            CopyModeReason::MtuAbove(mtu) => write!(
                f,
                "the MTU is above the zero-copy limit of {mtu} (with a larger MTU, the NIC might split a \
                 frame across several buffers)"
            ),
            CopyModeReason::DriverBug => {
                f.write_str("its driver can lose all transmitted frames in zero-copy mode")
            }
            CopyModeReason::BindFailed(error) => write!(f, "its driver rejected zero-copy mode: {error}"),
        }
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Binds a socket to each receive queue and gives the sockets to the workers. Falls back to copy mode if
    /// zero-copy is configured but not possible. Returns the mode that the kernel reports for the sockets,
    /// and the reason for any fallback. An MTU that needs multi-buffer sockets is above the zero-copy limit.
    pub(super) fn open_queues(
        &self,
        info: &InterfaceInfo,
        hook: Hook,
        limits: FrameLimits,
    ) -> Result<(SocketMode, Option<CopyModeReason>), PortError> {
        let mut reason: Option<CopyModeReason> = None;
        if self.settings.socket_mode == SocketMode::ZeroCopy {
            reason = if nic_quirks::loses_zero_copy_frames(&ethtool::driver_name(&info.name)) {
                Some(CopyModeReason::DriverBug)
            } else {
                CopyModeReason::from_zero_copy_limits(hook, info.mtu, self.frame_capacity())
            };
            if reason.is_none() {
                match self.bind_queues(info, SocketMode::ZeroCopy, limits) {
                    Err(PortError::BindFailed { source, .. })
                        if source.kind() != io::ErrorKind::ResourceBusy =>
                    {
                        reason = Some(CopyModeReason::BindFailed(source.to_string()));
                    }
                    result => return Ok((result?, None)),
                }
            }
        }
        Ok((self.bind_queues(info, SocketMode::Copy, limits)?, reason))
    }

    /// Binds a socket in `mode` to every receive queue and gives the sockets to the workers. If one bind
    /// fails, closes the sockets that were already bound. Returns the mode that the kernel reports.
    fn bind_queues(
        &self,
        info: &InterfaceInfo,
        mode: SocketMode,
        limits: FrameLimits,
    ) -> Result<SocketMode, PortError> {
        let workers: u32 = u32::from(self.workers.worker_count());
        let per_worker: u32 = info.rx_queues.div_ceil(workers);
        let mut by_worker: Vec<Vec<DeviceQueue<PortQueue>>> = (0..workers).map(|_| Vec::new()).collect();
        let mut reported: SocketMode = mode;
        for queue in 0..info.rx_queues {
            let worker: u32 = queue % workers;
            match self.bind_queue(info, queue, mode, limits, worker as u16, per_worker) {
                Ok(socket) => {
                    reported = match &socket {
                        PortQueue::Socket(socket) => socket.mode(),
                        _ => SocketMode::Copy,
                    };
                    by_worker[worker as usize].push(DeviceQueue::new(info.ifindex, queue, socket));
                }
                Err(error) => {
                    let bound = by_worker.into_iter().flatten();
                    self.return_frames_to_pools(bound.flat_map(|queue| queue.packet_io.close()).collect())?;
                    return Err(error);
                }
            }
        }
        for (worker, queues) in (0..).zip(by_worker).filter(|(_, queues)| !queues.is_empty()) {
            self.workers
                .run_on_worker(worker, move |w, _| w.add_queues(queues))
                .map_err(|_| PortError::WorkerStopped)?;
        }
        Ok(reported)
    }

    /// Binds one queue with its share of the worker's buffers. The worker is about to get `new_sockets`
    /// sockets.
    fn bind_queue(
        &self,
        info: &InterfaceInfo,
        queue: u32,
        mode: SocketMode,
        limits: FrameLimits,
        worker: u16,
        new_sockets: u32,
    ) -> Result<PortQueue, PortError> {
        let (rings, planned) = (self.settings.rings, self.settings.sockets_per_worker);
        let area: &Arc<WorkerArea> = self
            .workers
            .umem_area()
            .worker_areas()
            .get(usize::from(worker))
            .ok_or(PortError::WorkerStopped)?;
        let frames: Vec<PortFrame> = self
            .workers
            .run_on_worker(worker, move |w, _| {
                w.set_configured_socket_count(planned);
                let count: u32 = rings.fill_ring_size.min(w.buffers_per_socket(new_sockets));
                w.take_rx_buffers(count)
            })
            .map_err(|_| PortError::WorkerStopped)?;
        let opened: Result<PortQueue, (PortError, Vec<PortFrame>)> = if limits.uses_multi_buffer_sockets {
            MultiBufferQueue::open(area, info, queue, rings, frames).map(PortQueue::MultiBufferSocket)
        } else {
            XskQueue::open(area, info, queue, rings, mode, frames).map(PortQueue::Socket)
        };
        opened.or_else(|(error, frames)| self.return_frames_to_pools(frames).and(Err(error)))
    }

    /// Closes the sockets of an interface, and returns their buffers to the workers.
    pub(super) fn close_queues(&self, ifindex: u32) -> Result<(), WorkerError> {
        let mut frames: Vec<PortFrame> = Vec::new();
        for worker in 0..self.workers.worker_count() {
            for queue in self.workers.run_on_worker(worker, move |w, _| w.remove_queues(ifindex))? {
                frames.extend(queue.packet_io.close());
            }
        }
        self.workers.return_frames_to_pools(frames)
    }

    /// Returns an estimate of the kernel memory of all open sockets, in bytes. Takes no lock, because it counts
    /// the sockets in the statistics that the workers last published.
    pub fn socket_kernel_memory_bytes(&self) -> u64 {
        let memory: &UmemArea = self.workers.umem_area();
        let frame_bytes: u32 = memory.config().frame_bytes;
        self.workers
            .stats_snapshots()
            .iter()
            .zip(memory.worker_areas())
            .map(|(snapshot, area)| {
                snapshot.sockets_by_ifindex_and_queue.len() as u64
                    * estimate_kernel_memory_bytes(area.frame_count(), frame_bytes, self.settings.rings)
            })
            .sum()
    }

    /// Returns the bytes that one packet buffer holds.
    pub(super) fn frame_capacity(&self) -> u32 {
        self.workers.umem_area().frame_capacity() as u32
    }

    fn return_frames_to_pools(&self, frames: Vec<PortFrame>) -> Result<(), PortError> {
        self.workers.return_frames_to_pools(frames).map_err(|_| PortError::WorkerStopped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_copy_needs_native_xdp_and_unsplit_frames() {
        assert_eq!(CopyModeReason::from_zero_copy_limits(Hook::Xdp, 3046, 3840), None);
        assert_eq!(
            CopyModeReason::from_zero_copy_limits(Hook::Xdp, 3047, 3840),
            Some(CopyModeReason::MtuAbove(3046))
        );
        assert_eq!(
            CopyModeReason::from_zero_copy_limits(Hook::Xdp, 1500, 1792),
            Some(CopyModeReason::MtuAbove(998))
        );
        assert_eq!(CopyModeReason::from_zero_copy_limits(Hook::Tc, 1500, 3840), Some(CopyModeReason::TcMode));
    }
}
