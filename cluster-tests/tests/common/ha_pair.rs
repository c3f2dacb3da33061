//! An HA pair with a witness, seen from its neighbours. The client and server each use a virtual address as
//! their gateway, and their routes never change.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use tidegate_lab::lab::{GroupAtMember, Routing};
use tidegate_lab::traffic::{AddressWatch, Pulse, Streams};

use super::cluster::cluster;
use super::repl::wait_in_sync;
use super::{PATIENCE, TestLab, eventually, ip, until};

/// ID of the redundancy group in the lab's policy.
const GROUP: u32 = 1;
/// Maximum time for which two nodes may answer for an address while it moves. This is several times the lab's
/// failure detection time, to allow for a busy machine.
const BOTH_MAX: Duration = Duration::from_secs(3);
/// A node that has not answered for this long has released the address. The period spans many probes.
const LET_GO: Duration = Duration::from_millis(500);
/// Interval between probes for a virtual address.
const ASKED_EVERY: Duration = Duration::from_millis(20);

/// The HA pair and its background traffic.
pub struct HaPair {
    pub streams: [Streams; 2],
    pub pulse: Pulse,
    /// Address monitors on the client and the server, each with that host's gateway addresses.
    pub watches: [(AddressWatch, [IpAddr; 2]); 2],
    // Declared last, so that the traffic in the lab's namespaces is dropped before the lab.
    pub lab: TestLab,
}

impl HaPair {
    /// Starts two nodes and a witness, with 100 TCP connections and 1,000 datagrams per second in each
    /// direction.
    pub fn start(test: &str) -> HaPair {
        HaPair::with(test, None)
    }

    /// Like `start`, with an optional custom policy.
    pub fn with(test: &str, policy: Option<String>) -> HaPair {
        let lab = cluster(test, 2, true, |spec| (spec.routing, spec.policy) = (Routing::Virtual, policy));
        wait_in_sync(&lab);
        let (client, server) = (lab.client(), lab.server());
        let gateways = &lab.plan().gateways;
        let watch = |host, subnet: u8, gateway: &tidegate_lab::lab::Gateway| {
            let station = (
                Ipv4Addr::new(10, 81, subnet, 99),
                Ipv6Addr::new(0xfd81, subnet.into(), 0, 0, 0, 0, 0, 0x99),
            );
            let addresses = [ip(&gateway.ipv4), ip(&gateway.ipv6)];
            (AddressWatch::start(host, "eth0", station, &addresses, ASKED_EVERY).unwrap(), addresses)
        };
        let watches = [watch(&client, 1, &gateways.outside), watch(&server, 2, &gateways.inside)];
        let pace = Duration::from_millis(250);
        let open = |address, count| lab.streams(address, count, pace);
        let streams = [open(lab.server_v4(7000), 80), open(lab.server_v6(7000), 20)];
        let pulse = Pulse::start(&client, &server, lab.server_v4(4000), Duration::from_millis(1)).unwrap();
        let pair = HaPair { streams, pulse, watches, lab };
        pair.goes_on("at the start");
        pair
    }

    /// Waits until `node` sees an active node, and returns its view of the group.
    pub fn held_at(&self, node: u32) -> GroupAtMember {
        eventually(&format!("node{node} sees a holder"), || {
            self.lab.at(node).held_group(GROUP).ok().filter(|held| held.holder.is_some())
        })
    }

    /// Waits until both nodes agree on the active node, and returns (active, standby).
    pub fn holder_and_other(&self) -> (u32, u32) {
        eventually("both nodes see the same holder", || {
            let [first, second] = [1, 2].map(|node| self.held_at(node).holder);
            (first == second).then_some(first)?.map(|holder| (holder, 3 - holder))
        })
    }

    pub fn wait_held_by(&self, node: u32, when: &str) {
        until(&format!("node{node} holds the addresses {when}"), || self.held_at(node).holder == Some(node));
    }

    /// Asserts that all traffic makes progress, that no connection was reset, and that no virtual address was
    /// unanswered throughout or contested for too long.
    pub fn goes_on(&self, when: &str) {
        for streams in &self.streams {
            streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("{when}: {error}"));
        }
        self.pulse.go_on(PATIENCE).unwrap_or_else(|error| panic!("{when}: {error}"));
        for (watch, addresses) in &self.watches {
            assert_eq!(watch.resets(), [], "{when}: connections are reset");
            for address in addresses {
                assert!(!watch.turns(*address).is_empty(), "{when}: nobody answers for {address}");
                let both = watch.contested(*address, LET_GO);
                assert!(both < BOTH_MAX, "{when}: two nodes answered for {address} for {both:?}");
            }
        }
    }

    /// Runs `trouble` and asserts that node `to` becomes active and traffic continues. Prints the longest UDP
    /// gaps.
    pub fn moves(&self, to: u32, when: &str, trouble: impl FnOnce()) {
        self.pulse.forget();
        trouble();
        self.wait_held_by(to, when);
        self.goes_on(when);
        let [server, client] = self.pulse.longest_gaps();
        println!("{when}: longest gap {server:.0?} at the server, {client:.0?} at the client");
    }

    /// Runs `change` and asserts that node `holder` stays active and traffic continues.
    pub fn stays(&self, holder: u32, when: &str, change: impl FnOnce()) {
        let before = self.held_at(holder);
        change();
        self.goes_on(when);
        assert_eq!((self.holder_and_other().0, self.held_at(holder)), (holder, before), "{when}");
    }
}
