//! Flows between the simulated hosts, and the packets that each flow sends.

use super::frame::{FIN, FlowEnds, SYN, SimSegment, TCP, UDP};
use super::host::{HostEnd, Learned};
use crate::rng::Rng;

/// The longest idle timeout of any flow kind, in microseconds.
pub(super) const LONGEST: u64 = 12_000_000;

/// The traffic pattern of a flow. Each kind has its own server port, which the policies match on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowKind {
    /// TCP: connects, sends a few segments, closes, and may reconnect with the same ports.
    Talk,
    /// TCP: sends one segment every 0.8 idle timeouts.
    Drip,
    /// TCP simultaneous open.
    Both,
    /// UDP: a few datagrams in both directions.
    Datagrams,
    /// UDP: one datagram every 0.8 idle timeouts.
    Trickle,
    /// Like `Trickle`, but denied by some policy revisions.
    Shifty,
}

impl FlowKind {
    pub(super) const ALL: [FlowKind; 6] = [
        FlowKind::Talk,
        FlowKind::Drip,
        FlowKind::Both,
        FlowKind::Datagrams,
        FlowKind::Trickle,
        FlowKind::Shifty,
    ];

    pub(super) fn port(self) -> u16 {
        match self {
            FlowKind::Talk => 6004,
            FlowKind::Drip => 6002,
            FlowKind::Both => 7004,
            FlowKind::Datagrams => 5002,
            FlowKind::Trickle => 5003,
            FlowKind::Shifty => 6666,
        }
    }

    fn protocol(self) -> u8 {
        match self {
            FlowKind::Talk | FlowKind::Drip | FlowKind::Both => TCP,
            FlowKind::Datagrams | FlowKind::Trickle | FlowKind::Shifty => UDP,
        }
    }

    /// Returns the idle timeout that every policy sets for an established session, in microseconds.
    pub(super) fn policy_timeout(self) -> u64 {
        match self {
            // Much longer than the timeout of a closed session, so that a session that misses the close is
            // detected.
            FlowKind::Talk => LONGEST,
            FlowKind::Both => 4_000_000,
            FlowKind::Drip => 2_000_000,
            FlowKind::Datagrams => 5_000_000,
            FlowKind::Trickle | FlowKind::Shifty => 3_000_000,
        }
    }

    /// Returns the idle timeout that is guaranteed even during aggressive ageing (J21), in microseconds.
    pub(super) fn timeout(self) -> u64 {
        match self {
            FlowKind::Datagrams => 2_000_000,
            _ => self.policy_timeout().min(3_000_000),
        }
    }

    pub(super) fn is_tcp(self) -> bool {
        self.protocol() == TCP
    }

    /// Returns true if flows of this kind continue until they are stopped.
    pub(super) fn is_lasting(self) -> bool {
        matches!(self, FlowKind::Drip | FlowKind::Trickle | FlowKind::Shifty)
    }
}

/// A packet from a host. The flag is true for the client-to-server direction.
pub(super) type SentPacket = (bool, SimSegment);

/// One simulated flow, including the state of both hosts.
#[derive(Clone, Debug)]
pub(super) struct SimFlow {
    pub(super) ends: FlowEnds,
    pub(super) kind: FlowKind,
    /// The client, then the server.
    hosts: [HostEnd; 2],
    /// The number of steps taken so far, out of `steps`.
    step: u32,
    steps: u32,
    /// The number of times that the flow has been opened. Identifies the current connection.
    pub(super) lives: u32,
    /// The flow initiates no more packets, although its hosts may still respond and retransmit.
    pub(super) is_over: bool,
    /// The time at which a host received a RST or gave up retransmitting.
    pub(super) failed: Option<u64>,
    /// Both hosts are gone and no longer respond.
    is_silent: bool,
    /// Per host: true if a retransmission timer is pending.
    pub(super) armed: [bool; 2],
    /// True if the nodes apply NAT to the flow.
    is_translated: bool,
    /// The server's address and port after destination NAT.
    pub(super) real_server: ([u8; 4], u16),
    /// The client address and port that the server last saw, and the time of that packet.
    pub(super) seen_as: Option<(([u8; 4], u16), u64)>,
}

impl SimFlow {
    pub(super) fn new(number: u32, kind: FlowKind, is_translated: bool, rng: &mut Rng) -> Self {
        let host = |net: u8| [10, net, (number >> 8) as u8, number as u8];
        // Use few ports, so that clients behind one NAT address compete for the same ones.
        let port = if kind == FlowKind::Both { kind.port() } else { rng.range(1_500, 1_540) as u16 };
        // With NAT, clients also share three servers, so that only the ports distinguish flows. Half of the
        // clients use a server's destination NAT address.
        let server = if is_translated { [10, 2, 0, 1 + (number % 3) as u8] } else { host(2) };
        let named =
            if is_translated && (number / 3).is_multiple_of(2) { [10, 2, 9, server[3]] } else { server };
        let ends =
            FlowEnds { protocol: kind.protocol(), client: (host(1), port), server: (named, kind.port()) };
        let steps = if kind.is_lasting() { u32::MAX } else { rng.range(2, 9) as u32 };
        let mut flow = SimFlow {
            ends,
            kind,
            hosts: [HostEnd::default(), HostEnd::default()],
            step: 0,
            steps,
            lives: 0,
            is_over: false,
            failed: None,
            is_silent: false,
            armed: [false; 2],
            is_translated,
            real_server: (server, kind.port()),
            seen_as: None,
        };
        flow.begin(rng);
        flow
    }

