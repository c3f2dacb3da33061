//! Fault injection, operator actions and recovery in the session simulation.

use super::flows::FlowKind;
use super::node::SessionSimNode;
use super::oracle::SessionViolation;
use super::routing::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};
use crate::net::Impairments;
use std::collections::BTreeSet;
use tidegate_dataplane::engine::{PortFilter, SessionFilter, TablePressure};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::SessionId;

impl SessionWorld {
    /// Injects one random fault and schedules the next. Does nothing outside a fault phase.
    pub(super) fn inject_random_fault(&mut self) -> Result<(), SessionViolation> {
        if !self.in_fault_phase {
            return Ok(());
        }
        let delay = self.rng.range(1_000, self.plan.max_fault_interval_us);
        self.time.schedule(self.time.now + delay, SessionSimEvent::InjectFault);
        let running = self.running_nodes();
        let Some(node_index) = self.rng.pick(&running).copied() else { return Ok(()) };
        match self.rng.range(0, 100) {
            // Crashing the last running node loses all sessions, so do that only occasionally.
            0..18 if running.len() > 1 || self.rng.chance_per_mille(100) => self.crash(node_index),
            18..32 => self.pause_node(node_index),
            32..44 => {
                self.partition(node_index);
                if self.rng.chance_per_mille(500) {
                    self.close_connections_via(node_index);
                }
            }
            44..56 => self.cut_one_way(node_index),
            56..66 => self.impair_network(),
            66..78 => self.clear_random_sessions()?,
            78..86 => self.change_policy()?,
            86..91 => self.start_udp_flood(),
            91..95 => self.age_aggressively(),
            _ => self.disturb_flows(),
        }
        Ok(())
    }

    /// Crashes a node, which loses all its state, and schedules its restart.
    pub(super) fn crash(&mut self, node_index: usize) {
        let sessions = self.node_sessions(node_index);
        let Some(node) = self.machines[node_index].node.take() else { return };
        self.machines[node_index].incarnation += 1;
        self.counts.crashes += 1;
        self.log(None, || format!("node {} crashes", node_index + 1));
        self.oracle.record_crash(node_index, node.local);
        let is_closing = |flow: &usize| {
            self.flows[*flow].has_begun_closing() && !self.oracle.replicated_closes.contains(flow)
        };
        self.oracle.closes_lost_in_crash.extend((0..self.flows.len()).filter(is_closing));
        let others = self.running_nodes().into_iter().flat_map(|p| self.node_sessions(p));
        let surviving: BTreeSet<SessionId> = others.map(|s| s.id).collect();
        // Sessions that only this node stored are lost, whichever node created them. Their flows may continue
        // on an older session.
        for lost in sessions.iter().filter(|s| !surviving.contains(&s.id)) {
            let flow = self.flow_of(&lost.directions[0].tuple);
            flow.into_iter().for_each(|flow| _ = self.oracle.created_at.remove(&flow));
        }
        self.drop_links(node_index);
        let when = self.time.now + self.rng.range(50_000, 3_000_000);
        self.time.schedule(when, SessionSimEvent::StartNode(node_index));
    }

    /// Starts a new incarnation of a node with an empty session table, unless the node is already running.
    pub(super) fn start_node(&mut self, node_index: usize) -> Result<(), SessionViolation> {
        let now = self.time.now;
        if self.machines[node_index].node.is_some() {
            return Ok(());
        }
        let machine = &mut self.machines[node_index];
        machine.incarnation += 1;
        let (incarnation, node_id) = (machine.incarnation, machine.node_id);
        let local =
            NodeIncarnation { node: node_id, incarnation: incarnation as u32 * 0x100 + u32::from(node_id) };
        let mut node = SessionSimNode::start(local, now, &self.plan, &mut self.rng)?;
        if self.plan.starts_with_policy {
            node.set_policy(self.revision, self.revision_denies[self.revision as usize])?;
        }
        self.machines[node_index].node = Some(node);
        self.counts.node_starts += 1;
        self.log(None, || format!("node {} starts", node_index + 1));
        self.time.schedule(now + 1, SessionSimEvent::Tick(node_index, incarnation));
        self.schedule_poll(node_index, now + 2);
        Ok(())
    }

