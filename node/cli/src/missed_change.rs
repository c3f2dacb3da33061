//! Reports the members that missed a change. The reports go to stderr and do not affect the exit code.

use tidegate_api::UnansweredNode;

/// The consequence for a change that is committed through Raft.
pub(super) const UNTIL_CAUGHT_UP: &str = "That member keeps the previous state until it catches up";

/// Names each of `members`, followed by the sentence `consequence`.
pub(super) fn warn_missed_change(members: &[UnansweredNode], consequence: &str) {
    for member in members {
        warn_member_missed_change(&member.node, &member.reason, consequence);
    }
}

pub(super) fn warn_member_missed_change(name: &str, reason: &str, consequence: &str) {
    eprintln!(
        "tidegate: {name} has not confirmed the change ({reason}). {consequence}; run `tidegate status` on \
         {name}"
    );
}
