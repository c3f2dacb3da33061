//! Decides which policy revision this node enforces during commit-confirm.
//!
//! With quorum, the Raft log decides, so an unconfirmed revision is rolled back on all members at once. A
//! node without quorum cannot learn the outcome, so it rolls back locally when its own countdown expires.
//! This ensures that a policy that locks everyone out does not stay active.

use crate::member::health::EnforcedPolicy;
use std::time::Duration;
use tidegate_sync::cluster::{PolicyLog, Revision, TrialCount};

/// Tracks the commit-confirm countdown of the newest revision.
pub(crate) struct LeaseClock {
    count: TrialCount,
    /// Whether this node has quorum, and the time at which it last gained or lost quorum.
    quorum: (bool, Duration),
    /// How long a gain or loss of quorum must last before it takes effect. This outlasts an election, and the
    /// time that the log then needs to deliver the outcome of the commit-confirm.
    patience: Duration,
    /// True if this node has rolled back the unconfirmed revision locally, because its countdown expired
    /// without quorum.
    alone: bool,
}

impl LeaseClock {
    /// Creates a clock that starts at `now`, without quorum.
    pub(crate) fn new(now: Duration, patience: Duration) -> Self {
        LeaseClock { count: TrialCount::default(), quorum: (false, now), patience, alone: false }
    }

    /// Updates the countdown and returns the policy to enforce at `now`. Call this frequently while a
    /// revision is awaiting confirmation.
    pub(crate) fn in_force(
        &mut self,
        log: &PolicyLog,
        now: Duration,
        has_quorum: bool,
    ) -> Option<EnforcedPolicy> {
        if self.quorum.0 != has_quorum {
            self.quorum = (has_quorum, now);
        }
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let Some((revision, left_ms)) = self.count.left_ms(log, now_ms) else {
            self.alone = false;
            return shown(log.in_force()?, None, None);
        };
        if now.saturating_sub(self.quorum.1) >= self.patience {
            self.alone = !has_quorum && (self.alone || left_ms == 0);
        }
        match self.alone {
            true => shown(log.fallback()?, Some(revision), None),
            false => shown(log.in_force()?, None, now.checked_add(Duration::from_millis(left_ms))),
        }
    }
}

fn shown(
    revision: &Revision,
    fell_back_from: Option<u32>,
    confirm_until: Option<Duration>,
) -> Option<EnforcedPolicy> {
    Some(EnforcedPolicy {
        revision: revision.number,
        text: revision.text.clone()?,
        sha256: revision.sha256,
        fell_back_from,
        confirm_until,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::*;

    struct LeaseLog(ClusterState, u64);

    impl LeaseLog {
        fn new() -> Self {
            LeaseLog(
                ClusterState::founded(Founding {
                    cluster: ClusterId([7; 16]),
                    name: "edge".to_owned(),
                    node: "a".to_owned(),
                    addresses: vec![],
                    store: StoreId([1; 16]),
                    key_sha256: [1; 32],
                    not_after_unix_s: 0,
                    by: "root".to_owned(),
                    at_unix_ms: 1_000,
                    policy: Some("one".into()),
                }),
                0,
            )
        }

        fn apply(&mut self, command: Command) {
            self.1 += 1;
            let id = RequestId([self.1 as u8; 16]);
            let proposal = Proposal { id, by: "root".to_owned(), via: NodeId(1), at_unix_ms: 1_000, command };
            self.0.apply(self.1, &proposal);
        }

        /// Applies a policy with a 10 s commit-confirm timeout, proposed by a node whose clock is far behind.
        fn on_trial(&mut self, base: u32, text: &str) {
            let lease = Some(Lease { within_ms: 10_000, deadline_unix_ms: 1 });
            self.apply(Command::ApplyPolicy { base, text: text.into(), lease });
        }
    }

    const START: Duration = Duration::from_secs(7);

    /// Returns the active revision `s` seconds after the start, and the revision that was rolled back
    /// locally, if any.
    fn at(clock: &mut LeaseClock, log: &LeaseLog, s: u64, has_quorum: bool) -> (u32, Option<u32>) {
        let found = clock.in_force(&log.0.policy, START + Duration::from_secs(s), has_quorum).unwrap();
        (found.revision, found.fell_back_from)
    }

    fn clock() -> LeaseClock {
        LeaseClock::new(START, Duration::from_secs(4))
    }

    #[test]
    fn with_a_quorum_the_log_alone_ends_a_trial() {
        // Fails if the local countdown or the proposer's wall clock triggers the rollback.
        let (mut log, mut clock) = (LeaseLog::new(), clock());
        log.on_trial(1, "two");
        assert_eq!(at(&mut clock, &log, 0, true), (2, None));
        assert_eq!(at(&mut clock, &log, 60, true), (2, None));
        log.apply(Command::ExpirePolicy { revision: 2 });
        assert_eq!(at(&mut clock, &log, 60, true), (1, None));
    }

    #[test]
    fn without_a_quorum_a_node_goes_back_by_itself() {
        // Fails if the node waits for the log, or if a brief election is enough to trigger the rollback.
        let (mut log, mut clock) = (LeaseLog::new(), clock());
        log.on_trial(1, "two");
        assert_eq!(at(&mut clock, &log, 0, true), (2, None));
        assert_eq!(at(&mut clock, &log, 9, false), (2, None));
        assert_eq!(at(&mut clock, &log, 12, false), (2, None), "perhaps an election");
        assert_eq!(at(&mut clock, &log, 13, false), (1, Some(2)));
        // Quorum has returned, but the entries committed in the meantime have not arrived yet.
        assert_eq!(at(&mut clock, &log, 14, true), (1, Some(2)));
        log.apply(Command::ConfirmPolicy { revision: 2 });
        assert_eq!(at(&mut clock, &log, 15, true), (2, None));
    }

    #[test]
    fn a_node_that_counts_faster_than_the_cluster_follows_it_in_the_end() {
        let (mut log, mut clock) = (LeaseLog::new(), clock());
        log.on_trial(1, "two");
        assert_eq!(at(&mut clock, &log, 0, false), (2, None));
        assert_eq!(at(&mut clock, &log, 10, false), (1, Some(2)));
        assert_eq!(at(&mut clock, &log, 11, true), (1, Some(2)));
        assert_eq!(at(&mut clock, &log, 15, true), (2, None));
    }

    #[test]
    fn a_second_trial_is_counted_anew_and_what_the_log_says_is_left_counts() {
        let (mut log, mut clock) = (LeaseLog::new(), clock());
        log.on_trial(1, "two");
        at(&mut clock, &log, 0, false);
        log.on_trial(2, "three");
        assert_eq!(at(&mut clock, &log, 9, false), (3, None));
        assert_eq!(at(&mut clock, &log, 18, false), (3, None));
        log.apply(Command::CountTrial { revision: 3, left_ms: 0 });
        assert_eq!(at(&mut clock, &log, 18, false), (1, Some(3)));
    }
}
