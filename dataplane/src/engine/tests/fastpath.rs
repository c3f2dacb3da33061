//! Tests for the engine's side of the XDP fast path. `FastPathMemory::simulate_forward` stands in for the XDP
//! program, and `dataplane/xdp/tests/fastpath.rs` checks that the real program behaves the same way.

use super::*;
use crate::addr::Tuple;
use crate::fastpath::FastPathMemory;
use crate::route::PortSet;

struct FastPathLab {
    lab: EngineLab,
    fastpath: FastPathMemory,
}

fn flow_tuple(protocol: u8, client_port: u16, server_port: u16) -> Tuple {
    Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port: client_port, dst_port: server_port, protocol }
}

impl FastPathLab {
    fn new() -> FastPathLab {
        let mut lab = EngineLab::new(&format!("{POLICY}[tcp]\nrst_sequence_check = true\n"), 1000);
        let fastpath = FastPathMemory::for_test(1000);
        lab.engine.shard_state.attach_fastpath(fastpath);
        lab.engine.shard_state.set_fastpath_ports([OUT, IN].into_iter().collect());
        FastPathLab { lab, fastpath }
    }

    /// Creates a UDP flow that has seen a reply, and returns its tuple.
    fn open_udp_flow(&mut self, client_port: u16) -> Tuple {
        assert_eq!(self.lab.verdict(OUT, udp(true, client_port, 53, 10)), Verdict::Transmit(IN));
        assert!(!self.forward_on_fastpath(&flow_tuple(proto::UDP, client_port, 53)), "nobody has answered");
        assert_eq!(self.lab.verdict(IN, udp(false, client_port, 53, 10)), Verdict::Transmit(OUT));
        flow_tuple(proto::UDP, client_port, 53)
    }

    /// Offers a 100-byte packet to the fast path. Returns true if the fast path forwards it.
    fn forward_on_fastpath(&self, tuple: &Tuple) -> bool {
        self.fastpath.simulate_forward(tuple, 100, None)
    }

    fn only_session(&self) -> SessionSnapshot {
        self.lab.only_session()
    }
}

