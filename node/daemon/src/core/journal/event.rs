//! The kinds of events that the journal records.

use tidegate_api::{AgeingTransition, LimitAction, NodeFault};
use tidegate_sync::replication::coordinator::CoordinatorEvent;

/// An event without a timestamp. Nodes are identified by number, and each `cause` is intended for operators.
#[derive(Clone, Debug)]
pub(crate) enum JournalEvent {
    /// This node became active for a redundancy group.
    GroupActivated {
        group: u8,
        /// The previous active node.
        from: Option<u16>,
        /// This node.
        to: Option<u16>,
        cause: String,
        /// Time for which the group had no active node.
        vacant_ms: Option<u64>,
        /// Number of sessions that the previous active node last owned. Set only if that node died.
        sessions: Option<u64>,
    },
    /// This node released a redundancy group.
    GroupReleased {
        group: u8,
        /// This node.
        from: Option<u16>,
        /// The new active node, if known.
        to: Option<u16>,
        cause: String,
        vacant_ms: Option<u64>,
    },
    /// An operator requested a failover or switchover.
    MoveRequested {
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
    MonitorRecovered { group: u8 },
    /// The notify command keeps failing, or works again if there is no `failure`.
    NotifyChanged { group: u8, is_active: bool, failure: Option<String> },
    /// The state of an uplink changed, or a default route disappeared or returned.
    UplinkChanged { event_type: String, text: String, cause: String },
    /// A peer came up.
    NodeUp { node: u16 },
    /// A peer was declared down.
    NodeDown { node: u16 },
    /// This node has received its peers' sessions.
    InSync,
    /// This node was on the minority side of a partition, so it is no longer in sync.
    Partitioned,
    /// The daemon stalled.
    Stalled { duration_ms: u64 },
    /// The daemon started.
    Started { cause: String },
    /// The daemon is shutting down cleanly.
    Stopping { cause: String },
    /// Aggressive ageing started or stopped.
    AgeingChanged {
        epoch: u64,
        is_aggressive: bool,
        /// True if the cluster made the decision, and false if this node made it alone.
        is_cluster_decision: bool,
        cause: Option<String>,
        /// Duration of the aggressive ageing that has just stopped.
        duration_ms: Option<u64>,
    },
    /// New flows have started to reach a limit.
    LimitReached {
        action: LimitAction,
        /// What happens to whose flows.
        text: String,
        /// The limit and the count.
        cause: String,
    },
    /// The cluster's membership or a member's details changed.
    MembershipChanged {
        /// The kind of change as one word, such as `joined`.
        change_kind: &'static str,
        text: String,
        cause: String,
        /// Raft log index of the change.
        log_index: u64,
    },
    /// The active policy changed, or a new policy could not be activated.
    PolicyChanged {
        kind: PolicyChangeKind,
        revision: Option<u32>,
        sha256: Option<[u8; 32]>,
        cause: Option<String>,
        /// Time from when this node began to activate the committed policy until all workers had it.
        duration_ms: Option<u64>,
    },
    /// Scheduled or expiring rules became active or inactive.
    RulesSwitched {
        text: String,
        is_active: bool,
        /// Identifies the edge on all nodes. `None` if this node's clock was set back.
        dedup_key: Option<String>,
    },
    /// A drill injected a fault into this node.
    FaultInjected {
        fault: NodeFault,
        duration_ms: u64,
        /// The drill and its requester.
        cause: String,
    },
    /// The VPN gateway became active on this node.
    GatewayActivated {
        /// Number of client logins that the gateway already knows.
        federations: u64,
    },
    /// The VPN gateway cannot run on this node.
    GatewayFailed { cause: String },
    /// An operator blocked or unblocked a prefix with a command to this node.
    BlockChanged {
        prefix: ipnet::IpNet,
        /// False if the block was removed.
        is_blocked: bool,
        /// The requester and the reason.
        cause: String,
    },
    /// An operator or a feed changed an address list with a command to this node.
    ListEdited {
        text: String,
        /// The requester.
        cause: String,
    },
    /// An operator logged out VPN clients.
    GatewayCleared {
        /// Number of client logins that were ended.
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
    DrainChanged {
        is_drained: bool,
        /// The requester.
        cause: String,
    },
    /// `count` events were dropped without being recorded.
    EventsDropped { count: u64 },
}

impl JournalEvent {
    /// Builds the event for a change of ageing mode. `previous_duration_ms` is the duration of the previous mode.
    pub(crate) fn from_ageing_transition(
        transition: &AgeingTransition,
        previous_duration_ms: Option<u64>,
    ) -> JournalEvent {
        let status = &transition.ageing;
        JournalEvent::AgeingChanged {
            epoch: status.epoch,
            is_aggressive: status.aggressive,
            is_cluster_decision: status.decided_by == "cluster",
            cause: status.cause.clone(),
            duration_ms: previous_duration_ms.filter(|_| !status.aggressive),
        }
    }
}

impl From<&CoordinatorEvent> for JournalEvent {
    fn from(event: &CoordinatorEvent) -> JournalEvent {
        match event {
            CoordinatorEvent::PeerUp { incarnation: peer } => JournalEvent::NodeUp { node: peer.node },
            CoordinatorEvent::PeerDown { incarnation: peer } => JournalEvent::NodeDown { node: peer.node },
            CoordinatorEvent::InSync => JournalEvent::InSync,
            CoordinatorEvent::Partitioned => JournalEvent::Partitioned,
            CoordinatorEvent::Stalled { duration_ms } => JournalEvent::Stalled { duration_ms: *duration_ms },
        }
    }
}

/// The kind of policy change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PolicyChangeKind {
    /// Activated on this node alone, because it started, joined a cluster, or is standalone.
    Local,
    /// Committed by the cluster. Every node records this event.
    Committed,
    /// Like `Committed`, but the revision repeats the text of an earlier one.
    RolledBack,
    /// Reactivated because a newer revision was not confirmed in time.
    ConfirmTimedOut {
        /// The unconfirmed revision.
        unconfirmed_revision: u32,
    },
    /// There is no active policy.
    Withdrawn,
    /// The policy cannot be enforced on this node.
    Refused,
}
