//! Drives the simulated traffic: starts flows, sends and retransmits their packets, and passes the packets
//! through the nodes.

use super::flows::{FlowKind, SentPacket, SimFlow};
use super::frame::{self, FlowTuple, ParsedFrame};
use super::node::FrameOutcome;
use super::oracle::SessionViolation;
use super::tcp_endpoint::TcpEndpoint;
use super::uplinks;
use super::world::{SessionSimEvent, SessionWorld};
use tidegate_dataplane::engine::FrameBuffer;
use tidegate_dataplane::route::PortId;

/// The maximum latency between a host and a node, in microseconds.
const MAX_HOST_DELAY_US: u64 = 1_500;
/// The maximum interval between two polls of a busy worker, in microseconds.
const BUSY_POLL_INTERVAL_US: u64 = 300;

impl SessionWorld {
    /// Starts a flow of a random kind and schedules the next one.
    pub(super) fn start_random_flow(&mut self) {
        if !self.is_starting_flows {
            return;
        }
        // Fewer flows start during a long fault, which would otherwise take most of the run time.
        let slowdown: u64 = if self.is_in_long_fault { 10 } else { 1 };
        let delay = self.rng.range(1_000, slowdown * self.plan.max_flow_interval_us);
        self.time.schedule(self.time.now + delay, SessionSimEvent::StartFlow);
        let long_lived = self.flows.iter().filter(|f| f.kind.is_long_lived() && !f.is_finished).count();
        let running = |kind: FlowKind| self.flows.iter().filter(|f| f.kind == kind && !f.is_finished).count();
        let kind = match self.rng.range(0, 100) {
            0..2 if running(FlowKind::TcpIdle) < 10 => FlowKind::TcpIdle,
            2 if running(FlowKind::TcpBulk) < 2 => FlowKind::TcpBulk,
            3 if running(FlowKind::TcpBusy) < 3 => FlowKind::TcpBusy,
            0..35 => FlowKind::TcpShort,
            35..70 => FlowKind::UdpShort,
            // A server cannot open a connection to a client behind source NAT.
            70..78 if !self.plan.uses_nat => FlowKind::TcpSimultaneousOpen,
            _ if long_lived >= 60 => FlowKind::UdpShort,
            78..86 => FlowKind::TcpTrickle,
            86..94 => FlowKind::UdpTrickle,
            _ => FlowKind::UdpSometimesDenied,
        };
        self.start_flow(kind);
    }

    pub(super) fn start_flow(&mut self, kind: FlowKind) {
        let flow = SimFlow::new(self.flows.len() as u32, kind, &self.plan, &mut self.rng);
        self.add_flow(flow);
    }

    pub(super) fn add_flow(&mut self, flow: SimFlow) {
        let (flow_index, kind) = (self.flows.len(), flow.kind);
        self.flows_by_tuple.insert(flow.tuple, flow_index);
        self.log(Some(flow_index), || format!("flow {flow_index}: {kind:?} begins, {:?}", flow.tuple));
        self.flows.push(flow);
        self.time.schedule(self.time.now, SessionSimEvent::StepFlow(flow_index, 1));
    }

    /// Runs the next step of a flow. Ignores the event if `connection_number` identifies an earlier connection of the
    /// flow.
    pub(super) fn step_flow(&mut self, flow_index: usize, connection_number: u32) {
        let Some(flow) = self.flows.get_mut(flow_index).filter(|f| f.connection_number == connection_number)
        else {
            return;
        };
        if flow.is_idling() {
            return self.schedule_flow_step(flow_index);
        }
        let sent = flow.next_packets(&mut self.rng);
        let (is_tcp, is_finished) = (flow.kind.is_tcp(), flow.is_finished);
        for packet in sent {
            self.send_packet(flow_index, packet);
            if is_tcp {
                self.arm_retransmit_timer(
                    flow_index,
                    usize::from(!packet.from_client),
                    TcpEndpoint::initial_rto_us(),
                );
            }
        }
        if !is_tcp && !is_finished {
            self.schedule_flow_step(flow_index);
        }
    }

