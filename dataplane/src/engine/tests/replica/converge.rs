//! Property tests that all nodes converge on the same sessions, however records are reordered, duplicated or
//! delayed.

use super::*;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

/// One step of a generated history.
#[derive(Clone, Copy, Debug)]
enum ConvergeStep {
    /// A node processes a packet of a flow. `up` means client to server, and `what` selects the kind of
    /// packet.
    Packet { node: u16, flow: u8, up: bool, what: u8 },
    /// Moves one node's pending records for another node into `bag`.
    Say { from: u16, to: u16 },
    /// Delivers a record from `bag`. The record stays there, so it can be delivered again.
    Hear { which: usize },
    /// An operator clears one flow on every node.
    Clear { flow: u8 },
    /// Advances the clock on all nodes.
    Wait { ms: u64 },
}

fn step(nodes: u16, clears: bool) -> impl Strategy<Value = ConvergeStep> {
    let node = 1..=nodes;
    let clear = if clears { 1 } else { 0 };
    prop_oneof![
        6 => (node.clone(), 0..3u8, any::<bool>(), 0..8u8)
            .prop_map(|(node, flow, up, what)| ConvergeStep::Packet { node, flow, up, what }),
        6 => (node.clone(), node).prop_map(|(from, to)| ConvergeStep::Say { from, to }),
        8 => any::<usize>().prop_map(|which| ConvergeStep::Hear { which }),
        1 => (1..40u64).prop_map(|ms| ConvergeStep::Wait { ms }),
        clear => (0..3u8).prop_map(|flow| ConvergeStep::Clear { flow }),
    ]
}

/// Builds a packet of a flow. Flows 0 and 1 are TCP, and flow 2 is UDP. Flow 1 has two connections with
/// different sequence numbers.
fn packet(flow: u8, up: bool, what: u8) -> Vec<u8> {
    let port = 4000 + u16::from(flow);
    if flow == 2 {
        return udp(up, port, 7777, 1);
    }
    let (client, server) = if what & 4 != 0 && flow == 1 { (91_000, 95_000) } else { (1000, 5000) };
    match (up, what & 3) {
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

struct ConvergeWorld {
    cluster: EngineCluster,
    /// Every record sent so far: sender, receiver, record, and whether it has been delivered.
    bag: Vec<(u16, u16, SentNews, bool)>,
}

impl ConvergeWorld {
    fn say(&mut self, from: u16, to: u16) {
        let received = self.cluster.read(from, to);
        self.bag.extend(received.into_iter().map(|t| (from, to, t, false)));
    }

    fn hear(&mut self, which: usize) {
        let Some((from, to, received, heard)) = self.bag.get_mut(which) else { return };
        *heard = true;
        let (from, to, received) = (*from, *to, *received);
        self.cluster.apply(from, to, &received);
    }

    fn run(&mut self, step: ConvergeStep) {
        let nodes = self.cluster.nodes.len() as u16;
        match step {
            ConvergeStep::Packet { node, flow, up, what } => {
                let port = if up { OUT } else { IN };
                self.cluster.of(node).verdict(port, packet(flow, up, what));
            }
            ConvergeStep::Say { from, to } if from != to => self.say(from, to),
            ConvergeStep::Say { .. } => (),
            ConvergeStep::Hear { which } if !self.bag.is_empty() => self.hear(which % self.bag.len()),
            ConvergeStep::Hear { .. } => (),
            ConvergeStep::Clear { flow } => {
                let port = 4000 + u16::from(flow);
                let filter = SessionFilter {
                    source_port: Some(PortFilter { first: port, last: port }),
                    ..Default::default()
                };
                for node in 1..=nodes {
                    let lab = self.cluster.of(node);
                    lab.engine.book.clear(0, u32::MAX, &filter, lab.now);
                }
            }
            ConvergeStep::Wait { ms } => self.cluster.nodes.iter_mut().for_each(|lab| lab.wait_ms(ms)),
        }
    }

    /// Delivers all undelivered records, newest first, and then lets the nodes exchange the remaining
    /// changes.
    fn settle(&mut self) {
        for which in (0..self.bag.len()).rev() {
            if !self.bag[which].3 {
                self.hear(which);
            }
        }
        for _ in 0..5 {
            self.cluster.talk();
            self.cluster.nodes.iter_mut().for_each(|lab| lab.engine.sweep(lab.now));
        }
        self.cluster.talk();
    }
}

const CLOSING: &str = "\n[tcp]\nfin_invalidate = true\nrst_invalidate = true\n";

fn converges(nodes: u16, steps: &[ConvergeStep], closing: bool) -> Result<(), TestCaseError> {
    let policy = if closing { format!("{POLICY}{CLOSING}") } else { POLICY.to_owned() };
    let mut world = ConvergeWorld { cluster: EngineCluster::with(nodes, &policy), bag: Vec::new() };
    steps.iter().for_each(|step| world.run(*step));
    world.settle();
    let fields = world.cluster.fields();
    for other in &fields[1..] {
        prop_assert_eq!(other, &fields[0]);
    }
    Ok(())
}

/// Uses a fixed seed, so every run tests the same histories. Set `PROPTEST_CASES` for more histories, or
/// `PROPTEST_RNG_SEED` for different ones.
fn histories() -> ProptestConfig {
    let given = ProptestConfig::default();
    let rng_seed = match given.rng_seed {
        RngSeed::Random => RngSeed::Fixed(1),
        fixed => fixed,
    };
    ProptestConfig { max_shrink_iters: 3000, failure_persistence: None, rng_seed, ..given }
}

proptest! {
    #![proptest_config(histories())]

    /// Fails if a merge depends on the order, a deletion can be undone, or a collision is resolved twice.
    #[test]
    fn two_nodes_converge(steps in prop::collection::vec(step(2, false), 1..60), closing: bool) {
        converges(2, &steps, closing)?;
    }

    /// Fails if nodes diverge because they receive records in different orders. Possible causes are a
    /// deletion whose effect depends on its arrival time, a deferred record that is forgotten, or a discarded
    /// session that is not replaced.
    #[test]
    fn three_nodes_converge(steps in prop::collection::vec(step(3, false), 1..80), closing: bool) {
        converges(3, &steps, closing)?;
    }

    /// Fails if clearing the winner of a collision makes the losing session survive on some nodes and vanish
    /// on others.
    #[test]
    fn three_nodes_converge_with_clears(steps in prop::collection::vec(step(3, true), 1..80)) {
        converges(3, &steps, false)?;
    }
}
