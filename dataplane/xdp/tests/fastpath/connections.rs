//! Tests for connections that open and close on the XDP fast path: with segments in every order, under a
//! flood, and in a cluster.

use super::tcp::drive::FastPathDriver;
use super::*;
use tidegate_dataplane::engine::{EngineEvent, LoggedChange, PeerIndex, ReplicationConfig, SessionEventKind};
use tidegate_dataplane::packet::tcp_flags::{ACK, FIN, RST, SYN};
use tidegate_dataplane::session::State;
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};

/// The initial sequence numbers of client and server. The server's is just below the wraparound, to catch
/// code that treats an unset 0 as a sequence number.
const INITIAL_SEQ: [u32; 2] = [1_000, 4_294_967_200];
/// A flag that sends a segment to the slow path, where it has no other effect.
const URG: u8 = 0x20;

/// (sender, flags, sequence number, acknowledgement number, payload length). The numbers are relative to
/// [`INITIAL_SEQ`].
#[derive(Clone, Copy, Debug)]
struct Segment(usize, u8, u32, u32, usize);

const SYN_AND_SYN_ACK: [Segment; 2] = [Segment(0, SYN, 0, 0, 0), Segment(1, SYN | ACK, 0, 1, 0)];
/// The segments of a short connection after the SYN-ACK, in their usual order.
const SEGMENTS_AFTER_SYN_ACK: [Segment; 6] = [
    Segment(0, ACK, 1, 1, 0),
    Segment(0, ACK, 1, 1, 10),
    Segment(1, ACK, 1, 11, 200),
    Segment(0, FIN | ACK, 11, 201, 0),
    Segment(1, FIN | ACK, 201, 12, 0),
    Segment(0, ACK, 12, 202, 0),
];

impl Segment {
    fn build_frame(self, client_port: u16) -> Vec<u8> {
        let Segment(sender, flags, seq, ack, payload_len) = self;
        let mut next_seq = INITIAL_SEQ;
        next_seq[sender] = next_seq[sender].wrapping_add(seq);
        next_seq[1 - sender] = next_seq[1 - sender].wrapping_add(ack);
        let mut flow = TestFlow {
            is_ipv4: true,
            is_tcp: true,
            host_number: 2,
            client_port,
            translation: Ipv6Translation::None,
            next_seq,
            reply_tuple: None,
        };
        flow.build_frame(
            sender,
            &PacketOptions {
                tcp_flags: Some(flags),
                payload_len,
                has_timestamps: true,
                ..PacketOptions::default()
            },
        )
    }
}

/// An engine, with or without the XDP fast path.
pub(super) struct TestNode {
    pub(super) engine: Engine,
    pub(super) fastpath: Option<KernelFastPath>,
    pub(super) now: Now,
}

impl TestNode {
    pub(super) fn new(config: EngineConfig, extra_policy: &str, has_fastpath: bool) -> TestNode {
        let mut engine = build_engine_with_config(config, extra_policy);
        let mut fastpath = has_fastpath.then(|| {
            KernelFastPath::with_shards(
                config.session_capacity * u32::from(config.shard_count),
                config.shard_count,
            )
        });
        fastpath.iter_mut().for_each(|fastpath| fastpath.attach(&mut engine));
        TestNode { engine, fastpath, now: Now(1_000_000) }
    }

    pub(super) fn set_fastpath(&mut self, fastpath: KernelFastPath) {
        self.fastpath.insert(fastpath).attach(&mut self.engine);
    }

    /// Processes a frame. Returns the transmitted frame, if any, and whether the fast path forwarded it.
    pub(super) fn process_frame(&mut self, sender: usize, frame: &[u8]) -> (Option<Vec<u8>>, bool) {
        let mut output = frame.to_vec();
        match self.fastpath.as_mut().is_some_and(|fastpath| fastpath.forward(PORTS[sender], &mut output)) {
            true => (Some(comparable(frame, output)), true),
            false => (process_in_engine(&mut self.engine, PORTS[sender], output, self.now), false),
        }
    }

