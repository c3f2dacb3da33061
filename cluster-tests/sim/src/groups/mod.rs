//! Simulates redundancy groups in small clusters whose heartbeats are delayed, lost and partitioned. Every
//! millisecond of virtual time, it counts the nodes that answer for the virtual addresses.

mod counts;
mod hosts;
mod node_health;
#[cfg(test)]
mod partitions;
mod site;
#[cfg(test)]
mod tests;

pub use counts::Counts as GroupCounts;

use crate::{FailedSeed, SeedRun, catch_panic};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_health::route_failover::RouteHandover;
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_sync::groups::{
    CandidateRank, ElectionClusterView, ElectionInputs, GroupAdvert, GroupElection, GroupEvent,
    OperatorRequest, ProbeObservations, witness_adverts,
};
use tidegate_sync::replication::failure_detector::{DetectorConfig, FailureDetector};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_test_support::SeededRng;

const GROUP: GroupId = GroupId(7);
const WITNESS_ID: u16 = 9;
const POLL_INTERVAL_MS: u64 = 7;
const DETECTION_MS: u64 = 100;
const MEMBER_TIMEOUT_MS: u64 = 3_000;
/// For this long after an address probe was answered, probing on the segment is known to work.
const PROBE_VERIFIED_MS: u64 = 300_000;
/// The maximum duration of split brain after a partition: the detection time plus the delay of a heartbeat
/// relayed by the witness.
const MAX_SPLIT_BRAIN_MS: u64 = DETECTION_MS + 40;

/// The number of faults injected per seed.
const FAULTS_PER_SEED: usize = 6;

struct GroupSimNode {
    local: NodeIncarnation,
    detector: FailureDetector,
    election: GroupElection,
    inputs: ElectionInputs,
    in_sync: bool,
    resumed_at: Option<Now>,
    last_poll: Now,
    /// True if the process is paused, so it neither sends nor processes heartbeats.
    is_paused: bool,
    /// True if the process is not running.
    is_dead: bool,
    /// The nodes that would serve the group worse than this node.
    worse_candidates: Vec<(GroupId, u16)>,
    ranks: Vec<CandidateRank>,
    slow_peers: Vec<u16>,
    route_handovers: Vec<RouteHandover>,
    forwarding_advert: Option<ForwardingAdvert>,
    /// `probes` holds the node's observations on the segment of the virtual addresses. `probe_verified_at` is the last
    /// time that a probe was answered there. `last_sent_seqs` holds the last probe and announcement numbers that the
    /// node has sent.
    probes: ProbeObservations,
    probe_verified_at: Option<Now>,
    last_sent_seqs: (u32, u32),
    last_recall_number: u32,
}

/// An ARP or neighbour discovery message on the segment of the virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum SegmentMessage {
    Probe,
    ProbeReply,
    Announcement,
}

impl GroupSimNode {
    fn new(node: u16, incarnation: u32, priority: u8) -> GroupSimNode {
        let local = NodeIncarnation { node, incarnation };
        let inputs = ElectionInputs {
            group: GROUP,
            priority,
            preempt: false,
            preempt_delay_ms: 500,
            health_penalty: 0,
            penalty_without_drain: 0,
            is_shutting_down: false,
            is_balanced: false,
            has_accepted_difference: false,
            has_silent_gateway: false,
        };
        let detector = FailureDetector::new(local, DetectorConfig::default());
        let (election, last_poll) = (GroupElection::new(local), Now(0));
        GroupSimNode {
            local,
            detector,
            election,
            inputs,
            in_sync: true,
            resumed_at: None,
            last_poll,
            is_paused: false,
            is_dead: false,
            worse_candidates: Vec::new(),
            ranks: Vec::new(),
            slow_peers: Vec::new(),
            route_handovers: Vec::new(),
            forwarding_advert: None,
            probes: ProbeObservations::empty(GROUP),
            probe_verified_at: None,
            last_sent_seqs: (0, 0),
            last_recall_number: 0,
        }
    }

    fn detection_ms(&self) -> u64 {
        u64::from(self.detector.timers().detection_ms)
    }

