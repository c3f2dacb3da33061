//! Tests what hosts experience while one of three nodes between two BGP routers fails or is maintained.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{EchoStreams, NewFlows, TcpEcho, UdpEcho};

use crate::common::bgp_site::{BgpSite, REMOTE_ADDRESSES};
use crate::common::cluster::short_or_soak;
use crate::common::replication::wait_in_sync;
use crate::common::routing_daemon::Suite;
use crate::common::{WAIT_TIMEOUT, parse_ip, sleep, wait_until};

/// Causes a fault on a node, and repairs it.
type Fault = fn(&mut BgpSite, u32);

/// Each fault has the number of seconds for which new flows may fail.
const FAULTS: [(&str, Fault, u64); 6] = [
    ("drain", drain, 0),
    ("reload", reload_routing_daemons, 0),
    ("sync network", lose_sync_network, 2),
    ("restart", restart, 0),
    ("kill -9", kill, 5),
    ("power loss", lose_power, 3),
];

fn drain(site: &mut BgpSite, node: u32) {
    site.lab.member(node).run_checked(&["node", "drain"]).unwrap();
    site.wait_announced(node, false, "after a drain");
    site.lab.member(node).run_checked(&["node", "undrain"]).unwrap();
}

fn reload_routing_daemons(site: &mut BgpSite, _: u32) {
    site.daemons_by_node.values().for_each(|daemon| daemon.reload());
    // `follow-ready` repeats its command within this time.
    sleep(Duration::from_secs(6));
}

fn lose_sync_network(site: &mut BgpSite, node: u32) {
    let is_reported = || site.lab.member(node).status().unwrap().to_string().contains("no heartbeats from");
    site.lab.segment("sync").unwrap().ip("link set br0 down").unwrap();
    wait_until("replication uses the second addresses", || {
        site.lab.members().all(|member| {
            let status = member.status().unwrap();
            status["sync"]["peers"]
                .as_array()
                .unwrap()
                .iter()
                .all(|it| it["connected"] == true && it["address"].as_str().unwrap().starts_with("10.81.2."))
        })
    });
    wait_until("status shows the lost network", is_reported);
    site.lab.segment("sync").unwrap().ip("link set br0 up").unwrap();
    wait_until("the network has returned", || !is_reported());
}

fn restart(site: &mut BgpSite, node: u32) {
    assert_eq!(site.lab.member(node).terminate().unwrap(), Some(0));
    site.lab.member(node).start(&StopFlag::default()).unwrap();
}

fn kill(site: &mut BgpSite, node: u32) {
    site.lab.member(node).kill().unwrap();
    site.wait_announced(node, false, "after kill -9");
    site.lab.member(node).start(&StopFlag::default()).unwrap();
}

fn lose_power(site: &mut BgpSite, node: u32) {
    let (member, segments) = (site.lab.member(node), ["outside", "inside", "sync"]);
    segments.iter().for_each(|it| site.lab.unplug(member, it).unwrap());
    site.daemons_by_node.remove(&node);
    member.kill().unwrap();
    site.wait_announced(node, false, "after a power loss");
    std::fs::remove_file(member.plan().dir.join("ready")).unwrap();
    for routes in ["table all type unreachable", "proto bird", "proto bgp"] {
        member.netns().ip(&format!("-4 route flush {routes}")).unwrap();
    }
    segments.iter().for_each(|it| site.lab.plug(member, it).unwrap());
    member.spawn().unwrap();
    site.start_routing(node);
}

fn survive_faults(test: &str, suite: Suite) {
    let mut site = BgpSite::start(test, suite, 3);
    let (client, server) = (site.inside_host.clone(), site.remote_host.clone());
    let servers = |port| REMOTE_ADDRESSES.map(|address| SocketAddr::new(parse_ip(address), port));
    let _echoes =
        servers(53).map(|it| (TcpEcho::start(&server, it).unwrap(), UdpEcho::start(&server, it).unwrap()));
    let streams = servers(7_000)
        .map(|it| EchoStreams::open(&client, &server, it, 15, Duration::from_millis(50)).unwrap());
    for node in (1..=3).cycle().take(short_or_soak(1, 10)) {
        for (name, fault, allowed_s) in FAULTS {
            site.wait_bfd_up();
            let new_flows = NewFlows::start(&client, servers(53).into()).unwrap();
            fault(&mut site, node);
            wait_in_sync(&site.lab);
            (1..=3).for_each(|node| site.wait_announced(node, true, name));
            // New flows must also pass through the node that has just returned.
            sleep(Duration::from_secs(1));
            streams.iter().for_each(|it| it.wait_for_progress(WAIT_TIMEOUT).expect(name));
            let outage = new_flows.finish();
            println!("{suite:?}, {name}: {outage:?}");
            assert!(
                outage.failed == 0 || outage.duration < Duration::from_secs(allowed_s),
                "{name}: {outage:?}"
            );
        }
    }
}

/// Fails if announced routes hide learned ones, if a reload withdraws routes, if BFD is off, or if replication
/// moves to the second address late.
#[lab_test]
fn traffic_survives_faults_with_bird() {
    survive_faults("ecmpbird", Suite::Bird);
}

#[lab_test]
fn traffic_survives_faults_with_frr() {
    survive_faults("ecmpfrr", Suite::Frr);
}
