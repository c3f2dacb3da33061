//! Tests with a malicious peer that has a valid certificate. Node 3's frames are forged by the test instead
//! of written by a shard.

use super::super::*;
use super::harness::*;
use crate::replication::RejectReason;
use crate::replication::batch_writer::BatchWriter;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{DeletionRecord, SessionOrigin, SessionRecord};
use tidegate_dataplane::session::uplink::SessionPath;

struct BatchForger {
    writer: BatchWriter,
    names: NameRegistry,
}

impl BatchForger {
    /// Returns two honest nodes that are in sync with the forger, and the forger, which targets the first
    /// node.
    fn new() -> (TestCluster, BatchForger) {
        let mut cluster = TestCluster::connected(&[NodeConfig::default(); 3]);
        cluster.nodes[2].stopped = true;
        cluster.disconnect(0, 2);
        cluster.connect(0, 2);
        cluster.run_for_ms(10);
        let names = cluster.nodes[2].names.clone();
        (cluster, BatchForger { writer: BatchWriter::new(16_384), names })
    }

    fn forge_session(
        &mut self,
        origin: NodeIncarnation,
        creation_time_and_serial: u64,
        n: u16,
    ) -> SessionRecord {
        SessionRecord {
            origin: SessionOrigin {
                id: SessionId {
                    origin_node: origin.node,
                    incarnation: origin.incarnation,
                    creation_time_and_serial,
                },
                tuple: flow_tuple(n),
                ingress_zones: [
                    self.names.intern_zone("outside").unwrap(),
                    self.names.intern_zone("inside").unwrap(),
                ],
                rule: self.names.intern_rule("outside/inside/out").unwrap(),
                application: self.names.intern_application("game").unwrap(),
                policy_revision: 1,
                superseded_session: None,
                alg_parent: None,
                nat_endpoints: None,
            },
            direction_states: [
                DirectionState { tcp_tracking_flags: 32, ..DirectionState::default() },
                DirectionState::default(),
            ],
            directions_seen_by_sender: [false; 2],
            idle_ms: 1,
            age_ms: 5,
            forwarded_packets: [1, 0],
            forwarded_bytes: [32, 0],
            path: SessionPath::UNKNOWN,
            is_dormant: false,
        }
    }

    fn add_session(&mut self, replica: &SessionRecord) {
        self.writer.add_session(replica, &self.names);
    }

    fn send(&mut self, cluster: &mut TestCluster) {
        let (_, frame) =
            self.writer.finish(cluster.nodes[2].now(cluster.now_ms)).expect("something was said");
        cluster.inject_frame(2, 0, frame);
        cluster.run_for_ms(10);
    }
}

fn rejected_count(cluster: &TestCluster, reason: &str) -> u64 {
    cluster
        .peer_status(0, 2)
        .rejected_records_by_reason
        .iter()
        .find(|(name, _)| *name == reason)
        .map_or(0, |(_, n)| *n)
}

#[test]
fn peer_cannot_create_sessions_for_other_incarnations() {
    let (mut cluster, mut forger) = BatchForger::new();
    let [local, other, forger_id] = [0, 1, 2].map(|n| cluster.nodes[n].incarnation);
    // The forger's own session must be accepted, or the rest of the test proves nothing.
    let own = forger.forge_session(forger_id, 1, 1);
    forger.add_session(&own);
    forger.send(&mut cluster);
    assert_eq!(
        cluster.flows(0),
        [1].into(),
        "{:?} {:?}",
        cluster.nodes[0].rejected,
        cluster.peer_status(0, 2)
    );
    // Forge sessions from another live node, from this node's current incarnation, and from a wrong
    // incarnation of the forger.
    let forgeries = [
        forger.forge_session(other, 1 << 40, 2),
        forger.forge_session(local, 1 << 40, 3),
        forger.forge_session(NodeIncarnation { incarnation: 6, ..forger_id }, 1, 4),
    ];
    forgeries.iter().for_each(|forgery| forger.add_session(forgery));
    forger.send(&mut cluster);
    cluster.run_for_ms(100);
    assert_eq!(cluster.flows(0), [1].into(), "no effect");
    assert!(cluster.flows(1).is_empty(), "nothing is told on while its origin is there");
    assert_eq!(
        (rejected_count(&cluster, "birth_of_another"), rejected_count(&cluster, "never_made")),
        (1, 1)
    );
    assert_eq!(cluster.nodes[0].rejected[RejectReason::InvalidSessionId as usize], 1);
    assert_eq!(cluster.nodes[0].closed_links, 0);
}

