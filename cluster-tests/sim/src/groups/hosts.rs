//! Hosts that follow the last announcement or invitation, and never ask for their gateway by themselves.

use super::GroupWorld;
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::group::HostSharing;

/// The node to which each host sends its traffic.
#[derive(Default)]
pub(super) struct Hosts(pub(super) [u16; 24]);

impl Hosts {
    pub(super) fn announce(&mut self, node: u16) {
        self.0.fill(node);
    }

    /// Invitations come as early and as late as the election allows, which is the hardest case for a recall.
    pub(super) fn invite(&mut self, sharing: &HostSharing) {
        let Some(node) = sharing.invites_as else { return };
        for (gateway, number) in self.0.iter_mut().zip(0..) {
            if *gateway != node && sharing.invites(Mac([2, 0, 0, 0, 0, number])) {
                *gateway = node;
            }
        }
    }
}

impl GroupWorld {
    pub(super) fn set_balanced(&mut self, is_balanced: bool) {
        self.nodes.iter_mut().for_each(|node| node.inputs.is_balanced = is_balanced);
    }

    /// Checks that each host uses the active node, or a healthy node that can replicate with it.
    pub(super) fn check_hosts(&self) -> Result<(), String> {
        let can_forward = |id: u16, active: u16| {
            let node = &self.nodes[self.node_index(id)];
            let is_cut: bool = [(id, active), (active, id)].iter().any(|it| self.heartbeat_cuts.contains(it));
            let is_healthy: bool =
                !node.is_dead && !node.is_paused && node.in_sync && node.inputs.health_penalty == 0;
            id == active || node.inputs.is_balanced && is_healthy && !is_cut
        };
        let active: Vec<u16> = self.active_nodes();
        match self.hosts.0.iter().find(|id| !active.iter().any(|it| can_forward(**id, *it))) {
            Some(id) => {
                Err(format!("a host stays with node {id} at {} ms, while {active:?} answer", self.now.0))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{DETECTION_MS, GROUP, OperatorRequest};
    use super::*;
    use tidegate_dataplane::route::PortId;

    /// The fault may be the active node's, so the standby must remain its failover target.
    #[test]
    fn silent_port_and_slow_peer_neither_move_nor_block_the_group() {
        let mut world = GroupWorld::new(&[200, 100], true, 1);
        world.set_balanced(true);
        world.start_cluster().unwrap();
        world.node(2).probes.silent_port = Some(PortId(1));
        (world.node(1).slow_peers, world.node(2).slow_peers) = (vec![2], vec![1]);
        world.advance(10_000);
        assert_eq!((world.active_nodes(), world.hosts.0), (vec![1], [1; 24]));
        world.node(1).is_dead = true;
        world.advance(2 * DETECTION_MS);
        assert_eq!((world.active_nodes(), world.hosts.0), (vec![2], [2; 24]));
    }

    #[test]
    fn slow_standby_does_not_keep_another_from_sharing() {
        let mut world = GroupWorld::new(&[100; 3], false, 1);
        world.set_balanced(true);
        world.start_cluster().unwrap();
        (world.node(2).slow_peers, world.node(3).slow_peers) = (vec![3], vec![1, 2]);
        world.advance(2_000);
        assert_eq!([1, 2, 3].map(|node| world.hosts.0.contains(&node)), [true, true, false]);
    }

    #[test]
    fn hosts_leave_a_standby_that_cannot_forward() {
        let faults: [fn(&mut GroupWorld); 11] = [
            |world| world.node(2).is_dead = true,
            |world| world.node(2).is_paused = true,
            |world| world.node(2).in_sync = false,
            |world| world.node(2).inputs.health_penalty = 1,
            |world| world.node(2).inputs.has_accepted_difference = true,
            |world| world.node(2).probes.silent_port = Some(PortId(1)),
            |world| world.node(2).slow_peers = vec![1],
            |world| _ = world.heartbeat_cuts.insert((1, 2)),
            |world| _ = world.heartbeat_cuts.insert((2, 1)),
            |world| world.set_balanced(false),
            |world| world.send_request(1, OperatorRequest::Switchover(GROUP, 3)),
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            let mut world = GroupWorld::new(&[100; 3], false, 1);
            world.set_balanced(true);
            world.start_cluster().unwrap();
            assert!((1..=3).all(|node| world.hosts.0.contains(&node)));
            fault(&mut world);
            world.advance(4 * DETECTION_MS);
            assert!(!world.hosts.0.contains(&2), "fault {number}");
            world.check_hosts().unwrap();
            assert!(
                world.node(2).election.status().all(|it| it.relays_services),
                "late packets would be reset"
            );
        }
    }
}