    fn schedule_flow_step(&mut self, flow_index: usize) {
        let flow = &self.flows[flow_index];
        let (delay, connection_number) = (flow.step_delay_us(&mut self.rng), flow.connection_number);
        self.time.schedule(self.time.now + delay, SessionSimEvent::StepFlow(flow_index, connection_number));
    }

    fn arm_retransmit_timer(&mut self, flow_index: usize, host: usize, delay: u64) {
        let flow = &mut self.flows[flow_index];
        if !std::mem::replace(&mut flow.retransmit_timer_armed[host], true) {
            let connection_number = flow.connection_number;
            self.time.schedule(
                self.time.now + delay,
                SessionSimEvent::Retransmit(flow_index, host, connection_number),
            );
        }
    }

    /// Handles the expiry of a host's retransmission timer.
    pub(super) fn on_retransmit_timeout(
        &mut self,
        flow_index: usize,
        host: usize,
        connection_number: u32,
    ) -> Result<(), SessionViolation> {
        let now = self.time.now;
        let Some(flow) = self.flows.get_mut(flow_index) else { return Ok(()) };
        flow.retransmit_timer_armed[host] = false;
        if flow.connection_number != connection_number {
            return Ok(());
        }
        let had_failed = flow.failed_at.is_some();
        if let Some((packet, delay)) = flow.retransmit(host, now) {
            self.counts.retransmissions += 1;
            self.send_packet(flow_index, packet);
            self.arm_retransmit_timer(flow_index, host, delay);
        } else if !had_failed && self.flows[flow_index].failed_at.is_some() {
            self.on_connection_failed(flow_index, "gave up")?;
        }
        Ok(())
    }

    /// Sends a host's packet to the node that the current routing selects.
    pub(super) fn send_packet(&mut self, flow_index: usize, packet: SentPacket) {
        let SentPacket { from_client, segment } = packet;
        let flow = &self.flows[flow_index];
        let Some(tuple) = flow.packet_tuple(from_client) else { return };
        let node_index =
            flow.fixed_node.unwrap_or_else(|| self.routing.select_node(flow, from_client, &mut self.rng));
        let port: PortId = uplinks::ingress_port(self.plan.uplinks, flow_index, &tuple, from_client);
        let frame: FrameBuffer =
            FrameBuffer::new(port, frame::build(port, flow_index, &tuple, from_client, &segment));
        self.counts.packets_sent += 1;
        let when = self.time.now.max(self.traffic_paused_until) + self.rng.range(50, MAX_HOST_DELAY_US);
        self.log(Some(flow_index), || {
            format!(
                "flow {flow_index}: {} {segment:?} to node {}",
                if from_client { "up" } else { "down" },
                node_index + 1
            )
        });
        self.time.schedule(when, SessionSimEvent::FrameToNode(node_index, Box::new(frame)));
    }

    /// Delivers a frame to a node, if the node is running. A paused node queues frames until its receive ring
    /// is full.
    pub(super) fn deliver_to_node(&mut self, node_index: usize, frame: FrameBuffer) {
        let Some(node) = self.machines.get_mut(node_index).and_then(|p| p.node.as_mut()) else {
            self.counts.packets_to_down_nodes += 1;
            return;
        };
        if node.receive(frame, &mut self.rng) {
            self.schedule_poll_soon(node_index);
        }
    }

    /// Schedules a poll of the node's workers within `BUSY_POLL_INTERVAL_US`.
    pub(super) fn schedule_poll_soon(&mut self, node_index: usize) {
        let when = self.time.now + self.rng.range(20, BUSY_POLL_INTERVAL_US);
        self.schedule_poll(node_index, when);
    }

    pub(super) fn schedule_poll(&mut self, node_index: usize, when: u64) {
        let Some(machine) = self.machines.get_mut(node_index) else { return };
        let incarnation = machine.incarnation;
        if let Some(node) = machine.node.as_mut().filter(|n| n.paused_at.is_none() && when < n.next_poll_at) {
            node.next_poll_at = when;
            self.time.schedule(when, SessionSimEvent::PollWorkers(node_index, incarnation));
        }
    }

