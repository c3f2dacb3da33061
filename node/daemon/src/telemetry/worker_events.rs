//! Handles worker events other than session events. Missing neighbours go to the resolver, limit hits to the
//! limit reporter, and other hosts' claims on virtual addresses to the redundancy groups or the kernel mirror.

use crate::redundancy::RedundancyState;
use crate::telemetry::limits::LimitReporter;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;
use tidegate_dataplane::engine::EngineEvent;
use tidegate_netlink::{MirrorHandle, NeighbourResolver};
use tokio::sync::broadcast;

/// Two rounds of probes to all targets of all uplinks. Beyond that, the oldest replies are lost.
const PROBE_REPLIES_MAX: usize = 256;

/// The event handler shared by all workers.
pub(crate) struct WorkerEventHandler {
    neighbour_resolver: NeighbourResolver,
    netlink_mirror: MirrorHandle,
    redundancy_state: Arc<RedundancyState>,
    pub(crate) limit_reporter: LimitReporter,
    /// The senders and messages of the replies to uplink probes from virtual addresses.
    pub(crate) probe_replies: broadcast::Sender<(IpAddr, [u8; 16])>,
}

impl WorkerEventHandler {
    pub(crate) fn new(
        neighbour_resolver: NeighbourResolver,
        netlink_mirror: MirrorHandle,
        redundancy_state: Arc<RedundancyState>,
        limit_reporter: LimitReporter,
    ) -> Self {
        WorkerEventHandler {
            neighbour_resolver,
            netlink_mirror,
            redundancy_state,
            limit_reporter,
            probe_replies: broadcast::Sender::new(PROBE_REPLIES_MAX),
        }
    }

    /// Handles one event. Ignores session and flow events, which go to the flow log.
    pub(crate) fn handle_event(&self, event: EngineEvent) {
        match event {
            EngineEvent::NeighbourMissing { port, next_hop } => {
                self.neighbour_resolver.request_resolution(port, next_hop)
            }
            EngineEvent::LimitReached { hit, flows } => {
                self.limit_reporter.report(hit, flows, Instant::now())
            }
            EngineEvent::AddressConflict { port, address, mac, is_contested } => {
                self.redundancy_state.record_foreign_address_claim(port, address, mac);
                if !is_contested {
                    self.netlink_mirror.set_virtual_address_mac(port, address, mac);
                }
            }
            EngineEvent::ProbeReply { sender, message } => {
                _ = self.probe_replies.send((sender.to_ip(), message))
            }
            EngineEvent::Session(_) | EngineEvent::Refused(_) | EngineEvent::EventsDropped(_) => {}
        }
    }
}
