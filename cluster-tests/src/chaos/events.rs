//! Injects the faults and operator actions of a chaos test schedule.

use std::time::Duration;

use super::cluster::{ChaosCluster, Roles};
use super::schedule::{Fault, FaultDuration, FaultEvent, LossDirection, Role, Round};
use crate::LabError;
use crate::lab::LabMember;
use crate::lab::link::LinkChange;
use crate::sys::StopFlag;
use crate::sys::deadline::check_failed;

/// A port that the previous round has brought up has answered a probe after this time. Until then, its silence is excused.
const FIRST_PROBE_TIME: Duration = Duration::from_secs(6);

/// Shared context for a set of overlapping events.
#[derive(Clone, Copy)]
struct EventContext<'a> {
    cluster: &'a ChaosCluster,
    roles: Roles,
    /// A node that stays in service throughout these events.
    surviving_node: LabMember<'a>,
    /// True if there is only one event, in which case operator commands must succeed.
    is_single_event: bool,
    stop: &'a StopFlag,
}

/// Runs all events of one round, and returns when they have finished.
pub(super) fn run_round_events(
    cluster: &ChaosCluster,
    round: &Round,
    stop: &StopFlag,
) -> Result<(), LabError> {
    run_concurrently(cluster, &round.events, stop)?;
    let Some(follow_up) = round.follow_up else { return Ok(()) };
    cluster.wait_members_healthy(stop)?;
    run_concurrently(cluster, &[follow_up], stop)
}

/// Runs `events` concurrently, each after its own delay.
fn run_concurrently(cluster: &ChaosCluster, events: &[FaultEvent], stop: &StopFlag) -> Result<(), LabError> {
    let roles = cluster.wait_for_roles(stop)?;
    let disables_active = events.iter().any(|event| event.fault.disabled_role() == Some(Role::Active));
    let surviving_node = cluster.lab.member(if disables_active { roles.standby } else { roles.active_node });
    let context = EventContext { cluster, roles, surviving_node, is_single_event: events.len() == 1, stop };
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            events.iter().map(|event| scope.spawn(move || context.run_event(*event))).collect();
        let results = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        results.collect()
    })
}

impl EventContext<'_> {
    fn run_event(self, event: FaultEvent) -> Result<(), LabError> {
        let (cluster, lab) = (self.cluster, &self.cluster.lab);
        let member = |role| lab.member(self.roles.member_number(role));
        self.stop.sleep(Duration::from_millis(event.delay_ms.into()))?;
        match event.fault {
            Fault::Kill(role) => {
                member(role).kill()?;
                self.wait_fault_duration(event)?;
                cluster.restart(member(role))
            }
            Fault::Freeze(role) => {
                member(role).freeze()?;
                self.wait_fault_duration(event)?;
                member(role).thaw()
            }
            Fault::Restart(role) => {
                let code = member(role).terminate()?;
                if self.is_single_event && code != Some(0) {
                    return Err(check_failed(format!(
                        "{} did not end in order: {code:?}",
                        member(role).name()
                    )));
                }
                self.wait_fault_duration(event)?;
                cluster.restart(member(role))
            }
            Fault::Drain(role) => {
                self.run_command(member(role), &["node", "drain"])?;
                self.wait_fault_duration(event)?;
                self.run_command(member(role), &["node", "undrain"])
            }
            Fault::Unplug(role, segment) => {
                lab.unplug(member(role), segment.name())?;
                self.wait_fault_duration(event)?;
                lab.plug(member(role), segment.name())
            }
            Fault::SilentPort(role, segment) if event.duration == FaultDuration::UntilTrafficRecovers => {
                self.stop.sleep(FIRST_PROBE_TIME)?;
                lab.set_silent(member(role), segment.name(), true)?;
                cluster.wait_silent_port_reported(segment.name(), self.stop)?;
                lab.set_silent(member(role), segment.name(), false)
            }
            Fault::SilentPort(role, segment) => {
                lab.set_silent(member(role), segment.name(), true)?;
                self.wait_fault_duration(event)?;
                lab.set_silent(member(role), segment.name(), false)
            }
            Fault::SyncLoss(direction, percent) => {
                let change = LinkChange { loss_pct: Some(percent.into()), ..LinkChange::NO_CHANGE };
                let number = |role| self.roles.member_number(role);
                match direction {
                    LossDirection::Both => lab.change_link(1, 2, change)?,
                    LossDirection::From(role) => {
                        lab.change_link_one_way(number(role), 3 - number(role), change)?
                    }
                };
                self.wait_fault_duration(event)?;
                lab.heal_links().map(drop)
            }
            Fault::Switchover => self.run_command(
                self.surviving_node,
                &["cluster", "switchover", "--to", member(Role::Standby).name(), "--yes"],
            ),
            Fault::ApplyPolicy => match cluster
                .apply_policy(self.surviving_node, &format!("{event:?} {:?}", self.roles))?
            {
                Some(error) if self.is_single_event => Err(check_failed(format!("policy apply: {error}"))),
                _ => Ok(()),
            },
        }
    }

    fn wait_fault_duration(self, event: FaultEvent) -> Result<(), LabError> {
        match (event.duration, event.fault.disabled_role()) {
            (FaultDuration::UntilTrafficRecovers, Some(disabled_role)) => {
                self.cluster.wait_serving_without(self.roles, disabled_role, self.stop)
            }
            (FaultDuration::UntilTrafficRecovers, None) => Ok(()),
            (FaultDuration::Ms(ms), _) => self.stop.sleep(Duration::from_millis(ms.into())),
        }
    }

    /// Runs a `tidegate` command on a member. A failure is tolerated if another event overlaps this one.
    fn run_command(self, member: LabMember<'_>, arguments: &[&str]) -> Result<(), LabError> {
        let output = member.tidegate(arguments)?;
        if output.success || !self.is_single_event {
            return Ok(());
        }
        let (stderr, code) = (output.stderr.trim_end(), output.code);
        Err(check_failed(format!("`tidegate {}` ended with {code:?}: {stderr}", arguments.join(" "))))
    }
}
