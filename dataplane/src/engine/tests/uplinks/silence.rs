//! Tests for a provider whose route has a worse metric, and that may have stopped answering.

use super::*;
use crate::engine::path::silence::SILENCE_MS;

/// Opens a UDP flow through provider A, and then prefers provider B.
fn open_and_demote(site: &mut Site, family: usize) -> Flow {
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(Lan, outbound(family, proto::UDP, 4000));
    site.wait_ms(100);
    site.set_routes(&[ProviderB], &[ProviderA]);
    flow
}

/// Sends a request every 500 ms, each followed by `action`. Returns the provider of the last request.
fn keep_sending(site: &mut Site, flow: &Flow, ms: u64, mut action: impl FnMut(&mut Site)) -> Neighbour {
    for _ in 0..ms / 500 {
        site.request(flow).unwrap();
        action(site);
        site.wait_ms(500);
    }
    site.request(flow).unwrap().0
}

#[test]
fn flow_leaves_silent_provider() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        let flow = open_and_demote(&mut site, family);
        assert_eq!(keep_sending(&mut site, &flow, SILENCE_MS, |_| ()), ProviderA);
        assert_eq!(keep_sending(&mut site, &flow, SILENCE_MS, |_| ()), ProviderB);
    }
}

#[test]
fn preferred_provider_and_one_way_flow_are_kept() {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    let flow = open_and_demote(&mut site, V4);
    site.wait_ms(1_000);
    site.set_routes(&[ProviderA], &[ProviderB]);
    keep_sending(&mut site, &flow, 2 * SILENCE_MS, |_| ());
    let one_way = site.start(Lan, outbound(V4, proto::UDP, 4001));
    site.set_routes(&[ProviderB], &[ProviderA]);
    assert_eq!(keep_sending(&mut site, &one_way, 2 * SILENCE_MS, |_| ()), ProviderA);
    assert_eq!(site.active().engine.shard_state.counters().sessions_created, 2);
}

// A connection's last ACK is never answered. Fails if the next request, after a pause, ends the session.
#[test]
fn pause_is_not_silence() {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    let flow = open_and_demote(&mut site, V4);
    for wait_ms in [1_000, 1_000, 2 * SILENCE_MS, 800] {
        site.request(&flow).unwrap();
        site.wait_ms(wait_ms);
    }
    site.reply(&flow).unwrap();
    site.wait_ms(2 * SILENCE_MS);
    site.assert_forwards(&flow);
}

#[test]
fn replies_to_other_session_in_fast_path_count() {
    let (mut site, fastpath) = offload::site_with_fastpath(GROUP_NAT);
    let other = site.open(Lan, outbound(V4, proto::UDP, 4001));
    let flow = open_and_demote(&mut site, V4);
    site.assert_forwards(&other);
    let reply = |_: &mut Site| assert!(offload::forwards(&fastpath, &other.received.reversed()));
    assert_eq!(keep_sending(&mut site, &flow, 2 * SILENCE_MS, reply), ProviderA);
}

#[test]
fn replies_through_peer_count() {
    let mut site = Site::pair(TwoZones, POOL_NAT);
    let flow = open_and_demote(&mut site, V4);
    let reply = |site: &mut Site| {
        site.switch_over_to(2);
        site.reply(&flow).unwrap();
        site.switch_over_to(1);
    };
    assert_eq!(keep_sending(&mut site, &flow, 3 * SILENCE_MS, reply), ProviderA);
}

#[test]
fn replies_to_session_of_peer_count() {
    let mut site = Site::pair(TwoZones, POOL_NAT);
    site.set_routes(&[ProviderA], &[ProviderB]);
    site.switch_over_to(2);
    let other = site.open(Lan, outbound(V4, proto::UDP, 4001));
    site.switch_over_to(1);
    let flow = open_and_demote(&mut site, V4);
    let exchange = |site: &mut Site| {
        site.switch_over_to(2);
        site.assert_forwards(&other);
        site.switch_over_to(1);
    };
    assert_eq!(keep_sending(&mut site, &flow, 3 * SILENCE_MS, exchange), ProviderA);
}
