//! Computes the leaves of a multicast template (J13), which are the egress interfaces that the policy
//! permits, and the timeout and options that they share. A template is the session of a multicast stream.

use crate::addr::Tuple;
use crate::engine::state::borrowers::Evaluator;
use crate::names::{TimeoutClassId, ZoneId};
use crate::route::{MulticastRoute, PortId, PortSet};
use crate::session::Direction;
use crate::session::record::{DirectionState, cold_flag};
use crate::table::{HotLine, SlotId};
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};
use tidegate_rules::{Action, Policy, PolicyDecision};

/// The result of applying the policy to a multicast route.
pub(in crate::engine) struct MulticastLeaves {
    pub(in crate::engine) ports: PortSet,
    /// The zone and policy decision of the first permitted leaf, with the timeout, `log` and `sync` combined
    /// over all leaves. `None` if no leaf is permitted.
    pub(in crate::engine) first_permitted: Option<(ZoneId, PolicyDecision)>,
}

/// The leaves cached in a multicast template. Multicast is never TCP, so the cache reuses the TCP sequence
/// fields of the original direction. For a template, those fields are neither replicated nor displayed.
pub(in crate::engine) struct CachedLeaves {
    pub(in crate::engine) ports: PortSet,
    /// Generation of the route snapshot from which the leaves were computed.
    pub(in crate::engine) route_generation: u32,
}

impl CachedLeaves {
    pub(in crate::engine) fn load(dir_state: &DirectionState) -> CachedLeaves {
        let ports = PortSet::from_bits(u64::from(dir_state.seq_max) << 32 | u64::from(dir_state.ack_max));
        CachedLeaves { ports, route_generation: dir_state.window_right_edge }
    }

    pub(in crate::engine) fn store(self, dir_state: &mut DirectionState) {
        let bits = self.ports.bits();
        (dir_state.seq_max, dir_state.ack_max, dir_state.window_right_edge) =
            ((bits >> 32) as u32, bits as u32, self.route_generation);
    }
}

/// Returns true if the session's destination is a multicast group. Group addresses sort above all valid
/// source addresses, so the group is always the key's `high` address.
#[inline]
pub(in crate::engine) fn is_multicast_session(hot: &HotLine) -> bool {
    hot.high_addr.is_multicast()
}

/// Returns the bits of [`crate::session::record::ColdLines::flags`] that depend only on the
/// original-direction tuple.
pub(in crate::engine) fn cold_flags_for_tuple(tuple: &Tuple) -> u8 {
    if tuple.dst.is_multicast() { cold_flag::MULTICAST } else { 0 }
}

