//! Simulates J7 on several nodes. The segments of two honest endpoints take changing paths through three
//! nodes, replication is delayed or lost, and an attacker injects forged segments. The transfer must always
//! make progress. A forged segment must neither close the connection nor pass a node that has seen both
//! directions for a while.

use super::*;
use std::collections::VecDeque;
use tidegate_test_support::SeededRng;

const NODE_COUNT: usize = 3;
const WINDOW_SCALE: u8 = 7;
const MAX_SEGMENT_BYTES: u32 = 60_000;
/// The distance of a forged sequence number from the genuine one.
const FORGED_SEQ_OFFSET: u32 = 0x4000_0000;
/// The longest allowed stall: the seconds until a bound is relearned, plus one retransmission.
const STALL_TIMEOUT_MS: u32 = 6_500;
const RETRANSMIT_MS: u32 = 600;

/// The send and receive state of a simulated TCP endpoint.
#[derive(Clone, Debug)]
struct TcpEndpoint {
    snd_nxt: u32,
    snd_una: u32,
    rcv_nxt: u32,
    /// The sequence ranges (start, end) of segments received out of order.
    out_of_order: Vec<(u32, u32)>,
    rcv_wnd: u32,
    snd_wnd: u32,
    ack_pending: bool,
    timer_start_ms: u32,
}

impl TcpEndpoint {
    fn segment(&self, seq: u32, len: u32) -> TcpHeaderFields {
        let window = (self.rcv_wnd >> WINDOW_SCALE) as u16;
        TcpHeaderFields {
            flags: ACK,
            seq,
            ack: self.rcv_nxt,
            payload_len: len as u16,
            window,
            ..TcpHeaderFields::default()
        }
    }

    /// Returns new data if `has_data` is set and the window allows it, or otherwise a pending acknowledgement.
    fn next_segment(&mut self, random: &mut SeededRng, has_data: bool) -> Option<TcpHeaderFields> {
        let len = 1 + random.below(MAX_SEGMENT_BYTES);
        let in_flight = self.snd_nxt.wrapping_sub(self.snd_una);
        if has_data && in_flight + len <= self.snd_wnd {
            let tcp = self.segment(self.snd_nxt, len);
            self.snd_nxt = self.snd_nxt.wrapping_add(len);
            self.ack_pending = false;
            return Some(tcp);
        }
        std::mem::take(&mut self.ack_pending).then(|| self.segment(self.snd_nxt, 0))
    }

    /// Returns a retransmission of the oldest unacknowledged data if the retransmission timer has expired.
    fn retransmit(&mut self, now_ms: u32) -> Option<TcpHeaderFields> {
        let timed_out =
            self.snd_nxt != self.snd_una && now_ms.wrapping_sub(self.timer_start_ms) > RETRANSMIT_MS;
        timed_out.then(|| {
            self.timer_start_ms = now_ms;
            let len = self.snd_nxt.wrapping_sub(self.snd_una).min(MAX_SEGMENT_BYTES);
            self.segment(self.snd_una, len)
        })
    }

    fn receive(&mut self, tcp: &TcpHeaderFields, now_ms: u32) {
        let (start, end) = (tcp.seq, tcp.seq.wrapping_add(u32::from(tcp.payload_len)));
        let newly_acked = tcp.ack.wrapping_sub(self.snd_una);
        if newly_acked != 0 && newly_acked <= self.snd_nxt.wrapping_sub(self.snd_una) {
            (self.snd_una, self.timer_start_ms) = (tcp.ack, now_ms);
        }
        self.snd_wnd = u32::from(tcp.window) << WINDOW_SCALE;
        if tcp.payload_len > 0 {
            self.ack_pending = true;
            if end.wrapping_sub(self.rcv_nxt) as i32 > 0 {
                self.out_of_order.push((start, end));
            }
            while let Some(n) = self.out_of_order.iter().position(|(b, _)| seq_le(*b, self.rcv_nxt)) {
                let (_, end) = self.out_of_order.swap_remove(n);
                self.rcv_nxt = seq_max(self.rcv_nxt, end);
            }
        }
    }
}

