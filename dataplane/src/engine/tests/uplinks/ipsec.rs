//! Tests that traffic which a kernel IPsec policy covers is not forwarded in the clear.

use super::offload::{forwards, site_with_fastpath};
use super::*;
use crate::route::IpsecDirection::{self, Forward, Out};
use crate::route::{IpsecPolicies, IpsecPolicy, MaskedPort};

const DROPPED: site::Delivery = Err(DropReason::IpsecRequired);

fn protect(direction: IpsecDirection, source: &str, destination: &str) -> IpsecPolicy {
    IpsecPolicy {
        direction,
        priority: 10,
        rank_across_chains: 0,
        source: ip(source).to_ip().into(),
        destination: ip(destination).to_ip().into(),
        protocol: None,
        ports: Default::default(),
        egress_port: None,
        forbids_cleartext: true,
    }
}

fn set_policies(site: &mut Site, policies: &[IpsecPolicy]) {
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
        builder.set_ipsec_policies(IpsecPolicies::new(policies.to_vec(), Vec::new()));
    });
}

// Fails if new flows or existing sessions escape a policy for the real or the public address.
#[test]
fn covered_packets_are_dropped_despite_nat() {
    for (nat, family) in [(format!("{PORT_FORWARD}{GROUP_NAT}"), V4), (PREFIX_NAT.to_owned(), V6)] {
        for local in [HOST[family], PUBLIC_A[family]] {
            let mut site = Site::standalone(TwoZones, &nat);
            set_policies(&mut site, &[]);
            let outgoing = site.open(Lan, outbound(family, proto::TCP, 4000));
            let incoming = site.open(ProviderA, inbound(family, proto::UDP, PUBLIC_A, 4000));

            set_policies(&mut site, &[protect(Out, local, REMOTE[family])]);
            let new_flow = site.try_start(Lan, outbound(family, proto::TCP, 4001));
            assert_eq!([new_flow, site.request(&outgoing), site.reply(&incoming)], [DROPPED; 3], "{local}");

            set_policies(&mut site, &[protect(Forward, REMOTE[family], local)]);
            let new_flow = site.try_start(ProviderA, inbound(family, proto::UDP, PUBLIC_A, 4001));
            assert_eq!([new_flow, site.reply(&outgoing), site.request(&incoming)], [DROPPED; 3], "{local}");
            site.assert_session_count(2);
            assert!(site.take_generated().is_empty());

            set_policies(&mut site, &[]);
            [outgoing, incoming].iter().for_each(|flow| site.assert_forwards(flow));
            assert_eq!(site.open(Lan, outbound(family, proto::TCP, 4001)).received.src_port, 4001);
        }
    }
}

// Fails if a packet in the permitted direction offloads the covered direction too.
#[test]
fn covered_session_leaves_fast_path() {
    let (mut site, fastpath) = site_with_fastpath(GROUP_NAT);
    let flow = site.open(Lan, outbound(V4, proto::UDP, 4000));
    assert!(forwards(&fastpath, &flow.sent));
    set_policies(&mut site, &[protect(Out, HOST[V4], REMOTE[V4])]);
    site.reply(&flow).unwrap();
    assert!(!forwards(&fastpath, &flow.sent));
}

// Fails if a bypass policy is ignored, or exempts more than it selects.
#[test]
fn best_matching_policy_decides() {
    let required = protect(Out, HOST[V4], REMOTE[V4]);
    let bypass = IpsecPolicy { priority: 5, forbids_cleartext: false, ..required.clone() };
    let to_port = |port| [MaskedPort::default(), MaskedPort { port, mask: u16::MAX }];
    for (other, passes) in [
        (bypass.clone(), true),
        (IpsecPolicy { priority: 15, ..bypass }, false),
        (IpsecPolicy { direction: Forward, ..bypass }, false),
        (IpsecPolicy { protocol: Some(proto::TCP), ..bypass }, false),
        (IpsecPolicy { ports: to_port(443), ..bypass }, true),
        (IpsecPolicy { ports: to_port(53), ..bypass }, false),
        (IpsecPolicy { egress_port: Some(WAN1), ..bypass }, true),
        (IpsecPolicy { egress_port: Some(WAN2), ..bypass }, false),
    ] {
        let mut site = Site::standalone(OneZone, NO_NAT);
        set_policies(&mut site, &[required.clone(), other.clone()]);
        assert_eq!(site.try_start(Lan, outbound(V4, proto::UDP, 4000)).is_ok(), passes, "{other:?}");
    }
}
