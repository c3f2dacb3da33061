//! Finds each node's edges by sending new flows through it. Once the node could learn the right time, one wrong clock
//! must move no edge by more than `TOLERANCE_MS`, and no fault may repeat an edge.

use super::ScheduleRun;
use super::site::NODES_MAX;
use super::timetable::{PROBE_SERVER, Service, Timetable};
use crate::sessions::frame::{self, CLIENT_SIDE, FlowTuple, SimSegment, UDP};
use crate::sessions::oracle::SessionViolation;
use tidegate_dataplane::engine::FrameBuffer;

pub(super) const TOLERANCE_MS: i64 = 2_000;
/// A node that was ahead by less than this waits for the right time. Otherwise it goes back.
const PAUSE_MAX_MS: i64 = 60_000;

#[derive(Default)]
struct NodeEdges {
    /// The node's time when it first had to be right. If that was ahead, some edges have already passed.
    first_time: Option<i64>,
    /// The node's decisions so far show that its time is at least this.
    time_reached: i64,
    /// The revision that judges the probes in flight.
    probed_revision: Option<u32>,
    admitted_ports: Vec<u16>,
}

#[derive(Default)]
pub(super) struct EdgeChecks([NodeEdges; NODES_MAX]);

impl EdgeChecks {
    pub(super) fn forget(&mut self, node: usize) {
        self.0[node] = NodeEdges::default();
    }

    pub(super) fn record_admission(&mut self, node: usize, port: u16) {
        self.0[node].admitted_ports.push(port);
    }
}

impl ScheduleRun<'_> {
    pub(super) fn send_probes(&mut self) {
        for node in 0..self.site.nodes {
            let edges: &mut NodeEdges = &mut self.edge_checks.0[node];
            if !self.site.is_running[node] || !self.clocks.must_be_right(node, self.now) {
                continue;
            } else if edges.first_time.is_none() {
                // The workers get the time before the next probes.
                let time: Option<i64> = self.clocks.time(node, self.now);
                edges.first_time = Some(time.filter(|it| *it < self.now + PAUSE_MAX_MS).unwrap_or(self.now));
                continue;
            } else if !self.world.is_ready(node) {
                continue;
            }
            edges.probed_revision = self.daemons[node].enforced_revision();
            for service in Service::ALL {
                let client = ([10, 1, 1, 1 + node as u8], 1_024 + (self.now / 100) as u16);
                let tuple = FlowTuple { protocol: UDP, client, server: (PROBE_SERVER, service.port()) };
                let bytes: Vec<u8> = frame::build(CLIENT_SIDE, 0, &tuple, true, &SimSegment::datagram(1));
                self.world.deliver_to_node(node, FrameBuffer::new(CLIENT_SIDE, bytes));
            }
        }
    }

    pub(super) fn judge_probes(&mut self) -> Result<(), SessionViolation> {
        for (node, edges) in self.edge_checks.0.iter_mut().enumerate() {
            let admitted_ports: Vec<u16> = std::mem::take(&mut edges.admitted_ports);
            let Some(revision) = edges.probed_revision.take() else { continue };
            let timetable: &Timetable = self.consensus.timetable(revision);
            let latest: i64 = (self.now + TOLERANCE_MS).max(edges.first_time.unwrap_or(0));
            for service in Service::ALL {
                let is_admitted: bool = admitted_ports.contains(&service.port());
                let explain = |earliest: i64| timetable.first_time(service, is_admitted, earliest..=latest);
                let earliest: i64 = self.now - TOLERANCE_MS;
                let Some(time) = explain(earliest.max(edges.time_reached)) else {
                    let problem: &str = if explain(earliest).is_some() { "repeats" } else { "moves" };
                    return Err(format!(
                        "node {} {problem} an edge: it {} {service:?}, whose edges are {:?}, and has the time {:?}",
                        node + 1,
                        if is_admitted { "admits" } else { "denies" },
                        timetable.edges(service),
                        self.clocks.time(node, self.now)
                    )
                    .into());
                };
                edges.time_reached = time;
                self.counts.flows_checked_beside_wrong_clock += u64::from(self.clocks.has_faulty_member());
            }
        }
        Ok(())
    }
}
