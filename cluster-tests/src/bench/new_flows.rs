//! `forward_new_flows`: the forwarding rate for 60-byte UDP frames that each start a new flow.
//!
//! The baselines are nf_conntrack and Open vSwitch with equivalent rules. Each forwarder has its own lab. They
//! are measured in turn, and the table is flushed before every run. The result is the rate at the sink. Each
//! forwarder's counters verify that every delivered frame created a session: first for a known number of slowly
//! sent frames, then for every run.
//!
//! In TC mode, each first packet crosses the internal pair twice. `bpf_redirect_peer` would gain under 10%, but skips qdiscs
//! and the peer's XDP program.

use std::time::Duration;

use super::forwarder_lab::ForwarderLab;
use super::frames::BenchFlows;
use super::ovs::RunGuard;
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{ForwarderKind, Testbed};
use super::{BenchResult, BenchScale, measure_rotating};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "forward_new_flows";
/// The minimum ratio of Tidegate's rate to that of nf_conntrack.
const MIN_RATE_RATIO: f64 = 2.5;
/// The capacity of every table. It exceeds the number of sessions that any forwarder creates in a run.
const SESSION_CAPACITY: u32 = 4_000_000;
/// The generator's flow count. It exceeds the number of frames in a run, so that no flow repeats.
const FLOW_COUNT: u32 = 32_000_000;
/// The number of frames that are sent slowly to verify the counters.
const COUNTER_CHECK_FRAMES: u32 = 65_536;

const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "frames multiplied by XDP, 60 bytes, each of a flow of its own, checksums valid",
    sink: "XDP program at the server's veth: counts and drops; as many sessions as frames, checked",
    cpu_placement: "CPU 0: generator and receiving end of the port; CPU 1: forwarder and sink \
                         (nf_conntrack: steered there by RPS; openvswitch: one PMD thread)",
};

/// Compares Tidegate with the kernel and with Open vSwitch.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    // Single rounds in TC mode differ by a factor of two.
    let scale = &BenchScale { rounds: if scale.is_full_run { 21 } else { 1 }, ..scale.in_short_rounds() };
    progress(&format!("{NAME}: making the labs"));
    let kinds: [ForwarderKind; 4] = [
        ForwarderKind::Tidegate,
        ForwarderKind::TcMode,
        ForwarderKind::Conntrack,
        ForwarderKind::OpenVSwitch,
    ];
    let mut testbeds: Vec<Testbed> = Vec::new();
    for kind in kinds {
        check_counters(&Testbed::empty(
            kind,
            BenchFlows::through_lab(COUNTER_CHECK_FRAMES),
            SESSION_CAPACITY,
            stop,
        )?)?;
        testbeds.push(Testbed::empty(kind, BenchFlows::through_lab(FLOW_COUNT), SESSION_CAPACITY, stop)?);
    }
    let [mut kernel_runs, mut tc_runs, mut ovs_runs]: [Vec<BenchRun>; 3] = Default::default();
    for round in 0..scale.rounds {
        let [ours, tc, kernel, ovs]: [f64; 4] =
            measure_rotating(round, |index| measure_setup_rate(&testbeds[index], scale.window, stop))?
                .map(|rate| rate / 1e3);
        progress(&format!(
            "{NAME}: round {}: tidegate {ours:.0}, TC mode {tc:.0}, nf_conntrack {kernel:.0}, \
             openvswitch {ovs:.0} k/s",
            round + 1
        ));
        kernel_runs.push(BenchRun::new(ours, kernel));
        tc_runs.push(BenchRun::new(tc, kernel));
        ovs_runs.push(BenchRun::new(ours, ovs));
    }
    Ok(vec![
        report_row("each packet", ForwarderKind::Conntrack, scale.threshold(MIN_RATE_RATIO), kernel_runs),
        report_row("each packet", ForwarderKind::OpenVSwitch, None, ovs_runs),
        report_row("TC mode", ForwarderKind::Conntrack, None, tc_runs),
    ])
}

fn report_row(case: &str, baseline: ForwarderKind, threshold: Option<f64>, runs: Vec<BenchRun>) -> BenchRow {
    METHOD.build_row(case, baseline.name(), "k sessions/s", BetterWhen::Higher, threshold, runs)
}

/// Flushes the table and returns the sessions created per second under saturation.
fn measure_setup_rate(testbed: &Testbed, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
    let forwarder: &ForwarderLab = testbed.forwarder();
    // Keep Open vSwitch running until it has forwarded the frames that are in flight at the end.
    let _running: RunGuard<'_> = forwarder.resume()?;
    forwarder.flush_sessions()?;
    let before = Counters::read(testbed)?;
    let rate = testbed.measure_saturated(window, stop)?;
    // Wait for the frames that were in flight when the generator stopped.
    std::thread::sleep(Duration::from_millis(300));
    check_round(testbed.kind(), &before, &Counters::read(testbed)?)?;
    Ok(rate)
}

/// The running totals of a test bed.
struct Counters {
    received: u64,
    created: u64,
    failed: u64,
}

impl Counters {
    fn read(testbed: &Testbed) -> Result<Counters, LabError> {
        Ok(Counters {
            created: testbed.forwarder().sessions_created()?,
            received: testbed.frames_received()?,
            failed: testbed.forwarder().sessions_failed_or_evicted()?,
        })
    }
}

/// Checks that each frame of a round created a session.
fn check_round(kind: ForwarderKind, before: &Counters, after: &Counters) -> Result<(), LabError> {
    let received = after.received - before.received;
    let created = after.created - before.created;
    let failed = after.failed - before.failed;
    // The kernel loses some frames after forwarding them, and unrelated traffic also creates sessions.
    let tolerance = received / 100 + 16;
    if created + 16 < received || created > received + tolerance || failed > received / 1_000 {
        return Err(LabError::CheckFailed(format!(
            "{}: {received} frames arrived, {created} sessions were set up, {failed} were refused or thrown out",
            kind.name()
        )));
    }
    Ok(())
}

/// Checks that sending a known number of flows creates that many sessions, with no failures.
fn check_counters(testbed: &Testbed) -> Result<(), LabError> {
    let forwarder: &ForwarderLab = testbed.forwarder();
    forwarder.flush_sessions()?;
    let before = forwarder.sessions_created()?;
    testbed.send_losslessly()?;
    let (created, failed) = (forwarder.sessions_created()? - before, forwarder.sessions_failed_or_evicted()?);
    let tolerance = if testbed.kind() == ForwarderKind::Tidegate { 0 } else { 16 };
    if created.abs_diff(u64::from(COUNTER_CHECK_FRAMES)) <= tolerance && failed == 0 {
        return Ok(());
    }
    Err(LabError::CheckFailed(format!(
        "{}: {COUNTER_CHECK_FRAMES} flows were sent, {created} sessions set up, {failed} refused or thrown out",
        testbed.kind().name()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_is_judged_by_its_own_counts() {
        let before = Counters { received: 900_000, created: 0, failed: 450 };
        let is_valid = |created, failed| {
            let after = Counters { received: 1_000_000, created, failed };
            check_round(ForwarderKind::Conntrack, &before, &after).is_ok()
        };
        assert!(is_valid(100_000, 500), "the failures of earlier rounds do not count");
        assert!(!is_valid(100_000, 600), "too many sessions failed in this round");
        assert!(!is_valid(99_000, 450), "some frames belonged to existing sessions");
    }
}