    /// Forwards segments of a connection, and returns how many of them took the fast path.
    fn forward_segments(&mut self, client_port: u16, segments: &[Segment]) -> usize {
        let is_offloaded = |segment: &&Segment| {
            let (transmitted, took_fastpath) =
                self.process_frame(segment.0, &segment.build_frame(client_port));
            assert!(transmitted.is_some(), "{segment:?} of port {client_port} is dropped");
            took_fastpath
        };
        segments.iter().filter(is_offloaded).count()
    }

    /// Advances time, with a worker pass at least every 10 ms.
    pub(super) fn advance_ms(&mut self, ms: u64) {
        let end = self.now.0 + ms;
        while self.now.0 < end {
            self.now = Now(end.min(self.now.0 + 10));
            self.engine.sweep_expired(self.now);
        }
    }

    pub(super) fn sessions(&self) -> Vec<SessionSnapshot> {
        list_sessions(&self.engine, self.now)
    }

    fn count_in_state(&self, state: State) -> usize {
        self.sessions().iter().filter(|session| session.state == state).count()
    }

    /// Returns the session events since the last call. End events include their packet counts.
    fn take_events(&mut self) -> Vec<(SessionEventKind, State, Option<[u64; 2]>)> {
        let mut events = Vec::new();
        self.engine.shard_state.take_events(&mut |event| {
            if let EngineEvent::Session(it) = event {
                events.push((
                    it.kind,
                    it.state,
                    matches!(it.kind, SessionEventKind::Ended(_)).then_some(it.packets_by_direction),
                ));
            }
        });
        events
    }
}

/// Returns permutation number `number` of `0..count`.
fn nth_permutation(mut number: usize, count: usize) -> Vec<usize> {
    let mut remaining: Vec<usize> = (0..count).collect();
    let next = |_| {
        let index = number % remaining.len();
        number /= remaining.len();
        remaining.remove(index)
    };
    (0..count).map(next).collect()
}

/// Fails if, for any order of segments, a node with the fast path differs from one without it in forwarded
/// packets, session state or events. This happens if a state is skipped, or if the fast path uses sequence
/// numbers that the engine has already passed.
#[root_test]
fn j4_j6_all_segment_orders_match_slow_path() {
    let stray_segments = [
        Segment(1, SYN | ACK, 0, 1, 0),
        Segment(1, SYN | ACK, 77, 1, 0),
        Segment(0, SYN, 500, 0, 0),
        Segment(1, RST, 201, 0, 0),
        Segment(0, URG | ACK, 11, 1, 5),
        Segment(1, FIN | ACK, 201, 11, 0),
    ];
    let tcp_settings =
        ["", "fin_invalidate = true", "half_close_time_wait = true", "strict_syn_check = true"];
    let mut pairs = tcp_settings.map(|setting| {
        [true, false]
            .map(|has_fastpath| TestNode::new(engine_config(), &format!("[tcp]\n{setting}"), has_fastpath))
    });
    pairs.iter_mut().flatten().for_each(|node| node.engine.shard_state.set_has_session_watcher(true));
    let mut random = SeededRng::new(1);
    for stray in stray_segments {
        let frames: Vec<_> = SEGMENTS_AFTER_SYN_ACK
            .into_iter()
            .chain([stray])
            .chain(SYN_AND_SYN_ACK)
            .map(|it| (it, it.build_frame(4000)))
            .collect();
        for permutation in 0..5_040 {
            let setting_index = [0, 0, 1, 1, 2, 3][random.below(6) as usize];
            let [accelerated, reference] = &mut pairs[setting_index];
            let segments: Vec<_> =
                [7, 8].into_iter().chain(nth_permutation(permutation, 7)).map(|at| &frames[at]).collect();
            let describe_case = || {
                format!(
                    "`{}`: {:?}",
                    tcp_settings[setting_index],
                    segments.iter().map(|it| it.0).collect::<Vec<_>>()
                )
            };
            for (at, (segment, frame)) in segments.iter().enumerate() {
                assert_eq!(
                    accelerated.process_frame(segment.0, frame).0,
                    reference.process_frame(segment.0, frame).0,
                    "{at} of {}",
                    describe_case()
                );
                // Usually, the engine does not run between segments.
                if random.one_in(3) || at == segments.len() - 1 {
                    accelerated.advance_ms(1);
                    reference.advance_ms(1);
                    assert_eq!(
                        accelerated.sessions(),
                        reference.sessions(),
                        "after {at} of {}",
                        describe_case()
                    );
                }
            }
            for node in [&mut *accelerated, &mut *reference] {
                node.engine.shard_state.clear_sessions_without_resets(
                    0,
                    u32::MAX,
                    &SessionFilter::default(),
                    node.now,
                );
            }
            assert_eq!(accelerated.take_events(), reference.take_events(), "{}", describe_case());
        }
    }
    let fins = pairs.map(|[accelerated, _]| accelerated.fastpath.unwrap().forwarded_fins);
    assert!(fins[0] > 1_000 && fins[1] > 1_000, "the lane has hardly closed anything: {fins:?}");
}

