//! Tests for connections that open and close on the XDP fast path: with segments in every order, under a
//! flood, and in a cluster.

use super::tcp::drive::PacketLane;
use super::*;
use tidegate_dataplane::engine::{Change, Event, Happened, Peer, ReplicationConfig};
use tidegate_dataplane::packet::tcp_flags::{ACK, FIN, RST, SYN};
use tidegate_dataplane::session::State;
use tidegate_dataplane::session::owner::{Boot, ClusterView};

/// The initial sequence numbers of client and server. The server's is just below the wraparound, to catch
/// code that treats an unset 0 as a sequence number.
const FIRST: [u32; 2] = [1_000, 4_294_967_200];
/// A flag that sends a segment to the slow path, where it has no other effect.
const ECE: u8 = 0x40;

/// (sender, flags, sequence number, acknowledgement number, payload length). The numbers are relative to
/// [`FIRST`].
#[derive(Clone, Copy, Debug)]
struct Segment(usize, u8, u32, u32, usize);

const OPENING: [Segment; 2] = [Segment(0, SYN, 0, 0, 0), Segment(1, SYN | ACK, 0, 1, 0)];
/// The segments of a short connection after the SYN-ACK, in their usual order.
const REST: [Segment; 6] = [
    Segment(0, ACK, 1, 1, 0),
    Segment(0, ACK, 1, 1, 10),
    Segment(1, ACK, 1, 11, 200),
    Segment(0, FIN | ACK, 11, 201, 0),
    Segment(1, FIN | ACK, 201, 12, 0),
    Segment(0, ACK, 12, 202, 0),
];

impl Segment {
    fn frame(self, client_port: u16) -> Vec<u8> {
        let Segment(from, flags, seq, ack, payload) = self;
        let mut numbers = FIRST;
        numbers[from] = numbers[from].wrapping_add(seq);
        numbers[1 - from] = numbers[1 - from].wrapping_add(ack);
        let mut flow = Flow { v4: true, tcp: true, host: 2, client_port, numbers, reply: None };
        flow.frame(from, &Oddity { flags: Some(flags), payload, timestamps: true, ..Oddity::default() })
    }
}

/// An engine, with or without the XDP fast path.
struct Node {
    engine: Engine,
    lane: Option<KernelLane>,
    now: Now,
}

impl Node {
    fn new(config: EngineConfig, tables: &str, has_lane: bool) -> Node {
        let mut engine = engine_with(config, tables);
        let mut lane = has_lane
            .then(|| KernelLane::of_shards(config.capacity * u32::from(config.shards), config.shards));
        lane.iter_mut().for_each(|lane| lane.join(&mut engine));
        Node { engine, lane, now: Now(1_000_000) }
    }

    /// Processes a frame. Returns the transmitted frame, if any, and whether the fast path forwarded it.
    fn pass(&mut self, from: usize, frame: &[u8]) -> (Option<Vec<u8>>, bool) {
        let mut frame = frame.to_vec();
        match self.lane.as_mut().is_some_and(|lane| lane.forward(SIDES[from], &mut frame)) {
            true => (Some(frame), true),
            false => (judge(&mut self.engine, SIDES[from], frame, self.now), false),
        }
    }

    /// Forwards segments of a connection, and returns how many of them took the fast path.
    fn carry(&mut self, client_port: u16, segments: &[Segment]) -> usize {
        let by_lane = |segment: &&Segment| {
            let (left, by_lane) = self.pass(segment.0, &segment.frame(client_port));
            assert!(left.is_some(), "{segment:?} of port {client_port} is dropped");
            by_lane
        };
        segments.iter().filter(by_lane).count()
    }

    /// Advances time, with a worker pass at least every 10 ms.
    fn wait_ms(&mut self, ms: u64) {
        let end = self.now.0 + ms;
        while self.now.0 < end {
            self.now = Now(end.min(self.now.0 + 10));
            self.engine.sweep(self.now);
        }
    }

    fn sessions(&self) -> Vec<SessionView> {
        sessions(&self.engine, self.now)
    }

    fn count(&self, state: State) -> usize {
        self.sessions().iter().filter(|session| session.state == state).count()
    }

    /// Returns the session events since the last call. End events include their packet counts.
    fn events(&mut self) -> Vec<(Happened, State, Option<[u64; 2]>)> {
        let mut events = Vec::new();
        self.engine.book.take_events(&mut |event| {
            if let Event::Session(it) = event {
                events.push((it.what, it.state, matches!(it.what, Happened::Ended(_)).then_some(it.packets)));
            }
        });
        events
    }
}

/// Returns permutation number `number` of `0..count`.
fn order(mut number: usize, count: usize) -> Vec<usize> {
    let mut left: Vec<usize> = (0..count).collect();
    let next = |_| {
        let place = number % left.len();
        number /= left.len();
        left.remove(place)
    };
    (0..count).map(next).collect()
}

