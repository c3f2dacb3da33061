//! Tests for translated sessions whose uplink is lost, and for the grace period before they end.

use super::*;
use crate::session::EndReason;

/// Opens a flow through provider A, and then withdraws that provider's route.
fn open_and_withdraw((layout, nat, family): Scenario, protocol: u8) -> (Site, Flow) {
    let mut site = Site::standalone(layout, nat);
    site.set_routes(&[ProviderA], &[ProviderB]);
    let flow = site.open(Lan, outbound(family, protocol, 4000));
    site.set_routes(&[ProviderB], &[]);
    (site, flow)
}

// Fails if packets leave by the other provider with the wrong source address, if the host gets an error, or
// if the session does not resume when the route returns.
#[test]
fn brief_absence_only_drops_packets() {
    for scenario in TIED_TO_PROVIDER {
        for protocol in [proto::TCP, proto::UDP] {
            let (mut site, flow) = open_and_withdraw(scenario, protocol);
            assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
            site.wait_ms(WITHIN_GRACE_MS);
            assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
            assert_eq!(site.active().engine.shard_state.counters().drops.get(DropReason::UplinkLost), 2);
            site.set_routes(&[ProviderA], &[ProviderB]);
            site.wait_ms(AFTER_GRACE_MS);
            site.assert_forwards(&flow);
            assert!(site.take_generated().is_empty());
        }
    }
}

// Fails if a connection without traffic is not ended, or if the host would not accept the reset.
#[test]
fn idle_connection_is_reset_after_grace() {
    for scenario in TIED_TO_PROVIDER {
        let (mut site, flow) = open_and_withdraw(scenario, proto::TCP);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(0);
        let resets = site.take_resets();
        assert!(resets.contains(&(Lan, flow.sent.reversed(), 5001)), "{resets:?}");
        let counters = site.active().engine.shard_state.counters();
        assert_eq!(counters.sessions_ended_by_reason[EndReason::PathChanged as usize], 1);
    }
}

// A phone keeps sending. Fails if its packets keep the old session alive, or if the new session moves when
// the first provider returns.
#[test]
fn udp_flow_restarts_on_other_uplink() {
    for scenario in TIED_TO_PROVIDER {
        let (mut site, old) = open_and_withdraw(scenario, proto::UDP);
        for _ in 0..UPLINK_LOSS_GRACE_MS / 500 {
            assert_eq!(site.request(&old), Err(DropReason::UplinkLost));
            site.wait_ms(500);
        }
        site.wait_ms(100);
        let new = site.open(Lan, old.sent);
        assert_eq!(new.to, ProviderB);
        assert!(![old.received.src, old.sent.src].contains(&new.received.src), "{new:?}");
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_forwards(&new);
        site.assert_session_count(1);
    }
}

// Fails if the loss of one provider also ends sessions of the other.
#[test]
fn loss_spares_sessions_of_other_uplink() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA, ProviderB], &[]);
        let mut flows = site.open_many(family);
        flows.retain(|flow| flow.to == ProviderB);
        site.set_routes(&[ProviderB], &[]);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(flows.len());
        flows.iter().for_each(|flow| site.assert_forwards(flow));
    }
}

// Fails if a public address is considered valid for every router on its interface.
#[test]
fn router_in_other_subnet_is_another_uplink() {
    for nat in [GROUP_NAT, INTERFACE_NAT] {
        let mut site = Site::standalone(OneZone, nat);
        site.set_routes(&[ProviderA], &[ProviderC]);
        let flow = site.open(Lan, outbound(V4, proto::TCP, 4000));
        site.set_routes(&[ProviderC], &[]);
        assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(0);
    }
}

// Every change of a neighbour publishes a snapshot. Fails if each one restarts the grace period or the scan.
#[test]
fn unrelated_snapshots_do_not_extend_grace() {
    for scenario in TIED_TO_PROVIDER {
        let (mut site, _) = open_and_withdraw(scenario, proto::TCP);
        for _ in 0..AFTER_GRACE_MS / 100 {
            site.wait_ms(100);
            site.set_routes(&[ProviderB], &[]);
        }
        site.assert_session_count(0);
    }
}

// Fails if two brief absences add up. The session sees no packet while the route is back.
#[test]
fn second_absence_gets_full_grace() {
    for scenario in TIED_TO_PROVIDER {
        let (mut site, flow) = open_and_withdraw(scenario, proto::TCP);
        assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
        site.wait_ms(WITHIN_GRACE_MS);
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.wait_ms(100);
        site.set_routes(&[ProviderB], &[]);
        site.wait_ms(WITHIN_GRACE_MS);
        assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
        site.assert_session_count(1);
        site.wait_ms(AFTER_GRACE_MS - WITHIN_GRACE_MS);
        site.assert_session_count(0);
    }
}

// A routing daemon restarts, and learns the backup route first. Fails if the time without any route ends the
// session or uses up its grace period.
#[test]
fn time_without_any_route_does_not_count() {
    for (layout, nat, family) in TIED_TO_PROVIDER {
        let mut site = Site::standalone(layout, nat);
        site.set_routes(&[ProviderA], &[ProviderB]);
        let flow = site.open(Lan, outbound(family, proto::TCP, 4000));
        site.set_routes(&[], &[]);
        site.wait_ms(2 * AFTER_GRACE_MS);
        assert_eq!(site.request(&flow), Err(DropReason::NoRoute));
        site.set_routes(&[ProviderB], &[]);
        site.wait_ms(WITHIN_GRACE_MS);
        assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
        site.set_routes(&[ProviderA], &[ProviderB]);
        site.assert_forwards(&flow);
    }
}

// Fails if a packet or the sweep ends a session that the standby could take over, or if the session is
// forgotten once no failover is pending any more.
#[test]
fn pending_failover_postpones_end() {
    for scenario in TIED_TO_PROVIDER {
        let (mut site, flow) = open_and_withdraw(scenario, proto::TCP);
        site.active().engine.forwarder.set_route_failover_pending(true);
        site.wait_ms(2 * AFTER_GRACE_MS);
        assert_eq!(site.request(&flow), Err(DropReason::UplinkLost));
        site.assert_session_count(1);
        assert!(site.take_generated().is_empty());
        site.active().engine.forwarder.set_route_failover_pending(false);
        site.wait_ms(AFTER_GRACE_MS);
        site.assert_session_count(0);
    }
}
