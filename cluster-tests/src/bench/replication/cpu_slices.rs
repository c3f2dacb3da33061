//! Offers a load to several pairs in slices, and records the CPU time that each node uses in each slice.
//!
//! A node's time is that of its daemon and of its CPU's softirq thread. The first node's time also includes
//! the generator's thread, because the kernel forwards frames and creates conntrack events in its context.
//!
//! Interrupts on an idle CPU belong to no thread, and are not counted. The baseline's time excludes keepalived, but includes
//! the page faults of a growing cache. `CONFIG_IRQ_TIME_ACCOUNTING` would understate it.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use super::super::testbed::GENERATOR_CPU;
use super::pair::BenchPair;
use crate::LabError;
use crate::bench::cpu::{KSOFTIRQD_PREFIX, ThreadSnapshot, ThreadTimes, find_ksoftirqd, own_run_time_ns};
use crate::sys::StopFlag;

/// The CPU of each node.
const NODE_CPUS: [usize; 2] = [GENERATOR_CPU, 1];
/// How long a slice continues after its last frame, so that the nodes can send and apply their last batch.
const SLICE_SETTLE_TIME: Duration = Duration::from_millis(50);
/// The same time for active sessions, whose updates are sent half a second after a packet.
const UPDATE_SETTLE_TIME: Duration = Duration::from_secs(1);
/// The time before the first slice in which the daemons' idle CPU time is measured.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// The load that each pair receives in one round.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionLoad {
    pub(super) session_count: u32,
    /// Packets per session, sent round-robin. More than one measures the cost of updates for active sessions.
    pub(super) packets_per_session: u32,
    pub(super) packets_per_s: u32,
    /// The number of slices, which must divide the number of packets.
    pub(super) slice_count: u32,
}

impl SessionLoad {
    pub(super) fn total_packets(&self) -> u32 {
        self.session_count * self.packets_per_session
    }

    pub(super) fn packets_per_slice(&self) -> u32 {
        self.total_packets() / self.slice_count
    }

    /// Returns true if sessions receive further packets after their first.
    pub(super) fn has_active_sessions(&self) -> bool {
        self.packets_per_session > 1
    }
}

/// The measurements of one pair during one slice.
#[derive(Debug)]
pub(super) struct Slice {
    /// The CPU time of each node.
    pub(super) nodes: [ThreadTimes; 2],
    /// The time that the generator needed to send the frames.
    pub(super) send_duration: Duration,
    /// The length of the slice, including the settle time.
    pub(super) duration: Duration,
}

/// The measurements of one pair during one round.
#[derive(Debug, Default)]
pub(super) struct PairUsage {
    pub(super) slices: Vec<Slice>,
    /// The share of a CPU that each node's daemon uses without traffic.
    pub(super) idle_cpu_shares: [f64; 2],
}

/// Offers `load` to all pairs, whose tables must be empty, and returns the measurements in the same order.
///
/// New sessions go to one pair at a time, so that a change in the machine's speed affects all pairs alike.
/// Neighbouring pairs swap places after each slice. Active sessions go to all pairs at once, because timers
/// trigger their updates, which would otherwise fall into the slices of other pairs.
pub(super) fn measure_round(
    pairs: &[BenchPair; 4],
    load: SessionLoad,
    round: u32,
    stop: &StopFlag,
) -> Result<Vec<PairUsage>, LabError> {
    std::thread::scope(|scope| {
        let mut meters: Vec<PairMeter<'_>> = Vec::new();
        for pair in pairs {
            meters.push(PairMeter::start(scope, pair, load, stop)?);
        }
        // Let the deletions of the previous round's sessions pass first.
        stop.sleep(UPDATE_SETTLE_TIME)?;
        meters.iter_mut().try_for_each(|meter| meter.take_interval().map(drop))?;
        stop.sleep(IDLE_TIME)?;
        meters.iter_mut().try_for_each(PairMeter::record_idle_time)?;
        for slice in 0..load.slice_count {
            if load.has_active_sessions() {
                run_slice(&mut meters, UPDATE_SETTLE_TIME, stop)?;
                continue;
            }
            for position in 0..meters.len() {
                let index: usize = position ^ ((round + slice) % 2) as usize;
                run_slice(&mut meters[index..=index], SLICE_SETTLE_TIME, stop)?;
            }
        }
        Ok(meters.into_iter().map(|meter| meter.usage).collect())
    })
}

/// Sends one slice to all of the given pairs at the same time, and records it.
fn run_slice(meters: &mut [PairMeter<'_>], settle_time: Duration, stop: &StopFlag) -> Result<(), LabError> {
    meters.iter_mut().try_for_each(PairMeter::begin_slice)?;
    let reports: Vec<SendReport> =
        meters.iter_mut().map(|meter| meter.generator.wait()).collect::<Result<_, _>>()?;
    stop.sleep(settle_time)?;
    meters.iter_mut().zip(reports).try_for_each(|(meter, report)| meter.end_slice(report))
}

/// The generator and the measurements of one pair.
struct PairMeter<'scope> {
    generator: GeneratorThread<'scope>,
    /// The processes that count for each node.
    pids: [Vec<i32>; 2],
    /// The threads of each node at the most recent start or end of a slice.
    snapshots: [ThreadSnapshot; 2],
    snapshot_time: Instant,
    usage: PairUsage,
}

