//! J7: a complete transfer between two honest endpoints must never violate the window bounds, despite loss
//! and reordering on both sides of the node.

use super::*;
use proptest::prelude::*;
use std::collections::BTreeSet;

const SEGMENT_BYTES: u32 = 1460;
const WINDOW_SCALE: u8 = 7;

/// A lossy network path. The next segment to arrive is any of the `reorder_depth` oldest segments in flight.
struct LossyPath {
    in_flight: Vec<TcpHeaderFields>,
    reorder_depth: usize,
    loss_percent: u32,
}

impl LossyPath {
    fn next_arrival(&mut self, random: &mut impl FnMut() -> u32) -> Option<TcpHeaderFields> {
        if self.in_flight.is_empty() {
            return None;
        }
        let n = random() as usize % self.reorder_depth.min(self.in_flight.len());
        let tcp = self.in_flight.remove(n);
        (random() % 100 >= self.loss_percent).then_some(tcp)
    }
}

/// The receiving endpoint: the data received so far, and the window that its application leaves open.
struct TcpReceiver {
    rcv_nxt: u32,
    out_of_order: BTreeSet<u32>,
    window_edge: u32,
    window_max: u32,
}

impl TcpReceiver {
    fn receive(&mut self, tcp: &TcpHeaderFields, random: &mut impl FnMut() -> u32) -> TcpHeaderFields {
        if tcp.seq.wrapping_sub(self.rcv_nxt) < 1 << 30 {
            self.out_of_order.insert(tcp.seq);
        }
        while self.out_of_order.remove(&self.rcv_nxt) {
            self.rcv_nxt = self.rcv_nxt.wrapping_add(SEGMENT_BYTES);
        }
        // The window opens and closes as the application reads, but its right edge never moves back.
        let open_window = self.window_edge.wrapping_sub(self.rcv_nxt);
        let window = open_window.max(random() % (self.window_max + 1)) >> WINDOW_SCALE;
        self.window_edge = self.rcv_nxt.wrapping_add(window << WINDOW_SCALE);
        TcpHeaderFields {
            flags: ACK,
            seq: 5001,
            ack: self.rcv_nxt,
            window: window as u16,
            ..TcpHeaderFields::default()
        }
    }
}

/// Sends `segments` segments from the client to the server. Every segment and acknowledgement passes through
/// the node.
fn run_transfer(
    seed: u32,
    isn: u32,
    segments: u32,
    reorder_depth: usize,
    loss_percent: u32,
    window_max: u32,
) {
    let mut rng = tidegate_test_support::SeededRng::new(seed.into());
    let mut random = move || rng.below(1_u32 << 28);
    let scaled = |tcp: TcpHeaderFields| TcpHeaderFields { window_scale: Some(WINDOW_SCALE), ..tcp };
    let mut conn = TestConnection::from_first_segment(&scaled(seg(SYN, isn, 0, 0)));
    let first = isn.wrapping_add(1);
    conn.observe(Reply, &scaled(seg(SYN | ACK, 5000, first, 0)));
    conn.observe(Original, &seg(ACK, first, 5001, 0));
    let path = || LossyPath { in_flight: Vec::new(), reorder_depth, loss_percent };
    // Client to node, node to server, server to node, node to client.
    let [mut client_to_node, mut node_to_server, mut server_to_node, mut node_to_client] =
        [path(), path(), path(), path()];
    let end = first.wrapping_add(segments * SEGMENT_BYTES);
    let (mut snd_nxt, mut snd_una, mut window_edge) = (first, first, first.wrapping_add(60_000));
    let mut server = TcpReceiver {
        rcv_nxt: first,
        out_of_order: BTreeSet::new(),
        window_edge: first.wrapping_add(60_000),
        window_max,
    };
    let data = |seq| TcpHeaderFields { payload_len: SEGMENT_BYTES as u16, ..seg(ACK, seq, 5001, 0) };
    for step in 0..1_000_000u32 {
        if snd_una == end {
            return;
        }
        let fits = window_edge.wrapping_sub(snd_nxt) >= SEGMENT_BYTES
            && (window_edge.wrapping_sub(snd_nxt) as i32) > 0;
        if snd_nxt != end && fits {
            client_to_node.in_flight.push(data(snd_nxt));
            snd_nxt = snd_nxt.wrapping_add(SEGMENT_BYTES);
        } else if step % 64 == 0 {
            // Retransmit the missing segment, or send a zero-window probe.
            client_to_node.in_flight.push(if snd_nxt == snd_una {
                seg(ACK, snd_una.wrapping_sub(1), 5001, 0)
            } else {
                data(snd_una)
            });
        }
        conn.now_ms += 1;
        for _ in 0..2 {
            if let Some(tcp) = client_to_node.next_arrival(&mut random) {
                let result = conn.observe(Original, &tcp);
                assert!(
                    matches!(result, TrackingResult::Accepted | TrackingResult::Learned),
                    "{result:?} {tcp:?} {conn:?}"
                );
                node_to_server.in_flight.push(tcp);
            }
            if let Some(tcp) = node_to_server.next_arrival(&mut random) {
                server_to_node.in_flight.push(server.receive(&tcp, &mut random));
            }
            if let Some(tcp) = server_to_node.next_arrival(&mut random) {
                let result = conn.observe(Reply, &tcp);
                assert!(
                    matches!(result, TrackingResult::Accepted | TrackingResult::Learned),
                    "{result:?} {tcp:?} {conn:?}"
                );
                node_to_client.in_flight.push(tcp);
            }
            if let Some(tcp) = node_to_client.next_arrival(&mut random) {
                snd_una = seq_max(snd_una, tcp.ack);
                window_edge =
                    seq_max(window_edge, tcp.ack.wrapping_add(u32::from(tcp.window) << WINDOW_SCALE));
            }
        }
    }
    panic!("the transfer does not end: {}", end.wrapping_sub(snd_una));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    // Fails if a bound is narrower than the window, is not scaled, or breaks when sequence numbers wrap.
    #[test]
    fn j7_valid_transfer_stays_in_window(
        seed: u32,
        isn: u32,
        reorder_depth in 1usize..40,
        loss_percent in 0u32..5,
        window_max in prop::sample::select(vec![8_000u32, 60_000, 400_000, 3_000_000]),
    ) {
        run_transfer(seed, isn, 3_000, reorder_depth, loss_percent, window_max);
    }
}
