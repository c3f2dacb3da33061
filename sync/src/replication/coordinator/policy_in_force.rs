//! Uses heartbeats to confirm that the active policy is still the cluster's newest after a stall. A stalled
//! node may have missed a policy change, and forwards nothing until its policy is confirmed.

use super::{Coordinator, CoordinatorOrder};
use tidegate_dataplane::time::Now;

/// Policy revisions, and the state of the check after a stall that the enforced policy is still current.
#[derive(Debug, Default)]
pub(super) struct PolicySight {
    /// Newest revision that this node knows to be committed. `enforced` is the revision that the workers
    /// enforce. In both, 0 means none.
    agreed: u32,
    enforced: u32,
    /// When a worker began to wait for confirmation of its policy.
    asked: Option<Now>,
    /// When a stall of the entire process ended. Messages that peers sent during the stall may still be
    /// queued. `None` if only a worker stalled: a worker loads pending policies before it processes packets.
    woke: Option<Now>,
}

impl Coordinator {
    /// Sets the newest policy revision known to be committed (`agreed`) and the revision that the workers
    /// enforce. In both, 0 means none.
    pub fn set_policy(&mut self, agreed: u32, enforced: u32, now: Now) {
        self.pass(now);
        (self.policy.agreed, self.policy.enforced) = (agreed.max(enforced), enforced);
        self.judge(now);
    }

    pub(super) fn agreed_policy(&self) -> u32 {
        self.policy.agreed
    }

    /// Marks the policy as possibly stale after a worker stall. `whole` is true if the entire process
    /// stalled.
    pub(super) fn doubt_policy(&mut self, whole: bool, now: Now) {
        self.policy.asked = Some(now);
        if whole {
            self.policy.woke = Some(now);
        }
    }

    /// Confirms the policy to stalled workers once it is known to be current. This is immediate if only a
    /// worker stalled.
    ///
    /// If the entire process stalled, peers may have committed a new policy meanwhile. This node first waits
    /// 1.25 detection times for fresh heartbeats. If they advertise a newer policy, it waits for the workers
    /// to enforce that policy, but for at most `patience_ms`.
    pub(super) fn confirm_policy(&mut self, now: Now) {
        let Some(asked) = self.policy.asked else { return };
        let detection_ms = u64::from(self.detector.pace().detection_ms);
        let newest = self.detector.newest_policy().max(self.policy.agreed);
        let is_known = |woke| {
            let is_fresh = now.since(woke) > detection_ms + detection_ms / 4;
            is_fresh && (self.policy.enforced >= newest || now.since(asked) >= self.patience_ms())
        };
        if self.policy.woke.is_none_or(is_known) {
            (self.policy.asked, self.policy.woke) = (None, None);
            self.order(CoordinatorOrder::PolicyInForce { at: now });
        }
    }
}
