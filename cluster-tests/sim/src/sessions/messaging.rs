//! Simulates communication between the nodes: heartbeats, link setup and teardown, and replication streams.

use super::net::StreamArrival;
use super::oracle::SessionViolation;
use super::peer_links::FEEDBACK_STREAM;
use super::routing::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// The interval between checks for missing or dead links, in microseconds.
const LINK_CHECK_INTERVAL_US: u64 = 40_000;
/// The idle timeout of a link, in microseconds.
const LINK_IDLE_TIMEOUT_US: u64 = 1_000_000;
/// The number of heartbeats sent per heartbeat interval.
const HEARTBEATS_PER_INTERVAL: u64 = 3;

impl SessionWorld {
    /// Runs a node's coordinator timer, sends its heartbeats and schedules the next tick.
    pub(super) fn tick(&mut self, node_index: usize, incarnation: u64) -> Result<(), SessionViolation> {
        let now = self.time.now;
        let Some(machine) = self.machines.get_mut(node_index).filter(|p| p.incarnation == incarnation) else {
            return Ok(());
        };
        let Some(node) = machine.node.as_mut().filter(|n| n.paused_at.is_none()) else { return Ok(()) };
        let clock = node.clock(now);
        let (owned, used, capacity) = node.occupancy();
        node.peer_links.coordinator.set_advertised_state(true, owned, used, capacity);
        node.peer_links.coordinator.tick(clock);
        self.send_heartbeats(node_index);
        self.run_coordinator_commands(node_index);
        let interval_us = u64::from(self.plan.heartbeat_interval_ms) * 1_000 / HEARTBEATS_PER_INTERVAL;
        let when = now + self.rng.range(interval_us * 9 / 10, interval_us);
        self.time.schedule(when, SessionSimEvent::Tick(node_index, incarnation));
        Ok(())
    }

    pub(super) fn send_heartbeats(&mut self, node_index: usize) {
        let now = self.time.now;
        let Some(node) = self.unpaused_node(node_index) else { return };
        let clock = node.clock(now);
        let peers: Vec<NodeIncarnation> = node.peer_links.peer_incarnations.values().copied().collect();
        let heartbeats: Vec<_> =
            peers.iter().map(|to| (*to, node.peer_links.build_heartbeat(*to, clock))).collect();
        for (to, bytes) in heartbeats {
            let to = usize::from(to.node) - 1;
            for (delay, corrupted) in self.net.send_datagram(node_index, to, &mut self.rng, &mut self.counts)
            {
                let mut bytes = bytes.clone();
                if corrupted && let Some(byte) = self.rng.pick(&(0..bytes.len()).collect::<Vec<_>>()) {
                    bytes[*byte] ^= 1 << self.rng.range(0, 8);
                }
                self.time.schedule(now + delay, SessionSimEvent::Heartbeat { to, bytes });
            }
        }
    }

    /// Delivers a heartbeat to a node. The heartbeat is lost if the node is paused or dead.
    pub(super) fn deliver_heartbeat(&mut self, to: usize, bytes: &[u8]) {
        let now = self.time.now;
        if let Some(node) = self.unpaused_node(to) {
            let clock = node.clock(now);
            node.peer_links.on_heartbeat(bytes, clock);
            self.run_coordinator_commands(to);
        }
    }

    /// Executes the pending orders of a node's coordinator.
    fn run_coordinator_commands(&mut self, node_index: usize) {
        let Some(node) = self.unpaused_node(node_index) else { return };
        let log_lines = node.peer_links.execute_commands(&mut node.shard_queues);
        let (local, resumed) = (node.local, std::mem::take(&mut node.peer_links.ageing_resumed));
        self.oracle.allocated_ports_unsynced |= node.peer_links.synced_without_all_members;
        if resumed {
            // The node has resumed ageing, so it has checked with its peers about the sessions that it
            // considered ended.
            self.oracle.forget_ownership(node_index, local);
        }
        if !log_lines.is_empty() {
            self.schedule_poll_soon(node_index);
        }
        for line in log_lines {
            self.log(None, || format!("node {}: {line}", node_index + 1));
        }
    }

    /// Reads received stream data while the workers' inboxes have space. Fails if a peer violated the
    /// protocol.
    pub(super) fn receive_streams(&mut self, node_index: usize, clock: Now) -> Result<(), SessionViolation> {
        let Some(node) = self.unpaused_node(node_index) else { return Ok(()) };
        let (mut consumed, mut protocol_error) = (Vec::new(), None);
        if let Err(error) = node.peer_links.decode_queued_frames(
            &mut node.shard_queues,
            &mut node.names,
            clock,
            &mut consumed,
        ) {
            protocol_error = Some(error);
        }
        for (link, stream, bytes) in consumed {
            let end = self.net.links.get(&link).map(|l| usize::from(l.endpoints[0].0 == node_index));
            if let Some(from) = end {
                self.net.release_credit(link, from, stream, bytes);
            }
        }
        match protocol_error {
            Some((node, reason)) => Err(SessionViolation::from(format!(
                "node {} cannot read what node {node} says: {reason}",
                node_index + 1
            ))),
            None => Ok(()),
        }
    }