    /// Pauses a node for a random time. The node keeps its state.
    fn pause_node(&mut self, node_index: usize) {
        if self.unpaused_node(node_index).is_some() {
            let duration_us = self.rng.range(20_000, 4_000_000);
            self.pause_node_for(node_index, duration_us);
        }
    }

    pub(super) fn pause_node_for(&mut self, node_index: usize, duration_us: u64) {
        let now = self.time.now;
        let Some(node) = self.unpaused_node(node_index) else { return };
        node.paused_at = Some(now);
        node.next_poll_at = u64::MAX;
        self.counts.pauses += 1;
        self.log(None, || format!("node {} stands still for {} ms", node_index + 1, duration_us / 1_000));
        self.time.schedule(now + duration_us, SessionSimEvent::ResumeNode(node_index));
    }

    /// Resumes a paused node.
    pub(super) fn resume_node(&mut self, node_index: usize) {
        let Some(machine) = self.machines.get_mut(node_index) else { return };
        let incarnation = machine.incarnation;
        let Some(node) = machine.node.as_mut().filter(|n| n.paused_at.is_some()) else { return };
        node.paused_at = None;
        let local = node.local;
        self.oracle.forget_ownership(node_index, local);
        self.log(None, || format!("node {} goes on", node_index + 1));
        // Randomize whether the node first processes packets or first runs its timers.
        let (tick_delay, poll_delay) = (self.rng.range(1, 3_000), self.rng.range(1, 3_000));
        self.time.schedule(self.time.now + tick_delay, SessionSimEvent::Tick(node_index, incarnation));
        self.schedule_poll(node_index, self.time.now + poll_delay);
    }

    pub(super) fn cut_paths(&mut self, paths: BTreeSet<(usize, usize)>) {
        self.cut_paths_until_healed(paths);
        self.schedule_heal();
    }

    pub(super) fn cut_paths_until_healed(&mut self, paths: BTreeSet<(usize, usize)>) {
        self.log(None, || {
            format!("cut: {:?}", paths.iter().map(|(a, b)| (a + 1, b + 1)).collect::<Vec<_>>())
        });
        for arrival in self.net.cut_paths(paths, self.time.now, &mut self.rng) {
            self.time.schedule(arrival.arrives_at, SessionSimEvent::StreamData(arrival));
        }
    }

    /// Partitions the network: either isolates the given node or splits the nodes into two random sets.
    pub(super) fn partition(&mut self, node_index: usize) {
        self.counts.partitions += 1;
        let side_bits = self.rng.next_u64();
        let side =
            |p: usize| if side_bits & 1 == 0 { p == node_index } else { side_bits >> (p + 1) & 1 == 1 };
        let all = 0..self.machines.len();
        let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
        let paths = pairs.filter(|(a, b)| side(*a) != side(*b)).collect();
        self.cut_paths(paths);
    }

    /// Routes all traffic through one node and closes about 70% of the short and long-timeout connections,
    /// so that nodes across the partition miss the close. Extends the partition beyond the timeout of a closed
    /// session.
    pub(super) fn close_connections_via(&mut self, node_index: usize) {
        self.counts.reroutes_in_partitions += 1;
        self.routing = SimRouting::Single(node_index);
        self.log(None, || format!("packets take node {} alone", node_index + 1));
        for flow in self
            .flows
            .iter_mut()
            .filter(|flow| flow.kind == FlowKind::TcpShort || flow.kind.has_long_timeout())
        {
            if self.rng.chance_per_mille(700) {
                flow.stop();
            }
        }
        self.schedule_heal_within(3_000_000..6_000_000);
    }