/// Fails if, for any order of segments, a node with the fast path differs from one without it in forwarded
/// packets, session state or events. This happens if a state is skipped, or if the fast path uses sequence
/// numbers that the engine has already passed.
#[root_test]
fn j4_j6_every_order_of_segments_ends_as_without_the_lane() {
    let strays = [
        Segment(1, SYN | ACK, 0, 1, 0),
        Segment(1, SYN | ACK, 77, 1, 0),
        Segment(0, SYN, 500, 0, 0),
        Segment(1, RST, 201, 0, 0),
        Segment(0, ECE | ACK, 11, 1, 5),
        Segment(1, FIN | ACK, 201, 11, 0),
    ];
    let switches = ["", "fin_invalidate = true", "half_close_time_wait = true", "strict_syn_check = true"];
    let mut pairs = switches
        .map(|switch| [true, false].map(|lane| Node::new(config(), &format!("[tcp]\n{switch}"), lane)));
    pairs.iter_mut().flatten().for_each(|node| node.engine.book.set_watched(true));
    let mut random = Random(1);
    for stray in strays {
        let all: Vec<_> =
            REST.into_iter().chain([stray]).chain(OPENING).map(|it| (it, it.frame(4000))).collect();
        for number in 0..5_040 {
            let which = [0, 0, 1, 1, 2, 3][random.below(6) as usize];
            let [with, alone] = &mut pairs[which];
            let segments: Vec<_> = [7, 8].into_iter().chain(order(number, 7)).map(|at| &all[at]).collect();
            let told =
                || format!("`{}`: {:?}", switches[which], segments.iter().map(|it| it.0).collect::<Vec<_>>());
            for (at, (segment, frame)) in segments.iter().enumerate() {
                assert_eq!(
                    with.pass(segment.0, frame).0,
                    alone.pass(segment.0, frame).0,
                    "{at} of {}",
                    told()
                );
                // Usually, the engine does not run between segments.
                if random.one_in(3) || at == segments.len() - 1 {
                    with.wait_ms(1);
                    alone.wait_ms(1);
                    assert_eq!(with.sessions(), alone.sessions(), "after {at} of {}", told());
                }
            }
            for node in [&mut *with, &mut *alone] {
                node.engine.book.clear(0, u32::MAX, &SessionFilter::default(), node.now);
            }
            assert_eq!(with.events(), alone.events(), "{}", told());
        }
    }
    let fins = pairs.map(|[with, _]| with.lane.unwrap().fins);
    assert!(fins[0] > 1_000 && fins[1] > 1_000, "the lane has hardly closed anything: {fins:?}");
}

/// Fails if any segment but the SYN and SYN-ACK needs the engine, or if the engine does not catch up in its
/// next pass. This must hold for every shard and every page of dirty marks.
#[root_test]
fn a_short_connection_needs_the_engine_twice() {
    let mut node = Node::new(EngineConfig { shard: 1, shards: 2, capacity: 9_000, ..config() }, "", true);
    let (mut ports, mut made, mut by_lane) = (1_024.., 0usize, 0);
    while made < 4_200 {
        let port = ports.next().unwrap();
        // Skip the ports that hash to the other shard.
        if node.pass(0, &OPENING[0].frame(port)).0.is_some() {
            by_lane += node.carry(port, &OPENING[1..]) + node.carry(port, &REST);
            made += 1;
            if made.is_multiple_of(10) {
                node.wait_ms(1);
            }
        }
    }
    assert_eq!(by_lane, made * REST.len());
    assert_eq!((node.count(State::Closed), node.engine.book.express_sessions()), (made, 0));
}

/// Fails if the fast path keeps the short handshake timeout for an established connection.
#[root_test]
fn a_connection_goes_on_in_the_lane_of_its_handshake() {
    let mut node = Node::new(config(), "", true);
    assert_eq!(node.carry(4000, &OPENING) + node.carry(4000, &REST[..1]), 1);
    node.wait_ms(3_000);
    assert_eq!(node.carry(4000, &REST[1..4]), 3);
    node.wait_ms(3_000);
    assert_eq!(node.carry(4000, &REST[4..]), 2);
}

