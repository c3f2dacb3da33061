//! How a worker divides its packet buffers among its sockets.
//!
//! Half of the buffers are for receiving, in equal shares. The kernel returns a receive buffer only with a
//! frame in it, so an idle queue keeps what it was given. Shares therefore allow for all configured
//! interfaces from the start.
//!
//! With several workers, some buffers are never lent for receiving. A worker needs a free buffer of its own to
//! transmit another worker's frame, and receive queues that are short of buffers would take every one.

use super::Worker;
use crate::area::PortFrame;
use crate::io::PacketIo;
use crate::pipeline::PacketPipeline;
use crate::stats::SocketRingState;
use std::collections::BTreeMap;

/// The minimum number of receive buffers per socket. Some drivers take receive buffers only in groups of this
/// size.
const MIN_RX_BUFFERS_PER_SOCKET: u32 = 16;
/// One in this many buffers is reserved for transmission. The reserve must be less than an eighth, or the
/// sockets could never hold enough buffers to be reported as holding too many.
const TX_RESERVE_DIVISOR: usize = 16;

impl<P: PacketPipeline, Q: PacketIo> Worker<P, Q> {
    /// Sets the number of sockets that the worker will have once all configured interfaces are open.
    pub(crate) fn set_configured_socket_count(&mut self, sockets: u32) {
        self.expected_socket_count = sockets;
    }

    /// Returns the number of buffers that each socket may hold for receiving, and as many for sending, once
    /// `new_sockets` more sockets are installed.
    pub(crate) fn buffers_per_socket(&self, new_sockets: u32) -> u32 {
        // Do not count in-process ports, which have no socket and hold few buffers regardless of their share.
        let installed: u32 = self.queues.iter().filter(|queue| queue.packet_io.fd().is_some()).count() as u32;
        let sockets: u32 = (installed + new_sockets).max(self.expected_socket_count).max(1);
        (self.owned_frame_numbers.len() as u32 / 2 / sockets).max(MIN_RX_BUFFERS_PER_SOCKET)
    }

    /// Returns the number of free buffers that the receive queues must leave in the pool.
    #[inline]
    pub(super) fn tx_reserve(&self) -> usize {
        if self.umem_area.config().worker_count > 1 {
            self.owned_frame_numbers.len() / TX_RESERVE_DIVISOR
        } else {
            0
        }
    }

    /// Removes up to `count` buffers from the pool, for the fill ring of a new socket.
    pub(crate) fn take_rx_buffers(&mut self, count: u32) -> Vec<PortFrame> {
        let available: usize = self.free_frames.len().saturating_sub(self.tx_reserve());
        let kept: usize = self.free_frames.len() - available.min(count as usize);
        self.free_frames.split_off(kept)
    }

    /// Sets each socket's buffer limit to its share.
    pub(super) fn update_buffer_limits(&mut self) {
        let share: u32 = self.buffers_per_socket(0);
        self.queues.iter_mut().for_each(|queue| queue.packet_io.set_held_frame_limit(share));
    }

    /// Returns the state of each socket, by interface index and queue.
    pub(super) fn socket_states_by_ifindex_queue(&self) -> BTreeMap<(u32, u32), SocketRingState> {
        let states = self
            .queues
            .iter()
            .filter_map(|q| Some(((q.ifindex, q.queue_index), q.packet_io.socket_state()?)));
        let mut states: BTreeMap<(u32, u32), SocketRingState> = states.collect();
        // The sockets hold more than 7/8 of the buffers only if interfaces or queues have appeared that
        // `expected_socket_count` did not include.
        let lent: u32 = states.values().map(|state| state.rx_buffers_held_by_kernel).sum();
        if lent > self.owned_frame_numbers.len() as u32 / 8 * 7 {
            let share: u32 = self.buffers_per_socket(0);
            states.values_mut().for_each(|state| {
                state.holds_excess_rx_buffers = state.rx_buffers_held_by_kernel > share + share / 2
            });
        }
        states
    }
}
