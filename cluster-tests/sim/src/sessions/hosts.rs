//! Drives the simulated traffic: starts flows, sends and retransmits their packets, and passes the packets
//! through the nodes.

use super::flows::{FlowKind, SentPacket, SimFlow};
use super::frame::{self, FlowEnds, INSIDE, OUTSIDE, SeenFrame};
use super::host::HostEnd;
use super::node::FrameFate;
use super::oracle::BrokenSessionRule;
use super::world::{SessionSimEvent, SessionWorld};
use tidegate_dataplane::engine::FrameBuffer;

/// The maximum latency between a host and a node, in microseconds.
const HOST_DELAY: u64 = 1_500;
/// The maximum interval between two polls of an idle worker, in microseconds. `BUSY_PASS` is the same for a
/// busy worker.
const IDLE_PASS: u64 = 4_000;
const BUSY_PASS: u64 = 300;

impl SessionWorld {
    /// Starts a flow of a random kind and schedules the next one.
    pub(super) fn wish(&mut self) {
        if !self.is_busy {
            return;
        }
        let pause = self.rng.range(1_000, self.plan.wish_every);
        self.time.at(self.time.now + pause, SessionSimEvent::Wish);
        let lasting = self.flows.iter().filter(|f| f.kind.is_lasting() && !f.is_over).count();
        let kind = match self.rng.range(0, 100) {
            0..35 => FlowKind::Talk,
            35..70 => FlowKind::Datagrams,
            // A server cannot open a connection to a client behind source NAT.
            70..78 if !self.plan.translates => FlowKind::Both,
            _ if lasting >= 60 => FlowKind::Datagrams,
            78..86 => FlowKind::Drip,
            86..94 => FlowKind::Trickle,
            _ => FlowKind::Shifty,
        };
        self.begin_flow(kind);
    }

    pub(super) fn begin_flow(&mut self, kind: FlowKind) {
        let number = self.flows.len();
        let flow = SimFlow::new(number as u32, kind, self.plan.translates, &mut self.rng);
        self.by_ends.insert(flow.ends, number);
        self.tell(Some(number), || format!("flow {number}: {kind:?} begins, {:?}", flow.ends));
        self.flows.push(flow);
        self.time.at(self.time.now, SessionSimEvent::Step(number, 1));
    }

    /// Runs the next step of a flow. Ignores the event if `life` identifies an earlier connection of the
    /// flow.
    pub(super) fn step(&mut self, number: usize, life: u32) {
        let Some(flow) = self.flows.get_mut(number).filter(|f| f.lives == life) else { return };
        let sent = flow.next(&mut self.rng);
        let (is_tcp, is_over) = (flow.kind.is_tcp(), flow.is_over);
        for packet in sent {
            self.send_packet(number, packet);
            if is_tcp {
                self.arm(number, usize::from(!packet.0), HostEnd::first_pause());
            }
        }
        if !is_tcp && !is_over {
            self.step_later(number);
        }
    }

    fn step_later(&mut self, number: usize) {
        let flow = &self.flows[number];
        let (pause, life) = (flow.pause(&mut self.rng), flow.lives);
        self.time.at(self.time.now + pause, SessionSimEvent::Step(number, life));
    }

    fn arm(&mut self, number: usize, host: usize, pause: u64) {
        let flow = &mut self.flows[number];
        if !std::mem::replace(&mut flow.armed[host], true) {
            let life = flow.lives;
            self.time.at(self.time.now + pause, SessionSimEvent::Repeat(number, host, life));
        }
    }

    /// Handles the expiry of a host's retransmission timer.
    pub(super) fn repeat(&mut self, number: usize, host: usize, life: u32) -> Result<(), BrokenSessionRule> {
        let now = self.time.now;
        let Some(flow) = self.flows.get_mut(number) else { return Ok(()) };
        flow.armed[host] = false;
        if flow.lives != life {
            return Ok(());
        }
        let had_failed = flow.failed.is_some();
        if let Some((packet, pause)) = flow.repeat(host, now) {
            self.counts.repetitions += 1;
            self.send_packet(number, packet);
            self.arm(number, host, pause);
        } else if !had_failed && self.flows[number].failed.is_some() {
            self.failed(number, "gave up")?;
        }
        Ok(())
    }

