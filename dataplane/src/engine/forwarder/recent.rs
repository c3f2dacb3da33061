//! A cache of recent drops, for diagnosing why a flow fails.

use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::engine::Forwarder;
use crate::engine::packet_context::Work;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::time::Now;
use tidegate_rules::Judgement;

/// Number of cache slots. A flow hashes to a single slot, so a flow with many drops cannot evict all the
/// others.
const PLACES: usize = 256;

/// A run of consecutive packets of one flow that were dropped for the same reason.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecentDrop {
    /// The tuple of the dropped packets.
    pub tuple: Tuple,
    /// The ingress interface of the last packet.
    pub port: PortId,
    pub reason: DropReason,
    /// The rule that denied or rejected the packets, if any.
    pub rule: Option<RuleId>,
    pub packets: u32,
    /// Arrival time of the last packet.
    pub at: Now,
}

/// The policy decision for a first packet that was denied or rejected.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Refusal {
    /// The flow hash.
    hash: u64,
    reason: DropReason,
    /// The tuple after destination NAT.
    pub(in crate::engine) real: Tuple,
    /// The egress zone. `out` is the interface that the packet would have left on.
    pub(in crate::engine) to: ZoneId,
    pub(in crate::engine) out: PortId,
    pub(in crate::engine) rule: Option<RuleId>,
    pub(in crate::engine) application: AppId,
}

/// The most recent drop of each cached flow.
pub(in crate::engine) struct RecentDrops {
    flows: Box<[Option<RecentDrop>]>,
    /// Set by `refuse`, and consumed when `note` records the drop.
    refusal: Option<Refusal>,
}

impl Default for RecentDrops {
    fn default() -> Self {
        RecentDrops { flows: vec![None; PLACES].into(), refusal: None }
    }
}

impl RecentDrops {
    /// Saves the policy decision that refuses the current packet, for the next call to `note`.
    pub(in crate::engine) fn refuse(
        &mut self,
        w: &Work,
        (to, out): (ZoneId, PortId),
        by: &Judgement,
        reason: DropReason,
    ) {
        let (rule, application) = (by.rule, by.application);
        self.refusal = Some(Refusal { hash: w.hash, reason, real: w.tuple, to, out, rule, application });
    }

    /// Records a drop. Returns the policy decision if the policy caused the drop.
    #[cold]
    pub(in crate::engine) fn note(&mut self, w: &Work, reason: DropReason, now: Now) -> Option<Refusal> {
        // A multicast packet can save a decision with `refuse` but never reaches `note`, so check that the
        // saved decision belongs to this packet.
        let refusal = self.refusal.take().filter(|it| (it.hash, it.reason) == (w.hash, reason));
        let (tuple, rule) = (w.packet.tuple, refusal.and_then(|it| it.rule));
        let place = self.flows.get_mut(w.hash as usize % PLACES)?;
        let before = place.filter(|it| (it.tuple, it.reason) == (tuple, reason)).map_or(0, |it| it.packets);
        *place = Some(RecentDrop {
            tuple,
            port: w.port,
            reason,
            rule,
            packets: before.saturating_add(1),
            at: now,
        });
        refusal
    }
}

impl Forwarder {
    /// Returns the cached drops between two hosts, in either direction.
    pub fn recent_drops(&self, between: [Addr; 2]) -> Vec<RecentDrop> {
        let [a, b] = between;
        let is_theirs =
            |tuple: &Tuple| matches!((tuple.src, tuple.dst), ends if ends == (a, b) || ends == (b, a));
        self.recent.flows.iter().flatten().filter(|it| is_theirs(&it.tuple)).copied().collect()
    }

    /// Returns the cached drops from or to `host`.
    pub fn recent_drops_of(&self, host: Addr) -> Vec<RecentDrop> {
        let is_its = |it: &&RecentDrop| it.tuple.src == host || it.tuple.dst == host;
        self.recent.flows.iter().flatten().filter(is_its).copied().collect()
    }
}
