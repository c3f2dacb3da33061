//! The parameters of a session simulation run.

use super::uplinks::{UplinkLayout, UplinkPlan};
use crate::net::Impairments;
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_sync::format::Format;
use tidegate_sync::replication::failure_detector::DetectorConfig;
use tidegate_test_support::SeededRng;

/// The parameters of one run, derived from its seed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionSimPlan {
    pub(super) nodes: usize,
    /// The number of workers, by node index.
    pub(super) workers: [u16; 4],
    /// The session table capacity, by node index.
    capacity: [u32; 4],
    /// The number of fault phases. A calm (fault-free) phase follows each one.
    pub(super) fault_rounds: u64,
    /// The length of a fault phase, in microseconds. `max_fault_interval_us` is the maximum interval between faults.
    pub(super) fault_phase_us: u64,
    pub(super) max_fault_interval_us: u64,
    /// The maximum interval between new flows, in microseconds.
    pub(super) max_flow_interval_us: u64,
    pub(super) impairments: Impairments,
    /// The heartbeat interval. A peer is declared dead after `max_missed_heartbeats` intervals of silence.
    pub(super) heartbeat_interval_ms: u32,
    pub(super) max_missed_heartbeats: u32,
    /// The capacity of the ring from a worker to the links, in batches.
    pub(super) outbox_capacity: usize,
    /// The maximum number of unacknowledged batches.
    pub(super) max_unacked_batches: usize,
    /// The capacity of the change log. `tombstone_capacity` is the capacity for tombstones.
    pub(super) log_entries: u32,
    pub(super) tombstone_capacity: u32,
    /// Enables NAT, with one source address shared by all clients.
    pub(super) uses_nat: bool,
    /// Makes the source NAT address a virtual address, whose active node may allocate all its ports. During a
    /// partition, each side has an active node.
    pub(super) has_virtual_nat_address: bool,
    /// Follows the first fault phase with a partition during which connections close. A node that missed a
    /// close is only detectable right after such a partition.
    pub(super) closes_during_partition: bool,
    /// Gives the nodes two uplinks instead of one.
    pub(super) uplinks: Option<UplinkPlan>,
    pub(super) comparison_interval_ms: u64,
    /// The interval between the checks that list all sessions.
    pub(super) check_interval_us: u64,
    pub(super) long_fault: Option<LongFault>,
    /// Ends the run with a flood of finished flows.
    pub(super) has_pressure_phase: bool,
    /// True if the rules have `tcp_rst`.
    pub(super) sends_resets: bool,
    /// The contents of the policy's `[aging]` table.
    pub(super) aging_keys: &'static str,
    pub(super) format: Format,
    /// The maximum interval between two polls of an idle worker, in microseconds.
    pub(super) idle_poll_interval_us: u64,
    /// False if the scenario gives the nodes policies of its own.
    pub(super) starts_with_policy: bool,
}

/// A single fault that lasts until the nodes have drawn different conclusions about the same sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LongFault {
    /// An isolated node enforces an earlier policy revision, which denies the sessions.
    OutdatedPolicy,
    /// Only an isolated node ages aggressively.
    AgeingOnOneNode,
    /// A partition outlasts the timeouts and the tombstones, while connections close.
    ForgottenTombstones,
    /// One link fails for longer than the timeouts, while a third node reaches both of its ends.
    SingleLink,
    /// One direction of a download moves to another node, and then the connection closes.
    ReroutedDownload,
}

