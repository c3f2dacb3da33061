//! The kinds of events that the journal records.

use tidegate_api::{AgeingTurnShow, NodeFault};
use tidegate_sync::replication::coordinator::CoordinatorEvent as Heard;

/// An event without a timestamp. Nodes are identified by number, and each `cause` is intended for operators.
#[derive(Clone, Debug)]
pub(crate) enum Happening {
    /// This node became active for a redundancy group.
    GroupTaken {
        group: u8,
        /// The previous active node.
        from: Option<u16>,
        /// This node.
        to: Option<u16>,
        cause: String,
        /// Time for which the group had no active node.
        took_ms: Option<u64>,
        /// Number of sessions that the previous active node last owned. Set only if that node died.
        sessions: Option<u64>,
    },
    /// This node released a redundancy group.
    GroupLetGo {
        group: u8,
        /// This node.
        from: Option<u16>,
        /// The new active node, if known.
        to: Option<u16>,
        cause: String,
        took_ms: Option<u64>,
    },
    /// An operator requested a failover or switchover.
    MoveAsked {
        /// `None` means all groups.
        group: Option<u8>,
        from: Option<u16>,
        to: Option<u16>,
        /// True for a failover, which does not wait, and false for a switchover.
        is_forced: bool,
        /// The requester.
        cause: String,
    },
    /// This node is not ready to be active for a group.
    MonitorFailed { group: u8, cause: String },
    /// This node is ready for the group again.
    MonitorWell { group: u8 },
    /// A peer came up.
    NodeAlive { node: u16 },
    /// A peer was declared down.
    NodeDown { node: u16 },
    /// This node is in sync.
    InSync,
    /// This node is no longer in sync.
    CutOff,
    /// The daemon stalled.
    Paused { took_ms: u64 },
    /// The daemon started.
    Started { cause: String },
    /// The daemon is shutting down cleanly.
    Ending { cause: String },
    /// Aggressive ageing started or stopped.
    Ageing {
        epoch: u64,
        is_aggressive: bool,
        /// True if the cluster made the decision, and false if this node made it alone.
        is_agreed: bool,
        cause: Option<String>,
        /// Duration of the aggressive ageing that has just stopped.
        took_ms: Option<u64>,
    },
    /// The cluster's membership or a member's details changed.
    Members {
        /// The kind of change as one word, such as `joined`.
        what: &'static str,
        text: String,
        cause: String,
        /// Raft log index of the change.
        index: u64,
    },
    /// The active policy changed, or a new policy could not be activated.
    Policy {
        turn: PolicyTurn,
        revision: Option<u32>,
        sha256: Option<[u8; 32]>,
        cause: Option<String>,
        /// Time from when this node began to activate the committed policy until all workers had it.
        took_ms: Option<u64>,
    },
    /// A drill injected a fault into this node.
    Fault {
        fault: NodeFault,
        lasts_ms: u64,
        /// The drill and its requester.
        cause: String,
    },
    /// The VPN gateway became active on this node.
    GatewayServes {
        /// Number of client logins that the gateway already knows.
        federations: u64,
    },
    /// The VPN gateway cannot run on this node.
    GatewayFailed { cause: String },
    /// An operator blocked or unblocked a prefix with a command to this node.
    Blocked {
        prefix: ipnet::IpNet,
        /// False if the block was removed.
        is_blocked: bool,
        /// The requester and the reason.
        cause: String,
    },
    /// An operator logged out VPN clients.
    GatewayCleared {
        federations: u64,
        /// The requester.
        cause: String,
    },
    /// An operator cleared sessions, either on this node only or across the cluster.
    SessionsCleared {
        sessions: u64,
        /// The requester.
        cause: String,
    },
    /// An operator drained or undrained this node.
    Drained {
        is_out: bool,
        /// The requester.
        cause: String,
    },
    /// `count` events were dropped without being recorded.
    LeftOut { count: u64 },
}

impl Happening {
    /// Builds the event for a change of ageing mode. `lasted_ms` is the duration of the previous mode.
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

/// The kind of policy change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PolicyTurn {
    /// Activated on this node alone, because it started, joined a cluster, or is standalone.
    Own,
    /// Committed by the cluster. Every node records this event.
    Agreed,
    /// Like `Agreed`, but the revision repeats the text of an earlier one.
    RolledBack,
    /// Reactivated because a newer revision was not confirmed in time.
    FellBack {
        /// The unconfirmed revision.
        from: u32,
    },
    /// There is no active policy.
    Withdrawn,
    /// The policy cannot be enforced on this node.
    Refused,
}
