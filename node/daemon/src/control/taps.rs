//! A tap in each engine of this node, and the way to what they take.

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

/// Between two looks at taps for drops.
pub(super) const DROPS_EVERY: Duration = Duration::from_millis(25);
/// Drops that a worker notes from one look to the next: 160,000 a second. More are counted.
const DROPS_MAX: usize = 4_096;
/// A worker that stands still is waited for: what it has taken would be lost with an answer that nobody waits for.
const PATIENCE: Duration = Duration::from_secs(3_600);

/// The taps of one reader. Engines forget them when this is dropped.
pub(super) struct NodeTaps {
    workers: NodeWorkers,
    pub(super) owner: TapOwner,
    /// Each worker that has one, with what it gave out last.
    takes: Vec<(u16, TapTake)>,
    /// Workers that have none.
    pub(super) unanswered_workers: Vec<u16>,
}

impl NodeTaps {
    /// Taps for drops.
    pub(super) async fn for_drops(node: &Node, filter: SessionFilter) -> Result<NodeTaps, ApiError> {
        NodeTaps::open(node, TapKind::Drops, filter, || TapTake::with_room(DROPS_MAX, 0)).await
    }

    /// `room` is called twice for each worker: one take is read while the other one fills.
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

    /// Workers that have one.
    pub(super) fn workers(&self) -> Vec<u16> {
        self.takes.iter().map(|(worker, _)| *worker).collect()
    }

    /// What each worker has taken since the last call. Until the next one each may take what costs `allowance`. `None`: the node
    /// ends.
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

/// Memory on its way to a worker, in a command that is cloned for each try.
fn handed<T: Send>(value: T) -> impl Fn() -> Option<T> + Clone + Send {
    let place = Arc::new(Mutex::new(Some(value)));
    move || lock(&place).take()
}

/// Packets that the XDP program and the kernel have dropped since the start, by reason: no tap sees them.
pub(super) fn unseen_drops(node: &Node) -> Vec<(&'static str, u64)> {
    let below = node.core.ports.numbers(&node.core.workers.published()).lost_below();
    below.into_iter().map(|(reason, packets, _)| (reason, packets)).collect()
}

/// A port's name, also of those without a device.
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

/// Source and destination port as they are shown. An ICMP error has none.
pub(super) fn shown_ports(tuple: &Tuple) -> [Option<u16>; 2] {
    let is_icmp = matches!(tuple.protocol, proto::ICMP | proto::ICMPV6);
    let has_none = is_icmp && (tuple.src_port, tuple.dst_port) == (0, 0);
    [tuple.src_port, tuple.dst_port].map(|port| shown_port(tuple, port).filter(|_| !has_none))
}
