//! Counts the instructions that each forwarder needs. `make bench-instructions` runs this in an emulated machine with
//! one CPU, whose clock advances by 1 ns for each instruction. A thread's run time is then its instruction count.
//!
//! In `connection` and `tcp_segment`, the hosts run on top of the node's threads, so those count the whole machine. The
//! other loads count the node alone. Only `idle` counts the daemon's threads other than the worker, whose cost is fixed
//! and comes in bursts.

mod softirq;
mod tcp;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use super::closed_loop::{CIRCULATING_FRAMES, IMIX, Ipv6Translation, Ring, RingLoad, SMALL};
use super::cpu::{ThreadSnapshot, ThreadTimes};
use super::forwarder_lab::{ForwarderKind, ForwarderLab};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::{StopFlag, read_file, require_release_builds};
use crate::traffic::snmp_value;
use ForwarderKind::{Absent, BareRedirect, BareTcRedirect, Conntrack, Flowtable, TcMode, Tidegate};

/// The forwarders that receive through GRO, which verifies checksums unless a NIC has done so.
const GRO_FORWARDERS: [ForwarderKind; 4] = [TcMode, Flowtable, Conntrack, BareTcRedirect];
const FULL_SIZE: RingLoad = RingLoad { frame_lens: &[1_514], ..SMALL };
const MIXED: RingLoad = RingLoad { frame_lens: IMIX, ..SMALL };
const JUMBO: RingLoad = RingLoad { frame_lens: &[9_014], ..SMALL };
const MIXED_NAT: RingLoad = RingLoad { has_nat: true, ..MIXED };
const MIXED_IPV6: RingLoad = RingLoad { flows: CIRCULATING_FRAMES as u32, ..MIXED_NAT };
/// The UDP loads. Those of a group share a lab, because creating one takes longer than counting.
const UDP_LOADS: [&[(&str, RingLoad)]; 4] = [
    &[("udp", SMALL), ("udp_imix", MIXED), ("udp_1514", FULL_SIZE), ("new_flow", SMALL)],
    &[
        ("udp_nat", RingLoad { has_nat: true, ..SMALL }),
        ("nat64", RingLoad { ipv6: Some(Ipv6Translation::Nat64), ..MIXED_IPV6 }),
        ("nptv6", RingLoad { ipv6: Some(Ipv6Translation::Nptv6), ..MIXED_IPV6 }),
    ],
    &[("udp_jumbo", JUMBO)],
    &[("udp_policed", RingLoad { is_policed: true, ..SMALL })],
];
const UDP_EXCHANGES: u64 = 10_000;
const NEW_FLOWS: u64 = 4_000;
const SESSION_CAPACITY: u32 = 32_768;
const IDLE_TIME: Duration = Duration::from_secs(10);

/// The instructions per unit of work, by load and forwarder.
pub type InstructionCounts = BTreeMap<&'static str, BTreeMap<&'static str, f64>>;

/// The instructions with which GRO verifies a frame's checksum, by the frame lengths of a load.
type ChecksumCosts = BTreeMap<&'static [usize], f64>;

/// The loads and forwarders to measure. An empty list selects all.
#[derive(Debug, clap::Args)]
pub struct Selection {
    /// Count only this load, as the JSON names it. May be repeated.
    #[arg(long = "load", value_name = "NAME")]
    loads: Vec<String>,
    /// Count only this forwarder, as the JSON names it. May be repeated.
    #[arg(long = "forwarder", value_name = "NAME")]
    forwarders: Vec<String>,
}

impl Selection {
    fn has_forwarder(&self, kind: ForwarderKind) -> bool {
        self.forwarders.is_empty() || self.forwarders.iter().any(|it| it == column_name(kind))
    }

    fn has(&self, load: &str, kind: ForwarderKind) -> bool {
        let is_in_table: bool = match load {
            "connection" | "tcp_segment" => true,
            "udp" | "new_flow" => kind != Absent,
            "udp_nat" => kind.has_sessions(),
            // A full run must also work with releases that have no bandwidth limits.
            "udp_policed" => matches!(kind, Tidegate | TcMode) && !self.loads.is_empty(),
            "idle" => matches!(kind, Tidegate | TcMode),
            _ => matches!(kind, Tidegate | TcMode | Flowtable),
        };
        is_in_table
            && self.has_forwarder(kind)
            && (self.loads.is_empty() || self.loads.iter().any(|it| it == load))
    }
}

fn column_name(kind: ForwarderKind) -> &'static str {
    if kind == Absent { "direct" } else { kind.name() }
}

