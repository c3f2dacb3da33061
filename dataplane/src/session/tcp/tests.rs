//! Tests for TCP state tracking: exhaustive checks of the state tables, and complete connections.

mod path_changes;
mod relearning;
mod resets;
mod takeover;
mod transfer;
mod windows;

use super::*;
use crate::packet::TcpHeaderFields;
use crate::packet::tcp_flags::{ACK, FIN, PSH, RST, SYN, URG};
use crate::session::Direction::{Original, Reply};

fn seg(flags: u8, seq: u32, ack: u32, len: u16) -> TcpHeaderFields {
    TcpHeaderFields { flags, seq, ack, payload_len: len, window: 60_000, ..TcpHeaderFields::default() }
}

/// The TCP tracking state that a session stores for a connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TestConnection {
    directions: [DirectionState; 2],
    seen_ms: [u32; 2],
    now_ms: u32,
    /// `Some` if the connection may also pass through other nodes.
    unverified: Option<UnverifiedSegments>,
    /// Set when this node starts to track a direction itself again.
    resumed_tracking: bool,
}

impl TestConnection {
    fn from_first_segment(tcp: &TcpHeaderFields) -> TestConnection {
        let mut conn = TestConnection { now_ms: 1_000_000, ..TestConnection::default() };
        conn.observe(Original, tcp);
        conn
    }

    /// Returns an established connection. The next sequence numbers are 1001 (client) and 5001 (server).
    fn established() -> TestConnection {
        let mut conn = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
        assert_eq!(conn.state(), State::SynSent);
        assert_eq!(conn.observe(Reply, &seg(SYN | ACK, 5000, 1001, 0)), TrackingResult::Accepted);
        assert_eq!(conn.state(), State::SynReceived);
        assert_eq!(conn.observe(Original, &seg(ACK, 1001, 5001, 0)), TrackingResult::Accepted);
        assert_eq!(conn.state(), State::Established);
        conn
    }

    fn observe(&mut self, direction: Direction, tcp: &TcpHeaderFields) -> TrackingResult {
        self.observe_fragment(direction, tcp, false)
    }

    fn observe_fragment(
        &mut self,
        direction: Direction,
        tcp: &TcpHeaderFields,
        fragmented: bool,
    ) -> TrackingResult {
        let (directions, last_seen_locally_ms) = (&mut self.directions, &mut self.seen_ms);
        let mut tracker = ConnectionTracker {
            directions,
            last_seen_locally_ms,
            unverified_segments: self.unverified.as_mut(),
            resumed_local_seq_tracking: false,
        };
        let result = tracker.observe_segment(direction, tcp, self.now_ms, fragmented);
        self.resumed_tracking |= tracker.resumed_local_seq_tracking;
        result
    }

    /// Processes a segment and asserts that it leaves the per-direction state unchanged.
    fn observe_unchanged(&mut self, direction: Direction, tcp: &TcpHeaderFields) -> TrackingResult {
        let before = self.directions;
        let result = self.observe(direction, tcp);
        assert_eq!(self.directions, before, "{tcp:?}");
        result
    }

    fn state(&self) -> State {
        derive_state(self.directions[0].tcp_tracking_flags, self.directions[1].tcp_tracking_flags)
    }
}

/// An independent implementation of `derive_state`, written as an operator would describe the states.
fn reference_state(a: u8, b: u8) -> State {
    let any = |bit| a & bit != 0 || b & bit != 0;
    let all = |bit| a & bit != 0 && b & bit != 0;
    let handshake_done = [a, b]
        .iter()
        .all(|flags| flags & track_flag::SYN_ACKED != 0 || flags & track_flag::PICKED_UP_MIDSTREAM != 0);
    if any(track_flag::RST) {
        return State::Reset;
    }
    if all(track_flag::FIN) {
        return if all(track_flag::FIN_ACKED) { State::Closed } else { State::TimeWait };
    }
    if !handshake_done {
        return if all(track_flag::SYN) { State::SynReceived } else { State::SynSent };
    }
    if any(track_flag::FIN) { State::HalfClosed } else { State::Established }
}

