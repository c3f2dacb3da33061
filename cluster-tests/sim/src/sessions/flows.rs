//! Flows between the simulated hosts, and the packets that each flow sends.

use super::frame::{FIN, FlowTuple, SYN, SimSegment, TCP, UDP};
use super::plan::SessionSimPlan;
use super::tcp_endpoint::{EndpointEvent, TcpEndpoint};
use super::uplinks::{DESTINATION_NAT_NETWORKS, UplinkLayout};
use tidegate_test_support::SeededRng;

/// An idle timeout that no run reaches, so that expiry cannot pass for convergence. In microseconds.
const LONG_TIMEOUT_US: u64 = 1_800_000_000;
/// The payload of a `TcpBulk` segment. Seventeen of them outrun the window bounds of a replica.
const BULK_SEGMENT_BYTES: u16 = 8_000;
/// The longest idle timeout of the other flow kinds, in microseconds.
pub(super) const MAX_IDLE_TIMEOUT_US: u64 = 12_000_000;

/// The traffic pattern of a flow. Each kind has its own server port, which the policies match on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FlowKind {
    /// TCP: connects, sends a few segments, closes, and may reconnect with the same ports.
    TcpShort,
    /// TCP: sends one segment every 0.8 idle timeouts.
    TcpTrickle,
    /// TCP: sends many segments per idle timeout.
    TcpBusy,
    /// TCP with the long timeout: connects, and then stays idle until it is stopped.
    TcpIdle,
    /// TCP with the long timeout: a download that continues until it is stopped.
    TcpBulk,
    /// TCP simultaneous open.
    TcpSimultaneousOpen,
    /// UDP: a few datagrams in both directions.
    UdpShort,
    /// UDP: one datagram every 0.8 idle timeouts.
    UdpTrickle,
    /// Like `UdpTrickle`, but denied by some policy revisions.
    UdpSometimesDenied,
}

impl FlowKind {
    pub(super) const ALL: [FlowKind; 9] = [
        FlowKind::TcpBusy,
        FlowKind::TcpIdle,
        FlowKind::TcpBulk,
        FlowKind::TcpShort,
        FlowKind::TcpTrickle,
        FlowKind::TcpSimultaneousOpen,
        FlowKind::UdpShort,
        FlowKind::UdpTrickle,
        FlowKind::UdpSometimesDenied,
    ];

    pub(super) fn server_port(self) -> u16 {
        match self {
            FlowKind::TcpShort => 6004,
            FlowKind::TcpTrickle => 6002,
            FlowKind::TcpBusy => 6005,
            FlowKind::TcpIdle => 6006,
            FlowKind::TcpBulk => 6007,
            FlowKind::TcpSimultaneousOpen => 7004,
            FlowKind::UdpShort => 5002,
            FlowKind::UdpTrickle => 5003,
            FlowKind::UdpSometimesDenied => 6666,
        }
    }

    fn protocol(self) -> u8 {
        match self {
            FlowKind::UdpShort | FlowKind::UdpTrickle | FlowKind::UdpSometimesDenied => UDP,
            _ => TCP,
        }
    }

    /// Returns the idle timeout that every policy sets for an established session, in microseconds.
    pub(super) fn policy_timeout_us(self) -> u64 {
        match self {
            // Much longer than the timeout of a closed session, so that a session that misses the close is
            // detected.
            FlowKind::TcpShort => MAX_IDLE_TIMEOUT_US,
            FlowKind::TcpIdle | FlowKind::TcpBulk => LONG_TIMEOUT_US,
            FlowKind::TcpBusy | FlowKind::TcpSimultaneousOpen => 4_000_000,
            FlowKind::TcpTrickle => 2_000_000,
            FlowKind::UdpShort => 5_000_000,
            FlowKind::UdpTrickle | FlowKind::UdpSometimesDenied => 3_000_000,
        }
    }

    /// Returns the idle timeout that is guaranteed even during aggressive ageing (J21), in microseconds.
    pub(super) fn guaranteed_timeout_us(self) -> u64 {
        match self {
            FlowKind::UdpShort => 2_000_000,
            _ => self.policy_timeout_us().min(3_000_000),
        }
    }

