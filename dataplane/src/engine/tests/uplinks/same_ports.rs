//! Tests for UDP hosts that use the same ports through both providers.

use super::*;

#[test]
fn inbound_session_answers_from_last_prefix() {
    let mut site = Site::pair(TwoZones, PREFIX_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    for (provider, address, node) in
        [(ProviderA, PUBLIC_A, 2), (ProviderB, PUBLIC_B, 1), (ProviderA, PUBLIC_A, 2)]
    {
        let flow = site.open(provider, inbound(V6, proto::UDP, address, 4000));
        site.switch_over_to(node);
        assert_eq!(site.reply(&flow), Ok((provider, flow.sent.reversed())));
    }
}

// Fails if a host at a provider can take over the replies to an inside client.
#[test]
fn other_prefix_does_not_capture_hairpin() {
    let mut site = Site::standalone(TwoZones, PREFIX_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let to = |address| Tuple { src: ip(network::OTHER_HOST_V6), ..inbound(V6, proto::UDP, address, 4000) };
    site.open(Lan, to(PUBLIC_A));
    assert_eq!(site.try_start(ProviderB, to(PUBLIC_B)), Err(DropReason::ZoneMismatch));
}

#[test]
fn inbound_flow_does_not_capture_outbound_flow() {
    for node in [1, 2] {
        let mut site =
            Site::pair(TwoZones, &format!("{PORT_FORWARD}{GROUP_NAT}[replication]\npark_ms = 0\n"));
        site.set_routes(&[ProviderA], &[ProviderB]);
        let outgoing = site.open(Lan, outbound(V4, proto::UDP, 443));
        site.switch_over_to(node);
        let incoming = site.open(ProviderB, inbound(V4, proto::UDP, PUBLIC_B, 443));
        site.assert_forwards(&outgoing);
        site.wait_ms(100_000);
        assert_eq!(site.open(ProviderB, incoming.sent).received.src_port, 443, "the tuple is free again");
    }
}
