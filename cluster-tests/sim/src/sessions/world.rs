//! The state and event loop of the session simulation.

use super::counts::Counts;
use super::flows::SimFlow;
use super::frame::FlowTuple;
use super::net::{SimNetwork, StreamArrival};
use super::node::SessionSimNode;
use super::oracle::{Oracle, SessionViolation};
use super::plan::SessionSimPlan;
use super::routing::SimRouting;
use super::uplink_oracle::UplinkOracle;
use super::uplinks::RouteOutage;
use crate::time::Scheduler;
use std::collections::BTreeMap;
use tidegate_dataplane::engine::FrameBuffer;
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_test_support::SeededRng;

/// A scheduled event. Nodes and flows are identified by index.
#[derive(Debug)]
pub(super) enum SessionSimEvent {
    /// Polls the workers of a node (node, incarnation).
    PollWorkers(usize, u64),
    /// Runs a node's coordinator timer and sends its heartbeats (node, incarnation).
    Tick(usize, u64),
    /// A frame reaches a node.
    FrameToNode(usize, Box<FrameBuffer>),
    /// A frame reaches a host.
    FrameToHost(Vec<u8>),
    /// Runs the next step of a flow (flow, connection number).
    StepFlow(usize, u32),
    /// A retransmission timer expires (flow, host, connection number).
    Retransmit(usize, usize, u32),
    /// A heartbeat reaches a node.
    Heartbeat {
        to: usize,
        bytes: Vec<u8>,
    },
    /// Stream data reaches the other endpoint of a link.
    StreamData(StreamArrival),
    /// Closes dead links and establishes missing ones.
    MaintainLinks,
    /// Starts a new flow.
    StartFlow,
    /// Injects a random fault.
    InjectFault,
    /// Withdraws or restores the route of an uplink.
    ChangeRoute,
    /// Ends the network fault with this number, unless a later one has replaced it.
    HealNetwork(u64),
    /// Starts a node. `ResumeNode` resumes a paused node.
    StartNode(usize),
    ResumeNode(usize),
    /// Changes the routing of the hosts' traffic.
    Reroute,
    /// A node activates a policy revision.
    ActivatePolicy(usize, u32),
    /// A node returns to normal ageing.
    EndAggressiveAgeing(usize),
    /// Runs the periodic invariant checks.
    CheckInvariants,
}

/// A machine that hosts a node. `node` is `None` while the node is down.
pub(super) struct SimMachine {
    pub(super) node_id: u16,
    /// The number of starts, which identifies the current incarnation. Also incremented on a crash.
    pub(super) incarnation: u64,
    pub(super) node: Option<SessionSimNode>,
}

/// The complete state of one session simulation run.
pub(super) struct SessionWorld {
    pub(super) rng: SeededRng,
    pub(super) time: Scheduler<SessionSimEvent>,
    pub(super) machines: Vec<SimMachine>,
    pub(super) net: SimNetwork,
    pub(super) flows: Vec<SimFlow>,
    pub(super) flows_by_tuple: BTreeMap<FlowTuple, usize>,
    pub(super) routing: SimRouting,
    pub(super) is_in_long_fault: bool,
    pub(super) route_outage: Option<RouteOutage>,
    pub(super) oracle: Oracle,
    pub(super) uplink_oracle: UplinkOracle,
    pub(super) counts: Counts,
    pub(super) plan: SessionSimPlan,
    /// True during a fault phase. `is_starting_flows` is true while new flows start, and `calm_since` is the start of
    /// the current calm (fault-free) phase.
    pub(super) in_fault_phase: bool,
    pub(super) is_starting_flows: bool,
    pub(super) calm_since: Option<u64>,
    /// The hosts' packets are delayed until this time.
    pub(super) traffic_paused_until: u64,
    /// The number of the latest network fault, used to ignore stale `HealNetwork` events.
    pub(super) latest_fault_id: u64,
    /// The latest policy revision. `revision_denies` records for each revision whether it denies `UdpSometimesDenied` flows.
    pub(super) revision: u32,
    pub(super) revision_denies: Vec<bool>,
    /// If set, collects the transmitted frames with their nodes, for hosts that make their own checks. The oracle is off.
    pub(super) unchecked_frames: Option<Vec<(usize, Vec<u8>)>>,
    /// The event log: time, related flow and description. `None` if logging is disabled.
    pub(super) event_log: Option<Vec<(u64, Option<usize>, String)>>,
}

