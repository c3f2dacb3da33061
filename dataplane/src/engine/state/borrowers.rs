//! The types whose methods span several components of a shard, and the components that each may read and write.
//!
//! A borrower is a set of references into [`ShardState`], which a caller takes for one operation, as in
//! `state.admission().admit_session(flow, None)`. A borrower can use those that are declared above it, and never
//! `ShardState` itself. Each comment names the modules that have the borrower's methods.

use crate::engine::ageing::{ResetQueue, SweepCursor, UnansweredFlows};
use crate::engine::alg::AlgState;
use crate::engine::limits::{AdmissionState, Limits};
use crate::engine::nat::NatState;
use crate::engine::path::routing::Routing;
use crate::engine::replication::Replication;
use crate::engine::sessions::Sessions;
use crate::engine::state::activation::Activation;
use crate::engine::state::counters::EngineCounters;
use crate::engine::state::events::EventQueue;
use crate::engine::state::{QueuedPacketWaitFlags, ReplicationProgress};
use crate::engine::{EngineConfig, ShardState};
use crate::route::RouteSnapshot;
use crate::session::owner::ClusterLivenessView;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::Policy;

/// Declares a borrower, and the method that borrows it from each of the types after `on`.
macro_rules! borrower {
    ($(#[$doc:meta])* $vis:vis struct $name:ident $fields:tt fn $method:ident() on $($lender:ty),+) => {
        borrower!(@struct $(#[$doc])* $vis $name $fields);
        $(impl $lender { borrower!(@method $vis $method $name $fields); })+
    };
    (@struct $(#[$doc:meta])* $vis:vis $name:ident {
        $(writes { $($write:ident: $write_type:ty),+ $(,)? })?
        reads { $($read:ident: $read_type:ty),+ $(,)? }
        $(copies { $($copy:ident: $copy_type:ty),+ })?
    }) => {
        $(#[$doc])*
        $vis struct $name<'a> {
            $($(pub(in crate::engine) $write: &'a mut $write_type,)+)?
            $(pub(in crate::engine) $read: &'a $read_type,)+
            $($(pub(in crate::engine) $copy: $copy_type,)+)?
        }
    };
    (@method $vis:vis $method:ident $name:ident { writes $($fields:tt)+ }) => {
        borrower!(@borrow [mut] $vis $method $name $($fields)+);
    };
    (@method $vis:vis $method:ident $name:ident { $($fields:tt)+ }) => {
        borrower!(@borrow [] $vis $method $name {} $($fields)+);
    };
    (@borrow [$($mutability:tt)?] $vis:vis $method:ident $name:ident
        { $($write:ident: $write_type:ty),* $(,)? }
        reads { $($read:ident: $read_type:ty),+ $(,)? }
        $(copies { $($copy:ident: $copy_type:ty),+ })?
    ) => {
        #[inline(always)]
        #[allow(unreachable_pub, reason = "a private borrower may borrow a public one")]
        $vis fn $method(&$($mutability)? self) -> $name<'_> {
            $name { $($write: &mut self.$write,)* $($read: &self.$read,)+ $($($copy: self.$copy,)+)? }
        }
    };
}

borrower! {
    /// Tells which node decides about a session (`ownership`, `replica`).
    pub(in crate::engine) struct Ownership {
        reads {
            sessions: Sessions, replication: Replication, cluster_view: Option<Arc<ClusterLivenessView>>,
            config: EngineConfig,
        }
    }
    fn ownership() on ShardState, SessionSettings<'_>, Ending<'_>, Tracker<'_>, LimitCheck<'_>, Admission<'_>,
        Offloader<'_>, ReplicaReader<'_>, ReplicaApplier<'_>, Inspector<'_>
}

borrower! {
    /// Evaluates live sessions against the policy, and finds the pinhole or port forward of a new flow (`evaluate`,
    /// `multicast`, `alg`, `nat`).
    pub(in crate::engine) struct Evaluator {
        reads {
            sessions: Sessions, nat: NatState, alg: AlgState, replication: Replication,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot, config: EngineConfig,
        }
    }
    fn evaluator() on ShardState, Router<'_>, Reporter<'_>, SessionSettings<'_>, Ending<'_>, LimitCheck<'_>,
        ReplicaReader<'_>, ReplicaApplier<'_>, Inspector<'_>
}

borrower! {
    /// Routes the packets of live sessions (`router`).
    pub(in crate::engine) struct Router {
        reads {
            sessions: Sessions, nat: NatState, alg: AlgState, replication: Replication, routing: Routing,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot, config: EngineConfig,
        }
    }
    fn router() on ShardState, Reporter<'_>, Ending<'_>, PathFollower<'_>, Offloader<'_>, Inspector<'_>
}

borrower! {
    /// Queues events for the control plane (`session_events`).
    pub(in crate::engine) struct Reporter {
        writes { counters: EngineCounters, events: EventQueue }
        reads {
            sessions: Sessions, nat: NatState, alg: AlgState, replication: Replication, routing: Routing,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn reporter() on ShardState, Ending<'_>, Admission<'_>, ReplicaApplier<'_>
}

borrower! {
    /// What the code for virtual addresses and neighbours may use. It excludes the sessions
    /// (`forwarder::virtual_addresses`, `forwarder::egress`).
    pub(in crate::engine) struct OnLink {
        writes { counters: EngineCounters, events: EventQueue }
        reads { routes: RouteSnapshot, policy: Option<Arc<Policy>>, config: EngineConfig }
        copies { clock: Now }
    }
    fn on_link() on ShardState, Outgoing<'_>, Ending<'_>
}

borrower! {
    /// What the forwarder's `Transmitter` may use. It cannot modify a session.
    pub(in crate::engine) struct Outgoing {
        writes { counters: EngineCounters, events: EventQueue }
        reads {
            sessions: Sessions, nat: NatState, routes: RouteSnapshot, policy: Option<Arc<Policy>>,
            config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn outgoing() on ShardState
}

borrower! {
    /// What the forwarder's `NatSelector` may use, unless it must displace a session.
    #[derive(Clone, Copy)]
    pub(in crate::engine) struct NatView {
        reads {
            sessions: Sessions, nat: NatState, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>,
        }
    }
    fn nat_view() on ShardState, LimitCheck<'_>, Admission<'_>
}

borrower! {
    /// Updates a session's timeout class, limit counts and flags (`settings`, `evaluate`).
    pub(in crate::engine) struct SessionSettings {
        writes {
            sessions: Sessions, limits: Limits, alg: AlgState, replication: Replication,
            counters: EngineCounters,
        }
        reads {
            nat: NatState, policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
    }
    fn settings() on ShardState, Ending<'_>, Tracker<'_>, PathFollower<'_>, ReplicaApplier<'_>
}

borrower! {
    /// Ends a session, and releases what every component holds for it (`ending`, `edges`, `alg`, `replica::resync`).
    pub(in crate::engine) struct Ending {
        writes {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            unanswered_flows: UnansweredFlows, reset_queue: ResetQueue, counters: EngineCounters,
            events: EventQueue,
        }
        reads {
            routing: Routing, policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn ending() on ShardState, Admission<'_>, ReplicaApplier<'_>
}

borrower! {
    /// Updates the state and the idle timer of a session for each packet (`track`).
    pub(in crate::engine) struct Tracker {
        writes {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            counters: EngineCounters,
        }
        reads {
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn tracker() on ShardState
}

borrower! {
    /// Moves sessions to other uplinks and zones, and owns `routing` (`paths`).
    pub(in crate::engine) struct PathFollower {
        writes {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            routing: Routing, counters: EngineCounters,
        }
        reads {
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn path_follower() on ShardState, ReplicaApplier<'_>
}

borrower! {
    /// Finds the limit that a new flow reaches, and the sessions that it may displace (`limit_check`,
    /// `finished`, `idle_displacement`).
    pub(in crate::engine) struct LimitCheck {
        reads {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
            admission_state: AdmissionState,
        }
        copies { clock: Now }
    }
    fn limit_check() on ShardState, Admission<'_>
}

borrower! {
    /// Admits new flows, displaces sessions for them, and owns `admission_state` (`admission`,
    /// `displacement`, `idle_displacement`).
    pub(in crate::engine) struct Admission {
        writes {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            admission_state: AdmissionState, sweep_cursor: SweepCursor, unanswered_flows: UnansweredFlows,
            reset_queue: ResetQueue, counters: EngineCounters, events: EventQueue,
        }
        reads {
            routing: Routing, policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn admission() on ShardState, ReplicaApplier<'_>
}

borrower! {
    /// Decides which sessions take the XDP fast path, and writes their entries (`offload`).
    pub(in crate::engine) struct Offloader {
        writes { sessions: Sessions }
        reads {
            limits: Limits, nat: NatState, alg: AlgState, replication: Replication, routing: Routing,
            admission_state: AdmissionState, policy: Option<Arc<Policy>>, activation: Activation,
            routes: RouteSnapshot, cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn offloader() on ShardState
}

borrower! {
    /// Builds the records for peers, and compares the table with theirs (`replica`, `alg`).
    pub struct ReplicaReader {
        reads {
            sessions: Sessions, nat: NatState, alg: AlgState, replication: Replication,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now }
    }
    fn replica_reader() on ShardState, ReplicaApplier<'_>
}

borrower! {
    /// Applies the peers' records and deletions, and owns `replication_progress` (`replica`). A record can
    /// create, move, displace or end a session, so this type borrows the most.
    pub(in crate::engine) struct ReplicaApplier {
        writes {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            routing: Routing, admission_state: AdmissionState, sweep_cursor: SweepCursor,
            unanswered_flows: UnansweredFlows, counters: EngineCounters, events: EventQueue,
            reset_queue: ResetQueue, replication_progress: ReplicationProgress,
        }
        reads {
            queued_packet_waits: QueuedPacketWaitFlags, policy: Option<Arc<Policy>>, activation: Activation,
            routes: RouteSnapshot, cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
        copies { clock: Now, session_ids_allocated: u64 }
    }
    fn replica_applier() on ShardState
}

borrower! {
    /// Answers the control plane's queries (`engine::inspect`).
    pub struct Inspector {
        reads {
            sessions: Sessions, limits: Limits, nat: NatState, alg: AlgState, replication: Replication,
            routing: Routing, unanswered_flows: UnansweredFlows, counters: EngineCounters,
            policy: Option<Arc<Policy>>, activation: Activation, routes: RouteSnapshot,
            cluster_view: Option<Arc<ClusterLivenessView>>, config: EngineConfig,
        }
    }
    fn inspector() on ShardState
}
