//! In-process benchmarks of the per-packet cost of established and replicated sessions. Run them manually in
//! release mode: `cargo test --release -p tidegate-dataplane -- --ignored --nocapture cost_of`.

use super::*;

/// Number of connections, chosen so that their sessions do not fit in the L2 cache.
const FLOWS: u16 = 50_000;
/// Number of rounds. In each round, every connection carries one segment and its ACK.
const ROUNDS: u32 = 40;

/// Sends one segment and one ACK for every connection, in full batches. Returns the processing time in ns.
fn round(lab: &mut EngineLab, n: u32) -> u64 {
    let mut sent = 0;
    for first in (1..=FLOWS).step_by(BATCH_MAX / 2) {
        let ports = first..=first.saturating_add(BATCH_MAX as u16 / 2 - 1).min(FLOWS);
        let mut frames: Vec<FrameBuffer> = ports
            .flat_map(|sport| {
                let seq = 1001 + n * 10;
                [
                    FrameBuffer::new(OUT, tcp(true, sport, 80, ACK, seq, 5001, 10)),
                    FrameBuffer::new(IN, tcp(false, sport, 80, ACK, 5001, seq + 10, 0)),
                ]
            })
            .collect();
        let mut verdicts = ArrayVec::new();
        #[expect(clippy::disallowed_methods, reason = "a measurement, run by hand")]
        let start = std::time::Instant::now();
        lab.engine.process(&mut frames, &mut verdicts, lab.now);
        sent += start.elapsed().as_nanos() as u64;
        assert!(verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_))));
    }
    sent
}

#[test]
#[ignore = "measurement"]
fn cost_of_an_established_tcp_packet() {
    let mut lab = EngineLab::new(POLICY, 65_536);
    (1..=FLOWS).for_each(|sport| lab.connect(sport, 80));
    let packets = u64::from(FLOWS) * 2;
    let mut best = u64::MAX;
    for n in 0..ROUNDS {
        best = best.min(round(&mut lab, n) / packets);
    }
    println!("established TCP, {FLOWS} connections: {best} ns a packet (best of {ROUNDS} rounds)");
}

/// Builds a node with `count` sessions replicated from node 1. Also returns the mean time to apply one, in
/// ns.
fn told(count: u32) -> (EngineLab, u64) {
    let mut teller = EngineLab::of_node(1, POLICY);
    teller.engine.enable_replication(ReplicationConfig::default()).unwrap();
    teller.verdict(OUT, udp(true, 1, 1, 10));
    let first = teller.engine.book.copy(crate::table::SlotId(0), teller.now).unwrap();
    let mut lab = EngineLab::with(POLICY, count + count / 3, 2);
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    let copy = |n: u32| {
        let mut copy = first;
        (copy.birth.tuple.src_port, copy.birth.tuple.dst_port) = ports(n);
        copy.birth.id.counter += u64::from(n);
        copy
    };
    let mut applying = 0;
    for first in (0..count).step_by(32) {
        let copies: Vec<_> = (first..count.min(first + 32)).map(copy).collect();
        #[expect(clippy::disallowed_methods, reason = "a measurement, run by hand")]
        let start = std::time::Instant::now();
        for copy in &copies {
            let teller = crate::session::owner::Boot { node: 1, boot: 7 };
            assert_eq!(lab.engine.book.apply_copy(Peer(0), teller, 1, copy, lab.now), Applied::New);
        }
        applying += start.elapsed().as_nanos() as u64;
    }
    (lab, applying / u64::from(count))
}

/// Returns the client and server ports of flow number `n`.
fn ports(n: u32) -> (u16, u16) {
    ((1 + n % 60_000) as u16, (1000 + n / 60_000) as u16)
}

/// Measures the cost of a takeover: one packet for each of 1000 replicas that this node has never forwarded
/// for.
#[test]
#[ignore = "measurement"]
fn cost_of_first_packets_of_copies() {
    for count in [1_000, 1_000_000] {
        let (mut lab, apply_ns) = told(count);
        // This stride visits every session when there are 1000, and widely spaced ones when there are a
        // million.
        let mut replies = (0..1000u32).map(|n| ports(n * 617 % 1000 * (count / 1000)));
        let mut spent = 0;
        loop {
            let frame = |(cport, sport)| FrameBuffer::new(IN, udp(false, cport, sport, 10));
            let mut frames: Vec<FrameBuffer> = replies.by_ref().take(BATCH_MAX).map(frame).collect();
            if frames.is_empty() {
                break;
            }
            let mut verdicts = ArrayVec::new();
            #[expect(clippy::disallowed_methods, reason = "a measurement, run by hand")]
            let start = std::time::Instant::now();
            lab.engine.process(&mut frames, &mut verdicts, lab.now);
            spent += start.elapsed().as_nanos() as u64;
            assert!(verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_))));
        }
        println!(
            "{count} copies: {apply_ns} ns to take one, {} ns for the first packet of one",
            spent / 1000
        );
    }
}