impl Evaluator<'_> {
    /// Returns the zone of a candidate egress interface, or `None` if the interface is unknown, is down or
    /// has no zone.
    pub(in crate::engine) fn leaf_zone(&self, port: PortId) -> Option<ZoneId> {
        self.routes.port(port).filter(|info| info.up)?.zone
    }

    /// Iterates over the egress interfaces that `policy` permits, with the zone and policy decision of each.
    fn permitted_multicast_egresses<'a>(
        &'a self,
        policy: Option<&'a Policy>,
        tuple: &'a Tuple,
        from: ZoneId,
        route: &MulticastRoute,
    ) -> impl Iterator<Item = (PortId, ZoneId, PolicyDecision)> + 'a {
        let outputs = route.egress_ports;
        policy.into_iter().flat_map(move |policy| {
            let evaluate_leaf = move |port| {
                let to = self.leaf_zone(port)?;
                let decision = policy.evaluate(from, to, tuple);
                (decision.action == Action::Permit).then_some((port, to, decision))
            };
            outputs.iter().filter_map(evaluate_leaf)
        })
    }

    /// Returns true if `predicate` accepts any permitted leaf of the session. Always false if the session is
    /// not a multicast template.
    pub(in crate::engine) fn any_permitted_leaf(
        &self,
        slot: SlotId,
        predicate: impl Fn(ZoneId, &PolicyDecision) -> bool,
    ) -> bool {
        let hot = self.sessions.hot(slot);
        if !is_multicast_session(hot) {
            return false;
        }
        let tuple = self.sessions.original_tuple(slot);
        let route = self.routes.multicast_routes().find(tuple.src, tuple.dst);
        let policy: Option<&Policy> = self.policy.as_deref().map(Policy::for_existing_sessions);
        route.is_some_and(|route| {
            self.permitted_multicast_egresses(policy, &tuple, hot.ingress_zones[Direction::Original], route)
                .any(|(_, to, leaf)| predicate(to, &leaf))
        })
    }

    /// Returns the leaves that the active policy permits for an existing template, with their shared timeout.
    pub(in crate::engine) fn multicast_leaves(
        &self,
        tuple: &Tuple,
        from: ZoneId,
        route: &MulticastRoute,
    ) -> MulticastLeaves {
        self.leaves_under_policy(
            self.policy.as_deref().map(Policy::for_existing_sessions),
            tuple,
            from,
            route,
        )
    }

    /// Returns the leaves that `policy` permits, with their shared timeout.
    pub(in crate::engine) fn leaves_under_policy(
        &self,
        policy: Option<&Policy>,
        tuple: &Tuple,
        from: ZoneId,
        route: &MulticastRoute,
    ) -> MulticastLeaves {
        let mut leaves = MulticastLeaves { ports: PortSet::default(), first_permitted: None };
        let Some(policy) = policy else { return leaves };
        for (port, to, decision) in self.permitted_multicast_egresses(Some(policy), tuple, from, route) {
            leaves.ports.insert(port);
            let (_, combined) = leaves.first_permitted.get_or_insert_with(|| {
                let timeout_class = policy.protocol_timeout_class(tuple.protocol);
                (to, PolicyDecision { timeout_class, ..decision })
            });
            combined.should_log |= decision.should_log;
            combined.is_replicated |= decision.is_replicated;
            combined.timeout_class =
                longer_timeout_class(policy, combined.timeout_class, decision.timeout_class);
        }
        leaves
    }

    /// Returns the timeout class for a session whose rule specifies `class`. For a multicast template, this
    /// is the longest applicable timeout among its leaves on this node. For any other session, it is `class`.
    pub(super) fn multicast_timeout_class(
        &self,
        hot: &HotLine,
        tuple: &Tuple,
        class: TimeoutClassId,
    ) -> TimeoutClassId {
        let Some(policy) = self.policy.as_ref().filter(|_| is_multicast_session(hot)) else { return class };
        let recorded = longer_timeout_class(policy, policy.protocol_timeout_class(tuple.protocol), class);
        let route = self.routes.multicast_routes().find(tuple.src, tuple.dst);
        let first_permitted = route.and_then(|route| {
            self.multicast_leaves(tuple, hot.ingress_zones[Direction::Original], route).first_permitted
        });
        first_permitted
            .map_or(recorded, |(_, decision)| longer_timeout_class(policy, recorded, decision.timeout_class))
    }

    /// Returns the template's current leaves on this node, or `None` if the session is not a multicast
    /// template.
    pub(in crate::engine) fn current_leaf_ports(&self, slot: SlotId) -> Option<PortSet> {
        let hot = self.sessions.hot(slot);
        if !is_multicast_session(hot) {
            return None;
        }
        let tuple = self.sessions.original_tuple(slot);
        let route = self.routes.multicast_routes().find(tuple.src, tuple.dst);
        Some(route.map_or_else(PortSet::default, |route| {
            self.multicast_leaves(&tuple, hot.ingress_zones[Direction::Original], route).ports
        }))
    }

    /// Returns `wanted`, the interface specified by a filter, if that interface is a leaf of the session.
    pub(in crate::engine) fn matching_leaf_port(
        &self,
        slot: SlotId,
        wanted: Option<PortId>,
    ) -> Option<PortId> {
        wanted.filter(|port| self.current_leaf_ports(slot).is_some_and(|leaves| leaves.contains(*port)))
    }
}

/// Returns the longer of two timeouts: the one that a multicast stream's leaves (egress interfaces) share so
/// far, and that of one more leaf. The leaf's timeout counts only if it comes from an application (J13).
fn longer_timeout_class(policy: &Policy, shared: TimeoutClassId, leaf: TimeoutClassId) -> TimeoutClassId {
    let class = |id: TimeoutClassId| policy.timeout_classes().get(usize::from(id.0));
    let is_application = |c: &TimeoutClass| {
        matches!(c.source, TimeoutSource::Application | TimeoutSource::PredefinedApplication)
    };
    // The timeout `never` is longer than any other.
    let timeout_ms = |id: TimeoutClassId| class(id).map_or(0, |c| c.timeout_ms.unwrap_or(u64::MAX));
    let is_leaf_longer = class(leaf).is_some_and(is_application) && timeout_ms(leaf) > timeout_ms(shared);
    if is_leaf_longer { leaf } else { shared }
}
