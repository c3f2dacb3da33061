//! Records which uplink each flow is expected to use.

use std::collections::BTreeMap;

/// The uplink that a flow must use in `UplinkLayout::SharedZone`, where its addresses do not determine one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ExpectedUplink {
    /// The flow's first session has just been created, and its first packet will show the uplink.
    AwaitingFirstPacket,
    Pinned(usize),
    /// The session's uplink was withdrawn. Nodes that forwarded a packet in that time have moved the session,
    /// and the other nodes may not know that yet.
    MayHaveMoved,
    /// The flow is not checked, for example because it has had several sessions.
    Unknown,
}

/// The observations that the uplink invariants are checked against.
#[derive(Default)]
pub(super) struct UplinkOracle {
    pub(super) expected_by_flow: BTreeMap<usize, ExpectedUplink>,
    /// By uplink: the number of flows when its route was last absent for longer than the grace period. No later
    /// flow may be ended for the loss of that uplink.
    pub(super) flow_count_at_last_loss: [usize; 2],
    /// The first flow that started in the route outage phase, or `None` outside that phase.
    pub(super) outage_phase_first_flow: Option<usize>,
    /// A session that moves before this time is known to have moved on all nodes when the route returns.
    pub(super) moves_are_binding_until: u64,
}

impl UplinkOracle {
    /// Records that a node has created a session for the flow.
    pub(super) fn record_created(&mut self, flow: usize) {
        self.expected_by_flow
            .entry(flow)
            .and_modify(|expected| *expected = ExpectedUplink::Unknown)
            .or_insert(ExpectedUplink::AwaitingFirstPacket);
    }

    /// Records that the sessions of `uplink` may now move.
    pub(super) fn record_withdrawal(&mut self, uplink: usize) {
        for expected in self.expected_by_flow.values_mut() {
            *expected = match *expected {
                ExpectedUplink::AwaitingFirstPacket => ExpectedUplink::Unknown,
                ExpectedUplink::Pinned(pinned) if pinned == uplink => ExpectedUplink::MayHaveMoved,
                unchanged => unchanged,
            };
        }
    }

    /// Starts the route outage phase, in which earlier outages no longer justify the end of a session.
    pub(super) fn begin_outage_phase(&mut self, flow_count: usize) {
        self.flow_count_at_last_loss = [0; 2];
        self.outage_phase_first_flow = Some(flow_count);
    }
}
