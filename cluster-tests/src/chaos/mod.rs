//! The chaos test, `tidegate-lab chaos`. It injects a seeded sequence of faults into an HA pair with a witness
//! while traffic flows, and checks after each round that the cluster has recovered.
//!
//! | module | contents |
//! |---|---|
//! | `schedule` | the fault schedule, a pure function of the seed |
//! | `events` | fault injection |
//! | `asymmetry` | the routes that send each direction through its own node |
//! | `cluster` | the lab and its health checks |
//! | `traffic` | background traffic and its checks |
//! | `lists` | changes to blocks and address lists, and their checks |
//! | `probes` | packets from the addresses that those changes deny |
//! | `leaks` | the cases in which a node may not have applied such a change |
//! | `ecmp` | the same test on three nodes between BGP routers |
//! | `soak` | the features that `--soak` adds to the pair |
//! | `resources` | the memory and file descriptors of the daemons |
//! | `evidence` | diagnostics saved after a violation |

mod asymmetry;
mod cluster;
mod ecmp;
mod events;
mod evidence;
mod leaks;
mod lists;
mod probes;
mod resources;
mod schedule;
mod soak;
mod traffic;

use std::io::Write;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::GatewayMode;
use crate::sys::StopFlag;
use crate::sys::deadline::check_failed;
use cluster::ChaosCluster;
use lists::ListChecks;
use schedule::{Fault, Role, Round, rounds};
use tidegate_test_support::SeededRng;

/// Maximum traffic interruption for a single fault. This is the limit that drills use: four times the failure
/// detection time of the lab's policy, plus one second.
const MAX_TRAFFIC_GAP: Duration = Duration::from_secs(3);
/// The same for a sharing standby's silent port, which takes up to three seconds to notice.
const MAX_SILENT_PORT_GAP: Duration = Duration::from_secs(5);

/// In a soak, the primary provider fails and returns once in this many rounds.
const ROUNDS_PER_PROVIDER_OUTAGE: u64 = 8;

/// Parameters of a chaos test run.
#[derive(Debug, Clone)]
pub struct ChaosOptions {
    /// The lab's name.
    pub lab_name: String,
    /// Determines the entire fault schedule.
    pub seed: u64,
    /// Number of the first round to run, counted from 1. Earlier rounds are skipped.
    pub first_round: usize,
    /// No new round starts after this time has elapsed.
    pub duration: Duration,
    /// True if each round starts with the two directions on different nodes.
    pub is_asymmetric: bool,
    pub gateway_mode: GatewayMode,
    /// Uses both hooks and, in the pair, all features at once. Reports the resources after each round.
    pub is_soak: bool,
    /// Replaces the pair with three ECMP nodes that run this routing daemon.
    pub ecmp: Option<crate::ecmp::Suite>,
}

/// Runs the rounds of a seed, and returns an error if any had a violation. After a violation, the run
/// continues in a new lab.
pub fn run(options: &ChaosOptions, stop: &StopFlag) -> Result<(), LabError> {
    let (start, seed) = (Instant::now(), options.seed);
    println!("seed {seed}");
    if let Some(suite) = options.ecmp {
        return ecmp::run(options, suite, stop);
    }
    let (mut reusable_cluster, mut violations, mut round_count) = (None, Vec::new(), 0);
    for (number, round) in (1_u64..).zip(rounds(seed)).skip(options.first_round.saturating_sub(1)) {
        if start.elapsed() >= options.duration {
            break;
        }
        let (cluster, mut lists): (ChaosCluster, ListChecks) = match reusable_cluster.take() {
            Some(reused) => reused,
            None => {
                let cluster: ChaosCluster = ChaosCluster::start(options, stop)?;
                let lists: ListChecks = ListChecks::start(&cluster, stop)?;
                (cluster, lists)
            }
        };
        // The list changes have their own generator, so they do not affect the faults of a seed.
        let list_rng: SeededRng = SeededRng::new(seed.rotate_left(32) ^ number);
        print!("{:>5} s  {number}: {round}", start.elapsed().as_secs());
        // The line is completed when the round ends. A closed terminal is not an error.
        let _ = std::io::stdout().flush();
        round_count += 1;
        let result = run_round(&cluster, &round, &mut lists, list_rng, options.is_asymmetric, stop);
        let has_outage: bool = options.is_soak && number.is_multiple_of(ROUNDS_PER_PROVIDER_OUTAGE);
        match result.and_then(|outcome| match has_outage {
            true => {
                survive_provider_outage(&cluster, stop).map(|()| outcome + ", and then a provider's outage")
            }
            false => Ok(outcome),
        }) {
            Ok(outcome) => {
                println!(": {outcome}");
                if options.is_soak {
                    resources::print_resources(&cluster.lab)?;
                }
                reusable_cluster = Some((cluster, lists));
            }
            Err(LabError::Interrupted) => {
                println!();
                return Err(LabError::Interrupted);
            }
            Err(error) => {
                println!("\nVIOLATION, seed {seed}, turn {number}, {round}: {error}");
                let evidence_dir =
                    evidence::save_diagnostics(&cluster.lab, &format!("seed-{seed}-turn-{number}"))?;
                println!("{} holds all logs and states", evidence_dir.display());
                let flag: &str = if options.is_asymmetric {
                    " --asymmetric"
                } else if options.gateway_mode == GatewayMode::Balance {
                    " --balance"
                } else if options.gateway_mode == GatewayMode::VirtualMac {
                    " --virtual-mac"
                } else if options.is_soak {
                    " --soak"
                } else {
                    ""
                };
                println!("again from there: tidegate-lab chaos --seed {seed} --first {number}{flag}");
                violations.push(format!("turn {number}, {round}: {error}"));
            }
        }
    }
    println!("seed {seed}: {round_count} turns, {} violations", violations.len());
    match violations.is_empty() {
        true => Ok(()),
        false => Err(check_failed(format!("seed {seed}: {}", violations.join("\n")))),
    }
}

