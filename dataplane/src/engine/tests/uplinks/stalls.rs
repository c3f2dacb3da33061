//! Tests for sessions that stay on an uplink only while they work.

use super::*;

/// Opens a flow through provider A, and then prefers provider B.
fn open_and_demote(site: &mut Site, protocol: u8) -> Flow {
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(Lan, outbound(V4, protocol, 4000));
    site.set_routes(&[ProviderB], &[ProviderA]);
    site.wait_ms(AFTER_GRACE_MS);
    flow
}

/// Sends a segment every 2 s, at these offsets into the stream. Returns the index of the one that is reset.
fn reset_at(offsets: &[u32], flags: u8, payload: &str, is_answered: bool) -> Option<usize> {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    let flow = open_and_demote(&mut site, proto::TCP);
    offsets.iter().position(|offset| {
        _ = site.send(Lan, frames::transport(&flow.sent, flags, (1000 + offset, 5001), payload));
        assert!(!is_answered || site.reply(&flow).is_ok());
        site.wait_ms(2_000);
        site.take_resets().contains(&(Lan, flow.sent.reversed(), 5001))
    })
}

#[test]
fn connection_ends_when_it_keeps_retransmitting_the_same_bytes() {
    assert_eq!(reset_at(&[1; 6], ACK, "data", false), Some(3));
    assert_eq!(reset_at(&[1; 6], ACK | PSH, "x", false), Some(3));
    assert_eq!(reset_at(&[1, 5, 1, 5, 1, 5], ACK, "data", false), Some(4));
    assert_eq!(reset_at(&[1; 6], ACK, "data", true), None);
    assert_eq!(reset_at(&[1, 1, 5, 5, 9, 9], ACK, "data", false), None, "the replies may cross another node");
}

#[test]
fn keepalives_and_window_probes_are_no_retransmissions() {
    for (offset, flags, payload) in [(0, ACK, ""), (0, ACK | PSH, "x"), (1, ACK, "x")] {
        assert_eq!(reset_at(&[offset; 6], flags, payload, false), None);
    }
}

#[test]
fn answered_flow_stays_in_the_engine_until_its_uplink_returns() {
    let (mut site, fastpath) = offload::site_with_fastpath(GROUP_NAT);
    let flow = open_and_demote(&mut site, proto::UDP);
    for _ in 0..3 {
        site.assert_forwards(&flow);
        assert!(
            !offload::forwards(&fastpath, &flow.sent)
                && !offload::forwards(&fastpath, &flow.received.reversed())
        );
        site.wait_ms(AFTER_GRACE_MS);
    }
    site.set_routes(&[ProviderA], &[ProviderB]);
    site.reply(&flow).unwrap();
    assert!(offload::forwards(&fastpath, &flow.received.reversed()));
}

#[test]
fn replicas_in_the_extra_slots_are_watched_too() {
    let mut site = Site::new(2, TwoZones, GROUP_NAT, |config| match config.node_id {
        1 => config,
        _ => EngineConfig { session_capacity: 16, extra_replica_slots: 16, ..config },
    });
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flows = site.open_many(V4);
    site.set_routes(&[ProviderB], &[ProviderA]);
    site.switch_over_to(2);
    flows.iter().for_each(|flow| site.assert_forwards(flow));
}

#[test]
fn one_way_flow_stays_if_the_best_route_is_denied() {
    let mut site = Site::standalone(TwoZones, GROUP_NAT);
    site.active().set_policy(&(BASE_POLICY.replace("to = \"any\"", "to = \"outside\"") + GROUP_NAT));
    let flow = open_and_demote(&mut site, proto::UDP);
    for _ in 0..3 {
        assert_eq!(site.request(&flow), Ok((ProviderA, flow.received)));
        site.wait_ms(AFTER_GRACE_MS);
    }
}

#[test]
fn flow_stays_while_all_uplinks_are_down() {
    let mut site = Site::standalone(TwoZones, &(uplink_tables("all") + GROUP_NAT));
    let flow = open_and_demote(&mut site, proto::UDP);
    for _ in 0..3 {
        assert_eq!(site.request(&flow), Ok((ProviderA, flow.received)));
        site.wait_ms(AFTER_GRACE_MS);
    }
}