    pub(super) fn is_tcp(self) -> bool {
        self.protocol() == TCP
    }

    /// Returns true if flows of this kind continue until they are stopped.
    pub(super) fn is_long_lived(self) -> bool {
        !matches!(self, FlowKind::TcpShort | FlowKind::TcpSimultaneousOpen | FlowKind::UdpShort)
    }

    pub(super) fn has_long_timeout(self) -> bool {
        self.policy_timeout_us() == LONG_TIMEOUT_US
    }
}

/// A packet that one of a flow's hosts sends to the other.
#[derive(Clone, Copy, Debug)]
pub(super) struct SentPacket {
    pub(super) from_client: bool,
    pub(super) segment: SimSegment,
}

/// One simulated flow, including the state of both hosts.
#[derive(Clone, Debug)]
pub(super) struct SimFlow {
    pub(super) tuple: FlowTuple,
    pub(super) kind: FlowKind,
    /// The client, then the server.
    hosts: [TcpEndpoint; 2],
    /// The number of steps taken so far, out of `total_steps`.
    steps_taken: u32,
    total_steps: u32,
    /// The number of times that the flow has been opened. Identifies the current connection.
    pub(super) connection_number: u32,
    /// The flow initiates no more packets, although its hosts may still respond and retransmit.
    pub(super) is_finished: bool,
    /// The time at which a host received a RST or gave up retransmitting.
    pub(super) failed_at: Option<u64>,
    /// Both hosts are gone and no longer respond.
    is_silent: bool,
    /// Per host: true if a retransmission timer is pending.
    pub(super) retransmit_timer_armed: [bool; 2],
    /// The node that receives all packets of the flow, regardless of the routing.
    pub(super) fixed_node: Option<usize>,
    /// True if the nodes apply NAT to the flow.
    uses_nat: bool,
    /// The server's address and port after destination NAT.
    pub(super) real_server: ([u8; 4], u16),
    /// The client address and port that the server last saw, and the time of that packet.
    pub(super) client_seen_by_server: Option<(([u8; 4], u16), u64)>,
}

impl SimFlow {
    pub(super) fn new(number: u32, kind: FlowKind, plan: &SessionSimPlan, rng: &mut SeededRng) -> Self {
        let uses_nat: bool = plan.uses_nat;
        let host = |net: u8| [10, net, (number >> 8) as u8, number as u8];
        // Use few ports, so that clients behind one NAT address compete for the same ones.
        let port = if kind == FlowKind::TcpSimultaneousOpen {
            kind.server_port()
        } else {
            rng.range(1_500, 1_540) as u16
        };
        // With NAT, clients also share three servers, so that only the ports distinguish flows. Half of the
        // clients use a server's destination NAT address.
        let server = if uses_nat { [10, 2, 0, 1 + (number % 3) as u8] } else { host(2) };
        let public_network: Option<[u8; 3]> = match plan.uplink_layout() {
            _ if !uses_nat || !(number / 3).is_multiple_of(2) => None,
            // A session that is translated on arrival is not pinned to an uplink towards the servers.
            Some(UplinkLayout::ZonePerUplink) => None,
            Some(UplinkLayout::PortForwards) => Some(DESTINATION_NAT_NETWORKS[number as usize / 6 % 2]),
            Some(UplinkLayout::SharedZone) | None => Some(DESTINATION_NAT_NETWORKS[0]),
        };
        let server_addr: [u8; 4] = public_network.map_or(server, |[a, b, c]| [a, b, c, server[3]]);
        let mut client: [u8; 4] = host(1);
        if plan.uses_nat && number.is_multiple_of(5) {
            client[0] = super::frame::IPV6_CLIENT_NETWORK;
        }
        let tuple = FlowTuple {
            protocol: kind.protocol(),
            client: (client, port),
            server: (server_addr, kind.server_port()),
        };
        let total_steps = if kind.is_long_lived() { u32::MAX } else { rng.range(2, 9) as u32 };
        let mut flow = SimFlow {
            tuple,
            kind,
            hosts: [TcpEndpoint::default(), TcpEndpoint::default()],
            steps_taken: 0,
            total_steps,
            connection_number: 0,
            is_finished: false,
            failed_at: None,
            is_silent: false,
            retransmit_timer_armed: [false; 2],
            fixed_node: None,
            uses_nat,
            real_server: (server, kind.server_port()),
            client_seen_by_server: None,
        };
        flow.open_connection(rng);
        flow
    }

