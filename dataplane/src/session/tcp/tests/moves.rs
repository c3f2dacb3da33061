//! Simulates J7 on several nodes. The segments of two honest endpoints take changing paths through three
//! nodes, replication is delayed or lost, and an attacker injects forged segments. The transfer must always
//! make progress. A forged segment must neither close the connection nor pass a node that has seen both
//! directions for a while.

use super::*;
use std::collections::VecDeque;

const NODES: usize = 3;
const SCALE: u8 = 7;
const SEGMENT: u32 = 60_000;
/// The distance of a forged sequence number from the genuine one.
const FAR: u32 = 0x4000_0000;
/// The longest allowed stall: the seconds until a bound is relearned, plus one retransmission.
const PATIENCE_MS: u32 = 6_500;
const RETRANSMIT_MS: u32 = 600;

/// An xorshift64* generator. Each seed produces one scenario.
struct MoveRandom(u64);

impl MoveRandom {
    fn below(&mut self, n: u32) -> u32 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        ((self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % u64::from(n)) as u32
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.below(100) < percent
    }
}

/// The send and receive state of a simulated TCP endpoint.
#[derive(Clone, Debug)]
struct TcpEnd {
    next: u32,
    acked: u32,
    expected: u32,
    /// The sequence ranges (start, end) of segments received out of order.
    held: Vec<(u32, u32)>,
    window: u32,
    granted: u32,
    owes_ack: bool,
    moved_ms: u32,
}

impl TcpEnd {
    fn segment(&self, seq: u32, len: u32) -> Tcp {
        let window = (self.window >> SCALE) as u16;
        Tcp { flags: ACK, seq, ack: self.expected, payload_len: len as u16, window, ..Tcp::default() }
    }

    /// Returns new data if `wants` is set and the window allows it, or otherwise a pending acknowledgement.
    fn say(&mut self, random: &mut MoveRandom, wants: bool) -> Option<Tcp> {
        let len = 1 + random.below(SEGMENT);
        let in_flight = self.next.wrapping_sub(self.acked);
        if wants && in_flight + len <= self.granted {
            let t = self.segment(self.next, len);
            self.next = self.next.wrapping_add(len);
            self.owes_ack = false;
            return Some(t);
        }
        std::mem::take(&mut self.owes_ack).then(|| self.segment(self.next, 0))
    }

    /// Returns a retransmission of the oldest unacknowledged data if the retransmission timer has expired.
    fn repeat(&mut self, now_ms: u32) -> Option<Tcp> {
        let late = self.next != self.acked && now_ms.wrapping_sub(self.moved_ms) > RETRANSMIT_MS;
        late.then(|| {
            self.moved_ms = now_ms;
            let len = self.next.wrapping_sub(self.acked).min(SEGMENT);
            self.segment(self.acked, len)
        })
    }

    fn take(&mut self, t: &Tcp, now_ms: u32) {
        let (begin, end) = (t.seq, t.seq.wrapping_add(u32::from(t.payload_len)));
        let ahead = t.ack.wrapping_sub(self.acked);
        if ahead != 0 && ahead <= self.next.wrapping_sub(self.acked) {
            (self.acked, self.moved_ms) = (t.ack, now_ms);
        }
        self.granted = u32::from(t.window) << SCALE;
        if t.payload_len > 0 {
            self.owes_ack = true;
            if end.wrapping_sub(self.expected) as i32 > 0 {
                self.held.push((begin, end));
            }
            while let Some(n) = self.held.iter().position(|(b, _)| seq_le(*b, self.expected)) {
                let (_, end) = self.held.swap_remove(n);
                self.expected = seq_max(self.expected, end);
            }
        }
    }
}

/// A replication message: the receiving node, the arrival time, the TCP state, the directions that the sender
/// sees, and the time of the sender's last packet.
struct SentFacts {
    to: usize,
    at_ms: u32,
    facts: [WingFacts; 2],
    sighted: [bool; 2],
    seen_ms: u32,
}

struct TcpWorld {
    random: MoveRandom,
    now_ms: u32,
    ends: [TcpEnd; 2],
    nodes: Vec<Conn>,
    /// The time at which each node last forwarded a packet.
    last_ms: [u32; NODES],
    /// The node through which each direction is routed.
    way: [usize; 2],
    /// The number of genuine segments that each node has forwarded per direction, since the paths changed or
    /// the node received a replication message.
    passed: [[u32; 2]; NODES],
    words: VecDeque<SentFacts>,
    /// The percentage of replication messages that are lost.
    deaf: u32,
    loss: u32,
    forged: u32,
    refused: u32,
    trace: Vec<String>,
}