    /// Cuts links in one direction: all links to a node, all links from it, or its link to one peer.
    fn cut_one_way(&mut self, node_index: usize) {
        self.counts.one_way_partitions += 1;
        let others: Vec<usize> = (0..self.machines.len()).filter(|p| *p != node_index).collect();
        let peer = self.rng.pick(&others).copied().unwrap_or(node_index);
        let paths = match self.rng.range(0, 3) {
            0 => others.iter().map(|o| (*o, node_index)).collect(),
            1 => others.iter().map(|o| (node_index, *o)).collect(),
            _ => BTreeSet::from([(node_index, peer)]),
        };
        self.cut_paths(paths);
    }

    /// Temporarily raises the loss, delay, duplication and corruption of the sync network.
    fn impair_network(&mut self) {
        self.counts.impairment_periods += 1;
        let (loss, delay_spikes) = (self.rng.range(50, 400), self.rng.range(0, 200));
        let duplication = [100, 500, 1_000][self.rng.range(0, 3) as usize];
        let (corruption, max_delay_us) = (self.rng.range(0, 100), self.rng.range(1_000, 40_000));
        self.net.paths.impairments =
            Impairments { loss, duplication, delay_spikes, corruption, max_delay_us };
        self.log(None, || {
            format!("a storm: {loss} of 1000 lost, {delay_spikes} late, delays to {max_delay_us} us")
        });
        self.schedule_heal();
    }

    /// Schedules the end of the current network fault.
    fn schedule_heal(&mut self) {
        self.schedule_heal_within(100_000..4_000_000);
    }

    fn schedule_heal_within(&mut self, delay_range_us: std::ops::Range<u64>) {
        self.latest_fault_id += 1;
        let when = self.time.now + self.rng.range(delay_range_us.start, delay_range_us.end);
        self.time.schedule(when, SessionSimEvent::HealNetwork(self.latest_fault_id));
    }

    pub(super) fn heal_network(&mut self, fault_id: u64) {
        if fault_id == self.latest_fault_id {
            self.log(None, || "the network is whole".to_owned());
            self.net.paths.impairments =
                if self.in_fault_phase { self.plan.impairments } else { Impairments::HEALTHY };
            for arrival in self.net.heal(self.time.now, &mut self.rng) {
                self.time.schedule(arrival.arrives_at, SessionSimEvent::StreamData(arrival));
            }
        }
    }

    /// Creates a policy revision that randomly permits or denies `UdpSometimesDenied` flows. Each node activates the
    /// revision after its own random delay.
    fn change_policy(&mut self) -> Result<(), SessionViolation> {
        self.revision += 1;
        let (revision, denies) = (self.revision, self.rng.chance_per_mille(500));
        self.revision_denies.push(denies);
        self.counts.policy_revisions += 1;
        self.counts.denying_revisions += u64::from(denies);
        self.log(None, || format!("revision {revision}, {}", if denies { "denies" } else { "permits" }));
        for node_index in 0..self.machines.len() {
            let when = self.time.now + self.rng.range(1_000, 2_000_000);
            self.time.schedule(when, SessionSimEvent::ActivatePolicy(node_index, revision));
        }
        Ok(())
    }

    pub(super) fn activate_policy(
        &mut self,
        node_index: usize,
        revision: u32,
    ) -> Result<(), SessionViolation> {
        let (now, denies) = (self.time.now, self.revision_denies[revision as usize]);
        let Some(node) = self.machines[node_index].node.as_mut() else { return Ok(()) };
        if node.paused_at.is_some() {
            self.time.schedule(now + 500_000, SessionSimEvent::ActivatePolicy(node_index, revision));
        } else if node.revision < revision {
            node.set_policy(revision, denies)?;
            self.log(None, || format!("node {} is at revision {revision}", node_index + 1));
        }
        Ok(())
    }

    /// Starts many short UDP flows at once to fill the session tables.
    fn start_udp_flood(&mut self) {
        self.counts.floods += 1;
        for _ in 0..self.rng.range(40, 200) {
            self.start_flow(FlowKind::UdpShort);
        }
    }

