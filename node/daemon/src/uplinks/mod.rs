//! Probes the policy's uplinks, maintains their default routes, and reports their state
//! (`docs/internals/health.md#uplinks`).

mod echo;
mod lost_routes;
mod probe;
mod sources;

pub(crate) use echo::PROBE_MARK;

use crate::core::NodeCore;
use crate::core::journal::event;
use crate::core::problems::ProblemRegistry;
use crate::node::Node;
use futures::future::join_all;
use lost_routes::LostRouteDetector;
use probe::UplinkProbe;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::UplinkState;
use tidegate_health::condition::Condition;
use tidegate_health::uplink::{TICK_MS, UplinkHealth, is_healthiest, is_selected};
use tidegate_netlink::ForwardingState;
use tidegate_rules::Uplink;
use tokio::time::{Instant, sleep_until, timeout_at};

fn family_name(is_v6: bool) -> &'static str {
    if is_v6 { "IPv6" } else { "IPv4" }
}

/// Never returns.
pub(crate) async fn maintain_uplinks(node: Arc<Node>) {
    let (core, problems): (&NodeCore, &ProblemRegistry) = (&node.core, &node.problems);
    let (mut uplinks, mut lost_routes) = (Uplinks::default(), LostRouteDetector::default());
    loop {
        let next_tick = Instant::now() + Duration::from_millis(TICK_MS);
        // Until the node has a policy, the routes of the previous run stay.
        if let Some(active) = core.policy.active_policy().filter(|_| core.kernel_mirror.status().in_sync) {
            let kernel = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
            uplinks.follow_policy(&active.policy_file.uplinks, core, &kernel);
            uplinks.probes.iter_mut().for_each(|probe| probe.tick(&node, &kernel));
            uplinks.end_hold_of_selected();
            problems.replace(Condition::UplinkRoutes, &uplinks.update_routes(core, &kernel).await);
            problems.replace(Condition::UplinkTableUnused, &uplinks.unused_tables(&kernel));
            uplinks.publish(core, problems);
            problems.replace(Condition::DefaultRouteLost, &lost_routes.tick(core, &kernel));
        }
        drop(
            timeout_at(next_tick, join_all(uplinks.probes.iter_mut().map(UplinkProbe::receive_replies)))
                .await,
        );
        sleep_until(next_tick).await;
    }
}

#[derive(Default)]
struct Uplinks {
    /// In the order of the policy.
    probes: Vec<UplinkProbe>,
    /// The text of each uplink's last event, by its label.
    announced_states: BTreeMap<String, String>,
}

impl Uplinks {
    /// An uplink keeps its history for as long as its next hop stays the same.
    fn follow_policy(&mut self, declared: &[Uplink], core: &NodeCore, kernel: &ForwardingState) {
        let mut earlier = std::mem::take(&mut self.probes);
        for uplink in declared {
            let is_same = |it: &mut UplinkProbe| {
                it.settings.port == uplink.port && it.settings.gateway == uplink.gateway
            };
            let mut probe = earlier
                .extract_if(.., is_same)
                .next()
                .unwrap_or_else(|| UplinkProbe::new(uplink.clone(), core, kernel));
            probe.settings.clone_from(uplink);
            self.probes.push(probe);
        }
    }

    fn family(&self, is_v6: bool) -> impl Iterator<Item = &UplinkProbe> {
        self.probes.iter().filter(move |it| it.settings.gateway.is_ipv6() == is_v6)
    }

    fn is_selected(&self, probe: &UplinkProbe) -> bool {
        let family = self.family(probe.settings.gateway.is_ipv6());
        is_selected(probe.health_and_priority(), family.map(UplinkProbe::health_and_priority))
    }

    fn is_healthiest(&self, probe: &UplinkProbe) -> bool {
        let family = self.family(probe.settings.gateway.is_ipv6());
        is_healthiest(probe.health_and_priority().0, family.map(|it| it.health_and_priority().0))
    }

    fn end_hold_of_selected(&mut self) {
        let selected: Vec<_> = self.probes.iter().map(|it| self.is_selected(it)).collect();
        self.probes
            .iter_mut()
            .zip(selected)
            .filter(|(_, is_selected)| *is_selected)
            .for_each(|(it, _)| it.end_hold());
    }