    fn is_active(&self, now: Now) -> bool {
        // The engines answer only while this lease is valid.
        let has_lease = now.ms_since(self.last_poll) < self.detection_ms();
        !self.is_dead
            && !self.is_paused
            && has_lease
            && self.election.status().any(|status| status.address_announcement_seq != 0)
    }
}

struct GroupWorld {
    nodes: Vec<GroupSimNode>,
    witnesses: BTreeSet<u16>,
    members: BTreeSet<u16>,
    now: Now,
    rng: SeededRng,
    /// Heartbeats in flight, ordered by arrival time.
    heartbeats_in_flight: BTreeMap<(u64, u64), (u16, Heartbeat)>,
    messages_sent: u64,
    /// The heartbeat paths that are cut, as `(from, to)`.
    heartbeat_cuts: BTreeSet<(u16, u16)>,
    /// The paths that are cut on the segment of the virtual addresses. `segment_in_flight` holds the messages in
    /// flight there.
    segment_cuts: BTreeSet<(u16, u16)>,
    segment_in_flight: BTreeMap<(u64, u64), (u16, u16, SegmentMessage)>,
    loss_percent: u64,
    /// The duration of the current split brain. `longest_split_brain_ms` is the longest so far.
    split_brain_ms: u64,
    longest_split_brain_ms: u64,
    takeovers: Vec<GroupEvent>,
    hosts: hosts::Hosts,
}

impl GroupWorld {
    fn new(priorities: &[u8], has_witness: bool, seed: u64) -> GroupWorld {
        let mut nodes: Vec<GroupSimNode> = priorities
            .iter()
            .zip(1..)
            .map(|(priority, node)| GroupSimNode::new(node, 1, *priority))
            .collect();
        let members = nodes.iter().map(|n| n.local.node).collect();
        let witnesses: BTreeSet<u16> = has_witness.then_some(WITNESS_ID).into_iter().collect();
        nodes.extend(has_witness.then(|| GroupSimNode::new(WITNESS_ID, 1, 0)));
        GroupWorld {
            nodes,
            witnesses,
            members,
            now: Now(0),
            rng: SeededRng::new(seed),
            heartbeats_in_flight: BTreeMap::new(),
            messages_sent: 0,
            heartbeat_cuts: BTreeSet::new(),
            segment_cuts: BTreeSet::new(),
            segment_in_flight: BTreeMap::new(),
            loss_percent: 0,
            split_brain_ms: 0,
            longest_split_brain_ms: 0,
            takeovers: Vec::new(),
            hosts: hosts::Hosts::default(),
        }
    }

    /// Returns the node or witness with the given ID.
    fn node(&mut self, node: u16) -> &mut GroupSimNode {
        let index = self.node_index(node);
        &mut self.nodes[index]
    }

    fn node_index(&self, node: u16) -> usize {
        self.nodes.iter().position(|n| n.local.node == node).unwrap_or_default()
    }

    /// Restarts the node as a new incarnation.
    fn restart(&mut self, node: u16) {
        let restarted = self.node(node);
        let ElectionInputs { priority, is_balanced, .. } = restarted.inputs;
        *restarted = GroupSimNode::new(node, restarted.local.incarnation + 1, priority);
        restarted.inputs.is_balanced = is_balanced;
    }

    fn cut_path(&mut self, a: u16, b: u16) {
        self.heartbeat_cuts.extend([(a, b), (b, a)]);
    }

    fn isolate(&mut self, node: u16) {
        for other in self.nodes.iter().map(|n| n.local.node).collect::<Vec<_>>() {
            self.cut_path(node, other);
        }
    }

    fn active_nodes(&self) -> Vec<u16> {
        self.nodes.iter().filter(|n| n.is_active(self.now)).map(|n| n.local.node).collect()
    }

