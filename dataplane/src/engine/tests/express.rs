//! The express lane, as far as the engine has to do with it. What the XDP program does is a stand-in here
//! (`ExpressMemory::forward`); the real one is held to the same by `dataplane/xdp/tests/express.rs`.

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

    /// A UDP flow with an answer.
    fn datagrams(&mut self, cport: u16) -> Tuple {
        assert_eq!(self.lab.verdict(OUT, udp(true, cport, 53, 10)), Verdict::Transmit(IN));
        assert!(!self.goes(&flow(proto::UDP, cport, 53)), "nobody has answered");
        assert_eq!(self.lab.verdict(IN, udp(false, cport, 53, 10)), Verdict::Transmit(OUT));
        flow(proto::UDP, cport, 53)
    }

    /// Whether a packet goes by the lane; it has 100 bytes.
    fn goes(&self, tuple: &Tuple) -> bool {
        self.lanes.forward(tuple, 100, None)
    }

    fn only(&self) -> SessionView {
        self.lab.only()
    }
}

#[test]
fn what_the_lane_carries_is_the_sessions() {
    // Red when packets, bytes or the last packet of the lane are lost, or counted twice.
    let mut x = ExpressLab::new();
    let tuple = x.datagrams(4000);
    for _ in 0..70 {
        // The policy's timeout for DNS is shorter than all of them together.
        x.lab.wait_ms(1_000);
        assert!(x.goes(&tuple) && x.goes(&tuple.reversed()) && x.goes(&tuple));
    }
    let shown = x.only();
    assert_eq!([shown.wings[0].packets, shown.wings[1].packets], [1 + 140, 1 + 70]);
    assert_eq!([shown.wings[0].bytes, shown.wings[1].bytes], [38 + 14_000, 38 + 7_000]);
    x.lab.wait_ms(20);
    let counters = x.lab.engine.book.counters();
    assert!(counters.express_packets >= 207, "{counters:?}");
    // The engine's own packets count beside those of the lane.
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
    // Red when one of the two directions is not found by the ends that its packets come with, or by others.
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
    // Red when one of them is forgotten: the session would go on as before.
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
    // Red when one change ends the lane for good.
    let mut x = ExpressLab::new();
    let tuple = x.datagrams(4000);
    x.lab.routes(LabRoutes::default());
    assert_eq!(x.lab.verdict(OUT, udp(true, 4000, 53, 10)), Verdict::Transmit(IN));
    assert!(x.goes(&tuple), "no answer may ever come again");
    assert!(x.goes(&tuple.reversed()));
}

#[test]
fn what_ends_a_connection_is_judged_by_what_the_lane_has_seen() {
    // Red when the positions of the lane are lost: after three gigabytes the reset would be out of its window.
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
    // Red when a packet that is on its way by a lane could leave as one of another session.
    let mut x = ExpressLab::new();
    let old = x.datagrams(4000);
    assert!(x.goes(&old));
    x.lab.engine.book.clear(0, 1000, &SessionFilter::default(), x.lab.now);
    let new = x.datagrams(4001);
    assert!(!x.goes(&new) && !x.goes(&old));
    x.lab.wait_ms(1_000);
    assert_eq!(x.lab.verdict(OUT, udp(true, 4001, 53, 10)), Verdict::Transmit(IN));
    assert!(x.goes(&new) && !x.goes(&old));
    // The old one gets another slot, and with it a lane that never had a session.
    let old = x.datagrams(4000);
    assert!(x.goes(&old) && x.goes(&new));
}

#[test]
fn the_end_of_a_session_tells_all_that_went_by_the_lane() {
    // Red when a session is logged before the lane's packets are taken over.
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
