//! Decides whether a leak is a violation. A leak is a probe that was forwarded although a command had reported
//! its source address as denied.

use std::time::Duration;

use super::probes::NextHop;

/// Time for which a node that was down or unreachable may leak while it catches up.
pub(super) const CATCH_UP_TIME: Duration = Duration::from_secs(10);

/// The time for which a leak through one next hop is acceptable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeakTolerance {
    /// A single probe is a violation.
    Never,
    /// The leak must end within `CATCH_UP_TIME`.
    WhileCatchingUp,
    /// The command has named the node, and the node may still be cut off.
    UntilRecovery,
}

/// The reasons why a node may not have applied a change.
#[derive(Debug, Clone, Copy)]
pub(super) struct LeakContext<'a> {
    /// The nodes that the command named in `unanswered_nodes`.
    pub(super) named_nodes: &'a [u32],
    /// The nodes whose daemons are restarted in this round.
    pub(super) restarted_nodes: &'a [u32],
    /// True once the faults have ended and the cluster is healthy.
    pub(super) has_recovered: bool,
}

impl LeakContext<'_> {
    pub(super) fn tolerance(self, next_hop: NextHop) -> LeakTolerance {
        let may_lag: bool = match next_hop {
            NextHop::Node(node) if self.named_nodes.contains(&node) && !self.has_recovered => {
                return LeakTolerance::UntilRecovery;
            }
            NextHop::Node(node) => self.named_nodes.contains(&node) || self.restarted_nodes.contains(&node),
            // A node that lags may take over the virtual address after the command has returned.
            NextHop::VirtualAddress => !self.named_nodes.is_empty() || !self.restarted_nodes.is_empty(),
        };
        if may_lag { LeakTolerance::WhileCatchingUp } else { LeakTolerance::Never }
    }
}

#[cfg(test)]
mod tests {
    use super::LeakTolerance::{Never, UntilRecovery, WhileCatchingUp};
    use super::*;
    use crate::chaos::probes::NEXT_HOPS;

    /// Fails if a node that has confirmed a change may leak, or if a named node may leak for ever.
    #[test]
    fn only_named_or_restarted_nodes_may_leak() {
        let tolerances = |named_nodes: &[u32], restarted_nodes: &[u32], has_recovered: bool| {
            NEXT_HOPS.map(|hop| LeakContext { named_nodes, restarted_nodes, has_recovered }.tolerance(hop))
        };
        assert_eq!(tolerances(&[], &[], false), [Never; 3]);
        assert_eq!(tolerances(&[2], &[], false), [WhileCatchingUp, Never, UntilRecovery]);
        assert_eq!(tolerances(&[2], &[], true), [WhileCatchingUp, Never, WhileCatchingUp]);
        assert_eq!(tolerances(&[], &[1], false), [WhileCatchingUp, WhileCatchingUp, Never]);
    }
}
