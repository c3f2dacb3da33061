//! Test scenario in which a node rejoins under heavy session churn. The node must not report ready until it
//! has its peer's sessions.

use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, HostRoute};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{Trickle, TrickleFlow};

use super::repl::{wait_in_sync, wait_verified};
use super::wireguard::pings;
use super::{PATIENCE, TestLab, pause, until};

/// Returns the default policy with a long UDP timeout, so that the monitored flows do not expire.
pub fn newcomer_policy() -> String {
    format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n")
}

/// Allowed datagram loss. One in a hundred may be lost below the engines.
pub const LOST_MAX: u64 = 10;

/// Kills node 2 and restarts it while `load` runs. `load` must return when its stop flag is set. As soon as
/// node 2 is ready, the replies of 1,000 flows created in its absence are routed through it. Finally verifies
/// that both nodes have the same sessions. Returns the number of datagrams that those flows lost.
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
        // Node 2 is ready, so it must already have the session for every reply routed through it.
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
