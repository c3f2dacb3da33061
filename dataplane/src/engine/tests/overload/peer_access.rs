//! Tests that a zone's `services` also protect the other nodes.

use super::*;
use crate::engine::PeerAccess;
use tidegate_rules::NodePorts;

/// Returns a node whose peer has the web server's addresses. `OTHER_VISITOR` is a witness.
fn node_with_peer(outside_services: &str, tables: &str) -> EngineLab {
    let policy = add_keys(&policy_with(tables), "outside", &format!("services = {outside_services}"));
    let mut lab = overload_lab(&policy, 100);
    let ports = Arc::new(NodePorts { cluster_udp_ports: [7400, 7401].into(), metrics_port: Some(9477) });
    lab.engine.shard_state.set_peer_access(PeerAccess {
        ports_by_address: [WEB_SERVER, WEB_SERVER_V6].map(|it| (ip(it), ports.clone())).into(),
        member_addresses: [ip(OTHER_VISITOR).to_ip()].into(),
    });
    lab
}

#[test]
fn flows_to_a_peer_need_a_service() {
    const STATIC_NAT: &str =
        "[[static_nat]]\nname = 'one'\nzone = 'outside'\noutside = '192.0.2.80'\ninside = '10.2.0.80'\n";
    let restricted = "[{ service = 'http', source = ['203.0.113.0/32', '203.0.113.7', '::/0'] }]";
    let http = |source, destination| http_flow(source, destination, 0);
    let heartbeat = |source| Tuple { dst_port: 7401, ..dns_flow(source, WEB_SERVER, 0) };
    for (services, tables, flow, is_permitted) in [
        ("[]", "", http(VISITOR, WEB_SERVER), false),
        ("[]", "", http(VISITOR_V6, WEB_SERVER_V6), false),
        ("[]", "", http(VISITOR, OFFICE_HOST), true),
        ("['any']", "", http(VISITOR, WEB_SERVER), true),
        (restricted, "", http(VISITOR, WEB_SERVER), true),
        (restricted, "", http(VISITOR_V6, WEB_SERVER_V6), true),
        (restricted, "", http(OTHER_VISITOR, WEB_SERVER), false),
        ("['metrics']", "", Tuple { dst_port: 9477, ..http(VISITOR, WEB_SERVER) }, true),
        ("[]", "", heartbeat(OTHER_VISITOR), true),
        ("[]", "", heartbeat(VISITOR), false),
        ("['cluster']", "", heartbeat(VISITOR), true),
        ("[]", DESTINATION_NAT, http(VISITOR, PUBLIC_WEB_ADDRESS), true),
        ("[]", STATIC_NAT, http(VISITOR, PUBLIC_WEB_ADDRESS), false),
    ] {
        let result = node_with_peer(services, tables).start_flow(&flow).map(drop);
        let expected = if is_permitted { Ok(()) } else { Err(DropReason::PeerService) };
        assert_eq!(result, expected, "{services} {tables} {flow:?}");
    }
}