#[test]
fn implausible_records_have_no_effect() {
    let (mut cluster, mut forger) = BatchForger::new();
    let forger_id = cluster.nodes[2].incarnation;
    type Corruption = (RejectReason, fn(&mut SessionRecord));
    let corruptions: [Corruption; 5] = [
        (RejectReason::InvalidAge, |c| c.age_ms = u64::MAX),
        (RejectReason::InvalidTcpState, |c| c.direction_states[0].tcp_tracking_flags = 1),
        (RejectReason::InvalidCounters, |c| c.forwarded_packets[0] = u64::MAX),
        (RejectReason::InvalidTuple, |c| c.origin.tuple.src_port = 0),
        (RejectReason::InvalidSessionId, |c| c.age_ms = 1 << 38),
    ];
    for (n, (_, corrupt)) in corruptions.iter().enumerate() {
        let mut replica = forger.forge_session(forger_id, n as u64, n as u16);
        corrupt(&mut replica);
        if n == 3 {
            replica.origin.tuple.dst_port = 0;
        }
        forger.add_session(&replica);
    }
    forger.send(&mut cluster);
    assert_eq!(cluster.flows(0).len(), 0);
    assert!(corruptions.iter().all(|(reason, _)| cluster.nodes[0].rejected[*reason as usize] == 1));
}

#[test]
fn floods_and_non_owner_deletions_are_ignored() {
    let (mut cluster, mut forger) = BatchForger::new();
    assert!(cluster.send_packet(1, 7, true));
    cluster.run_for_ms(10);
    let (id, forger_id) = (cluster.session_id(0, 7).unwrap(), cluster.nodes[2].incarnation);
    // A node that does not own the session claims that it has aged out.
    forger.writer.add_deletion(&DeletionRecord {
        id,
        tuple: flow_tuple(7),
        reason: EndReason::Aged,
        claim: None,
        idle_ms: 90_000,
        tcp_tracking_flags: [32, 0],
    });
    forger.send(&mut cluster);
    assert!(cluster.session_id(0, 7).is_some());
    // The readers in this test accept 100,000 records per second.
    for batch in 0..400 {
        for n in 0..300 {
            let replica = forger.forge_session(forger_id, 300 * batch + n, 100);
            forger.add_session(&replica);
        }
        let (_, frame) = forger.writer.finish(cluster.nodes[2].now(cluster.now_ms)).unwrap();
        cluster.inject_frame(2, 0, frame);
    }
    cluster.run_for_ms(400);
    assert_eq!(cluster.nodes[0].rejected[RejectReason::RateLimited as usize], 20_001);
    // Replication from other peers continues during the flood.
    assert!(cluster.send_packet(1, 8, true));
    cluster.run_for_ms(20);
    assert!(cluster.session_id(0, 8).is_some());
}

#[test]
fn malformed_frame_closes_only_its_link() {
    let (mut cluster, mut forger) = BatchForger::new();
    let replica = forger.forge_session(cluster.nodes[2].incarnation, 1, 1);
    forger.add_session(&replica);
    let (_, mut frame) = forger.writer.finish(cluster.nodes[2].now(cluster.now_ms)).unwrap();
    let last = frame.len() - 1;
    frame[22] = 99;
    frame[last] = 7;
    cluster.inject_frame(2, 0, frame);
    cluster.run_for_ms(10);
    assert_eq!((cluster.nodes[0].closed_links, cluster.peer_status(0, 2).link_number), (1, None));
    assert_eq!(cluster.flows(0).len(), 0);
    assert!(cluster.send_packet(1, 8, true));
    cluster.run_for_ms(20);
    assert!(cluster.session_id(0, 8).is_some());
}