    fn poll_node(&mut self, index: usize, request: Option<OperatorRequest>) {
        let now = self.now;
        let GroupWorld { nodes, witnesses, members, takeovers, .. } = self;
        let node = &mut nodes[index];
        let gap_ms = now.ms_since(node.last_poll);
        if gap_ms >= node.detection_ms() {
            node.detector.start_stall_grace_period(now);
            node.resumed_at = Some(now);
        }
        node.last_poll = now;
        node.detector.mark_timed_out_peers_silent(now);
        if witnesses.contains(&node.local.node) {
            return;
        }
        let adverts: Vec<(u16, &[GroupAdvert])> = node.detector.group_adverts().collect();
        let resigned: Vec<u16> = node.detector.nodes_with_workers_down().collect();
        let view = ElectionClusterView {
            members,
            witnesses,
            live_peers: &node.detector.alive_peers(now),
            has_fresh_heartbeats: node.detector.has_fresh_heartbeats(now),
            nodes_with_workers_down: &resigned,
            adverts: &adverts,
            probe_observations: &[ProbeObservations {
                are_probes_known_to_work: node
                    .probe_verified_at
                    .is_some_and(|at| now.ms_since(at) < PROBE_VERIFIED_MS),
                ..node.probes
            }],
            candidates_worse_than_local: &node.worse_candidates,
            candidate_ranks: &node.ranks,
            slow_peers: &node.slow_peers,
            in_sync: node.in_sync,
            is_restoring: false,
            resumed_from_stall_at: node.resumed_at,
            failure_detection_ms: node.detection_ms(),
            missing_member_timeout_ms: MEMBER_TIMEOUT_MS,
        };
        if let Some(request) = request {
            node.election.execute_operator_request(request, &view, now);
        }
        node.election.evaluate(&[node.inputs], &view, now);
        for &RouteHandover { group, claim, target } in &node.route_handovers {
            node.election.hand_over_for_missing_route(group, claim, target, &view, now);
        }
        takeovers.extend(node.election.take_events().into_iter().filter(|event| event.is_active));
        let (from, last_sent_seqs) = (node.local.node, node.last_sent_seqs);
        let (probe_seq, announce_seq) = node
            .election
            .status()
            .next()
            .map_or((0, 0), |status| (status.address_probe_seq, status.address_announcement_seq));
        node.last_sent_seqs = (probe_seq, announce_seq);
        let sharing = node.election.status().next().map(|status| status.hosts).unwrap_or_default();
        let is_recall: bool =
            std::mem::replace(&mut node.last_recall_number, sharing.recall_number) != sharing.recall_number;
        self.hosts.invite(&sharing);
        if probe_seq != last_sent_seqs.0 {
            self.send_on_segment(from, None, SegmentMessage::Probe);
        }
        if announce_seq != 0 && (announce_seq != last_sent_seqs.1 || is_recall) {
            self.hosts.announce(from);
            self.send_on_segment(from, None, SegmentMessage::Announcement);
        }
    }

    fn send_on_segment(&mut self, from: u16, to: Option<u16>, message: SegmentMessage) {
        let peers: Vec<u16> = self.members.iter().copied().filter(|node| *node != from).collect();
        for node in peers.into_iter().filter(|node| to.is_none_or(|to| to == *node)) {
            if !self.segment_cuts.contains(&(from, node)) {
                self.messages_sent += 1;
                let delay = self.rng.range(0, 2);
                self.segment_in_flight
                    .insert((self.now.0 + 1 + delay, self.messages_sent), (from, node, message));
            }
        }
    }

    fn deliver_segment_messages(&mut self) {
        while let Some(first) = self.segment_in_flight.first_entry().filter(|e| e.key().0 <= self.now.0) {
            let (from, to, message) = first.remove();
            let now = self.now;
            let node = self.node(to);
            if node.is_dead || node.is_paused {
                continue;
            }
            match message {
                SegmentMessage::Probe if node.is_active(now) => {
                    node.probe_verified_at = Some(now);
                    self.send_on_segment(to, Some(from), SegmentMessage::ProbeReply);
                }
                SegmentMessage::Probe => {}
                SegmentMessage::ProbeReply => {
                    (node.probes.address_seen_in_use_at, node.probe_verified_at) = (Some(now), Some(now))
                }
                SegmentMessage::Announcement => {
                    (node.probes.address_seen_in_use_at, node.probes.other_node_announced_at) =
                        (Some(now), Some(now));
                }
            }
        }
    }

    fn send_request(&mut self, node: u16, request: OperatorRequest) {
        self.poll_node(self.node_index(node), Some(request));
    }

