//! Probes one uplink in one address family.

use super::echo::Pinger;
use super::family_name;
use crate::core::NodeCore;
use std::net::IpAddr;
use std::time::Instant;
use tidegate_api::{ServiceState, UplinkState, UplinkStatus};
use tidegate_health::uplink::{UplinkHealth, UplinkMonitor};
use tidegate_netlink::{ForwardingState, PortState, UplinkHop, UplinkRouteSpec, loosen_reverse_path_filter};
use tidegate_rules::Uplink;

pub(super) struct UplinkProbe {
    pub(super) settings: Uplink,
    /// The kernel's error at the last attempt to install the uplink's route.
    pub(super) route_error: Option<String>,
    monitor: UplinkMonitor,
    pinger: Option<Pinger>,
    /// The reason why the uplink cannot be probed.
    obstacle: Option<String>,
    is_echo_outstanding: bool,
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
            started_at: Instant::now(),
        }
    }

    pub(super) fn health_and_priority(&self) -> (UplinkHealth, u8) {
        (self.monitor.health(), self.settings.priority)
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

    pub(super) fn tick(&mut self, core: &NodeCore, kernel: &ForwardingState) {
        self.obstacle = self.send_due_probes(core, kernel).err().map(|(health, obstacle)| {
            (self.monitor, self.pinger) = (UplinkMonitor::new(health), None);
            obstacle
        });
    }

    fn send_due_probes(
        &mut self,
        core: &NodeCore,
        kernel: &ForwardingState,
    ) -> Result<(), (UplinkHealth, String)> {
        let name = &self.settings.port;
        let (port, hop, link) = find_hop(&self.settings, core, kernel)
            .and_then(|(port, hop)| Some((port, hop, port.link.as_ref().filter(|link| link.oper_up)?)))
            .ok_or_else(|| (UplinkHealth::Unusable, format!("port {name} is down or missing")))?;
        if let Some(error) = &self.route_error {
            return Err((UplinkHealth::Unusable, format!("the kernel refuses the gateway: {error}")));
        }
        match core.followers.state_behind(&link.name) {
            None | Some(ServiceState::Running) => {}
            Some(ServiceState::Starting) => {
                return Err((UplinkHealth::Stopped, "its service is starting".to_owned()));
            }
            Some(_) => {
                return Err((UplinkHealth::Stopped, "its service is not running on this node".to_owned()));
            }
        }
        let source = source_address(port, hop.gateway, kernel).ok_or_else(|| {
            // IPv6 can be routed with only a link-local address.
            let can_forward = hop.gateway.is_ipv6() || has_virtual_address(core, name);
            let health = if can_forward { UplinkHealth::Unknown } else { UplinkHealth::Stopped };
            (health, format!("this node has no address on port {name} to probe from"))
        })?;
        let cannot = |action, error| (UplinkHealth::Unknown, format!("cannot {action}: {error}"));
        if source.is_ipv4() {
            loosen_reverse_path_filter(&link.name).map_err(|error| cannot("set rp_filter to 2", error))?;
        }
        let pinger = match self.pinger.take().filter(|it| (it.hop, it.source) == (hop, source)) {
            Some(pinger) => pinger,
            None => Pinger::open(hop, source).map_err(|error| cannot("open a socket", error))?,
        };
        if let Some(sequence) = self.monitor.tick(self.now_us()) {
            self.pinged_hosts().iter().for_each(|host| pinger.send(*host, sequence));
            // Some gateways ignore pings.
            if std::mem::replace(&mut self.is_echo_outstanding, true) && self.settings.targets.is_empty() {
                core.neighbour_resolver.request_probe(port.id, hop.gateway.into());
                if kernel.neighbour_macs.contains_key(&(port.id, hop.gateway.into())) {
                    self.monitor.record_answer(self.settings.hold_s);
                }
            }
        }
        self.pinger = Some(pinger);
        Ok(())
    }

    /// Records replies until it is cancelled. Returns at once if the uplink cannot be probed.
    pub(super) async fn receive_replies(&mut self) {
        while let Some(pinger) = &self.pinger {
            let reply = pinger.receive().await;
            if let Some(target) = self.pinged_hosts().iter().position(|host| *host == reply.sender) {
                self.is_echo_outstanding = false;
                self.monitor.record_reply(reply.sequence, target, self.settings.hold_s, self.now_us());
            }
        }
    }

    /// Returns `None` if the interface cannot have routes.
    pub(super) fn route(
        &self,
        index: u32,
        is_selected: bool,
        core: &NodeCore,
        kernel: &ForwardingState,
    ) -> Option<UplinkRouteSpec> {
        let (port, hop) = find_hop(&self.settings, core, kernel)?;
        Some(UplinkRouteSpec {
            hop,
            index,
            weight: self.settings.weight,
            is_selected,
            is_down: self.monitor.health().is_down(),
            source: source_address(port, hop.gateway, kernel),
            needs_onlink: !port.addresses.iter().any(|subnet| subnet.contains(&hop.gateway)),
        })
    }

    pub(super) fn status(&self, in_use: bool) -> UplinkStatus {
        let Uplink { name, port, gateway, targets, .. } = &self.settings;
        let (state, reason) = match self.monitor.health() {
            UplinkHealth::Up => (UplinkState::Up, None),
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

fn has_virtual_address(core: &NodeCore, port: &str) -> bool {
    core.policy.active_policy().is_some_and(|active| {
        let mut addresses = active.policy.groups().iter().flat_map(|group| &group.virtual_addresses);
        addresses.any(|(name, address)| **name == *port && address.is_ipv4())
    })
}

/// Returns one of the node's addresses on the port, preferably in the gateway's subnet.
fn source_address(port: &PortState, gateway: IpAddr, kernel: &ForwardingState) -> Option<IpAddr> {
    let subnets = kernel.source_addresses.iter().filter(|(id, _)| *id == port.id).map(|(_, subnet)| subnet);
    let best =
        subnets.filter(|it| it.addr().is_ipv6() == gateway.is_ipv6()).min_by_key(|it| !it.contains(&gateway));
    best.map(|subnet| subnet.addr())
}