    /// Returns the problems that do not concern a single uplink.
    async fn update_routes(&mut self, core: &NodeCore, kernel: &ForwardingState) -> Vec<String> {
        let route = |probe: &UplinkProbe| {
            let index =
                self.family(probe.settings.gateway.is_ipv6()).position(|it| it.settings == probe.settings)?;
            probe.route(index as u32, self.is_selected(probe), self.is_healthiest(probe), core, kernel)
        };
        let routes: Vec<_> = self.probes.iter().map(route).collect();
        let installable: Vec<_> = routes.iter().flatten().copied().collect();
        let errors = kernel.uplink_routes.update_to(&installable).await;
        let error_of =
            |hop| errors.iter().find(|(failed, _)| *failed == hop).map(|(_, error)| error.to_string());
        for (probe, route) in self.probes.iter_mut().zip(routes) {
            probe.route_error = route.and_then(|it| error_of(Some(it.hop)));
        }
        let overrides = [(false, "ip"), (true, "ip -6")].into_iter().filter_map(|(is_v6, command)| {
            let metric = self.family(is_v6).next().and(kernel.uplink_routes.overriding_metric(is_v6))?;
            Some(format!(
                "another {} default route overrides the policy's uplinks; run `{command} route del default \
                 metric {metric}`, and remove the route from the network configuration",
                family_name(is_v6)
            ))
        });
        let table_overrides = self.probes.iter().filter_map(|probe| {
            let (table, gateway) = (probe.settings.table?, probe.settings.gateway);
            let metric: u32 = kernel.uplink_routes.overriding_metric_in(table, gateway)?;
            Some(format!(
                "another default route in table {table} keeps the hosts of {} from falling back; run `ip{} route \
                 del default table {table} metric {metric}`, and remove the route from the network configuration",
                probe.label(),
                if gateway.is_ipv6() { " -6" } else { "" }
            ))
        });
        overrides
            .chain(table_overrides)
            .chain(error_of(None).map(|error| format!("cannot update the uplinks' routes: {error}")))
            .collect()
    }

    /// Describes each uplink's table that no rule selects. A rule in one of its address families suffices.
    fn unused_tables(&self, kernel: &ForwardingState) -> Vec<String> {
        let uplinks = || self.probes.iter().filter_map(|it| Some((it.settings.table?, &it.settings)));
        let mut unused: BTreeMap<u32, &Uplink> = uplinks().collect();
        for (table, uplink) in uplinks() {
            if kernel.routes.selected_tables.contains(&(table, uplink.gateway.is_ipv6())) {
                unused.remove(&table);
            }
        }
        unused
            .iter()
            .map(|(table, it)| format!("no `ip rule` selects table {table} of uplink {}", it.name))
            .collect()
    }

    /// Updates the status and the conditions, and records an event for each change.
    fn publish(&mut self, core: &NodeCore, problems: &ProblemRegistry) {
        let statuses: Vec<_> =
            self.probes.iter().map(|it| it.status(self.is_selected(it), self.is_healthiest(it))).collect();
        self.announced_states.retain(|known, _| self.probes.iter().any(|it| it.label() == *known));
        let (mut with_backup, mut without_backup, mut lossy) = (Vec::new(), Vec::new(), Vec::new());
        let is_down = |probe: &UplinkProbe| probe.health_and_priority().0.is_down();
        for (probe, status) in self.probes.iter().zip(&statuses).filter(|(probe, _)| is_down(probe)) {
            let cause = status.reason.as_deref().filter(|_| status.state == UplinkState::Down);
            let has_backup: bool = !self.family(status.gateway.is_ipv6()).all(is_down);
            if has_backup { &mut with_backup } else { &mut without_backup }.push(format!(
                "{} is down: {}",
                probe.label(),
                cause.unwrap_or("it has failed another node's probes")
            ));
        }
        for (probe, status) in self.probes.iter().zip(&statuses).filter(|(probe, _)| probe.has_result()) {
            let is_lossy: bool = probe.own_health() == UplinkHealth::Lossy;
            let event_type: String = if is_lossy { "lossy".to_owned() } else { status.state.to_string() };
            let text = format!("{} is {event_type}", probe.label());
            lossy.extend(is_lossy.then(|| text.clone()));
            let cause = status.reason.clone().unwrap_or_default();
            if self.announced_states.insert(probe.label(), text.clone()).as_ref() != Some(&text) {
                core.journal.record(event::uplink_changed(&event_type, text, &cause));
            }
        }
        problems.replace(Condition::UplinkLossy, &lossy);
        problems.replace(Condition::UplinkDown, &with_backup);
        problems.replace(Condition::AllUplinksDown, &without_backup);
        core.uplinks.store(Arc::new(statuses));
        let results = self.probes.iter().map(|it| (it.label(), it.own_health()));
        core.probe_results.store(Arc::new(results.filter(|(_, it)| it.is_probe_result()).collect()));
    }
}