/// Fails if any segment but the SYN and SYN-ACK needs the engine, or if the engine does not catch up in its
/// next pass. This must hold for every shard and every page of dirty marks.
#[root_test]
fn only_syn_and_syn_ack_reach_engine() {
    let mut node = TestNode::new(
        EngineConfig { shard_index: 1, shard_count: 2, session_capacity: 9_000, ..engine_config() },
        "",
        true,
    );
    let (mut ports, mut connections, mut fastpath_segments) = (1_024.., 0usize, 0);
    while connections < 4_200 {
        let port = ports.next().unwrap();
        // Skip the ports that hash to the other shard.
        if node.process_frame(0, &SYN_AND_SYN_ACK[0].build_frame(port)).0.is_some() {
            fastpath_segments += node.forward_segments(port, &SYN_AND_SYN_ACK[1..])
                + node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK);
            connections += 1;
            if connections.is_multiple_of(10) {
                node.advance_ms(1);
            }
        }
    }
    assert_eq!(fastpath_segments, connections * SEGMENTS_AFTER_SYN_ACK.len());
    assert_eq!(
        (node.count_in_state(State::Closed), node.engine.shard_state.offloaded_sessions()),
        (connections, 0)
    );
}

/// Fails if a receive backlog keeps new connections in the engine, where they would prolong the backlog.
#[root_test]
fn handshakes_are_offloaded_during_backlog() {
    let mut node = TestNode::new(EngineConfig { session_capacity: 2_048, ..engine_config() }, "", true);
    node.forward_segments(1_024, &SYN_AND_SYN_ACK[..1]);
    node.advance_ms(1);
    let ports = 1_024..1_024 + BATCH_MAX as u16;
    for segment in SYN_AND_SYN_ACK {
        let build = |port| FrameBuffer::new(PORTS[segment.0], segment.build_frame(port));
        let mut full_batch: Vec<_> = ports.clone().map(build).collect();
        node.engine.process_batch(&mut full_batch, &mut Default::default(), node.now);
    }
    for port in ports {
        assert_eq!(node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK), SEGMENTS_AFTER_SYN_ACK.len());
    }
}

/// Fails if full buckets of the index keep more than a few sessions of a full table in the engine. With one cache
/// line per bucket, that happens to 0.8 % of them.
#[root_test]
fn full_table_fits_into_index() {
    let config = EngineConfig { session_capacity: 8_192, ..engine_config() };
    let mut node = TestNode::new(config, "[limits]\nfair_share = false\n", true);
    for port in 1..=8_000 {
        node.forward_segments(port, &SYN_AND_SYN_ACK);
        node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK[..1]);
        node.engine.shard_state.poll_fastpath_tcp_changes(node.now);
    }
    let offloaded: usize =
        (1..=8_000).map(|port| node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK[1..2])).sum();
    assert!(offloaded >= 8_000 - 20, "{offloaded}");
}

/// Fails if the fast path keeps the short handshake timeout for an established connection.
#[root_test]
fn fastpath_entry_outlives_handshake_timeout() {
    let mut node = TestNode::new(engine_config(), "", true);
    assert_eq!(
        node.forward_segments(4000, &SYN_AND_SYN_ACK)
            + node.forward_segments(4000, &SEGMENTS_AFTER_SYN_ACK[..1]),
        1
    );
    node.advance_ms(3_000);
    assert_eq!(node.forward_segments(4000, &SEGMENTS_AFTER_SYN_ACK[1..4]), 3);
    node.advance_ms(3_000);
    assert_eq!(node.forward_segments(4000, &SEGMENTS_AFTER_SYN_ACK[4..]), 2);
}

