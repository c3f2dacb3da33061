//! `generated_connections`: the highest rate of complete TCP connections without loss, after RFC 9411,
//! section 7.2.
//!
//! XDP programs play both endpoints, so that the result does not depend on the hosts' TCP stacks. A trial is
//! valid if every segment of every connection arrives, and the firewall's own tables show that it tracked every
//! connection to its close. `replication::connections` measures a replicating pair in the same way.
//!
//! Unlike in the RFC, trials last three seconds and have one response size. Tidegate removes closed sessions after 2 s, so
//! only its trials include removals. The baselines verify checksums in software, because veth does not mark XDP frames as
//! verified.

mod conntrack_dump;
mod endpoints;
mod search;
mod tracking;

pub use endpoints::{ConnectionEndpoints, ConnectionLoad, TrafficOutcome};
pub(super) use search::{Trial, search_lossless_rate};
pub use tracking::{SessionSummary, TrackedConnections};

use std::time::Duration;

use super::forwarder_lab::ForwarderLab;
use super::ovs::RunGuard;
use super::redirect::{self, BareRedirect};
use super::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};
use super::testbed::{FORWARDER_CPU, ForwarderKind};
use super::{BenchResult, BenchScale};
use crate::LabError;
use crate::sys::StopFlag;

pub const NAME: &str = "generated_connections";
/// The minimum ratio of Tidegate's rate to that of nf_conntrack.
const MIN_RATE_RATIO: f64 = 2.0;
/// The capacity of all session tables. It exceeds the number of connections in a trial by a third.
pub(super) const SESSION_CAPACITY: u32 = 2_000_000;
pub(super) const HTTP_PORT: u16 = 80;
pub(super) const UNIT: &str = "k connections/s";
/// The pause after a flush, in which the firewall finishes releasing the sessions.
pub(super) const FLUSH_SETTLE_TIME: Duration = Duration::from_secs(1);
/// The firewalls, with Tidegate first.
const FIREWALLS: [ForwarderKind; 3] =
    [ForwarderKind::Tidegate, ForwarderKind::Conntrack, ForwarderKind::OpenVSwitch];
/// The number of subjects: the firewalls, and then the bare redirect.
const SUBJECT_COUNT: usize = FIREWALLS.len() + 1;

pub(super) const METHOD: BenchMethod<'_> = BenchMethod {
    name: NAME,
    generator: "XDP programs play both TCP endpoints: 8 segments per connection with a 1 KB HTTP response, at \
                most 240 connections open, checksums valid",
    sink: "the endpoints check every segment, and the firewall must have tracked every connection to its close",
    cpu_placement: "CPU 0: SYN generator and receiving end of the port; CPU 1: forwarder and both endpoints",
};

/// A firewall between the two endpoints.
struct Firewall {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    endpoints: ConnectionEndpoints,
    forwarder: ForwarderLab,
}

/// Compares Tidegate with nf_conntrack, Open vSwitch and a bare XDP redirect.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    progress(&format!("{NAME}: making the labs"));
    let mut firewalls: Vec<Firewall> =
        FIREWALLS.into_iter().map(|kind| Firewall::start(kind, stop)).collect::<Result<_, _>>()?;
    let bare: BareRedirect = BareRedirect::start_with_syns_on(FORWARDER_CPU as u32, stop)?;
    let mut bare_endpoints: ConnectionEndpoints = ConnectionEndpoints::attach(bare.lab(), HTTP_PORT)?;
    let mut rounds: Vec<[f64; SUBJECT_COUNT]> = Vec::new();
    for round in 0..scale.rounds as usize {
        let log: &mut dyn FnMut(&str) = &mut |text| progress(&format!("{NAME}: round {}: {text}", round + 1));
        let mut rates: [f64; SUBJECT_COUNT] = [0.0; SUBJECT_COUNT];
        for subject in (0..SUBJECT_COUNT).map(|offset| (round + offset) % SUBJECT_COUNT) {
            let per_s: f64 = search_lossless_rate(subject_name(subject), &mut *log, |per_s| {
                let load: ConnectionLoad = ConnectionLoad::lasting(scale.window, per_s);
                match firewalls.get_mut(subject) {
                    Some(firewall) => firewall.run_trial(load, stop),
                    None => bare_endpoints.run_trial(load, stop, |traffic| evaluate(traffic, || Ok(None))),
                }
            })?;
            rates[subject] = per_s / 1e3;
            log(&format!("{} {:.1} k/s", subject_name(subject), rates[subject]));
        }
        rounds.push(rates);
    }
    Ok((1..SUBJECT_COUNT).map(|subject| build_row(subject, &rounds, scale)).collect())
}

