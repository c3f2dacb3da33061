//! Tests that a shard sends the uplinks of its sessions to its peers.

use super::super::*;
use super::harness::*;
use tidegate_dataplane::session::uplink::SessionUplink;

fn connected_pair() -> TestCluster {
    TestCluster::connected(&[NodeConfig { has_gateways: true, ..NodeConfig::default() }; 2])
}

/// Runs the cluster until the second node receives a record of flow `n`, and returns the record's uplink.
fn next_received_uplink(cluster: &mut TestCluster, n: u16) -> SessionUplink {
    for _ in 0..1000 {
        cluster.run_for_ms(1);
        for message in &cluster.nodes[1].workers[0].channel.inbox {
            let ShardMessage::Items { items, .. } = message else { continue };
            for item in items {
                if let ReceivedBatchItem::Session(record) = item
                    && record.origin.tuple == flow_tuple(n)
                {
                    return record.path.uplink;
                }
            }
        }
    }
    panic!("flow {n} was not replicated");
}

/// Fails if a change or a resync omits the uplinks.
#[test]
fn restarted_peer_receives_uplinks() {
    let mut cluster = connected_pair();
    cluster.run_for_ms(1);
    assert!(cluster.send_packet(0, 0, true));
    let uplink = next_received_uplink(&mut cluster, 0);
    assert!(matches!(uplink, SessionUplink::Outbound { .. }), "{uplink:?}");
    cluster.run_for_ms(300);

    cluster.disconnect(0, 1);
    cluster.reboot(1);
    (0..2).for_each(|node| cluster.set_view(node, &[0, 1]));
    cluster.connect(0, 1);
    assert_eq!(next_received_uplink(&mut cluster, 0), uplink);
}