    /// Enables aggressive ageing on all nodes for a while, as if the tables were full (J21). Each node
    /// returns to normal ageing after its own small extra delay.
    fn age_aggressively(&mut self) {
        self.counts.aggressive_ageing_periods += 1;
        self.log(None, || "sessions age aggressively".to_owned());
        let duration_us = self.rng.range(100_000, 2_000_000);
        for node_index in 0..self.machines.len() {
            self.set_aggressive_ageing(node_index, true);
            let when = self.time.now + duration_us + self.rng.range(0, 100_000);
            self.time.schedule(when, SessionSimEvent::EndAggressiveAgeing(node_index));
        }
    }

    pub(super) fn set_aggressive_ageing(&mut self, node_index: usize, aggressive: bool) {
        let Some(node) = self.machines.get_mut(node_index).and_then(|machine| machine.node.as_mut()) else {
            return;
        };
        for worker in &mut node.workers {
            worker.engine.shard_state.set_table_pressure(TablePressure {
                aggressive_ageing: aggressive,
                has_reached_low_watermark: aggressive,
                ..TablePressure::default()
            });
        }
    }

    /// Disturbs about 20% of the active flows: the hosts go silent, reset the connection or end the flow
    /// normally.
    fn disturb_flows(&mut self) {
        for flow_index in 0..self.flows.len() {
            if self.flows[flow_index].is_finished || !self.rng.chance_per_mille(200) {
                continue;
            }
            match self.rng.range(0, 3) {
                0 => self.flows[flow_index].abandon(),
                1 if self.flows[flow_index].kind.is_tcp() && self.flows[flow_index].is_connected() => {
                    self.counts.connections_reset += 1;
                    let packet = self.flows[flow_index].reset();
                    self.send_packet(flow_index, packet);
                }
                _ => self.flows[flow_index].stop(),
            }
        }
    }

    /// Simulates an operator who clears the sessions that match a random filter.
    fn clear_random_sessions(&mut self) -> Result<(), SessionViolation> {
        let kind = *self.rng.pick(&FlowKind::ALL).unwrap_or(&FlowKind::TcpShort);
        let port = self.rng.range(1_024, 65_000) as u16;
        let source_port = Some(PortFilter { first_port: port.saturating_sub(8_000), last_port: port });
        self.clear_sessions(kind, source_port)
    }

    /// Lets each node that is not paused clear the matching sessions that it owns.
    pub(super) fn clear_sessions(
        &mut self,
        kind: FlowKind,
        source_port: Option<PortFilter>,
    ) -> Result<(), SessionViolation> {
        let destination_port =
            Some(PortFilter { first_port: kind.server_port(), last_port: kind.server_port() });
        let filter = SessionFilter { source_port, destination_port, ..SessionFilter::default() };
        self.log(None, || format!("an operator clears {kind:?}, ports {source_port:?}"));
        for node_index in self.running_nodes() {
            let now = self.time.now;
            let Some(node) = self.unpaused_node(node_index) else { continue };
            let (clock, local) = (node.clock(now), node.local);
            let (mut cleared, mut events) = (0, Vec::new());
            for worker in &mut node.workers {
                let mut cursor = Some(0);
                while let Some(at) = cursor {
                    let (next, count) =
                        worker.engine.shard_state.clear_sessions_without_resets(at, 1_024, &filter, clock);
                    (cursor, cleared) = (next, cleared + u64::from(count));
                }
                worker.take_events(&mut events);
            }
            self.counts.sessions_cleared += cleared;
            for event in events {
                self.on_session_event(node_index, local, &event)?;
            }
        }
        Ok(())
    }

    /// Returns the nodes that traffic may be routed to: the ready nodes, or all running nodes if none is
    /// ready.
    pub(super) fn routable_nodes(&self) -> Vec<usize> {
        let running = self.running_nodes();
        let ready: Vec<usize> = running.iter().copied().filter(|p| self.is_ready(*p)).collect();
        if ready.is_empty() { running } else { ready }
    }
}
