//! Tests that the XDP fast path uses the same uplink as the engine.

use super::*;
use crate::fastpath::FastPathMemory;

/// Creates a node with a fast path on all interfaces, which prefers provider A.
pub(super) fn site_with_fastpath(nat: &str) -> (Site, FastPathMemory) {
    with_fastpath(Site::standalone(OneZone, nat))
}

fn with_fastpath(mut site: Site) -> (Site, FastPathMemory) {
    let fastpath = FastPathMemory::for_test(1000);
    let state = &mut site.active().engine.shard_state;
    state.attach_fastpath(fastpath);
    state.set_fastpath_ports([Lan.port(), WAN1, WAN2].into_iter().collect());
    site.set_routes(&[ProviderA], &[ProviderB]);
    (site, fastpath)
}

pub(super) fn forwards(fastpath: &FastPathMemory, tuple: &Tuple) -> bool {
    fastpath.simulate_forward(tuple, 100, None)
}

// Fails if the offload requires the best route, so that these sessions stay in the engine.
#[test]
fn sessions_on_backup_uplink_are_offloaded() {
    let (mut site, fastpath) = site_with_fastpath(&format!("{PORT_FORWARD}{GROUP_NAT}"));
    site.set_routes(&[ProviderB], &[]);
    let outgoing = site.open(Lan, outbound(V4, proto::UDP, 4000));
    let incoming = site.open(ProviderB, inbound(V4, proto::UDP, PUBLIC_B, 4001));
    site.install_snapshot(1, |builder| {
        network::add_default_routes(builder, &[ProviderA], &[ProviderB]);
        network::declare_uplinks(builder, &[ProviderA, ProviderB], true);
    });
    site.request(&outgoing).unwrap();
    site.reply(&incoming).unwrap();
    assert!(forwards(&fastpath, &outgoing.sent));
    assert!(forwards(&fastpath, &incoming.received.reversed()));
}

// The route moves to another provider on the same interface, and a late reply arrives. Fails if that reply
// offloads the session, so that the fast path sends its packets to the wrong provider.
#[test]
fn session_with_lost_uplink_is_not_offloaded() {
    let (mut site, fastpath) = site_with_fastpath(GROUP_NAT);
    let flow = site.open(Lan, outbound(V4, proto::UDP, 4000));
    assert!(forwards(&fastpath, &flow.sent));
    site.set_routes(&[ProviderC], &[]);
    let _ = site.reply(&flow);
    assert!(!forwards(&fastpath, &flow.sent));
    site.set_routes(&[ProviderA], &[ProviderC]);
    site.assert_forwards(&flow);
    assert!(forwards(&fastpath, &flow.sent));
}

// Fails if the fast path keeps answering from the old public prefix after the client has moved to the other.
#[test]
fn inbound_session_leaves_the_fast_path_with_its_prefix() {
    let (mut site, fastpath) = with_fastpath(Site::standalone(TwoZones, PREFIX_NAT));
    let [first, second] = [PUBLIC_A, PUBLIC_B].map(|public| inbound(V6, proto::UDP, public, 4000));
    let flow = site.open(ProviderA, first);
    assert_eq!([first, second].map(|it| forwards(&fastpath, &it)), [true, false]);
    let moved = site.start(ProviderB, second);
    assert!(!forwards(&fastpath, &flow.received.reversed()));
    site.wait_ms(1_100);
    site.assert_forwards(&moved);
    assert_eq!([first, second].map(|it| forwards(&fastpath, &it)), [false, true]);
}
