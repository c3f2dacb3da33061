//! The parameters of a session simulation run.

use crate::net::SimWeather;
use crate::rng::Rng;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_sync::replication::detect::DetectConfig;

/// The parameters of one run, derived from its seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionSimPlan {
    pub(super) nodes: usize,
    /// The number of workers, by node index.
    workers: [u16; 4],
    /// The session table capacity, by node index.
    capacity: [u32; 4],
    /// The number of fault phases. A calm (fault-free) phase follows each one.
    pub(super) rounds: u64,
    /// The length of a fault phase, in microseconds. `fault_every` is the maximum interval between faults.
    pub(super) trouble: u64,
    pub(super) fault_every: u64,
    /// The maximum interval between new flows, in microseconds.
    pub(super) wish_every: u64,
    pub(super) weather: SimWeather,
    /// The heartbeat interval. A peer is declared dead after `misses` intervals of silence.
    pub(super) interval_ms: u32,
    pub(super) misses: u32,
    /// The capacity of the ring from a worker to the links, in batches.
    pub(super) ring: usize,
    /// The maximum number of unacknowledged batches.
    pub(super) unacked_max: usize,
    /// The capacity of the change log. `tombstones` is the capacity for tombstones.
    pub(super) log_entries: u32,
    pub(super) tombstones: u32,
    /// Enables NAT, with one source address shared by all clients.
    pub(super) translates: bool,
    /// Makes the source NAT address a virtual address, whose active node may allocate all its ports. During a
    /// partition, each side has an active node.
    pub(super) holds: bool,
    /// Follows the first fault phase with a partition during which connections close. A node that missed a
    /// close is only detectable right after such a partition.
    pub(super) ends_with_cut: bool,
}

impl SessionSimPlan {
    pub(super) fn new(rng: &mut Rng) -> Self {
        let nodes = [2, 2, 3, 3, 4][rng.range(0, 5) as usize];
        let small = rng.per_mille(300);
        let mut capacity = [4_096; 4];
        if small {
            capacity[rng.range(0, nodes as u64) as usize] = rng.range(500, 700) as u32;
        }
        let mut plan = SessionSimPlan {
            nodes,
            workers: std::array::from_fn(|_| rng.range(1, 3) as u16),
            capacity,
            rounds: rng.range(1, 4),
            trouble: rng.range(2, 7) * 1_000_000,
            fault_every: rng.range(300, 1_500) * 1_000,
            wish_every: if small { rng.range(80, 140) } else { rng.range(10, 60) } * 1_000,
            weather: SimWeather {
                loss: rng.range(0, 80),
                twice: rng.range(0, 100),
                late: rng.range(0, 40),
                spoilt: rng.range(0, 20),
                delay: rng.range(500, 15_000),
            },
            interval_ms: rng.range(20, 60) as u32,
            misses: rng.range(4, 7) as u32,
            ring: rng.range(2, 20) as usize,
            unacked_max: rng.range(4, 64) as usize,
            log_entries: [128, 512, 4_096][rng.range(0, 3) as usize],
            tombstones: [256, 1_024, 4_096][rng.range(0, 3) as usize],
            translates: rng.per_mille(400),
            holds: false,
            ends_with_cut: false,
        };
        // Use a separate generator, so that these choices do not affect the rest of the seed's run.
        let mut own = Rng::new(rng.clone().next());
        plan.holds = own.per_mille(400) && plan.translates;
        plan.ends_with_cut = own.per_mille(200);
        plan
    }

    pub(super) fn workers(&self, number: u16) -> u16 {
        self.workers[usize::from(number - 1) % 4]
    }

    pub(super) fn capacity(&self, number: u16) -> u32 {
        self.capacity[usize::from(number - 1) % 4]
    }

    /// Returns the NAT port blocks of a node. There are only two, so that ports are soon reused.
    pub(super) fn ports(number: u16) -> PortBlocks {
        [3, 4].into_iter().map(|block| block + 2 * number as u8).collect()
    }

    /// Returns the failure detector's configuration.
    pub(super) fn detect(&self) -> DetectConfig {
        DetectConfig { interval_ms: self.interval_ms, misses: self.misses }
    }

    /// Returns the time needed to detect a dead node, in microseconds.
    pub(super) fn detection(&self) -> u64 {
        u64::from(self.interval_ms) * u64::from(self.misses) * 1_000
    }
}