impl Firewall {
    fn start(kind: ForwarderKind, stop: &StopFlag) -> Result<Firewall, LabError> {
        let forwarder: ForwarderLab = ForwarderLab::start(kind, SESSION_CAPACITY, stop)?;
        Ok(Firewall { endpoints: ConnectionEndpoints::attach(forwarder.lab(), HTTP_PORT)?, forwarder })
    }

    /// Runs a trial, and then flushes the sessions so that their expiry does not disturb the next trial.
    fn run_trial(&mut self, load: ConnectionLoad, stop: &StopFlag) -> Result<Trial, LabError> {
        let forwarder: &ForwarderLab = &self.forwarder;
        let _running: RunGuard<'_> = forwarder.resume()?;
        let before: Option<SessionSummary> = (forwarder.kind() == ForwarderKind::Tidegate)
            .then(|| SessionSummary::read(&forwarder.lab().member(1)))
            .transpose()?;
        let trial: Trial = self.endpoints.run_trial(load, stop, |traffic| {
            evaluate(traffic, || Ok(count_tracked(forwarder, before, stop)?.find_mismatch(traffic.opened)))
        })?;
        forwarder.flush_sessions()?;
        stop.sleep(FLUSH_SETTLE_TIME)?;
        Ok(trial)
    }
}

/// Returns a firewall's account of a trial. For Tidegate, `before` is its summary at the start of the trial.
fn count_tracked(
    forwarder: &ForwarderLab,
    before: Option<SessionSummary>,
    stop: &StopFlag,
) -> Result<TrackedConnections, LabError> {
    match (before, forwarder.kind()) {
        (Some(before), _) => before.wait_until_closed(&forwarder.lab().member(1), stop),
        (None, ForwarderKind::OpenVSwitch) => {
            Ok(TrackedConnections::parse_ovs_stats(&forwarder.ovs_appctl(&["dpctl/ct-stats-show", "-m"])?))
        }
        (None, _) => TrackedConnections::in_conntrack(&forwarder.lab().node()),
    }
}

/// Returns the result of a trial that ends with its last connection. Calls `find_mismatch` for the firewall's
/// account only if the endpoints saw no loss.
pub(super) fn evaluate(
    traffic: &TrafficOutcome,
    find_mismatch: impl FnOnce() -> Result<Option<String>, LabError>,
) -> Result<Trial, LabError> {
    let failure: Option<String> = match traffic.find_loss() {
        None => find_mismatch()?,
        loss => loss,
    };
    Ok(Trial { achieved_per_s: traffic.rate_until(traffic.end), failure })
}

fn subject_name(subject: usize) -> &'static str {
    FIREWALLS.get(subject).map_or(redirect::BASELINE_NAME, |kind| kind.name())
}

/// Builds the row that compares Tidegate with another subject.
fn build_row(subject: usize, rounds: &[[f64; SUBJECT_COUNT]], scale: &BenchScale) -> BenchRow {
    let has_target: bool = FIREWALLS.get(subject) == Some(&ForwarderKind::Conntrack);
    let threshold: Option<f64> = scale.threshold(MIN_RATE_RATIO).filter(|_| has_target);
    let runs: Vec<BenchRun> = rounds.iter().map(|rates| BenchRun::new(rates[0], rates[subject])).collect();
    METHOD.build_row("1 node", subject_name(subject), UNIT, BetterWhen::Higher, threshold, runs)
}