    fn send_heartbeats(&mut self, index: usize) {
        let node = &self.nodes[index];
        let mut heartbeat =
            Heartbeat { in_sync: node.in_sync, workers_ok: true, ..Heartbeat::new(node.local) };
        heartbeat.seen_peers = node.detector.seen_peers(self.now);
        heartbeat.forwarding_adverts = node.detector.outgoing_forwarding_adverts(node.forwarding_advert);
        heartbeat.timers = Some(node.detector.config().timers());
        heartbeat.group_adverts = match self.witnesses.contains(&node.local.node) {
            true => witness_adverts(node.detector.group_adverts().flat_map(|(_, adverts)| adverts)),
            false => node.election.adverts(&[node.inputs]),
        };
        let from = node.local.node;
        for to in self.nodes.iter().map(|n| n.local.node).filter(|to| *to != from).collect::<Vec<_>>() {
            let (delay, lost) = (self.rng.range(0, 4), self.rng.range(0, 100) < self.loss_percent);
            if !lost && !self.heartbeat_cuts.contains(&(from, to)) {
                self.messages_sent += 1;
                self.heartbeats_in_flight
                    .insert((self.now.0 + 1 + delay, self.messages_sent), (to, heartbeat.clone()));
            }
        }
    }

    fn advance(&mut self, ms: u64) {
        for _ in 0..ms {
            self.now.0 += 1;
            self.deliver_segment_messages();
            while let Some(first) =
                self.heartbeats_in_flight.first_entry().filter(|e| e.key().0 <= self.now.0)
            {
                let (to, heartbeat) = first.remove();
                let (now, index) = (self.now, self.node_index(to));
                let node = &mut self.nodes[index];
                // A real socket would buffer heartbeats for a paused process. Dropping them is the harder
                // case.
                if !node.is_dead && !node.is_paused {
                    node.detector.on_heartbeat(&heartbeat, now);
                    self.poll_node(index, None);
                }
            }
            for index in 0..self.nodes.len() {
                let node = &self.nodes[index];
                let is_poll_due = (self.now.0 + 3 * index as u64).is_multiple_of(POLL_INTERVAL_MS);
                if is_poll_due && !node.is_dead && !node.is_paused {
                    self.poll_node(index, None);
                }
                let node = &self.nodes[index];
                let heartbeat_ms = u64::from(node.detector.timers().interval_ms) / 3 + 1;
                if (self.now.0 + 3 * index as u64).is_multiple_of(heartbeat_ms)
                    && !node.is_dead
                    && !node.is_paused
                {
                    self.send_heartbeats(index);
                }
            }
            self.split_brain_ms = if self.active_nodes().len() > 1 { self.split_brain_ms + 1 } else { 0 };
            self.longest_split_brain_ms = self.longest_split_brain_ms.max(self.split_brain_ms);
        }
    }

    /// Runs a simultaneous start of all nodes, and checks that the preferred node 1 becomes active.
    fn start_cluster(&mut self) -> Result<(), String> {
        self.advance(2 * MEMBER_TIMEOUT_MS);
        self.takeovers.clear();
        self.longest_split_brain_ms = 0;
        let active = self.active_nodes();
        if active == [1] { Ok(()) } else { Err(format!("after a common start {active:?} answer")) }
    }

