//! Installs a packet tap in each worker's engine and collects what the taps record. A tap records the
//! packets that match a filter in a buffer, which this module periodically swaps for an empty one.

use crate::commands::error::ApiError;
use crate::core::display::{NameResolver, l4_port_for_display};
use crate::node::Node;
use futures::future::join_all;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::engine::{
    Engine, PacketTap, PacketTapKind, SessionFilter, TAPS_MAX, TapBuffer, TapOwner,
};
use tidegate_dataplane::route::{PortId, QUIC_GATEWAY_PORT, WIREGUARD_PORT};
use tidegate_util::lock;
use tidegate_workers::NodeWorkers;

/// Interval for polling the taps that record dropped packets.
pub(crate) const DROP_POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Maximum number of drops that a worker records between two polls (about 160,000 per second). Further drops
/// are only counted.
const MAX_DROPS_PER_POLL: usize = 4_096;
/// Timeout for swapping a tap's buffer with a worker. It is long enough to outlast a stalled worker, because
/// the buffer in a late reply would be lost.
const TAP_BUFFER_SWAP_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The taps that belong to one client. The engines remove them when this value is dropped.
pub(crate) struct NodeTaps {
    workers: NodeWorkers,
    pub(crate) owner: TapOwner,
    /// Each worker that has a tap, with the buffer that the worker returned last.
    buffers: Vec<(u16, TapBuffer)>,
    /// Workers that did not answer the request to add a tap.
    pub(crate) unanswered_workers: Vec<u16>,
}

impl NodeTaps {
    /// Opens taps that record dropped packets.
    pub(crate) async fn open_for_drops(node: &Node, filter: SessionFilter) -> Result<NodeTaps, ApiError> {
        NodeTaps::open(node, PacketTapKind::Drops, filter, || TapBuffer::with_capacity(MAX_DROPS_PER_POLL, 0))
            .await
    }

    /// Adds a tap to each worker. `new_buffer` allocates a buffer and is called twice per worker, so that one
    /// buffer can be read while the other fills.
    pub(crate) async fn open(
        node: &Node,
        kind: PacketTapKind,
        filter: SessionFilter,
        new_buffer: impl Fn() -> TapBuffer,
    ) -> Result<NodeTaps, ApiError> {
        let (workers, owner, filter) = (node.core.workers.clone(), TapOwner::default(), Arc::new(filter));
        let added = (0..workers.worker_count()).map(|worker| {
            let tap = cloneable_take_once(PacketTap::new(
                &owner,
                kind,
                filter.clone(),
                node.core.clock,
                new_buffer(),
            ));
            workers.run_on_worker(worker, move |engine: &mut Engine, _| {
                tap().is_some_and(|tap| engine.forwarder.add_tap(tap))
            })
        });
        let added = join_all(added).await;
        let mut taps = NodeTaps { workers, owner, buffers: Vec::new(), unanswered_workers: Vec::new() };
        for (worker, added) in (0..).zip(added) {
            match added {
                Ok(true) => taps.buffers.push((worker, new_buffer())),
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
    pub(crate) fn tapped_workers(&self) -> Vec<u16> {
        self.buffers.iter().map(|(worker, _)| *worker).collect()
    }

    /// Swaps buffers and returns what each worker has recorded since the last call. Each worker may record up
    /// to `allowance` bytes before the next call. Returns `None` if the node is shutting down.
    pub(crate) async fn swap_buffers(&mut self, allowance: usize) -> Option<Vec<&TapBuffer>> {
        let swapped = std::mem::take(&mut self.buffers).into_iter().map(|(worker, used_buffer)| {
            let (empty, owner) =
                (cloneable_take_once(used_buffer.into_cleared(allowance)), self.owner.clone());
            let swap = move |engine: &mut Engine, _| {
                Some((worker, engine.forwarder.swap_tap_buffer(&engine.shard_state, &owner, empty()?)?))
            };
            self.workers.run_with_timeout(TAP_BUFFER_SWAP_TIMEOUT, worker, swap)
        });
        let swapped = join_all(swapped).await;
        self.buffers = swapped.into_iter().map(|buffer| buffer.ok().flatten()).collect::<Option<_>>()?;
        Some(self.buffers.iter().map(|(_, buffer)| buffer).collect())
    }
}

/// Wraps a value so that it can be moved to a worker in a command that is cloned for each retry. Only the
/// first call of the closure returns the value.
fn cloneable_take_once<T: Send>(value: T) -> impl Fn() -> Option<T> + Clone + Send {
    let slot = Arc::new(Mutex::new(Some(value)));
    move || lock(&slot).take()
}

/// Returns the number of packets that the XDP program and the kernel have dropped since startup, by reason.
/// Taps do not see these packets.
pub(crate) fn xdp_and_kernel_drops(node: &Node) -> Vec<(&'static str, u64)> {
    let kernel_drops = node.core.port_control.metrics(&node.core.workers.published_metrics()).kernel_drops();
    kernel_drops.into_iter().map(|(reason, packets, _)| (reason, packets)).collect()
}

/// Returns the display name of an interface, including virtual interfaces that have no network device.
pub(crate) fn port_name(names: &NameResolver, port: PortId) -> String {
    let fallback_name = || {
        if matches!(port, QUIC_GATEWAY_PORT | WIREGUARD_PORT) {
            "gateway".to_owned()
        } else {
            format!("port {}", port.0)
        }
    };
    names.port_name(Some(port)).unwrap_or_else(fallback_name)
}

/// Returns the source and destination ports for display. An ICMP error has no ports.
pub(crate) fn l4_ports_for_display(tuple: &Tuple) -> [Option<u16>; 2] {
    let is_icmp = matches!(tuple.protocol, proto::ICMP | proto::ICMPV6);
    let has_no_ports = is_icmp && (tuple.src_port, tuple.dst_port) == (0, 0);
    [tuple.src_port, tuple.dst_port].map(|port| l4_port_for_display(tuple, port).filter(|_| !has_no_ports))
}
