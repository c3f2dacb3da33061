//! Probes one uplink in one address family.

use super::echo::Pinger;
use super::family_name;
use super::sources::ProbeSources;
use crate::core::NodeCore;
use crate::node::Node;
use std::net::IpAddr;
use std::time::Instant;
use tidegate_api::{ServiceState, UplinkState, UplinkStatus, UplinkTable};
use tidegate_health::uplink::{TICKS_PER_S, UplinkHealth, UplinkMonitor};
use tidegate_netlink::{ForwardingState, PortState, UplinkHop, UplinkRouteSpec, loosen_reverse_path_filter};
use tidegate_rules::Uplink;

/// An uplink keeps its sessions for this long while its service starts or fails.
const SERVICE_OUTAGE_TICKS_MAX: u32 = 30 * TICKS_PER_S;

/// The reason why an uplink cannot be probed, and the health that follows from it.
type Obstacle = (UplinkHealth, String);

pub(super) struct UplinkProbe {
    pub(super) settings: Uplink,
    /// The kernel's error at the last attempt to install the uplink's route.
    pub(super) route_error: Option<String>,
    monitor: UplinkMonitor,
    pinger: Option<Pinger>,
    /// The reason why the uplink cannot be probed.
    obstacle: Option<String>,
    is_echo_outstanding: bool,
    has_had_reply: bool,
    own_address: Option<IpAddr>,
    has_had_reply_to_own_address: bool,
    ticks: u32,
    /// For how long the uplink's service should have run on this node, and has not worked.
    service_outage_ticks: u32,
    started_at: Instant,
}

impl UplinkProbe {
    pub(super) fn new(settings: Uplink, core: &NodeCore, kernel: &ForwardingState) -> UplinkProbe {
        let was_down =
            find_hop(&settings, core, kernel).is_some_and(|(_, hop)| kernel.uplink_routes.is_demoted(hop));
        UplinkProbe {
            settings,
            route_error: None,
            monitor: UplinkMonitor::new(if was_down { UplinkHealth::Silent } else { UplinkHealth::Unknown }),
            pinger: None,
            obstacle: None,
            is_echo_outstanding: false,
            has_had_reply: false,
            own_address: None,
            has_had_reply_to_own_address: false,
            ticks: 0,
            service_outage_ticks: 0,
            started_at: Instant::now(),
        }
    }

    pub(super) fn label(&self) -> String {
        format!("uplink {} ({})", self.settings.name, family_name(self.settings.gateway.is_ipv6()))
    }

    pub(super) fn own_health(&self) -> UplinkHealth {
        self.monitor.health()
    }

    pub(super) fn health_and_priority(&self) -> (UplinkHealth, u8) {
        (self.monitor.effective_health(), self.settings.priority)
    }

    /// Returns false while the uplink waits for its first answer.
    pub(super) fn has_result(&self) -> bool {
        self.obstacle.is_some() || self.monitor.health() != UplinkHealth::Unknown
    }

    pub(super) fn end_hold(&mut self) {
        self.monitor.end_hold();
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }

    fn pinged_hosts(&self) -> &[IpAddr] {
        if self.settings.targets.is_empty() {
            std::slice::from_ref(&self.settings.gateway)
        } else {
            &self.settings.targets
        }
    }

    pub(super) fn tick(&mut self, node: &Node, kernel: &ForwardingState) {
        self.ticks = self.ticks.wrapping_add(1);
        self.obstacle = self.send_due_probes(node, kernel).err().map(|(health, obstacle)| {
            let on_peers = node.redundancy.readiness_comparison().uplink_on_peers(&self.label());
            self.monitor.tick_without_probe(health, on_peers);
            obstacle
        });
    }

