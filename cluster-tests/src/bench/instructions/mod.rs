//! Counts the instructions that each forwarder needs. `make bench-instructions` runs this in an emulated machine with
//! one CPU, whose clock advances by 1 ns for each instruction. A thread's run time is then its instruction count.
//!
//! The UDP loads count the node alone. In the TCP loads, the hosts run on top of the node's threads, so those count the
//! whole machine. Only `idle` counts the daemon's threads other than the worker, whose cost is fixed and comes in bursts.

mod tcp;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::closed_loop::{Ring, RingLoad};
use super::cpu::{ThreadSnapshot, ThreadTimes};
use super::forwarder_lab::{ForwarderKind, ForwarderLab};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{StopFlag, read_file, require_release_builds};
use crate::traffic::snmp_value;
use ForwarderKind::{BareRedirect, BareTcRedirect, Conntrack, Flowtable, TcMode, Tidegate};

const FORWARDERS: [ForwarderKind; 6] = [Tidegate, TcMode, Flowtable, Conntrack, BareRedirect, BareTcRedirect];
const UDP_LOAD: RingLoad =
    RingLoad { flows: 1_000, frame_len: 60, has_nat: false, has_nat64: false, has_virtual_mac: false };
const UDP_EXCHANGES: u64 = 10_000;
const NEW_FLOWS: u64 = 4_000;
const SESSION_CAPACITY: u32 = 32_768;
const IDLE_TIME: Duration = Duration::from_secs(10);

/// The instructions per unit of work, by load and forwarder.
pub type InstructionCounts = BTreeMap<&'static str, BTreeMap<&'static str, f64>>;

/// Measures every forwarder under every load.
pub fn run(stop: &StopFlag) -> Result<InstructionCounts, LabError> {
    require_release_builds()?;
    if !read_file(Path::new("/proc/cmdline"))?.contains("tidegate.counts_instructions") {
        let problem = "this machine's clock does not count instructions; run: make bench-instructions";
        return Err(LabError::CheckFailed(problem.into()));
    }
    let mut counts = InstructionCounts::new();
    let mut record = |load: &'static str, forwarder: &'static str, count: f64| {
        eprintln!("instructions: {load}, {forwarder}: {count:.0}");
        counts.entry(load).or_default().insert(forwarder, count);
    };
    let direct = tcp::Hosts::connect_directly(stop)?;
    record("connection", "direct", direct.count_per_connection(stop)?);
    record("tcp_segment", "direct", direct.count_per_segment()?);
    drop(direct);
    for kind in FORWARDERS {
        let mut forwarder = ForwarderLab::start(kind, SESSION_CAPACITY, stop)?;
        if let Some(daemon) = forwarder.lab().member(1).pid() {
            // The daemon's start has an aftermath.
            stop.sleep(Duration::from_secs(3))?;
            let before = ThreadSnapshot::read(&[daemon])?;
            stop.sleep(IDLE_TIME)?;
            let total: u64 = ThreadSnapshot::read(&[daemon])?.since(&before).values().sum();
            record("idle", kind.name(), total as f64 / IDLE_TIME.as_secs_f64());
        }
        forwarder.receive_like_a_nic()?;
        let hosts = tcp::Hosts::around(forwarder)?;
        record("connection", kind.name(), hosts.count_per_connection(stop)?);
        record("tcp_segment", kind.name(), hosts.count_per_segment()?);
        drop(hosts);

        let mut ring = Ring::with_capacity(kind, UDP_LOAD, SESSION_CAPACITY, stop)?;
        record("udp", kind.name(), count_per_packet(&mut ring, kind, stop)?);
        record("new_flow", kind.name(), count_per_new_flow(&mut ring, stop)?);
        drop(ring);
        if kind.has_sessions() {
            let load = RingLoad { has_nat: true, ..UDP_LOAD };
            let mut ring = Ring::with_capacity(kind, load, SESSION_CAPACITY, stop)?;
            record("udp_nat", kind.name(), count_per_packet(&mut ring, kind, stop)?);
        }
    }
    Ok(counts)
}

/// Fails if the forwarder is a flowtable that has not offloaded every flow and every packet.
fn count_per_packet(ring: &mut Ring, kind: ForwarderKind, stop: &StopFlag) -> Result<f64, LabError> {
    // A flowtable offloads flows in the background, and Tidegate's next check of its interfaces finds the hosts' programs.
    stop.sleep(Duration::from_secs(2))?;
    let routed_before = routed_packets(ring.lab())?;
    let total = least_of_three(|| Ok(on_packet_path(&ring.run_exchanges(UDP_EXCHANGES, stop)?)))?;
    if kind == Flowtable {
        let flows = ring.lab().node().read_proc_net("nf_conntrack")?;
        let offloaded = flows.lines().filter(|it| it.contains(" udp ") && it.contains("[OFFLOAD]")).count();
        let routed = routed_packets(ring.lab())? - routed_before;
        if offloaded != UDP_LOAD.flows as usize || routed > 0 {
            return Err(LabError::CheckFailed(format!(
                "the flowtable has offloaded {offloaded} of {} flows, and left {routed} packets to routing",
                UDP_LOAD.flows
            )));
        }
    }
    Ok(total / (2 * UDP_EXCHANGES) as f64)
}

/// A flow is one request and its reply.
fn count_per_new_flow(ring: &mut Ring, stop: &StopFlag) -> Result<f64, LabError> {
    Ok(least_of_three(|| Ok(on_packet_path(&ring.run_new_flows(NEW_FLOWS, stop)?)))? / NEW_FLOWS as f64)
}

/// Counts three times, because warming up and periodic work can only add instructions.
fn least_of_three(mut count: impl FnMut() -> Result<u64, LabError>) -> Result<f64, LabError> {
    Ok(count()?.min(count()?).min(count()?) as f64)
}

/// Returns the run time of the threads that handle packets.
fn on_packet_path(times: &ThreadTimes) -> u64 {
    let handles_packets =
        |name: &str| ["napi/", "ksoftirqd/", "worker"].iter().any(|it| name.starts_with(it));
    times.iter().filter(|(name, _)| handles_packets(name)).map(|(_, time_ns)| time_ns).sum()
}

fn routed_packets(lab: &Lab) -> Result<u64, LabError> {
    snmp_value(&lab.node().read_proc_net("snmp")?, "Ip:", "ForwDatagrams")
        .ok_or_else(|| LabError::CheckFailed("the node has no counter ForwDatagrams".into()))
}
