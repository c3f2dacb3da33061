//! The state and event loop of the session simulation.

use super::counts::Counts;
use super::flows::SimFlow;
use super::frame::FlowEnds;
use super::net::{BatchArrival, SimNetwork};
use super::node::SessionSimNode;
use super::oracle::{BrokenSessionRule, Oracle};
use super::plan::SessionSimPlan;
use super::route::SimRouting;
use crate::rng::{Rng, mix};
use crate::time::SimTime;
use std::collections::BTreeMap;
use tidegate_dataplane::engine::FrameBuffer;

/// A scheduled event. Nodes and flows are identified by index.
#[derive(Debug)]
pub(super) enum SessionSimEvent {
    /// Polls the workers of a node (node, incarnation).
    Pass(usize, u64),
    /// Runs a node's coordinator timer and sends its heartbeats (node, incarnation).
    Tick(usize, u64),
    /// A frame reaches a node.
    Frame(usize, Box<FrameBuffer>),
    /// A frame reaches a host.
    Host(Vec<u8>),
    /// Runs the next step of a flow (flow, connection number).
    Step(usize, u32),
    /// A retransmission timer expires (flow, host, connection number).
    Repeat(usize, usize, u32),
    /// A heartbeat reaches a node.
    Heartbeat {
        to: usize,
        bytes: Vec<u8>,
    },
    /// Stream data reaches the other endpoint of a link.
    Carried(BatchArrival),
    /// Closes dead links and establishes missing ones.
    Dial,
    /// Starts a new flow.
    Wish,
    /// Injects a random fault.
    Fault,
    /// Ends the network fault with this number, unless a later one has replaced it.
    Heal(u64),
    /// Starts a node. `Thaw` resumes a paused node.
    Start(usize),
    Thaw(usize),
    /// Changes the routing of the hosts' traffic.
    Reroute,
    /// A node activates a policy revision.
    Policy(usize, u32),
    /// A node returns to normal ageing.
    Calm(usize),
    /// Runs the periodic invariant checks.
    Look,
}

/// A machine that hosts a node. `node` is `None` while the node is down.
pub(super) struct SimMachine {
    pub(super) number: u16,
    /// The number of starts, which identifies the current incarnation. Also incremented on a crash.
    pub(super) run: u64,
    pub(super) node: Option<SessionSimNode>,
}

/// The complete state of one session simulation run.
pub(super) struct SessionWorld {
    pub(super) rng: Rng,
    pub(super) time: SimTime<SessionSimEvent>,
    pub(super) places: Vec<SimMachine>,
    pub(super) net: SimNetwork,
    pub(super) flows: Vec<SimFlow>,
    pub(super) by_ends: BTreeMap<FlowEnds, usize>,
    pub(super) routing: SimRouting,
    pub(super) oracle: Oracle,
    pub(super) counts: Counts,
    pub(super) plan: SessionSimPlan,
    /// True during a fault phase. `is_busy` is true while new flows start, and `calm_since` is the start of
    /// the current calm (fault-free) phase.
    pub(super) is_troubled: bool,
    pub(super) is_busy: bool,
    pub(super) calm_since: Option<u64>,
    /// The hosts' packets are delayed until this time.
    pub(super) quiet_until: u64,
    /// The number of the latest network fault, used to ignore stale `Heal` events.
    pub(super) troubles: u64,
    /// The latest policy revision. `denying` records for each revision whether it denies `Shifty` flows.
    pub(super) revision: u32,
    pub(super) denying: Vec<bool>,
    /// The event log: time, related flow and description. `None` if logging is disabled.
    pub(super) story: Option<Vec<(u64, Option<usize>, String)>>,
}

impl SessionWorld {
    pub(super) fn new(seed: u64, told: bool) -> Self {
        let mut rng = Rng::new(mix(seed ^ 0x5e55_1045));
        let plan = SessionSimPlan::new(&mut rng);
        let place = |n: usize| SimMachine { number: n as u16 + 1, run: 0, node: None };
        let mut world = SessionWorld {
            rng,
            time: SimTime::new(),
            places: (0..plan.nodes).map(place).collect(),
            net: SimNetwork::new(),
            flows: Vec::new(),
            by_ends: BTreeMap::new(),
            routing: SimRouting::Single(0),
            oracle: Oracle::default(),
            counts: Counts::default(),
            plan,
            is_troubled: false,
            is_busy: false,
            calm_since: None,
            quiet_until: 0,
            troubles: 0,
            revision: 1,
            denying: vec![false, false],
            story: told.then(Vec::new),
        };
        for event in [SessionSimEvent::Dial, SessionSimEvent::Look] {
            world.time.at(1, event);
        }
        world
    }

    /// Appends to the event log, if it is enabled.
    pub(super) fn tell(&mut self, flow: Option<usize>, what: impl FnOnce() -> String) {
        if let Some(story) = &mut self.story {
            story.push((self.time.now, flow, what()));
        }
    }

    /// Returns the indices of the running nodes, including paused ones.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.places.len()).filter(|p| self.places[*p].node.is_some()).collect()
    }

    /// Returns the node if it is running and not paused.
    pub(super) fn awake(&mut self, place: usize) -> Option<&mut SessionSimNode> {
        self.places.get_mut(place)?.node.as_mut().filter(|n| n.frozen.is_none())
    }

    /// Processes all events up to and including the time `end`.
    pub(super) fn run_until(&mut self, end: u64) -> Result<(), BrokenSessionRule> {
        while let Some(event) = self.time.next_until(end) {
            self.happen(event)?;
        }
        Ok(())
    }

    fn happen(&mut self, event: SessionSimEvent) -> Result<(), BrokenSessionRule> {
        match event {
            SessionSimEvent::Pass(place, run) => self.pass(place, run)?,
            SessionSimEvent::Tick(place, run) => self.tick(place, run)?,
            SessionSimEvent::Frame(place, frame) => self.frame(place, *frame),
            SessionSimEvent::Host(bytes) => self.host(&bytes)?,
            SessionSimEvent::Step(flow, life) => self.step(flow, life),
            SessionSimEvent::Repeat(flow, host, life) => self.repeat(flow, host, life)?,
            SessionSimEvent::Heartbeat { to, bytes } => self.heartbeat(to, &bytes),
            SessionSimEvent::Carried(arrival) => self.carried(arrival),
            SessionSimEvent::Dial => self.dial(),
            SessionSimEvent::Wish => self.wish(),
            SessionSimEvent::Fault => self.fault()?,
            SessionSimEvent::Heal(trouble) => self.heal(trouble),
            SessionSimEvent::Start(place) => self.start(place)?,
            SessionSimEvent::Thaw(place) => self.thaw(place),
            SessionSimEvent::Reroute => self.reroute(),
            SessionSimEvent::Policy(place, revision) => self.put_policy(place, revision)?,
            SessionSimEvent::Calm(place) => self.set_ageing(place, false),
            SessionSimEvent::Look => self.look()?,
        }
        Ok(())
    }
}