#[test]
fn j4_j6_derived_state_matches_reference() {
    // Fails if any match arm of `derive_state` changes.
    for a in 0..=track_flag::CONNECTION_STATE_FLAGS_MASK {
        for b in 0..=track_flag::CONNECTION_STATE_FLAGS_MASK {
            assert_eq!(derive_state(a, b), reference_state(a, b), "{a:06b} {b:06b}");
        }
    }
}

/// Returns how far a connection has progressed. Merging flags may only increase the rank.
fn progress_rank(s: State) -> u8 {
    match s {
        State::OneWay | State::Replied => 0,
        State::SynSent => 1,
        State::SynReceived => 2,
        State::Established => 3,
        State::HalfClosed => 4,
        State::TimeWait => 5,
        State::Closed => 6,
        State::Reset => 7,
    }
}

#[test]
fn adding_flags_never_regresses_state() {
    // Fails if adding a flag makes `derive_state` return an earlier state. A stale record could then reopen a
    // session.
    for a in 0..=track_flag::CONNECTION_STATE_FLAGS_MASK {
        for b in 0..=track_flag::CONNECTION_STATE_FLAGS_MASK {
            for bit in [
                track_flag::SYN,
                track_flag::SYN_ACKED,
                track_flag::FIN,
                track_flag::FIN_ACKED,
                track_flag::RST,
                track_flag::PICKED_UP_MIDSTREAM,
            ] {
                assert!(
                    progress_rank(derive_state(a | bit, b)) >= progress_rank(derive_state(a, b)),
                    "{a:06b}|{bit:06b} {b:06b}"
                );
                assert!(
                    progress_rank(derive_state(a, b | bit)) >= progress_rank(derive_state(a, b)),
                    "{a:06b} {b:06b}|{bit:06b}"
                );
            }
        }
    }
}

#[test]
fn j4_j6_each_state_selects_expected_timeout() {
    // Fails if `timeout_rule_for` selects a different timeout for any state.
    use TcpTimeoutKind::*;
    let table = [
        // state, plain, ageout, half_close, both
        (State::OneWay, [Service, Service, Service, Service]),
        (State::Replied, [Service, Service, Service, Service]),
        (State::SynSent, [Initial, Initial, Initial, Initial]),
        (State::SynReceived, [Initial, Initial, Initial, Initial]),
        (State::Established, [Service, Service, Service, Service]),
        (State::HalfClosed, [Service, Service, TimeWait, Service]),
        (State::TimeWait, [TimeWait, Service, TimeWait, Service]),
        (State::Closed, [LastAck, Service, LastAck, Service]),
        (State::Reset, [Service, Service, Service, Service]),
    ];
    for (state, expected) in table {
        for (i, (ageout, half_close)) in
            [(false, false), (true, false), (false, true), (true, true)].into_iter().enumerate()
        {
            assert_eq!(
                timeout_rule_for(state, ageout, half_close),
                expected[i],
                "{state:?} ageout={ageout} half_close={half_close}"
            );
        }
    }
}

#[test]
fn j6_late_packets_never_prolong_close() {
    // Fails if `packet_restarts_idle_timer` returns true for a closing state.
    for state in State::ALL {
        for closed in [false, true] {
            for half_close in [false, true] {
                let expected = match state {
                    State::TimeWait | State::Closed => false,
                    State::HalfClosed => !(half_close && closed),
                    _ => true,
                };
                assert_eq!(
                    packet_restarts_idle_timer(state, closed, half_close),
                    expected,
                    "{state:?} {closed} {half_close}"
                );
            }
        }
    }
}

