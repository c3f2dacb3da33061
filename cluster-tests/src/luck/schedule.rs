//! Generates the chaos test's rounds of faults for an HA pair and its witness, from the seed alone.
//!
//! A round never exceeds what Tidegate guarantees: at most one of the two nodes is out of service at a time.
//! Another node may fail as soon as all members report that the cluster is redundant.

use std::fmt;

use crate::policies::Draw;

/// Possible fault durations, except for faults with `Lasts::UntilServed`.
const LASTS_MS: [u32; 6] = [300, 1_000, 2_500, 5_000, 9_000, 15_000];
/// Maximum delay between the starts of two overlapping faults.
const APART_MS_MAX: u32 = 4_000;

/// The target of a fault, identified by its role at the start of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The active node.
    Holder,
    Standby,
    Witness,
}

/// A network segment of the lab.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Segment {
    /// The client's segment.
    Outside,
    /// The server's segment.
    Inside,
    /// The sync network between the members.
    Sync,
}

impl Segment {
    /// Returns the segment's name in the lab plan.
    pub(super) fn name(self) -> &'static str {
        match self {
            Segment::Outside => "outside",
            Segment::Inside => "inside",
            Segment::Sync => "sync",
        }
    }
}

/// The direction in which frames between the two nodes are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LossWay {
    /// Both directions.
    Both,
    /// Only frames from this node to the other.
    From(Role),
}

/// A fault or an operator action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Trouble {
    /// SIGKILL, followed later by a restart.
    Kill(Role),
    /// SIGSTOP, followed later by SIGCONT.
    Freeze(Role),
    /// SIGTERM, followed later by a restart.
    Restart(Role),
    /// `node drain`, followed later by `node undrain`.
    Drain(Role),
    /// A cable is unplugged and later reconnected.
    Cable(Role, Segment),
    /// The given percentage of frames between the two nodes is dropped on the sync network.
    Loss(LossWay, u8),
    /// `cluster switchover` to the standby.
    Switchover,
    /// `policy apply` with a policy that differs only in a comment.
    Apply,
}

/// The duration of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lasts {
    Ms(u32),
    /// Until all traffic flows without the affected member.
    UntilServed,
}

/// A fault with its start time and duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Event {
    /// Delay from the start of the round.
    pub(super) after_ms: u32,
    pub(super) trouble: Trouble,
    pub(super) lasts: Lasts,
}

/// One round of the chaos test. The cluster must be healthy before and after each round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Turn {
    /// One event, or two that overlap.
    pub(super) events: Vec<Event>,
    /// A follow-up event that starts as soon as all members report that the cluster is redundant again.
    pub(super) then: Option<Event>,
}

impl Trouble {
    /// Returns every possible fault and action.
    fn all() -> Vec<Trouble> {
        use Role::{Holder, Standby, Witness};
        let members = [Holder, Standby, Witness];
        let nodes = [Holder, Standby];
        let cables = nodes.iter().flat_map(|role| {
            [Segment::Outside, Segment::Inside, Segment::Sync].map(|segment| Trouble::Cable(*role, segment))
        });
        let ways = [LossWay::Both, LossWay::From(Holder), LossWay::From(Standby)];
        members
            .iter()
            .flat_map(|role| [Trouble::Kill(*role), Trouble::Freeze(*role), Trouble::Restart(*role)])
            .chain(nodes.map(Trouble::Drain))
            .chain(cables)
            .chain([Trouble::Cable(Witness, Segment::Sync)])
            .chain(ways.iter().flat_map(|way| [20, 100].map(|percent| Trouble::Loss(*way, percent))))
            .chain([Trouble::Switchover, Trouble::Apply])
            .collect()
    }

    /// Returns the member that this fault takes out of service, if any.
    pub(super) fn takes_away(self) -> Option<Role> {
        match self {
            Trouble::Kill(role)
            | Trouble::Freeze(role)
            | Trouble::Restart(role)
            | Trouble::Drain(role)
            | Trouble::Cable(role, _) => Some(role),
            Trouble::Loss(..) | Trouble::Switchover | Trouble::Apply => None,
        }
    }

    /// Returns true if connections opened at the moment of the fault may break, because the active node
    /// cannot replicate them to the standby in time.
    pub(super) fn breaks_new(self) -> bool {
        let holder = Role::Holder;
        [Trouble::Kill(holder), Trouble::Freeze(holder), Trouble::Cable(holder, Segment::Sync)]
            .contains(&self)
    }

    /// Returns true if the fault acts on a daemon, as opposed to the network.
    fn is_daemons(self) -> bool {
        matches!(self, Trouble::Kill(_) | Trouble::Freeze(_) | Trouble::Restart(_) | Trouble::Drain(_))
    }

    /// Returns true if the two faults may overlap.
    fn goes_with(self, other: Trouble) -> bool {
        let is_node = |role: &Role| *role != Role::Witness;
        let nodes = [self, other].map(|trouble| trouble.takes_away().filter(is_node));
        if let [Some(a), Some(b)] = nodes
            && a != b
        {
            return false;
        }
        let is_same_member = self.takes_away().is_some() && self.takes_away() == other.takes_away();
        let is_twice = is_same_member && self.is_daemons() && other.is_daemons();
        let are_losses = matches!((self, other), (Trouble::Loss(..), Trouble::Loss(..)));
        self != other && !is_twice && !are_losses
    }
}