/// Measures the selected forwarders under the selected loads.
pub fn run(selection: &Selection, stop: &StopFlag) -> Result<InstructionCounts, LabError> {
    require_release_builds()?;
    if !read_file(Path::new("/proc/cmdline"))?.contains("tidegate.counts_instructions") {
        let problem = "this machine's clock does not count instructions; run: make bench-instructions";
        return Err(LabError::CheckFailed(problem.into()));
    }
    let has_gro: bool = GRO_FORWARDERS.iter().any(|kind| selection.has_forwarder(*kind));
    let checksum_costs = if has_gro { count_checksums(stop)? } else { ChecksumCosts::new() };
    let mut counts = InstructionCounts::new();
    for kind in [Absent, Tidegate, TcMode, Flowtable, Conntrack, BareRedirect, BareTcRedirect] {
        let is_selected = |load: &str| selection.has(load, kind);
        let credit = |load: RingLoad| {
            if GRO_FORWARDERS.contains(&kind) { checksum_costs[load.frame_lens] } else { 0.0 }
        };
        let mut record = |load: &'static str, count: f64| {
            eprintln!("instructions: {load}, {}: {count:.0}", column_name(kind));
            counts.entry(load).or_default().insert(column_name(kind), count);
        };
        if ["idle", "connection", "tcp_segment", "tcp_segment_at_node"].into_iter().any(is_selected) {
            let hosts = if kind == Absent {
                tcp::Hosts::connect_directly(stop)?
            } else {
                let mut forwarder = ForwarderLab::start(kind, SESSION_CAPACITY, stop)?;
                if let Some(daemon) = forwarder.lab().member(1).pid().filter(|_| is_selected("idle")) {
                    record("idle", count_per_idle_second(daemon, stop)?);
                }
                forwarder.receive_like_a_nic()?;
                tcp::Hosts::around(forwarder)?
            };
            if is_selected("connection") {
                record("connection", hosts.count_per_connection(stop)?);
            }
            let stream = hosts.open_stream()?;
            if is_selected("tcp_segment") {
                record("tcp_segment", stream.count_with_hosts()?);
            }
            if is_selected("tcp_segment_at_node") {
                record("tcp_segment_at_node", stream.count_at_node()? - credit(FULL_SIZE));
            }
        }
        for group in UDP_LOADS {
            let mut shared_ring: Option<Ring> = None;
            for &(name, load) in group.iter().filter(|(name, _)| is_selected(name)) {
                // Linux has no NAT64, so IPv4 NAT stands in.
                let load: RingLoad = if (name, kind) == ("nat64", Flowtable) { MIXED_NAT } else { load };
                let ring: &mut Ring = match &mut shared_ring {
                    Some(ring) => ring.set_load(load, stop).map(|()| ring)?,
                    None => shared_ring.insert(Ring::with_capacity(kind, load, SESSION_CAPACITY, stop)?),
                };
                // A flowtable offloads flows in the background, and Tidegate's next check of its interfaces finds the
                // hosts' programs.
                stop.sleep(Duration::from_secs(2))?;
                let count: f64 = match (name, kind) {
                    ("new_flow", _) => count_per_new_flow(ring, stop)? - 2.0 * credit(load),
                    (_, Flowtable) => count_per_offloaded_packet(ring, load, stop)? - credit(load),
                    _ => count_per_packet(ring, stop)? - credit(load),
                };
                record(name, count);
            }
        }
    }
    if counts.is_empty() {
        return Err(LabError::CheckFailed("no load and forwarder have these names".into()));
    }
    Ok(counts)
}

/// Measures a bare redirect with and without UDP checksums. GRO skips a missing checksum as it skips a verified one.
fn count_checksums(stop: &StopFlag) -> Result<ChecksumCosts, LabError> {
    let mut ring = Ring::with_capacity(BareTcRedirect, JUMBO, SESSION_CAPACITY, stop)?;
    let mut costs = ChecksumCosts::new();
    for load in [SMALL, MIXED, FULL_SIZE, JUMBO] {
        ring.set_load(load, stop)?;
        let mut count = |omits_checksums: bool| {
            ring.set_omits_checksums(omits_checksums)?;
            count_per_packet(&mut ring, stop)
        };
        let cost: f64 = count(false)? - count(true)?;
        eprintln!("instructions: checksum, frames of {:?} bytes: {cost:.0}", load.frame_lens);
        costs.insert(load.frame_lens, cost);
    }
    Ok(costs)
}

fn count_per_idle_second(daemon: i32, stop: &StopFlag) -> Result<f64, LabError> {
    // The daemon's start has an aftermath.
    stop.sleep(Duration::from_secs(3))?;
    let before = ThreadSnapshot::read(&[daemon])?;
    stop.sleep(IDLE_TIME)?;
    let total: u64 = ThreadSnapshot::read(&[daemon])?.since(&before).values().sum();
    Ok(total as f64 / IDLE_TIME.as_secs_f64())
}

fn count_per_packet(ring: &mut Ring, stop: &StopFlag) -> Result<f64, LabError> {
    let total = least_of_three(|| Ok(on_packet_path(&ring.run_exchanges(UDP_EXCHANGES, stop)?)))?;
    Ok(total / (2 * UDP_EXCHANGES) as f64)
}

/// Like [`count_per_packet`], but fails unless a flowtable has offloaded every flow and every packet.
fn count_per_offloaded_packet(ring: &mut Ring, load: RingLoad, stop: &StopFlag) -> Result<f64, LabError> {
    // The flows of an earlier load can hide that some of these are not established yet.
    ring.run_exchanges(UDP_EXCHANGES, stop)?;
    let routed_before = routed_packets(ring.lab())?;
    let count: f64 = count_per_packet(ring, stop)?;
    let family: &str = if load.ipv6.is_some() { "ipv6" } else { "ipv4" };
    let is_offloaded =
        |flow: &&str| flow.starts_with(family) && flow.contains(" udp ") && flow.contains("[OFFLOAD]");
    let offloaded = ring.lab().node().read_proc_net("nf_conntrack")?.lines().filter(is_offloaded).count();
    let routed = routed_packets(ring.lab())? - routed_before;
    if offloaded != load.flows as usize || routed > 0 {
        return Err(LabError::CheckFailed(format!(
            "the flowtable has offloaded {offloaded} of {} flows, and left {routed} packets to routing",
            load.flows
        )));
    }
    Ok(count)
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
    let ipv4: Option<u64> = snmp_value(&lab.node().read_proc_net("snmp")?, "Ip:", "ForwDatagrams");
    let snmp6: String = lab.node().read_proc_net("snmp6")?;
    let ipv6: Option<u64> =
        snmp6.lines().find_map(|it| it.strip_prefix("Ip6OutForwDatagrams")?.trim().parse().ok());
    ipv4.zip(ipv6)
        .map(|(ipv4, ipv6)| ipv4 + ipv6)
        .ok_or_else(|| LabError::CheckFailed("the node has no counters of forwarded packets".into()))
}
