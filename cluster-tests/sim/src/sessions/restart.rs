//! Stops and starts all nodes in a random order and overlap, on links that need seconds for the session table.

use super::oracle::SessionViolation;
use super::restart_hosts::{RestartHosts, SAVED_CONNECTIONS, STEP_MS};
use super::world::SessionWorld;
use tidegate_sync::format::Format;
use tidegate_sync::replication::PeerNameTable;
use tidegate_sync::replication::coordinator::{PeerAtSave, RestoreDecision, RestoreState};
use tidegate_sync::replication::saved_sessions::{SavedSessions, SessionFileWriter};

/// The size of an established TCP session on the wire.
const SESSION_BYTES: u64 = 130;
const TRANSFER_MAX_MS: u64 = 8_000;
/// All nodes are ready this long after the last start.
const RECOVERY_MS: u64 = 90_000;

/// The mechanisms that keep connections through a restart. Tests turn them off, to show that the hosts notice.
#[derive(Clone, Copy)]
pub(super) struct Safeguards {
    remembers_clean_stop: bool,
    remembers_peers: bool,
    format: Format,
}

impl Safeguards {
    pub(super) const ALL: Safeguards =
        Safeguards { remembers_clean_stop: true, remembers_peers: true, format: Format::NEWEST };
}

/// A machine's state files, and its daemon's restore.
#[derive(Default)]
struct Disk {
    sessions: Option<Vec<u8>>,
    peers: Option<Vec<PeerAtSave>>,
    awaits_saved_sessions: bool,
    /// The file as the running daemon has read it, until it is restored or discarded.
    opened: Option<SavedSessions>,
}

struct RestartRun<'a> {
    world: &'a mut SessionWorld,
    hosts: RestartHosts,
    disks: Vec<Disk>,
    safeguards: Safeguards,
}

impl SessionWorld {
    pub(super) fn simulate_restart(&mut self, safeguards: Safeguards) -> Result<(), SessionViolation> {
        self.prepare_numbered_connections(4 * SAVED_CONNECTIONS as u32);
        self.plan.format = safeguards.format;
        let disks = self.machines.iter().map(|_| Disk::default()).collect();
        RestartRun { world: self, hosts: RestartHosts::default(), disks, safeguards }.run()
    }
}