    /// Resets both TCP endpoints, with initial sequence numbers far beyond those of the previous connection.
    fn begin(&mut self, rng: &mut Rng) {
        self.lives += 1;
        self.seen_as = None;
        self.step = 0;
        self.is_over = false;
        self.is_silent = false;
        let first = self.lives.wrapping_mul(0x1000_0000).wrapping_add(rng.range(0, 1 << 20) as u32);
        self.hosts = [HostEnd::new(first), HostEnd::new(first.wrapping_add(0x0777_7777))];
    }

    /// Reopens the flow with the same ports. Call this only after the connection has closed.
    pub(super) fn again(&mut self, rng: &mut Rng) {
        self.begin(rng);
    }

    /// Stops sending new data. A TCP connection then closes normally.
    pub(super) fn stop(&mut self) {
        self.steps = self.steps.min(self.step);
    }

    /// Ends the flow immediately, without a FIN or RST.
    pub(super) fn fall_silent(&mut self) {
        self.is_over = true;
        self.is_silent = true;
        self.hosts = [HostEnd::default(), HostEnd::default()];
    }

    /// Ends the flow and returns the RST that the client sends.
    pub(super) fn reset(&mut self) -> SentPacket {
        let segment = self.hosts[0].reset();
        self.fall_silent();
        (true, segment)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.hosts.iter().any(HostEnd::is_waiting)
    }

    /// Returns the tuple of a packet as a host sends it (`up`: from the client). Returns `None` for a reply
    /// on a NAT flow if the server has not seen the client yet.
    pub(super) fn ends_of_packet(&self, up: bool) -> Option<FlowEnds> {
        match up || !self.is_translated {
            true => Some(self.ends),
            false => {
                self.seen_as.map(|(client, _)| FlowEnds { client, server: self.real_server, ..self.ends })
            }
        }
    }

    /// Returns true if the connection is established and not closing.
    pub(super) fn is_connected(&self) -> bool {
        let open = self.step > 1 || (self.step == 1 && !self.is_waiting());
        open && !self.is_over && self.step < self.steps && self.failed.is_none()
    }

    /// Advances the flow by one step and returns the packets to send. Does nothing while a segment is
    /// unacknowledged or after the flow has ended.
    pub(super) fn next(&mut self, rng: &mut Rng) -> Vec<SentPacket> {
        if self.is_over || self.is_waiting() {
            return Vec::new();
        }
        let step = self.step;
        self.step += 1;
        if !self.kind.is_tcp() {
            if step >= self.steps {
                self.is_over = true;
                return Vec::new();
            }
            let up = step == 0 || rng.per_mille(700);
            return vec![(up, SimSegment::datagram(rng.range(1, 300) as u16))];
        }
        match step {
            0 if self.kind == FlowKind::Both => {
                self.hosts.iter_mut().zip([true, false]).map(|(h, up)| (up, h.send(SYN, 0))).collect()
            }
            0 => vec![(true, self.hosts[0].send(SYN, 0))],
            _ if step < self.steps => {
                let up = rng.per_mille(500);
                vec![(up, self.hosts[usize::from(!up)].send(0, rng.range(1, 600) as u16))]
            }
            _ if step == self.steps.max(1) => vec![(true, self.hosts[0].send(FIN, 0))],
            _ => {
                self.is_over = true;
                vec![(false, self.hosts[1].send(FIN, 0))]
            }
        }
    }

    /// Returns the delay before the next step, in microseconds.
    pub(super) fn pause(&self, rng: &mut Rng) -> u64 {
        match self.kind {
            FlowKind::Drip | FlowKind::Trickle | FlowKind::Shifty => self.kind.timeout() * 8 / 10,
            FlowKind::Datagrams => rng.range(1_000, 300_000),
            FlowKind::Talk | FlowKind::Both => rng.range(1_000, 400_000),
        }
    }

    /// Returns true if a host mistook a SYN of the previous connection for one of the current connection. The
    /// simulated hosts cannot recover from that.
    pub(super) fn is_confused(&self) -> bool {
        let [client, server] = &self.hosts;
        client.is_beside(server) || server.is_beside(client)
    }

    /// Returns a host's retransmission and the delay until its next one, or `None` if there is nothing to
    /// retransmit. Marks the flow as failed if the host gives up.
    pub(super) fn repeat(&mut self, host: usize, now: u64) -> Option<(SentPacket, u64)> {
        let again = self.hosts[host].repeat();
        if self.hosts[host].gave_up {
            self.fail(now);
        }
        again.map(|(segment, pause)| ((host == 0, segment), pause))
    }

    /// Delivers a segment to its host. Returns the response, if any, and whether the flow can take its next
    /// step.
    pub(super) fn arrive(&mut self, up: bool, segment: &SimSegment, now: u64) -> (Option<SentPacket>, bool) {
        if !self.kind.is_tcp() || self.is_silent {
            return (None, false);
        }
        let host = usize::from(up);
        let (answer, learned) = self.hosts[host].take(segment);
        if learned == Learned::Reset && !self.is_over {
            self.fail(now);
        }
        let goes_on = learned == Learned::Acknowledged && !self.is_waiting();
        (answer.map(|segment| (host == 0, segment)), goes_on)
    }

    fn fail(&mut self, now: u64) {
        self.failed = Some(now);
        self.is_over = true;
    }
}
