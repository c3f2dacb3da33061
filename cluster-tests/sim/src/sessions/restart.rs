//! Stops and starts all nodes in a random order and overlap, on links that need seconds for the session table.

use super::clean_stop::{Disks, Safeguards};
use super::oracle::SessionViolation;
use super::restart_hosts::{RestartHosts, SAVED_CONNECTIONS, STEP_MS};
use super::world::SessionWorld;

/// The size of an established TCP session on the wire.
const SESSION_BYTES: u64 = 130;
const TRANSFER_MAX_MS: u64 = 8_000;
/// All nodes are ready this long after the last start.
const RECOVERY_MS: u64 = 90_000;

struct RestartRun<'a> {
    world: &'a mut SessionWorld,
    hosts: RestartHosts,
    disks: Disks,
}

impl SessionWorld {
    pub(super) fn simulate_restart(&mut self, safeguards: Safeguards) -> Result<(), SessionViolation> {
        self.prepare_numbered_connections(4 * SAVED_CONNECTIONS as u32);
        let disks = Disks::new(self.machines.len(), safeguards);
        RestartRun { world: self, hosts: RestartHosts::default(), disks }.run()
    }
}

impl RestartRun<'_> {
    fn run(&mut self) -> Result<(), SessionViolation> {
        let nodes = self.world.machines.len();
        (0..nodes).try_for_each(|node| self.disks.start(self.world, node))?;
        self.world.run_for_ms(6_000)?;
        self.hosts.open_saved_connections(self.world)?;
        self.hosts.clear_some(self.world)?;
        self.run_for_ms(2_000)?;
        let transfer_ms = self.world.rng.range(200, TRANSFER_MAX_MS);
        self.world.net.bytes_per_s = Some(SAVED_CONNECTIONS as u64 * SESSION_BYTES * 1_000 / transfer_ms);
        self.restart_all()?;

        let deadline = self.world.time.now + RECOVERY_MS * 1_000;
        while !(0..nodes).any(|node| self.calls_cluster_redundant(node)) {
            self.run_for_ms(STEP_MS)?;
            if self.world.time.now > deadline {
                return Err(format!(
                    "the cluster does not become redundant: {}",
                    self.world.describe_nodes()
                )
                .into());
            }
        }
        if self.world.rng.chance_per_mille(300) {
            self.run_for_ms(5_000)?;
        }
        let victim = self.world.rng.range(0, nodes as u64) as usize;
        self.world.power_off(victim);
        self.world.counts.cluster_restarts += 1;
        self.hosts.check_saved_connections(self.world)
    }

    /// Restarts each node once, and sometimes one of them twice.
    fn restart_all(&mut self) -> Result<(), SessionViolation> {
        let nodes = self.world.machines.len();
        let mut stops: Vec<usize> = (0..nodes).collect();
        stops.extend(Some(self.world.rng.range(0, 3 * nodes as u64) as usize).filter(|it| *it < nodes));
        let stop_per_mille = [500, 950][self.world.rng.range(0, 2) as usize];
        loop {
            let down: Vec<_> = (0..nodes).filter(|it| self.world.machines[*it].node.is_none()).collect();
            let stoppable: Vec<_> = (0..stops.len()).filter(|it| self.world.is_staying(stops[*it])).collect();
            let prefers_stop = down.is_empty() || self.world.rng.chance_per_mille(stop_per_mille);
            if let Some(index) = self.world.rng.pick(&stoppable).filter(|_| prefers_stop) {
                self.world.begin_stop(stops.swap_remove(*index));
                self.hosts.excuse_opening_connections();
            } else if let Some(node) = self.world.rng.pick(&down) {
                // A cleared session stays in the files of stopped nodes, so the node that knows better must stay.
                if stops.is_empty()
                    && (0..nodes).all(|it| down.contains(&it) || self.world.is_staying(it))
                    && self.world.rng.chance_per_mille(300)
                {
                    self.hosts.clear_some(self.world)?;
                    // The deletions may wait behind a resync, and the crash must not lose them.
                    self.run_for_ms(2 * TRANSFER_MAX_MS)?;
                }
                self.disks.start(self.world, *node)?;
            }
            if stops.is_empty() && (0..nodes).all(|it| self.world.is_staying(it)) {
                return Ok(());
            }
            let pause_max_ms = [30, 1_000, 7_000][self.world.rng.range(0, 3) as usize];
            let pause_ms = self.world.rng.range(0, pause_max_ms);
            self.run_for_ms(pause_ms)?;
        }
    }

    /// Follows `status --require redundant`, once the node sees all members.
    fn calls_cluster_redundant(&self, node: usize) -> bool {
        let view = self.world.machines[node].node.as_ref().map(|it| it.peer_links.coordinator.cluster_view());
        view.is_some_and(|it| {
            !it.has_unreachable_members && it.in_sync_nodes().len() > 1 && !it.restart.is_handover_running
        })
    }

    fn run_for_ms(&mut self, duration_ms: u64) -> Result<(), SessionViolation> {
        for _ in 0..duration_ms / STEP_MS {
            self.hosts.run_step(self.world)?;
            self.disks.advance(self.world)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation(seed: u64, safeguards: Safeguards) -> Option<String> {
        SessionWorld::new(seed, false).simulate_restart(safeguards).err().map(|it| it.message)
    }

    /// In this run, records wait for many seconds. Fails if the receiver takes their sessions for too young.
    #[test]
    fn slow_link_loses_no_restored_session() {
        assert_eq!(violation(2_000_417, Safeguards::ALL), None);
    }

    #[test]
    fn hosts_need_every_safeguard() {
        let without_handover = Safeguards { hands_over_sessions: false, ..Safeguards::ALL };
        for (safeguards, expected) in [
            (Safeguards { remembers_clean_stop: false, ..Safeguards::ALL }, "resets saved connection"),
            (without_handover, "a new connection"),
            (without_handover, "after a crash"),
            (Safeguards { remembers_peers: false, ..Safeguards::ALL }, "saved connection"),
        ] {
            let seed =
                (0..200).find(|seed| violation(*seed, safeguards).is_some_and(|it| it.contains(expected)));
            assert_eq!(violation(seed.expect(expected), Safeguards::ALL), None);
        }
    }
}
