//! Confirms and repairs the differences that the background comparison finds in individual sessions.
//!
//! A session counts as different only if one node lacks it twice, while the other has it before and after. The
//! node that has it then replicates it again, and the ordinary rules decide whether it returns or is deleted.

use crate::replication::comparison_message::{ComparisonMessage, RepairStep};
use crate::replication::message::MAX_IDLE_QUERIES_PER_REQUEST;
use std::collections::VecDeque;
use tidegate_dataplane::engine::ShardState;
use tidegate_dataplane::session::replica::SessionSummary;
use tidegate_dataplane::time::Now;

/// The time that updates in flight get to remove a difference.
pub(super) const RECHECK_DELAY_MS: u64 = 1_000;
/// Number of sessions awaiting their second check at which listing pauses, which limits the rate of repairs.
/// Beyond twice this number, further sessions are left to the next round.
const SUSPECTS_MAX: usize = 16_384;
/// Number of unsent messages at which listing pauses.
const OUTBOX_BUSY_LEN: usize = 16;
/// Number of unsent messages beyond which further ones are dropped.
const OUTBOX_MAX_LEN: usize = 1_024;

/// The repairs between one shard and one peer.
#[derive(Debug, Default)]
pub(super) struct Repairs {
    /// Unsent messages. They follow all earlier changes on the stream.
    pub(super) outbox: VecDeque<ComparisonMessage>,
    /// Sessions that the peer has reported as missing, with the time of their second check.
    suspects: VecDeque<(Now, SessionSummary)>,
    /// True if the current round has found a difference, or could not check every session.
    pub(super) may_differ: bool,
    /// Number of sessions that either node has requested from the other.
    pub(super) repaired_sessions: u64,
}

impl Repairs {
    /// Discards the work in progress.
    pub(super) fn abort(&mut self) {
        *self = Repairs { repaired_sessions: self.repaired_sessions, ..Repairs::default() };
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outbox.is_empty() && self.suspects.is_empty()
    }

    pub(super) fn is_backed_up(&self) -> bool {
        self.outbox.len() >= OUTBOX_BUSY_LEN || self.suspects.len() >= SUSPECTS_MAX
    }

    pub(super) fn send(&mut self, message: ComparisonMessage) {
        if self.outbox.len() < OUTBOX_MAX_LEN {
            self.outbox.push_back(message);
        } else {
            self.may_differ = true;
        }
    }

    pub(super) fn send_sessions(&mut self, step: RepairStep, sessions: &[SessionSummary]) {
        for chunk in sessions.chunks(MAX_IDLE_QUERIES_PER_REQUEST) {
            self.send(ComparisonMessage::Sessions(step, chunk.to_vec()));
        }
    }

    /// Takes the next step for sessions that the peer has named.
    pub(super) fn receive(
        &mut self,
        step: RepairStep,
        mut sessions: Vec<SessionSummary>,
        state: &mut ShardState,
        now: Now,
    ) {
        match step {
            RepairStep::Present => {
                sessions.retain(|session| state.replica_reader().lacks_session(session));
                self.send_sessions(RepairStep::Missing, &sessions);
            }
            RepairStep::Missing if self.suspects.len() < 2 * SUSPECTS_MAX => {
                self.suspects
                    .extend(sessions.into_iter().map(|session| (Now(now.0 + RECHECK_DELAY_MS), session)));
            }
            RepairStep::StillPresent => {
                sessions.retain(|session| state.replica_reader().lacks_session(session));
                self.may_differ |= !sessions.is_empty();
                if state.replica_reader().accepts_repairs() {
                    self.repaired_sessions += sessions.len() as u64;
                    self.send_sessions(RepairStep::Requested, &sessions);
                } else {
                    self.send_sessions(RepairStep::Declined, &sessions);
                }
            }
            RepairStep::Requested => {
                self.may_differ = true;
                for session in &sessions {
                    self.repaired_sessions += u64::from(state.resend_session(session, now));
                }
            }
            RepairStep::Missing | RepairStep::Declined => self.may_differ = true,
        }
    }

    /// Names the sessions again whose second check is due and that still exist.
    pub(super) fn recheck_suspects(&mut self, state: &ShardState, now: Now) {
        let sessions: Vec<SessionSummary> =
            std::iter::from_fn(|| self.suspects.pop_front_if(|(due, _)| *due <= now))
                .take(MAX_IDLE_QUERIES_PER_REQUEST)
                .map(|(_, session)| session)
                .filter(|session| state.replica_reader().has_settled_session(session, now))
                .collect();
        self.send_sessions(RepairStep::StillPresent, &sessions);
    }
}
