//! Decides which policy revision this node enforces during commit-confirm.
//!
//! With quorum, the Raft log decides, so an unconfirmed revision is rolled back on all members at once. A
//! node without quorum cannot learn the outcome, so it rolls back locally when its own countdown expires.
//! This ensures that a policy that locks everyone out does not stay active.

use crate::member::health::EnforcedPolicy;
use std::time::Duration;
use tidegate_sync::cluster::{ConfirmTimer, PolicyLog, Revision};

/// Tracks the commit-confirm countdown of the newest revision.
pub(crate) struct CommitConfirmTracker {
    timer: ConfirmTimer,
    has_quorum: bool,
    /// The time at which this node last gained or lost quorum.
    quorum_changed_at: Duration,
    /// How long a gain or loss of quorum must last before it takes effect. This outlasts an election, and the
    /// time that the log then needs to deliver the outcome of the commit-confirm.
    quorum_debounce_time: Duration,
    /// True if this node has rolled back the unconfirmed revision locally, because its countdown expired
    /// without quorum.
    rolled_back_locally: bool,
}

impl CommitConfirmTracker {
    /// Creates a tracker that starts at `now`, without quorum.
    pub(crate) fn new(now: Duration, quorum_debounce_time: Duration) -> Self {
        CommitConfirmTracker {
            timer: ConfirmTimer::default(),
            has_quorum: false,
            quorum_changed_at: now,
            quorum_debounce_time,
            rolled_back_locally: false,
        }
    }

    /// Updates the countdown and returns the policy to enforce at `now`. Call this frequently while a
    /// revision is awaiting confirmation.
    pub(crate) fn poll_active_policy(
        &mut self,
        log: &PolicyLog,
        now: Duration,
        has_quorum: bool,
    ) -> Option<EnforcedPolicy> {
        if self.has_quorum != has_quorum {
            self.has_quorum = has_quorum;
            self.quorum_changed_at = now;
        }
        let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let Some((revision, left_ms)) = self.timer.remaining_time(log, now_ms) else {
            self.rolled_back_locally = false;
            return enforced_policy(log, log.active_revision()?, None, None);
        };
        if now.saturating_sub(self.quorum_changed_at) >= self.quorum_debounce_time {
            self.rolled_back_locally = !has_quorum && (self.rolled_back_locally || left_ms == 0);
        }
        match self.rolled_back_locally {
            true => enforced_policy(log, log.last_confirmed_revision()?, Some(revision), None),
            false => enforced_policy(
                log,
                log.active_revision()?,
                None,
                now.checked_add(Duration::from_millis(left_ms)),
            ),
        }
    }
}