impl TcpWorld {
    fn new(seed: u64) -> TcpWorld {
        let mut random = MoveRandom(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
        let isn = [random.below(u32::MAX), random.below(u32::MAX)];
        let window = [200_000, 1_000_000, 4_000_000][random.below(3) as usize];
        let scaled = |t: Tcp| Tcp { window_scale: Some(SCALE), window: 60_000, ..t };
        let mut first = Conn { now_ms: 1_000_000, claims: Some(Claims::default()), ..Conn::default() };
        let begin = isn.map(|n| n.wrapping_add(1));
        first.see(0, &scaled(seg(SYN, isn[0], 0, 0)));
        first.see(1, &scaled(seg(SYN | ACK, isn[1], begin[0], 0)));
        first.see(0, &seg(ACK, begin[0], begin[1], 0));
        let end = |w: usize| TcpEnd {
            next: begin[w],
            acked: begin[w],
            expected: begin[1 - w],
            held: Vec::new(),
            window,
            granted: 60_000,
            owes_ack: false,
            moved_ms: 1_000_000,
        };
        let copy = Conn { seen_ms: [0; 2], ..first.clone() };
        TcpWorld {
            ends: [end(0), end(1)],
            nodes: vec![first, copy.clone(), copy],
            last_ms: [1_000_000; NODES],
            now_ms: 1_000_000,
            way: [0; 2],
            passed: [[0; 2]; NODES],
            words: VecDeque::new(),
            deaf: [0, 0, 30, 100][random.below(4) as usize],
            loss: [0, 0, 2, 10][random.below(4) as usize],
            forged: 0,
            refused: 0,
            trace: Vec::new(),
            random,
        }
    }

    fn note(&mut self, what: impl FnOnce() -> String) {
        if self.trace.len() > 40000 {
            self.trace.drain(..200);
        }
        self.trace.push(format!("{} {}", self.now_ms, what()));
    }

    /// Sends a genuine segment of direction `w` through its node, and delivers it unless it is dropped or
    /// lost.
    fn pass(&mut self, w: usize, t: &Tcp) {
        let node = self.way[w];
        self.nodes[node].now_ms = self.now_ms;
        let got = self.nodes[node].see(w, t);
        self.note(|| format!("wing {w} by {node}: {} {} +{} -> {got:?}", t.seq, t.ack, t.payload_len));
        if got != Observation::OutOfWindow {
            self.last_ms[node] = self.now_ms;
            self.passed[node][w] += 1;
            if !self.random.chance(self.loss) {
                self.ends[1 - w].take(t, self.now_ms);
            }
        }
        if std::mem::take(&mut self.nodes[node].sighted) {
            self.tell(node);
        }
    }

    fn tell(&mut self, from: usize) {
        let seen = self.nodes[from].seen_ms;
        self.note(|| format!("node {from} tells that it sees {seen:?}"));
        for to in (0..NODES).filter(|to| *to != from) {
            if self.random.chance(self.deaf) {
                continue;
            }
            let at_ms = self.now_ms + 1 + self.random.below(20);
            let (facts, seen) = (self.nodes[from].wings, self.nodes[from].seen_ms);
            let word =
                SentFacts { to, at_ms, facts, sighted: seen.map(|ms| ms != 0), seen_ms: self.last_ms[from] };
            self.words.push_back(word);
        }
    }

    fn hear(&mut self) {
        while let Some(n) = self.words.iter().position(|word| word.at_ms <= self.now_ms) {
            let word = self.words.remove(n).unwrap();
            let node = &mut self.nodes[word.to];
            let heard = PeerFacts { facts: &word.facts, sighted: word.sighted, at_ms: word.seen_ms };
            hear(&mut node.wings, &mut node.seen_ms, &heard);
            self.passed[word.to] = [0; 2];
            self.note(|| format!("node {} hears that {:?} were seen", word.to, word.sighted));
        }
    }

    /// Injects a forged client segment through a random node. At most one of its sequence and acknowledgement
    /// numbers is correct.
    fn forge(&mut self) {
        let node = self.random.below(NODES as u32) as usize;
        let (client, server) = (&self.ends[0], &self.ends[1]);
        let (seq, ack) = match self.random.below(4) {
            0 => (client.next.wrapping_add(FAR), server.next),
            1 => (client.next.wrapping_add(FAR), client.expected),
            2 => (client.next, server.next.wrapping_add(FAR)),
            _ => (client.next.wrapping_add(FAR / 2 + self.random.below(FAR)), self.random.below(u32::MAX)),
        };
        let flags = [ACK, ACK, FIN | ACK, RST][self.random.below(4) as usize];
        // A RST or FIN with the exact sequence number always closes the connection, so do not forge one.
        if flags != ACK && away_from(seq, client.next, self.nodes[node].wings[0].seq_max) < 10_000_000 {
            return;
        }
        let t = Tcp { window: 60_000, ..seg(flags, seq, ack, 100) };
        self.nodes[node].now_ms = self.now_ms;
        let got = self.nodes[node].see(0, &t);
        self.note(|| format!("forged by {node}: {flags:#x} {seq} {ack} -> {got:?}"));
        assert!(!self.nodes[node].sighted, "a forged segment is told of");
        self.forged += 1;
        if got == Observation::OutOfWindow || got == Observation::RstOutOfWindow {
            self.refused += 1;
        }
        let fresh = self.nodes[node].seen_ms.iter().all(|ms| self.now_ms.wrapping_sub(*ms) <= 1_000);
        if self.passed[node].iter().all(|n| *n >= 8) && fresh {
            let outside = matches!(got, Observation::OutOfWindow | Observation::RstOutOfWindow);
            assert!(outside, "{got:?} of {t:?} by a node that has seen both sides");
        }
    }

    /// Simulates a few milliseconds of traffic. `wants` selects the endpoints that have data to send.
    fn step(&mut self, wants: [bool; 2], forger_percent: u32) {
        self.now_ms += 1 + self.random.below(4);
        self.hear();
        for (w, wants) in wants.into_iter().enumerate() {
            for _ in 0..1 + self.random.below(4) {
                let Some(t) = self.ends[w].say(&mut self.random, wants) else { break };
                self.pass(w, &t);
            }
            if let Some(t) = self.ends[w].repeat(self.now_ms) {
                self.pass(w, &t);
            }
        }
        if self.random.chance(forger_percent) {
            self.forge();
        }
    }

    /// Reroutes one or both directions through a random node.
    fn change_ways(&mut self) {
        let node = self.random.below(NODES as u32) as usize;
        match self.random.below(4) {
            0 => self.way[0] = node,
            1 => self.way[1] = node,
            _ => self.way = [node; 2],
        }
        self.passed = [[0; 2]; NODES];
        let way = self.way;
        self.note(|| format!("ways {way:?}"));
    }

    /// Returns the next sequence number that each endpoint expects, as a measure of progress.
    fn arrived(&self) -> [u32; 2] {
        [self.ends[0].expected, self.ends[1].expected]
    }
}

fn away_from(seq: u32, a: u32, b: u32) -> u32 {
    let away = |x: u32| (seq.wrapping_sub(x) as i32).unsigned_abs();
    away(a).min(away(b))
}

/// Runs one scenario.
fn run(world: &mut TcpWorld) {
    let forger = [0, 5, 30, 90][world.random.below(4) as usize];
    // Choose how long the traffic runs between path changes, and how many changes there are.
    let (busy, moves) = ([5, 100][world.random.below(2) as usize], 2 + world.random.below(8));
    for _ in 0..moves {
        let wants = [[true, false], [false, true], [true, true]][world.random.below(3) as usize];
        world.change_ways();
        if world.random.chance(30) {
            // Idle for a while.
            world.now_ms += [100, 3_000, 8_000, 60_000][world.random.below(4) as usize];
        }
        let (mut since, mut before) = (world.now_ms, world.arrived());
        for _ in 0..busy * (1 + world.random.below(40)) {
            world.step(wants, forger);
            let now = world.arrived();
            if now != before {
                (since, before) = (world.now_ms, now);
            }
            let still = world.now_ms.wrapping_sub(since);
            // Without replication loss, the endpoints never have to wait for a bound to expire.
            let patience = if world.deaf == 0 { 2 * RETRANSMIT_MS } else { PATIENCE_MS };
            assert!(
                still <= patience + 20 * world.loss * RETRANSMIT_MS / 10,
                "the ends stand still for {still} ms"
            );
        }
    }
    for (n, node) in world.nodes.iter().enumerate() {
        assert_eq!(node.state(), State::Established, "at node {n}: nobody has ended it");
    }
}

#[test]
fn j7_connections_go_on_over_any_nodes_whatever_is_forged() {
    // Fails if a node enforces the wrong window, trusts a forged segment, or forwards a forged segment that
    // it could have dropped. Each seed is a different scenario.
    let (mut forged, mut refused) = (0, 0);
    for seed in 0..300 {
        let mut world = TcpWorld::new(seed);
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| run(&mut world)));
        assert!(ran.is_ok(), "seed {seed}:\n{}\n{:#?}", world.trace.join("\n"), world.nodes);
        (forged, refused) = (forged + world.forged, refused + world.refused);
    }
    assert!(forged > 5_000 && refused > forged / 10, "{refused} of {forged} refused");
}
