//! Tests for the engine's side of the XDP fast path. `ExpressMemory::forward` stands in for the XDP program,
//! and `dataplane/xdp/tests/express.rs` checks that the real program behaves the same way.

use super::*;
use crate::addr::Tuple;
use crate::express::ExpressMemory;
use crate::route::PortSet;

struct ExpressLab {
    lab: EngineLab,
    lanes: ExpressMemory,
}

fn flow(protocol: u8, cport: u16, sport: u16) -> Tuple {
    Tuple { src: ip(CLIENT), dst: ip(SERVER), src_port: cport, dst_port: sport, protocol }
}

impl ExpressLab {
    fn new() -> ExpressLab {
        let mut lab = EngineLab::new(&format!("{POLICY}[tcp]\nrst_sequence_check = true\n"), 1000);
        let lanes = ExpressMemory::of_test(1000);
        lab.engine.book.open_express(lanes);
        lab.engine.book.set_express_ports([OUT, IN].into_iter().collect());
        ExpressLab { lab, lanes }
    }

    /// Creates a UDP flow that has seen a reply, and returns its tuple.
    fn datagrams(&mut self, cport: u16) -> Tuple {
        assert_eq!(self.lab.verdict(OUT, udp(true, cport, 53, 10)), Verdict::Transmit(IN));
        assert!(!self.goes(&flow(proto::UDP, cport, 53)), "nobody has answered");
        assert_eq!(self.lab.verdict(IN, udp(false, cport, 53, 10)), Verdict::Transmit(OUT));
        flow(proto::UDP, cport, 53)
    }

    /// Offers a 100-byte packet to the fast path. Returns true if the fast path forwards it.
    fn goes(&self, tuple: &Tuple) -> bool {
        self.lanes.forward(tuple, 100, None)
    }

    fn only(&self) -> SessionView {
        self.lab.only()
    }
}

