//! Attaches the node's NAT state, and finds the destination of a new flow, which an FTP pinhole may decide.

use crate::engine::ShardState;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::Evaluator;
use crate::nat::index::ReplyIndex;
use crate::nat::pings::NatPingTable;
use crate::nat::port_blocks::PortBlocks;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::TranslatedDestination;

impl ShardState {
    /// Sets the table that the XDP programs read. Call this before the first session.
    pub fn set_nat_ping_table(&mut self, table: NatPingTable) {
        self.nat.ping_table = table;
    }

    /// Sets the reply index shared with the node's other workers. Call this before installing the first
    /// policy.
    pub fn set_shared_reply_index(&mut self, reply_index: Arc<ReplyIndex>) {
        self.nat.set_shared_reply_index(reply_index);
    }

    /// Sets the source NAT ports that this node may allocate. An empty set also invalidates the node's
    /// existing mappings: it has joined a cluster in which those ports belong to other nodes.
    pub fn set_snat_port_blocks(&mut self, ports: PortBlocks) {
        self.nat.set_allocatable_ports(ports, self.clock);
    }
}

impl Evaluator<'_> {
    /// Returns the destination of a new flow after NAT64 and destination NAT, or `None` if it is not translated.
    #[inline]
    pub(in crate::engine) fn new_flow_dnat_destination(
        &self,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<TranslatedDestination> {
        self.nat.nat_rules().filter(|nat| {
            !ctx.is_nat_undone && (ctx.packet.is_v4 || nat.nat64().has_address(ctx.tuple.dst))
        })?;
        self.alg
            .pinhole_dnat_destination(self.sessions, self.nat, self.routes, ctx, now)
            .or_else(|| self.nat.dnat_destination(self.routes, ctx.zone, &ctx.tuple))
    }
}
