//! Keeps [`PublicPorts`] in step with the UDP sessions, and consults it for new flows.

use super::{NatState, source_endpoint_hash};
use crate::addr::{Addr, Tuple, proto};
use crate::engine::limits::CountChange;
use crate::engine::sessions::Sessions;
use crate::public_ports::{HostSocket, PublicPorts};

impl NatState {
    fn public_ports_for(&self, flow: &Tuple) -> Option<&PublicPorts> {
        self.reply_index.public_ports().filter(|_| flow.protocol == proto::UDP && flow.src.is_v4())
    }

    /// Lets the cache misses of a batch's new flows overlap.
    pub(in crate::engine) fn prefetch_usual_ports(&self, sessions: &Sessions, flows: &[Tuple]) {
        for flow in flows {
            if let Some(ports) = self.public_ports_for(flow) {
                ports.prefetch(source_endpoint_hash(sessions, flow));
            }
        }
    }

    /// Returns the port on `public` by which other peers know the flow's source.
    pub(in crate::engine) fn usual_port(
        &self,
        sessions: &Sessions,
        flow: &Tuple,
        public: Addr,
    ) -> Option<u16> {
        self.public_ports_for(flow)?.usual_port(host_socket(sessions, flow, public), flow.src_port)
    }

    pub(super) fn count_usual_port(
        &self,
        sessions: &Sessions,
        flow: &Tuple,
        nat_tuple: &Tuple,
        change: CountChange,
    ) {
        let Some(ports) = self.public_ports_for(flow) else { return };
        let socket: HostSocket = host_socket(sessions, flow, nat_tuple.src);
        match change {
            CountChange::Add => ports.add_session(socket, nat_tuple.src_port),
            CountChange::Remove => ports.remove_session(socket, nat_tuple.src_port),
        }
    }
}

fn host_socket(sessions: &Sessions, flow: &Tuple, public: Addr) -> HostSocket {
    HostSocket { hash: source_endpoint_hash(sessions, flow), public_address: public.0 as u32 }
}