#[test]
fn what_the_lane_carries_is_the_sessions() {
    // Fails if the fast path's packet counts, byte counts or last-seen time are lost or counted twice.
    let mut x = ExpressLab::new();
    let tuple = x.datagrams(4000);
    for _ in 0..70 {
        // The waits add up to more than the policy's timeout for DNS.
        x.lab.wait_ms(1_000);
        assert!(x.goes(&tuple) && x.goes(&tuple.reversed()) && x.goes(&tuple));
    }
    let shown = x.only();
    assert_eq!([shown.wings[0].packets, shown.wings[1].packets], [1 + 140, 1 + 70]);
    assert_eq!([shown.wings[0].bytes, shown.wings[1].bytes], [38 + 14_000, 38 + 7_000]);
    x.lab.wait_ms(20);
    let counters = x.lab.engine.book.counters();
    assert!(counters.express_packets >= 207, "{counters:?}");
    // Packets forwarded by the engine are added to those of the fast path.
    assert_eq!(x.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert_eq!(x.only().wings[0].packets, 142);
    assert!(x.goes(&tuple), "its lane goes on");
    let traffic: Vec<_> = x.lab.engine.book.express_traffic().collect();
    assert_eq!((traffic[0].0, traffic[1].0), (OUT, IN));
    assert_eq!(
        (traffic[0].1.rx_packets, traffic[0].1.tx_bytes),
        (traffic[1].1.tx_packets, traffic[1].1.rx_bytes)
    );
}

#[test]
fn translated_sessions_go_by_the_lane_with_their_own_ends() {
    // Fails if a direction is not matched by the tuple that its packets arrive with, or is matched by another
    // tuple.
    let mut x = ExpressLab::new();
    x.lab.policy(&super::nat::by_pool());
    let (_, query) = x.lab.pass(OUT, udp(true, 4000, 53, 10));
    let outside = super::nat::left(&query).tuple;
    let answer = super::nat::between(&outside.reversed(), 0, (0, 0));
    assert_eq!(x.lab.verdict(IN, answer), Verdict::Transmit(OUT));
    let tuple = flow(proto::UDP, 4000, 53);
    assert!(x.goes(&tuple) && x.goes(&outside.reversed()));
    assert!(!x.goes(&tuple.reversed()) && !x.goes(&outside));
    assert_eq!(x.only().wings.map(|wing| wing.packets), [2, 2]);
    assert_eq!(x.lab.engine.book.clear(0, 1000, &SessionFilter::default(), x.lab.now).1, 1);
    assert!(!x.goes(&tuple) && !x.goes(&outside.reversed()));
}

#[test]
fn nothing_goes_by_the_lane_after_a_change() {
    // Fails if any of these changes leaves the session in the fast path.
    type Change = fn(&mut ExpressLab);
    let changes: [(&str, Change); 6] = [
        ("policy", |x| x.lab.policy(POLICY)),
        ("no policy", |x| drop(x.lab.engine.withdraw_policy())),
        ("routes", |x| x.lab.routes(LabRoutes { inside_mtu: 1400, ..LabRoutes::default() })),
        ("ports", |x| x.lab.engine.book.set_express_ports(PortSet::default())),
        ("ageing", |x| {
            x.lab.engine.book.set_pressure(Pressure { aggressive: true, ..Pressure::default() });
            x.lab.engine.sweep(x.lab.now);
        }),
        ("clear", |x| {
            assert_eq!(x.lab.engine.book.clear(0, 1000, &SessionFilter::default(), x.lab.now).1, 1)
        }),
    ];
    for (what, change) in changes {
        let mut x = ExpressLab::new();
        let tuple = x.datagrams(4000);
        assert!(x.goes(&tuple), "{what}");
        change(&mut x);
        assert!(!x.goes(&tuple), "{what}");
    }
}

#[test]
fn a_session_is_let_in_again_after_a_change_of_routes() {
    // Fails if a route change removes the session from the fast path permanently.
    let mut x = ExpressLab::new();
    let tuple = x.datagrams(4000);
    x.lab.routes(LabRoutes::default());
    assert_eq!(x.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert!(x.goes(&tuple), "no answer may ever come again");
    assert!(x.goes(&tuple.reversed()));
}

#[test]
fn what_ends_a_connection_is_judged_by_what_the_lane_has_seen() {
    // Fails if the sequence numbers seen by the fast path are lost. After 3 GB, the RST would be out of
    // window.
    let mut x = ExpressLab::new();
    x.lab.connect(4000, 80);
    assert_eq!(x.lab.verdict(IN, tcp(false, 4000, 80, ACK, 5001, 1001, 10)), Verdict::Transmit(OUT));
    let tuple = flow(proto::TCP, 4000, 80);
    let (mut sent, mut turn) = (1001u32, 0);
    while turn < 3_000 {
        sent = sent.wrapping_add(1_000_000);
        assert!(x.lanes.forward(&tuple, 1_000_000, Some((sent, 5011, 60_000))));
        assert!(x.lanes.forward(&tuple.reversed(), 40, Some((5011, sent, 60_000))));
        turn += 1;
        if turn % 500 == 0 {
            x.lab.wait_ms(1_000);
        }
    }
    let old = x.lab.verdict(OUT, tcp(true, 4000, 80, RST, 1001, 0, 0));
    assert_eq!(dropped(old), DropReason::TcpRstOutOfWindow);
    assert_eq!(x.lab.verdict(OUT, tcp(true, 4000, 80, FIN | ACK, sent, 5011, 0)), Verdict::Transmit(IN));
    assert_eq!(x.only().state, State::HalfClosed);
    assert!(x.lanes.forward(&tuple.reversed(), 40, None), "the server may go on");
    assert_eq!(x.lab.verdict(IN, tcp(false, 4000, 80, RST, 5011, 0, 0)), Verdict::Transmit(OUT));
    assert_eq!(x.only().state, State::Reset, "it is exactly where the lane has seen the server");
}

#[test]
fn a_lane_rests_before_it_gets_another_session() {
    // Fails if an entry is reused without a grace period. A packet still in the XDP program could then be
    // forwarded as part of another session.
    let mut x = ExpressLab::new();
    let old = x.datagrams(4000);
    assert!(x.goes(&old));
    x.lab.engine.book.clear(0, 1000, &SessionFilter::default(), x.lab.now);
    let new = x.datagrams(4001);
    assert!(!x.goes(&new) && !x.goes(&old));
    x.lab.wait_ms(1_000);
    assert_eq!(x.lab.verdict(OUT, udp(true, 4001, 53, 10)), Verdict::Transmit(IN));
    assert!(x.goes(&new) && !x.goes(&old));
    // The old flow gets a different slot, whose fast path entry has never been used.
    let old = x.datagrams(4000);
    assert!(x.goes(&old) && x.goes(&new));
}

#[test]
fn the_end_of_a_session_tells_all_that_went_by_the_lane() {
    // Fails if a session's end is logged before the fast path's counters are collected.
    let mut x = ExpressLab::new();
    x.lab.engine.book.set_watched(true);
    let tuple = x.datagrams(4000);
    (0..5).for_each(|_| assert!(x.goes(&tuple)));
    x.lab.engine.book.clear(0, 1000, &SessionFilter::default(), x.lab.now);
    let mut ended = None;
    x.lab.engine.book.take_events(&mut |event| {
        if let Event::Session(SessionEvent { what: Happened::Ended(_), packets, bytes, .. }) = event {
            ended = Some((packets, bytes));
        }
    });
    assert_eq!(ended, Some(([6, 1], [538, 38])));
}