    /// Polls a node's workers once, checks the resulting events and verdicts, and schedules the next poll.
    pub(super) fn poll_workers(
        &mut self,
        node_index: usize,
        incarnation: u64,
    ) -> Result<(), SessionViolation> {
        let now = self.time.now;
        let Some(machine) = self.machines.get_mut(node_index).filter(|p| p.incarnation == incarnation) else {
            return Ok(());
        };
        let Some(node) = machine.node.as_mut().filter(|n| n.paused_at.is_none() && n.next_poll_at <= now)
        else {
            return Ok(());
        };
        node.next_poll_at = u64::MAX;
        let (mut outcomes, mut events) = (Vec::new(), Vec::new());
        let (local, clock) = (node.local, node.clock(now));
        self.receive_streams(node_index, clock)?;
        self.update_node_routes(node_index)?;
        let Some(node) = self.unpaused_node(node_index) else { return Ok(()) };
        node.poll(clock, &mut outcomes, &mut events);
        for event in events {
            self.on_session_event(node_index, local, &event)?;
        }
        for outcome in outcomes {
            self.handle_frame_outcome(node_index, outcome)?;
        }
        if self.unchecked_frames.is_none() {
            self.log_table_changes(node_index);
        }
        self.send_streams(node_index);
        let has_work = self.unpaused_node(node_index).is_some_and(|node| node.has_queued_work());
        let delay = if has_work { BUSY_POLL_INTERVAL_US } else { self.plan.idle_poll_interval_us };
        let when = now + self.rng.range(delay / 2, delay);
        self.schedule_poll(node_index, when);
        Ok(())
    }

    fn handle_frame_outcome(
        &mut self,
        node_index: usize,
        outcome: FrameOutcome,
    ) -> Result<(), SessionViolation> {
        if let Some(frames) = &mut self.unchecked_frames {
            if let FrameOutcome::Transmitted(bytes) = outcome {
                frames.push((node_index, bytes));
            }
            return Ok(());
        }
        match outcome {
            // A generated reset has no flow number, so it is not delivered. The hosts time out instead.
            FrameOutcome::Transmitted(bytes) if frame::is_generated_reset(&bytes) => {
                self.counts.resets_generated += 1;
                Ok(())
            }
            FrameOutcome::Transmitted(bytes) => {
                self.check_egress_uplink(node_index, &bytes)?;
                // Skip a reply to a NAT port that now belongs to another client: it was forwarded as a packet
                // of that client's flow.
                if let Some(ParsedFrame { flow, tuple, from_client, .. }) = frame::parse(&bytes)
                    && (from_client || tuple.client == self.flows[flow].tuple.client)
                {
                    let (now, timeout) = (self.time.now, self.flows[flow].kind.guaranteed_timeout_us());
                    self.oracle.record_forwarded(flow, node_index, timeout, now);
                    self.counts.packets_forwarded += 1;
                    self.log(Some(flow), || {
                        format!(
                            "flow {flow}: {} by node {}",
                            if from_client { "up" } else { "down" },
                            node_index + 1
                        )
                    });
                }
                let when = self.time.now + self.rng.range(50, MAX_HOST_DELAY_US);
                self.time.schedule(when, SessionSimEvent::FrameToHost(bytes));
                Ok(())
            }
            FrameOutcome::Dropped(reason, bytes) => {
                let Some(ParsedFrame { flow, segment, .. }) = frame::parse(&bytes) else { return Ok(()) };
                self.log(Some(flow), || format!("flow {flow}: node {} drops it: {reason:?}", node_index + 1));
                self.on_packet_dropped(flow, node_index, reason, &segment)
            }
        }
    }

