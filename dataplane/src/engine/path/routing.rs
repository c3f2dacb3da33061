//! The state with which sessions follow changes of the routes.

use crate::engine::path::stall::StallTimer;
use crate::group::VirtualAddresses;
use crate::route::RouteUsage;
use crate::table::{TableError, ZeroedArray};
use crate::time::Now;
use std::sync::Arc;

pub(in crate::engine) struct Routing {
    pub(in crate::engine) usage: RouteUsage,
    /// A session's cached egresses are valid only if it has the same number.
    pub(in crate::engine) egress_generation: u32,
    pub(in crate::engine) change: RoutingChange,
    /// One entry per slot. The memory becomes resident only when it is used.
    pub(in crate::engine) stall_timers: ZeroedArray<StallTimer>,
    /// The virtual addresses of the active policy. They tie a NAT session to an uplink.
    pub(in crate::engine) virtual_addresses: Arc<VirtualAddresses>,
}

impl Routing {
    pub(in crate::engine) fn new(capacity: u32) -> Result<Routing, TableError> {
        Ok(Routing {
            usage: RouteUsage::new(capacity),
            egress_generation: 1,
            change: RoutingChange::default(),
            stall_timers: ZeroedArray::zeroed(capacity as usize)?,
            virtual_addresses: Arc::default(),
        })
    }
}

/// The latest change of routes, routing rules, interfaces or their addresses.
#[derive(Clone, Copy, Default)]
pub(in crate::engine) struct RoutingChange {
    /// The time of the change. `None` until the engine next learns the time.
    at: Option<Now>,
    /// True once a scan for lost uplinks has been scheduled for the change.
    pub(in crate::engine) is_scan_scheduled: bool,
}

impl RoutingChange {
    pub(in crate::engine) fn record(&mut self, needs_scan: bool) {
        self.at = None;
        self.is_scan_scheduled &= !needs_scan;
    }

    /// Returns the time since the change.
    pub(in crate::engine) fn age_ms(&mut self, now: Now) -> u64 {
        now.ms_since(*self.at.get_or_insert(now))
    }
}