    fn check_service(&mut self, state: Option<ServiceState>) -> Result<(), Obstacle> {
        let is_in_outage =
            state.is_some_and(|it| it != ServiceState::Standby) && !self.monitor.health().is_probe_result();
        self.service_outage_ticks =
            if is_in_outage { self.service_outage_ticks.saturating_add(1) } else { 0 };
        match state {
            None | Some(ServiceState::Running) => Ok(()),
            // An unknown uplink would attract new flows after each restart.
            Some(ServiceState::Starting | ServiceState::Failed)
                if self.monitor.health() == UplinkHealth::Silent =>
            {
                Err((UplinkHealth::Silent, "no target answers, and its service is restarting".to_owned()))
            }
            Some(ServiceState::Starting) => {
                Err((UplinkHealth::Stopped, "its service is starting".to_owned()))
            }
            Some(_) => Err((UplinkHealth::Stopped, "its service is not running on this node".to_owned())),
        }
    }

    fn send_due_probes(&mut self, node: &Node, kernel: &ForwardingState) -> Result<(), Obstacle> {
        let (core, name) = (&*node.core, self.settings.port.clone());
        let (port, hop, link) = find_hop(&self.settings, core, kernel)
            .and_then(|(port, hop)| Some((port, hop, port.link.as_ref().filter(|link| link.oper_up)?)))
            .ok_or_else(|| (UplinkHealth::Unusable, format!("port {name} is down or missing")))?;
        if let Some(error) = &self.route_error {
            return Err((UplinkHealth::Unusable, format!("the kernel refuses the gateway: {error}")));
        }
        self.check_service(core.followers.state_behind(&link.name))?;
        let ProbeSources { own, is_own_doubtful, active_virtual, has_virtual_address } =
            ProbeSources::find(&self.settings, port, node, kernel);
        self.has_had_reply_to_own_address &= std::mem::replace(&mut self.own_address, own) == own;
        if own.or(active_virtual).is_none() {
            // IPv6 can be routed with only a link-local address.
            let can_forward = hop.gateway.is_ipv6() || has_virtual_address;
            let health = if can_forward { UplinkHealth::Unknown } else { UplinkHealth::Stopped };
            return Err((health, format!("this node has no address on port {name} to probe from")));
        }
        self.open_pinger(hop, &link.name, node)?;
        let (gateway, has_targets) = ((port.id, hop.gateway.into()), !self.settings.targets.is_empty());
        // Some gateways ignore pings.
        let counts_arp = !has_targets && !kernel.static_neighbours.contains_key(&gateway);
        let is_own_enough =
            own.is_some() && (!is_own_doubtful || counts_arp || self.has_had_reply_to_own_address);
        let sources = [own, active_virtual.filter(|_| !is_own_enough)];
        if !is_own_enough && active_virtual.is_none() {
            return self
                .await_first_reply(sources, "only the active node has a public address to probe from");
        }
        if !(has_targets || counts_arp || self.has_had_reply) {
            return self.await_first_reply(
                sources,
                "the gateway has a static neighbour entry, and has never answered a ping",
            );
        }
        if let Some(sequence) = self.monitor.tick(self.now_us()) {
            self.send_round(sources, sequence);
            if std::mem::replace(&mut self.is_echo_outstanding, true) && counts_arp {
                core.neighbour_resolver.request_probe(port.id, hop.gateway.into());
                if kernel.neighbour_macs.contains_key(&gateway) {
                    self.monitor.record_answer(self.settings.hold_s);
                    self.monitor.update_is_lossy(false, self.now_us());
                }
            }
        }
        Ok(())
    }

    fn open_pinger(&mut self, hop: UplinkHop, interface: &str, node: &Node) -> Result<(), Obstacle> {
        let cannot = |action, error| (UplinkHealth::Unknown, format!("cannot {action}: {error}"));
        if hop.gateway.is_ipv4() {
            loosen_reverse_path_filter(interface).map_err(|error| cannot("set rp_filter to 2", error))?;
        }
        if self.pinger.as_ref().is_none_or(|it| it.hop != hop) {
            let replies = node.worker_event_handler.probe_replies.subscribe();
            self.pinger = Some(Pinger::open(hop, replies).map_err(|error| cannot("open a socket", error))?);
        }
        Ok(())
    }

    /// Sends probes whose silence proves nothing, for the given reason.
    fn await_first_reply(&self, sources: [Option<IpAddr>; 2], reason: &str) -> Result<(), Obstacle> {
        if self.ticks % TICKS_PER_S == 1 {
            self.send_round(sources, u16::MAX);
        }
        Err((UplinkHealth::Unknown, reason.to_owned()))
    }

