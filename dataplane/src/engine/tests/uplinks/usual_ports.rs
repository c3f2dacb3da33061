//! Tests that a host keeps its public UDP port towards new peers.

use super::*;

const GAME_PORT: u16 = 3074;

fn contact(site: &mut Site, host: u8, peer: u8) -> Tuple {
    let (src, dst) = (Addr::from_v4([10, 2, 0, host]), Addr::from_v4([203, 0, 113, peer]));
    site.start(Lan, Tuple { src, dst, ..outbound(V4, proto::UDP, GAME_PORT) }).received
}

#[test]
fn hosts_with_one_source_port_keep_their_public_ports() {
    for nat in [GROUP_NAT, POOL_NAT] {
        let mut site = Site::pair(TwoZones, nat);
        site.set_routes(&[ProviderA], &[]);
        site.cluster
            .node(2)
            .engine
            .shard_state
            .nat
            .set_allocatable_ports([200].into_iter().collect(), Now(0));
        let learned = [2, 3, 4].map(|host| contact(&mut site, host, 1).src_port);
        assert_eq!(learned.map(|port| port == GAME_PORT), [true, false, false]);
        for node in [1, 2] {
            site.switch_over_to(node.into());
            assert_eq!([2, 3, 4].map(|host| contact(&mut site, host, 10 * node + host).src_port), learned);
        }
    }
}

#[test]
fn usual_port_is_only_a_preference() {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    site.set_routes(&[ProviderA], &[]);
    assert_eq!([2, 3].map(|host| contact(&mut site, host, host).src_port), [GAME_PORT; 2]);
    assert_ne!(contact(&mut site, 2, 3).src_port, GAME_PORT);
    assert_eq!(contact(&mut site, 2, 4).src_port, GAME_PORT, "one collision changes nothing");
    let from_stranger = Tuple { src: ip(REMOTE[V4]), ..contact(&mut site, 4, 3).reversed() };
    assert_eq!(site.try_start(ProviderA, from_stranger), Err(DropReason::NatMismatch));
    site.wait_ms(70_000);
    assert_eq!(contact(&mut site, 4, 5).src_port, GAME_PORT, "the preference ends with the sessions");
}

#[test]
fn flow_leaves_the_port_of_a_new_virtual_service() {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    site.set_routes(&[ProviderA], &[]);
    assert_eq!(contact(&mut site, 2, 1).src_port, GAME_PORT);
    let service = "[[virtual_service]]\nname = 'game'\naddress = '192.0.2.1'\napplication = 'udp/3074'\n";
    site.active().set_policy(&[BASE_POLICY, GROUP_NAT, service].concat());
    site.wait_ms(2_000);
    assert_ne!(contact(&mut site, 2, 1).src_port, GAME_PORT);
}
