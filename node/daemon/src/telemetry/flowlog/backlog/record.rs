//! A record that waits to be sent, and the memory that it takes.

use super::super::tunnel::TunnelRecord;
use arc_swap::ArcSwap;
use std::sync::Arc;
use tidegate_dataplane::engine::EngineEvent;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::time::Now;

/// Allowance for the allocator's header and padding.
const ALLOCATION_OVERHEAD_BYTES: usize = 16;

#[derive(Clone, Debug)]
pub(crate) enum RecordContent {
    Event(EngineEvent),
    Tunnel(Box<TunnelRecord>),
}

#[derive(Clone, Debug)]
pub(crate) struct QueuedRecord {
    pub(crate) content: RecordContent,
    pub(crate) queued_at: Now,
    /// The names that the event's IDs had when it occurred.
    pub(crate) names: Arc<ArcSwap<NameRegistry>>,
}

impl QueuedRecord {
    /// The record, its two reference counts, and their allocation.
    pub(super) const BYTES_MIN: usize =
        size_of::<Self>() + 2 * size_of::<usize>() + ALLOCATION_OVERHEAD_BYTES;

    /// Returns the memory that the record takes, including its place in each queue, which may be half empty.
    pub(super) fn bytes(&self, queue_count: usize) -> usize {
        let content_bytes: usize = match &self.content {
            RecordContent::Event(_) => 0,
            RecordContent::Tunnel(tunnel) => {
                let texts = [&tunnel.user, &tunnel.auth_group, &tunnel.app, &tunnel.outer_address];
                let texts = texts.into_iter().chain(&tunnel.device).chain(&tunnel.inner_addresses);
                let text_bytes = |it: &String| it.len() + size_of::<String>() + ALLOCATION_OVERHEAD_BYTES;
                size_of::<TunnelRecord>() + texts.map(text_bytes).sum::<usize>()
            }
        };
        Self::BYTES_MIN + content_bytes + queue_count * 2 * size_of::<Arc<Self>>()
    }
}
