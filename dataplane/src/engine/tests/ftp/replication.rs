//! Tests for the replication of FTP pinholes and child sessions.

use super::super::replica::{EngineCluster, incarnation_of};
use super::*;
use crate::session::replica::PinholeRecord;
use crate::table::SlotId;

fn ftp_cluster(n: u16) -> EngineCluster {
    EngineCluster::with_policy(n, CONTROL_ONLY_POLICY)
}

/// Returns the pinhole records that node 1 would send to its peers.
fn pinhole_records(cluster: &mut EngineCluster) -> Vec<PinholeRecord> {
    let lab = cluster.node(1);
    let mut records = Vec::new();
    (0..4).for_each(|slot| {
        lab.engine
            .shard_state
            .replica_reader()
            .for_each_open_pinhole(SlotId(slot), lab.now, &mut |record| records.push(*record))
    });
    records
}

/// Replicates all pending changes, and the pinholes of node 1.
fn replicate_with_pinholes(cluster: &mut EngineCluster) {
    cluster.replicate();
    let records = pinhole_records(cluster);
    for lab in &mut cluster.nodes[1..] {
        records.iter().for_each(|record| lab.engine.shard_state.apply_peer_pinhole(record, lab.now));
    }
}

/// Fails if a pinhole is not replicated, can be used once on each node, or if the replica of a child session
/// is evaluated by its own tuple.
#[test]
fn j12_data_connection_passes_on_another_node() {
    let mut cluster = ftp_cluster(2);
    let mut control = ControlConnection::open(cluster.node(1), 4000);
    control.send_from_client(cluster.node(1), PORT_COMMAND);
    replicate_with_pinholes(&mut cluster);
    assert_eq!(cluster.node(2).verdict(IN, syn(SERVER, 20, CLIENT, 50_000)), Verdict::Transmit(OUT));
    cluster.replicate();
    assert_eq!(pinhole_records(&mut cluster), []);
    let replica = session_by_port(cluster.node(1), 50_000).unwrap();
    assert_eq!(replica.ftp_control_session, session_by_port(cluster.node(1), 21).map(|s| s.id));
    // A second connection is parked in case another pinhole is in transit, and is then denied.
    let lab = cluster.node(1);
    let denied_count =
        |lab: &EngineLab| lab.engine.shard_state.counters().drops.get(DropReason::PolicyDefault);
    assert_eq!(lab.verdict(IN, syn(SERVER, 21, CLIENT, 50_000)), Verdict::Consumed);
    assert_eq!(denied_count(lab), 0);
    lab.wait_ms(500);
    assert_eq!((denied_count(lab), lab.sessions().len()), (1, 2));
    // The data connection passes through a node that did not create it, even after its creator dies.
    let syn_ack = tcp(true, 50_000, 20, SYN | ACK, 5000, 10, 0);
    assert_eq!(cluster.node(1).verdict(OUT, syn_ack), Verdict::Transmit(IN));
    cluster.set_view(1, &[1]);
    cluster.node(1).wait_ms(3_000);
    assert_eq!(cluster.node(1).verdict(IN, tcp(false, 50_000, 20, ACK, 10, 5001, 0)), Verdict::Transmit(OUT));
    assert_eq!(session_by_port(cluster.node(1), 50_000).unwrap().owner, Some(incarnation_of(1)));
}

/// Fails if a data connection that arrives before its pinhole is denied, or if a packet is parked that no
/// control connection could have announced.
#[test]
fn j12_data_connection_waits_for_its_pinhole() {
    let mut cluster = ftp_cluster(2);
    let mut control = ControlConnection::open(cluster.node(1), 4000);
    cluster.replicate();
    control.send_from_client(cluster.node(1), PORT_COMMAND);
    let lab = cluster.node(2);
    assert_eq!(drop_reason(lab.verdict(IN, syn("10.2.0.3", 20, CLIENT, 50_000))), DropReason::PolicyDefault);
    assert_eq!(drop_reason(lab.verdict(IN, syn(SERVER, 20, CLIENT, 80))), DropReason::PolicyDefault);
    assert_eq!(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)), Verdict::Consumed);
    replicate_with_pinholes(&mut cluster);
    let lab = cluster.node(2);
    lab.engine.forwarder.outbox().clear();
    lab.wait_ms(1_000);
    assert_eq!(
        lab.engine.forwarder.outbox().packets_to_transmit().map(|(port, _)| port).collect::<Vec<_>>(),
        [OUT]
    );
    assert!(session_by_port(lab, 50_000).is_some_and(|s| s.ftp_control_session.is_some()));
}

/// Fails if an announcement is ignored because earlier lines went through other nodes. Also fails if it is
/// parsed after a loss, when the missing lines will be retransmitted through this node.
#[test]
fn j12_announcement_is_parsed_after_lines_bypass_node() {
    for via_other_nodes in [true, false] {
        let mut cluster = ftp_cluster(3);
        let mut control = ControlConnection::open(cluster.node(1), 4000);
        cluster.replicate();
        let [first, second] = if via_other_nodes { [2, 3] } else { [1, 1] };
        control.send_from_server(cluster.node(first), "220 hello\r\n");
        control.send_from_client(cluster.node(second), "USER a\r\n");
        cluster.wait_ms(20);
        // This line is lost before it reaches any node.
        control.server_seq += "331 who\r\n".len() as u32;
        control.send_from_server(cluster.node(1), PASV_REPLY);
        cluster.wait_ms(20);
        let passes = cluster.node(1).verdict(OUT, syn(CLIENT, 6000, SERVER, 50_000)) == Verdict::Transmit(IN);
        assert_eq!(passes, via_other_nodes);
    }
}

/// Fails if the control session expires on its owner while another node forwards the transfer.
#[test]
fn j12_transfer_on_peer_keeps_control_session() {
    let mut cluster =
        EngineCluster::with_policy(2, &format!("{CONTROL_ONLY_POLICY}\n[timeouts]\ntcp = 10\n"));
    let mut control = ControlConnection::open(cluster.node(1), 4000);
    control.send_from_client(cluster.node(1), PORT_COMMAND);
    replicate_with_pinholes(&mut cluster);
    let lab = cluster.node(2);
    lab.verdict(IN, tcp(false, 50_000, 20, SYN, 1000, 0, 0));
    lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 5000, 1001, 0));
    for n in 0..15 {
        let data = tcp(false, 50_000, 20, ACK, 1001 + 100 * n, 5001, 100);
        assert_eq!(cluster.node(2).verdict(IN, data), Verdict::Transmit(OUT));
        cluster.wait_ms(3_000);
    }
    assert_eq!(cluster.session_counts(), [2, 2]);
    cluster.wait_ms(30_000);
    assert_eq!(cluster.session_counts(), [0, 0]);
}