fn survive_provider_outage(cluster: &ChaosCluster, stop: &StopFlag) -> Result<(), LabError> {
    soak::set_primary_uplink(&cluster.lab, false, stop)?;
    cluster.traffic.wait_for_progress(stop)?;
    soak::set_primary_uplink(&cluster.lab, true, stop)?;
    cluster.wait_recovered(stop)
}

/// Runs one round and waits for the cluster to recover. Returns a summary of the outcome.
fn run_round(
    cluster: &ChaosCluster,
    round: &Round,
    lists: &mut ListChecks,
    list_rng: SeededRng,
    is_asymmetric: bool,
    stop: &StopFlag,
) -> Result<String, LabError> {
    if cluster.is_balanced {
        asymmetry::wait_until_both_forward(cluster, stop)?;
    }
    cluster.traffic.reset_stats();
    if is_asymmetric {
        asymmetry::split_directions(cluster, stop)?;
    }
    let disruption_ms: Option<u32> = asymmetry::disruption_ms(round).filter(|_| is_asymmetric);
    cluster.restarted_nodes().clear();
    std::thread::scope(|scope| {
        let faults: ScopedJoinHandle<'_, Result<(), LabError>> =
            scope.spawn(|| events::run_round_events(cluster, round, stop));
        let router = scope
            .spawn(|| disruption_ms.map_or(Ok(()), |ms| asymmetry::rejoin_directions(cluster, ms, stop)));
        let list_result: Result<(), LabError> =
            lists.run_during_faults(cluster, list_rng, || faults.is_finished(), stop);
        [faults, router]
            .into_iter()
            .try_for_each(|it| it.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .and(list_result)
    })?;
    let faults_ended_at = Instant::now();
    cluster.wait_recovered(stop)?;
    let recovery_time: Duration = faults_ended_at.elapsed();
    lists.verify_after_recovery(cluster, stop)?;
    let ((gap, flow), machine_stall) = (cluster.traffic.longest_gap(), cluster.traffic.longest_stall());
    let failures = cluster.traffic.describe_failures();
    if let ([event], None) = (&round.events[..], round.follow_up) {
        let max_gap: Option<Duration> = match event.fault {
            Fault::SilentPort(Role::Standby, _) if cluster.is_balanced => Some(MAX_SILENT_PORT_GAP),
            // Without a `neighbour` monitor, nothing moves the traffic off such a port.
            Fault::SilentPort(role, _) if role == Role::Active || is_asymmetric => None,
            _ => Some(MAX_TRAFFIC_GAP),
        };
        if max_gap.is_some_and(|max_gap| gap > max_gap + 3 * machine_stall) {
            let message =
                format!("{flow} stood still for {gap:.1?}, and this machine for {machine_stall:.1?} at most");
            return Err(check_failed(message));
        }
        if let Some(failures) = failures
            .as_ref()
            .filter(|_| !event.fault.may_break_new_connections(is_asymmetric || cluster.is_balanced))
        {
            return Err(check_failed(format!("new connections failed: {failures}")));
        }
    }
    let failures = failures.map_or(String::new(), |failures| format!(", new connections failed: {failures}"));
    Ok(format!(
        "well after {recovery_time:.1?}, longest gap {gap:.0?} ({flow}){failures}, {}",
        lists.summary()
    ))
}
