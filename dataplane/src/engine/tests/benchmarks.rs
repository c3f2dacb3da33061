//! In-process benchmarks of the per-packet cost of established and replicated sessions. Run them manually in
//! release mode: `cargo test --release -p tidegate-dataplane -- --ignored --nocapture cost_of`.

use super::*;

/// Number of connections, chosen so that their sessions do not fit in the L2 cache.
const FLOW_COUNT: u16 = 50_000;
/// Number of rounds. In each round, every connection carries one segment and its ACK.
const ROUNDS: u32 = 40;

/// Sends one segment and one ACK for every connection, in full batches. Returns the processing time in ns.
fn time_round(lab: &mut EngineLab, n: u32) -> u64 {
    let mut elapsed_ns = 0;
    for first_port in (1..=FLOW_COUNT).step_by(BATCH_MAX / 2) {
        let ports = first_port..=first_port.saturating_add(BATCH_MAX as u16 / 2 - 1).min(FLOW_COUNT);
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
        lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
        elapsed_ns += start.elapsed().as_nanos() as u64;
        assert!(verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_))));
    }
    elapsed_ns
}

#[test]
#[ignore = "measurement"]
fn cost_of_established_tcp_packet() {
    let mut lab = EngineLab::new(POLICY, 65_536);
    (1..=FLOW_COUNT).for_each(|sport| lab.connect(sport, 80));
    let packets = u64::from(FLOW_COUNT) * 2;
    let mut best_ns = u64::MAX;
    for n in 0..ROUNDS {
        best_ns = best_ns.min(time_round(&mut lab, n) / packets);
    }
    println!("established TCP, {FLOW_COUNT} connections: {best_ns} ns a packet (best of {ROUNDS} rounds)");
}

/// Builds a node with `count` sessions replicated from node 1. Also returns the mean time to apply one, in
/// ns.
fn node_with_replicas(count: u32) -> (EngineLab, u64) {
    let mut origin_node = EngineLab::for_node(1, POLICY);
    origin_node.engine.enable_replication(ReplicationConfig::default()).unwrap();
    origin_node.verdict(OUT, udp(true, 1, 1, 10));
    let template = origin_node
        .engine
        .shard_state
        .replica_reader()
        .session_record(crate::table::SlotId(0), origin_node.now)
        .unwrap();
    let mut lab = EngineLab::with_capacity_and_node(POLICY, count + count / 3, 2);
    lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
    let make_record = |n: u32| {
        let mut record = template;
        (record.origin.tuple.src_port, record.origin.tuple.dst_port) = flow_ports(n);
        record.origin.id.creation_time_and_serial += u64::from(n);
        record
    };
    let mut total_apply_ns = 0;
    for batch_start in (0..count).step_by(32) {
        let records: Vec<_> = (batch_start..count.min(batch_start + 32)).map(make_record).collect();
        #[expect(clippy::disallowed_methods, reason = "a measurement, run by hand")]
        let start = std::time::Instant::now();
        for record in &records {
            let sender = crate::session::owner::NodeIncarnation { node: 1, incarnation: 7 };
            assert_eq!(
                lab.engine.shard_state.apply_session_record(PeerIndex(0), sender, 1, record, lab.now),
                ApplyOutcome::New
            );
        }
        total_apply_ns += start.elapsed().as_nanos() as u64;
    }
    (lab, total_apply_ns / u64::from(count))
}

/// Returns the client and server ports of flow number `n`.
fn flow_ports(n: u32) -> (u16, u16) {
    ((1 + n % 60_000) as u16, (1000 + n / 60_000) as u16)
}

/// Measures the cost of a takeover: one packet for each of 1000 replicas that this node has never forwarded
/// for.
#[test]
#[ignore = "measurement"]
fn cost_of_first_packet_per_replica() {
    for count in [1_000, 1_000_000] {
        let (mut lab, apply_ns) = node_with_replicas(count);
        // This stride visits every session when there are 1000, and widely spaced ones when there are a
        // million.
        let mut replies = (0..1000u32).map(|n| flow_ports(n * 617 % 1000 * (count / 1000)));
        let mut elapsed_ns = 0;
        loop {
            let frame = |(cport, sport)| FrameBuffer::new(IN, udp(false, cport, sport, 10));
            let mut frames: Vec<FrameBuffer> = replies.by_ref().take(BATCH_MAX).map(frame).collect();
            if frames.is_empty() {
                break;
            }
            let mut verdicts = ArrayVec::new();
            #[expect(clippy::disallowed_methods, reason = "a measurement, run by hand")]
            let start = std::time::Instant::now();
            lab.engine.process_batch(&mut frames, &mut verdicts, lab.now);
            elapsed_ns += start.elapsed().as_nanos() as u64;
            assert!(verdicts.iter().all(|v| matches!(v, Verdict::Transmit(_))));
        }
        println!(
            "{count} copies: {apply_ns} ns to take one, {} ns for the first packet of one",
            elapsed_ns / 1000
        );
    }
}
