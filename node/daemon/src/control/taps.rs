//! Installs a packet tap in each worker's engine and collects what the taps record.

use super::error::ApiError;
use crate::node::Node;
use crate::parts::view::{NamesView, shown_port};
use futures::future::join_all;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::lock;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::engine::{Engine, SessionFilter, TAPS_MAX, Tap, TapKind, TapOwner, TapTake};
use tidegate_dataplane::route::{GATEWAY_PORT, PortId, WIREGUARD_PORT};
use tidegate_workers::NodeWorkers;

/// Interval for polling the taps that record dropped packets.
pub(super) const DROPS_EVERY: Duration = Duration::from_millis(25);
/// Maximum number of drops that a worker records between two polls (about 160,000 per second). Further drops
/// are only counted.
const DROPS_MAX: usize = 4_096;
/// Timeout for swapping a tap's buffer with a worker. It is long enough to outlast a stalled worker, because
/// the buffer in a late reply would be lost.
const PATIENCE: Duration = Duration::from_secs(3_600);

/// The taps that belong to one client. The engines remove them when this value is dropped.
pub(super) struct NodeTaps {
    workers: NodeWorkers,
    pub(super) owner: TapOwner,
    /// Each worker that has a tap, with the buffer that the worker returned last.
    takes: Vec<(u16, TapTake)>,
    /// Workers that did not answer the request to add a tap.
    pub(super) unanswered_workers: Vec<u16>,
}

impl NodeTaps {
    /// Opens taps that record dropped packets.
    pub(super) async fn for_drops(node: &Node, filter: SessionFilter) -> Result<NodeTaps, ApiError> {
        NodeTaps::open(node, TapKind::Drops, filter, || TapTake::with_room(DROPS_MAX, 0)).await
    }

    /// Adds a tap to each worker. `room` allocates a buffer and is called twice per worker, so that one
    /// buffer can be read while the other fills.
    pub(super) async fn open(
        node: &Node,
        kind: TapKind,
        filter: SessionFilter,
        room: impl Fn() -> TapTake,
    ) -> Result<NodeTaps, ApiError> {
        let (workers, owner, filter) = (node.core.workers.clone(), TapOwner::default(), Arc::new(filter));
        let added = (0..workers.count()).map(|worker| {
            let tap = handed(Tap::new(&owner, kind, filter.clone(), node.core.started, room()));
            workers.call(worker, move |engine: &mut Engine, _| {
                tap().is_some_and(|tap| engine.forwarder.add_tap(tap))
            })
        });
        let added = join_all(added).await;
        let mut taps = NodeTaps { workers, owner, takes: Vec::new(), unanswered_workers: Vec::new() };
        for (worker, added) in (0..).zip(added) {
            match added {
                Ok(true) => taps.takes.push((worker, room())),
                Ok(false) => {
                    return Err(ApiError::degraded(format!(
                        "too many commands are inspecting packets on node {} (the limit is {TAPS_MAX})\n  \
                         help: stop a running `session capture`, `drops --follow` or `top --by`",
                        node.name()
                    )));
                }
                Err(_) => taps.unanswered_workers.push(worker),
            }
        }
        Ok(taps)
    }

    /// Returns the workers that have a tap.
    pub(super) fn workers(&self) -> Vec<u16> {
        self.takes.iter().map(|(worker, _)| *worker).collect()
    }

    /// Swaps buffers and returns what each worker has recorded since the last call. Each worker may record up
    /// to `allowance` bytes before the next call. Returns `None` if the node is shutting down.
    pub(super) async fn take(&mut self, allowance: usize) -> Option<Vec<&TapTake>> {
        let swapped = std::mem::take(&mut self.takes).into_iter().map(|(worker, read)| {
            let (empty, owner) = (handed(read.emptied(allowance)), self.owner.clone());
            let swap = move |engine: &mut Engine, _| {
                Some((worker, engine.forwarder.swap_take(&engine.book, &owner, empty()?)?))
            };
            self.workers.call_within(PATIENCE, worker, swap)
        });
        let swapped = join_all(swapped).await;
        self.takes = swapped.into_iter().map(|take| take.ok().flatten()).collect::<Option<_>>()?;
        Some(self.takes.iter().map(|(_, take)| take).collect())
    }
}

/// Wraps a value so that it can be moved to a worker in a command that is cloned for each retry. Only the
/// first call of the closure returns the value.
fn handed<T: Send>(value: T) -> impl Fn() -> Option<T> + Clone + Send {
    let place = Arc::new(Mutex::new(Some(value)));
    move || lock(&place).take()
}

/// Returns the number of packets that the XDP program and the kernel have dropped since startup, by reason.
/// Taps do not see these packets.
pub(super) fn unseen_drops(node: &Node) -> Vec<(&'static str, u64)> {
    let below = node.core.ports.numbers(&node.core.workers.published()).lost_below();
    below.into_iter().map(|(reason, packets, _)| (reason, packets)).collect()
}

/// Returns the display name of an interface, including virtual interfaces that have no network device.
pub(super) fn port_name(names: &NamesView, port: PortId) -> String {
    let unnamed = || {
        if matches!(port, GATEWAY_PORT | WIREGUARD_PORT) {
            "gateway".to_owned()
        } else {
            format!("port {}", port.0)
        }
    };
    names.port(Some(port)).unwrap_or_else(unnamed)
}

/// Returns the source and destination ports for display. An ICMP error has no ports.
pub(super) fn shown_ports(tuple: &Tuple) -> [Option<u16>; 2] {
    let is_icmp = matches!(tuple.protocol, proto::ICMP | proto::ICMPV6);
    let has_none = is_icmp && (tuple.src_port, tuple.dst_port) == (0, 0);
    [tuple.src_port, tuple.dst_port].map(|port| shown_port(tuple, port).filter(|_| !has_none))
}
