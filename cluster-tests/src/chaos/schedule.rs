//! Generates the chaos test's rounds of faults for an HA pair and its witness, from the seed alone.
//!
//! A round never exceeds what Tidegate guarantees: at most one of the two nodes is out of service at a time.
//! Another node may fail as soon as all members report that the cluster is redundant.

use std::fmt;

use tidegate_test_support::SeededRng;

/// Possible fault durations, except for faults with `FaultDuration::UntilTrafficRecovers`.
const FAULT_DURATIONS_MS: [u32; 6] = [300, 1_000, 2_500, 5_000, 9_000, 15_000];
/// Maximum delay between the starts of two overlapping faults.
const MAX_OVERLAP_DELAY_MS: u32 = 4_000;

/// The target of a fault, identified by its role at the start of the round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The active node.
    Active,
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
pub(super) enum LossDirection {
    /// Both directions.
    Both,
    /// Only frames from this node to the other.
    From(Role),
}

/// A fault or an operator action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// SIGKILL, followed later by a restart.
    Kill(Role),
    /// SIGSTOP, followed later by SIGCONT.
    Freeze(Role),
    /// SIGTERM, followed later by a restart.
    Restart(Role),
    /// `node drain`, followed later by `node undrain`.
    Drain(Role),
    /// A cable is unplugged and later reconnected.
    Unplug(Role, Segment),
    /// A node's switch port keeps its carrier, but passes nothing.
    SilentPort(Role, Segment),
    /// The given percentage of frames between the two nodes is dropped on the sync network.
    SyncLoss(LossDirection, u8),
    /// `cluster switchover` to the standby.
    Switchover,
    /// `policy apply` with a policy that differs only in a comment.
    ApplyPolicy,
}

/// The duration of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultDuration {
    Ms(u32),
    /// Until all traffic flows without the affected member. A silent port lasts until both nodes report it.
    UntilTrafficRecovers,
}

/// A fault with its start time and duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FaultEvent {
    /// Delay from the start of the round.
    pub(super) delay_ms: u32,
    pub(super) fault: Fault,
    pub(super) duration: FaultDuration,
}

/// One round of the chaos test. The cluster must be healthy before and after each round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    /// One event, or two that overlap.
    pub(super) events: Vec<FaultEvent>,
    /// A follow-up event that starts as soon as all members report that the cluster is redundant again.
    pub(super) follow_up: Option<FaultEvent>,
}

impl Fault {
    /// Returns every possible fault and action.
    fn all() -> Vec<Fault> {
        use Role::{Active, Standby, Witness};
        let members = [Active, Standby, Witness];
        let nodes = [Active, Standby];
        let cables = nodes.iter().flat_map(|role| {
            [Segment::Outside, Segment::Inside, Segment::Sync].map(|segment| Fault::Unplug(*role, segment))
        });
        let directions = [LossDirection::Both, LossDirection::From(Active), LossDirection::From(Standby)];
        members
            .iter()
            .flat_map(|role| [Fault::Kill(*role), Fault::Freeze(*role), Fault::Restart(*role)])
            .chain(nodes.map(Fault::Drain))
            .chain(cables)
            .chain([Fault::Unplug(Witness, Segment::Sync)])
            .chain(
                directions
                    .iter()
                    .flat_map(|direction| [20, 40, 100].map(|percent| Fault::SyncLoss(*direction, percent))),
            )
            .chain([Fault::Switchover, Fault::ApplyPolicy])
            .chain(
                nodes.iter().flat_map(|role| {
                    [Segment::Outside, Segment::Inside].map(|it| Fault::SilentPort(*role, it))
                }),
            )
            .collect()
    }

    /// Returns the member that this fault takes out of service, if any.
    pub(super) fn disabled_role(self) -> Option<Role> {
        match self {
            Fault::Kill(role)
            | Fault::Freeze(role)
            | Fault::Restart(role)
            | Fault::Drain(role)
            | Fault::Unplug(role, _)
            | Fault::SilentPort(role, _) => Some(role),
            Fault::SyncLoss(..) | Fault::Switchover | Fault::ApplyPolicy => None,
        }
    }

    /// Returns true if connections opened at the moment of the fault may break, because a node that carries them
    /// cannot replicate them in time.
    pub(super) fn may_break_new_connections(self, is_asymmetric: bool) -> bool {
        match self {
            Fault::Kill(role)
            | Fault::Freeze(role)
            | Fault::Unplug(role, Segment::Sync)
            | Fault::SilentPort(role, _) => role == Role::Active || is_asymmetric && role == Role::Standby,
            Fault::SyncLoss(..) => is_asymmetric,
            _ => false,
        }
    }

    /// Returns true if the fault acts on a daemon, as opposed to the network.
    fn targets_daemon(self) -> bool {
        matches!(self, Fault::Kill(_) | Fault::Freeze(_) | Fault::Restart(_) | Fault::Drain(_))
    }

    /// Returns true if the two faults may overlap.
    fn can_overlap(self, other: Fault) -> bool {
        let is_node = |role: &Role| *role != Role::Witness;
        let nodes = [self, other].map(|fault| fault.disabled_role().filter(is_node));
        if let [Some(a), Some(b)] = nodes
            && a != b
        {
            return false;
        }
        let is_same_member = self.disabled_role().is_some() && self.disabled_role() == other.disabled_role();
        let targets_same_daemon = is_same_member && self.targets_daemon() && other.targets_daemon();
        let both_are_losses = matches!((self, other), (Fault::SyncLoss(..), Fault::SyncLoss(..)));
        self != other && !targets_same_daemon && !both_are_losses
    }
}