impl SessionWorld {
    pub(super) fn new(seed: u64, log_events: bool) -> Self {
        let mut rng = SeededRng::new(mix(seed ^ 0x5e55_1045));
        let plan = SessionSimPlan::new(&mut rng);
        let mut world = SessionWorld {
            rng,
            time: Scheduler::new(),
            machines: Vec::new(),
            net: SimNetwork::new(),
            flows: Vec::new(),
            flows_by_tuple: BTreeMap::new(),
            routing: SimRouting::Single(0),
            route_outage: None,
            is_in_long_fault: false,
            oracle: Oracle::default(),
            uplink_oracle: UplinkOracle::default(),
            counts: Counts::default(),
            plan,
            in_fault_phase: false,
            is_starting_flows: false,
            calm_since: None,
            traffic_paused_until: 0,
            latest_fault_id: 0,
            revision: 1,
            revision_denies: vec![false, false],
            unchecked_frames: None,
            event_log: log_events.then(Vec::new),
        };
        for event in [SessionSimEvent::MaintainLinks, SessionSimEvent::CheckInvariants] {
            world.time.schedule(1, event);
        }
        world
    }

    /// Appends to the event log, if it is enabled.
    pub(super) fn log(&mut self, flow: Option<usize>, message: impl FnOnce() -> String) {
        if let Some(event_log) = &mut self.event_log {
            event_log.push((self.time.now, flow, message()));
        }
    }

    /// Returns the indices of the running nodes, including paused ones.
    pub(super) fn running_nodes(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|p| self.machines[*p].node.is_some()).collect()
    }

    /// Returns the node if it is running and not paused.
    pub(super) fn unpaused_node(&mut self, node_index: usize) -> Option<&mut SessionSimNode> {
        self.machines.get_mut(node_index)?.node.as_mut().filter(|n| n.paused_at.is_none())
    }

    /// Processes all events up to and including the time `end`.
    pub(super) fn run_until(&mut self, end: u64) -> Result<(), SessionViolation> {
        while let Some(event) = self.time.next_event_until(end) {
            self.handle_event(event)?;
        }
        Ok(())
    }

    fn handle_event(&mut self, event: SessionSimEvent) -> Result<(), SessionViolation> {
        match event {
            SessionSimEvent::PollWorkers(node_index, incarnation) => {
                self.poll_workers(node_index, incarnation)?
            }
            SessionSimEvent::Tick(node_index, incarnation) => self.tick(node_index, incarnation)?,
            SessionSimEvent::FrameToNode(node_index, frame) => self.deliver_to_node(node_index, *frame),
            SessionSimEvent::FrameToHost(bytes) => self.deliver_to_host(&bytes)?,
            SessionSimEvent::StepFlow(flow, connection_number) => self.step_flow(flow, connection_number),
            SessionSimEvent::Retransmit(flow, host, connection_number) => {
                self.on_retransmit_timeout(flow, host, connection_number)?
            }
            SessionSimEvent::Heartbeat { to, bytes } => self.deliver_heartbeat(to, &bytes),
            SessionSimEvent::StreamData(arrival) => self.deliver_stream_data(arrival),
            SessionSimEvent::MaintainLinks => self.maintain_links(),
            SessionSimEvent::StartFlow => self.start_random_flow(),
            SessionSimEvent::InjectFault => self.inject_random_fault()?,
            SessionSimEvent::ChangeRoute => self.change_random_route(),
            SessionSimEvent::HealNetwork(fault_id) => self.heal_network(fault_id),
            SessionSimEvent::StartNode(node_index) => self.start_node(node_index)?,
            SessionSimEvent::ResumeNode(node_index) => self.resume_node(node_index),
            SessionSimEvent::Reroute => self.on_reroute_timer(),
            SessionSimEvent::ActivatePolicy(node_index, revision) => {
                self.activate_policy(node_index, revision)?
            }
            SessionSimEvent::EndAggressiveAgeing(node_index) => self.set_aggressive_ageing(node_index, false),
            SessionSimEvent::CheckInvariants => self.run_periodic_checks()?,
        }
        Ok(())
    }
}
