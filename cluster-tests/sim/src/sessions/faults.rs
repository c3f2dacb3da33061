//! Fault injection, operator actions and recovery in the session simulation.

use super::flows::FlowKind;
use super::frame::ends_of;
use super::node::SessionSimNode;
use super::oracle::BrokenSessionRule;
use super::route::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};
use crate::net::SimWeather;
use std::collections::BTreeSet;
use tidegate_dataplane::engine::{PortFilter, Pressure, SessionFilter};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::SessionId;

impl SessionWorld {
    /// Injects one random fault and schedules the next. Does nothing outside a fault phase.
    pub(super) fn fault(&mut self) -> Result<(), BrokenSessionRule> {
        if !self.is_troubled {
            return Ok(());
        }
        let pause = self.rng.range(1_000, self.plan.fault_every);
        self.time.at(self.time.now + pause, SessionSimEvent::Fault);
        let running = self.running();
        let Some(place) = self.rng.pick(&running).copied() else { return Ok(()) };
        match self.rng.range(0, 100) {
            // Crashing the last running node loses all sessions, so do that only occasionally.
            0..18 if running.len() > 1 || self.rng.per_mille(100) => self.crash(place),
            18..32 => self.freeze(place),
            32..44 => {
                self.cut_off(place);
                if self.rng.per_mille(500) {
                    self.close_apart(place);
                }
            }
            44..56 => self.cut_one_way(place),
            56..66 => self.storm(),
            66..78 => self.clear_some()?,
            78..86 => self.change_policy()?,
            86..91 => self.flood(),
            91..95 => self.age_aggressively(),
            _ => self.disturb_flows(),
        }
        Ok(())
    }

    /// Crashes a node, which loses all its state, and schedules its restart.
    fn crash(&mut self, place: usize) {
        let known = self.sessions_of(place);
        let Some(node) = self.places[place].node.take() else { return };
        self.places[place].run += 1;
        self.counts.crashes += 1;
        self.tell(None, || format!("node {} crashes", place + 1));
        self.oracle.crashed(place, node.me);
        let others = self.running().into_iter().flat_map(|p| self.sessions_of(p));
        let held: BTreeSet<SessionId> = others.map(|s| s.id).collect();
        // Sessions that only this node stored are lost, whichever node created them. Their flows may continue
        // on an older session.
        for lost in known.iter().filter(|s| !held.contains(&s.id)) {
            let flow = ends_of(&lost.wings[0].tuple).and_then(|ends| self.by_ends.get(&ends).copied());
            flow.into_iter().for_each(|flow| _ = self.oracle.begun.remove(&flow));
        }
        self.unplug(place);
        let when = self.time.now + self.rng.range(50_000, 3_000_000);
        self.time.at(when, SessionSimEvent::Start(place));
    }

    /// Starts a new incarnation of a node with an empty session table, unless the node is already running.
    pub(super) fn start(&mut self, place: usize) -> Result<(), BrokenSessionRule> {
        let now = self.time.now;
        if self.places[place].node.is_some() {
            return Ok(());
        }
        let slot = &mut self.places[place];
        slot.run += 1;
        let (run, number) = (slot.run, slot.number);
        let me = Boot { node: number, boot: run as u32 * 0x100 + u32::from(number) };
        let mut node = SessionSimNode::start(me, now, &self.plan, &mut self.rng)?;
        let revision = self.revision;
        node.set_policy(revision, self.denying[revision as usize])?;
        self.places[place].node = Some(node);
        self.counts.starts += 1;
        self.tell(None, || format!("node {} starts", place + 1));
        self.time.at(now + 1, SessionSimEvent::Tick(place, run));
        self.pass_at(place, now + 2);
        Ok(())
    }

    /// Pauses a node for a random time. The node keeps its state.
    fn freeze(&mut self, place: usize) {
        let now = self.time.now;
        let Some(node) = self.awake(place) else { return };
        node.frozen = Some(now);
        node.next_pass = u64::MAX;
        self.counts.freezes += 1;
        let how_long = self.rng.range(20_000, 4_000_000);
        self.tell(None, || format!("node {} stands still for {} ms", place + 1, how_long / 1_000));
        self.time.at(now + how_long, SessionSimEvent::Thaw(place));
    }

