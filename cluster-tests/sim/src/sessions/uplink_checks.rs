//! Invariants of runs with two uplinks: which uplink a packet leaves by, and when the loss of an uplink ends a
//! session.

use super::flows::{FlowKind, SimFlow};
use super::frame::{self, FlowTuple, ParsedFrame, flow_tuple};
use super::oracle::SessionViolation;
use super::uplink_oracle::ExpectedUplink;
use super::uplinks::UplinkLayout;
use super::world::SessionWorld;
use tidegate_dataplane::engine::{SessionEvent, UPLINK_LOSS_GRACE_MS};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::State;

/// How long a route may be absent without ending a session, in microseconds.
pub(super) const GRACE_US: u64 = UPLINK_LOSS_GRACE_MS * 1_000;
/// The time from the withdrawal of a route until a healthy cluster must have ended the sessions that cannot
/// move, in microseconds.
pub(super) const LOSS_DEADLINE_US: u64 = GRACE_US + 1_500_000;

impl SessionWorld {
    /// Checks the uplink by which a node has forwarded a frame. This invariant also holds during faults.
    pub(super) fn check_egress_uplink(
        &mut self,
        node_index: usize,
        bytes: &[u8],
    ) -> Result<(), SessionViolation> {
        let Some(uplinks) = self.plan.uplinks else { return Ok(()) };
        let Some(ParsedFrame { flow, tuple, .. }) = frame::parse(bytes) else { return Ok(()) };
        let egress: PortId = frame::egress_port(bytes);
        let Some(used) = uplinks.ports().iter().position(|port| *port == egress) else { return Ok(()) };
        let violation = |problem: String| -> Result<(), SessionViolation> {
            let message: String =
                format!("node {} sent {tuple:?} by uplink {used}, {problem}", node_index + 1);
            Err(SessionViolation { message, flow: Some(flow) })
        };
        let withdrawn: Option<usize> = self.withdrawn_uplink(node_index);
        if withdrawn == Some(used) {
            return violation("which has no route".to_owned());
        }
        let required: Option<usize> = match uplinks.layout {
            UplinkLayout::SharedZone if uplinks.is_second_backup => Some(usize::from(withdrawn == Some(0))),
            UplinkLayout::SharedZone => self.observe_movable_session(flow, used),
            UplinkLayout::ZonePerUplink => uplinks.uplink_owning(&tuple),
            // Replies may follow the best route while the arrival interface has no route to the client.
            UplinkLayout::PortForwards => {
                uplinks.uplink_owning(&tuple).filter(|arrival| withdrawn != Some(*arrival))
            }
        };
        let Some(required) = required else { return Ok(()) };
        match uplinks.faces_clients() {
            true => self.counts.reply_uplinks_checked += 1,
            false => self.counts.outbound_uplinks_checked += 1,
        }
        if required != used {
            return violation(format!("but the session belongs to uplink {required}"));
        }
        Ok(())
    }

    /// Records that a packet of a flow left by the uplink `used`. Returns the uplink that earlier packets
    /// require, if any.
    fn observe_movable_session(&mut self, flow_index: usize, used: usize) -> Option<usize> {
        // A session is not pinned towards the servers if a server opened it or it was translated on arrival.
        let flow: &SimFlow = self.flows.get(flow_index)?;
        if flow.kind == FlowKind::TcpSimultaneousOpen || flow.tuple.server != flow.real_server {
            return None;
        }
        let is_binding: bool = self.is_calm() || self.time.now < self.uplink_oracle.moves_are_binding_until;
        let expected: &mut ExpectedUplink = self.uplink_oracle.expected_by_flow.get_mut(&flow_index)?;
        match *expected {
            ExpectedUplink::Pinned(uplink) => return Some(uplink),
            ExpectedUplink::AwaitingFirstPacket => *expected = ExpectedUplink::Pinned(used),
            ExpectedUplink::MayHaveMoved if is_binding => {
                *expected = ExpectedUplink::Pinned(used);
                self.counts.sessions_followed_after_withdrawal += 1;
            }
            ExpectedUplink::MayHaveMoved | ExpectedUplink::Unknown => {}
        }
        None
    }

