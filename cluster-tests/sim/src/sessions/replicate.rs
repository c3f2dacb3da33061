//! Simulates communication between the nodes: heartbeats, link setup and teardown, and replication streams.

use super::exchange::BACK;
use super::net::BatchArrival;
use super::oracle::BrokenSessionRule;
use super::route::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;

/// The interval between checks for missing or dead links, in microseconds.
const DIAL_EVERY: u64 = 40_000;
/// The idle timeout of a link, in microseconds.
const LINK_IDLE: u64 = 1_000_000;
/// The number of heartbeats sent per heartbeat interval.
const COPIES: u64 = 3;

impl SessionWorld {
    /// Runs a node's coordinator timer, sends its heartbeats and schedules the next tick.
    pub(super) fn tick(&mut self, place: usize, run: u64) -> Result<(), BrokenSessionRule> {
        let now = self.time.now;
        let Some(slot) = self.places.get_mut(place).filter(|p| p.run == run) else { return Ok(()) };
        let Some(node) = slot.node.as_mut().filter(|n| n.frozen.is_none()) else { return Ok(()) };
        let clock = node.clock(now);
        let (owned, used, capacity) = node.occupancy();
        node.exchange.coordinator.set_local(true, owned, used, capacity);
        node.exchange.coordinator.tick(clock);
        let known: Vec<Boot> = node.exchange.known.values().copied().collect();
        let beats: Vec<_> = known.iter().map(|to| (*to, node.exchange.heartbeat(*to, clock))).collect();
        for (to, bytes) in beats {
            let to = usize::from(to.node) - 1;
            for (delay, spoilt) in self.net.datagram(place, to, &mut self.rng, &mut self.counts) {
                let mut bytes = bytes.clone();
                if spoilt && let Some(byte) = self.rng.pick(&(0..bytes.len()).collect::<Vec<_>>()) {
                    bytes[*byte] ^= 1 << self.rng.range(0, 8);
                }
                self.time.at(now + delay, SessionSimEvent::Heartbeat { to, bytes });
            }
        }
        self.obey(place);
        let pause = u64::from(self.plan.interval_ms) * 1_000 / COPIES;
        let when = now + self.rng.range(pause * 9 / 10, pause);
        self.time.at(when, SessionSimEvent::Tick(place, run));
        Ok(())
    }

    /// Delivers a heartbeat to a node. The heartbeat is lost if the node is paused or dead.
    pub(super) fn heartbeat(&mut self, to: usize, bytes: &[u8]) {
        let now = self.time.now;
        if let Some(node) = self.awake(to) {
            let clock = node.clock(now);
            node.exchange.heard(bytes, clock);
            self.obey(to);
        }
    }

    /// Executes the pending orders of a node's coordinator.
    fn obey(&mut self, place: usize) {
        let Some(node) = self.awake(place) else { return };
        let said = node.exchange.orders(&mut node.posts);
        let (me, resumed) = (node.me, std::mem::take(&mut node.exchange.resumed));
        self.oracle.was_blind |= node.exchange.is_blind;
        if resumed {
            // The node has resumed ageing, so it has checked with its peers about the sessions that it
            // considered ended.
            self.oracle.forget_over(place, me);
        }
        if !said.is_empty() {
            self.soon(place);
        }
        for what in said {
            self.tell(None, || format!("node {}: {what}", place + 1));
        }
    }

    /// Reads received stream data while the workers' inboxes have space. Fails if a peer violated the
    /// protocol.
    pub(super) fn take_in(&mut self, place: usize, clock: Now) -> Result<(), BrokenSessionRule> {
        let Some(node) = self.awake(place) else { return Ok(()) };
        let (mut done, mut broken) = (Vec::new(), None);
        if let Err(error) = node.exchange.read(&mut node.posts, &mut node.names, clock, &mut done) {
            broken = Some(error);
        }
        for (link, stream, bytes) in done {
            let end = self.net.links.get(&link).map(|l| usize::from(l.ends[0].0 == place));
            if let Some(from) = end {
                self.net.read(link, from, stream, bytes);
            }
        }
        match broken {
            Some((node, why)) => Err(BrokenSessionRule::from(format!(
                "node {} cannot read what node {node} says: {why}",
                place + 1
            ))),
            None => Ok(()),
        }
    }