    /// Delivers a forwarded frame to its host.
    pub(super) fn deliver_to_host(&mut self, bytes: &[u8]) -> Result<(), SessionViolation> {
        let Some(ParsedFrame { flow: flow_index, tuple, from_client, segment }) = frame::parse(bytes) else {
            return Ok(());
        };
        if !self.check_delivery(flow_index, &tuple, from_client)? {
            return Ok(());
        }
        self.counts.nat64_replies += u64::from(frame::is_ipv6_client(tuple.client.0));
        let now = self.time.now;
        let flow = &mut self.flows[flow_index];
        let had_failed = flow.failed_at.is_some();
        let (response, can_advance) = flow.deliver(from_client, &segment, now);
        let (is_finished, failed) = (flow.is_finished, flow.failed_at.is_some());
        if let Some(packet) = response {
            self.send_packet(flow_index, packet);
            // A response that occupies sequence space (the SYN-ACK) needs a retransmission timer.
            if packet.segment.seq_len() > 0 {
                self.arm_retransmit_timer(
                    flow_index,
                    usize::from(!packet.from_client),
                    TcpEndpoint::initial_rto_us(),
                );
            }
        }
        if failed && !had_failed {
            return self.on_connection_failed(flow_index, "was reset");
        }
        if can_advance && is_finished {
            self.oracle.closed_at.insert(flow_index, now);
            self.oracle.closed_flows.insert(flow_index);
        }
        if can_advance && !is_finished {
            self.schedule_flow_step(flow_index);
        } else if can_advance
            && is_finished
            && self.is_starting_flows
            && self.rng.chance_per_mille(300)
            && self.flows[flow_index].kind == FlowKind::TcpShort
        {
            self.reopen_flow(flow_index);
        }
        Ok(())
    }

    /// Returns true if a packet reached the intended host with the source that the host expects. Hosts may
    /// keep sending on a NAT flow after its session has ended, and such a packet may reach the port's next
    /// user.
    ///
    /// Fails if the NAT mapping of a live session changes, whichever node forwards the packet.
    fn check_delivery(
        &mut self,
        flow_index: usize,
        tuple: &FlowTuple,
        from_client: bool,
    ) -> Result<bool, SessionViolation> {
        let (now, calm_start) = (self.time.now, self.calm_since);
        let is_live = self.oracle.replicated_flows.contains(&flow_index) && self.is_flow_alive(flow_index);
        let flow = &mut self.flows[flow_index];
        let server = if from_client { flow.real_server } else { flow.tuple.server };
        if tuple.server != server {
            let message = format!("a packet comes with the server {:?}, not {server:?}", tuple.server);
            return if is_live {
                Err(SessionViolation { message, flow: Some(flow_index) })
            } else {
                Ok(false)
            };
        }
        let previous_client = if from_client {
            flow.client_seen_by_server.replace((tuple.client, now))
        } else {
            Some((flow.tuple.client, now))
        };
        match previous_client.filter(|(previous_client, _)| *previous_client != tuple.client) {
            Some((previous_client, at))
                if is_live && calm_start.is_some_and(|calm_start| at > calm_start) =>
            {
                let message = format!("in calm, {previous_client:?} became {:?}", tuple.client);
                Err(SessionViolation { message, flow: Some(flow_index) })
            }
            other => Ok(from_client || other.is_none()),
        }
    }

    /// Reopens a closed connection with the same ports (J6).
    fn reopen_flow(&mut self, flow_index: usize) {
        self.flows[flow_index].reopen(&mut self.rng);
        self.oracle.record_reopened(flow_index);
        self.counts.connections_reopened += 1;
        let connection_number = self.flows[flow_index].connection_number;
        let when = self.time.now + self.rng.range(1_000, 1_500_000);
        self.time.schedule(when, SessionSimEvent::StepFlow(flow_index, connection_number));
    }

    /// Selects a new routing if any node is usable, and schedules the next change.
    pub(super) fn on_reroute_timer(&mut self) {
        let delay = self.rng.range(100_000, 2_000_000);
        self.time.schedule(self.time.now + delay, SessionSimEvent::Reroute);
        let nodes = self.routable_nodes();
        if !nodes.is_empty() && !self.is_in_long_fault {
            self.choose_routing();
            self.counts.reroutes += 1;
            let routing = self.routing.clone();
            self.log(None, || format!("packets take {routing:?}"));
        }
    }
}
