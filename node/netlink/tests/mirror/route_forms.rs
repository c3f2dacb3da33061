//! Tests route attributes that the mirror must honour or ignore.

use super::route_lookup::{run_in_namespace, set_up_router};
use super::*;

async fn wait_for_gateway(mirror: &MirrorHandle, prefix: &str, gateway: &str) {
    wait_until(mirror, &format!("{prefix} via {gateway}"), |state| has_gateway(state, prefix, gateway)).await;
}

fn has_gateway(state: &ForwardingState, prefix: &str, gateway: &str) -> bool {
    matches!(state.routes.main_table.get(&net(prefix)), Some(Route::Via(hops)) if hops[0].gateway == Some(addr(gateway)))
}

#[root_test]
fn unused_attributes_cost_no_route() {
    let lab = &MirrorLab::new();
    lab.ip_batch(["route add 10.7.0.0/16 via 10.9.0.5 congctl reno initcwnd 20 realm 5"]);
    lab.run_mirror(|mirror| async move {
        wait_for_gateway(&mirror, "10.7.0.0/16", "10.9.0.5").await;
        lab.ip_batch(["route replace 10.7.0.0/16 via 10.9.0.6 congctl reno"]);
        wait_for_gateway(&mirror, "10.7.0.0/16", "10.9.0.6").await;
        let for_tunnel_client =
            tidegate_netlink::read_main_routes(rtnetlink::packet_route::AddressFamily::Inet);
        assert_eq!(for_tunnel_client.unwrap().len(), 2);
    });
}

#[root_test]
fn preference_decides_within_a_metric() {
    let lab = &MirrorLab::new();
    set_up_router(lab);
    lab.run_mirror(|mirror| async move {
        for (id, options) in [(5, "pref low"), (6, "pref medium"), (7, "pref high"), (8, "pref low metric 9")]
        {
            lab.ip_batch([format!(
                "nexthop add id {id} via fd09::{id} dev a0\nroute append fd70::/16 nhid {id} {options}"
            )]);
            wait_for_gateway(&mirror, "fd70::/16", &format!("fd09::{id}")).await;
        }
    });
}

/// Fails if an expired route stays in use, or if a route expires although it was silently renewed, as by a router
/// advertisement.
#[root_test]
fn route_expires_unless_renewed() {
    let lab = &MirrorLab::new();
    set_up_router(lab);
    run_in_namespace(lab, "sysctl", &["-qw", "net.ipv6.route.gc_interval=600"]).unwrap();
    lab.run_mirror(|mirror| async move {
        lab.ip_batch([
            "route add fd71::/16 via fd09::5 expires 5",
            "route add fd70::/16 via fd09::5 expires 5",
            "route add fd70::/16 via fd09::6 metric 2000",
        ]);
        wait_for_gateway(&mirror, "fd71::/16", "fd09::5").await;
        // This command fails, but renews the route.
        run_in_namespace(lab, "ip", &["route", "append", "fd71::/16", "via", "fd09::5", "expires", "600"]);
        wait_for_gateway(&mirror, "fd70::/16", "fd09::6").await;
        assert!(has_gateway(&mirror.subscribe_updates().borrow().forwarding_state, "fd71::/16", "fd09::5"));
    });
}
