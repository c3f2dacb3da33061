//! The world around a pair: two lines, what lies behind them, and the routes that the probes produce.

use super::*;
use crate::engine::tests::nat::parse_output;
use crate::engine::tests::park::drain_outbox;
use tidegate_health::uplink::{TICK_MS, UplinkHealth, UplinkMonitor, is_healthiest, is_selected};

pub(super) const PROVIDERS: [Neighbour; 2] = [ProviderA, ProviderB];
/// A server that admits only provider A.
pub(super) const PARTNER: [&str; 2] = ["203.0.113.8", "2001:db8:ffff::8"];
/// A server that admits only provider B.
pub(super) const TRUNK: [&str; 2] = ["203.0.113.6", "2001:db8:ffff::6"];
/// A private network at the end of line B.
pub(super) const HEAD_OFFICE: [&str; 2] = ["10.30.0.5", "fd81:30::5"];
/// Untranslated hosts, whose addresses only provider A carries, and both providers.
pub(super) const SINGLE_HOMED: [&str; 2] = ["198.18.7.1", "2001:db8:7::1"];
pub(super) const DUAL_HOMED: [&str; 2] = ["198.18.7.2", "2001:db8:7::2"];
pub(super) const FAULT_START_MS: u64 = 4_000;
pub(super) const HOLD_S: u32 = 10;
/// A fault of this duration outlasts the run.
pub(super) const LASTING_MS: u64 = 1_000_000;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Fault {
    Silence,
    NoCarrier,
    LosesAllProbes,
    LosesHalfOfProbes,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Nodes {
    OneActive,
    /// The standby takes over just after the fault has begun.
    Switchover,
    /// The providers send to the other node.
    Asymmetric,
}

/// The table of a rule that sends `HOST` through provider B.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum RuleTable {
    /// The operator has added the route.
    Static,
    /// It is the uplink's `table`.
    OfUplink,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) scenario: Scenario,
    /// `None` if other software maintains the routes. Only the route then shows that a line is back, so it has no hold time.
    pub(super) keep_sessions: Option<&'static str>,
    pub(super) shares_load: bool,
    pub(super) nodes: Nodes,
    pub(super) faulty_line: Neighbour,
    pub(super) fault: Fault,
    pub(super) fault_ms: u64,
    pub(super) rule: Option<RuleTable>,
}

impl Plan {
    pub(super) fn draw(choices: &mut Choices) -> Plan {
        use Fault::*;
        let Features { scenario, keep_sessions, .. } = choices.features();
        let fault = choices.pick(&[Silence, NoCarrier, LosesAllProbes, LosesHalfOfProbes]);
        let fault_ms = choices.pick(&[2_000, 4_000, 5_250, 8_000, 25_000, LASTING_MS]);
        Plan {
            scenario,
            keep_sessions,
            shares_load: choices.pick(&[false, false, true]) && keep_sessions.is_some(),
            nodes: choices.pick(&[Nodes::OneActive, Nodes::Switchover, Nodes::Asymmetric]),
            faulty_line: choices.pick(&[ProviderA, ProviderA, ProviderB]),
            fault,
            fault_ms: if fault == LosesHalfOfProbes { LASTING_MS } else { fault_ms },
            rule: choices
                .pick(&[None, None, Some(RuleTable::Static), Some(RuleTable::OfUplink)])
                .filter(|it| *it == RuleTable::Static || keep_sessions.is_some()),
        }
    }

    fn policy(&self) -> String {
        let zone = if self.scenario.0 == OneZone { "outside" } else { "backup" };
        let uplinks = self.keep_sessions.map(uplink_tables).unwrap_or_default();
        format!(
            "[[source_nat]]\nname = 'routed'\nsource = '198.18.7.0/24'\naddress = 'keep'\n\
             [[source_nat]]\nname = 'private'\nto = '{zone}'\ndestination = '10.30.0.0/16'\naddress = 'keep'\n\
             {}{PORT_FORWARD}{}",
            features::with_nat64(self.scenario.1),
            if self.shares_load { uplinks.replace("priority = 2", "priority = 1") } else { uplinks },
        )
    }
}

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) site: Site,
    pub(super) now_ms: u64,
    pub(super) routes_changed_at_ms: u64,
    monitors: [UplinkMonitor; 2],
    /// The health for which the nodes have routes.
    pub(super) health: [UplinkHealth; 2],
    active_node: u16,
}

impl World {
    pub(super) fn new(plan: Plan) -> World {
        let (site, health) = (Site::pair(plan.scenario.0, &plan.policy()), [UplinkHealth::Up; 2]);
        let monitors = health.map(UplinkMonitor::new);
        let mut world =
            World { plan, site, now_ms: 0, routes_changed_at_ms: 0, monitors, health, active_node: 1 };
        world.install_routes();
        world
    }

    fn fault_on(&self, line: Neighbour) -> Option<Fault> {
        let is_now = (FAULT_START_MS..FAULT_START_MS + self.plan.fault_ms).contains(&self.now_ms);
        (is_now && line == self.plan.faulty_line).then_some(self.plan.fault)
    }

    pub(super) fn is_dead(&self, line: Neighbour) -> bool {
        matches!(self.fault_on(line), Some(Fault::Silence | Fault::NoCarrier))
    }

    /// Returns true if a packet that leaves by `line` reaches its destination.
    pub(super) fn delivers(&self, line: Neighbour, src: Addr, dst: Addr) -> bool {
        let is_source_accepted = DUAL_HOMED.map(ip).contains(&src)
            || line == ProviderA && SINGLE_HOMED.map(ip).contains(&src)
            || features::provider_networks(line).iter().any(|it| it.contains(&src.to_ip()));
        !self.is_dead(line)
            && match HEAD_OFFICE.map(ip).contains(&dst) {
                true => line == ProviderB,
                false => {
                    is_source_accepted
                        && !if line == ProviderA { TRUNK } else { PARTNER }.map(ip).contains(&dst)
                }
            }
    }

