//! What a shard knows about its policy, apart from the rules.

use crate::table::PolicyActivationStamp;
use crate::time::Now;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use tidegate_rules::{AddressListSnapshot, Policy};

/// The number of earlier policies to which a rollback is recognized.
const REMEMBERED_POLICIES_MAX: usize = 256;
/// Far more edges than can pass between two visits of the sweep, and far fewer than there are stamps.
const REMEMBERED_EDGES_MAX: u32 = 1 << 16;

pub(in crate::engine) struct Activation {
    /// Current contents of the address lists. They persist across policy changes.
    pub(in crate::engine) address_lists: Arc<AddressListSnapshot>,
    /// Time at which a committed change of the address lists last took effect.
    pub(in crate::engine) lists_changed_at: Now,
    /// Advances when a policy is activated or withdrawn, and at each edge of a schedule. `stamp` is derived from it.
    pub(in crate::engine) generation: u32,
    pub(in crate::engine) stamp: PolicyActivationStamp,
    /// The number of generations before the current one that belong to the same policy, up to `REMEMBERED_EDGES_MAX`.
    edge_count: u32,
    /// The time at which timed rules last switched.
    pub(in crate::engine) last_edge_at: Option<Now>,
    /// The generation that began then, or with the first policy: edges may have passed before the start.
    pub(super) last_edge_generation: Option<u32>,
    pub(in crate::engine) activated_at: Now,
    /// True while the policy is awaiting confirmation. Sessions that it denies are kept in case it is rolled
    /// back.
    pub(in crate::engine) is_unconfirmed: bool,
    /// True if the policy may be stale because the cluster may have committed a newer one.
    pub(in crate::engine) is_stale: bool,
    /// The last confirmed policy at the current time, while a policy with timed rules is awaiting confirmation.
    pub(in crate::engine) rollback_target: Option<Arc<Policy>>,
    /// The newest revision that the cluster has rolled back, or 0. The active policy supersedes it and all before it.
    pub(in crate::engine) rolled_back_revision: u32,
    /// Time at which the newest revision in the cluster view last changed.
    pub(in crate::engine) newest_revision_changed_at: Now,
    /// Time at which this node joined the cluster.
    pub(in crate::engine) joined_cluster_at: Now,
    /// If the policy restores earlier contents, the time in which they were last active.
    pub(in crate::engine) restored_period: Option<Range<Now>>,
    /// The contents of the recent policies, each with the time of its activation, oldest first. A trial that was
    /// never confirmed has no contents here, so returning to it is no rollback.
    history: VecDeque<(Option<u64>, Now)>,
}

impl Activation {
    pub(in crate::engine) fn new() -> Activation {
        Activation {
            address_lists: Arc::default(),
            lists_changed_at: Now(0),
            generation: 0,
            stamp: PolicyActivationStamp::from(0),
            edge_count: 0,
            last_edge_at: None,
            last_edge_generation: None,
            activated_at: Now(0),
            is_unconfirmed: false,
            is_stale: false,
            rollback_target: None,
            rolled_back_revision: 0,
            newest_revision_changed_at: Now(0),
            joined_cluster_at: Now(0),
            restored_period: None,
            history: VecDeque::new(),
        }
    }

    /// Makes every session due for re-evaluation.
    pub(super) fn advance_stamp(&mut self, is_edge: bool) {
        self.generation = self.generation.wrapping_add(1);
        self.stamp = PolicyActivationStamp::from(self.generation);
        self.edge_count = if is_edge { REMEMBERED_EDGES_MAX.min(self.edge_count + 1) } else { 0 };
    }

    /// Returns true if `stamp` is outdated, and only because of edges.
    pub(super) fn is_outdated_by_edges(&self, stamp: PolicyActivationStamp) -> bool {
        (1..=self.edge_count).contains(&stamp.age(self.generation))
    }

    /// Returns true if an edge has passed since `stamp` was current, even if the policy has changed too.
    pub(super) fn has_crossed_edge(&self, stamp: PolicyActivationStamp) -> bool {
        let is_before = |edge: u32| (1..=REMEMBERED_EDGES_MAX).contains(&stamp.age(edge));
        self.is_outdated_by_edges(stamp)
            || stamp.age(self.generation) <= REMEMBERED_EDGES_MAX
                && self.last_edge_generation.is_some_and(is_before)
    }

    /// Returns a stamp that is outdated, but not because of an edge.
    pub(super) fn stamp_without_edge(&self) -> PolicyActivationStamp {
        PolicyActivationStamp::from(self.generation.wrapping_sub(REMEMBERED_EDGES_MAX + 1))
    }

    /// Returns the `restored_period` that a policy with these contents would have.
    pub(in crate::engine) fn period_restored_by(&self, contents_hash: u64) -> Option<Range<Now>> {
        let index: usize = self.history.iter().rposition(|(hash, _)| *hash == Some(contents_hash))?;
        match self.history.get(index + 1) {
            Some((_, end)) => Some(self.history[index].1..*end),
            None => self.restored_period.clone(),
        }
    }

    /// Records a new policy as confirmed.
    pub(in crate::engine) fn record_policy(&mut self, contents_hash: u64, now: Now) {
        self.activated_at = now;
        let was_trial: bool = std::mem::take(&mut self.is_unconfirmed);
        self.restored_period = self.period_restored_by(contents_hash);
        // A confirmation activates the policy again.
        if self.history.back().is_some_and(|(hash, _)| *hash == Some(contents_hash)) {
            return;
        }
        if let Some((hash, _)) = self.history.back_mut().filter(|_| was_trial) {
            *hash = None;
        }
        if self.history.len() == REMEMBERED_POLICIES_MAX {
            self.history.pop_front();
        }
        self.history.push_back((Some(contents_hash), now));
    }
}
