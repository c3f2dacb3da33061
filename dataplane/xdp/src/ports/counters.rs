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
    /// The counters of the XDP program now attributed to this port, and their values when this port took them
    /// over from another port on the device.
    program_counters_and_baseline: Option<(Arc<ProgramCounters>, ProgramStats)>,
    /// Totals from the programs that were previously attributed to this port.
    previous_program_totals: ProgramStats,
}

impl PortCounters {
    pub(super) fn stats(&self) -> PortStats {
        let mut xdp_program = self.previous_program_totals;
        xdp_program.add(&self.current_program_stats());
        PortStats {
            is_tagged: self.is_tagged,
            times_opened: self.times_opened,
            program_reattaches: self.reattach_count,
            xdp_program,
            ..PortStats::default()
        }
    }

    fn current_program_stats(&self) -> ProgramStats {
        let Some((counters, baseline)) = &self.program_counters_and_baseline else {
            return ProgramStats::default();
        };
        let mut stats = counters.read();
        stats.subtract(baseline);
        stats
    }
}

/// Attributes each program's counters to the port given in `assignments`. Earlier counts stay with the port
/// to which they were attributed.
pub(super) fn reassign_program_counters(
    ports: &mut BTreeMap<PortId, PortCounters>,
    mut assignments: BTreeMap<PortId, Arc<ProgramCounters>>,
) {
    let mut released = Vec::new();
    for (port, port_counters) in &mut *ports {
        let is_unchanged = match (&port_counters.program_counters_and_baseline, assignments.get(port)) {
            (Some((counters, _)), Some(next)) => Arc::ptr_eq(counters, next),
            _ => false,
        };
        if is_unchanged {
            assignments.remove(port);
        } else {
            port_counters.previous_program_totals.add(&port_counters.current_program_stats());
            released.extend(port_counters.program_counters_and_baseline.take().map(|(counters, _)| counters));
        }
    }
    for (port, counters) in assignments {
        let moved = released.iter().any(|other| Arc::ptr_eq(other, &counters));
        let baseline = if moved { counters.read() } else { ProgramStats::default() };
        ports.entry(port).or_default().program_counters_and_baseline = Some((counters, baseline));
    }
}