    pub(super) fn tick(&mut self) {
        self.site.wait_ms(TICK_MS);
        self.now_ms += TICK_MS;
        let (faults, now_us) = (PROVIDERS.map(|it| self.fault_on(it)), self.now_ms * 1_000);
        for (monitor, fault) in self.monitors.iter_mut().zip(faults) {
            if fault == Some(Fault::NoCarrier) {
                monitor.tick_without_probe(UplinkHealth::Unusable, None);
            } else if let Some(sequence) = monitor.tick(now_us)
                && fault.is_none_or(|it| it == Fault::LosesHalfOfProbes && sequence % 2 == 0)
            {
                monitor.record_reply(sequence, 0, self.plan.keep_sessions.map_or(0, |_| HOLD_S), now_us);
                monitor.update_is_lossy(self.plan.keep_sessions.is_some(), now_us);
            }
        }
        let health = self.monitors.each_ref().map(UplinkMonitor::health);
        if std::mem::replace(&mut self.health, health) != health {
            self.install_routes();
        }
        if self.plan.nodes == Nodes::Switchover && self.now_ms == FAULT_START_MS + 1_000 {
            self.active_node = 2;
            self.site.switch_over_to(2);
        }
    }

    fn selected(&self, health: [UplinkHealth; 2]) -> Vec<Neighbour> {
        let all = [(health[0], 1), (health[1], 2 - u8::from(self.plan.shares_load))];
        (0..2).filter(|n| is_selected(all[*n], all.into_iter())).map(|n| PROVIDERS[n]).collect()
    }

    fn rule_table_has_route(&self, health: [UplinkHealth; 2]) -> bool {
        self.plan.rule.is_some_and(|table| match table {
            RuleTable::Static => health[1] != UplinkHealth::Unusable,
            RuleTable::OfUplink => is_healthiest(health[1], health.into_iter()),
        })
    }

    /// Returns the line of the best route that `health` would give to a flow.
    pub(super) fn best_line(&self, health: [UplinkHealth; 2], flow: &Tuple) -> Neighbour {
        let (family, routes) = (self.plan.scenario.2, &self.site.cluster.nodes[0].engine.shard_state.routes);
        let hops: Vec<_> = self.selected(health).iter().map(|it| it.next_hop(family)).collect();
        let has_private_route = flow.dst == ip(HEAD_OFFICE[family]) && health[1] != UplinkHealth::Unusable;
        let port = routes.best_hop(&hops, routes.flow_hash(&features::routed(*flow))).unwrap().port;
        let follows_rule = flow.src == ip(HOST[family]) && self.rule_table_has_route(health);
        if has_private_route || follows_rule || port == Some(WAN2) { ProviderB } else { ProviderA }
    }

    fn install_routes(&mut self) {
        let (plan, selected) = (self.plan, self.selected(self.health));
        let is_unplugged = |line: &Neighbour| self.fault_on(*line) == Some(Fault::NoCarrier);
        let (unplugged, plugged): (Vec<_>, Vec<_>) = PROVIDERS.into_iter().partition(is_unplugged);
        self.site.down_port = unplugged.first().map(|it| it.port());
        self.routes_changed_at_ms = self.now_ms;
        let has_rule_route = self.rule_table_has_route(self.health);
        for node in [1, 2] {
            self.site.install_snapshot(node, |builder| {
                network::add_default_routes(builder, &selected, &plugged);
                if has_rule_route {
                    let family = plan.scenario.2;
                    features::add_rules(builder, family, vec![ip(HOST[family]).to_ip().into()], ProviderB);
                }
                for (host, via) in [(SINGLE_HOMED, Lan), (DUAL_HOMED, Lan), (HEAD_OFFICE, ProviderB)] {
                    if !unplugged.contains(&via) {
                        let family = plan.scenario.2;
                        builder.add_route(
                            ip(host[family]).to_ip().into(),
                            Route::Via(vec![via.next_hop(family)]),
                        );
                    }
                }
                for (line, monitor) in
                    PROVIDERS.into_iter().zip(&self.monitors).filter(|_| plan.keep_sessions.is_some())
                {
                    network::declare_uplinks(builder, &[line], !monitor.has_failed());
                }
            });
        }
    }

    /// Passes a packet through the pair. Returns where it leaves, and its tuple there.
    pub(super) fn forward(
        &mut self,
        from: Neighbour,
        tuple: Tuple,
        (flags, seq, ack): Segment,
    ) -> Option<(Neighbour, Tuple)> {
        let mut frame = frames::transport(&tuple, flags, (seq, ack), if flags & PSH == 0 { "" } else { "x" });
        frame[..12].copy_from_slice(&[port_mac(from.port()).0, from.mac().0].concat());
        let node = if from != Lan && self.plan.nodes == Nodes::Asymmetric { 2 } else { self.active_node };
        let (verdict, frame) = self.site.cluster.node(node).process(from.port(), frame);
        // NAT64 forwards through the outbox.
        let sent = match verdict {
            Verdict::Transmit(port) => Some((port, frame)),
            Verdict::Consumed => drain_outbox(self.site.cluster.node(node)).pop(),
            _ => None,
        };
        self.site.cluster.replicate();
        self.site.collect_generated();
        let (port, frame) = sent?;
        Some((Neighbour::receiving(port, &frame)?, parse_output(&frame).tuple))
    }
}