/// Fails if a bare SYN is offloaded, or if half-open connections with a SYN-ACK are offloaded without limit
/// or live longer when offloaded. Also fails if established connections lose or cannot get their fast path
/// entries during or after a flood.
#[root_test]
fn j4_syn_flood_evicts_no_fastpath_entries() {
    // The flood and the established connections come from the same address.
    let limits = "[limits]\nfair_share = false\n";
    let mut node = TestNode::new(EngineConfig { session_capacity: 2_048, ..engine_config() }, limits, true);
    let open_connections = |node: &mut TestNode, ports: std::ops::Range<u16>| -> usize {
        let fastpath_segments = ports
            .map(|port| {
                node.forward_segments(port, &SYN_AND_SYN_ACK)
                    + node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK[..1])
            })
            .sum();
        node.advance_ms(1);
        fastpath_segments
    };
    let all_use_fastpath = |node: &mut TestNode, end_port: u16| {
        (1..end_port).all(|port| node.forward_segments(port, &SEGMENTS_AFTER_SYN_ACK[1..3]) == 2)
    };
    assert_eq!(open_connections(&mut node, 1..21), 20);
    (10_000..10_500).for_each(|port| _ = node.forward_segments(port, &SYN_AND_SYN_ACK[..1]));
    assert_eq!(node.engine.shard_state.offloaded_sessions(), 20, "nobody has answered");
    assert!(all_use_fastpath(&mut node, 21));

    (20_000..21_400).for_each(|port| _ = node.forward_segments(port, &SYN_AND_SYN_ACK));
    assert_eq!(node.engine.shard_state.offloaded_sessions(), 20 + 2_048 / 16);
    assert_eq!(open_connections(&mut node, 21..41), 0, "the engine finishes these handshakes");
    let handshake_timeout_ms =
        node.sessions().iter().find(|it| it.state == State::SynSent).unwrap().remaining_ms.unwrap();
    for _ in 0..handshake_timeout_ms / 1_000 {
        assert!(all_use_fastpath(&mut node, 41));
        node.advance_ms(1_000);
    }
    assert_eq!(node.count_in_state(State::SynReceived), 1_400);
    node.advance_ms(handshake_timeout_ms % 1_000 + 2);
    assert_eq!(node.sessions().len(), 40, "the flood has had the timeout of a handshake");
    assert_eq!(node.process_frame(0, &SEGMENTS_AFTER_SYN_ACK[0].build_frame(20_000)), (None, false));

    // Wait until the flood's slots are freed, so that the next connections reuse them.
    while node.engine.shard_state.session_count_and_capacity().0 > 40 {
        node.advance_ms(10);
    }
    (0..15).for_each(|round| {
        assert!(open_connections(&mut node, 41 + round * 40..81 + round * 40) >= 36, "turn {round}")
    });
    assert!(all_use_fastpath(&mut node, 641));
}

/// Fails if the fast path completes a handshake that was displaced at `limits.half_open_percent`, or if one
/// that it has just completed is displaced. Also fails if handshakes are offloaded while others are being
/// displaced, or no longer offloaded afterwards.
#[root_test]
fn j4_half_open_limit_applies_to_fastpath() {
    // This allows 20 unfinished handshakes.
    let limits = "[limits]\nhalf_open_percent = 1\n";
    let mut node = TestNode::new(EngineConfig { session_capacity: 2_048, ..engine_config() }, limits, true);
    let final_ack = &SEGMENTS_AFTER_SYN_ACK[..1];
    (20_000..20_020).for_each(|port| _ = node.forward_segments(port, &SYN_AND_SYN_ACK));
    assert_eq!(node.engine.shard_state.offloaded_sessions(), 20);
    assert_eq!(node.forward_segments(20_000, final_ack), 1, "the oldest one completes on the fast path");

    (21_000..21_020).for_each(|port| _ = node.forward_segments(port, &SYN_AND_SYN_ACK));
    assert_eq!((node.count_in_state(State::SynReceived), node.count_in_state(State::Established)), (20, 1));
    for port in 20_001..20_020 {
        assert_eq!(node.process_frame(0, &final_ack[0].build_frame(port)), (None, false), "port {port}");
    }
    assert_eq!(node.forward_segments(21_019, final_ack), 0, "the engine finishes this handshake");

    node.advance_ms(1_100);
    assert_eq!(node.forward_segments(4000, &SYN_AND_SYN_ACK) + node.forward_segments(4000, final_ack), 1);
}

