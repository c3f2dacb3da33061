//! Counts the frames that reach the kernel's stack on an interface, to detect a driver that does not run the XDP program.
//!
//! Every such frame should have been passed by the XDP program. A packet socket on the interface sees them, and its filter
//! (`tidegate_stack`) counts each one and queues none. Transit traffic never gets this far, so it pays nothing.

use super::{Counter, Program, load_error};
use crate::error::PortError;
use crate::port::CandidatePort;
use crate::sys;
use aya::programs::SocketFilter;
use std::os::fd::OwnedFd;

const FILTER: &str = "tidegate_stack";

impl Program {
    /// Starts counting the frames that reach the stack on this interface, for as long as the value lives.
    pub(crate) fn count_stack_frames(&mut self, device: &CandidatePort) -> Result<(), PortError> {
        let missing = || PortError::Kernel {
            what: "internal error".into(),
            source: std::io::Error::other("this build of Tidegate lacks a required BPF program"),
        };
        let cannot = |source| PortError::Kernel {
            what: format!("cannot open a packet socket on {}", device.name),
            source,
        };
        let filter: &mut SocketFilter =
            self.bpf.program_mut(FILTER).ok_or_else(missing)?.try_into().map_err(|e| load_error(&e))?;
        filter.load().map_err(|e| load_error(&e))?;
        let socket: OwnedFd = sys::packet_socket().map_err(cannot)?;
        filter.attach(&socket).map_err(|e| load_error(&e))?;
        sys::receive_incoming_frames(&socket, device.ifindex).map_err(cannot)?;
        self.stack_socket = Some(socket);
        Ok(())
    }

    /// Returns the number of frames that have reached the stack since [`Program::count_stack_frames`].
    pub(crate) fn stack_frames(&self) -> u64 {
        self.counters.sum(Counter::ReachedStack)
    }
}