/// Returns the endless sequence of rounds for `seed`: first each fault once on its own, in random order, and
/// then mostly pairs of faults.
pub(super) fn turns(seed: u64) -> impl Iterator<Item = Turn> {
    let mut draw = Draw::new(seed);
    let all = Trouble::all();
    let mut once = all.clone();
    std::iter::from_fn(move || {
        if !once.is_empty() {
            let trouble = once.swap_remove(draw.below(once.len() as u32) as usize);
            return Some(Turn { events: vec![alone(trouble, &mut draw)], then: None });
        }
        let mut any = || all[draw.below(all.len() as u32) as usize];
        let first = any();
        let second = std::iter::repeat_with(any).find(|second| first.goes_with(*second))?;
        let after_ms = draw.below(APART_MS_MAX);
        let pair = [(0, first), (after_ms, second)].map(|(after_ms, trouble)| Event {
            after_ms,
            trouble,
            lasts: Lasts::Ms(lasts_ms(&mut draw)),
        });
        Some(match draw.below(4) {
            0 => Turn { events: vec![alone(first, &mut draw)], then: None },
            1 => {
                let role = [Role::Holder, Role::Standby][draw.below(2) as usize];
                Turn { events: vec![pair[0]], then: Some(alone(Trouble::Kill(role), &mut draw)) }
            }
            _ => Turn { events: pair.into(), then: None },
        })
    })
}

fn lasts_ms(draw: &mut Draw) -> u32 {
    LASTS_MS[draw.below(LASTS_MS.len() as u32) as usize]
}

fn alone(trouble: Trouble, draw: &mut Draw) -> Event {
    let is_long = trouble.takes_away().is_some() && draw.below(2) == 0;
    let lasts = if is_long { Lasts::UntilServed } else { Lasts::Ms(lasts_ms(draw)) };
    Event { after_ms: 0, trouble, lasts }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Holder => "the holder",
            Role::Standby => "the standby",
            Role::Witness => "the witness",
        })
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.trouble {
            Trouble::Kill(role) => write!(f, "{role} is killed")?,
            Trouble::Freeze(role) => write!(f, "{role} stands still")?,
            Trouble::Restart(role) => write!(f, "{role} is ended in order")?,
            Trouble::Drain(role) => write!(f, "{role} is drained")?,
            Trouble::Cable(role, segment) => write!(f, "the {} cable of {role} is out", segment.name())?,
            Trouble::Loss(LossWay::Both, percent) => write!(f, "{percent} % loss between the nodes")?,
            Trouble::Loss(LossWay::From(role), percent) => {
                write!(f, "{percent} % loss from {role} to the other node")?;
            }
            Trouble::Switchover => return f.write_str("a switchover"),
            Trouble::Apply => return f.write_str("a policy is applied"),
        }
        match self.lasts {
            Lasts::Ms(ms) => write!(f, " for {:.1} s", f64::from(ms) / 1e3),
            Lasts::UntilServed => f.write_str(" until all are served without it"),
        }
    }
}

impl fmt::Display for Turn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, event) in self.events.iter().enumerate() {
            if number > 0 {
                write!(f, "; {:.1} s later ", f64::from(event.after_ms) / 1e3)?;
            }
            write!(f, "{event}")?;
        }
        match &self.then {
            Some(event) => write!(f, "; as soon as all say that it may, {event}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the schedule depends on anything but the seed, or ignores the seed.
    #[test]
    fn a_seed_is_a_schedule() {
        let first = |seed| turns(seed).take(200).collect::<Vec<_>>();
        assert_eq!(first(7), first(7));
        assert_ne!(first(7), first(8));
    }

    /// Fails if a short run can miss a kind of fault.
    #[test]
    fn each_trouble_comes_once_before_any_comes_again() {
        let all = Trouble::all();
        let begin: Vec<_> = turns(3).take(all.len()).collect();
        assert!(begin.iter().all(|turn| turn.events.len() == 1));
        assert!(all.iter().all(|trouble| begin.iter().any(|turn| turn.events[0].trouble == *trouble)));
    }

    /// Fails if both nodes are out of service at once, or if two overlapping faults act on the same daemon.
    #[test]
    fn nothing_is_asked_for_that_nobody_promises() {
        let mut pairs = 0;
        for turn in (0..50).flat_map(|seed| turns(seed).take(200)) {
            let [a, b] = &turn.events[..] else { continue };
            pairs += 1;
            let [a, b] = [a.trouble, b.trouble];
            if let (Some(one), Some(other)) = (a.takes_away(), b.takes_away()) {
                let has_witness = [one, other].contains(&Role::Witness);
                assert!(one == other || has_witness, "{turn}");
                assert!(one != other || !(a.is_daemons() && b.is_daemons()), "{turn}");
            }
            assert!(!matches!((a, b), (Trouble::Loss(..), Trouble::Loss(..))), "{turn}");
        }
        assert!(pairs > 4_000, "{pairs}");
    }
}
