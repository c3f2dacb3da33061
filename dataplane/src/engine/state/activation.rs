//! What a shard knows about its policy, apart from the rules.

use crate::table::PolicyActivationStamp;
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::AddressListSnapshot;

pub(in crate::engine) struct Activation {
    /// Current contents of the address lists. They persist across policy changes.
    pub(in crate::engine) address_lists: Arc<AddressListSnapshot>,
    /// Time at which a committed change of the address lists last took effect.
    pub(in crate::engine) lists_changed_at: Now,
    /// Number of times a policy has been activated or withdrawn. `stamp` is derived from it.
    pub(in crate::engine) generation: u32,
    pub(in crate::engine) stamp: PolicyActivationStamp,
    pub(in crate::engine) activated_at: Now,
    /// True while the policy is awaiting confirmation. Sessions that it denies are kept in case it is rolled
    /// back.
    pub(in crate::engine) is_unconfirmed: bool,
    /// True if the policy may be stale because the cluster may have committed a newer one.
    pub(in crate::engine) is_stale: bool,
    /// Time at which this node joined the cluster.
    pub(in crate::engine) joined_cluster_at: Now,
}

impl Activation {
    pub(in crate::engine) fn new() -> Activation {
        Activation {
            address_lists: Arc::default(),
            lists_changed_at: Now(0),
            generation: 0,
            stamp: PolicyActivationStamp::from(0),
            activated_at: Now(0),
            is_unconfirmed: false,
            is_stale: false,
            joined_cluster_at: Now(0),
        }
    }
}
