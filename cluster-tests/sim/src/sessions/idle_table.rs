//! Fills the tables with idle and busy connections, and then offers more new ones than `aging.displace_idle` can admit.

use super::frame::{ACK, SYN};
use super::numbered_connections::FIRST_CLIENT_PORT;
use super::oracle::SessionViolation;
use super::world::SessionWorld;
use std::collections::BTreeSet;
use tidegate_dataplane::engine::TablePressure;

const CAPACITY: u32 = 1_000;
/// Fair share allows the server a few more.
const OLD_CONNECTIONS: usize = 940;
const ALL_CONNECTIONS: usize = 2_000;
const CONNECTIONS_PER_BUSY_ONE: usize = 20;
const STEP_MS: u64 = 10;
/// A new connection is in use if it still works after this many steps.
const HANDSHAKE_STEPS: usize = 20;
/// The nodes must raise this idle time to about 32 s, by which a replica can lag.
const AGING_KEYS: &str = "high_watermark = 80\nlow_watermark = 60\nearly_ageout = 1\ndisplace_idle = \"1s\"";

struct IdleTableRun<'a> {
    world: &'a mut SessionWorld,
    steps: usize,
    /// The nodes that the servers and the clients send through.
    gateways: [usize; 2],
    /// The connections on which a host has received a segment after the handshake.
    heard: BTreeSet<usize>,
    reset: BTreeSet<usize>,
}

impl SessionWorld {
    pub(super) fn simulate_idle_table(&mut self) -> Result<(), SessionViolation> {
        self.prepare_numbered_connections(CAPACITY);
        // The shards of such small tables would fill too unevenly for the reserve.
        (self.plan.workers, self.plan.tombstone_capacity) = ([1; 4], 2 * CAPACITY);
        self.plan.aging_keys = AGING_KEYS;
        (0..self.machines.len()).try_for_each(|node| self.start_node(node))?;
        self.run_for_ms(6_000)?;
        let pressure =
            TablePressure { aggressive_ageing: true, is_clustered: true, ..TablePressure::default() };
        for worker in self.machines.iter_mut().flat_map(|it| &mut it.node).flat_map(|it| &mut it.workers) {
            worker.engine.shard_state.set_table_pressure(pressure);
        }
        IdleTableRun {
            world: self,
            steps: 0,
            gateways: [0; 2],
            heard: BTreeSet::new(),
            reset: BTreeSet::new(),
        }
        .run()
    }
}

impl IdleTableRun<'_> {
    fn run(&mut self) -> Result<(), SessionViolation> {
        for number in 0..OLD_CONNECTIONS {
            self.send(number, true, SYN);
            self.receive()?;
        }
        self.move_traffic();
        (0..self.world.rng.range(3_500, 6_500)).try_for_each(|_| self.step())?;
        let has_crash = self.world.rng.chance_per_mille(400);
        if has_crash {
            self.world.machines[self.gateways[1]].node = None;
            self.world.drop_links(self.gateways[1]);
            self.world.run_for_ms(1_000)?;
        }
        // In the other runs, only the new connections move, so their nodes see the busy ones as replicas.
        let busy_gateways = self.gateways;
        self.move_traffic();
        let new_gateways = self.gateways;
        let moves_all = has_crash || self.world.rng.chance_per_mille(500);
        self.heard.clear();
        for number in OLD_CONNECTIONS..ALL_CONNECTIONS {
            self.gateways = if moves_all { new_gateways } else { busy_gateways };
            self.send_on_busy_connection();
            self.gateways = new_gateways;
            self.wake_next_victim();
            // Once no idle connection is left, handshakes displace each other, even while their last ACK passes.
            if let Some(earlier) = Some(number - HANDSHAKE_STEPS).filter(|it| *it >= OLD_CONNECTIONS) {
                self.heard.remove(&earlier);
                self.send(earlier, true, ACK);
            }
            self.send(number, true, SYN);
            self.receive()?;
        }
        (0..500).try_for_each(|_| self.step())?;
        self.world.check_tables_match()?;
        self.check_connections(has_crash)
    }

    fn random_node(&mut self) -> usize {
        self.world.rng.pick(&self.world.running_nodes()).copied().unwrap_or_default()
    }

    fn move_traffic(&mut self) {
        self.gateways = [self.random_node(), self.random_node()];
    }

    /// Sometimes uses the oldest idle connection, at the moment at which another node may displace it.
    fn wake_next_victim(&mut self) {
        if self.world.rng.chance_per_mille(30) {
            let sessions = self.world.node_sessions(self.gateways[1]);
            let Some(oldest) = sessions.iter().max_by_key(|it| it.idle_ms) else { return };
            let (node, port) = (self.random_node(), oldest.directions[0].tuple.src_port);
            self.world.send_segment(node, usize::from(port - FIRST_CLIENT_PORT), true, ACK);
        }
    }

    fn check_connections(&mut self, has_crash: bool) -> Result<(), SessionViolation> {
        let (mut in_use, reset) = (std::mem::take(&mut self.heard), self.reset.clone());
        in_use.extend((0..OLD_CONNECTIONS).step_by(CONNECTIONS_PER_BUSY_ONE));
        for number in &in_use {
            self.send(*number, true, ACK);
            self.receive()?;
        }
        if let Some(number) = in_use.iter().find(|it| !self.heard.contains(it) || self.reset.contains(it)) {
            return Err(format!("connection {number} was displaced while in use").into());
        }
        if in_use.len() < OLD_CONNECTIONS {
            return Err(format!("idle connections leave room for only {} others", in_use.len()).into());
        }
        let displaced: Vec<_> = (0..OLD_CONNECTIONS).filter(|it| !in_use.contains(it)).collect();
        self.world.counts.idle_connections_displaced += displaced.len() as u64;
        // A cluster without groups sends no resets while a node is unreachable.
        match displaced.iter().find(|it| !has_crash && !reset.contains(it)) {
            Some(number) => Err(format!("idle connection {number} got no reset").into()),
            None => Ok(()),
        }
    }

    fn send(&mut self, number: usize, from_client: bool, flags: u8) {
        self.world.send_segment(self.gateways[usize::from(from_client)], number, from_client, flags);
    }

    fn send_on_busy_connection(&mut self) {
        self.steps += 1;
        let number = self.steps * CONNECTIONS_PER_BUSY_ONE % OLD_CONNECTIONS;
        self.send(number, self.steps.is_multiple_of(2), ACK);
    }

    fn step(&mut self) -> Result<(), SessionViolation> {
        self.send_on_busy_connection();
        self.receive()
    }

    fn receive(&mut self) -> Result<(), SessionViolation> {
        self.world.run_for_ms(STEP_MS)?;
        for (_, number, flags) in self.world.take_segments() {
            match flags {
                SYN => self.send(number, false, SYN | ACK),
                ACK => _ = self.heard.insert(number),
                _ if flags == SYN | ACK => self.send(number, true, ACK),
                _ => _ = self.reset.insert(number),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// In these runs, the nodes' idle times differ slightly. Fails if that makes them refuse each other's deletions.
    #[test]
    fn only_idle_connections_are_displaced() {
        for seed in [2, 3, 10] {
            assert_eq!(SessionWorld::new(seed, false).simulate_idle_table().err().map(|it| it.message), None);
        }
    }
}