impl<'scope> PairMeter<'scope> {
    /// Pins the pair's daemons and loads its generator.
    fn start(
        scope: &'scope Scope<'scope, '_>,
        pair: &'scope BenchPair,
        load: SessionLoad,
        stop: &'scope StopFlag,
    ) -> Result<PairMeter<'scope>, LabError> {
        pair.pin_nodes(NODE_CPUS)?;
        let mut pids: [Vec<i32>; 2] = Default::default();
        for ((node_pids, cpu), number) in pids.iter_mut().zip(NODE_CPUS).zip(1..) {
            node_pids.extend(pair.daemon_pid(number));
            node_pids.extend(find_ksoftirqd(cpu)?);
        }
        Ok(PairMeter {
            generator: GeneratorThread::spawn(scope, pair, load, stop)?,
            pids,
            snapshots: Default::default(),
            snapshot_time: Instant::now(),
            usage: PairUsage::default(),
        })
    }

    fn record_idle_time(&mut self) -> Result<(), LabError> {
        let (nodes, duration) = self.take_interval()?;
        self.usage.idle_cpu_shares = nodes.map(|mut times| {
            // All pairs share the softirq threads.
            times.retain(|name, _| !name.starts_with(KSOFTIRQD_PREFIX));
            times.values().sum::<u64>() as f64 / duration.as_nanos() as f64
        });
        Ok(())
    }

    fn begin_slice(&mut self) -> Result<(), LabError> {
        self.take_interval()?;
        self.generator.request_slice();
        Ok(())
    }

    fn end_slice(&mut self, report: SendReport) -> Result<(), LabError> {
        let (mut nodes, duration): ([ThreadTimes; 2], Duration) = self.take_interval()?;
        nodes[0].insert("generator".to_owned(), report.cpu_ns);
        self.usage.slices.push(Slice { nodes, send_duration: report.duration, duration });
        Ok(())
    }

    /// Returns each node's CPU time and the elapsed time since the previous call.
    fn take_interval(&mut self) -> Result<([ThreadTimes; 2], Duration), LabError> {
        let snapshots: [ThreadSnapshot; 2] =
            [ThreadSnapshot::read(&self.pids[0])?, ThreadSnapshot::read(&self.pids[1])?];
        let nodes: [ThreadTimes; 2] = [0, 1].map(|node| snapshots[node].since(&self.snapshots[node]));
        let duration: Duration = self.snapshot_time.elapsed();
        self.snapshots = snapshots;
        self.snapshot_time += duration;
        Ok((nodes, duration))
    }
}

/// The generator's CPU time and elapsed time for one slice.
#[derive(Debug, Clone, Copy, Default)]
struct SendReport {
    cpu_ns: u64,
    duration: Duration,
}

/// A thread that keeps a pair's generator loaded, so that each slice continues with the next flow. The thread
/// ends when this value is dropped.
struct GeneratorThread<'scope> {
    requests: Sender<()>,
    reports: Receiver<SendReport>,
    thread: Option<ScopedJoinHandle<'scope, Result<(), LabError>>>,
}

impl<'scope> GeneratorThread<'scope> {
    /// Starts the thread, and waits until the generator is loaded.
    fn spawn(
        scope: &'scope Scope<'scope, '_>,
        pair: &'scope BenchPair,
        load: SessionLoad,
        stop: &'scope StopFlag,
    ) -> Result<GeneratorThread<'scope>, LabError> {
        let (requests, request_receiver): (Sender<()>, Receiver<()>) = channel();
        let (report_sender, reports): (Sender<SendReport>, Receiver<SendReport>) = channel();
        let thread: ScopedJoinHandle<'scope, Result<(), LabError>> = scope.spawn(move || {
            pair.with_generator(load.session_count, 1, move |generator| {
                // The first report only announces that the generator is loaded.
                let mut report: SendReport = SendReport::default();
                while report_sender.send(report).is_ok() && request_receiver.recv().is_ok() {
                    // Both readings follow a sleep, so they are up to date.
                    let before_ns: u64 = own_run_time_ns()?;
                    let [start, end]: [Instant; 2] =
                        generator.send_paced(load.packets_per_slice(), load.packets_per_s, stop)?;
                    report = SendReport { cpu_ns: own_run_time_ns()? - before_ns, duration: end - start };
                }
                Ok(())
            })
        });
        let mut generator: GeneratorThread<'scope> =
            GeneratorThread { requests, reports, thread: Some(thread) };
        generator.wait()?;
        Ok(generator)
    }

    fn request_slice(&self) {
        // If the thread has failed, `wait` returns its error.
        self.requests.send(()).unwrap_or_default();
    }

    /// Waits for the next report, or returns the error that ended the thread.
    fn wait(&mut self) -> Result<SendReport, LabError> {
        if let Ok(report) = self.reports.recv() {
            return Ok(report);
        }
        if let Some(thread) = self.thread.take() {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        Err(LabError::CheckFailed("the generator's thread has ended".to_owned()))
    }
}
