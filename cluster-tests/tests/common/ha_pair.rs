//! An HA pair with a witness, seen from its neighbours. The client and server each use a virtual address as
//! their gateway, and their routes never change.

use std::time::Duration;

use tidegate_lab::lab::{GatewayMode, GatewayMonitors, LabMember, LabSpec, MemberGroupView, Routing};
use tidegate_lab::traffic::{DuplexUdpFlow, EchoStreams};

use super::cluster::start_cluster;
use super::replication::wait_in_sync;
use super::{TestLab, WAIT_TIMEOUT, wait_for, wait_until};

/// ID of the redundancy group in the lab's policy.
const GROUP_ID: u32 = 1;
/// Maximum time for which two nodes may answer for an address while it moves. This is several times the lab's
/// failure detection time, to allow for a busy machine.
const MAX_SPLIT_BRAIN_DURATION: Duration = Duration::from_secs(3);
/// A node that has not answered for this long has released the address. The period spans many probes.
const ADDRESS_RELEASE_TIME: Duration = Duration::from_millis(500);

/// Returns the number of the active node, as seen by `member`.
pub fn active_node(member: LabMember<'_>) -> Option<u32> {
    member.group_view(GROUP_ID).ok()?.active_node
}

/// Switches over to `node` if necessary, and waits until both nodes see it as the active node.
pub fn make_active(lab: &TestLab, node: u32) {
    let target = lab.member(node);
    wait_until(&format!("the switchover to node{node} succeeds"), || {
        target.json(&["cluster", "switchover", "--if-needed", "--to", target.name()]).is_ok()
    });
    wait_until(&format!("node{node} is active"), || {
        (1..=2).all(|number| active_node(lab.member(number)) == Some(node))
    });
}

/// Like `make_active`, but moves only one of several groups.
pub fn make_active_for_group(lab: &TestLab, group: u32, node: u32) {
    let (target, id) = (lab.member(node), group.to_string());
    wait_until(&format!("node{node} is active for group {group}"), || {
        target.json(&["cluster", "switchover", "--if-needed", "--group", &id, "--to", target.name()]).is_ok()
            && (1..=2)
                .all(|it| lab.member(it).group_view(group).is_ok_and(|view| view.active_node == Some(node)))
    });
}

/// The HA pair and its background traffic.
pub struct HaPair {
    pub streams: [EchoStreams; 2],
    pub udp_flow: DuplexUdpFlow,
    pub address_monitors: GatewayMonitors,
    // Declared last, so that the traffic in the lab's namespaces is dropped before the lab.
    pub lab: TestLab,
}

impl HaPair {
    /// Starts two nodes and a witness, with 100 TCP connections and 1,000 datagrams per second in each
    /// direction.
    pub fn start(test_name: &str) -> HaPair {
        HaPair::start_with_policy(test_name, None)
    }

    /// Like `start`, with an optional custom policy.
    pub fn start_with_policy(test_name: &str, policy: Option<String>) -> HaPair {
        HaPair::start_with(test_name, |spec| spec.policy = policy)
    }

    pub fn start_with(test_name: &str, adjust: impl FnOnce(&mut LabSpec)) -> HaPair {
        let lab = start_cluster(test_name, 2, true, |spec| {
            spec.routing = Routing::Virtual;
            adjust(spec);
        });
        wait_in_sync(&lab);
        HaPair::observe(lab)
    }

    /// Starts the traffic and the address monitors in a lab whose pair is running.
    pub fn observe(lab: TestLab) -> HaPair {
        let (client, server) = (lab.client(), lab.server());
        let address_monitors = lab.monitor_gateways(GatewayMode::ActiveNodeMac).unwrap();
        let interval = Duration::from_millis(250);
        let open = |address, count| lab.open_streams(address, count, interval);
        let streams = [open(lab.server_v4(7000), 80), open(lab.server_v6(7000), 20)];
        let udp_flow =
            DuplexUdpFlow::start(&client, &server, lab.server_v4(4000), Duration::from_millis(1)).unwrap();
        let pair = HaPair { streams, udp_flow, address_monitors, lab };
        pair.assert_traffic_flows("at the start");
        pair
    }

    /// Waits until `node` sees an active node, and returns its view of the group.
    pub fn wait_group_view(&self, node: u32) -> MemberGroupView {
        wait_for(&format!("node{node} sees a holder"), || {
            self.lab.member(node).group_view(GROUP_ID).ok().filter(|view| view.active_node.is_some())
        })
    }

    /// Waits until both nodes agree on the active node, and returns (active, standby).
    pub fn active_and_standby(&self) -> (u32, u32) {
        wait_for("both nodes see the same holder", || {
            let [first, second] = [1, 2].map(|node| self.wait_group_view(node).active_node);
            (first == second).then_some(first)?.map(|active_node| (active_node, 3 - active_node))
        })
    }

    pub fn wait_active_node(&self, node: u32, context: &str) {
        wait_until(&format!("node{node} holds the addresses {context}"), || {
            self.wait_group_view(node).active_node == Some(node)
        });
    }

    /// Asserts that all traffic makes progress, that no connection was reset, and that no virtual address was
    /// unanswered throughout or contested for too long.
    pub fn assert_traffic_flows(&self, context: &str) {
        for streams in &self.streams {
            streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        }
        self.udp_flow.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        for (monitor, addresses) in &self.address_monitors {
            assert_eq!(monitor.resets(), [], "{context}: connections are reset");
            for address in addresses {
                assert!(
                    !monitor.claim_periods(*address).is_empty(),
                    "{context}: nobody answers for {address}"
                );
                let conflict_duration = monitor.longest_conflict(*address, ADDRESS_RELEASE_TIME);
                assert!(
                    conflict_duration < MAX_SPLIT_BRAIN_DURATION,
                    "{context}: two nodes answered for {address} for {conflict_duration:?}"
                );
            }
        }
    }

    /// Runs `inject_fault` and asserts that node `target` becomes active and traffic continues. Prints the longest UDP
    /// gaps.
    pub fn assert_fails_over(&self, target: u32, context: &str, inject_fault: impl FnOnce()) {
        self.udp_flow.reset_stats();
        inject_fault();
        self.wait_active_node(target, context);
        self.assert_traffic_flows(context);
        let [server, client] = self.udp_flow.longest_gaps();
        println!("{context}: longest gap {server:.0?} at the server, {client:.0?} at the client");
    }

    /// Runs `change` and asserts that node `active_node` stays active and traffic continues.
    pub fn assert_stays_active(&self, active_node: u32, context: &str, change: impl FnOnce()) {
        let before = self.wait_group_view(active_node);
        change();
        self.assert_traffic_flows(context);
        assert_eq!(
            (self.active_and_standby().0, self.wait_group_view(active_node)),
            (active_node, before),
            "{context}"
        );
    }
}
