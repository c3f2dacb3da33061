//! Cases at the VPN gateway that the generator does not reach.

use super::*;

fn active_active_office(more_policy: &str) -> Office {
    let features =
        Features { scenario: (OneZone, NO_NAT, V4), is_active_active: true, ..Choices::new(0).features() };
    let mut office = Office::new(features);
    for lab in &mut office.site.cluster.nodes {
        let binding = lab.engine.forwarder.gateway_binding;
        lab.set_policy(&(features.policy() + more_policy));
        lab.engine.forwarder.gateway_binding = binding;
    }
    office.arrange(1, Routing::BackupLine);
    office
}

// Fails if the gateway's node can take a packet from the DMZ for a new flow from the LAN.
#[test]
fn unacknowledged_flow_is_relayed_only_within_its_zone() {
    for (port, host, is_relayed) in [(Lan.port(), HOST, true), (office::DMZ_PORT, DMZ_HOST, false)] {
        let mut office = active_active_office("");
        let tuple = Tuple { src: ip(host[V4]), ..inbound(V4, proto::UDP, BRANCH, 4000) };
        let mut frame = frames::transport(&tuple, 0, (0, 0), "");
        frame[..6].copy_from_slice(&port_mac(port).0);
        let relay = office.site.cluster.node(2);
        assert_eq!(relay.verdict(port, frame), Verdict::Consumed);
        relay.wait_ms(2_000);
        assert_eq!(relay.engine.shard_state.counters().forwarded_packets, u64::from(is_relayed));
    }
}

// Fails if static NAT takes the gateway's main address, or if the gateway takes a port of another one.
#[test]
fn static_nat_gets_gateway_port_on_additional_address() {
    for (address, receiver) in [(PUBLIC_A[V4], Gateway), (PUBLIC_C, Dmz)] {
        let nat = STATIC_NAT.replace(PUBLIC_B[V4], address).replace(HOST[V4], DMZ_HOST[V4]);
        let tuple = Tuple { dst_port: 51_820, ..inbound(V4, proto::UDP, [address; 2], 4000) };
        assert_eq!(active_active_office(&nat).send(At(ProviderA), tuple, OPENING[0]).unwrap().0, receiver);
    }
}