/// Returns a connection in each state, as (state name, connection, next sequence numbers of client and
/// server).
fn connections_in_every_state() -> Vec<(&'static str, TestConnection, [u32; 2])> {
    let after = |steps: &[(Direction, TcpHeaderFields)]| {
        let mut conn = TestConnection::established();
        steps
            .iter()
            .for_each(|(direction, tcp)| assert_eq!(conn.observe(*direction, tcp), TrackingResult::Accepted));
        conn
    };
    let syn_sent = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
    let mut syn_received = syn_sent.clone();
    syn_received.observe(Reply, &seg(SYN | ACK, 5000, 1001, 0));
    let fin = (Original, seg(FIN | ACK, 1001, 5001, 0));
    let reply_fin = (Reply, seg(FIN | ACK, 5001, 1002, 0));
    let last_ack = (Original, seg(ACK, 1002, 5002, 0));
    vec![
        ("SynSent", syn_sent, [1001, 5000]),
        ("SynReceived", syn_received, [1001, 5001]),
        ("Established", after(&[]), [1001, 5001]),
        ("HalfClosed", after(&[fin]), [1002, 5001]),
        ("HalfClosed by the server", after(&[(Reply, seg(FIN | ACK, 5001, 1001, 0))]), [1001, 5002]),
        ("TimeWait", after(&[fin, reply_fin]), [1002, 5002]),
        ("Closed", after(&[fin, reply_fin, last_ack]), [1002, 5002]),
        ("Reset", after(&[(Original, seg(RST, 1001, 0, 0))]), [1001, 5001]),
    ]
}

#[test]
fn j4_j5_j6_transitions_match_state_table() {
    // Fails if any transition in `observe` changes. There is one row per state and direction. The columns are
    // in-sequence segments: SYN with a different sequence number, SYN ACK, ACK, FIN ACK, RST and RST ACK.
    // Each cell holds the result and the next state. The results are taken (t), learned (l), ignored (i), out
    // of window (o) and new connection (n).
    let flags = [SYN, SYN | ACK, ACK, FIN | ACK, RST, RST | ACK];
    #[rustfmt::skip]
    let table = [
        ("SynSent", Original, "n SynSent|i SynSent|l SynSent|l SynSent|t Reset|t Reset"),
        ("SynSent", Reply, "t SynReceived|t SynReceived|i SynSent|i SynSent|o SynSent|t Reset"),
        ("SynReceived", Original, "i SynReceived|i SynReceived|t Established|t HalfClosed|t Reset|t Reset"),
        ("SynReceived", Reply, "i SynReceived|t SynReceived|t SynReceived|t SynReceived|t Reset|t Reset"),
        ("Established", Original, "i Established|i Established|t Established|t HalfClosed|t Reset|t Reset"),
        ("Established", Reply, "i Established|i Established|t Established|t HalfClosed|t Reset|t Reset"),
        ("HalfClosed", Original, "i HalfClosed|i HalfClosed|t HalfClosed|t HalfClosed|t Reset|t Reset"),
        ("HalfClosed", Reply, "i HalfClosed|i HalfClosed|t HalfClosed|t TimeWait|t Reset|t Reset"),
        ("HalfClosed by the server", Original, "i HalfClosed|i HalfClosed|t HalfClosed|t TimeWait|t Reset|t Reset"),
        ("HalfClosed by the server", Reply, "i HalfClosed|i HalfClosed|t HalfClosed|t HalfClosed|t Reset|t Reset"),
        ("TimeWait", Original, "n TimeWait|i TimeWait|t Closed|t Closed|t Reset|t Reset"),
        ("TimeWait", Reply, "n TimeWait|i TimeWait|t TimeWait|t TimeWait|t Reset|t Reset"),
        ("Closed", Original, "n Closed|i Closed|t Closed|t Closed|t Reset|t Reset"),
        ("Closed", Reply, "n Closed|i Closed|t Closed|t Closed|t Reset|t Reset"),
        ("Reset", Original, "n Reset|i Reset|t Reset|t Reset|t Reset|t Reset"),
        ("Reset", Reply, "n Reset|i Reset|t Reset|t Reset|t Reset|t Reset"),
    ];
    let connections = connections_in_every_state();
    assert_eq!(table.len(), connections.len() * 2);
    for (name, direction, row) in table {
        let (_, initial, next) = connections.iter().find(|(n, _, _)| *n == name).unwrap();
        let cells: Vec<&str> = row.split('|').collect();
        assert_eq!(cells.len(), flags.len());
        for (flags, expected) in flags.into_iter().zip(cells) {
            // PSH and URG must not affect the result.
            for extra_flags in [0, PSH, URG, PSH | URG] {
                let seq = if flags & SYN != 0 { 90_000 } else { next[direction] };
                let ack = if flags & ACK != 0 { next[direction.opposite()] } else { 0 };
                let mut conn = initial.clone();
                let letter = match conn.observe(direction, &seg(flags | extra_flags, seq, ack, 0)) {
                    TrackingResult::Accepted => 't',
                    TrackingResult::Learned => 'l',
                    TrackingResult::Ignored => 'i',
                    TrackingResult::OutOfWindow | TrackingResult::RstOutOfWindow => 'o',
                    TrackingResult::NewConnection => 'n',
                };
                assert_eq!(
                    format!("{letter} {:?}", conn.state()),
                    expected,
                    "{name} {direction:?} {:#x}",
                    flags | extra_flags
                );
                if matches!(letter, 'i' | 'o' | 'n') {
                    assert_eq!(
                        conn.directions, initial.directions,
                        "{name} {direction:?} {flags:#x} changed something"
                    );
                }
            }
        }
    }
}

