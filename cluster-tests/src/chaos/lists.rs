//! Changes blocks and a deny list while faults are active, and checks with probes that each change that was
//! reported as successful holds.
//!
//! A round changes each source address at most once. A command that has timed out can therefore not undo a
//! later command by taking effect late.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde_json::Value;

use super::cluster::{ChaosCluster, GROUP_ID};
use super::leaks::{CATCH_UP_TIME, LeakContext, LeakTolerance};
use super::probes::{NEXT_HOPS, NextHop, Probe, Prober, SOURCE_COUNT, source_address};
use crate::LabError;
use crate::lab::{LabMember, MemberGroupView};
use crate::sys::deadline::{Deadline, check_failed};
use crate::sys::{ProgramOutput, StopFlag};
use tidegate_test_support::SeededRng;

/// The source that is never denied. Its probes show that a next hop forwards at all.
const CONTROL_SOURCE: u8 = SOURCE_COUNT - 1;
/// Name of the address list in `deny-list.toml`.
const DENY_LIST: &str = "denied";
const NODES: [u32; 2] = [1, 2];
/// Maximum delay of a round's first change.
const MAX_FIRST_DELAY_MS: u32 = 1_000;
/// Maximum pause between two changes.
const MAX_PAUSE_MS: u32 = 3_000;

/// The state of a source address, according to the last command that changed it.
#[derive(Debug)]
enum SourceState {
    Permitted,
    Denied(Denial),
    /// The command did not exit with code 0, so it may or may not take effect.
    Unknown,
}

/// A block or list entry that was reported as successful. The fields are cleared after each round, when every
/// node has the change.
#[derive(Debug, Default)]
struct Denial {
    /// The nodes that the command named in `unanswered_nodes`.
    named_nodes: Vec<u32>,
    /// The node that ran the command, and its view of the group before the command.
    earlier_view: Option<(u32, MemberGroupView)>,
}

/// The expected state of each source address, and the probes that verify it.
#[derive(Debug)]
pub(super) struct ListChecks {
    prober: Prober,
    /// Indexed by source.
    states: Vec<SourceState>,
    /// The time since which each leak has been seen in every burst.
    leaking_since: BTreeMap<Probe, Instant>,
    /// Number of commands in this round.
    command_count: u32,
    /// Number of commands in this round that exited with code 0.
    success_count: u32,
}

impl ListChecks {
    /// Checks that the probes of every source pass, and then denies half of the sources. The cluster must be
    /// healthy.
    pub(super) fn start(cluster: &ChaosCluster, stop: &StopFlag) -> Result<ListChecks, LabError> {
        let mut checks: ListChecks = ListChecks {
            prober: Prober::open(&cluster.lab)?,
            states: (0..SOURCE_COUNT).map(|_| SourceState::Permitted).collect(),
            leaking_since: BTreeMap::new(),
            command_count: 0,
            success_count: 0,
        };
        checks.verify_after_recovery(cluster, stop)?;
        for source in 0..CONTROL_SOURCE / 2 {
            run_until_successful(cluster.lab.member(1), source, true, stop)?;
            checks.states[usize::from(source)] = SourceState::Denied(Denial::default());
        }
        checks.verify_after_recovery(cluster, stop)?;
        Ok(checks)
    }

