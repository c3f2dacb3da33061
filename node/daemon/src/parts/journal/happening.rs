//! What can happen to a node.

use tidegate_api::{AgeingTurnShow, NodeFault};
use tidegate_sync::replication::coordinator::CoordinatorEvent as Heard;

/// Something that happened, before it has a time. Nodes are numbers; what a `cause` says is for people.
#[derive(Clone, Debug)]
pub(crate) enum Happening {
    /// This node holds a redundancy group from now on.
    GroupTaken {
        group: u8,
        /// Who held it before.
        from: Option<u16>,
        /// This node.
        to: Option<u16>,
        cause: String,
        /// How long nobody held it.
        took_ms: Option<u64>,
        /// Sessions that this node took over with it.
        sessions: Option<u64>,
    },
    /// This node has let a redundancy group go.
    GroupLetGo {
        group: u8,
        /// This node.
        from: Option<u16>,
        /// For whom, if that is known.
        to: Option<u16>,
        cause: String,
        took_ms: Option<u64>,
    },
    /// An operator wants groups to move.
    MoveAsked {
        /// Without one: all.
        group: Option<u8>,
        from: Option<u16>,
        to: Option<u16>,
        /// A failover, which waits for nothing, and no switchover.
        is_forced: bool,
        /// Who asked.
        cause: String,
    },
    /// What a group needs of this node is not there.
    MonitorFailed { group: u8, cause: String },
    /// It is there again.
    MonitorWell { group: u8 },
    /// Another node is alive.
    NodeAlive { node: u16 },
    /// Another node is alive no more.
    NodeDown { node: u16 },
    /// This node is in sync.
    InSync,
    /// This node is not in sync any more.
    CutOff,
    /// This process stood still.
    Paused { took_ms: u64 },
    /// The daemon runs.
    Started { cause: String },
    /// The daemon ends in order.
    Ending { cause: String },
    /// Sessions age aggressively from now on, or normally again.
    Ageing {
        epoch: u64,
        is_aggressive: bool,
        /// The cluster decided, and not this node alone.
        is_agreed: bool,
        cause: Option<String>,
        /// How long they aged aggressively.
        took_ms: Option<u64>,
    },
    /// The cluster has other members, or knows something else about them.
    Members {
        /// In one word.
        what: &'static str,
        text: String,
        cause: String,
        /// Log index of the change.
        index: u64,
    },
    /// Another policy is in force here, or cannot be.
    Policy {
        turn: PolicyTurn,
        revision: Option<u32>,
        sha256: Option<[u8; 32]>,
        cause: Option<String>,
        /// From the agreement until all workers had it.
        took_ms: Option<u64>,
    },
    /// A drill does something to this node.
    Fault {
        fault: NodeFault,
        /// For how long.
        lasts_ms: u64,
        /// Which drill, and who asked.
        cause: String,
    },
    /// The tunnel gateway serves clients on this node from now on.
    GatewayServes {
        /// Clients' sessions that it knows already.
        federations: u64,
    },
    /// It cannot run here.
    GatewayFailed { cause: String },
    /// An operator has blocked addresses here, or ended a block.
    Blocked {
        /// They.
        prefix: ipnet::IpNet,
        /// `false`: the block was ended.
        is_blocked: bool,
        /// Who asked, and why.
        cause: String,
    },
    /// An operator has ended sessions of its clients.
    GatewayCleared {
        federations: u64,
        /// Who asked.
        cause: String,
    },
    /// An operator has ended sessions, here and at other nodes.
    SessionsCleared {
        sessions: u64,
        /// Who asked.
        cause: String,
    },
    /// An operator has taken this node out, or in again.
    Drained {
        is_out: bool,
        /// Who asked.
        cause: String,
    },
    /// So many happenings were not noted.
    LeftOut { count: u64 },
}

impl Happening {
    /// Sessions age in another way from now on; `lasted_ms`: how long they aged as before.
    pub(crate) fn ageing(turn: &AgeingTurnShow, lasted_ms: Option<u64>) -> Happening {
        let now = &turn.ageing;
        Happening::Ageing {
            epoch: now.epoch,
            is_aggressive: now.aggressive,
            is_agreed: now.decided_by == "cluster",
            cause: now.cause.clone(),
            took_ms: lasted_ms.filter(|_| !now.aggressive),
        }
    }
}

impl From<&Heard> for Happening {
    fn from(heard: &Heard) -> Happening {
        match heard {
            Heard::Alive { it } => Happening::NodeAlive { node: it.node },
            Heard::Down { it } => Happening::NodeDown { node: it.node },
            Heard::InSync => Happening::InSync,
            Heard::CutOff => Happening::CutOff,
            Heard::Paused { ms } => Happening::Paused { took_ms: *ms },
        }
    }
}

/// What became of a policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PolicyTurn {
    /// In force on this node, which the others did not wait for: it has started or joined, or is in no cluster.
    Own,
    /// The cluster has agreed on it, and all nodes say so.
    Agreed,
    /// The same with the text of an earlier one.
    RolledBack,
    /// In force again, because a newer one was not confirmed in time.
    FellBack {
        /// The newer one.
        from: u32,
    },
    /// None is in force.
    Withdrawn,
    /// It cannot be enforced on this node.
    Refused,
}