#[test]
fn fastpath_traffic_counts_towards_session() {
    // Fails if the fast path's packet counts, byte counts or last-seen time are lost or counted twice.
    let mut fixture = FastPathLab::new();
    let tuple = fixture.open_udp_flow(4000);
    for _ in 0..70 {
        // The waits add up to more than the policy's timeout for DNS.
        fixture.lab.wait_ms(1_000);
        assert!(
            fixture.forward_on_fastpath(&tuple)
                && fixture.forward_on_fastpath(&tuple.reversed())
                && fixture.forward_on_fastpath(&tuple)
        );
    }
    let session = fixture.only_session();
    assert_eq!([session.directions[0].packets, session.directions[1].packets], [1 + 140, 1 + 70]);
    assert_eq!([session.directions[0].bytes, session.directions[1].bytes], [38 + 14_000, 38 + 7_000]);
    fixture.lab.wait_ms(20);
    let counters = fixture.lab.engine.shard_state.counters();
    assert!(counters.fastpath_packets >= 207, "{counters:?}");
    // Packets forwarded by the engine are added to those of the fast path.
    assert_eq!(fixture.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(fixture.only_session().directions[0].packets, 142);
    assert!(fixture.forward_on_fastpath(&tuple), "its lane goes on");
    let traffic: Vec<_> = fixture.lab.engine.shard_state.fastpath_traffic().collect();
    assert_eq!((traffic[0].0, traffic[1].0), (OUT, IN));
    assert_eq!(
        (traffic[0].1.rx_packets, traffic[0].1.tx_bytes),
        (traffic[1].1.tx_packets, traffic[1].1.rx_bytes)
    );
}

#[test]
fn session_without_place_in_index_is_counted_once() {
    // Fails if the session is not counted, is counted for each packet, or stays in the engine once there is room.
    let mut fixture = FastPathLab::new();
    let fill_index = |word| {
        fixture
            .fastpath
            .flow_hash_index
            .iter()
            .for_each(|it| it.store(word, std::sync::atomic::Ordering::Relaxed));
    };
    for (word, exchanges) in [(u64::MAX, 3), (0, 1)] {
        fill_index(word);
        for _ in 0..exchanges {
            assert_eq!(fixture.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
            assert_eq!(fixture.lab.verdict(IN, udp(false, 4000, 53, 10)), Verdict::Transmit(OUT));
            fixture.lab.wait_ms(100);
        }
        assert_eq!(fixture.lab.engine.shard_state.counters().sessions_refused_by_fastpath_index, 1);
    }
    assert!(fixture.forward_on_fastpath(&flow_tuple(proto::UDP, 4000, 53)));
}

#[test]
fn nat_sessions_match_their_arrival_tuples() {
    // Fails if a direction is not matched by the tuple that its packets arrive with, or is matched by another
    // tuple.
    let mut fixture = FastPathLab::new();
    fixture.lab.set_policy(&super::nat::pool_nat_policy());
    let (_, query) = fixture.lab.process(OUT, udp(true, 4000, 53, 10));
    let public = super::nat::parse_output(&query).tuple;
    let reply = super::nat::packet_for_tuple(&public.reversed(), 0, (0, 0));
    assert_eq!(fixture.lab.verdict(IN, reply), Verdict::Transmit(OUT));
    let tuple = flow_tuple(proto::UDP, 4000, 53);
    assert!(fixture.forward_on_fastpath(&tuple) && fixture.forward_on_fastpath(&public.reversed()));
    assert!(!fixture.forward_on_fastpath(&tuple.reversed()) && !fixture.forward_on_fastpath(&public));
    assert_eq!(fixture.only_session().directions.map(|direction| direction.packets), [2, 2]);
    assert_eq!(
        fixture
            .lab
            .engine
            .shard_state
            .clear_sessions_without_resets(0, 1000, &SessionFilter::default(), fixture.lab.now)
            .1,
        1
    );
    assert!(!fixture.forward_on_fastpath(&tuple) && !fixture.forward_on_fastpath(&public.reversed()));
}

#[test]
fn state_changes_unoffload_sessions() {
    // Fails if any of these changes leaves the session in the fast path.
    type Change = fn(&mut FastPathLab);
    let changes: [(&str, Change); 6] = [
        ("policy", |fixture| fixture.lab.set_policy(POLICY)),
        ("no policy", |fixture| drop(fixture.lab.engine.withdraw_policy())),
        ("routes", |fixture| {
            fixture.lab.set_routes(RoutingSetup { inside_mtu: 1400, ..RoutingSetup::default() })
        }),
        ("ports", |fixture| fixture.lab.engine.shard_state.set_fastpath_ports(PortSet::default())),
        ("ageing", |fixture| {
            fixture
                .lab
                .engine
                .shard_state
                .set_table_pressure(TablePressure { aggressive_ageing: true, ..TablePressure::default() });
            fixture.lab.engine.sweep_expired(fixture.lab.now);
        }),
        ("clear", |fixture| {
            assert_eq!(
                fixture
                    .lab
                    .engine
                    .shard_state
                    .clear_sessions_without_resets(0, 1000, &SessionFilter::default(), fixture.lab.now)
                    .1,
                1
            )
        }),
    ];
    for (label, change) in changes {
        let mut fixture = FastPathLab::new();
        let tuple = fixture.open_udp_flow(4000);
        assert!(fixture.forward_on_fastpath(&tuple), "{label}");
        change(&mut fixture);
        assert!(!fixture.forward_on_fastpath(&tuple), "{label}");
    }
}

#[test]
fn each_direction_returns_after_related_change() {
    let mut fixture = FastPathLab::new();
    let tuple = fixture.open_udp_flow(4000);
    let offloaded =
        |fixture: &FastPathLab| [tuple, tuple.reversed()].map(|it| fixture.forward_on_fastpath(&it));
    fixture.lab.set_routes(RoutingSetup::default());
    assert_eq!(offloaded(&fixture), [true; 2]);
    fixture.lab.set_routes(RoutingSetup { inside_mtu: 1400, ..RoutingSetup::default() });
    assert_eq!(fixture.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(offloaded(&fixture), [true, false]);
    assert_eq!(fixture.lab.verdict(IN, udp(false, 4000, 53, 10)), Verdict::Transmit(OUT));
    assert_eq!(offloaded(&fixture), [true; 2]);
}

#[test]
fn close_is_checked_against_fastpath_sequence_numbers() {
    // Fails if the sequence numbers seen by the fast path are lost. After 3 GB, the RST would be out of
    // window.
    let mut fixture = FastPathLab::new();
    fixture.lab.connect(4000, 80);
    assert_eq!(fixture.lab.verdict(IN, tcp(false, 4000, 80, ACK, 5001, 1001, 10)), Verdict::Transmit(OUT));
    let tuple = flow_tuple(proto::TCP, 4000, 80);
    let (mut client_seq, mut round) = (1001u32, 0);
    while round < 3_000 {
        client_seq = client_seq.wrapping_add(1_000_000);
        assert!(fixture.fastpath.simulate_forward(&tuple, 1_000_000, Some((client_seq, 5011, 60_000))));
        assert!(fixture.fastpath.simulate_forward(&tuple.reversed(), 40, Some((5011, client_seq, 60_000))));
        round += 1;
        if round % 500 == 0 {
            fixture.lab.wait_ms(1_000);
        }
    }
    let stale_rst = fixture.lab.verdict(OUT, tcp(true, 4000, 80, RST, 1001, 0, 0));
    assert_eq!(drop_reason(stale_rst), DropReason::TcpRstOutOfWindow);
    assert_eq!(
        fixture.lab.verdict(OUT, tcp(true, 4000, 80, FIN | ACK, client_seq, 5011, 0)),
        Verdict::Transmit(IN)
    );
    assert_eq!(fixture.only_session().state, State::HalfClosed);
    assert!(fixture.fastpath.simulate_forward(&tuple.reversed(), 40, None), "the server may go on");
    assert_eq!(fixture.lab.verdict(IN, tcp(false, 4000, 80, RST, 5011, 0, 0)), Verdict::Transmit(OUT));
    assert_eq!(
        fixture.only_session().state,
        State::Reset,
        "it is exactly where the lane has seen the server"
    );
}

#[test]
fn entry_reuse_waits_for_grace_period() {
    // Fails if an entry is reused without a grace period. A packet still in the XDP program could then be
    // forwarded as part of another session.
    let mut fixture = FastPathLab::new();
    let old = fixture.open_udp_flow(4000);
    assert!(fixture.forward_on_fastpath(&old));
    fixture.lab.engine.shard_state.clear_sessions_without_resets(
        0,
        1000,
        &SessionFilter::default(),
        fixture.lab.now,
    );
    let new = fixture.open_udp_flow(4001);
    assert!(!fixture.forward_on_fastpath(&new) && !fixture.forward_on_fastpath(&old));
    fixture.lab.wait_ms(1_000);
    assert_eq!(fixture.lab.verdict(OUT, udp(true, 4001, 53, 10)), Verdict::Transmit(IN));
    assert!(fixture.forward_on_fastpath(&new) && !fixture.forward_on_fastpath(&old));
    // The old flow gets a different slot, whose fast path entry has never been used.
    let old = fixture.open_udp_flow(4000);
    assert!(fixture.forward_on_fastpath(&old) && fixture.forward_on_fastpath(&new));
}

#[test]
fn end_event_includes_fastpath_counters() {
    // Fails if a session's end is logged before the fast path's counters are collected.
    let mut fixture = FastPathLab::new();
    fixture.lab.engine.shard_state.set_has_session_watcher(true);
    let tuple = fixture.open_udp_flow(4000);
    (0..5).for_each(|_| assert!(fixture.forward_on_fastpath(&tuple)));
    fixture.lab.engine.shard_state.clear_sessions_without_resets(
        0,
        1000,
        &SessionFilter::default(),
        fixture.lab.now,
    );
    let mut ended = None;
    fixture.lab.engine.shard_state.take_events(&mut |event| {
        if let EngineEvent::Session(SessionEvent {
            kind: SessionEventKind::Ended(_),
            packets_by_direction,
            bytes_by_direction,
            ..
        }) = event
        {
            ended = Some((packets_by_direction, bytes_by_direction));
        }
    });
    assert_eq!(ended, Some(([6, 1], [538, 38])));
}