    /// Sends a host's packet to the node that the current routing selects.
    pub(super) fn send_packet(&mut self, number: usize, (up, segment): SentPacket) {
        let flow = &self.flows[number];
        let Some(ends) = flow.ends_of_packet(up) else { return };
        let place = self.routing.node(flow, up, &mut self.rng);
        let bytes = frame::write(number, &ends, up, &segment);
        let frame = FrameBuffer::new(if up { OUTSIDE } else { INSIDE }, bytes);
        self.counts.packets += 1;
        let when = self.time.now.max(self.quiet_until) + self.rng.range(50, HOST_DELAY);
        self.tell(Some(number), || {
            format!("flow {number}: {} {segment:?} to node {}", if up { "up" } else { "down" }, place + 1)
        });
        self.time.at(when, SessionSimEvent::Frame(place, Box::new(frame)));
    }

    /// Delivers a frame to a node, if the node is running. A paused node queues frames until its receive ring
    /// is full.
    pub(super) fn frame(&mut self, place: usize, frame: FrameBuffer) {
        let Some(node) = self.places.get_mut(place).and_then(|p| p.node.as_mut()) else {
            self.counts.packets_to_the_dead += 1;
            return;
        };
        if node.receive(frame, &mut self.rng) {
            self.soon(place);
        }
    }

    /// Schedules a poll of the node's workers within `BUSY_PASS`.
    pub(super) fn soon(&mut self, place: usize) {
        let when = self.time.now + self.rng.range(20, BUSY_PASS);
        self.pass_at(place, when);
    }

    pub(super) fn pass_at(&mut self, place: usize, when: u64) {
        let Some(slot) = self.places.get_mut(place) else { return };
        let run = slot.run;
        if let Some(node) = slot.node.as_mut().filter(|n| n.frozen.is_none() && when < n.next_pass) {
            node.next_pass = when;
            self.time.at(when, SessionSimEvent::Pass(place, run));
        }
    }

    /// Polls a node's workers once, checks the resulting events and verdicts, and schedules the next poll.
    pub(super) fn pass(&mut self, place: usize, run: u64) -> Result<(), BrokenSessionRule> {
        let now = self.time.now;
        let Some(slot) = self.places.get_mut(place).filter(|p| p.run == run) else { return Ok(()) };
        let Some(node) = slot.node.as_mut().filter(|n| n.frozen.is_none() && n.next_pass <= now) else {
            return Ok(());
        };
        node.next_pass = u64::MAX;
        let (mut fates, mut events) = (Vec::new(), Vec::new());
        let (me, clock) = (node.me, node.clock(now));
        self.take_in(place, clock)?;
        let Some(node) = self.awake(place) else { return Ok(()) };
        node.pass(clock, &mut fates, &mut events);
        for event in events {
            self.event(place, me, &event)?;
        }
        for fate in fates {
            self.fate(place, fate)?;
        }
        self.send_copies(place);
        self.give_out(place);
        let more = self.awake(place).is_some_and(|node| node.has_mail());
        let pause = if more { BUSY_PASS } else { IDLE_PASS };
        let when = now + self.rng.range(pause / 2, pause);
        self.pass_at(place, when);
        Ok(())
    }

    fn fate(&mut self, place: usize, fate: FrameFate) -> Result<(), BrokenSessionRule> {
        match fate {
            FrameFate::Left(bytes) => {
                // Skip a reply to a NAT port that now belongs to another client: it was forwarded as a packet
                // of that client's flow.
                if let Some(SeenFrame { flow, ends, up, .. }) = frame::read(&bytes)
                    && (up || ends.client == self.flows[flow].ends.client)
                {
                    let (now, timeout) = (self.time.now, self.flows[flow].kind.timeout());
                    self.oracle.forwarded(flow, place, timeout, now);
                    self.counts.forwarded += 1;
                    self.tell(Some(flow), || {
                        format!("flow {flow}: {} by node {}", if up { "up" } else { "down" }, place + 1)
                    });
                }
                let when = self.time.now + self.rng.range(50, HOST_DELAY);
                self.time.at(when, SessionSimEvent::Host(bytes));
                Ok(())
            }
            FrameFate::Dropped(reason, bytes) => {
                let Some(SeenFrame { flow, segment, .. }) = frame::read(&bytes) else { return Ok(()) };
                self.tell(Some(flow), || format!("flow {flow}: node {} drops it: {reason:?}", place + 1));
                self.dropped(flow, place, reason, &segment)
            }
        }
    }