    /// Sends a node's queued acknowledgements and batches on its links. Batches are subject to flow control.
    pub(super) fn give_out(&mut self, place: usize) {
        self.obey(place);
        let now = self.time.now;
        let SessionWorld { places, net, rng, counts, .. } = self;
        let Some(node) = places[place].node.as_mut() else { return };
        let mut arrivals = Vec::new();
        for (link, frame) in node.exchange.back.drain(..) {
            if let Some(end) = end_of(net, link, place) {
                arrivals.extend(net.send((link, end, BACK), frame, now, rng));
            }
        }
        for (stream, post) in (0u16..).zip(&mut node.posts) {
            while let Some((link, _)) = post.out.front() {
                let link = *link;
                let end = end_of(net, link, place);
                if end.is_some_and(|end| !net.has_room(link, end, stream)) {
                    counts.rings_full += 1;
                    break;
                }
                let Some((_, frame)) = post.out.pop_front() else { break };
                counts.batches += 1;
                counts.batch_bytes += frame.len() as u64;
                if let Some(end) = end {
                    arrivals.extend(net.send((link, end, stream), frame, now, rng));
                }
            }
        }
        for arrival in arrivals {
            self.time.at(arrival.at, SessionSimEvent::Carried(arrival));
        }
    }

    /// Delivers stream data to the receiving node, if its end of the link is still up.
    pub(super) fn carried(&mut self, arrival: BatchArrival) {
        let (link, from, stream) = (arrival.link, arrival.from, arrival.stream);
        let ready = self.net.arrive(arrival);
        let Some(end) = self.net.links.get(&link).filter(|l| l.up[1 - from]).map(|l| l.ends[1 - from]) else {
            return;
        };
        let (place, run) = end;
        let Some(slot) = self.places.get_mut(place).filter(|p| p.run == run) else { return };
        let Some(node) = slot.node.as_mut() else { return };
        ready.into_iter().for_each(|bytes| node.exchange.came(link, stream, bytes));
        self.soon(place);
    }

    /// Closes dead links, tries to establish missing ones, and schedules the next check.
    pub(super) fn dial(&mut self) {
        self.time.at(self.time.now + DIAL_EVERY, SessionSimEvent::Dial);
        self.give_up();
        let running = self.running();
        for a in running.iter().copied() {
            for b in running.iter().copied().filter(|b| *b > a) {
                let awake = [a, b].iter().all(|p| self.awake(*p).is_some());
                if awake && self.net.is_whole(a, b) && !self.is_linked(a, b) && self.rng.per_mille(400) {
                    self.connect(a, b);
                }
            }
        }
    }

    /// Returns true if the current incarnations of both nodes consider the same link up.
    fn is_linked(&self, a: usize, b: usize) -> bool {
        let ends = [(a, self.places[a].run), (b, self.places[b].run)];
        self.net.links.values().any(|l| l.up == [true, true] && l.ends == ends)
    }

    fn connect(&mut self, a: usize, b: usize) {
        let old: Vec<u64> = self
            .net
            .links
            .iter()
            .filter(|(_, l)| l.ends.map(|(p, _)| p) == [a, b])
            .map(|(id, _)| *id)
            .collect();
        for link in old {
            self.hang_up(link, 0);
            self.hang_up(link, 1);
        }
        let ends = [(a, self.places[a].run), (b, self.places[b].run)];
        let link = self.net.connect(ends);
        self.counts.links += 1;
        self.tell(None, || format!("link {link} between nodes {} and {}", a + 1, b + 1));
        let now = self.time.now;
        for (place, other) in [(a, b), (b, a)] {
            let Some((it, streams, uptime_ms)) = self.places[other].node.as_ref().map(|n| n.greeting(now))
            else {
                continue;
            };
            if let Some(node) = self.awake(place) {
                let clock = node.clock(now);
                node.exchange.up((link, it), streams, uptime_ms, &mut node.posts, clock);
            }
            self.obey(place);
            self.soon(place);
        }
    }

