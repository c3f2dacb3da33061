//! The hosts of a site that restarts. They judge only by the packets that they receive. Each packet goes through a
//! node that is ready.

use super::flows::FlowKind;
use super::frame::{ACK, SYN};
use super::numbered_connections::FIRST_CLIENT_PORT;
use super::oracle::SessionViolation;
use super::world::SessionWorld;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::engine::PortFilter;

pub(super) const STEP_MS: u64 = 10;
/// The connections below this number exist before the restart.
pub(super) const SAVED_CONNECTIONS: usize = 3_000;
/// Only one in this many sends throughout, because a packet makes its session overtake the others.
const CONNECTIONS_PER_BUSY_ONE: usize = 30;
const CONNECTIONS_PER_BURST: usize = 100;
/// Hosts send keepalives, open a connection and repeat their SYNs at this interval.
const SEND_INTERVAL_MS: u64 = 200;
const CONNECT_TIMEOUT_MS: u64 = 2_000;

#[derive(Default)]
pub(super) struct RestartHosts {
    steps: u64,
    connection_count: usize,
    /// The step at which each unanswered connection began.
    opening: BTreeMap<usize, u64>,
    cleared: BTreeSet<usize>,
    /// The connections on which a host has received a segment.
    heard: BTreeSet<usize>,
}

impl RestartHosts {
    pub(super) fn open_saved_connections(
        &mut self,
        world: &mut SessionWorld,
    ) -> Result<(), SessionViolation> {
        while self.connection_count < SAVED_CONNECTIONS {
            (0..CONNECTIONS_PER_BURST).for_each(|_| self.open_connection(world));
            (0..5).try_for_each(|_| self.receive(world))?;
        }
        Ok(())
    }

    fn open_connection(&mut self, world: &mut SessionWorld) {
        send(world, self.connection_count, true, SYN);
        self.opening.insert(self.connection_count, self.steps);
        self.connection_count += 1;
    }

    /// Call this when a node stops.
    pub(super) fn excuse_opening_connections(&mut self) {
        self.opening.clear();
    }

    /// An operator clears a few of the quiet connections, as far as the running nodes have them.
    pub(super) fn clear_some(&mut self, world: &mut SessionWorld) -> Result<(), SessionViolation> {
        for _ in 0..5 {
            let number = random_busy_connection(world) + 1;
            let (port, before) = (FIRST_CLIENT_PORT + number as u16, world.counts.sessions_cleared);
            world
                .clear_sessions(FlowKind::TcpIdle, Some(PortFilter { first_port: port, last_port: port }))?;
            self.cleared.extend((world.counts.sessions_cleared > before).then_some(number));
        }
        Ok(())
    }

    pub(super) fn run_step(&mut self, world: &mut SessionWorld) -> Result<(), SessionViolation> {
        self.steps += 1;
        if self.steps.is_multiple_of(SEND_INTERVAL_MS / STEP_MS) && !ready_nodes(world).is_empty() {
            for from_client in [true, false] {
                let number = random_busy_connection(world);
                send(world, number, from_client, ACK);
            }
            self.opening.keys().for_each(|number| send(world, *number, true, SYN));
            self.open_connection(world);
        }
        if self.opening.values().any(|began| (self.steps - began) * STEP_MS > CONNECT_TIMEOUT_MS) {
            return Err(format!(
                "a new connection fails although a node is ready: {}",
                world.describe_nodes()
            )
            .into());
        }
        self.receive(world)
    }

    fn receive(&mut self, world: &mut SessionWorld) -> Result<(), SessionViolation> {
        world.run_for_ms(STEP_MS)?;
        for (node, number, flags) in world.take_segments() {
            if flags == SYN {
                send(world, number, false, SYN | ACK);
            } else if flags == SYN | ACK {
                self.opening.remove(&number);
                send(world, number, true, ACK);
            } else if flags == ACK {
                self.heard.insert(number);
            } else if number < SAVED_CONNECTIONS && !self.cleared.contains(&number) {
                return Err(format!("node {} resets saved connection {number}", node + 1).into());
            }
        }
        Ok(())
    }

    /// Checks that exactly those of the saved connections work that nobody has cleared.
    pub(super) fn check_saved_connections(
        &mut self,
        world: &mut SessionWorld,
    ) -> Result<(), SessionViolation> {
        let after_crash = |problem: String| format!("after a crash of a redundant cluster, {problem}");
        self.heard.clear();
        for first in (0..SAVED_CONNECTIONS).step_by(CONNECTIONS_PER_BURST) {
            (first..first + CONNECTIONS_PER_BURST).for_each(|number| send(world, number, false, ACK));
            self.receive(world).map_err(|it| after_crash(it.message))?;
        }
        (0..20).try_for_each(|_| self.receive(world)).map_err(|it| after_crash(it.message))?;
        match (0..SAVED_CONNECTIONS).find(|it| self.heard.contains(it) == self.cleared.contains(it)) {
            Some(number) if self.cleared.contains(&number) => {
                Err(format!("cleared connection {number} works again").into())
            }
            Some(number) => Err(after_crash(format!("saved connection {number} is lost")).into()),
            None => Ok(()),
        }
    }
}

fn random_busy_connection(world: &mut SessionWorld) -> usize {
    world.rng.range(0, (SAVED_CONNECTIONS / CONNECTIONS_PER_BUSY_ONE) as u64) as usize
        * CONNECTIONS_PER_BUSY_ONE
}

fn ready_nodes(world: &SessionWorld) -> Vec<usize> {
    (0..world.machines.len()).filter(|it| world.is_ready(*it)).collect()
}

fn send(world: &mut SessionWorld, number: usize, from_client: bool, flags: u8) {
    let ready = ready_nodes(world);
    // The bursts that open the saved connections take symmetric paths, so that none is lost before the restart.
    let is_before_restart = world.net.bytes_per_s.is_none();
    let node = if is_before_restart {
        ready.get(number % world.machines.len())
    } else if number >= SAVED_CONNECTIONS && world.machines.len() == 2 {
        // As with ECMP, a repeated SYN takes the same path. Only a pair promises that this works: a third node's
        // sessions can fill the links of two ready ones (`session-replication.md`).
        ready.get((number + usize::from(from_client)) % ready.len().max(1))
    } else {
        world.rng.pick(&ready)
    };
    if let Some(node) = node {
        world.send_segment(*node, number, from_client, flags);
    }
}
