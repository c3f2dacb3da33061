//! Keeps [`PublicPorts`] in step with the UDP sessions, and consults it for new flows.

use super::NatState;
use crate::addr::{Addr, Tuple, proto};
use crate::engine::limits::CountChange;
use crate::nat::public_ports::{HostSocket, PublicPorts};
use crate::splitmix;

impl NatState {
    fn public_ports_for(&self, flow: &Tuple) -> Option<&PublicPorts> {
        self.reply_index.public_ports().filter(|_| flow.protocol == proto::UDP)
    }

    /// Lets the cache misses of a batch's new flows overlap.
    pub(in crate::engine) fn prefetch_usual_ports(&self, flows: &[Tuple]) {
        for flow in flows.iter().filter(|flow| flow.src.is_v4()) {
            if let Some(ports) = self.public_ports_for(flow) {
                ports.prefetch(self.host_socket(flow, flow.src).hash);
            }
        }
    }

    /// Returns the port on `public` by which other peers know the flow's source.
    pub(in crate::engine) fn usual_port(&self, flow: &Tuple, public: Addr) -> Option<u16> {
        self.public_ports_for(flow)?.usual_port(self.host_socket(flow, public), flow.src_port)
    }

    pub(super) fn count_usual_port(&self, flow: &Tuple, nat_tuple: &Tuple, change: CountChange) {
        let Some(ports) = self.public_ports_for(flow) else { return };
        let socket: HostSocket = self.host_socket(flow, nat_tuple.src);
        match change {
            CountChange::Add => ports.add_session(socket, nat_tuple.src_port),
            CountChange::Remove => ports.remove_session(socket, nat_tuple.src_port),
        }
    }

    /// Every new flow needs this hash three times. A collision costs only a preference, so a seeded mix is enough.
    #[inline]
    fn host_socket(&self, flow: &Tuple, public: Addr) -> HostSocket {
        let socket: u64 = splitmix::fold_address(flow.src).rotate_left(16) ^ u64::from(flow.src_port);
        HostSocket {
            hash: splitmix::finalize(self.usual_port_seed ^ socket),
            public_address: public.0 as u32,
        }
    }
}