/// A replication message: the receiving node, the arrival time, the TCP state, the directions that the sender
/// sees, and the time of the sender's last packet.
struct ReplicationMessage {
    to: usize,
    arrival_ms: u32,
    directions: [DirectionState; 2],
    seen_directly: [bool; 2],
    last_packet_ms: u32,
}

struct TcpSimulation {
    random: SeededRng,
    now_ms: u32,
    endpoints: [TcpEndpoint; 2],
    nodes: Vec<TestConnection>,
    /// The time at which each node last forwarded a packet.
    last_forwarded_ms: [u32; NODE_COUNT],
    /// The node through which each direction is routed.
    path: [usize; 2],
    /// The number of genuine segments that each node has forwarded per direction, since the paths changed or
    /// the node received a replication message.
    forwarded: [[u32; 2]; NODE_COUNT],
    messages: VecDeque<ReplicationMessage>,
    /// The percentage of replication messages that are lost.
    replication_loss_percent: u32,
    loss_percent: u32,
    forged_count: u32,
    dropped_count: u32,
    trace: Vec<String>,
}

impl TcpSimulation {
    fn new(seed: u64) -> TcpSimulation {
        let mut random = SeededRng::new(seed);
        let isn = [random.below(u32::MAX), random.below(u32::MAX)];
        let rcv_wnd = [200_000, 1_000_000, 4_000_000][random.below(3) as usize];
        let scaled = |tcp: TcpHeaderFields| TcpHeaderFields {
            window_scale: Some(WINDOW_SCALE),
            window: 60_000,
            ..tcp
        };
        let mut first = TestConnection {
            now_ms: 1_000_000,
            unverified: Some(UnverifiedSegments::default()),
            ..TestConnection::default()
        };
        let first_seq = isn.map(|n| n.wrapping_add(1));
        first.observe(Original, &scaled(seg(SYN, isn[0], 0, 0)));
        first.observe(Reply, &scaled(seg(SYN | ACK, isn[1], first_seq[0], 0)));
        first.observe(Original, &seg(ACK, first_seq[0], first_seq[1], 0));
        let endpoint = |direction: Direction| TcpEndpoint {
            snd_nxt: first_seq[direction],
            snd_una: first_seq[direction],
            rcv_nxt: first_seq[direction.opposite()],
            out_of_order: Vec::new(),
            rcv_wnd,
            snd_wnd: 60_000,
            ack_pending: false,
            timer_start_ms: 1_000_000,
        };
        let replica = TestConnection { seen_ms: [0; 2], ..first.clone() };
        TcpSimulation {
            endpoints: [endpoint(Original), endpoint(Reply)],
            nodes: vec![first, replica.clone(), replica],
            last_forwarded_ms: [1_000_000; NODE_COUNT],
            now_ms: 1_000_000,
            path: [0; 2],
            forwarded: [[0; 2]; NODE_COUNT],
            messages: VecDeque::new(),
            replication_loss_percent: [0, 0, 30, 100][random.below(4) as usize],
            loss_percent: [0, 0, 2, 10][random.below(4) as usize],
            forged_count: 0,
            dropped_count: 0,
            trace: Vec::new(),
            random,
        }
    }

    fn log(&mut self, describe: impl FnOnce() -> String) {
        if self.trace.len() > 40000 {
            self.trace.drain(..200);
        }
        self.trace.push(format!("{} {}", self.now_ms, describe()));
    }

    /// Sends a genuine segment of direction `direction` through its node, and delivers it unless it is dropped or
    /// lost.
    fn forward_segment(&mut self, direction: Direction, tcp: &TcpHeaderFields) {
        let node = self.path[direction];
        self.nodes[node].now_ms = self.now_ms;
        let result = self.nodes[node].observe(direction, tcp);
        self.log(|| {
            format!(
                "wing {direction:?} by {node}: {} {} +{} -> {result:?}",
                tcp.seq, tcp.ack, tcp.payload_len
            )
        });
        if result != TrackingResult::OutOfWindow {
            self.last_forwarded_ms[node] = self.now_ms;
            self.forwarded[node][direction] += 1;
            if !self.random.chance_percent(self.loss_percent.into()) {
                self.endpoints[direction.opposite()].receive(tcp, self.now_ms);
            }
        }
        if std::mem::take(&mut self.nodes[node].resumed_tracking) {
            self.replicate_from(node);
        }
    }