    /// Makes random changes and sends probes until `have_faults_ended` returns true. Makes at least one change.
    pub(super) fn run_during_faults(
        &mut self,
        cluster: &ChaosCluster,
        mut rng: SeededRng,
        have_faults_ended: impl Fn() -> bool,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        (self.command_count, self.success_count) = (0, 0);
        let mut unchanged: Vec<u8> = (0..CONTROL_SOURCE).collect();
        let mut next_change: Instant = random_time_within(MAX_FIRST_DELAY_MS, &mut rng);
        loop {
            let is_last: bool = have_faults_ended();
            let is_due: bool = if is_last { self.command_count == 0 } else { Instant::now() >= next_change };
            if is_due && !unchanged.is_empty() {
                let source: u8 = unchanged.swap_remove(rng.below(unchanged.len() as u32) as usize);
                self.toggle(cluster.lab.member(NODES[rng.below(2) as usize]), source)?;
                next_change = random_time_within(MAX_PAUSE_MS, &mut rng);
            }
            self.probe(cluster, false, stop)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Permits each source whose state is unknown. Then waits for a burst in which every next hop forwards all
    /// permitted sources and no denied source.
    pub(super) fn verify_after_recovery(
        &mut self,
        cluster: &ChaosCluster,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        for (source, state) in (0..SOURCE_COUNT).zip(&mut self.states) {
            if matches!(state, SourceState::Unknown) {
                // A block that is not committed yet may be known to only one of the nodes.
                for node in NODES {
                    run_until_successful(cluster.lab.member(node), source, false, stop)?;
                }
                *state = SourceState::Permitted;
            }
        }
        self.leaking_since.clear();
        Deadline::new(stop).poll_until_ok("blocks and lists", || {
            let arrived: BTreeSet<Probe> = self.probe(cluster, true, stop)?;
            Ok(self.describe_mismatch(&arrived))
        })?;
        for state in &mut self.states {
            if let SourceState::Denied(denial) = state {
                *denial = Denial::default();
            }
        }
        Ok(())
    }

    /// Describes the commands of the last round.
    pub(super) fn summary(&self) -> String {
        format!("{} of {} block and list changes succeeded", self.success_count, self.command_count)
    }

    /// Denies a permitted source or permits a denied one, and records the outcome. The command may fail,
    /// because faults are active.
    fn toggle(&mut self, member: LabMember<'_>, source: u8) -> Result<(), LabError> {
        let deny: bool = matches!(self.states[usize::from(source)], SourceState::Permitted);
        let earlier_view: Option<(u32, MemberGroupView)> =
            member.group_view(GROUP_ID).ok().map(|view| (member.number(), view));
        let output: ProgramOutput = run_command(member, source, deny)?;
        self.command_count += 1;
        self.success_count += u32::from(output.success);
        self.states[usize::from(source)] = match (output.success, deny) {
            (true, true) => SourceState::Denied(Denial { named_nodes: named_nodes(&output)?, earlier_view }),
            (true, false) => SourceState::Permitted,
            (false, _) => SourceState::Unknown,
        };
        Ok(())
    }

    /// Sends one burst and returns the probes that arrived. Fails on a leak that is not acceptable.
    fn probe(
        &mut self,
        cluster: &ChaosCluster,
        has_recovered: bool,
        stop: &StopFlag,
    ) -> Result<BTreeSet<Probe>, LabError> {
        let arrived: BTreeSet<Probe> = self.prober.send_burst(stop)?;
        let restarted_nodes: Vec<u32> = cluster.restarted_nodes().clone();
        self.leaking_since.retain(|probe, _| arrived.contains(probe));
        for &(source, next_hop) in &arrived {
            let Some(SourceState::Denied(denial)) = self.states.get(usize::from(source)) else { continue };
            let duration: Duration =
                self.leaking_since.entry((source, next_hop)).or_insert_with(Instant::now).elapsed();
            let context: LeakContext<'_> = LeakContext {
                named_nodes: &denial.named_nodes,
                restarted_nodes: &restarted_nodes,
                has_recovered,
            };
            let is_violation: bool = match context.tolerance(next_hop) {
                LeakTolerance::Never => true,
                LeakTolerance::WhileCatchingUp => {
                    duration > CATCH_UP_TIME + 3 * cluster.traffic.longest_stall()
                        || (next_hop == NextHop::VirtualAddress && denial.has_named_active_node(cluster))
                }
                LeakTolerance::UntilRecovery => false,
            };
            if is_violation {
                return Err(check_failed(format!(
                    "`tidegate {}` exited with code 0 and named the nodes {:?}, but packets from that address \
                     pass through {next_hop} (for {duration:.1?} so far)",
                    command_line(source, true),
                    denial.named_nodes
                )));
            }
        }
        Ok(arrived)
    }

    /// Describes the first probe of a burst whose outcome contradicts the state of its source.
    fn describe_mismatch(&self, arrived: &BTreeSet<Probe>) -> Option<String> {
        (0..SOURCE_COUNT).zip(&self.states).find_map(|(source, state)| {
            let is_permitted: bool = matches!(state, SourceState::Permitted);
            let next_hop: NextHop =
                NEXT_HOPS.into_iter().find(|hop| arrived.contains(&(source, *hop)) != is_permitted)?;
            let problem: &str =
                if is_permitted { "is permitted, but does not pass" } else { "is denied, but passes" };
            Some(format!("{} {problem} through {next_hop}", source_address(source)))
        })
    }
}

impl Denial {
    /// Returns true if a named node has been active since before the command. The command then had to exit with
    /// code 5.
    fn has_named_active_node(&self, cluster: &ChaosCluster) -> bool {
        self.earlier_view.is_some_and(|(observer, view)| {
            view.active_node.is_some_and(|node| self.named_nodes.contains(&node))
                && cluster.lab.member(observer).group_view(GROUP_ID).is_ok_and(|current| current == view)
        })
    }
}

/// Returns the command that denies or permits a source. Even sources use blocks, and odd sources use the list.
fn command_line(source: u8, deny: bool) -> String {
    let address: String = source_address(source).to_string();
    match (source % 2, deny) {
        (0, true) => format!("block {address} --if-needed"),
        (0, false) => format!("unblock {address} --if-needed"),
        (_, true) => format!("list add {DENY_LIST} {address}"),
        (_, false) => format!("list remove {DENY_LIST} {address}"),
    }
}

fn run_command(member: LabMember<'_>, source: u8, deny: bool) -> Result<ProgramOutput, LabError> {
    let line: String = command_line(source, deny);
    let arguments: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    member.tidegate(&arguments)
}

/// Repeats a command in a healthy cluster until it exits with code 0 and names no node.
fn run_until_successful(
    member: LabMember<'_>,
    source: u8,
    deny: bool,
    stop: &StopFlag,
) -> Result<(), LabError> {
    let subject: String = format!("`tidegate {}` on {}", command_line(source, deny), member.name());
    Deadline::new(stop).poll_until_ok(&subject, || {
        let output: ProgramOutput = run_command(member, source, deny)?;
        let is_complete: bool = output.success && named_nodes(&output)?.is_empty();
        Ok((!is_complete).then(|| format!("exit code {:?}: {}{}", output.code, output.stdout, output.stderr)))
    })
}

/// Returns the numbers of the nodes in a command's `unanswered_nodes`.
fn named_nodes(output: &ProgramOutput) -> Result<Vec<u32>, LabError> {
    let response: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    let Some(nodes) = response["unanswered_nodes"].as_array() else {
        return Err(check_failed(format!("a command printed no `unanswered_nodes`: {}", output.stdout)));
    };
    Ok(nodes.iter().filter_map(|node| node["node"].as_str()?.strip_prefix("node")?.parse().ok()).collect())
}

fn random_time_within(limit_ms: u32, rng: &mut SeededRng) -> Instant {
    Instant::now() + Duration::from_millis(rng.below(limit_ms).into())
}
