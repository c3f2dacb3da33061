//! Per-port counters other than those of the queues, accumulated over all XDP programs that the port's device
//! has had.

use super::PortTable;
use crate::program::ProgramCounters;
use crate::stats::{PortStats, ProgramStats};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_dataplane::route::PortId;

impl PortTable {
    /// Returns the open ports on a device, each after its VLAN id, which is 0 for the untagged port.
    pub(super) fn ports_on_device(&self, ifindex: u32) -> impl Iterator<Item = (u16, PortId)> {
        self.open_ports
            .iter()
            .filter(move |(_, open)| open.ethernet_segment.ifindex == ifindex)
            .map(|(port, open)| (open.ethernet_segment.vlan, *port))
    }

    /// Returns the port to which a device's own counters are attributed: the untagged port, or else the one
    /// with the lowest VLAN id.
    pub(super) fn counting_port(&self, ifindex: u32) -> Option<PortId> {
        self.ports_on_device(ifindex).min_by_key(|(vlan, _)| *vlan).map(|(_, port)| port)
    }
}

#[derive(Default)]
pub(super) struct PortCounters {
    /// True if the port was last opened as a VLAN on its parent's device.
    pub(super) is_tagged: bool,
    /// Number of times that the port was opened.
    pub(super) times_opened: u64,
    /// Number of times that the XDP program was reattached.
    pub(super) reattach_count: u64,
    /// The counters of the XDP programs now attributed to this port (one for each member of a bond), and
    /// their values when this port took them over from another port on the device.
    program_counters_and_baselines: Vec<(Arc<ProgramCounters>, ProgramStats)>,
    /// Totals from the programs that were previously attributed to this port.
    previous_program_totals: ProgramStats,
}

impl PortCounters {
    pub(super) fn stats(&self) -> PortStats {
        let mut xdp_program = self.previous_program_totals;
        for (counters, baseline) in &self.program_counters_and_baselines {
            xdp_program.add(&counted_since(counters, baseline));
        }
        PortStats {
            is_tagged: self.is_tagged,
            times_opened: self.times_opened,
            program_reattaches: self.reattach_count,
            xdp_program,
            ..PortStats::default()
        }
    }
}

fn counted_since(counters: &ProgramCounters, baseline: &ProgramStats) -> ProgramStats {
    let mut stats: ProgramStats = counters.read();
    stats.subtract(baseline);
    stats
}

/// Attributes each program's counters to the port given in `assignments`. Earlier counts stay with the port
/// to which they were attributed.
pub(super) fn reassign_program_counters(
    ports: &mut BTreeMap<PortId, PortCounters>,
    mut assignments: Vec<(PortId, Arc<ProgramCounters>)>,
) {
    let mut released: Vec<Arc<ProgramCounters>> = Vec::new();
    for (port, port_counters) in &mut *ports {
        for (counters, baseline) in std::mem::take(&mut port_counters.program_counters_and_baselines) {
            let unchanged: Option<usize> =
                assignments.iter().position(|(other, next)| other == port && Arc::ptr_eq(&counters, next));
            if let Some(index) = unchanged {
                assignments.swap_remove(index);
                port_counters.program_counters_and_baselines.push((counters, baseline));
            } else {
                port_counters.previous_program_totals.add(&counted_since(&counters, &baseline));
                released.push(counters);
            }
        }
    }
    for (port, counters) in assignments {
        let moved = released.iter().any(|other| Arc::ptr_eq(other, &counters));
        let baseline = if moved { counters.read() } else { ProgramStats::default() };
        ports.entry(port).or_default().program_counters_and_baselines.push((counters, baseline));
    }
}