    /// Injects one random fault, lets it last for a while, and then repairs it.
    fn inject_and_repair_fault(&mut self, counts: &mut GroupCounts) -> Result<(), String> {
        let node_count = self.members.len() as u64;
        let target = 1 + self.rng.range(0, node_count) as u16;
        let mut detector_config = None;
        match self.rng.range(0, 10) {
            0 => {
                counts.nodes_isolated += 1;
                self.isolate(target);
            }
            1 => {
                counts.one_way_cuts += 1;
                let [a, b] = [(); 2].map(|()| self.rng.range(0, self.nodes.len() as u64) as usize);
                self.heartbeat_cuts.insert((self.nodes[a].local.node, self.nodes[b].local.node));
            }
            2 => {
                counts.pauses += 1;
                self.node(target).is_paused = true;
            }
            3 => {
                counts.restarts += 1;
                self.restart(target);
            }
            4 => {
                counts.loss_periods += 1;
                self.loss_percent = self.rng.range(0, 30);
            }
            5 => {
                counts.sync_network_failures += 1;
                self.members.clone().into_iter().for_each(|node| self.isolate(node));
                let before = self.active_nodes();
                for _ in 0..self.rng.range(1, 20) {
                    self.advance(500);
                    let active = self.active_nodes();
                    if active != before {
                        return Err(format!(
                            "nobody hears anybody, and {active:?} answer instead of {before:?}"
                        ));
                    }
                }
            }
            6 => {
                counts.isolated_restarts += 1;
                self.restart(target);
                self.isolate(target);
            }
            7 => {
                counts.isolated_active_node_crashes += 1;
                self.members.clone().into_iter().for_each(|node| self.isolate(node));
                self.advance(1_000);
                let active_node = self.active_nodes().first().copied().unwrap_or(target);
                self.node(active_node).is_dead = true;
                self.advance(3_000);
                self.restart(active_node);
                self.isolate(active_node);
            }
            8 => {
                counts.switchovers += 1;
                let active_node = self.active_nodes().first().copied().unwrap_or(target);
                self.send_request(active_node, OperatorRequest::Switchover(GROUP, target));
            }
            _ => {
                counts.interval_changes += 1;
                let max_missed_heartbeats = 5;
                detector_config = Some(DetectorConfig {
                    interval_ms: [20, 7, 100, 500][self.rng.range(0, 4) as usize],
                    max_missed_heartbeats,
                });
            }
        }
        if let Some(detector_config) = detector_config {
            let mut remaining: Vec<usize> = (0..self.nodes.len()).collect();
            while !remaining.is_empty() {
                let next = remaining.swap_remove(self.rng.range(0, remaining.len() as u64) as usize);
                self.nodes[next].detector.configure(detector_config);
                let ms = self.rng.range(0, 1_000);
                self.advance(ms);
            }
        }
        let ms = self.rng.range(0, 1_500);
        self.advance(ms);
        self.heartbeat_cuts.clear();
        self.loss_percent = 0;
        self.nodes.iter_mut().for_each(|n| n.is_paused = false);
        Ok(())
    }

    /// Returns the longest detection time that any node currently uses.
    fn longest_detection_ms(&self) -> u64 {
        self.nodes.iter().map(GroupSimNode::detection_ms).max().unwrap_or(DETECTION_MS)
    }
}

/// Runs one seed. Checks that no partition, loss, pause or crash causes a lasting split brain, and that
/// exactly one node is active after each repair. Then simulates the forwarding faults of a site with two uplinks.
///
/// # Errors
/// Returns the violated invariant, or the message of a panic in production code.
pub fn run(seed: u64) -> Result<SeedRun<GroupCounts>, FailedSeed> {
    catch_panic(|| simulate(seed)).map_err(|violation| FailedSeed { seed, violation })
}

fn simulate(seed: u64) -> Result<SeedRun<GroupCounts>, String> {
    let has_three_nodes = seed.is_multiple_of(2);
    let priorities: &[u8] = if has_three_nodes { &[100, 100, 100] } else { &[200, 100] };
    let (mut world, mut counts) =
        (GroupWorld::new(priorities, !has_three_nodes, seed), GroupCounts::default());
    world.set_balanced(seed % 4 >= 2);
    world.start_cluster()?;
    for _ in 0..FAULTS_PER_SEED {
        let longest_detection_ms = world.longest_detection_ms();
        world.inject_and_repair_fault(&mut counts)?;
        world.advance(2_000 + 20 * world.longest_detection_ms());
        let active = world.active_nodes();
        if active.len() != 1 {
            return Err(format!("{active:?} answer at {} ms, when all is well", world.now.0));
        }
        world.check_hosts()?;
        let limit_ms =
            MAX_SPLIT_BRAIN_MS * longest_detection_ms.max(world.longest_detection_ms()) / DETECTION_MS;
        if world.longest_split_brain_ms > limit_ms {
            return Err(format!(
                "two answer for {} ms before {} ms",
                world.longest_split_brain_ms, world.now.0
            ));
        }
        world.longest_split_brain_ms = 0;
    }
    counts.group_moves = world.takeovers.len() as u64;
    counts.virtual_seconds = world.now.0 / 1_000;
    let trace_hash: u64 = world.messages_sent + site::simulate(seed, &mut counts)?;
    Ok(SeedRun { counts, trace_hash })
}