fn enforced_policy(
    log: &PolicyLog,
    revision: &Revision,
    locally_rolled_back_revision: Option<u32>,
    confirm_deadline: Option<Duration>,
) -> Option<EnforcedPolicy> {
    Some(EnforcedPolicy {
        revision: revision.number,
        text: revision.text.clone()?,
        text_sha256: revision.sha256,
        locally_rolled_back_revision,
        rolled_back_revision: log.rolled_back_revision(),
        confirm_deadline,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::cluster::*;

    struct TestLog(ClusterState, u64);

    impl TestLog {
        fn new() -> Self {
            TestLog(
                ClusterState::bootstrap(BootstrapParams {
                    cluster: ClusterId([7; 16]),
                    cluster_name: "edge".to_owned(),
                    first_node_name: "a".to_owned(),
                    addresses: vec![],
                    store: StoreId([1; 16]),
                    key_sha256: [1; 32],
                    certificate_not_after_unix_s: 0,
                    created_by: "root".to_owned(),
                    at_unix_ms: 1_000,
                    policy: Some("one".into()),
                }),
                0,
            )
        }

        fn apply(&mut self, command: Command) {
            self.1 += 1;
            let id = RequestId([self.1 as u8; 16]);
            let proposal = Proposal {
                id,
                requested_by: "root".to_owned(),
                via_node: NodeId(1),
                at_unix_ms: 1_000,
                command,
            };
            self.0.apply_proposal(self.1, &proposal);
        }

        /// Applies a policy with a 10 s commit-confirm timeout, proposed by a node whose clock is far behind.
        fn apply_unconfirmed(&mut self, base: u32, text: &str) {
            let confirm_timeout = Some(ConfirmTimeout { remaining_ms: 10_000, deadline_unix_ms: 1 });
            self.apply(Command::ApplyPolicy { base_revision: base, text: text.into(), confirm_timeout });
        }
    }

    const START: Duration = Duration::from_secs(7);

    /// Returns the active revision `elapsed_s` seconds after the start, and the revision that was rolled back
    /// locally, if any.
    fn revisions_at(
        tracker: &mut CommitConfirmTracker,
        log: &TestLog,
        elapsed_s: u64,
        has_quorum: bool,
    ) -> (u32, Option<u32>) {
        let policy = tracker
            .poll_active_policy(&log.0.policy, START + Duration::from_secs(elapsed_s), has_quorum)
            .unwrap();
        (policy.revision, policy.locally_rolled_back_revision)
    }

    fn new_tracker() -> CommitConfirmTracker {
        CommitConfirmTracker::new(START, Duration::from_secs(4))
    }

    #[test]
    fn with_quorum_only_log_triggers_rollback() {
        // Fails if the local countdown or the proposer's wall clock triggers the rollback.
        let (mut log, mut tracker) = (TestLog::new(), new_tracker());
        log.apply_unconfirmed(1, "two");
        assert_eq!(revisions_at(&mut tracker, &log, 0, true), (2, None));
        assert_eq!(revisions_at(&mut tracker, &log, 60, true), (2, None));
        log.apply(Command::ExpirePolicy { revision: 2 });
        assert_eq!(revisions_at(&mut tracker, &log, 60, true), (1, None));
    }

    #[test]
    fn node_without_quorum_rolls_back_locally() {
        // Fails if the node waits for the log, or if a brief election is enough to trigger the rollback.
        let (mut log, mut tracker) = (TestLog::new(), new_tracker());
        log.apply_unconfirmed(1, "two");
        assert_eq!(revisions_at(&mut tracker, &log, 0, true), (2, None));
        assert_eq!(revisions_at(&mut tracker, &log, 9, false), (2, None));
        assert_eq!(revisions_at(&mut tracker, &log, 12, false), (2, None), "perhaps an election");
        assert_eq!(revisions_at(&mut tracker, &log, 13, false), (1, Some(2)));
        // Quorum has returned, but the entries committed in the meantime have not arrived yet.
        assert_eq!(revisions_at(&mut tracker, &log, 14, true), (1, Some(2)));
        log.apply(Command::ConfirmPolicy { revision: 2 });
        assert_eq!(revisions_at(&mut tracker, &log, 15, true), (2, None));
    }

    #[test]
    fn only_committed_rollback_counts_as_rolled_back() {
        let (mut log, mut tracker) = (TestLog::new(), new_tracker());
        let mut poll = |log: &TestLog, elapsed_s: u64| {
            let policy =
                tracker.poll_active_policy(&log.0.policy, START + Duration::from_secs(elapsed_s), false);
            policy.map(|it| (it.revision, it.rolled_back_revision)).unwrap()
        };
        log.apply_unconfirmed(1, "two");
        assert_eq!([poll(&log, 0), poll(&log, 20)], [(2, 0), (1, 0)]);
        log.apply(Command::ExpirePolicy { revision: 2 });
        assert_eq!(poll(&log, 21), (1, 2));
        log.apply_unconfirmed(1, "three");
        assert_eq!([poll(&log, 22), poll(&log, 40)], [(3, 2), (1, 2)]);
    }

    #[test]
    fn early_rollback_is_undone_when_quorum_returns() {
        let (mut log, mut tracker) = (TestLog::new(), new_tracker());
        log.apply_unconfirmed(1, "two");
        assert_eq!(revisions_at(&mut tracker, &log, 0, false), (2, None));
        assert_eq!(revisions_at(&mut tracker, &log, 10, false), (1, Some(2)));
        assert_eq!(revisions_at(&mut tracker, &log, 11, true), (1, Some(2)));
        assert_eq!(revisions_at(&mut tracker, &log, 15, true), (2, None));
    }

    #[test]
    fn countdown_restarts_per_revision_and_follows_log() {
        let (mut log, mut tracker) = (TestLog::new(), new_tracker());
        log.apply_unconfirmed(1, "two");
        revisions_at(&mut tracker, &log, 0, false);
        log.apply_unconfirmed(2, "three");
        assert_eq!(revisions_at(&mut tracker, &log, 9, false), (3, None));
        assert_eq!(revisions_at(&mut tracker, &log, 18, false), (3, None));
        log.apply(Command::RecordConfirmTimeLeft { revision: 3, left_ms: 0 });
        assert_eq!(revisions_at(&mut tracker, &log, 18, false), (1, Some(3)));
    }
}
