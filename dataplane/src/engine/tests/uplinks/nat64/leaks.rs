//! The decisions that would silently let a NAT64 flow pass if they assumed one address family for each flow.

use super::*;
use crate::route::IpsecDirection::{self, Forward, Out};
use crate::route::{IpsecPolicies, IpsecPolicy};

// Fails if every NAT64 flow counts as sent to a published server, at its start or after a policy change.
#[test]
fn nat64_alone_is_no_destination_nat() {
    let tables = format!(
        "{NAT64}{PORT_FORWARD}{}",
        PREFIX_NAT.replace("fd81:2::/48", "64:ff9b::/48").replace("zone = \"backup\"", "zone = \"inside\"")
    );
    let mut site = site_with(&tables);
    let flow = site.open(Lan, to_remote(proto::TCP, 4000));
    assert_eq!(site.active().only_session().uplink_direction, Some(crate::session::Direction::Original));
    let any = "source = 'any'\ndestination = 'any'";
    set_rules(
        &mut site,
        &(rule("permit", &format!("{any}\ntranslated = true")) + &rule("deny", any)),
        &tables,
    );
    assert_eq!(site.request(&flow), Err(DropReason::PolicyRevoked));
    assert_eq!(site.try_start(Lan, to_remote(proto::TCP, 4001)), Err(DropReason::PolicyDeny));
}

fn protect(direction: IpsecDirection, source: &str, destination: &str) -> IpsecPolicy {
    IpsecPolicy {
        direction,
        priority: 10,
        rank_across_chains: 0,
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: None,
        ports: Default::default(),
        egress_port: None,
        forbids_cleartext: true,
    }
}

// Fails if traffic for a network behind IPsec passes in the clear because the client has no IPv4 address, or if the
// policies for another remote host stop all NAT64 flows.
#[test]
fn ipsec_policy_covers_the_ipv6_client() {
    let (lan, remote, roaming, all) = ("10.2.0.0/24", "203.0.113.0/24", "10.99.0.5/32", "0.0.0.0/0");
    let bypass =
        |source| IpsecPolicy { priority: 5, forbids_cleartext: false, ..protect(Out, source, remote) };
    for (policies, expected) in [
        (vec![protect(Out, lan, remote)], [false, false, true]),
        (vec![protect(Forward, remote, lan)], [true, true, false]),
        (vec![protect(Out, lan, remote), bypass("10.2.0.2/32")], [false, false, true]),
        (vec![protect(Out, lan, remote), bypass(all)], [true; 3]),
        (vec![protect(Out, all, roaming), protect(Forward, roaming, all)], [true; 3]),
    ] {
        let mut site = site_with(NAT64);
        let flow = site.open(Lan, to_remote(proto::TCP, 4000));
        site.install_snapshot(1, |builder| {
            network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
            builder.set_ipsec_policies(IpsecPolicies::new(policies.clone(), Vec::new()));
        });
        let results =
            [site.try_start(Lan, to_remote(proto::TCP, 4001)), site.request(&flow), site.reply(&flow)];
        assert_eq!(results.map(|it| it != Err(DropReason::IpsecRequired)), expected, "{policies:?}");
    }
}
