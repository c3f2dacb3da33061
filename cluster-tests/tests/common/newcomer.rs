//! A node that comes back while many sessions begin and end: ready only when it holds what the other one holds.

use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, HostRoute};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{Trickle, TrickleFlow};

use super::repl::{wait_in_sync, wait_verified};
use super::wireguard::pings;
use super::{PATIENCE, TestLab, pause, until};

/// The lab's policy, under which the flows that are watched do not age.
pub fn newcomer_policy() -> String {
    format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n")
}

/// One datagram in a hundred may be lost below the engines.
pub const LOST_MAX: u64 = 10;

/// Node 2 is killed and comes back while `load` runs, which ends when it is told to. From the moment that it is ready a
/// thousand flows, made without it, come back through it; in the end both nodes hold the same. Returns how many datagrams of
/// those flows were lost.
pub fn comes_back_under(lab: &TestLab, load: impl FnOnce(&Stop) + Send) -> u64 {
    let flow = |number: u16| TrickleFlow {
        client_port: 30_000 + number,
        server_port: 7100,
        every: Duration::from_secs(2),
        phase: Duration::from_millis(u64::from(number) * 2),
    };
    let flows = (0..1_000).map(flow).collect();
    let server = lab.server_v4(0).ip();
    lab.at(2).kill().unwrap();
    let trickle = Trickle::open(&lab.client(), &lab.server(), server, flows).unwrap();
    let stop = Stop::default();
    std::thread::scope(|scope| {
        let load = scope.spawn(|| load(&stop));
        pause(Duration::from_millis(500));
        // Node 2 is about to get the full load. While it resolves a next hop it queues only 32 packets, and drops the rest.
        for host in [&lab.plan().client, &lab.plan().server] {
            until("node2 has resolved its neighbour", || pings(&lab.at(2).netns(), &[&host.ipv4]));
        }
        lab.at(2).start(&Stop::default()).unwrap();
        // Ready: what comes back through it now has a session there, or none at all.
        lab.route(&HostRoute::split(1, 2)).unwrap();
        let dead = trickle.dead(PATIENCE);
        stop.set();
        load.join().unwrap();
        assert_eq!(dead, [], "through the newcomer");
    });
    let missing = trickle.missing();
    wait_in_sync(lab);
    wait_verified(lab.at(1));
    wait_verified(lab.at(2));
    missing
}