impl SessionSimPlan {
    pub(super) fn new(rng: &mut SeededRng) -> Self {
        let nodes = [2, 2, 3, 3, 4][rng.range(0, 5) as usize];
        let has_small_table = rng.chance_per_mille(300);
        let mut capacity = [4_096; 4];
        if has_small_table {
            capacity[rng.range(0, nodes as u64) as usize] = rng.range(500, 700) as u32;
        }
        let mut plan = SessionSimPlan {
            nodes,
            workers: std::array::from_fn(|_| rng.range(1, 3) as u16),
            capacity,
            fault_rounds: rng.range(1, 4),
            fault_phase_us: rng.range(2, 7) * 1_000_000,
            max_fault_interval_us: rng.range(300, 1_500) * 1_000,
            max_flow_interval_us: if has_small_table { rng.range(80, 140) } else { rng.range(10, 60) }
                * 1_000,
            impairments: Impairments {
                loss: rng.range(0, 80),
                duplication: rng.range(0, 100),
                delay_spikes: rng.range(0, 40),
                corruption: rng.range(0, 20),
                max_delay_us: rng.range(500, 15_000),
            },
            heartbeat_interval_ms: rng.range(20, 60) as u32,
            max_missed_heartbeats: rng.range(4, 7) as u32,
            outbox_capacity: rng.range(2, 20) as usize,
            max_unacked_batches: rng.range(4, 64) as usize,
            log_entries: [128, 512, 4_096][rng.range(0, 3) as usize],
            tombstone_capacity: [256, 1_024, 4_096][rng.range(0, 3) as usize],
            uses_nat: rng.chance_per_mille(400),
            has_virtual_nat_address: false,
            closes_during_partition: false,
            uplinks: None,
            comparison_interval_ms: 0,
            check_interval_us: 200_000,
            long_fault: None,
            has_pressure_phase: false,
            sends_resets: false,
            aging_keys: "early_ageout = 1795",
            format: Format::NEWEST,
            idle_poll_interval_us: 4_000,
            starts_with_policy: true,
        };
        // Use a separate generator, so that these choices do not affect the rest of the seed's run.
        let mut side_rng = SeededRng::new(rng.clone().next_u64());
        plan.has_virtual_nat_address = side_rng.chance_per_mille(400) && plan.uses_nat;
        plan.closes_during_partition = side_rng.chance_per_mille(200);
        plan.uplinks = UplinkPlan::random(plan.uses_nat, plan.has_virtual_nat_address, &mut side_rng);
        if plan.uplinks.is_none() && !side_rng.chance_per_mille(850) {
            plan.format = Format::PREVIOUS;
        }
        plan.comparison_interval_ms = [2_000, 10_000][side_rng.range(0, 2) as usize];
        plan.long_fault = match side_rng.range(0, 14) {
            0..2 => Some(LongFault::OutdatedPolicy),
            2 => Some(LongFault::AgeingOnOneNode),
            3 => Some(LongFault::ForgottenTombstones),
            4..6 if nodes > 2 => Some(LongFault::SingleLink),
            6 => Some(LongFault::ReroutedDownload),
            _ => None,
        };
        plan.has_pressure_phase = (plan.uses_nat || has_small_table) && side_rng.chance_per_mille(400);
        if plan.long_fault == Some(LongFault::ForgottenTombstones) {
            plan.tombstone_capacity = 256;
        }
        plan
    }

    /// Makes room for `capacity` sessions, and turns off NAT, which has few ports here.
    pub(super) fn use_large_tables(&mut self, min_nodes: usize, capacity: u32) {
        *self = SessionSimPlan {
            nodes: self.nodes.max(min_nodes),
            workers: self.workers.map(|workers| if workers == 1 { 1 } else { 4 }),
            capacity: [capacity; 4],
            log_entries: 2 * capacity,
            tombstone_capacity: capacity / 4,
            uses_nat: false,
            has_virtual_nat_address: false,
            uplinks: None,
            format: Format::NEWEST,
            check_interval_us: 10_000_000,
            ..*self
        };
    }

    pub(super) fn uplink_layout(&self) -> Option<UplinkLayout> {
        self.uplinks.map(|uplinks| uplinks.layout)
    }

    pub(super) fn workers(&self, node_id: u16) -> u16 {
        self.workers[usize::from(node_id - 1) % 4]
    }

    pub(super) fn capacity(&self, node_id: u16) -> u32 {
        self.capacity[usize::from(node_id - 1) % 4]
    }

    /// Returns the NAT port blocks of a node. There are only two, so that ports are soon reused.
    pub(super) fn nat_port_blocks(node_id: u16) -> PortBlocks {
        [3, 4].into_iter().map(|block| block + 2 * node_id as u8).collect()
    }

    /// Returns the failure detector's configuration.
    pub(super) fn detector_config(&self) -> DetectorConfig {
        DetectorConfig {
            interval_ms: self.heartbeat_interval_ms,
            max_missed_heartbeats: self.max_missed_heartbeats,
        }
    }

    /// Returns the time needed to detect a dead node, in microseconds.
    pub(super) fn detection_time_us(&self) -> u64 {
        u64::from(self.heartbeat_interval_ms) * u64::from(self.max_missed_heartbeats) * 1_000
    }
}