#[test]
fn j4_handshake_variants_are_tracked() {
    // Fails if a SYN-ACK for a different SYN is accepted, or if a legitimate handshake variant is not.
    let syn_sent = || TestConnection::from_first_segment(&seg(SYN, 1000, 0, 0));
    assert_eq!(
        syn_sent().observe_unchanged(Reply, &seg(SYN | ACK, 5000, 1002, 0)),
        TrackingResult::OutOfWindow
    );
    assert_eq!(
        syn_sent().observe_unchanged(Reply, &seg(RST | ACK, 0, 999, 0)),
        TrackingResult::RstOutOfWindow
    );
    // A retransmitted SYN. With a different sequence number, it would start a new connection.
    assert_eq!(syn_sent().observe_unchanged(Original, &seg(SYN, 1000, 0, 0)), TrackingResult::Accepted);
    // Half-open: the server still has an old connection and sends an ACK for it, which the client resets.
    let mut conn = syn_sent();
    assert_eq!(conn.observe_unchanged(Reply, &seg(ACK, 70_000, 42, 0)), TrackingResult::Ignored);
    assert_eq!(conn.observe_unchanged(Original, &seg(RST, 42, 0, 0)), TrackingResult::Ignored);
    assert_eq!(conn.observe(Reply, &seg(SYN | ACK, 5000, 1001, 0)), TrackingResult::Accepted);
    // Simultaneous open.
    let mut conn = syn_sent();
    conn.observe(Reply, &seg(SYN, 5000, 0, 0));
    conn.observe(Original, &seg(SYN | ACK, 1000, 5001, 0));
    assert_eq!(conn.state(), State::SynReceived);
    conn.observe(Reply, &seg(SYN | ACK, 5000, 1001, 0));
    assert_eq!(conn.state(), State::Established);
    // TCP Fast Open: the server acknowledges all or none of the data in the SYN (RFC 7413).
    for acked in [1001, 1101] {
        let mut conn = TestConnection::from_first_segment(&seg(SYN, 1000, 0, 100));
        assert_eq!(conn.observe(Reply, &seg(SYN | ACK, 5000, acked, 0)), TrackingResult::Accepted);
        assert_eq!(
            conn.observe(Reply, &seg(ACK, 5001, acked, 1000)),
            TrackingResult::Accepted,
            "before the client's ACK"
        );
        assert_eq!(conn.observe(Original, &seg(ACK, acked, 5001, 100)), TrackingResult::Accepted);
        assert_eq!(conn.state(), State::Established);
    }
    // The server may send a SYN-ACK with a new sequence number until the client has acknowledged one.
    let mut conn = syn_sent();
    conn.observe(Reply, &seg(SYN | ACK, 5000, 1001, 0));
    assert_eq!(conn.observe(Reply, &seg(SYN | ACK, 3_000_000_000, 1001, 0)), TrackingResult::Accepted);
    assert_eq!(conn.observe(Original, &seg(ACK, 1001, 3_000_000_001, 0)), TrackingResult::Accepted);
    assert_eq!(conn.state(), State::Established);
    assert_eq!(conn.observe_unchanged(Reply, &seg(SYN | ACK, 5000, 1001, 0)), TrackingResult::Ignored);
}

