//! Steers IP fragments to the worker that handles their flow.
//!
//! A non-first fragment has no ports, so its flow is unknown. Each datagram therefore has a *home* worker,
//! chosen by a keyed hash of its addresses and IP identification. The home worker checks each fragment
//! against the others and annotates the frame with the ports of the first fragment. The frame is then
//! processed like any other packet, by the flow's worker.
//!
//! A frame without an annotation is handed only to its home worker, and an annotated frame only to its flow's
//! worker, so handovers cannot loop.

use crate::addr::{SessionKey, Tuple};
use crate::drops::DropReason;
use crate::engine::egress::{EgressError, egress_for_route};
use crate::engine::packet_context::PacketContext;
use crate::engine::{Forwarder, Frame, ShardState, Verdict, shard_for_flow_hash};
use crate::fragment::{DatagramKey, DatagramOutcome, FragmentCache, FragmentPorts, FragmentVerdict};
use crate::names::ZoneId;
use crate::packet::{FragmentInfo, L4, Packet};
use crate::time::Now;

impl Forwarder {
    /// Returns the tuple of the fragment's datagram, or the verdict if the fragment must be handed over,
    /// queued or dropped.
    #[cold]
    pub(in crate::engine) fn resolve_fragment_tuple<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &mut F,
        packet: &Packet,
        fragment: &FragmentInfo,
        zone: ZoneId,
        now: Now,
    ) -> Result<Tuple, Verdict> {
        let ports = match frame.fragment_ports() {
            Some(ports) => ports,
            None => {
                let ports = self.track_fragment(state, packet, fragment, zone, now)?;
                frame.set_fragment_ports(ports);
                ports
            }
        };
        let FragmentPorts { src_port, dst_port, protocol } = ports;
        Ok(Tuple { src_port, dst_port, protocol, ..packet.tuple })
    }

    fn track_fragment(
        &mut self,
        state: &mut ShardState,
        packet: &Packet,
        fragment: &FragmentInfo,
        zone: ZoneId,
        now: Now,
    ) -> Result<FragmentPorts, Verdict> {
        let datagram = DatagramKey::new(packet, fragment, zone);
        let hash = state.sessions.hash(&SessionKey {
            low_addr: datagram.src,
            high_addr: datagram.dst,
            low_port: (datagram.id >> 16) as u16,
            high_port: datagram.id as u16,
            protocol: datagram.protocol,
        });
        let home_shard = shard_for_flow_hash(hash, state.config.shard_count);
        if home_shard != state.config.shard_index {
            return Err(Verdict::Handover(home_shard));
        }
        let first_ports = (packet.l4_info != L4::LaterFragment).then_some(FragmentPorts {
            src_port: packet.tuple.src_port,
            dst_port: packet.tuple.dst_port,
            protocol: packet.tuple.protocol,
        });
        match self.fragment_cache.check_and_record_fragment(&datagram, hash, fragment, first_ports, now) {
            FragmentVerdict::Forward(ports) => Ok(ports),
            FragmentVerdict::AwaitFirst { datagram, deadline } => {
                Err(Verdict::AwaitFragment { datagram, deadline })
            }
            FragmentVerdict::Drop(reason) => Err(Verdict::Drop(reason)),
        }
    }

    /// Handles a non-first fragment that has no session. The fragment is parked if a peer may still replicate
    /// the session. Otherwise it waits for neighbour resolution, like the first fragment, if its next hop is
    /// unresolved and the policy permits the flow. In any other case it is dropped. It is not logged or
    /// counted as a rule hit, because the first fragment was.
    pub(in crate::engine) fn handle_sessionless_fragment<F: Frame>(
        &mut self,
        state: &mut ShardState,
        frame: &F,
        ctx: &PacketContext,
        now: Now,
    ) -> Verdict {
        if self.try_park(state, frame, ctx, DropReason::FragmentUntracked, now) {
            return Verdict::Consumed;
        }
        let untracked = Verdict::Drop(DropReason::FragmentUntracked);
        let Err(EgressError::AwaitNeighbour(verdict)) =
            egress_for_route(&state.routes, ctx.best_route(&state.routes))
        else {
            return untracked;
        };
        let permitted: bool = state.policy().is_some_and(|policy| {
            self.decider()
                .route_and_evaluate(state, policy, ctx, ctx.addressed(frame.data()), now, |_| {})
                .is_ok()
        });
        if permitted { verdict } else { untracked }
    }

    /// Returns the next datagram whose queued fragments can now be forwarded or must be dropped. After each
    /// batch, call this until it returns `None`.
    pub fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome> {
        self.fragment_cache.pop_outcome()
    }

    /// Returns the fragment cache, for statistics.
    pub fn fragment_cache(&self) -> &FragmentCache {
        &self.fragment_cache
    }
}
