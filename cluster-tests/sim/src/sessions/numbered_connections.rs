//! Bare TCP segments for runs that need thousands of connections, and judge only by what the hosts receive.

use super::flows::FlowKind;
use super::frame::{self, ACK, CLIENT_SIDE, FlowTuple, ParsedFrame, SERVER_SIDE, SYN, SimSegment, TCP};
use super::world::{SessionWorld, SimMachine};
use tidegate_dataplane::engine::FrameBuffer;

pub(super) const FIRST_CLIENT_PORT: u16 = 10_000;

impl SessionWorld {
    /// Creates the machines, with `tcp_rst` and without the oracle.
    pub(super) fn prepare_numbered_connections(&mut self, capacity: u32) {
        self.plan.use_large_tables(2, capacity);
        self.plan.sends_resets = true;
        self.plan.check_interval_us = u64::MAX / 2;
        self.unchecked_frames = Some(Vec::new());
        self.machines = (1..=self.plan.nodes as u16)
            .map(|node_id| SimMachine { node_id, incarnation: 0, node: None })
            .collect();
    }

    /// Sends a segment without data. Both hosts have the initial sequence number 1,000.
    pub(super) fn send_segment(&mut self, node: usize, number: usize, from_client: bool, flags: u8) {
        let client = ([10, 1, 0, 1 + (number % 200) as u8], FIRST_CLIENT_PORT + number as u16);
        let tuple =
            FlowTuple { protocol: TCP, client, server: ([10, 2, 0, 1], FlowKind::TcpIdle.server_port()) };
        let (seq, ack) = (1_000 + u32::from(flags == ACK), if flags == SYN { 0 } else { 1_001 });
        let port = if from_client { CLIENT_SIDE } else { SERVER_SIDE };
        let bytes = frame::build(port, number, &tuple, from_client, &SimSegment { flags, seq, ack, len: 0 });
        self.deliver_to_node(node, FrameBuffer::new(port, bytes));
    }

    /// Returns the node, the connection and the flags of each segment that has reached a host since the last call.
    pub(super) fn take_segments(&mut self) -> Vec<(usize, usize, u8)> {
        let frames = self.unchecked_frames.replace(Vec::new()).unwrap_or_default();
        let segments = frames.into_iter().filter_map(|(node, bytes)| {
            let ParsedFrame { tuple, segment, .. } = frame::parse(&bytes)?;
            Some((node, usize::from(tuple.client.1 - FIRST_CLIENT_PORT), segment.flags))
        });
        segments.collect()
    }
}