    /// Sends a node's queued acknowledgements and batches on its links. Batches are subject to flow control.
    pub(super) fn send_streams(&mut self, node_index: usize) {
        self.run_coordinator_commands(node_index);
        let now = self.time.now;
        let SessionWorld { machines, net, rng, counts, .. } = self;
        let Some(node) = machines[node_index].node.as_mut() else { return };
        let mut arrivals = Vec::new();
        for (link, frame) in node.peer_links.pending_feedback.drain(..) {
            if let Some(end) = endpoint_index(net, link, node_index) {
                arrivals.extend(net.send(link, end, FEEDBACK_STREAM, frame, now, rng));
            }
        }
        for (stream, queues) in (0u16..).zip(&mut node.shard_queues) {
            while let Some((link, _)) = queues.outbox.front() {
                let link = *link;
                let end = endpoint_index(net, link, node_index);
                if end.is_some_and(|end| !net.is_window_open(link, end, stream)) {
                    counts.rings_full += 1;
                    break;
                }
                let Some((_, frame)) = queues.outbox.pop_front() else { break };
                counts.batches += 1;
                counts.batch_bytes += frame.len() as u64;
                if let Some(end) = end {
                    arrivals.extend(net.send(link, end, stream, frame, now, rng));
                }
            }
        }
        for arrival in arrivals {
            self.time.schedule(arrival.arrives_at, SessionSimEvent::StreamData(arrival));
        }
    }

    /// Delivers stream data to the receiving node, if its end of the link is still up.
    pub(super) fn deliver_stream_data(&mut self, arrival: StreamArrival) {
        let (link, from, stream) = (arrival.link, arrival.from, arrival.stream);
        let ready = self.net.receive(arrival);
        let Some(end) =
            self.net.links.get(&link).filter(|l| l.is_up[1 - from]).map(|l| l.endpoints[1 - from])
        else {
            return;
        };
        let (node_index, incarnation) = end;
        let Some(machine) = self.machines.get_mut(node_index).filter(|p| p.incarnation == incarnation) else {
            return;
        };
        let Some(node) = machine.node.as_mut() else { return };
        ready.into_iter().for_each(|bytes| node.peer_links.queue_frame(link, stream, bytes));
        self.schedule_poll_soon(node_index);
    }

    /// Closes dead links, tries to establish missing ones, and schedules the next check.
    pub(super) fn maintain_links(&mut self) {
        self.time.schedule(self.time.now + LINK_CHECK_INTERVAL_US, SessionSimEvent::MaintainLinks);
        self.close_dead_links();
        let running = self.running_nodes();
        for a in running.iter().copied() {
            for b in running.iter().copied().filter(|b| *b > a) {
                let both_unpaused = [a, b].iter().all(|p| self.unpaused_node(*p).is_some());
                if both_unpaused
                    && self.net.is_reachable(a, b)
                    && !self.is_linked(a, b)
                    && self.rng.chance_per_mille(400)
                {
                    self.connect(a, b);
                }
            }
        }
    }

    /// Returns true if the current incarnations of both nodes consider the same link up.
    fn is_linked(&self, a: usize, b: usize) -> bool {
        let endpoints = [(a, self.machines[a].incarnation), (b, self.machines[b].incarnation)];
        self.net.links.values().any(|l| l.is_up == [true, true] && l.endpoints == endpoints)
    }

    fn connect(&mut self, a: usize, b: usize) {
        let old_links: Vec<u64> = self
            .net
            .links
            .iter()
            .filter(|(_, l)| l.endpoints.map(|(p, _)| p) == [a, b])
            .map(|(id, _)| *id)
            .collect();
        for link in old_links {
            self.close_link_end(link, 0);
            self.close_link_end(link, 1);
        }
        let endpoints = [(a, self.machines[a].incarnation), (b, self.machines[b].incarnation)];
        let link = self.net.connect(endpoints);
        self.counts.links_established += 1;
        self.log(None, || format!("link {link} between nodes {} and {}", a + 1, b + 1));
        let now = self.time.now;
        for (node_index, other) in [(a, b), (b, a)] {
            let Some((peer, streams, uptime_ms)) =
                self.machines[other].node.as_ref().map(|n| n.link_hello(now))
            else {
                continue;
            };
            if let Some(node) = self.unpaused_node(node_index) {
                let clock = node.clock(now);
                node.peer_links.on_link_up((link, peer), streams, uptime_ms, &mut node.shard_queues, clock);
            }
            self.run_coordinator_commands(node_index);
            self.schedule_poll_soon(node_index);
        }
    }

