//! A cache of recent drops, for diagnosing why a flow fails.

use crate::addr::{Addr, Tuple};
use crate::drops::DropReason;
use crate::engine::Forwarder;
use crate::engine::packet_context::PacketContext;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::time::Now;
use tidegate_rules::PolicyDecision;

/// Number of cache slots. A flow hashes to a single slot, so a flow with many drops cannot evict all the
/// others.
const RECENT_DROP_CACHE_SLOTS: usize = 256;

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
    pub dropped_packets: u32,
    /// Arrival time of the last packet.
    pub last_dropped_at: Now,
}

/// The policy decision for a first packet that was denied or rejected.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct PolicyDenial {
    /// The flow hash.
    flow_hash: u64,
    reason: DropReason,
    /// The tuple after destination NAT.
    pub(in crate::engine) dnat_tuple: Tuple,
    /// The egress zone. `out_port` is the interface that the packet would have left on.
    pub(in crate::engine) to_zone: ZoneId,
    pub(in crate::engine) out_port: PortId,
    pub(in crate::engine) rule: Option<RuleId>,
    pub(in crate::engine) application: AppId,
}

/// The most recent drop of each cached flow.
pub(in crate::engine) struct RecentDrops {
    last_drop_per_flow: Box<[Option<RecentDrop>]>,
    /// Set by `set_pending_policy_denial`, and consumed when `record` records the drop.
    pending_policy_denial: Option<PolicyDenial>,
}

impl Default for RecentDrops {
    fn default() -> Self {
        RecentDrops {
            last_drop_per_flow: vec![None; RECENT_DROP_CACHE_SLOTS].into(),
            pending_policy_denial: None,
        }
    }
}

impl RecentDrops {
    /// Saves the policy decision that refuses the current packet, for the next call to `record`.
    pub(in crate::engine) fn set_pending_policy_denial(
        &mut self,
        ctx: &PacketContext,
        to_zone: ZoneId,
        out_port: PortId,
        decision: &PolicyDecision,
        reason: DropReason,
    ) {
        let (rule, application) = (decision.rule, decision.application);
        self.pending_policy_denial = Some(PolicyDenial {
            flow_hash: ctx.session_key_hash,
            reason,
            dnat_tuple: ctx.tuple,
            to_zone,
            out_port,
            rule,
            application,
        });
    }

    /// Records a drop. Returns the policy decision if the policy caused the drop.
    #[cold]
    pub(in crate::engine) fn record(
        &mut self,
        ctx: &PacketContext,
        reason: DropReason,
        now: Now,
    ) -> Option<PolicyDenial> {
        // A working limit is no failure, and would displace the real ones.
        if reason == DropReason::BandwidthLimit {
            return None;
        }
        // A multicast packet can save a decision with `set_pending_policy_denial` but never reaches `record`, so check that
        // the saved decision belongs to this packet.
        let denial = self
            .pending_policy_denial
            .take()
            .filter(|it| (it.flow_hash, it.reason) == (ctx.session_key_hash, reason));
        let (tuple, rule) = (ctx.packet.tuple, denial.and_then(|it| it.rule));
        let entry =
            self.last_drop_per_flow.get_mut(ctx.session_key_hash as usize % RECENT_DROP_CACHE_SLOTS)?;
        let previous_count =
            entry.filter(|it| (it.tuple, it.reason) == (tuple, reason)).map_or(0, |it| it.dropped_packets);
        *entry = Some(RecentDrop {
            tuple,
            port: ctx.ingress_port,
            reason,
            rule,
            dropped_packets: previous_count.saturating_add(1),
            last_dropped_at: now,
        });
        denial
    }
}

impl Forwarder {
    /// Returns the cached drops between two hosts, in either direction.
    pub fn recent_drops_between(&self, hosts: [Addr; 2]) -> Vec<RecentDrop> {
        let [a, b] = hosts;
        let is_between_hosts = |tuple: &Tuple| matches!((tuple.src, tuple.dst), addresses if addresses == (a, b) || addresses == (b, a));
        self.recent_drops
            .last_drop_per_flow
            .iter()
            .flatten()
            .filter(|it| is_between_hosts(&it.tuple))
            .copied()
            .collect()
    }

    /// Returns the cached flows with a drop at or after `since`.
    pub fn flows_dropped_since(&self, since: Now) -> Vec<Tuple> {
        let drops = self.recent_drops.last_drop_per_flow.iter().flatten();
        drops.filter(|it| it.last_dropped_at >= since).map(|it| it.tuple).collect()
    }

    /// Returns the cached drops from or to `host`.
    pub fn recent_drops_for_host(&self, host: Addr) -> Vec<RecentDrop> {
        let involves_host = |it: &&RecentDrop| it.tuple.src == host || it.tuple.dst == host;
        self.recent_drops.last_drop_per_flow.iter().flatten().filter(involves_host).copied().collect()
    }
}
