//! Tells what a candidate policy would have done with a flow that has just started on some node.
//!
//! Two engines without sessions decide the flow again, one under each policy. If the one with the active policy takes
//! the path that was recorded, the other one's decision is the answer. Otherwise the flow depends on something that
//! they lack, such as another node's route or a full-cone mapping, and is judged between its recorded zones.

use crate::addr::Tuple;
use crate::drops::DropReason;
use crate::engine::state::evaluate::is_dnat_flow;
use crate::engine::{
    Engine, EngineConfig, EngineError, FlowOutcome, FlowPrediction, FlowQuery, FlowStep, Surroundings,
};
use crate::fragment::FragmentConfig;
use crate::group::VirtualAddresses;
use crate::names::{RuleId, ZoneId};
use crate::route::{PortId, RouteSnapshot};
use crate::time::Now;
use std::sync::Arc;
use tidegate_rules::{
    Action, AddressListSnapshot, Flow, NatRules, NodePorts, Policy, ScheduleTime, TimedRules,
};

/// A flow for which a node has created a session.
#[derive(Clone, Copy, Debug)]
pub struct StartedFlow {
    /// The ingress interface, if this node has one of that name.
    pub ingress: Option<PortId>,
    pub zones: [ZoneId; 2],
    /// The session's original tuple.
    pub tuple: Tuple,
    /// The same with the server's real address and port, after NAT64 and destination NAT.
    pub real: Tuple,
    pub is_alg_child: bool,
}

/// What a policy does with a new flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PreviewVerdict {
    Permitted,
    /// Denied by this rule, or by default.
    Denied(Option<RuleId>),
    /// Kept from its server for a reason other than the rules.
    Dropped(DropReason),
}

/// Compares a candidate policy with the active one. Both must be compiled with the zone IDs that the routes have.
pub struct FlowPreview {
    active: Engine,
    candidate: Engine,
    time: ScheduleTime,
}

impl FlowPreview {
    /// Call [`FlowPreview::update`] before the first flow.
    pub fn new(
        active: &Policy,
        candidate: &Policy,
        routes: &Arc<RouteSnapshot>,
        surroundings: &Surroundings,
    ) -> Result<FlowPreview, EngineError> {
        let engine = |policy: &Policy| -> Result<Engine, EngineError> {
            let mut engine: Engine =
                Engine::temporary(Arc::new(policy.at_time(None)), Arc::default(), routes)?;
            engine.shard_state.set_surroundings(surroundings.clone());
            Ok(engine)
        };
        Ok(FlowPreview { active: engine(active)?, candidate: engine(candidate)?, time: None })
    }

    /// Sets the circumstances of the next flows. This costs little if nothing has changed.
    pub fn update(
        &mut self,
        time: ScheduleTime,
        lists: &Arc<AddressListSnapshot>,
        routes: &Arc<RouteSnapshot>,
    ) {
        for state in [&mut self.active.shard_state, &mut self.candidate.shard_state] {
            if !Arc::ptr_eq(&state.activation.address_lists, lists) {
                state.set_address_lists(lists.clone());
            }
            if !Arc::ptr_eq(&state.routes, routes) {
                state.set_routes(routes.clone());
            }
            if let Some(policy) = state.policy.clone().filter(|_| time != self.time) {
                state.switch_timed_rules(&policy.at_time(time), Now(0));
            }
        }
        self.time = time;
    }

    /// Returns the candidate's verdict. There is none for an FTP data connection, which follows its control connection,
    /// or for any other flow that the active policy would not permit now.
    pub fn judge(&self, flow: &StartedFlow) -> Option<PreviewVerdict> {
        if flow.is_alg_child {
            return None;
        }
        if self.candidate.admits_to_virtual_service(flow) {
            return Some(PreviewVerdict::Permitted);
        }
        if let Some(query) = self.query_that_repeats(flow) {
            let prediction: FlowPrediction = self.candidate.predict(&query)?;
            let is_translated: bool =
                prediction.steps.iter().any(|it| matches!(it, FlowStep::Translation(_)));
            // An address that exists only through translation may still have a route, but no server.
            let needs_translation: bool = flow.real.is_nat64()
                || query.tuple != flow.tuple
                || flow.real != flow.tuple
                    && self
                        .active
                        .nat_rules()
                        .is_some_and(|nat| nat.is_static_public_address(flow.tuple.dst));
            return Some(match verdict_of(&prediction) {
                PreviewVerdict::Permitted if needs_translation && !is_translated => {
                    PreviewVerdict::Dropped(if flow.real.is_nat64() {
                        DropReason::Nat64Refused
                    } else {
                        DropReason::NatMismatch
                    })
                }
                PreviewVerdict::Permitted if self.loses_public_source(&query, &prediction) => {
                    PreviewVerdict::Dropped(DropReason::NatMismatch)
                }
                verdict => verdict,
            });
        }
        (self.active.judge_in_recorded_zones(flow) == PreviewVerdict::Permitted)
            .then(|| self.changed_translation(flow).map(PreviewVerdict::Dropped))
            .map(|dropped| dropped.unwrap_or_else(|| self.candidate.judge_in_recorded_zones(flow)))
    }

    /// Returns the flow's first packet, if the active policy forwards it here as it was recorded.
    fn query_that_repeats(&self, flow: &StartedFlow) -> Option<FlowQuery> {
        // A session does not show IPv6 prefix translation. See `is_dnat_flow`.
        let public =
            self.active.nat_rules().and_then(|nat| nat.prefix_nat_to_public(flow.zones[0], flow.tuple.dst));
        let tuple: Tuple = Tuple { dst: public.unwrap_or(flow.tuple.dst), ..flow.tuple };
        let query = FlowQuery { tuple, ingress: flow.ingress?, is_source_port_assumed: true };
        let prediction: FlowPrediction = self.active.predict(&query)?;
        (verdict_of(&prediction) == PreviewVerdict::Permitted
            && prediction.steps.contains(&FlowStep::Zones(flow.zones))
            && (flow.real == tuple || prediction.steps.contains(&FlowStep::Translation(flow.real))))
        .then_some(query)
    }