    fn replicate_from(&mut self, from: usize) {
        let seen = self.nodes[from].seen_ms;
        self.log(|| format!("node {from} tells that it sees {seen:?}"));
        for to in (0..NODE_COUNT).filter(|to| *to != from) {
            if self.random.chance_percent(self.replication_loss_percent.into()) {
                continue;
            }
            let arrival_ms = self.now_ms + 1 + self.random.below(20);
            let (directions, seen) = (self.nodes[from].directions, self.nodes[from].seen_ms);
            let message = ReplicationMessage {
                to,
                arrival_ms,
                directions,
                seen_directly: seen.map(|ms| ms != 0),
                last_packet_ms: self.last_forwarded_ms[from],
            };
            self.messages.push_back(message);
        }
    }

    fn deliver_messages(&mut self) {
        while let Some(n) = self.messages.iter().position(|message| message.arrival_ms <= self.now_ms) {
            let message = self.messages.remove(n).unwrap();
            let node = &mut self.nodes[message.to];
            let report = PeerTcpState {
                direction_states: &message.directions,
                directions_seen_by_peer: message.seen_directly,
                last_packet_ms: message.last_packet_ms,
            };
            merge_peer_state(&mut node.directions, &mut node.seen_ms, &report);
            self.forwarded[message.to] = [0; 2];
            self.log(|| format!("node {} hears that {:?} were seen", message.to, message.seen_directly));
        }
    }

    /// Injects a forged client segment through a random node. At most one of its sequence and acknowledgement
    /// numbers is correct.
    fn inject_forged_segment(&mut self) {
        let node = self.random.below(NODE_COUNT as u32) as usize;
        let (client, server) = (&self.endpoints[0], &self.endpoints[1]);
        let (seq, ack) = match self.random.below(4) {
            0 => (client.snd_nxt.wrapping_add(FORGED_SEQ_OFFSET), server.snd_nxt),
            1 => (client.snd_nxt.wrapping_add(FORGED_SEQ_OFFSET), client.rcv_nxt),
            2 => (client.snd_nxt, server.snd_nxt.wrapping_add(FORGED_SEQ_OFFSET)),
            _ => (
                client.snd_nxt.wrapping_add(FORGED_SEQ_OFFSET / 2 + self.random.below(FORGED_SEQ_OFFSET)),
                self.random.below(u32::MAX),
            ),
        };
        let flags = [ACK, ACK, FIN | ACK, RST][self.random.below(4) as usize];
        // A RST or FIN with the exact sequence number always closes the connection, so do not forge one.
        if flags != ACK
            && min_seq_distance(seq, client.snd_nxt, self.nodes[node].directions[0].seq_max) < 10_000_000
        {
            return;
        }
        let tcp = TcpHeaderFields { window: 60_000, ..seg(flags, seq, ack, 100) };
        self.nodes[node].now_ms = self.now_ms;
        let result = self.nodes[node].observe(Original, &tcp);
        self.log(|| format!("forged by {node}: {flags:#x} {seq} {ack} -> {result:?}"));
        assert!(!self.nodes[node].resumed_tracking, "a forged segment is told of");
        self.forged_count += 1;
        if result == TrackingResult::OutOfWindow || result == TrackingResult::RstOutOfWindow {
            self.dropped_count += 1;
        }
        let fresh = self.nodes[node].seen_ms.iter().all(|ms| self.now_ms.wrapping_sub(*ms) <= 1_000);
        if self.forwarded[node].iter().all(|n| *n >= 8) && fresh {
            let out_of_window =
                matches!(result, TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow);
            assert!(out_of_window, "{result:?} of {tcp:?} by a node that has seen both sides");
        }
    }

