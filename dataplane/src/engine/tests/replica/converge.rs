//! Property tests that all nodes converge on the same sessions, however records are reordered, duplicated or
//! delayed.

use super::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// One step of a generated history.
#[derive(Clone, Copy, Debug)]
enum HistoryStep {
    /// A node processes a packet of a flow. `from_client` means client to server, and `kind` selects the type
    /// of packet.
    Packet { node: u16, flow: u8, from_client: bool, kind: u8 },
    /// Moves one node's pending records for another node into `sent_records`.
    Send { from: u16, to: u16 },
    /// Delivers a record from `sent_records`. The record stays there, so it can be delivered again.
    Deliver { index: usize },
    /// An operator clears one flow on every node.
    Clear { flow: u8 },
    /// Advances the clock on all nodes.
    Wait { ms: u64 },
}

fn step_strategy(nodes: u16, with_clears: bool) -> impl Strategy<Value = HistoryStep> {
    let node = 1..=nodes;
    let clear_weight = if with_clears { 1 } else { 0 };
    prop_oneof![
        6 => (node.clone(), 0..3u8, any::<bool>(), 0..8u8)
            .prop_map(|(node, flow, from_client, kind)| HistoryStep::Packet { node, flow, from_client, kind }),
        6 => (node.clone(), node).prop_map(|(from, to)| HistoryStep::Send { from, to }),
        8 => any::<usize>().prop_map(|index| HistoryStep::Deliver { index }),
        1 => (1..40u64).prop_map(|ms| HistoryStep::Wait { ms }),
        clear_weight => (0..3u8).prop_map(|flow| HistoryStep::Clear { flow }),
    ]
}

/// Builds a packet of a flow. Flows 0 and 1 are TCP, and flow 2 is UDP. Flow 1 has two connections with
/// different sequence numbers.
fn packet(flow: u8, from_client: bool, kind: u8) -> Vec<u8> {
    let port = 4000 + u16::from(flow);
    if flow == 2 {
        return udp(from_client, port, 7777, 1);
    }
    let (client, server) = if kind & 4 != 0 && flow == 1 { (91_000, 95_000) } else { (1000, 5000) };
    match (from_client, kind & 3) {
        (true, 0) => tcp(true, port, 80, SYN, client, 0, 0),
        (false, 0) => tcp(false, port, 80, SYN | ACK, server, client + 1, 0),
        (true, 1) => tcp(true, port, 80, ACK, client + 1, server + 1, 0),
        (false, 1) => tcp(false, port, 80, ACK, server + 1, client + 1, 0),
        (true, 2) => tcp(true, port, 80, FIN | ACK, client + 1, server + 1, 0),
        (false, 2) => tcp(false, port, 80, FIN | ACK, server + 1, client + 1, 0),
        (true, _) => tcp(true, port, 80, RST, client + 1, 0, 0),
        (false, _) => tcp(false, port, 80, ACK, server + 1, client + 2, 0),
    }
}

struct ClusterSimulation {
    cluster: EngineCluster,
    /// Every record sent so far: sender, receiver, record, and whether it has been delivered.
    sent_records: Vec<(u16, u16, ReplicationRecord, bool)>,
}

impl ClusterSimulation {
    fn send(&mut self, from: u16, to: u16) {
        let records = self.cluster.read_records(from, to);
        self.sent_records.extend(records.into_iter().map(|record| (from, to, record, false)));
    }

    fn deliver(&mut self, index: usize) {
        let Some((from, to, record, is_delivered)) = self.sent_records.get_mut(index) else { return };
        *is_delivered = true;
        let (from, to, record) = (*from, *to, *record);
        self.cluster.apply(from, to, &record);
    }