    /// Resumes a paused node.
    pub(super) fn thaw(&mut self, place: usize) {
        let Some(slot) = self.places.get_mut(place) else { return };
        let run = slot.run;
        let Some(node) = slot.node.as_mut().filter(|n| n.frozen.is_some()) else { return };
        node.frozen = None;
        let me = node.me;
        self.oracle.forget_over(place, me);
        self.tell(None, || format!("node {} goes on", place + 1));
        // Randomize whether the node first processes packets or first runs its timers.
        let (tick, pass) = (self.rng.range(1, 3_000), self.rng.range(1, 3_000));
        self.time.at(self.time.now + tick, SessionSimEvent::Tick(place, run));
        self.pass_at(place, self.time.now + pass);
    }

    fn cut(&mut self, ways: BTreeSet<(usize, usize)>) {
        self.tell(None, || {
            format!("cut: {:?}", ways.iter().map(|(a, b)| (a + 1, b + 1)).collect::<Vec<_>>())
        });
        for arrival in self.net.cut(ways, self.time.now, &mut self.rng) {
            self.time.at(arrival.at, SessionSimEvent::Carried(arrival));
        }
        self.trouble();
    }

    /// Partitions the network: either isolates the given node or splits the nodes into two random sets.
    pub(super) fn cut_off(&mut self, place: usize) {
        self.counts.cuts += 1;
        let apart = self.rng.next();
        let side = |p: usize| if apart & 1 == 0 { p == place } else { apart >> (p + 1) & 1 == 1 };
        let all = 0..self.places.len();
        let pairs = all.clone().flat_map(|a| all.clone().map(move |b| (a, b)));
        let ways = pairs.filter(|(a, b)| side(*a) != side(*b)).collect();
        self.cut(ways);
    }

    /// Routes all traffic through one node and closes about 70% of the `Talk` connections, so that nodes
    /// across the partition miss the close. Extends the partition beyond the timeout of a closed session.
    pub(super) fn close_apart(&mut self, place: usize) {
        self.counts.moves_in_cuts += 1;
        self.routing = SimRouting::Single(place);
        self.tell(None, || format!("packets take node {} alone", place + 1));
        for flow in self.flows.iter_mut().filter(|flow| flow.kind == FlowKind::Talk) {
            if self.rng.per_mille(700) {
                flow.stop();
            }
        }
        self.trouble_for(3_000_000..6_000_000);
    }

    /// Cuts links in one direction: all links to a node, all links from it, or its link to one peer.
    fn cut_one_way(&mut self, place: usize) {
        self.counts.one_way_cuts += 1;
        let others: Vec<usize> = (0..self.places.len()).filter(|p| *p != place).collect();
        let one = self.rng.pick(&others).copied().unwrap_or(place);
        let ways = match self.rng.range(0, 3) {
            0 => others.iter().map(|o| (*o, place)).collect(),
            1 => others.iter().map(|o| (place, *o)).collect(),
            _ => BTreeSet::from([(place, one)]),
        };
        self.cut(ways);
    }

    /// Temporarily raises the loss, delay, duplication and corruption of the sync network.
    fn storm(&mut self) {
        self.counts.storms += 1;
        let (loss, late) = (self.rng.range(50, 400), self.rng.range(0, 200));
        let twice = [100, 500, 1_000][self.rng.range(0, 3) as usize];
        let (spoilt, delay) = (self.rng.range(0, 100), self.rng.range(1_000, 40_000));
        self.net.ways.weather = SimWeather { loss, twice, late, spoilt, delay };
        self.tell(None, || format!("a storm: {loss} of 1000 lost, {late} late, delays to {delay} us"));
        self.trouble();
    }

    /// Schedules the end of the current network fault.
    fn trouble(&mut self) {
        self.trouble_for(100_000..4_000_000);
    }

    fn trouble_for(&mut self, span: std::ops::Range<u64>) {
        self.troubles += 1;
        let when = self.time.now + self.rng.range(span.start, span.end);
        self.time.at(when, SessionSimEvent::Heal(self.troubles));
    }

    pub(super) fn heal(&mut self, trouble: u64) {
        if trouble == self.troubles {
            self.tell(None, || "the network is whole".to_owned());
            self.net.ways.weather = if self.is_troubled { self.plan.weather } else { SimWeather::FAIR };
            for arrival in self.net.heal(self.time.now, &mut self.rng) {
                self.time.at(arrival.at, SessionSimEvent::Carried(arrival));
            }
        }
    }

