//! Tests for the replication of FTP gates and child sessions.

use super::super::replica::{EngineCluster, boot};
use super::*;
use crate::session::copy::GateNote;
use crate::table::SlotId;

fn cluster(n: u16) -> EngineCluster {
    let mut cluster = EngineCluster::with(n, CONTROL_ONLY);
    cluster.nodes.iter_mut().for_each(|lab| lab.engine.book.set_peers_read_format_1(true));
    cluster
}

/// Returns the gate records that node 1 would send to its peers.
fn gates(cluster: &mut EngineCluster) -> Vec<GateNote> {
    let lab = cluster.of(1);
    let mut notes = Vec::new();
    (0..4).for_each(|slot| lab.engine.book.gates(SlotId(slot), lab.now, &mut |note| notes.push(*note)));
    notes
}

/// Replicates all pending changes, and the gates of node 1.
fn talk(cluster: &mut EngineCluster) {
    cluster.talk();
    let notes = gates(cluster);
    for lab in &mut cluster.nodes[1..] {
        notes.iter().for_each(|note| lab.engine.book.apply_gate(note, lab.now));
    }
}

/// Fails if a gate is not replicated, can be used once on each node, or if the replica of a child session is
/// evaluated by its own tuple.
#[test]
fn j12_a_connection_may_come_to_another_node() {
    let mut cluster = cluster(2);
    let mut channel = Channel::open(cluster.of(1), 4000);
    channel.client(cluster.of(1), ACTIVE);
    talk(&mut cluster);
    assert_eq!(cluster.of(2).verdict(IN, syn(SERVER, 20, CLIENT, 50_000)), Verdict::Transmit(OUT));
    cluster.talk();
    assert_eq!(gates(&mut cluster), []);
    let told = session(cluster.of(1), 50_000).unwrap();
    assert_eq!(told.parent, session(cluster.of(1), 21).map(|s| s.id));
    // A second connection is parked in case another gate is in transit, and is then denied.
    let lab = cluster.of(1);
    let denied = |lab: &EngineLab| lab.engine.book.counters().drops.get(DropReason::PolicyDefault);
    assert_eq!(lab.verdict(IN, syn(SERVER, 21, CLIENT, 50_000)), Verdict::Consumed);
    assert_eq!(denied(lab), 0);
    lab.wait_ms(500);
    assert_eq!((denied(lab), lab.sessions().len()), (1, 2));
    // The data connection passes through a node that did not create it, even after its creator dies.
    let answer = tcp(true, 50_000, 20, SYN | ACK, 5000, 10, 0);
    assert_eq!(cluster.of(1).verdict(OUT, answer), Verdict::Transmit(IN));
    cluster.view(1, &[1]);
    cluster.of(1).wait_ms(3_000);
    assert_eq!(cluster.of(1).verdict(IN, tcp(false, 50_000, 20, ACK, 10, 5001, 0)), Verdict::Transmit(OUT));
    assert_eq!(session(cluster.of(1), 50_000).unwrap().owner, Some(boot(1)));
}

/// Fails if a data connection that arrives before its gate is denied, or if a packet is parked that no
/// control connection could have announced.
#[test]
fn j12_a_connection_that_comes_before_its_gate_waits() {
    let mut cluster = cluster(2);
    let mut channel = Channel::open(cluster.of(1), 4000);
    cluster.talk();
    channel.client(cluster.of(1), ACTIVE);
    let lab = cluster.of(2);
    assert_eq!(dropped(lab.verdict(IN, syn("10.2.0.3", 20, CLIENT, 50_000))), DropReason::PolicyDefault);
    assert_eq!(dropped(lab.verdict(IN, syn(SERVER, 20, CLIENT, 80))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)), Verdict::Consumed);
    talk(&mut cluster);
    let lab = cluster.of(2);
    lab.engine.forwarder.outbox().clear();
    lab.wait_ms(1_000);
    assert_eq!(lab.engine.forwarder.outbox().iter().map(|(port, _)| port).collect::<Vec<_>>(), [OUT]);
    assert!(session(lab, 50_000).is_some_and(|s| s.parent.is_some()));
}

/// Fails if an announcement is ignored because earlier lines went through other nodes. Also fails if it is
/// parsed after a loss, when the missing lines will be retransmitted through this node.
#[test]
fn j12_an_announcement_counts_wherever_the_lines_before_it_went() {
    for spread in [true, false] {
        let mut cluster = cluster(3);
        let mut channel = Channel::open(cluster.of(1), 4000);
        cluster.talk();
        let [first, second] = if spread { [2, 3] } else { [1, 1] };
        channel.server(cluster.of(first), "220 hello\r\n");
        channel.client(cluster.of(second), "USER a\r\n");
        cluster.wait_ms(20);
        // This line is lost before it reaches any node.
        channel.server += "331 who\r\n".len() as u32;
        channel.server(cluster.of(1), PASSIVE);
        cluster.wait_ms(20);
        let passes = cluster.of(1).verdict(OUT, syn(CLIENT, 6000, SERVER, 50_000)) == Verdict::Transmit(IN);
        assert_eq!(passes, spread);
    }
}

/// Fails if gates or child sessions are replicated while an older member would mistake them for ordinary
/// sessions.
#[test]
fn j12_nothing_is_told_before_all_understand_it() {
    let mut cluster = cluster(2);
    cluster.nodes.iter_mut().for_each(|lab| lab.engine.book.set_peers_read_format_1(false));
    let mut channel = Channel::open(cluster.of(1), 4000);
    channel.client(cluster.of(1), ACTIVE);
    assert_eq!(gates(&mut cluster), []);
    assert_eq!(cluster.of(1).verdict(IN, syn(SERVER, 20, CLIENT, 50_000)), Verdict::Transmit(OUT));
    cluster.wait_ms(2_000);
    assert_eq!(cluster.counts(), [2, 1]);
}

/// Fails if the control session expires on its owner while another node forwards the transfer.
#[test]
fn j12_a_transfer_through_another_node_keeps_the_control_connection() {
    let mut cluster = EngineCluster::with(2, &format!("{CONTROL_ONLY}\n[timeouts]\ntcp = 10\n"));
    cluster.nodes.iter_mut().for_each(|lab| lab.engine.book.set_peers_read_format_1(true));
    let mut channel = Channel::open(cluster.of(1), 4000);
    channel.client(cluster.of(1), ACTIVE);
    talk(&mut cluster);
    let lab = cluster.of(2);
    lab.verdict(IN, tcp(false, 50_000, 20, SYN, 1000, 0, 0));
    lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 5000, 1001, 0));
    for n in 0..15 {
        let data = tcp(false, 50_000, 20, ACK, 1001 + 100 * n, 5001, 100);
        assert_eq!(cluster.of(2).verdict(IN, data), Verdict::Transmit(OUT));
        cluster.wait_ms(3_000);
    }
    assert_eq!(cluster.counts(), [2, 2]);
    cluster.wait_ms(30_000);
    assert_eq!(cluster.counts(), [0, 0]);
}
