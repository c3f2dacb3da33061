//! Per-port counters other than those of the queues, accumulated over all XDP programs that the port's device
//! has had.

use crate::program::ProgramCounters;
use crate::stats::{PortStats, ProgramStats};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_dataplane::route::PortId;

#[derive(Default)]
pub(super) struct Counted {
    /// Number of times that the port was opened.
    pub(super) opened: u64,
    /// Number of times that the XDP program was reattached.
    pub(super) put_back: u64,
    /// The counters of the XDP program now attributed to this port, and their values when this port took them
    /// over from another port on the device.
    program: Option<(Arc<ProgramCounters>, ProgramStats)>,
    /// Totals from the programs that were previously attributed to this port.
    earlier: ProgramStats,
}

impl Counted {
    pub(super) fn stats(&self) -> PortStats {
        let mut program = self.earlier;
        program.add(&self.of_program());
        PortStats { opened: self.opened, program_put_back: self.put_back, program, ..PortStats::default() }
    }

    fn of_program(&self) -> ProgramStats {
        let Some((counters, before)) = &self.program else { return ProgramStats::default() };
        let mut stats = counters.read();
        stats.subtract(before);
        stats
    }
}

/// Attributes each program's counters to the port given in `now`. Earlier counts stay with the port to which
/// they were attributed.
pub(super) fn follow(ports: &mut BTreeMap<PortId, Counted>, mut now: BTreeMap<PortId, Arc<ProgramCounters>>) {
    let mut left = Vec::new();
    for (port, counted) in &mut *ports {
        let stays = match (&counted.program, now.get(port)) {
            (Some((counters, _)), Some(next)) => Arc::ptr_eq(counters, next),
            _ => false,
        };
        if stays {
            now.remove(port);
        } else {
            counted.earlier.add(&counted.of_program());
            left.extend(counted.program.take().map(|(counters, _)| counters));
        }
    }
    for (port, counters) in now {
        let moved = left.iter().any(|other| Arc::ptr_eq(other, &counters));
        let before = if moved { counters.read() } else { ProgramStats::default() };
        ports.entry(port).or_default().program = Some((counters, before));
    }
}