    fn send_round(&self, sources: [Option<IpAddr>; 2], sequence: u16) {
        let Some(pinger) = &self.pinger else { return };
        for source in sources.into_iter().flatten() {
            self.pinged_hosts().iter().for_each(|host| pinger.send(source, *host, sequence));
        }
    }

    /// Records replies until it is cancelled. Returns at once if the uplink has never been probed.
    pub(super) async fn receive_replies(&mut self) {
        while let Some(pinger) = &mut self.pinger {
            let reply = pinger.receive().await;
            if let Some(target) = self.pinged_hosts().iter().position(|host| *host == reply.sender) {
                (self.is_echo_outstanding, self.has_had_reply) = (false, true);
                self.has_had_reply_to_own_address |= reply.is_to_own_address;
                self.monitor.record_reply(reply.sequence, target, self.settings.hold_s, self.now_us());
                self.monitor.update_is_lossy(!self.settings.targets.is_empty(), self.now_us());
            }
        }
    }

    /// Returns `None` if the interface cannot have routes.
    pub(super) fn route(
        &self,
        index: u32,
        is_selected: bool,
        is_healthiest: bool,
        core: &NodeCore,
        kernel: &ForwardingState,
    ) -> Option<UplinkRouteSpec> {
        let (port, hop) = find_hop(&self.settings, core, kernel)?;
        Some(UplinkRouteSpec {
            hop,
            index,
            weight: self.settings.weight,
            is_selected,
            table: self.settings.table.filter(|_| is_healthiest),
            is_recovering: self.monitor.effective_health() == UplinkHealth::Recovering,
            has_failed: self.monitor.has_failed() || self.service_outage_ticks >= SERVICE_OUTAGE_TICKS_MAX,
            source: kernel.own_address_near(port.id, hop.gateway).map(|it| it.addr()),
            needs_onlink: !port.addresses.iter().any(|subnet| subnet.contains(&hop.gateway)),
        })
    }

    pub(super) fn status(&self, in_use: bool, is_healthiest: bool) -> UplinkStatus {
        let Uplink { name, port, gateway, targets, .. } = &self.settings;
        let (state, reason) = match self.monitor.health() {
            UplinkHealth::Up => (UplinkState::Up, None),
            UplinkHealth::Lossy => (UplinkState::Up, Some("it loses many packets")),
            UplinkHealth::Stopped | UplinkHealth::Unknown => (UplinkState::Unknown, Some("no answer yet")),
            UplinkHealth::Recovering => {
                (UplinkState::Down, Some("it answers again, and returns after its hold time"))
            }
            _ if targets.is_empty() => (UplinkState::Down, Some("the gateway does not answer")),
            _ => (UplinkState::Down, Some("no target answers")),
        };
        let latency_ms = self.monitor.latency_us().map(|us| us as f64 / 1_000.0);
        UplinkStatus {
            name: name.to_string(),
            family: family_name(gateway.is_ipv6()).to_owned(),
            port: port.to_string(),
            gateway: *gateway,
            state,
            reason: self.obstacle.as_deref().or(reason).map(str::to_owned),
            table: self.settings.table.map(|id| UplinkTable { id, has_route: is_healthiest }),
            in_use: in_use && self.monitor.health() != UplinkHealth::Stopped,
            latency_ms,
            loss_percent: self
                .monitor
                .loss_percent(self.now_us())
                .filter(|_| latency_ms.is_some() || !targets.is_empty()),
        }
    }
}

/// Returns the uplink's port and next hop, if its interface exists and is administratively up.
fn find_hop<'k>(
    uplink: &Uplink,
    core: &NodeCore,
    kernel: &'k ForwardingState,
) -> Option<(&'k PortState, UplinkHop)> {
    let port = kernel.ports.get(core.config.ports.iter().position(|port| *port.name == *uplink.port)?)?;
    let link = port.link.as_ref().filter(|link| link.admin_up)?;
    Some((port, UplinkHop { ifindex: link.ifindex, gateway: uplink.gateway }))
}