/// Two nodes that replicate to each other.
pub(super) struct NodePair {
    pub(super) nodes: [TestNode; 2],
    change_cursors: [u64; 2],
}

impl NodePair {
    const INCARNATIONS: [NodeIncarnation; 2] =
        [NodeIncarnation { node: 1, incarnation: 1 }, NodeIncarnation { node: 2, incarnation: 1 }];

    pub(super) fn new(extra_policy: &str, has_fastpath: bool) -> NodePair {
        let nodes = NodePair::INCARNATIONS.map(|incarnation| {
            let mut node = TestNode::new(
                EngineConfig { node_id: incarnation.node, ..engine_config() },
                extra_policy,
                has_fastpath,
            );
            node.engine.enable_replication(ReplicationConfig::default()).unwrap();
            node.engine.shard_state.set_cluster_view(Arc::new(ClusterLivenessView::new(
                incarnation,
                [],
                NodePair::INCARNATIONS,
                100,
            )));
            node
        });
        NodePair { nodes, change_cursors: [1; 2] }
    }

    /// Advances time by `ms`, replicates all changes, and returns the second node's sessions.
    pub(super) fn replicas_after(&mut self, ms: u64) -> Vec<SessionSnapshot> {
        self.nodes.iter_mut().for_each(|node| node.advance_ms(ms));
        for from in 0..2 {
            let [TestNode { engine: first, now, .. }, second] =
                self.nodes.get_disjoint_mut([from, 1 - from]).unwrap();
            let (peer, incarnation, replica_state) =
                (PeerIndex(0), NodePair::INCARNATIONS[from], &mut second.engine.shard_state);
            while let Some(change) =
                first.shard_state.next_change(&mut self.change_cursors[from], *now).unwrap()
            {
                match change {
                    LoggedChange::Session(slot) => replica_state.apply_session_record(
                        peer,
                        incarnation,
                        1,
                        &first.shard_state.replica_reader().session_record(slot, *now).unwrap(),
                        *now,
                    ),
                    LoggedChange::Deletion(deletion) => {
                        replica_state.apply_deletion(peer, incarnation, &deletion, *now)
                    }
                };
            }
        }
        self.nodes[1].sessions()
    }
}

/// Fails if state changes on the fast path, when a connection opens or closes, are not replicated in the
/// engine's next pass.
#[root_test]
fn j6_fastpath_state_changes_are_replicated() {
    for extra_policy in ["", "[tcp]\nfin_invalidate = true\n"] {
        for batch_len in [1, 2, SEGMENTS_AFTER_SYN_ACK.len()] {
            let [mut accelerated, mut reference] =
                [true, false].map(|has_fastpath| NodePair::new(extra_policy, has_fastpath));
            let (mut fastpath_segments, mut replicas) = (0, Vec::new());
            for segments in SYN_AND_SYN_ACK.chunks(1).chain(SEGMENTS_AFTER_SYN_ACK.chunks(batch_len)) {
                fastpath_segments += accelerated.nodes[0].forward_segments(4000, segments);
                reference.nodes[0].forward_segments(4000, segments);
                replicas = accelerated.replicas_after(10);
                assert_eq!(replicas, reference.replicas_after(10), "{extra_policy}after {segments:?}");
            }
            assert_eq!(fastpath_segments, SEGMENTS_AFTER_SYN_ACK.len());
            assert_eq!(replicas.first().map(|it| it.state), extra_policy.is_empty().then_some(State::Closed));
            assert_eq!(
                (accelerated.replicas_after(4_000), reference.replicas_after(4_000)),
                (vec![], vec![])
            );
        }
    }
}
