//! Stands in for Raft: which members have a quorum, and which policy revision each node wants to enforce.

use super::timetable::Timetable;
use tidegate_test_support::SeededRng;

/// A member notices a gain or loss of its leader within this time.
const ELECTION_MAX_MS: i64 = 1_000;
/// A node without a quorum waits this long before it rolls a trial back on its own.
const QUORUM_DEBOUNCE_MS: i64 = 2_000;

/// The state of the policy log at one index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct LogState {
    pub(super) newest: u32,
    pub(super) confirmed: u32,
    /// The newest revision that has expired since the confirmed one, or 0.
    pub(super) rolled_back: u32,
    /// The time at which the newest revision rolls back, while it awaits confirmation.
    pub(super) trial_deadline: Option<i64>,
}

impl LogState {
    pub(super) fn active(self) -> u32 {
        if self.trial_deadline.is_some() { self.newest } else { self.confirmed }
    }
}

/// What a node's daemon learns from its member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct DesiredPolicy {
    pub(super) log: LogState,
    pub(super) is_rolled_back_locally: bool,
}

impl DesiredPolicy {
    pub(super) fn revision(self) -> u32 {
        if self.is_rolled_back_locally { self.log.confirmed } else { self.log.active() }
    }

    pub(super) fn is_unconfirmed(self) -> bool {
        self.log.trial_deadline.is_some() && !self.is_rolled_back_locally
    }
}

struct Member {
    /// The member's copy of the log, which survives a restart.
    log: LogState,
    has_quorum: bool,
    quorum_changed_at: i64,
    /// The time at which the member will notice that `has_quorum` is wrong.
    notices_at: Option<i64>,
    is_rolled_back_locally: bool,
}

pub(super) struct Consensus {
    /// The timetable of each revision, from revision 1.
    timetables: Vec<Timetable>,
    pub(super) committed: LogState,
    members: Vec<Member>,
    leader: Option<usize>,
}

impl Consensus {
    pub(super) fn new(members: usize, first: Timetable) -> Self {
        let log = LogState { newest: 1, confirmed: 1, rolled_back: 0, trial_deadline: None };
        let member = |_| Member {
            log,
            has_quorum: false,
            quorum_changed_at: 0,
            notices_at: None,
            is_rolled_back_locally: false,
        };
        Consensus {
            timetables: vec![first],
            committed: log,
            members: (0..members).map(member).collect(),
            leader: None,
        }
    }

    pub(super) fn timetable(&self, revision: u32) -> &Timetable {
        &self.timetables[revision as usize - 1]
    }

    pub(super) fn active_timetable(&self) -> &Timetable {
        self.timetable(self.committed.active())
    }

    pub(super) fn can_commit(&self) -> bool {
        self.leader.is_some_and(|leader| self.members[leader].has_quorum)
    }

    pub(super) fn desired_policy(&self, member: usize) -> DesiredPolicy {
        let Member { log, is_rolled_back_locally, .. } = self.members[member];
        DesiredPolicy { log, is_rolled_back_locally }
    }

    pub(super) fn apply(&mut self, timetable: Timetable, trial_deadline: Option<i64>) {
        self.timetables.push(timetable);
        self.committed = LogState { newest: self.timetables.len() as u32, trial_deadline, ..self.committed };
        if trial_deadline.is_none() {
            self.confirm();
        }
    }

    pub(super) fn confirm(&mut self) {
        let newest: u32 = self.committed.newest;
        self.committed = LogState { newest, confirmed: newest, rolled_back: 0, trial_deadline: None };
    }

    /// Elects a leader, which replicates the log. Call this right after a change too. `reaches(a, a)` is true if member `a` runs.
    pub(super) fn advance(&mut self, now: i64, reaches: impl Fn(usize, usize) -> bool, rng: &mut SeededRng) {
        let count: usize = self.members.len();
        // In a pair, the first node is the only voter.
        let voters: usize = if count == 2 { 1 } else { count };
        let may_lead = |it: &usize| {
            *it < voters
                && self.members[*it].log == self.committed
                && 2 * (0..voters).filter(|voter| reaches(*it, *voter)).count() > voters
        };
        self.leader = match self.leader {
            Some(leader) if reaches(leader, leader) => {
                let majority: bool = 2 * (0..voters).filter(|it| reaches(leader, *it)).count() > voters;
                majority.then_some(leader)
            }
            Some(_) => None,
            None => rng.pick(&(0..count).filter(may_lead).collect::<Vec<usize>>()).copied(),
        };
        if self.can_commit() && self.committed.trial_deadline.take_if(|deadline| *deadline <= now).is_some() {
            self.committed.rolled_back = self.committed.newest;
        }
        for (index, member) in self.members.iter_mut().enumerate() {
            let is_led: bool = self.leader.is_some_and(|leader| reaches(leader, index));
            if is_led == member.has_quorum {
                member.notices_at = None;
            } else if !reaches(index, index)
                || *member
                    .notices_at
                    .get_or_insert_with(|| now + rng.range(100, ELECTION_MAX_MS as u64) as i64)
                    <= now
            {
                (member.has_quorum, member.quorum_changed_at) = (is_led, now);
            }
            if is_led {
                member.log = self.committed;
            }
            match member.log.trial_deadline {
                None => member.is_rolled_back_locally = false,
                Some(deadline) if now - member.quorum_changed_at >= QUORUM_DEBOUNCE_MS => {
                    member.is_rolled_back_locally = !member.has_quorum && deadline <= now;
                }
                Some(_) => {}
            }
        }
    }
}