    /// Closes each link endpoint that has timed out or whose peer has closed, and removes links that are down
    /// at both endpoints.
    fn close_dead_links(&mut self) {
        let now = self.time.now;
        for link in self.net.links.keys().copied().collect::<Vec<_>>() {
            let Some(l) = self.net.links.get(&link) else { continue };
            let (endpoints, up, broken_since) = (l.endpoints, l.is_up, l.broken_since);
            let has_timed_out = |since: Option<u64>| since.is_some_and(|at| at + LINK_IDLE_TIMEOUT_US < now);
            for end in [0, 1].into_iter().filter(|end| up[*end]) {
                let ((node_index, incarnation), (other, peer_incarnation)) =
                    (endpoints[end], endpoints[1 - end]);
                let running_node = |p: usize, incarnation: u64| {
                    self.machines[p].node.as_ref().filter(|_| self.machines[p].incarnation == incarnation)
                };
                let Some(node) = running_node(node_index, incarnation) else {
                    self.close_link_end(link, end);
                    continue;
                };
                let is_unpaused = node.paused_at.is_none();
                let is_silent = running_node(other, peer_incarnation).is_none_or(|n| n.paused_at.is_some());
                let peer_closed = !up[1 - end] && broken_since.is_none();
                let Some(l) = self.net.links.get_mut(&link) else { continue };
                let silent_since = is_silent.then(|| *l.silent_since[end].get_or_insert(now));
                l.silent_since[end] = silent_since;
                if is_unpaused && (has_timed_out(broken_since) || has_timed_out(silent_since) || peer_closed)
                {
                    self.close_link_end(link, end);
                }
            }
            if self.net.links.get(&link).is_some_and(|l| l.is_up == [false, false]) {
                self.net.links.remove(&link);
            }
        }
    }

    /// Closes one endpoint of a link and notifies its node.
    fn close_link_end(&mut self, link: u64, end: usize) {
        let now = self.time.now;
        let Some(l) = self.net.links.get_mut(&link) else { return };
        if !std::mem::replace(&mut l.is_up[end], false) {
            return;
        }
        let ((node_index, incarnation), (other, _)) = (l.endpoints[end], l.endpoints[1 - end]);
        self.log(None, || format!("link {link} is down at node {}", node_index + 1));
        let peer_id = self.machines[other].node_id;
        let Some(machine) = self.machines.get_mut(node_index).filter(|p| p.incarnation == incarnation) else {
            return;
        };
        if let Some(node) = machine.node.as_mut() {
            let clock = node.clock(now);
            node.peer_links.on_link_down(peer_id, link, &mut node.shard_queues, clock);
            self.run_coordinator_commands(node_index);
            self.schedule_poll_soon(node_index);
        }
    }

    /// Closes the link endpoints of a crashed node. Its peers find out by timeout.
    pub(super) fn drop_links(&mut self, node_index: usize) {
        for link in self.net.links.values_mut() {
            for end in [0, 1] {
                if link.endpoints[end].0 == node_index {
                    link.is_up[end] = false;
                    // A crashed node sends no close message.
                    link.broken_since.get_or_insert(self.time.now);
                }
            }
        }
    }

    /// Returns true if a node is running, is not paused and reports that it is in sync.
    pub(super) fn is_ready(&self, node_index: usize) -> bool {
        let node = self.machines[node_index].node.as_ref();
        node.is_some_and(|n| {
            n.paused_at.is_none() && n.peer_links.departure.is_none() && n.peer_links.coordinator.is_in_sync()
        })
    }

    /// Summarizes the state of every node, for failure messages.
    pub(super) fn describe_nodes(&self) -> String {
        let describe = |node_index: usize| match &self.machines[node_index].node {
            None => format!("node {} is down", node_index + 1),
            Some(n) => {
                let status = n.peer_links.coordinator.status(n.clock(self.time.now));
                format!(
                    "node {}: {:?} used, in sync {}, waits {:?} for {:?}, no room {}, peers {:?}, sees {:?}",
                    node_index + 1,
                    n.occupancy(),
                    status.in_sync,
                    status.sync_wait_reason,
                    status.peers_with_incoming_resync_pending,
                    status.is_table_full,
                    n.describe_peers(),
                    n.peer_links.coordinator.cluster_view().in_sync_nodes()
                )
            }
        };
        (0..self.machines.len()).map(describe).collect::<Vec<_>>().join("; ")
    }

    /// Selects a new routing for the hosts' traffic.
    pub(super) fn choose_routing(&mut self) {
        let nodes = self.routable_nodes();
        // Outside fault phases, the active node of the virtual address receives all traffic.
        self.routing =
            match nodes.first().filter(|_| self.plan.has_virtual_nat_address && !self.in_fault_phase) {
                Some(first) => SimRouting::Single(*first),
                None => SimRouting::random(&nodes, &mut self.rng),
            };
    }
}

/// Returns the node's endpoint index on a link, or `None` if that endpoint is down.
fn endpoint_index(net: &super::net::SimNetwork, link: u64, node_index: usize) -> Option<usize> {
    let l = net.links.get(&link)?;
    l.endpoints.iter().position(|(p, _)| *p == node_index).filter(|end| l.is_up[*end])
}