    /// Resets both TCP endpoints, with initial sequence numbers far beyond those of the previous connection.
    fn open_connection(&mut self, rng: &mut SeededRng) {
        self.connection_number += 1;
        self.client_seen_by_server = None;
        self.steps_taken = 0;
        self.is_finished = false;
        self.is_silent = false;
        let isn = self.connection_number.wrapping_mul(0x1000_0000).wrapping_add(rng.range(0, 1 << 27) as u32);
        self.hosts = [TcpEndpoint::new(isn), TcpEndpoint::new(isn.wrapping_add(0x0777_7777))];
    }

    /// Reopens the flow with the same ports. Call this only after the connection has closed.
    pub(super) fn reopen(&mut self, rng: &mut SeededRng) {
        self.open_connection(rng);
    }

    /// Makes a new UDP flow send `datagrams` to the first server through `node`.
    pub(super) fn become_query(&mut self, datagrams: u32, node: usize) {
        self.real_server.0 = [10, 2, 0, 1];
        self.tuple.server = self.real_server;
        self.total_steps = datagrams;
        self.fixed_node = Some(node);
    }

    /// Stops sending new data. A TCP connection then closes normally.
    pub(super) fn stop(&mut self) {
        self.total_steps = self.total_steps.min(self.steps_taken);
    }

    /// Ends the flow immediately, without a FIN or RST.
    pub(super) fn abandon(&mut self) {
        self.is_finished = true;
        self.is_silent = true;
        self.hosts = [TcpEndpoint::default(), TcpEndpoint::default()];
    }

    /// Ends the flow and returns the RST that the client sends.
    pub(super) fn reset(&mut self) -> SentPacket {
        let segment = self.hosts[0].reset();
        self.abandon();
        SentPacket { from_client: true, segment }
    }

    pub(super) fn has_unacked_segment(&self) -> bool {
        self.hosts.iter().any(TcpEndpoint::has_unacked_segment)
    }

    /// Returns the tuple of a packet as a host sends it (`from_client`: from the client). Returns `None` for a reply
    /// on a NAT flow if the server has not seen the client yet.
    pub(super) fn packet_tuple(&self, from_client: bool) -> Option<FlowTuple> {
        match from_client || !self.uses_nat {
            true => Some(self.tuple),
            false => self.client_seen_by_server.map(|(client, _)| FlowTuple {
                client,
                server: self.real_server,
                ..self.tuple
            }),
        }
    }

    /// Returns true if the connection is established and not closing.
    pub(super) fn is_connected(&self) -> bool {
        let is_open = self.steps_taken > 1 || (self.steps_taken == 1 && !self.has_unacked_segment());
        is_open && !self.is_finished && self.steps_taken < self.total_steps && self.failed_at.is_none()
    }

