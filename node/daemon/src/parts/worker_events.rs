//! Handles worker events other than session events. Missing neighbours go to the resolver, sessions refused
//! for lack of capacity to a rate-limited log, and other hosts' claims on virtual addresses to the redundancy
//! groups or the kernel mirror.

use crate::parts::flowlog::RateBound;
use crate::parts::groups::Redundancy;
use crate::parts::view::{protocol_name, shown_port};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::Event;
use tidegate_netlink::{MirrorHandle, Resolver};

/// Log lines per second and per reason about sessions refused for lack of capacity (J14).
const NO_ROOM_LINES_PER_S: u32 = 1;

/// The event handler shared by all workers.
pub(crate) struct WorkerEvents {
    resolver: Resolver,
    mirror: MirrorHandle,
    redundancy: Arc<Redundancy>,
    no_room: [RateBound; 3],
    lines_left_out: AtomicU64,
}

impl WorkerEvents {
    pub(crate) fn new(resolver: Resolver, mirror: MirrorHandle, redundancy: Arc<Redundancy>) -> Self {
        WorkerEvents {
            resolver,
            mirror,
            redundancy,
            no_room: std::array::from_fn(|_| RateBound::new(NO_ROOM_LINES_PER_S)),
            lines_left_out: AtomicU64::new(0),
        }
    }

    /// Returns the number of log lines suppressed by the rate limit since startup.
    pub(crate) fn lines_left_out(&self) -> u64 {
        self.lines_left_out.load(Ordering::Relaxed)
    }

    /// Handles one event. Ignores session and flow events, which go to the flow log.
    pub(crate) fn handle(&self, event: Event) {
        match event {
            Event::NeighbourMissing { port, next_hop } => self.resolver.missing(port, next_hop),
            Event::NoRoom { tuple, reason } => self.no_room(&tuple, reason),
            Event::HeldElsewhere { port, address, mac, is_contested: true } => {
                self.redundancy.held_elsewhere(port, address, mac);
            }
            Event::HeldElsewhere { port, address, mac, .. } => self.mirror.set_holder(port, address, mac),
            Event::Session(_) | Event::Refused(_) | Event::LeftOut(_) => {}
        }
    }

    fn no_room(&self, tuple: &Tuple, reason: DropReason) {
        let (bound, why) = match reason {
            DropReason::TableReserved => (
                &self.no_room[1],
                "the session table is almost full on at least one node. Only rules with `critical = true` \
                 can still create sessions (see `limits.reserve_percent`)",
            ),
            DropReason::SourceLimit => (
                &self.no_room[2],
                "a source address has reached its session limit: its new sessions are refused (see \
                 `limits.sessions_per_source`)",
            ),
            _ => (
                &self.no_room[0],
                "the session table is full: new sessions are refused (see `table.capacity`)",
            ),
        };
        let Some(left_out) = bound.admit(Instant::now()) else {
            self.lines_left_out.fetch_add(1, Ordering::Relaxed);
            return;
        };
        tracing::warn!(
            protocol = protocol_name(tuple.protocol),
            source = %tuple.src,
            source_port = shown_port(tuple, tuple.src_port),
            destination = %tuple.dst,
            destination_port = shown_port(tuple, tuple.dst_port),
            left_out,
            "{why}. Similar warnings left out of the log: {left_out}"
        );
    }
}
