//! Counts the frames that reach the kernel's stack on an interface, to detect a driver that does not run the
//! XDP program.
//!
//! Every such frame should have been passed by the XDP program. A packet socket on the interface sees them,
//! and its filter (`tidegate_stack`) counts each one and queues none. Transit traffic never gets this far, so
//! it pays nothing. A socket for all protocols runs before the TC hook, so TC mode has one for each IP version.

use super::{Hook, ProgramCounterIndex, XdpProgram, to_load_error};
use crate::error::PortError;
use crate::port::InterfaceInfo;
use crate::sys;
use aya::programs::SocketFilter;
use std::os::fd::OwnedFd;

const KERNEL_STACK_COUNTER_PROGRAM_NAME: &str = "tidegate_stack";

impl XdpProgram {
    /// Starts counting the frames that reach the stack on this interface, for as long as the value lives.
    pub(crate) fn start_counting_kernel_stack_frames(
        &mut self,
        device: &InterfaceInfo,
    ) -> Result<(), PortError> {
        let protocols: &[libc::c_int] = match self.hook() {
            Hook::Xdp => &[libc::ETH_P_ALL],
            Hook::Tc => &[libc::ETH_P_IP, libc::ETH_P_IPV6],
        };
        let missing_program_error = || PortError::KernelRequestFailed {
            context: "internal error".into(),
            source: std::io::Error::other("this build of Tidegate lacks a required BPF program"),
        };
        let socket_error = |source| PortError::KernelRequestFailed {
            context: format!("cannot open a packet socket on {}", device.name),
            source,
        };
        let filter: &mut SocketFilter = self
            .bpf
            .program_mut(KERNEL_STACK_COUNTER_PROGRAM_NAME)
            .ok_or_else(missing_program_error)?
            .try_into()
            .map_err(|e| to_load_error(&e))?;
        sys::load_despite_signals(|| filter.load()).map_err(|e| to_load_error(&e))?;
        for protocol in protocols {
            let socket: OwnedFd = sys::open_packet_socket().map_err(socket_error)?;
            filter.attach(&socket).map_err(|e| to_load_error(&e))?;
            sys::bind_to_incoming_frames(&socket, device.ifindex, *protocol).map_err(socket_error)?;
            self.stack_frame_counter_sockets.push(socket);
        }
        Ok(())
    }

    /// Returns the number of frames that have reached the stack since
    /// [`XdpProgram::start_counting_kernel_stack_frames`].
    pub(crate) fn stack_frame_count(&self) -> u64 {
        self.counters.sum_over_cpus(ProgramCounterIndex::ReachedStack)
    }
}
