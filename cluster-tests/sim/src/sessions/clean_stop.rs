//! Stops nodes as the daemon does, and restores their saved sessions at the next start.

use super::oracle::SessionViolation;
use super::world::SessionWorld;
use tidegate_sync::replication::PeerNameTable;
use tidegate_sync::replication::coordinator::{PeerAtSave, RestoreDecision, RestoreState};
use tidegate_sync::replication::saved_sessions::{SavedSessions, SessionFileWriter};

/// The mechanisms that keep connections through a restart. Tests turn them off, to show that the hosts notice.
#[derive(Clone, Copy)]
pub(super) struct Safeguards {
    pub(super) remembers_clean_stop: bool,
    pub(super) remembers_peers: bool,
    pub(super) hands_over_sessions: bool,
}

impl Safeguards {
    pub(super) const ALL: Safeguards =
        Safeguards { remembers_clean_stop: true, remembers_peers: true, hands_over_sessions: true };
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

pub(super) struct Disks {
    disks: Vec<Disk>,
    safeguards: Safeguards,
}

impl Disks {
    pub(super) fn new(nodes: usize, safeguards: Safeguards) -> Self {
        Disks { disks: (0..nodes).map(|_| Disk::default()).collect(), safeguards }
    }

    /// Continues each node's restore or stop.
    pub(super) fn advance(&mut self, world: &mut SessionWorld) -> Result<(), String> {
        for node in 0..self.disks.len() {
            if world.is_staying(node) {
                self.advance_restore(world, node)?
            } else {
                self.advance_stop(world, node)
            }
        }
        Ok(())
    }

    pub(super) fn start(&mut self, world: &mut SessionWorld, index: usize) -> Result<(), SessionViolation> {
        world.start_node(index)?;
        let (now, disk) = (world.time.now, &mut self.disks[index]);
        let Some(node) = world.unpaused_node(index) else { return Ok(()) };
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

    fn advance_restore(&mut self, world: &mut SessionWorld, index: usize) -> Result<(), String> {
        let (now, disk) = (world.time.now, &mut self.disks[index]);
        let (Some(node), Some(saved)) =
            (world.unpaused_node(index).filter(|it| it.revision > 0), &mut disk.opened)
        else {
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
        let sessions_to_hand_over = if self.safeguards.hands_over_sessions { saved.read_count } else { 0 };
        node.peer_links.coordinator.set_restore_state(RestoreState::after(sessions_to_hand_over), clock);
        *disk = Disk::default();
        world.counts.files_restored += u64::from(restored > 0);
        world.log(None, || format!("node {}: {decision:?}, {restored} sessions", index + 1));
        Ok(())
    }

    fn advance_stop(&mut self, world: &mut SessionWorld, index: usize) {
        let (now, disk) = (world.time.now, &mut self.disks[index]);
        let Some(node) = world.unpaused_node(index) else { return };
        let clock = node.clock(now);
        let Some(outcome) = node.peer_links.departure.as_ref().and_then(|it| it.outcome(clock)) else {
            return;
        };
        disk.awaits_saved_sessions = outcome.awaits_saved_sessions;
        // A file that has not been restored yet stays for the next start.
        if disk.opened.take().is_none() && outcome.must_save {
            let mut writer = SessionFileWriter::new(node.local.incarnation, now / 1_000);
            for worker in &node.workers {
                let (records, _) =
                    worker.engine.shard_state.replica_reader().export_sessions(0, u32::MAX, |_| true, clock);
                records.iter().for_each(|record| writer.add(record, &node.names));
            }
            disk.sessions = Some(writer.finish());
            disk.peers = self.safeguards.remembers_peers.then(|| outcome.peers.clone());
        }
        world.log(None, || format!("node {} stops: {outcome:?}", index + 1));
        world.power_off(index);
    }
}

impl SessionWorld {
    pub(super) fn is_staying(&self, node: usize) -> bool {
        self.machines[node].node.as_ref().is_some_and(|it| it.peer_links.departure.is_none())
    }

    pub(super) fn begin_stop(&mut self, index: usize) {
        let now = self.time.now;
        if let Some(node) = self.unpaused_node(index) {
            node.peer_links.departure = Some(node.peer_links.coordinator.departure(node.clock(now)));
        }
        self.send_heartbeats(index);
    }

    pub(super) fn power_off(&mut self, index: usize) {
        self.machines[index].node = None;
        self.machines[index].incarnation += 1;
        self.drop_links(index);
        self.log(None, || format!("node {} is off", index + 1));
    }
}