    /// Creates a policy revision that randomly permits or denies `Shifty` flows. Each node activates the
    /// revision after its own random delay.
    fn change_policy(&mut self) -> Result<(), BrokenSessionRule> {
        self.revision += 1;
        let (revision, denies) = (self.revision, self.rng.per_mille(500));
        self.denying.push(denies);
        self.counts.policies += 1;
        self.counts.denials += u64::from(denies);
        self.tell(None, || format!("revision {revision}, {}", if denies { "denies" } else { "permits" }));
        for place in 0..self.places.len() {
            let when = self.time.now + self.rng.range(1_000, 2_000_000);
            self.time.at(when, SessionSimEvent::Policy(place, revision));
        }
        Ok(())
    }

    pub(super) fn put_policy(&mut self, place: usize, revision: u32) -> Result<(), BrokenSessionRule> {
        let (now, denies) = (self.time.now, self.denying[revision as usize]);
        let Some(node) = self.places[place].node.as_mut() else { return Ok(()) };
        if node.frozen.is_some() {
            self.time.at(now + 500_000, SessionSimEvent::Policy(place, revision));
        } else if node.revision < revision {
            node.set_policy(revision, denies)?;
            self.tell(None, || format!("node {} is at revision {revision}", place + 1));
        }
        Ok(())
    }

    /// Starts many short UDP flows at once to fill the session tables.
    fn flood(&mut self) {
        self.counts.floods += 1;
        for _ in 0..self.rng.range(40, 200) {
            self.begin_flow(FlowKind::Datagrams);
        }
    }

    /// Enables aggressive ageing on all nodes for a while, as if the tables were full (J21). Each node
    /// returns to normal ageing after its own small extra delay.
    fn age_aggressively(&mut self) {
        self.counts.epochs += 1;
        self.tell(None, || "sessions age aggressively".to_owned());
        let lasts = self.rng.range(100_000, 2_000_000);
        for place in 0..self.places.len() {
            self.set_ageing(place, true);
            let when = self.time.now + lasts + self.rng.range(0, 100_000);
            self.time.at(when, SessionSimEvent::Calm(place));
        }
    }

    pub(super) fn set_ageing(&mut self, place: usize, aggressive: bool) {
        let Some(node) = self.places.get_mut(place).and_then(|place| place.node.as_mut()) else { return };
        for worker in &mut node.workers {
            worker.engine.book.set_pressure(Pressure { aggressive, ..Pressure::default() });
        }
    }

    /// Disturbs about 20% of the active flows: the hosts go silent, reset the connection or end the flow
    /// normally.
    fn disturb_flows(&mut self) {
        for number in 0..self.flows.len() {
            if self.flows[number].is_over || !self.rng.per_mille(200) {
                continue;
            }
            match self.rng.range(0, 3) {
                0 => self.flows[number].fall_silent(),
                1 if self.flows[number].kind.is_tcp() && self.flows[number].is_connected() => {
                    self.counts.resets += 1;
                    let packet = self.flows[number].reset();
                    self.send_packet(number, packet);
                }
                _ => self.flows[number].stop(),
            }
        }
    }

    /// Simulates an operator who clears the sessions that match a random filter. Each node that is not paused
    /// clears the sessions that it owns.
    fn clear_some(&mut self) -> Result<(), BrokenSessionRule> {
        let kind = *self.rng.pick(&FlowKind::ALL).unwrap_or(&FlowKind::Talk);
        let port = self.rng.range(1_024, 65_000) as u16;
        let source_port = Some(PortFilter { first: port.saturating_sub(8_000), last: port });
        let destination_port = Some(PortFilter { first: kind.port(), last: kind.port() });
        let filter = SessionFilter { source_port, destination_port, ..SessionFilter::default() };
        self.tell(None, || format!("an operator clears {kind:?}, ports {source_port:?}"));
        for place in self.running() {
            let now = self.time.now;
            let Some(node) = self.awake(place) else { continue };
            let (clock, me) = (node.clock(now), node.me);
            let (mut cleared, mut events) = (0, Vec::new());
            for worker in &mut node.workers {
                let mut cursor = Some(0);
                while let Some(at) = cursor {
                    let (next, some) = worker.engine.book.clear(at, 1_024, &filter, clock);
                    (cursor, cleared) = (next, cleared + u64::from(some));
                }
                worker.take_events(&mut events);
            }
            self.counts.cleared += cleared;
            for event in events {
                self.event(place, me, &event)?;
            }
        }
        Ok(())
    }

    /// Returns the nodes that traffic may be routed to: the ready nodes, or all running nodes if none is
    /// ready.
    pub(super) fn usable(&self) -> Vec<usize> {
        let running = self.running();
        let ready: Vec<usize> = running.iter().copied().filter(|p| self.is_ready(*p)).collect();
        if ready.is_empty() { running } else { ready }
    }
}