/// Returns the endless sequence of rounds for `seed`: first each fault once on its own, in random order, and
/// then mostly pairs of faults.
pub(super) fn rounds(seed: u64) -> impl Iterator<Item = Round> {
    let mut rng = SeededRng::new(seed);
    let all = Fault::all();
    let mut untried = all.clone();
    std::iter::from_fn(move || {
        if !untried.is_empty() {
            let fault = untried.swap_remove(rng.below(untried.len() as u32) as usize);
            return Some(Round { events: vec![single_event(fault, &mut rng)], follow_up: None });
        }
        let mut random_fault = || all[rng.below(all.len() as u32) as usize];
        let first = random_fault();
        let second = std::iter::repeat_with(random_fault).find(|second| first.can_overlap(*second))?;
        let delay_ms = rng.below(MAX_OVERLAP_DELAY_MS);
        let pair = [(0, first), (delay_ms, second)].map(|(delay_ms, fault)| FaultEvent {
            delay_ms,
            fault,
            duration: FaultDuration::Ms(random_duration_ms(&mut rng)),
        });
        Some(match rng.below(4) {
            0 => Round { events: vec![single_event(first, &mut rng)], follow_up: None },
            1 => {
                let role = [Role::Active, Role::Standby][rng.below(2) as usize];
                Round { events: vec![pair[0]], follow_up: Some(single_event(Fault::Kill(role), &mut rng)) }
            }
            _ => Round { events: pair.into(), follow_up: None },
        })
    })
}

fn random_duration_ms(rng: &mut SeededRng) -> u32 {
    FAULT_DURATIONS_MS[rng.below(FAULT_DURATIONS_MS.len() as u32) as usize]
}

fn single_event(fault: Fault, rng: &mut SeededRng) -> FaultEvent {
    let waits_for_recovery =
        matches!(fault, Fault::SilentPort(..)) || fault.disabled_role().is_some() && rng.below(2) == 0;
    let duration = if waits_for_recovery {
        FaultDuration::UntilTrafficRecovers
    } else {
        FaultDuration::Ms(random_duration_ms(rng))
    };
    FaultEvent { delay_ms: 0, fault, duration }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Active => "the active node",
            Role::Standby => "the standby",
            Role::Witness => "the witness",
        })
    }
}

impl fmt::Display for FaultEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fault {
            Fault::Kill(role) => write!(f, "{role} is killed")?,
            Fault::Freeze(role) => write!(f, "{role} stands still")?,
            Fault::Restart(role) => write!(f, "{role} is ended in order")?,
            Fault::Drain(role) => write!(f, "{role} is drained")?,
            Fault::Unplug(role, segment) => write!(f, "the {} cable of {role} is out", segment.name())?,
            Fault::SilentPort(role, segment) => write!(f, "the {} port of {role} is silent", segment.name())?,
            Fault::SyncLoss(LossDirection::Both, percent) => write!(f, "{percent} % loss between the nodes")?,
            Fault::SyncLoss(LossDirection::From(role), percent) => {
                write!(f, "{percent} % loss from {role} to the other node")?;
            }
            Fault::Switchover => return f.write_str("a switchover"),
            Fault::ApplyPolicy => return f.write_str("a policy is applied"),
        }
        match self.duration {
            FaultDuration::Ms(ms) => write!(f, " for {:.1} s", f64::from(ms) / 1e3),
            FaultDuration::UntilTrafficRecovers if matches!(self.fault, Fault::SilentPort(..)) => {
                f.write_str(" until both nodes report it")
            }
            FaultDuration::UntilTrafficRecovers => f.write_str(" until all are served without it"),
        }
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, event) in self.events.iter().enumerate() {
            if number > 0 {
                write!(f, "; {:.1} s later ", f64::from(event.delay_ms) / 1e3)?;
            }
            write!(f, "{event}")?;
        }
        match &self.follow_up {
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
    fn seed_determines_schedule() {
        let first = |seed| rounds(seed).take(200).collect::<Vec<_>>();
        assert_eq!(first(7), first(7));
        assert_ne!(first(7), first(8));
    }

    /// Fails if a short run can miss a kind of fault.
    #[test]
    fn every_fault_runs_once_before_repeats() {
        let all = Fault::all();
        let first_rounds: Vec<_> = rounds(3).take(all.len()).collect();
        assert!(first_rounds.iter().all(|round| round.events.len() == 1));
        assert!(all.iter().all(|fault| first_rounds.iter().any(|round| round.events[0].fault == *fault)));
    }

    /// Fails if both nodes are out of service at once, or if two overlapping faults act on the same daemon.
    #[test]
    fn overlapping_faults_stay_within_guarantees() {
        let mut pairs = 0;
        for round in (0..50).flat_map(|seed| rounds(seed).take(200)) {
            let [a, b] = &round.events[..] else { continue };
            pairs += 1;
            let [a, b] = [a.fault, b.fault];
            if let (Some(one), Some(other)) = (a.disabled_role(), b.disabled_role()) {
                let has_witness = [one, other].contains(&Role::Witness);
                assert!(one == other || has_witness, "{round}");
                assert!(one != other || !(a.targets_daemon() && b.targets_daemon()), "{round}");
            }
            assert!(!matches!((a, b), (Fault::SyncLoss(..), Fault::SyncLoss(..))), "{round}");
        }
        assert!(pairs > 4_000, "{pairs}");
    }
}
