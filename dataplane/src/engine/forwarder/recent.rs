//! The last drops, for whoever asks why a flow fails.

use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::engine::Forwarder;
use crate::engine::packet_context::Work;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::time::Now;
use tidegate_rules::Judgement;

/// Flows whose drops are remembered. Each has one place: one flow that fails often does not push the others out.
const PLACES: usize = 256;

/// Packets of one flow that were dropped for one reason, in a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecentDrop {
    /// As they came.
    pub tuple: Tuple,
    /// The port that the last one came in by.
    pub port: PortId,
    /// Why.
    pub reason: DropReason,
    /// The rule that refused them, if one did.
    pub rule: Option<RuleId>,
    /// How many.
    pub packets: u32,
    /// When the last one came.
    pub at: Now,
}

/// What policy has said of a first packet that it refused.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Refusal {
    /// Of its flow.
    hash: u64,
    reason: DropReason,
    /// Its ends with the server that it leads to.
    pub(in crate::engine) real: Tuple,
    /// The zone that it would have left to, and the port.
    pub(in crate::engine) to: ZoneId,
    pub(in crate::engine) out: PortId,
    pub(in crate::engine) rule: Option<RuleId>,
    pub(in crate::engine) application: AppId,
}

/// The last drops of some flows.
pub(in crate::engine) struct RecentDrops {
    flows: Box<[Option<RecentDrop>]>,
    /// From policy's word until the drop is noted.
    refusal: Option<Refusal>,
}

impl Default for RecentDrops {
    fn default() -> Self {
        RecentDrops { flows: vec![None; PLACES].into(), refusal: None }
    }
}

impl RecentDrops {
    /// Policy refuses the packet that is being decided about.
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

    /// Returns what policy said, if that is why.
    #[cold]
    pub(in crate::engine) fn note(&mut self, w: &Work, reason: DropReason, now: Now) -> Option<Refusal> {
        // Refusals of packets to groups are never noted, and stay behind.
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
    /// What was dropped lately between two hosts, either way, as far as it is remembered.
    pub fn recent_drops(&self, between: [Addr; 2]) -> Vec<RecentDrop> {
        let [a, b] = between;
        let is_theirs =
            |tuple: &Tuple| matches!((tuple.src, tuple.dst), ends if ends == (a, b) || ends == (b, a));
        self.recent.flows.iter().flatten().filter(|it| is_theirs(&it.tuple)).copied().collect()
    }

    /// The same from or to one host.
    pub fn recent_drops_of(&self, host: Addr) -> Vec<RecentDrop> {
        let is_its = |it: &&RecentDrop| it.tuple.src == host || it.tuple.dst == host;
        self.recent.flows.iter().flatten().filter(is_its).copied().collect()
    }
}