/// Fails if a bare SYN is offloaded, or if half-open connections with a SYN-ACK are offloaded without limit
/// or live longer when offloaded. Also fails if established connections lose or cannot get their fast path
/// entries during or after a flood.
#[root_test]
fn j4_a_flood_takes_no_lane_from_connections() {
    let mut node = Node::new(EngineConfig { capacity: 2_048, ..config() }, "", true);
    let open = |node: &mut Node, ports: std::ops::Range<u16>| -> usize {
        let by_lane = ports.map(|port| node.carry(port, &OPENING) + node.carry(port, &REST[..1])).sum();
        node.wait_ms(1);
        by_lane
    };
    let all_go = |node: &mut Node, end: u16| (1..end).all(|port| node.carry(port, &REST[1..3]) == 2);
    assert_eq!(open(&mut node, 1..21), 20);
    (10_000..10_500).for_each(|port| _ = node.carry(port, &OPENING[..1]));
    assert_eq!(node.engine.book.express_sessions(), 20, "nobody has answered");
    assert!(all_go(&mut node, 21));

    (20_000..21_400).for_each(|port| _ = node.carry(port, &OPENING));
    assert_eq!(node.engine.book.express_sessions(), 20 + 2_048 / 16);
    assert_eq!(open(&mut node, 21..41), 0, "the engine finishes these handshakes");
    let initial_ms =
        node.sessions().iter().find(|it| it.state == State::SynSent).unwrap().remaining_ms.unwrap();
    for _ in 0..initial_ms / 1_000 {
        assert!(all_go(&mut node, 41));
        node.wait_ms(1_000);
    }
    assert_eq!(node.count(State::SynReceived), 1_400);
    node.wait_ms(initial_ms % 1_000 + 2);
    assert_eq!(node.sessions().len(), 40, "the flood has had the timeout of a handshake");
    assert_eq!(node.pass(0, &REST[0].frame(20_000)), (None, false));

    // Wait until the flood's slots are freed, so that the next connections reuse them.
    while node.engine.book.occupancy().0 > 40 {
        node.wait_ms(10);
    }
    (0..15).for_each(|turn| assert!(open(&mut node, 41 + turn * 40..81 + turn * 40) >= 36, "turn {turn}"));
    assert!(all_go(&mut node, 641));
}

/// Fails if the fast path completes a handshake that `limits.half_open_percent` has ended, or offloads
/// further handshakes during that time.
#[root_test]
fn j4_handshakes_that_are_too_many_end_in_the_lane_too() {
    let limits = "[limits]\nhalf_open_percent = 1\n";
    let mut node = Node::new(EngineConfig { capacity: 2_048, ..config() }, limits, true);
    (20_000..20_100).for_each(|port| _ = node.carry(port, &OPENING));
    assert_eq!(node.engine.book.express_sessions(), 100);
    while node.count(State::SynReceived) > 0 {
        node.wait_ms(10);
    }
    assert!(node.now.0 < 1_004_000, "they end long before their timeout");
    assert!((20_000..20_100).all(|port| node.pass(0, &REST[0].frame(port)) == (None, false)));
    assert_eq!(node.carry(4000, &OPENING) + node.carry(4000, &REST[..1]), 0);
}

/// Two nodes, of which the first forwards the traffic.
struct Pair {
    nodes: [Node; 2],
    cursor: u64,
}

impl Pair {
    const BOOTS: [Boot; 2] = [Boot { node: 1, boot: 1 }, Boot { node: 2, boot: 1 }];

    fn new(tables: &str, has_lane: bool) -> Pair {
        let nodes = Pair::BOOTS.map(|me| {
            let mut node =
                Node::new(EngineConfig { node_id: me.node, ..config() }, tables, has_lane && me.node == 1);
            node.engine.enable_replication(ReplicationConfig::default()).unwrap();
            node.engine.book.set_view(Arc::new(ClusterView::new(me, [], Pair::BOOTS, 100)));
            node
        });
        Pair { nodes, cursor: 1 }
    }

    /// Advances time by `ms`, replicates all changes, and returns the second node's sessions.
    fn copies_after(&mut self, ms: u64) -> Vec<SessionView> {
        self.nodes.iter_mut().for_each(|node| node.wait_ms(ms));
        let [Node { engine: first, now, .. }, second] = &mut self.nodes;
        let (peer, boot, book) = (Peer(0), Pair::BOOTS[0], &mut second.engine.book);
        while let Some(change) = first.book.next_change(&mut self.cursor, *now).unwrap() {
            match change {
                Change::Session(slot) => {
                    book.apply_copy(peer, boot, 1, &first.book.copy(slot, *now).unwrap(), *now)
                }
                Change::End(end) => book.apply_end(peer, boot, &end, *now),
            };
        }
        second.sessions()
    }
}

/// Fails if state changes on the fast path, when a connection opens or closes, are not replicated in the
/// engine's next pass.
#[root_test]
fn j6_a_short_connection_ends_on_the_other_node_as_without_the_lane() {
    for tables in ["", "[tcp]\nfin_invalidate = true\n"] {
        for at_once in [1, 2, REST.len()] {
            let [mut with, mut alone] = [true, false].map(|has_lane| Pair::new(tables, has_lane));
            let (mut by_lane, mut last) = (0, Vec::new());
            for segments in OPENING.chunks(1).chain(REST.chunks(at_once)) {
                by_lane += with.nodes[0].carry(4000, segments);
                alone.nodes[0].carry(4000, segments);
                last = with.copies_after(10);
                assert_eq!(last, alone.copies_after(10), "{tables}after {segments:?}");
            }
            assert_eq!(by_lane, REST.len());
            assert_eq!(last.first().map(|it| it.state), tables.is_empty().then_some(State::Closed));
            assert_eq!((with.copies_after(4_000), alone.copies_after(4_000)), (vec![], vec![]));
        }
    }
}