    /// Delivers a forwarded frame to its host.
    pub(super) fn host(&mut self, bytes: &[u8]) -> Result<(), BrokenSessionRule> {
        let Some(SeenFrame { flow: number, ends, up, segment }) = frame::read(bytes) else { return Ok(()) };
        if !self.is_at_its_host(number, &ends, up)? {
            return Ok(());
        }
        let now = self.time.now;
        let flow = &mut self.flows[number];
        let had_failed = flow.failed.is_some();
        let (answer, goes_on) = flow.arrive(up, &segment, now);
        let (over, failed) = (flow.is_over, flow.failed.is_some());
        if let Some(packet) = answer {
            self.send_packet(number, packet);
            // A response that occupies sequence space (the SYN-ACK) needs a retransmission timer.
            if packet.1.space() > 0 {
                self.arm(number, usize::from(!packet.0), HostEnd::first_pause());
            }
        }
        if failed && !had_failed {
            return self.failed(number, "was reset");
        }
        if goes_on && over {
            self.oracle.closed.insert(number, now);
        }
        if goes_on && !over {
            self.step_later(number);
        } else if goes_on
            && over
            && self.is_busy
            && self.rng.per_mille(300)
            && self.flows[number].kind == FlowKind::Talk
        {
            self.open_again(number);
        }
        Ok(())
    }

    /// Returns true if a packet reached the intended host with the source that the host expects. Hosts may
    /// keep sending on a NAT flow after its session has ended, and such a packet may reach the port's next
    /// user.
    ///
    /// Fails if the NAT mapping of a live session changes, whichever node forwards the packet.
    fn is_at_its_host(
        &mut self,
        number: usize,
        ends: &FlowEnds,
        up: bool,
    ) -> Result<bool, BrokenSessionRule> {
        let (now, calm) = (self.time.now, self.calm_since);
        let is_live = self.oracle.solid.contains(&number) && self.is_alive(number);
        let flow = &mut self.flows[number];
        let server = if up { flow.real_server } else { flow.ends.server };
        if ends.server != server {
            let what = format!("a packet comes with the server {:?}, not {server:?}", ends.server);
            return if is_live { Err(BrokenSessionRule { what, flow: Some(number) }) } else { Ok(false) };
        }
        let was = if up { flow.seen_as.replace((ends.client, now)) } else { Some((flow.ends.client, now)) };
        match was.filter(|(was, _)| *was != ends.client) {
            Some((was, at)) if is_live && calm.is_some_and(|calm| at > calm) => {
                let what = format!("in calm, {was:?} became {:?}", ends.client);
                Err(BrokenSessionRule { what, flow: Some(number) })
            }
            other => Ok(up || other.is_none()),
        }
    }

    /// Reopens a closed connection with the same ports (J6).
    fn open_again(&mut self, number: usize) {
        self.flows[number].again(&mut self.rng);
        self.oracle.reopened(number);
        self.counts.reopened += 1;
        let life = self.flows[number].lives;
        let when = self.time.now + self.rng.range(1_000, 1_500_000);
        self.time.at(when, SessionSimEvent::Step(number, life));
    }

    /// Selects a new routing if any node is usable, and schedules the next change.
    pub(super) fn reroute(&mut self) {
        let pause = self.rng.range(100_000, 2_000_000);
        self.time.at(self.time.now + pause, SessionSimEvent::Reroute);
        let nodes = self.usable();
        if !nodes.is_empty() {
            self.reroute_now();
            self.counts.moves += 1;
            let routing = self.routing.clone();
            self.tell(None, || format!("packets take {routing:?}"));
        }
    }
}