    /// Simulates a few milliseconds of traffic. `has_data` selects the endpoints that have data to send.
    fn step(&mut self, has_data: [bool; 2], forged_percent: u32) {
        self.now_ms += 1 + self.random.below(4);
        self.deliver_messages();
        for (direction, has_data) in Direction::BOTH.into_iter().zip(has_data) {
            for _ in 0..1 + self.random.below(4) {
                let Some(tcp) = self.endpoints[direction].next_segment(&mut self.random, has_data) else {
                    break;
                };
                self.forward_segment(direction, &tcp);
            }
            if let Some(tcp) = self.endpoints[direction].retransmit(self.now_ms) {
                self.forward_segment(direction, &tcp);
            }
        }
        if self.random.chance_percent(forged_percent.into()) {
            self.inject_forged_segment();
        }
    }

    /// Reroutes one or both directions through a random node.
    fn change_paths(&mut self) {
        let node = self.random.below(NODE_COUNT as u32) as usize;
        match self.random.below(4) {
            0 => self.path[Original] = node,
            1 => self.path[Reply] = node,
            _ => self.path = [node; 2],
        }
        self.forwarded = [[0; 2]; NODE_COUNT];
        let path = self.path;
        self.log(|| format!("ways {path:?}"));
    }

    /// Returns the next sequence number that each endpoint expects, as a measure of progress.
    fn progress(&self) -> [u32; 2] {
        [self.endpoints[0].rcv_nxt, self.endpoints[1].rcv_nxt]
    }
}

fn min_seq_distance(seq: u32, a: u32, b: u32) -> u32 {
    let distance = |x: u32| (seq.wrapping_sub(x) as i32).unsigned_abs();
    distance(a).min(distance(b))
}

/// Runs one scenario.
fn run_scenario(sim: &mut TcpSimulation) {
    let forged_percent = [0, 5, 30, 90][sim.random.below(4) as usize];
    // Choose how long the traffic runs between path changes, and how many changes there are.
    let (step_factor, path_changes) = ([5, 100][sim.random.below(2) as usize], 2 + sim.random.below(8));
    for _ in 0..path_changes {
        let has_data = [[true, false], [false, true], [true, true]][sim.random.below(3) as usize];
        sim.change_paths();
        if sim.random.chance_percent(30.0) {
            // Idle for a while.
            sim.now_ms += [100, 3_000, 8_000, 60_000][sim.random.below(4) as usize];
        }
        let (mut last_progress_ms, mut before) = (sim.now_ms, sim.progress());
        for _ in 0..step_factor * (1 + sim.random.below(40)) {
            sim.step(has_data, forged_percent);
            let progress = sim.progress();
            if progress != before {
                (last_progress_ms, before) = (sim.now_ms, progress);
            }
            let stalled_ms = sim.now_ms.wrapping_sub(last_progress_ms);
            // Without replication loss, the endpoints never have to wait for a bound to expire.
            let timeout_ms =
                if sim.replication_loss_percent == 0 { 2 * RETRANSMIT_MS } else { STALL_TIMEOUT_MS };
            assert!(
                stalled_ms <= timeout_ms + 20 * sim.loss_percent * RETRANSMIT_MS / 10,
                "the ends stand still for {stalled_ms} ms"
            );
        }
    }
    for (n, node) in sim.nodes.iter().enumerate() {
        assert_eq!(node.state(), State::Established, "at node {n}: nobody has ended it");
    }
}

#[test]
fn j7_transfer_survives_path_changes_and_forgery() {
    // Fails if a node enforces the wrong window, trusts a forged segment, or forwards a forged segment that
    // it could have dropped. Each seed is a different scenario.
    let (mut forged_count, mut dropped_count) = (0, 0);
    for seed in 0..300 {
        let mut sim = TcpSimulation::new(seed);
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run_scenario(&mut sim)));
        assert!(outcome.is_ok(), "seed {seed}:\n{}\n{:#?}", sim.trace.join("\n"), sim.nodes);
        (forged_count, dropped_count) = (forged_count + sim.forged_count, dropped_count + sim.dropped_count);
    }
    assert!(
        forged_count > 5_000 && dropped_count > forged_count / 10,
        "{dropped_count} of {forged_count} refused"
    );
}
