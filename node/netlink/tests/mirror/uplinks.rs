//! Tests that the kernel's backup routes and source addresses reach the snapshot.

use super::{MirrorLab, addr, net, wait_until};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::route::{PortId, RouteKey};
use tidegate_netlink::{ForwardingState, MirrorHandle};

fn run_ip_line(lab: &MirrorLab, line: &str) {
    lab.ip_in_mirror_netns(&line.split(' ').collect::<Vec<&str>>());
}

/// Waits until the snapshot selects `expected` as the source for a remote host behind `gateway`.
async fn wait_for_source(mirror: &MirrorHandle, gateway: &str, expected: &str) {
    let key = RouteKey::between(addr("10.1.0.7"), addr("203.0.113.7"), None);
    wait_until(mirror, expected, |state| {
        let snapshot = tidegate_netlink::build_snapshot(state, 1);
        snapshot.interface_address_towards(&key, PortId(0), addr(gateway)) == Some(addr(expected))
    })
    .await;
}

/// Fails if the interface's first address is used for every gateway, or if the scope of an address or the
/// `src` of a route is not parsed.
#[root_test]
fn source_address_follows_gateway_and_route() {
    let lab = &MirrorLab::new();
    run_ip_line(lab, "address add 10.8.0.9/16 dev a0 scope link");
    run_ip_line(lab, "address add 10.8.0.1/24 dev a0");
    run_ip_line(lab, "address add 10.8.0.3/24 dev a0");
    run_ip_line(lab, "route add default via 10.8.0.2");
    lab.run_mirror(|mirror| async move {
        wait_for_source(&mirror, "10.8.0.2", "10.8.0.1").await;
        run_ip_line(lab, "route replace default via 10.8.0.2 src 10.8.0.3");
        wait_for_source(&mirror, "10.8.0.2", "10.8.0.3").await;
    });
}

/// Fails if deleting a route that is not the best one leaves the old snapshot in use.
#[root_test]
fn backup_route_change_publishes_snapshot() {
    let lab = &MirrorLab::new();
    run_ip_line(lab, "route add default via 10.9.0.2");
    let backup_gateways = |state: &ForwardingState| -> Vec<Addr> {
        let entries = state.routes.main_table.details(&net("0.0.0.0/0")).iter();
        entries.flat_map(|entry| &entry.backups).filter_map(|backup| backup.hop.gateway).collect()
    };
    lab.run_mirror(|mirror| async move {
        run_ip_line(lab, "route add default metric 100 nexthop via 10.9.0.3 nexthop via 10.9.0.4");
        let expected = [addr("10.9.0.3"), addr("10.9.0.4")];
        let before = wait_until(&mirror, "the backups", |state| backup_gateways(state) == expected).await;
        run_ip_line(lab, "route del default metric 100");
        let after = wait_until(&mirror, "no backups", |state| backup_gateways(state).is_empty()).await;
        assert!(after > before);
    });
}