    /// Returns true if the candidate would send the flow to a public server from a private address, which no reply
    /// reaches, while the active policy gives it a public one.
    fn loses_public_source(&self, query: &FlowQuery, candidate: &FlowPrediction) -> bool {
        let new_source = |prediction: &FlowPrediction| {
            prediction.steps.iter().find_map(|step| match step {
                FlowStep::PublicSource(source) => Some(*source),
                _ => None,
            })
        };
        candidate.outcome == FlowOutcome::Forwarded
            && new_source(candidate).is_none()
            && !query.tuple.src.is_public()
            && query.tuple.dst.is_public()
            && self.active.predict(query).and_then(|it| new_source(&it)).is_some_and(|it| it.is_public())
    }

    /// Returns a reason if the candidate's NAT would not take the flow to the same server.
    fn changed_translation(&self, flow: &StartedFlow) -> Option<DropReason> {
        let real = |engine: &Engine| {
            let state = &engine.shard_state;
            state.nat.tuple_after_dnat(&state.routes, flow.zones[0], flow.tuple)
        };
        let is_full_cone =
            |engine: &Engine| engine.nat_rules().is_some_and(|it| it.is_full_cone(flow.tuple.dst));
        let nat64_entry =
            || self.candidate.nat_rules()?.nat64().first_match(flow.zones, flow.tuple.dst, &flow.real);
        if flow.real.is_nat64() && nat64_entry().is_none() {
            return Some(DropReason::Nat64Refused);
        }
        (real(&self.active) != real(&self.candidate)
            || is_full_cone(&self.active)
                && !is_full_cone(&self.candidate)
                && flow.real != real(&self.active))
        .then_some(DropReason::NatMismatch)
    }
}

fn verdict_of(prediction: &FlowPrediction) -> PreviewVerdict {
    let decision = prediction.steps.iter().find_map(|step| match step {
        FlowStep::Rule(decision) => Some(decision),
        _ => None,
    });
    match (decision, prediction.outcome) {
        (Some(decision), _) if decision.action != Action::Permit => PreviewVerdict::Denied(decision.rule),
        // A packet makes the node resolve its neighbour, and no policy brings an interface down.
        (_, FlowOutcome::Forwarded)
        | (Some(_), FlowOutcome::Dropped(DropReason::NeighbourUnresolved | DropReason::PortDown)) => {
            PreviewVerdict::Permitted
        }
        (_, FlowOutcome::Dropped(reason)) => PreviewVerdict::Dropped(reason),
        (_, FlowOutcome::VpnGateway | FlowOutcome::AnsweredPing | FlowOutcome::ThisNode) => {
            PreviewVerdict::Dropped(DropReason::ForThisNode)
        }
    }
}

impl Engine {
    /// Creates a small engine that enforces `policy`, for questions about new flows.
    pub fn temporary(
        policy: Arc<Policy>,
        lists: Arc<AddressListSnapshot>,
        routes: &Arc<RouteSnapshot>,
    ) -> Result<Engine, EngineError> {
        let config = EngineConfig {
            shard_index: 0,
            shard_count: 1,
            session_capacity: 1_024,
            hash_key: [1, 2],
            node_id: 0,
            incarnation: 0,
            extra_replica_slots: 0,
            icmp_errors_per_s: 1,
            fragment_config: FragmentConfig { max_datagrams: 1, ..FragmentConfig::default() },
        };
        let addresses = VirtualAddresses::of_groups(policy.groups(), |name| {
            Some(routes.ports().find(|port| *port.name == *name)?.id)
        });
        let mut engine: Engine = Engine::new(config, routes.clone())?;
        engine.shard_state.set_address_lists(lists);
        engine.set_policy(policy);
        engine.forwarder.set_virtual_addresses(&mut engine.shard_state, Arc::new(addresses));
        Ok(engine)
    }

    fn predict(&self, query: &FlowQuery) -> Option<FlowPrediction> {
        self.forwarder.predict_flow(&self.shard_state, query, Now(0))
    }

    fn nat_rules(&self) -> Option<&NatRules> {
        self.shard_state.nat.nat_rules().map(|nat| &**nat)
    }

    /// The kernel takes such a flow before any engine sees it, and the `services` of the client's zone decide.
    fn admits_to_virtual_service(&self, flow: &StartedFlow) -> bool {
        let Some(policy) = &self.shard_state.policy else { return false };
        let (Some(service), Some(services)) =
            (policy.virtual_service_for(&flow.tuple), policy.zone_services(flow.zones[0]))
        else {
            return false;
        };
        let local: Tuple = Tuple { dst_port: service.local_port, ..flow.tuple };
        services.find_permitting(&NodePorts::default(), &local).is_some()
    }

    fn judge_in_recorded_zones(&self, flow: &StartedFlow) -> PreviewVerdict {
        let Some(policy) = &self.shard_state.policy else { return PreviewVerdict::Denied(None) };
        let is_dnat: bool = is_dnat_flow(self.nat_rules(), flow.zones[0], &flow.tuple, &flow.real);
        let flow = Flow { zones: flow.zones, tuple: &flow.real, is_dnat, addressed: &flow.tuple.dst };
        let decision = policy.evaluate_with_timed_rules(flow, TimedRules::Active);
        match decision.action {
            Action::Permit => PreviewVerdict::Permitted,
            _ => PreviewVerdict::Denied(decision.rule),
        }
    }
}