impl RestartRun<'_> {
    fn run(&mut self) -> Result<(), SessionViolation> {
        let nodes = self.disks.len();
        (0..nodes).try_for_each(|node| self.start(node))?;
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
        self.power_off(victim);
        self.world.counts.cluster_restarts += 1;
        self.hosts.check_saved_connections(self.world)
    }

    /// Restarts each node once, and sometimes one of them twice.
    fn restart_all(&mut self) -> Result<(), SessionViolation> {
        let nodes = self.disks.len();
        let mut stops: Vec<usize> = (0..nodes).collect();
        stops.extend(Some(self.world.rng.range(0, 3 * nodes as u64) as usize).filter(|it| *it < nodes));
        let stop_per_mille = [500, 950][self.world.rng.range(0, 2) as usize];
        loop {
            let down: Vec<_> = (0..nodes).filter(|it| self.world.machines[*it].node.is_none()).collect();
            let stoppable: Vec<_> = (0..stops.len()).filter(|it| self.is_staying(stops[*it])).collect();
            let prefers_stop = down.is_empty() || self.world.rng.chance_per_mille(stop_per_mille);
            if let Some(index) = self.world.rng.pick(&stoppable).filter(|_| prefers_stop) {
                self.begin_stop(stops.swap_remove(*index));
            } else if let Some(node) = self.world.rng.pick(&down) {
                // A cleared session stays in the files of stopped nodes, so the node that knows better must stay.
                if stops.is_empty()
                    && (0..nodes).all(|it| down.contains(&it) || self.is_staying(it))
                    && self.world.rng.chance_per_mille(300)
                {
                    self.hosts.clear_some(self.world)?;
                    // The deletions may wait behind a resync, and the crash must not lose them.
                    self.run_for_ms(2 * TRANSFER_MAX_MS)?;
                }
                self.start(*node)?;
            }
            if stops.is_empty() && (0..nodes).all(|it| self.is_staying(it)) {
                return Ok(());
            }
            let pause_max_ms = [30, 1_000, 7_000][self.world.rng.range(0, 3) as usize];
            let pause_ms = self.world.rng.range(0, pause_max_ms);
            self.run_for_ms(pause_ms)?;
        }
    }

    fn is_staying(&self, node: usize) -> bool {
        self.world.machines[node].node.as_ref().is_some_and(|it| it.peer_links.departure.is_none())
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
            for node in 0..self.disks.len() {
                if self.is_staying(node) { self.advance_restore(node)? } else { self.advance_stop(node) }
            }
        }
        Ok(())
    }

    fn start(&mut self, index: usize) -> Result<(), SessionViolation> {
        self.world.start_node(index)?;
        let (now, disk) = (self.world.time.now, &mut self.disks[index]);
        let Some(node) = self.world.unpaused_node(index) else { return Ok(()) };
        let (clock, coordinator) = (node.clock(now), &mut node.peer_links.coordinator);
        if std::mem::take(&mut disk.awaits_saved_sessions) && self.safeguards.remembers_clean_stop {
            coordinator.await_saved_sessions();
        }
        if let Some(bytes) = disk.sessions.clone() {
            disk.opened = Some(SavedSessions::open(bytes, now / 1_000).map_err(|error| error.to_string())?);
            coordinator.set_restore_state(RestoreState::Pending, clock);
        }
        Ok(())
    }

    fn advance_restore(&mut self, index: usize) -> Result<(), String> {
        let (now, disk) = (self.world.time.now, &mut self.disks[index]);
        let (Some(node), Some(saved)) = (self.world.unpaused_node(index), &mut disk.opened) else {
            return Ok(());
        };
        let (clock, mut restored) = (node.clock(now), 0);
        let status = node.peer_links.coordinator.status(clock);
        let Some(decision) = status.restore_decision(saved.downtime_ms, disk.peers.as_deref()) else {
            return Ok(());
        };
        let mut names = PeerNameTable { names: &mut node.names, learned_name_count: &mut 0 };
        while decision == RestoreDecision::Restore
            && let Some(batch) = saved.next_batch(&mut names, clock).map_err(|error| error.to_string())?
        {
            for record in batch {
                let shard = usize::from(node.workers[0].engine.shard_state.shard_of(&record.origin.tuple));
                restored +=
                    usize::from(node.workers[shard].engine.shard_state.restore_session(&record, clock));
            }
        }
        node.peer_links
            .coordinator
            .set_restore_state(RestoreState::after(saved.read_count, self.safeguards.format), clock);
        *disk = Disk::default();
        self.world.counts.files_restored += u64::from(restored > 0);
        self.world.log(None, || format!("node {}: {decision:?}, {restored} sessions", index + 1));
        Ok(())
    }

    fn begin_stop(&mut self, index: usize) {
        let now = self.world.time.now;
        if let Some(node) = self.world.unpaused_node(index) {
            node.peer_links.departure = Some(node.peer_links.coordinator.departure(node.clock(now)));
        }
        self.world.send_heartbeats(index);
        self.hosts.excuse_opening_connections();
    }

    fn advance_stop(&mut self, index: usize) {
        let (now, disk) = (self.world.time.now, &mut self.disks[index]);
        let Some(node) = self.world.unpaused_node(index) else { return };
        let clock = node.clock(now);
        let Some(outcome) = node.peer_links.departure.as_ref().and_then(|it| it.outcome(clock)) else {
            return;
        };
        disk.awaits_saved_sessions = outcome.awaits_saved_sessions;
        // A file that has not been restored yet stays for the next start.
        if disk.opened.take().is_none() && outcome.must_save {
            let mut writer = SessionFileWriter::new(node.local.incarnation, now / 1_000);
            for worker in &node.workers {
                let (records, _) = worker.engine.shard_state.export_sessions(0, u32::MAX, |_| true, clock);
                records.iter().for_each(|record| writer.add(record, &node.names));
            }
            disk.sessions = Some(writer.finish());
            disk.peers = self.safeguards.remembers_peers.then(|| outcome.peers.clone());
        }
        self.world.log(None, || format!("node {} stops: {outcome:?}", index + 1));
        self.power_off(index);
    }

    fn power_off(&mut self, index: usize) {
        self.world.machines[index].node = None;
        self.world.machines[index].incarnation += 1;
        self.world.drop_links(index);
        self.world.log(None, || format!("node {} is off", index + 1));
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
        let without_handover = Safeguards { format: Format(10), ..Safeguards::ALL };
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
