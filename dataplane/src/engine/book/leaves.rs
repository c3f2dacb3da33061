//! Computes the leaves of a multicast template (J13), which are the egress interfaces that the policy
//! permits, and the timeout and options that they share. A template is the session of a multicast stream.

use crate::addr::Tuple;
use crate::engine::Book;
use crate::names::{ClassId, ZoneId};
use crate::route::{MulticastWay, PortId, PortSet};
use crate::session::record::{WingFacts, mark};
use crate::table::{HotLine, SlotId};
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};
use tidegate_rules::{Action, Judgement, Policy};

/// The result of applying the policy to a multicast route.
pub(in crate::engine) struct Leaves {
    pub(in crate::engine) ports: PortSet,
    /// The zone and policy decision of the first permitted leaf, with the timeout, `log` and `sync` combined
    /// over all leaves. `None` if no leaf is permitted.
    pub(in crate::engine) first: Option<(ZoneId, Judgement)>,
}

/// The leaves cached in a multicast template. Multicast is never TCP, so the cache reuses the TCP sequence
/// fields of the original direction. For a template, those fields are neither replicated nor displayed.
pub(in crate::engine) struct KeptLeaves {
    pub(in crate::engine) ports: PortSet,
    /// Generation of the route snapshot from which the leaves were computed.
    pub(in crate::engine) generation: u32,
}

impl KeptLeaves {
    pub(in crate::engine) fn of(facts: &WingFacts) -> KeptLeaves {
        let ports = PortSet::from_bits(u64::from(facts.seq_max) << 32 | u64::from(facts.ack_max));
        KeptLeaves { ports, generation: facts.edge_max }
    }

    pub(in crate::engine) fn keep(self, facts: &mut WingFacts) {
        let bits = self.ports.bits();
        (facts.seq_max, facts.ack_max, facts.edge_max) = ((bits >> 32) as u32, bits as u32, self.generation);
    }
}

/// Returns true if the session's destination is a multicast group. Group addresses sort above all valid
/// source addresses, so the group is always the key's `high` address.
#[inline]
pub(in crate::engine) fn is_template(hot: &HotLine) -> bool {
    hot.high.is_multicast()
}

/// Returns the bits of [`crate::session::record::Cold::marks`] that depend only on the original-direction
/// tuple.
pub(in crate::engine) fn marks_of(tuple: &Tuple) -> u8 {
    if tuple.dst.is_multicast() { mark::MULTICAST } else { 0 }
}

impl Book {
    /// Returns the zone of a candidate egress interface, or `None` if the interface is unknown, is down or
    /// has no zone.
    pub(in crate::engine) fn leaf_zone(&self, port: PortId) -> Option<ZoneId> {
        self.routes.port(port).filter(|info| info.up)?.zone
    }

    /// Iterates over the egress interfaces that the active policy permits, with the zone and policy decision
    /// of each.
    fn permitted<'a>(
        &'a self,
        tuple: &'a Tuple,
        from: ZoneId,
        way: &MulticastWay,
    ) -> impl Iterator<Item = (PortId, ZoneId, Judgement)> + 'a {
        let outputs = way.outputs;
        self.policy.iter().flat_map(move |policy| {
            let judged = move |port| {
                let to = self.leaf_zone(port)?;
                let judgement = policy.evaluate(from, to, tuple);
                (judgement.action == Action::Permit).then_some((port, to, judgement))
            };
            outputs.iter().filter_map(judged)
        })
    }

    /// Returns true if `fits` accepts any permitted leaf of the session. Always false if the session is not a
    /// multicast template.
    pub(in crate::engine) fn any_leaf(
        &self,
        slot: SlotId,
        fits: impl Fn(ZoneId, &Judgement) -> bool,
    ) -> bool {
        let hot = self.sessions.hot(slot);
        if !is_template(hot) {
            return false;
        }
        let tuple = self.sessions.first_tuple(slot);
        let way = self.routes.multicast().find(tuple.src, tuple.dst);
        way.is_some_and(|way| self.permitted(&tuple, hot.zone[0], way).any(|(_, to, leaf)| fits(to, &leaf)))
    }

    /// Returns the leaves that the active policy permits, with their shared timeout.
    pub(in crate::engine) fn leaves(&self, tuple: &Tuple, from: ZoneId, way: &MulticastWay) -> Leaves {
        let mut leaves = Leaves { ports: PortSet::default(), first: None };
        let Some(policy) = &self.policy else { return leaves };
        for (port, to, judgement) in self.permitted(tuple, from, way) {
            leaves.ports.insert(port);
            let (_, all) = leaves.first.get_or_insert_with(|| {
                let class = policy.protocol_class(tuple.protocol);
                (to, Judgement { class, ..judgement })
            });
            all.log |= judgement.log;
            all.sync |= judgement.sync;
            all.class = longer(policy, all.class, judgement.class);
        }
        leaves
    }

    /// Returns the timeout class for a session whose rule specifies `class`. For a multicast template, this
    /// is the longest applicable timeout among its leaves on this node. For any other session, it is `class`.
    pub(in crate::engine) fn shared_class(&self, hot: &HotLine, tuple: &Tuple, class: ClassId) -> ClassId {
        let Some(policy) = self.policy.as_ref().filter(|_| is_template(hot)) else { return class };
        let recorded = longer(policy, policy.protocol_class(tuple.protocol), class);
        let way = self.routes.multicast().find(tuple.src, tuple.dst);
        let first = way.and_then(|way| self.leaves(tuple, hot.zone[0], way).first);
        first.map_or(recorded, |(_, judgement)| longer(policy, recorded, judgement.class))
    }

    /// Returns the template's current leaves on this node, or `None` if the session is not a multicast
    /// template.
    pub(in crate::engine) fn shown_leaves(&self, slot: SlotId) -> Option<PortSet> {
        let hot = self.sessions.hot(slot);
        if !is_template(hot) {
            return None;
        }
        let tuple = self.sessions.first_tuple(slot);
        let way = self.routes.multicast().find(tuple.src, tuple.dst);
        Some(way.map_or_else(PortSet::default, |way| self.leaves(&tuple, hot.zone[0], way).ports))
    }

    /// Returns `wanted`, the interface specified by a filter, if that interface is a leaf of the session.
    pub(in crate::engine) fn leaf_named(&self, slot: SlotId, wanted: Option<PortId>) -> Option<PortId> {
        wanted.filter(|port| self.shown_leaves(slot).is_some_and(|leaves| leaves.contains(*port)))
    }
}

/// Returns the longer of two timeouts: the one that a multicast stream's leaves (egress interfaces) share so
/// far, and that of one more leaf. The leaf's timeout counts only if it comes from an application (J13).
fn longer(policy: &Policy, shared: ClassId, leaf: ClassId) -> ClassId {
    let class = |id: ClassId| policy.classes().get(usize::from(id.0));
    let is_application = |c: &TimeoutClass| {
        matches!(c.source, TimeoutSource::Application | TimeoutSource::PredefinedApplication)
    };
    // The timeout `never` is longer than any other.
    let length = |id: ClassId| class(id).map_or(0, |c| c.timeout_ms.unwrap_or(u64::MAX));
    let counts = class(leaf).is_some_and(is_application) && length(leaf) > length(shared);
    if counts { leaf } else { shared }
}