    /// Checks a session that was ended although the policy permits it. Returns true if the loss of its
    /// uplink justifies the end. In the route outage phase, fails if the route has not been absent on all nodes
    /// for the grace period.
    pub(super) fn check_end_for_lost_uplink(
        &mut self,
        node_index: usize,
        flow: usize,
        event: &SessionEvent,
    ) -> Result<bool, SessionViolation> {
        let Some(uplinks) = self.plan.uplinks else { return Ok(false) };
        let mut public_tuple: FlowTuple = self.flows[flow].tuple;
        if let Some(translated) = event.nat_endpoints {
            public_tuple.client = (translated.src, translated.src_port);
        }
        let Some(uplink) = uplinks.uplink_owning(&public_tuple) else { return Ok(false) };
        if flow < self.uplink_oracle.flow_count_at_last_loss[uplink] {
            self.counts.uplink_loss_ends += 1;
            return Ok(true);
        }
        if self.uplink_oracle.outage_phase_first_flow.is_none() {
            return Ok(false);
        }
        let message: String = format!(
            "node {} ended {}, although uplink {uplink} was absent only briefly or only on a standby",
            node_index + 1,
            event.id
        );
        Err(SessionViolation { message, flow: Some(flow) })
    }

    /// Checks a packet that was dropped as `uplink_lost`. A route must be withdrawn, and a healthy cluster must
    /// not leave the session in that state beyond `LOSS_DEADLINE_US`.
    pub(super) fn check_uplink_lost_drop(
        &mut self,
        node_index: usize,
        flow: usize,
    ) -> Result<(), SessionViolation> {
        self.counts.uplink_loss_drops += 1;
        let Some(node) = self.machines[node_index].node.as_ref() else { return Ok(()) };
        let is_overdue: bool = self.uplink_oracle.outage_phase_first_flow.is_some()
            && node.routes_changed_at + LOSS_DEADLINE_US < self.time.now;
        let problem: &str = match node.withdrawn_uplink {
            None => "although it has all routes",
            Some(_) if is_overdue => "long after the grace period",
            Some(_) => return Ok(()),
        };
        let message: String = format!("node {} dropped a packet for a lost uplink {problem}", node_index + 1);
        Err(SessionViolation { message, flow: Some(flow) })
    }

    /// Checks that no node still has a session that lost `uplink`, even if the session is idle. Considers only
    /// flows that started in the route outage phase and that a single node forwarded, because that node is
    /// certain to be responsible for ending them.
    pub(super) fn check_lost_sessions_ended(&self, uplink: usize) -> Result<(), SessionViolation> {
        // In the other layouts, the public addresses are valid on both uplinks, so no session is lost.
        let Some(uplinks) = self.plan.uplinks.filter(|it| it.layout == UplinkLayout::ZonePerUplink) else {
            return Ok(());
        };
        let Some(first_flow) = self.uplink_oracle.outage_phase_first_flow else { return Ok(()) };
        for node_index in self.running_nodes() {
            let Some(node) = self.machines[node_index].node.as_ref() else { continue };
            let outage_ms: u64 = (self.time.now - node.routes_changed_at) / 1_000;
            for session in self.node_sessions(node_index) {
                let [original, reply] = session.directions.map(|direction| flow_tuple(&direction.tuple));
                let Some(flow) = self.flows_by_tuple.get(&original).copied() else { continue };
                // The margin covers the imprecise creation time of a replica.
                let predates_outage: bool = session.duration_ms > outage_ms + 500;
                let is_open: bool = matches!(session.state, State::Replied | State::Established)
                    && session.remaining_ms != Some(0);
                let forwarding_nodes: usize =
                    self.oracle.last_forwarded.range((flow, 0)..(flow + 1, 0)).count();
                if [original, reply].iter().any(|tuple| uplinks.uplink_owning(tuple) == Some(uplink))
                    && flow >= first_flow
                    && predates_outage
                    && is_open
                    && forwarding_nodes <= 1
                {
                    let message: String = format!(
                        "node {} still has {}, which lost uplink {uplink} {outage_ms} ms ago",
                        node_index + 1,
                        session.id
                    );
                    return Err(SessionViolation { message, flow: Some(flow) });
                }
            }
        }
        Ok(())
    }

    fn withdrawn_uplink(&self, node_index: usize) -> Option<usize> {
        self.machines[node_index].node.as_ref()?.withdrawn_uplink
    }
}
