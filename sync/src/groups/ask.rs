//! ARP and neighbour discovery probes that detect whether another node is active for a group's virtual
//! addresses.
//!
//! A node relies on these probes when it cannot reach other nodes, or does not yet know which nodes are
//! running.

use super::SegmentSight;
use tidegate_dataplane::planted::{Fault, is_planted};
use tidegate_dataplane::time::Now;

/// A probe schedule. The addresses count as free after `questions` consecutive unanswered probes, sent
/// `apart_ms` apart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Round {
    pub(super) questions: u8,
    pub(super) apart_ms: u64,
}

/// The schedule for a node that has only just lost contact with the active node. It is short enough not to
/// delay the failover.
pub(super) const QUICK: Round = Round { questions: 3, apart_ms: 7 };
/// The schedule for all other cases.
pub(super) const SLOW: Round = Round { questions: 3, apart_ms: 333 };
/// Probe interval for an active node that is isolated or lacks quorum and therefore checks for a second
/// active node, and for a standby whose probes are being answered.
const HOLDER_MS: u64 = 1_000;
/// Interval at which a standby probes in normal operation, to verify that probes and replies get through.
/// `UNPROVEN_MS` applies instead until a reply has been received.
const WELL_MS: u64 = 60_000;
const UNPROVEN_MS: u64 = 2_000;
/// Number of consecutive answered probes after which an established active node stops answering for the
/// group's addresses. A node that has only just taken over stops at the first reply.
const CONTESTED: u8 = 2;

/// Probe state for one redundancy group.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Inquiry {
    /// Probe counter. The caller sends a probe whenever this value increases.
    pub(super) number: u32,
    /// Time of the last probe.
    asked: Option<Now>,
    /// Number of consecutive unanswered probes.
    silent: u8,
    /// Number of consecutive answered probes.
    answered: u8,
    /// True if another node has answered a probe scheduled by `is_silent` since the last `begin_anew`.
    pub(super) was_answered: bool,
}

impl Inquiry {
    fn ask(&mut self, now: Now) {
        (self.number, self.asked) = (self.number + 1, Some(now));
    }

    /// Discards all earlier probe results. Keeps the probe counter.
    pub(super) fn begin_anew(&mut self) {
        *self = Inquiry { number: self.number, ..Inquiry::default() };
    }

    /// Schedules a standby's periodic probe, which verifies in normal operation that probes and replies get
    /// through. The interval is longer if `is_proven` is set, meaning that a probe was answered recently.
    /// Also resets the counts of consecutive answered and unanswered probes.
    pub(super) fn prove(&mut self, is_proven: bool, now: Now) {
        let pause_ms = if is_proven { WELL_MS } else { UNPROVEN_MS };
        if self.asked.is_none_or(|at| now.since(at) >= pause_ms) {
            self.ask(now);
        }
        (self.silent, self.answered) = (0, 0);
    }

    /// Schedules the next probe if one is due. Returns true once enough probes have gone unanswered for the
    /// addresses to count as free.
    pub(super) fn is_silent(&mut self, round: Round, segment: &SegmentSight, now: Now) -> bool {
        if is_planted(Fault::TakenUnasked) {
            return true;
        }
        let Some(at) = self.asked else {
            self.ask(now);
            return false;
        };
        if segment.claimed.is_some_and(|claimed| claimed >= at) {
            (self.silent, self.was_answered) = (0, true);
            if now.since(at) >= HOLDER_MS {
                self.ask(now);
            }
            return false;
        }
        if now.since(at) >= round.apart_ms {
            self.silent = self.silent.saturating_add(1);
            self.ask(now);
        }
        self.silent >= round.questions
    }

    /// Schedules the active node's next probe if one is due. Returns true once another node has answered
    /// `CONTESTED` consecutive probes for the addresses. If `is_new` is set, this node has only just taken
    /// over, and a single reply is enough.
    pub(super) fn is_contested(&mut self, is_new: bool, segment: &SegmentSight, now: Now) -> bool {
        let Some(at) = self.asked.filter(|at| now.since(*at) < HOLDER_MS) else {
            let was_answered =
                self.asked.is_some_and(|at| segment.claimed.is_some_and(|claimed| claimed >= at));
            self.answered = if was_answered { self.answered + 1 } else { 0 };
            self.ask(now);
            return self.answered >= CONTESTED;
        };
        is_new && segment.claimed.is_some_and(|claimed| claimed >= at)
    }
}
