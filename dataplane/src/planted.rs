//! Injected bugs that the simulations must detect. At most one is enabled per process.
//!
//! Without the `planted` feature, as in every release build, `is_planted` is false at compile time. The Raft
//! bugs are also defined here, because every crate can depend on this one.

macro_rules! faults {
    ($($(#[$doc:meta])* $fault:ident = $name:literal,)*) => {
        /// A bug that can be injected.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Fault {
            $($(#[$doc])* $fault,)*
        }

        impl Fault {
            pub const ALL: &[Fault] = &[$(Fault::$fault),*];

            /// Returns the stable name by which tests select the bug.
            pub fn name(self) -> &'static str {
                match self {
                    $(Fault::$fault => $name,)*
                }
            }
        }
    };
}

faults! {
    /// Raft: a node acknowledges a write before the write is durable.
    AckBeforeFsync = "ack-before-fsync",
    /// Raft: a node forgets its vote when it restarts.
    VoteForgotten = "vote-forgotten",
    /// Raft: a membership change takes effect when it is appended instead of when it is committed.
    MembershipAtAppend = "membership-at-append",
    /// Sessions: TCP state from a peer overwrites the local state instead of being merged with it.
    FactsReplaced = "facts-replaced",
    /// Sessions: tombstones are ignored, as if they expired immediately.
    TombstonesForgotten = "tombstones-forgotten",
    /// Sessions: any node with a replica expires the session, instead of leaving that to the owner.
    AgedByReplicas = "aged-by-replicas",
    /// Sessions: a session that expired under aggressive ageing, but has not been swept yet, is revived when
    /// aggressive ageing ends.
    OverComesBack = "over-comes-back",
    /// Sessions: a node accepts a peer's idle-timeout deletion although its own replica shows more recent
    /// activity.
    ClaimsBelieved = "claims-believed",
    /// Sessions: a node that did not see a connection close keeps the session, ignoring the TCP flags in a
    /// peer's idle-timeout deletion.
    ClosedUnseen = "closed-unseen",
    /// NAT: a node allocates ports from blocks that are not assigned to it.
    ForeignPortsDrawn = "foreign-ports-drawn",
    /// NAT: a node that has just started allocates ports before it is in sync and knows which ports are in
    /// use.
    PortsDrawnUnsynced = "ports-drawn-unsynced",
    /// NAT: a port is reused without quarantine, although another node may still be using its session.
    PortsNeverRest = "ports-never-rest",
    /// Redundancy groups: a node that should first probe for another active node takes over the virtual
    /// addresses without probing.
    TakenUnasked = "taken-unasked",
}

#[cfg(feature = "planted")]
static PLANTED: std::sync::OnceLock<Fault> = std::sync::OnceLock::new();

/// Enables an injected bug for the lifetime of the process. If a bug is already enabled, fails with that
/// bug's name.
#[cfg(feature = "planted")]
pub fn plant(fault: Fault) -> Result<(), &'static str> {
    PLANTED.set(fault).map_err(|_| PLANTED.get().map_or("", |f| f.name()))
}

/// Returns true if this injected bug is enabled.
#[inline(always)]
pub fn is_planted(fault: Fault) -> bool {
    #[cfg(feature = "planted")]
    return PLANTED.get() == Some(&fault);
    #[cfg(not(feature = "planted"))]
    {
        let _ = fault;
        false
    }
}