    /// Closes each link endpoint that has timed out or whose peer has closed, and removes links that are down
    /// at both endpoints.
    fn give_up(&mut self) {
        let now = self.time.now;
        for link in self.net.links.keys().copied().collect::<Vec<_>>() {
            let Some(l) = self.net.links.get(&link) else { continue };
            let (ends, up, broken) = (l.ends, l.up, l.broken_since);
            let idle = |since: Option<u64>| since.is_some_and(|at| at + LINK_IDLE < now);
            for end in [0, 1].into_iter().filter(|end| up[*end]) {
                let ((place, run), (other, its)) = (ends[end], ends[1 - end]);
                let alive =
                    |p: usize, run: u64| self.places[p].node.as_ref().filter(|_| self.places[p].run == run);
                let Some(here) = alive(place, run) else {
                    self.hang_up(link, end);
                    continue;
                };
                let is_awake = here.frozen.is_none();
                let is_silent = alive(other, its).is_none_or(|n| n.frozen.is_some());
                let hung_up = !up[1 - end] && broken.is_none();
                let Some(l) = self.net.links.get_mut(&link) else { continue };
                let silent = is_silent.then(|| *l.silent_since[end].get_or_insert(now));
                l.silent_since[end] = silent;
                if is_awake && (idle(broken) || idle(silent) || hung_up) {
                    self.hang_up(link, end);
                }
            }
            if self.net.links.get(&link).is_some_and(|l| l.up == [false, false]) {
                self.net.links.remove(&link);
            }
        }
    }

    /// Closes one endpoint of a link and notifies its node.
    fn hang_up(&mut self, link: u64, end: usize) {
        let now = self.time.now;
        let Some(l) = self.net.links.get_mut(&link) else { return };
        if !std::mem::replace(&mut l.up[end], false) {
            return;
        }
        let ((place, run), (other, _)) = (l.ends[end], l.ends[1 - end]);
        self.tell(None, || format!("link {link} is down at node {}", place + 1));
        let number = self.places[other].number;
        let Some(slot) = self.places.get_mut(place).filter(|p| p.run == run) else { return };
        if let Some(node) = slot.node.as_mut() {
            let clock = node.clock(now);
            node.exchange.down(number, link, &mut node.posts, clock);
            self.obey(place);
            self.soon(place);
        }
    }

    /// Closes the link endpoints of a crashed node. Its peers find out by timeout.
    pub(super) fn unplug(&mut self, place: usize) {
        for link in self.net.links.values_mut() {
            for end in [0, 1] {
                if link.ends[end].0 == place {
                    link.up[end] = false;
                    // A crashed node sends no close message.
                    link.broken_since.get_or_insert(self.time.now);
                }
            }
        }
    }

    /// Returns true if a node is running, is not paused and reports that it is in sync.
    pub(super) fn is_ready(&self, place: usize) -> bool {
        let node = self.places[place].node.as_ref();
        node.is_some_and(|n| n.frozen.is_none() && n.exchange.coordinator.is_in_sync())
    }

    /// Summarizes the state of every node, for failure messages.
    pub(super) fn views(&self) -> String {
        let shown = |place: usize| match &self.places[place].node {
            None => format!("node {} is down", place + 1),
            Some(n) => {
                let status = n.exchange.coordinator.status(n.clock(self.time.now));
                format!(
                    "node {}: {:?} used, in sync {}, waits {:?} for {:?}, no room {}, peers {:?}, sees {:?}",
                    place + 1,
                    n.occupancy(),
                    status.in_sync,
                    status.waiting,
                    status.missing,
                    status.no_room,
                    n.wants(),
                    n.exchange.coordinator.view().in_sync()
                )
            }
        };
        (0..self.places.len()).map(shown).collect::<Vec<_>>().join("; ")
    }

    /// Selects a new routing for the hosts' traffic.
    pub(super) fn reroute_now(&mut self) {
        let nodes = self.usable();
        // Outside fault phases, the active node of the virtual address receives all traffic.
        self.routing = match nodes.first().filter(|_| self.plan.holds && !self.is_troubled) {
            Some(first) => SimRouting::Single(*first),
            None => SimRouting::any(&nodes, &mut self.rng),
        };
    }
}

/// Returns the node's endpoint index on a link, or `None` if that endpoint is down.
fn end_of(net: &super::net::SimNetwork, link: u64, place: usize) -> Option<usize> {
    let l = net.links.get(&link)?;
    l.ends.iter().position(|(p, _)| *p == place).filter(|end| l.up[*end])
}