    fn run(&mut self, step: HistoryStep) {
        let nodes = self.cluster.nodes.len() as u16;
        match step {
            HistoryStep::Packet { node, flow, from_client, kind } => {
                let port = if from_client { OUT } else { IN };
                self.cluster.node(node).verdict(port, packet(flow, from_client, kind));
            }
            HistoryStep::Send { from, to } if from != to => self.send(from, to),
            HistoryStep::Send { .. } => (),
            HistoryStep::Deliver { index } if !self.sent_records.is_empty() => {
                self.deliver(index % self.sent_records.len())
            }
            HistoryStep::Deliver { .. } => (),
            HistoryStep::Clear { flow } => {
                let port = 4000 + u16::from(flow);
                let filter = SessionFilter {
                    source_port: Some(PortFilter { first_port: port, last_port: port }),
                    ..Default::default()
                };
                for node in 1..=nodes {
                    let lab = self.cluster.node(node);
                    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now);
                }
            }
            HistoryStep::Wait { ms } => self.cluster.nodes.iter_mut().for_each(|lab| lab.wait_ms(ms)),
        }
    }

    /// Delivers all undelivered records, newest first, and then lets the nodes exchange the remaining
    /// changes.
    fn deliver_remaining(&mut self) {
        for index in (0..self.sent_records.len()).rev() {
            if !self.sent_records[index].3 {
                self.deliver(index);
            }
        }
        for _ in 0..5 {
            self.cluster.replicate();
            self.cluster.nodes.iter_mut().for_each(|lab| lab.engine.sweep_expired(lab.now));
        }
        self.cluster.replicate();
    }
}

const INVALIDATE_ON_CLOSE: &str = "\n[tcp]\nfin_invalidate = true\nrst_invalidate = true\n";

fn check_convergence(
    nodes: u16,
    steps: &[HistoryStep],
    invalidate_on_close: bool,
) -> Result<(), TestCaseError> {
    let policy =
        if invalidate_on_close { format!("{POLICY}{INVALIDATE_ON_CLOSE}") } else { POLICY.to_owned() };
    let mut simulation =
        ClusterSimulation { cluster: EngineCluster::with_policy(nodes, &policy), sent_records: Vec::new() };
    steps.iter().for_each(|step| simulation.run(*step));
    simulation.deliver_remaining();
    let fields = simulation.cluster.verified_fields();
    for other in &fields[1..] {
        prop_assert_eq!(other, &fields[0]);
    }
    Ok(())
}

/// Uses a fixed seed, so every run tests the same histories. Set `PROPTEST_CASES` for more histories, or
/// `PROPTEST_RNG_SEED` for different ones.
fn fixed_seed_config() -> ProptestConfig {
    let defaults = ProptestConfig::default();
    let rng_seed = match defaults.rng_seed {
        RngSeed::Random => RngSeed::Fixed(1),
        fixed => fixed,
    };
    ProptestConfig { max_shrink_iters: 3000, failure_persistence: None, rng_seed, ..defaults }
}

proptest! {
    #![proptest_config(fixed_seed_config())]

    /// Fails if a merge depends on the order, a deletion can be undone, or a collision is resolved twice.
    #[test]
    fn two_nodes_converge(steps in prop::collection::vec(step_strategy(2, false), 1..60), invalidate_on_close: bool) {
        check_convergence(2, &steps, invalidate_on_close)?;
    }

    /// Fails if nodes diverge because they receive records in different orders. Possible causes are a
    /// deletion whose effect depends on its arrival time, a deferred record that is forgotten, or a discarded
    /// session that is not replaced.
    #[test]
    fn three_nodes_converge(steps in prop::collection::vec(step_strategy(3, false), 1..80), invalidate_on_close: bool) {
        check_convergence(3, &steps, invalidate_on_close)?;
    }

    /// Fails if clearing the winner of a collision makes the losing session survive on some nodes and vanish
    /// on others.
    #[test]
    fn three_nodes_converge_with_clears(steps in prop::collection::vec(step_strategy(3, true), 1..80)) {
        check_convergence(3, &steps, false)?;
    }
}