    /// Advances the flow by one step and returns the packets to send. Does nothing while a segment is
    /// unacknowledged or after the flow has ended.
    pub(super) fn next_packets(&mut self, rng: &mut SeededRng) -> Vec<SentPacket> {
        if self.is_finished || self.has_unacked_segment() {
            return Vec::new();
        }
        let step = self.steps_taken;
        self.steps_taken += 1;
        if !self.kind.is_tcp() {
            if step >= self.total_steps {
                self.is_finished = true;
                return Vec::new();
            }
            let from_client = step == 0 || rng.chance_per_mille(700);
            return vec![SentPacket { from_client, segment: SimSegment::datagram(rng.range(1, 300) as u16) }];
        }
        match step {
            0 if self.kind == FlowKind::TcpSimultaneousOpen => self
                .hosts
                .iter_mut()
                .zip([true, false])
                .map(|(h, from_client)| SentPacket { from_client, segment: h.send(SYN, 0) })
                .collect(),
            0 => vec![SentPacket { from_client: true, segment: self.hosts[0].send(SYN, 0) }],
            _ if step < self.total_steps && self.kind == FlowKind::TcpBulk => {
                vec![SentPacket { from_client: false, segment: self.hosts[1].send(0, BULK_SEGMENT_BYTES) }]
            }
            _ if step < self.total_steps => {
                let from_client = rng.chance_per_mille(500);
                let segment: SimSegment =
                    self.hosts[usize::from(!from_client)].send(0, rng.range(1, 600) as u16);
                vec![SentPacket { from_client, segment }]
            }
            _ => {
                self.is_finished = step > self.total_steps.max(1);
                let server_closes_first: bool =
                    self.kind.has_long_timeout() && self.tuple.client.1.is_multiple_of(2);
                let from_client: bool = self.is_finished == server_closes_first;
                vec![SentPacket { from_client, segment: self.hosts[usize::from(!from_client)].send(FIN, 0) }]
            }
        }
    }

    /// Returns true while a `TcpIdle` connection is waiting to be stopped.
    pub(super) fn is_idling(&self) -> bool {
        self.kind == FlowKind::TcpIdle && self.steps_taken > 2 && self.is_connected()
    }

    /// Returns true once a host has sent a FIN.
    pub(super) fn has_begun_closing(&self) -> bool {
        self.steps_taken > self.total_steps
    }

    /// Returns the delay before the next step, in microseconds.
    pub(super) fn step_delay_us(&self, rng: &mut SeededRng) -> u64 {
        match self.kind {
            FlowKind::TcpTrickle | FlowKind::UdpTrickle | FlowKind::UdpSometimesDenied => {
                self.kind.guaranteed_timeout_us() * 8 / 10
            }
            FlowKind::UdpShort => rng.range(1_000, 300_000),
            FlowKind::TcpBulk => rng.range(10_000, 80_000),
            FlowKind::TcpBusy | FlowKind::TcpIdle | FlowKind::TcpShort | FlowKind::TcpSimultaneousOpen => {
                rng.range(1_000, 400_000)
            }
        }
    }

    /// Returns true if a host mistook a SYN of the previous connection for one of the current connection. The
    /// simulated hosts cannot recover from that.
    pub(super) fn is_desynchronized(&self) -> bool {
        let [client, server] = &self.hosts;
        client.is_desynchronized_from(server) || server.is_desynchronized_from(client)
    }

    /// Returns a host's retransmission and the delay until its next one, or `None` if there is nothing to
    /// retransmit. Marks the flow as failed if the host gives up.
    pub(super) fn retransmit(&mut self, host: usize, now: u64) -> Option<(SentPacket, u64)> {
        let retransmission = self.hosts[host].retransmit();
        if self.hosts[host].gave_up {
            self.mark_failed(now);
        }
        retransmission.map(|(segment, rto_us)| (SentPacket { from_client: host == 0, segment }, rto_us))
    }

    /// Delivers a segment to its host. Returns the response, if any, and whether the flow can take its next
    /// step.
    pub(super) fn deliver(
        &mut self,
        from_client: bool,
        segment: &SimSegment,
        now: u64,
    ) -> (Option<SentPacket>, bool) {
        if !self.kind.is_tcp() || self.is_silent {
            return (None, false);
        }
        let host = usize::from(from_client);
        let (response, event) = self.hosts[host].receive(segment);
        if event == EndpointEvent::Reset && !self.is_finished {
            self.mark_failed(now);
        }
        let can_advance = event == EndpointEvent::Acknowledged && !self.has_unacked_segment();
        (response.map(|segment| SentPacket { from_client: host == 0, segment }), can_advance)
    }

    fn mark_failed(&mut self, now: u64) {
        self.failed_at = Some(now);
        self.is_finished = true;
    }
}
