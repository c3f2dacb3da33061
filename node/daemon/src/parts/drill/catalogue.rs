//! Every drill, in words.

/// One drill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Drill {
    /// What `drill run` calls it.
    pub(crate) name: &'static str,
    /// `{node}` stands for the node that it hurts.
    pub(crate) does: &'static str,
    pub(crate) expects: &'static str,
    /// What `drill.allow` of the nodes that it hurts must name.
    pub(crate) needs: &'static [&'static str],
    pub(crate) hurts: Hurts,
}

/// Which nodes a drill hurts, when nobody names one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Hurts {
    /// The one that answers for the virtual addresses.
    Holder,
    /// The one that leads the cluster.
    Leader,
    /// One that answers for no virtual address, if there is one.
    Standby,
    /// All that forward, one after the other, but the one that conducts the drill.
    EachInTurn,
    /// All members, at once, but the one that conducts the drill.
    Others,
    /// All that forward, at once.
    All,
}

impl Hurts {
    /// For whoever reads about a drill that is not planned yet.
    pub(crate) fn in_words(self) -> &'static str {
        match self {
            Hurts::Holder => "the node that answers for the virtual addresses",
            Hurts::Leader => "the member that leads the cluster",
            Hurts::Standby => "a node that answers for no virtual address",
            Hurts::EachInTurn => "all other nodes that forward",
            Hurts::Others => "all other members",
            Hurts::All => "all nodes that forward",
        }
    }

    /// Whether it is one node, that an operator may name.
    pub(crate) fn is_one(self) -> bool {
        !matches!(self, Hurts::EachInTurn | Hurts::Others | Hurts::All)
    }
}

/// In the order of `drill list`: the harmless ones first.
pub(crate) const DRILLS: [Drill; 15] = [
    Drill {
        name: "switchover",
        does: "moves the virtual addresses of {node} to another node, and back",
        expects: "no packet is lost",
        needs: &["switchover"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "kill-active",
        does: "kills the daemon of {node} as kill -9 does",
        expects: "another node answers for its virtual addresses and forwards its sessions; it comes back by itself",
        needs: &["exit"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "freeze-active",
        does: "has the daemon of {node} stand still for 5 s",
        expects: "another node takes over; when {node} goes on it answers for nothing that is not its own any more",
        needs: &["freeze"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "sync-cut",
        does: "cuts {node} off from the other nodes that forward for 8 s; a witness hears all of them",
        expects: "no session ends; no two nodes answer for one address",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "one-way-cut",
        does: "stops all that {node} sends to other members for 8 s, while it still hears them",
        expects: "no session ends; no two nodes answer for one address",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "partition",
        does: "cuts {node} off from all other members for 8 s",
        expects: "the other side answers for the virtual addresses, and afterwards all hold the same sessions",
        needs: &["cut"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "sync-switch",
        does: "cuts {node} off from all members for 8 s, as when the switch between them fails: nobody hears anybody",
        expects: "the node that answers for the virtual addresses goes on, and no other one does",
        needs: &["cut"],
        hurts: Hurts::Others,
    },
    Drill {
        name: "leader-kill",
        does: "kills the daemon of {node}, which leads the cluster",
        expects: "another member leads; the policy stays",
        needs: &["exit"],
        hurts: Hurts::Leader,
    },
    Drill {
        name: "rolling-restart",
        does: "kills the daemons of {node} one after the other, each when the one before is back",
        expects: "no session ends",
        needs: &["exit"],
        hurts: Hurts::EachInTurn,
    },
    Drill {
        name: "restart-storm",
        does: "kills the daemon of {node} three times, each time as soon as it is back",
        expects: "no session ends, and it does not take addresses that it cannot keep",
        needs: &["exit"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "slow-peer",
        does: "delays all that {node} sends to other members by 200 ms for 8 s",
        expects: "nobody takes it for dead, and traffic does not notice",
        needs: &["delay"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "sync-loss",
        does: "loses 10 % of the packets between {node} and other members for 8 s",
        expects: "nobody takes it for dead, and traffic does not notice",
        needs: &["loss"],
        hurts: Hurts::Standby,
    },
    Drill {
        name: "table-flood",
        does: "fills up to 90 % of the session table of {node} with idle dummy sessions",
        expects: "all nodes enter and leave aggressive ageing together, ageing brings the table below the low watermark, and active connections survive",
        needs: &["fill"],
        hurts: Hurts::Holder,
    },
    Drill {
        name: "flood-and-kill",
        does: "fills up to 90 % of a standby's session table with idle dummy sessions, and kills the daemon of the active node",
        expects: "the standby takes over, ageing brings its table below the low watermark, and active connections survive",
        needs: &["fill", "exit"],
        hurts: Hurts::All,
    },
    Drill {
        name: "policy-under-failure",
        does: "cuts {node} off from all other members for 8 s, and applies a policy meanwhile: the one in force with a comment more, and back",
        expects: "the others agree on it and enforce it at once, and {node} does when it is back",
        needs: &["cut"],
        hurts: Hurts::Standby,
    },
];

/// The drill of that name.
pub(crate) fn find(name: &str) -> Option<&'static Drill> {
    DRILLS.iter().find(|drill| drill.name == name)
}
