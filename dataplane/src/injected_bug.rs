//! Injected bugs that the simulations must detect. At most one is enabled per process.
//!
//! Only test programs call [`inject`], so no binary of the product can enable a bug. In the release profile,
//! [`is_injected`] is also false at compile time. The Raft bugs are defined here too, because every crate can
//! depend on this one.

macro_rules! injected_bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be injected.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum InjectedBug {
            $($(#[$doc])* $bug,)*
        }

        impl InjectedBug {
            pub const ALL: &[InjectedBug] = &[$(InjectedBug::$bug),*];

            /// Returns the stable name by which tests select the bug.
            pub fn name(self) -> &'static str {
                match self {
                    $(InjectedBug::$bug => $name,)*
                }
            }
        }
    };
}

injected_bugs! {
    /// Raft: a node acknowledges a write before the write is durable.
    AckBeforeFsync = "ack-before-fsync",
    /// Raft: a node forgets its vote when it restarts.
    VoteForgotten = "vote-forgotten",
    /// Raft: a membership change takes effect when it is appended instead of when it is committed.
    MembershipAtAppend = "membership-at-append",
    /// Sessions: TCP state from a peer overwrites the local state instead of being merged with it.
    TcpStateOverwritten = "facts-replaced",
    /// Sessions: tombstones are ignored, as if they expired immediately.
    TombstonesIgnored = "tombstones-forgotten",
    /// Sessions: any node with a replica expires the session, instead of leaving that to the owner.
    AgedByReplicas = "aged-by-replicas",
    /// Sessions: a session that expired under aggressive ageing, but has not been swept yet, is revived when
    /// aggressive ageing ends.
    ExpiredSessionRevived = "over-comes-back",
    /// Sessions: a node accepts a peer's idle-timeout deletion although its own replica shows more recent
    /// activity.
    StaleExpiryAccepted = "claims-believed",
    /// Sessions: a node that did not see a connection close keeps the session, ignoring the TCP flags in a
    /// peer's idle-timeout deletion.
    PeerCloseIgnored = "closed-unseen",
    /// Sessions: a node ignores the uplink in a peer's record.
    UplinkNotReplicated = "uplink-not-replicated",
    /// Sessions: a node takes no part in the background comparison of the session tables.
    RepairSkipped = "repair-skipped",
    /// NAT: a node allocates ports from blocks that are not assigned to it.
    ForeignPortsAllocated = "foreign-ports-drawn",
    /// NAT: a node that has just started allocates ports before it is in sync and knows which ports are in
    /// use.
    PortsAllocatedBeforeSync = "ports-drawn-unsynced",
    /// NAT: a port is reused without quarantine, although another node may still be using its session.
    PortQuarantineSkipped = "ports-never-rest",
    /// Schedules: a node that is cut off resets connections as if it had a quorum.
    QuorumAssumed = "quorum-assumed",
    /// Schedules: a node that accepts the deletion of an edge sends no resets of its own.
    EdgeResetsNotRepeated = "edge-resets-not-repeated",
    /// Schedules: a revision that the cluster has rolled back still counts as newer.
    RollbackForgotten = "rollback-forgotten",
    /// Schedules: the witness does not keep the agreed time.
    WitnessForgetsTime = "witness-forgets-time",
    /// Schedules: the mean of two clocks replaces the agreed time.
    TwoClocksAveraged = "two-clocks-averaged",
    /// Redundancy groups: a node that should first probe for another active node takes over the virtual
    /// addresses without probing.
    TakeoverWithoutProbe = "taken-unasked",
}

/// True if this build contains the code of the bugs.
pub const CAN_INJECT: bool = cfg!(debug_assertions);

static ENABLED_BUG: std::sync::OnceLock<InjectedBug> = std::sync::OnceLock::new();

/// Enables an injected bug for the lifetime of the process. If a bug is already enabled, fails with that
/// bug's name.
pub fn inject(bug: InjectedBug) -> Result<(), &'static str> {
    ENABLED_BUG.set(bug).map_err(|_| ENABLED_BUG.get().map_or("", |f| f.name()))
}

/// Returns true if this injected bug is enabled.
#[inline(always)]
pub fn is_injected(bug: InjectedBug) -> bool {
    CAN_INJECT && ENABLED_BUG.get() == Some(&bug)
}
