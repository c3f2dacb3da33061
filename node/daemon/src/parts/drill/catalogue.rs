//! The catalogue of drills, with their descriptions and required permissions.

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Drill {
    /// The name to pass to `drill run`.
    pub(crate) name: &'static str,
    /// A short description for `drill list`.
    pub(crate) summary: &'static str,
    /// Description of the fault. `{node}` is a placeholder for the target node.
    pub(crate) does: &'static str,
    pub(crate) expects: &'static str,
    /// Permissions that `drill.allow` must list on the target nodes.
    pub(crate) needs: &'static [&'static str],
    pub(crate) hurts: Hurts,
}

/// The nodes that a drill targets unless the operator names one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hurts {
    /// The active node.
    Holder,
    /// The Raft leader.
    Leader,
    /// The forwarding node that is active for the fewest redundancy groups, normally none.
    Standby,
    /// All forwarding nodes except the drill's coordinator, one after another.
    EachInTurn,
    /// All members except the drill's coordinator, at the same time.
    Others,
    /// All forwarding nodes at the same time.
    All,
}

impl Hurts {
    /// Describes the target nodes without naming them.
    pub(crate) fn in_words(self) -> &'static str {
        match self {
            Hurts::Holder => "the active node",
            Hurts::Leader => "the Raft leader",
            Hurts::Standby => "a standby",
            Hurts::EachInTurn => "all other forwarding nodes",
            Hurts::Others => "all other members",
            Hurts::All => "all forwarding nodes",
        }
    }

    /// Returns true if the drill targets a single node, which the operator may choose.
    pub(crate) fn is_one(self) -> bool {
        !matches!(self, Hurts::EachInTurn | Hurts::Others | Hurts::All)
    }
}

/// All drills in the order of `drill list`, which starts with the least disruptive one.
pub(crate) const DRILLS: [Drill; 15] = [
    Drill {
        name: "switchover",
        summary: "switches over to a standby and back",
        does: "moves the virtual addresses from {node} to another node, and back",
        expects: "no packets are lost",
        needs: &["switchover"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "kill-active",
        summary: "kills the active node's daemon",
        does: "kills the daemon on {node} with SIGKILL",
        expects: "another node takes over the virtual addresses and sessions, and the daemon on {node} \
                  restarts automatically",
        needs: &["exit"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "freeze-active",
        summary: "pauses the active node's daemon for 5 s",
        does: "pauses the daemon on {node} for 5 s",
        expects: "another node takes over, and {node} gives up the virtual addresses when its daemon resumes",
        needs: &["freeze"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "sync-cut",
        summary: "cuts a standby's links to other nodes for 8 s",
        does: "blocks cluster traffic between {node} and the other forwarding nodes for 8 s; any witness \
               can still reach all nodes",
        expects: "no sessions are lost, and there is no split brain",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "one-way-cut",
        summary: "drops cluster traffic from a standby for 8 s",
        does: "drops all outgoing cluster traffic on {node} for 8 s; incoming cluster traffic is unaffected",
        expects: "no sessions are lost, and there is no split brain",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "partition",
        summary: "isolates the active node for 8 s",
        does: "isolates {node} from all other members for 8 s",
        expects: "a node that is not isolated takes over the virtual addresses, and all nodes have the same \
                  sessions afterwards",
        needs: &["cut"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "sync-switch",
        summary: "isolates all members from each other for 8 s",
        does: "blocks all cluster traffic to and from {node} for 8 s, as if the cluster's network switch had \
               failed",
        expects: "the active node stays active, and no other node takes over",
        needs: &["cut"],
        hurts: Hurts::Others,
    },
    Drill {
        name: "leader-kill",
        summary: "kills the Raft leader's daemon",
        does: "kills the daemon on {node} to force a Raft leader election",
        expects: "another member becomes the Raft leader, and the policy is unchanged",
        needs: &["exit"],
        hurts: Hurts::Leader,
    },
    Drill {
        name: "rolling-restart",
        summary: "kills each daemon in turn, except this node's",
        does: "kills the daemon on each target node ({node}) in turn, and waits for that node to recover",
        expects: "no sessions are lost",
        needs: &["exit"],
        hurts: Hurts::EachInTurn,
    },
    Drill {
        name: "restart-storm",
        summary: "kills a standby's daemon three times in a row",
        does: "kills the daemon on {node} three times in a row, each time as soon as the daemon has \
               restarted",
        expects: "no sessions are lost, and {node} does not take over virtual addresses between restarts",
        needs: &["exit"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "slow-peer",
        summary: "delays a standby's cluster traffic by 200 ms",
        does: "delays all cluster traffic sent by {node} by 200 ms, for 8 s",
        expects: "{node} is not declared down, and forwarded traffic is unaffected",
        needs: &["delay"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "sync-loss",
        summary: "drops 10 % of a standby's cluster traffic",
        does: "drops 10 % of the packets between {node} and the other members for 8 s",
        expects: "{node} is not declared down, and forwarded traffic is unaffected",
        needs: &["loss"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "table-flood",
        summary: "floods the active node's session table",
        does: "floods the session table on {node} with idle dummy sessions (to at most 90 % full)",
        expects: "aggressive ageing starts and stops on all nodes together; the session table falls \
                  below the low watermark; active connections survive",
        needs: &["fill"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "flood-and-kill",
        summary: "floods a standby, then kills the active node",
        does: "floods a standby's session table with idle dummy sessions (to at most 90 % full), then kills \
               the active node's daemon",
        expects: "the standby takes over, aggressive ageing brings its session table below the low \
                  watermark, and active connections survive",
        needs: &["fill", "exit"],
        hurts: Hurts::All,
    },
    Drill {
        name: "policy-under-failure",
        summary: "changes the policy while a standby is isolated",
        does: "isolates {node} from all other members for 8 s; during that time, makes a harmless policy \
               change (adds a comment) and rolls the change back",
        expects: "the other members commit the change and enforce it immediately, and {node} catches up \
                  when it reconnects",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
];

pub(crate) fn find(name: &str) -> Option<&'static Drill> {
    DRILLS.iter().find(|drill| drill.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drill_list_fits_in_80_columns() {
        let name_width: usize = DRILLS.iter().map(|drill| drill.name.len()).max().unwrap();
        for drill in &DRILLS {
            let row: String = format!("{:name_width$}  {}  CAN RUN", drill.name, drill.summary);
            assert!(row.len() <= 80, "{row}");
        }
    }
}