#[test]
fn j5_j6_reset_does_not_change_timeout() {
    // Fails if `derive_state_ignoring_rst` takes the RST into account. A refused connection would get the long service
    // timeout.
    for (name, mut conn, next) in connections_in_every_state().into_iter().filter(|(n, _, _)| *n != "Reset") {
        let before = conn.state();
        conn.observe(Original, &seg(RST, next[0], 0, 0));
        assert_eq!(conn.state(), State::Reset, "{name}");
        assert_eq!(
            derive_state_ignoring_rst(
                conn.directions[0].tcp_tracking_flags,
                conn.directions[1].tcp_tracking_flags
            ),
            before,
            "{name}"
        );
    }
}

#[test]
fn j6_mutual_close_reaches_closed_state() {
    // Fails if acknowledgements of FINs are not recorded, or if a simultaneous close is mishandled.
    let mut conn = TestConnection::established();
    conn.observe(Original, &seg(FIN | ACK, 1001, 5001, 0));
    conn.observe(Reply, &seg(ACK, 5001, 1002, 0));
    assert_eq!(conn.state(), State::HalfClosed);
    conn.observe(Reply, &seg(FIN | ACK, 5001, 1002, 0));
    assert_eq!(conn.state(), State::TimeWait);
    conn.observe(Original, &seg(ACK, 1002, 5002, 0));
    assert_eq!(conn.state(), State::Closed);
    let mut conn = TestConnection::established();
    for (direction, tcp) in [
        (Original, seg(FIN | ACK, 1001, 5001, 0)),
        (Reply, seg(FIN | ACK, 5001, 1001, 0)),
        (Original, seg(ACK, 1002, 5002, 0)),
    ] {
        conn.observe(direction, &tcp);
        assert!(conn.state() < State::Closed);
    }
    conn.observe(Reply, &seg(ACK, 5002, 1002, 0));
    assert_eq!(conn.state(), State::Closed);
}

#[test]
fn replica_merge_is_order_independent() {
    // Fails if `merge` prefers the more recent record instead of the more advanced state.
    let segments = [
        (Original, seg(SYN, 1000, 0, 0)),
        (Reply, seg(SYN | ACK, 5000, 1001, 0)),
        (Original, seg(ACK, 1001, 5001, 50)),
        (Reply, seg(ACK, 5001, 1051, 70)),
        (Original, seg(FIN | ACK, 1051, 5071, 0)),
    ];
    let mut replicas = Vec::new();
    let mut conn = TestConnection { now_ms: 1, ..TestConnection::default() };
    for (direction, tcp) in segments {
        conn.observe(direction, &tcp);
        replicas.push(conn.directions);
    }
    for i in 0..replicas.len() {
        for j in 0..replicas.len() {
            let (mut ab, mut ba) = (replicas[i], replicas[j]);
            for k in 0..2 {
                ab[k].merge(&replicas[j][k]);
                ba[k].merge(&replicas[i][k]);
            }
            assert_eq!(ab, ba);
            assert_eq!(ab, replicas[i.max(j)], "the later copy holds all facts of the earlier one");
        }
    }
}
