//! Injects the faults and operator actions of a chaos test schedule.

use std::time::Duration;

use super::pair::{Pair, Roles};
use super::patience::wrong;
use super::schedule::{Event, Lasts, LossWay, Role, Trouble, Turn};
use crate::LabError;
use crate::lab::LabMember;
use crate::lab::link::LinkChange;
use crate::sys::Stop;

/// Shared context for a set of overlapping events.
#[derive(Debug, Clone, Copy)]
struct Happening<'a> {
    pair: &'a Pair,
    roles: Roles,
    /// A node that stays in service throughout these events.
    there: LabMember<'a>,
    /// True if there is only one event, in which case operator commands must succeed.
    is_alone: bool,
    stop: &'a Stop,
}

/// Runs all events of one round, and returns when they have finished.
pub(super) fn happen(pair: &Pair, turn: &Turn, stop: &Stop) -> Result<(), LabError> {
    overlap(pair, &turn.events, stop)?;
    let Some(then) = turn.then else { return Ok(()) };
    pair.says_well(stop)?;
    overlap(pair, &[then], stop)
}

/// Runs `events` concurrently, each after its own delay.
fn overlap(pair: &Pair, events: &[Event], stop: &Stop) -> Result<(), LabError> {
    let roles = pair.roles(stop)?;
    let is_away = events.iter().any(|event| event.trouble.takes_away() == Some(Role::Holder));
    let there = pair.lab.at(if is_away { roles.standby } else { roles.holder });
    let happening = Happening { pair, roles, there, is_alone: events.len() == 1, stop };
    std::thread::scope(|scope| {
        let all: Vec<_> = events.iter().map(|event| scope.spawn(move || happening.begin(*event))).collect();
        let ended =
            all.into_iter().map(|one| one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        ended.collect()
    })
}

impl Happening<'_> {
    fn begin(self, event: Event) -> Result<(), LabError> {
        let (pair, lab) = (self.pair, &self.pair.lab);
        let at = |role| lab.at(self.roles.number(role));
        self.stop.sleep(Duration::from_millis(event.after_ms.into()))?;
        match event.trouble {
            Trouble::Kill(role) => {
                at(role).kill()?;
                self.wait(event)?;
                at(role).spawn()
            }
            Trouble::Freeze(role) => {
                at(role).freeze()?;
                self.wait(event)?;
                at(role).thaw()
            }
            Trouble::Restart(role) => {
                let code = at(role).terminate()?;
                if self.is_alone && code != Some(0) {
                    return Err(wrong(format!("{} did not end in order: {code:?}", at(role).name())));
                }
                self.wait(event)?;
                at(role).spawn()
            }
            Trouble::Drain(role) => {
                self.ask(at(role), &["node", "drain"])?;
                self.wait(event)?;
                self.ask(at(role), &["node", "undrain"])
            }
            Trouble::Cable(role, segment) => {
                lab.unplug(at(role), segment.name())?;
                self.wait(event)?;
                lab.plug(at(role), segment.name())
            }
            Trouble::Loss(way, percent) => {
                let change = LinkChange { loss_pct: Some(percent.into()), ..LinkChange::NOTHING };
                let number = |role| self.roles.number(role);
                match way {
                    LossWay::Both => lab.link(1, 2, change)?,
                    LossWay::From(role) => lab.link_one_way(number(role), 3 - number(role), change)?,
                };
                self.wait(event)?;
                lab.heal_links().map(drop)
            }
            Trouble::Switchover => {
                self.ask(self.there, &["cluster", "switchover", "--to", at(Role::Standby).name(), "--yes"])
            }
            Trouble::Apply => match pair.apply(self.there, &format!("{event:?} {:?}", self.roles))? {
                Some(refused) if self.is_alone => Err(wrong(format!("policy apply: {refused}"))),
                _ => Ok(()),
            },
        }
    }

    fn wait(self, event: Event) -> Result<(), LabError> {
        match (event.lasts, event.trouble.takes_away()) {
            (Lasts::UntilServed, Some(away)) => self.pair.serves_without(self.roles, away, self.stop),
            (Lasts::UntilServed, None) => Ok(()),
            (Lasts::Ms(ms), _) => self.stop.sleep(Duration::from_millis(ms.into())),
        }
    }

    /// Runs a `tidegate` command on a member. A failure is tolerated if another event overlaps this one.
    fn ask(self, member: LabMember<'_>, verb: &[&str]) -> Result<(), LabError> {
        let output = member.tidegate(verb)?;
        if output.success || !self.is_alone {
            return Ok(());
        }
        let (said, code) = (output.stderr.trim_end(), output.code);
        Err(wrong(format!("`tidegate {}` ended with {code:?}: {said}", verb.join(" "))))
    }
}
