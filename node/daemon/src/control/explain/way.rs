//! Traces a flow's first packet through one node. Makes the same decisions as the engines, in the same order,
//! and describes each step.

use super::addresses;
use super::itself::{Entry, OwnEnd};
use super::listed;
use tidegate_api::{ExplainStep, Explanation};
use tidegate_dataplane::addr::{Addr, ICMP_ECHO_PORT, Mac, Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::names::{Names, ZoneId};
use tidegate_dataplane::route::{PortId, PortInfo, Resolution, Route, RouteKey, Snapshot, TUNNEL_PORT};
use tidegate_rules::{Action, Group, Judgement, NatAddress, Policy, PolicyFile};
use tidegate_sync::cluster::lists::AddressLists;

/// The label of the step that reports that this node is the flow's sender.
pub(super) const SENDER: &str = "sender";

/// The node state that a trace depends on.
pub(super) struct Way<'a> {
    pub(super) routes: &'a Snapshot,
    pub(super) names: &'a Names,
    pub(super) policy: &'a Policy,
    /// The current address lists. No history of them is kept.
    pub(super) lists: &'a AddressLists,
    /// The parsed source of `policy`.
    pub(super) file: &'a PolicyFile,
    /// Local state that applies if the flow is addressed to this node.
    pub(super) own_end: &'a OwnEnd,
    /// True if this node or another live node has no free session slots except those reserved for critical
    /// sessions.
    pub(super) is_full: bool,
    /// True if this node does not enforce the committed policy yet, and therefore refuses new flows.
    pub(super) is_behind: bool,
    /// The source address's session count, as tracked for `limits.sessions_per_source`.
    pub(super) of_source: u32,
    /// True if `policy` is an earlier revision. The trace then ends after rule evaluation, without the steps
    /// for the neighbour, the session limits and source NAT.
    pub(super) is_past: bool,
}

/// The result of the egress route lookup.
struct Hop<'a> {
    port: &'a PortInfo,
    next_hop: Addr,
    zone: Option<ZoneId>,
    /// The next hop's MAC address, or `None` if it is unresolved.
    mac: Option<Mac>,
}

/// Signals that the trace has reached its outcome early.
struct Stopped;

/// The interface and address of a neighbour whose MAC address is unresolved, if any.
pub(super) type MissingNeighbour = Option<(PortId, Addr)>;

#[derive(Default)]
struct Steps {
    found: Explanation,
    missing: MissingNeighbour,
}

impl Steps {
    fn add(&mut self, about: &str, says: impl Into<String>) {
        self.found.steps.push(ExplainStep { about: about.to_owned(), says: says.into(), fails: false });
    }

    fn fail(&mut self, about: &str, says: impl Into<String>) {
        self.add(about, says);
        self.found.steps.iter_mut().last().into_iter().for_each(|step| step.fails = true);
    }

    fn drop(&mut self, about: &str, says: impl Into<String>, reason: DropReason) -> Stopped {
        self.fail(about, says);
        self.dropped(reason.name())
    }

    fn dropped(&mut self, reason: &str) -> Stopped {
        self.found.drop_reason = Some(reason.to_owned());
        self.ends("dropped")
    }

    fn is_for_node(&mut self, says: String) -> Stopped {
        self.add("route", says);
        self.ends("local")
    }

    fn ends(&mut self, outcome: &str) -> Stopped {
        self.found.outcome = outcome.to_owned();
        Stopped
    }
}

impl Way<'_> {
    /// Traces the first packet of a flow that arrives on `input`. If `input` is `None`, the interface of the
    /// route back to the source is assumed.
    pub(super) fn of(&self, tuple: &Tuple, input: Option<PortId>) -> (Explanation, MissingNeighbour) {
        let mut steps = Steps::default();
        steps.found.outcome = "forwarded".to_owned();
        steps.found.revision = Some(self.policy.revision());
        let _ = self.follow(tuple, input, &mut steps);
        (steps.found, steps.missing)
    }

    fn follow(&self, tuple: &Tuple, input: Option<PortId>, steps: &mut Steps) -> Result<(), Stopped> {
        if self.routes.is_local(tuple.src) {
            let says = "this node's own address; policy rules do not apply to packets that the node itself \
                        sends";
            steps.add(SENDER, format!("{} is {says}", tuple.src));
            return Err(steps.ends("local"));
        }
        if self.is_for_kernel(tuple) {
            return Err(self.arrives(tuple, input, steps));
        }
        if self.group_of(tuple.dst).is_none()
            && let Some(reason) = addresses::refused(tuple)
        {
            return Err(steps.drop("addresses", reason.describe().trim(), reason));
        }
        let is_asked = input.is_some();
        let (input, from) = self.comes_in(tuple, input, steps)?;
        let real = self.real(tuple, from, steps)?;
        if !is_asked && real == *tuple && self.are_together(tuple, input) {
            let says = format!(
                "{} is on the same subnet as the source, so the packet does not pass through the firewall",
                tuple.dst
            );
            steps.add("route", says);
            return Err(steps.ends("direct"));
        }
        let Hop { port, next_hop, zone, mac } = self.leads_to(&real, input, steps)?;
        let Some(to) = zone.and_then(|zone| self.zone(zone)) else {
            let says = format!("egress interface {} is not in any zone, so the packet is dropped", port.name);
            return Err(steps.drop("zones", says, DropReason::NoZone));
        };
        steps.add("zones", format!("{} -> {}", self.names_zone(from), self.names_zone(to)));
        if self.is_behind {
            let says = "this node refuses new flows until it has activated the cluster's latest policy";
            return Err(steps.drop("policy", says, DropReason::PolicyBehind));
        }
        let judgement = self.judge((&real, real != *tuple), [from, to], steps)?;
        if self.is_past {
            return Ok(());
        }
        match mac {
            Some(mac) => steps.add("neighbour", format!("{next_hop} is at {mac}")),
            None => {
                steps.missing = Some((port.id, next_hop));
                let says = format!(
                    "cannot resolve the MAC address of {next_hop} on interface {}: no ARP or NDP reply",
                    port.name
                );
                return Err(steps.drop("neighbour", says, DropReason::NeighbourUnresolved));
            }
        }
        if self.is_full && !judgement.critical {
            let says = "the session table is full, so new sessions are refused; `tidegate top` shows which \
                hosts have the most sessions";
            return Err(steps.drop("table", says, DropReason::TableReserved));
        }
        let most = self.policy.limits().sessions_per_source;
        if most > 0 && self.of_source >= most {
            let says = format!(
                "too many sessions from {}: it has {}, and the limit is {most} \
                 (`limits.sessions_per_source`)",
                tuple.src, self.of_source
            );
            return Err(steps.drop("table", says, DropReason::SourceLimit));
        }
        self.leaves_as(&real, [from, to], steps);
        Ok(())
    }

    /// Returns true if the first packet is addressed to this node and goes to the kernel instead of the
    /// engines. If NAT uses the interface addresses, IPv4 TCP and UDP go to the kernel only for DHCP replies
    /// and for ports on which a program is listening.
    fn is_for_kernel(&self, tuple: &Tuple) -> bool {
        let is_lease = tuple.protocol == proto::UDP && tuple.dst_port == 68;
        let is_shared = tuple.dst.is_v4()
            && matches!(tuple.protocol, proto::TCP | proto::UDP)
            && self.policy.nat().is_some_and(|nat| nat.shares_interfaces());
        self.routes.is_local(tuple.dst) && (!is_shared || is_lease || self.own_end.is_awaited)
    }

    /// Traces a flow that is addressed to the node itself.
    fn arrives(&self, tuple: &Tuple, input: Option<PortId>, steps: &mut Steps) -> Stopped {
        let back = RouteKey { src: tuple.dst, dst: tuple.src, input: None };
        let port = match input.map_or_else(|| self.routes.resolve(&back, 0), Self::by) {
            Resolution::Way { port, .. } => self.routes.port(port),
            // The route uses an interface that is not configured as a `[[port]]`.
            Resolution::No(DropReason::NoRoute) if self.routes.route(&back).is_some() => None,
            Resolution::No(reason) => return Self::nothing_leads_back(tuple, reason, steps),
        };
        let zone =
            port.and_then(|port| self.routes.zone_of(port, tuple.src)).and_then(|zone| self.zone(zone));
        let zone = zone.map(|zone| self.names_zone(zone));
        match (port, zone) {
            (Some(port), Some(zone)) => {
                steps.add("comes_in", format!("interface {}, zone {zone}", port.name))
            }
            (Some(port), None) => {
                steps.add(
                    "comes_in",
                    format!(
                        "interface {} is not in any zone, so no `services` list restricts access",
                        port.name
                    ),
                );
            }
            (None, _) => steps.add(
                "comes_in",
                "`services` lists do not restrict this packet, because it arrives on an interface that is \
                 not a [[port]]",
            ),
        }
        steps.add("route", format!("{} is a local address of this node", tuple.dst));
        if let Err(stopped) = self.unless_blocked(&Tuple { dst: tuple.src, ..*tuple }, steps) {
            return stopped;
        }
        if let Some(zone) = zone {
            match self.own_end.entry(self.file, zone, tuple) {
                Entry::Unlimited => {
                    steps.add("services", format!("access to this node from zone {zone} is not restricted"))
                }
                Entry::Always => steps.add(
                    "services",
                    "cluster traffic from other members is always allowed, and so are DHCP replies",
                ),
                Entry::By(service) => {
                    steps.add(
                        "services",
                        format!("allowed by `{service}` in the `services` list of zone {zone}"),
                    );
                }
                Entry::Refused => {
                    let says = format!(
                        "no entry in the `services` list of zone {zone} allows this traffic from {}",
                        tuple.src
                    );
                    steps.fail("services", says);
                    return steps.dropped("service");
                }
            }
        }
        if matches!(tuple.protocol, proto::TCP | proto::UDP) && !self.own_end.is_awaited {
            steps.fail(
                "program",
                format!("no process on this node is listening on destination port {}", tuple.dst_port),
            );
        }
        steps.ends("local")
    }

    /// Returns true if both endpoints are directly connected to interface `port`, so that they need no
    /// gateway. Tunnel clients always go through this node.
    fn are_together(&self, tuple: &Tuple, port: PortId) -> bool {
        let is_near = |src, dst| {
            let way = self.routes.resolve(&RouteKey { src, dst, input: None }, 0);
            matches!(way, Resolution::Way { port: by, next_hop, .. } if by == port && next_hop == dst)
        };
        port != TUNNEL_PORT && is_near(tuple.src, tuple.dst) && is_near(tuple.dst, tuple.src)
    }

    /// Returns the redundancy group that has `address` as a virtual address.
    fn group_of(&self, address: Addr) -> Option<&Group> {
        let has = |group: &&Group| group.addresses.iter().any(|(_, its)| Addr::from(*its) == address);
        self.policy.groups().iter().find(has)
    }

    /// Traces a flow that is addressed to a virtual address.
    fn ends_at(&self, group: &Group, tuple: &Tuple, from: ZoneId, steps: &mut Steps) -> Stopped {
        let Tuple { src, dst, dst_port, protocol, .. } = *tuple;
        let is_tunnel = self.policy.gateway_place().is_some_and(|place| {
            place.group == group.id && place.has_port(dst_port) && protocol == proto::UDP
        });
        let is_ping = matches!(protocol, proto::ICMP | proto::ICMPV6) && dst_port == ICMP_ECHO_PORT;
        let says = |what: &str| format!("{dst} is a virtual address, and {what}");
        if is_tunnel {
            return steps.is_for_node(says("the packet goes to the VPN gateway on the active node"));
        }
        if is_ping && self.policy.answers_ping(from, src) {
            return steps.is_for_node(says("the active node answers pings to it"));
        }
        if !is_ping && self.policy.nat().is_some_and(|nat| nat.gives_out(dst)) {
            let says = says(
                "no port forwarding rule matches the packet. The packet is dropped unless it belongs to an \
                 existing session",
            );
            return steps.drop("translation", says, DropReason::NatMismatch);
        }
        let says = match is_ping {
            true => says(&format!(
                "the `services` list of zone {} does not allow ping from {src}",
                self.names_zone(from)
            )),
            false => says("only ping and VPN traffic are accepted on virtual addresses"),
        };
        steps.drop("route", says, DropReason::VirtualAddress)
    }

    /// Builds a resolution for an explicitly given ingress interface, in place of the reverse route lookup.
    fn by(port: PortId) -> Resolution {
        Resolution::Way { port, next_hop: Addr::default(), egress: None }
    }

    fn nothing_leads_back(tuple: &Tuple, reason: DropReason, steps: &mut Steps) -> Stopped {
        let says = format!(
            "the trace cannot determine the ingress interface without a usable route back to the source \
             {}; specify the interface with `--interface`",
            tuple.src
        );
        steps.drop("comes_in", says, reason)
    }

    /// Determines the ingress interface and its zone.
    fn comes_in(
        &self,
        tuple: &Tuple,
        input: Option<PortId>,
        steps: &mut Steps,
    ) -> Result<(PortId, ZoneId), Stopped> {
        let back = RouteKey { src: tuple.dst, dst: tuple.src, input: None };
        let port = match input.map_or_else(|| self.routes.resolve(&back, 0), Self::by) {
            Resolution::Way { port, .. } => port,
            Resolution::No(reason) => return Err(Self::nothing_leads_back(tuple, reason, steps)),
        };
        let Some(info) = self.routes.port(port) else {
            return Err(steps.drop(
                "comes_in",
                "Tidegate has not attached to the ingress interface yet, so it cannot forward the packet",
                DropReason::PortDown,
            ));
        };
        if !info.up {
            return Err(steps.drop(
                "comes_in",
                format!("interface {} is down", info.name),
                DropReason::PortDown,
            ));
        }
        match self.routes.zone_of(info, tuple.src).and_then(|zone| self.zone(zone)) {
            Some(zone) => {
                steps.add("comes_in", format!("interface {}, zone {}", info.name, self.names_zone(zone)));
                Ok((port, zone))
            }
            None => {
                let says = format!(
                    "interface {} is not in any zone of the policy, so the packet is dropped",
                    info.name
                );
                Err(steps.drop("comes_in", says, DropReason::NoZone))
            }
        }
    }

    /// Applies destination NAT and prefix translation, and returns the tuple with the server's real address.
    /// Stops the trace if the destination after translation is a virtual address, a local address or a public
    /// NAT address.
    fn real(&self, tuple: &Tuple, from: ZoneId, steps: &mut Steps) -> Result<Tuple, Stopped> {
        let nat = self.policy.nat().filter(|_| tuple.dst.is_v4());
        let is_own = nat.is_some_and(|nat| nat.shares_interfaces()) && self.routes.is_local(tuple.dst);
        let real = nat.and_then(|nat| nat.destination(from, tuple, is_own)).map(|real| real.tuple);
        if let Some(real) = real {
            steps.add(
                "translation",
                format!(
                    "destination NAT translates {} to {}",
                    end(tuple.dst, tuple.dst_port),
                    end(real.dst, real.dst_port)
                ),
            );
        }
        let inward =
            self.policy.nat().and_then(|nat| nat.inward(tuple.dst)).map(|dst| Tuple { dst, ..*tuple });
        if let Some(host) = inward {
            steps.add(
                "translation",
                format!("prefix translation maps {} to the internal address {}", tuple.dst, host.dst),
            );
        }
        let real = real.or(inward).unwrap_or(*tuple);
        if let Some(group) = self.group_of(real.dst) {
            return Err(self.ends_at(group, &real, from, steps));
        }
        if nat.is_some_and(|nat| nat.gives_out(real.dst)) {
            let says = format!(
                "{} is a public NAT address, and no port forwarding rule matches the packet",
                real.dst
            );
            return Err(steps.drop("translation", says, DropReason::NatMismatch));
        }
        if is_own && real == *tuple {
            let says = format!(
                "{} is a local address of this node, but no process is listening on port {} and no port \
                 forwarding rule matches the packet",
                real.dst, real.dst_port
            );
            return Err(steps.drop("translation", says, DropReason::NatMismatch));
        }
        if self.routes.is_local(real.dst) {
            let says = format!(
                "NAT translates the destination to {}, this node's own address; port forwarding to the node \
                 itself is not supported",
                real.dst
            );
            return Err(steps.drop("route", says, DropReason::ForThisNode));
        }
        Ok(real)
    }

    /// Looks up the egress route.
    fn leads_to(&self, real: &Tuple, input: PortId, steps: &mut Steps) -> Result<Hop<'_>, Stopped> {
        let key = RouteKey { src: real.src, dst: real.dst, input: Some(input) };
        let (port, next_hop, egress) = match self.routes.resolve(&key, 0) {
            Resolution::Way { port, next_hop, egress } => (port, next_hop, egress),
            Resolution::No(reason) => {
                return Err(steps.drop(
                    "route",
                    format!("cannot reach {}: {}", real.dst, reason.describe().trim()),
                    reason,
                ));
            }
        };
        let Some(info) = self.routes.port(port).filter(|info| info.up) else {
            let says = format!("the route to {} uses an interface that is down", real.dst);
            return Err(steps.drop("route", says, DropReason::PortDown));
        };
        let by = if next_hop == real.dst { String::new() } else { format!(", next hop {next_hop}") };
        let others = match self.routes.route(&key) {
            Some(Route::Via(hops)) if hops.len() > 1 => {
                format!("; the route has {} ECMP next hops, so this flow may use another one", hops.len())
            }
            _ => String::new(),
        };
        let back = if port == input && port != TUNNEL_PORT {
            "; the packet leaves by its ingress interface (hairpin routing, which is supported)"
        } else {
            ""
        };
        steps.add("route", format!("interface {}{by}{others}{back}", info.name));
        let egress = egress.and_then(|id| self.routes.egress(id));
        let zone = egress.map_or(self.routes.zone_of(info, real.dst), |egress| egress.zone);
        Ok(Hop { port: info, next_hop, zone, mac: egress.map(|egress| egress.dst_mac) })
    }

    fn unless_blocked(&self, flow: &Tuple, steps: &mut Steps) -> Result<(), Stopped> {
        listed::block(self.lists, &[flow.src, flow.dst])
            .map_or(Ok(()), |says| Err(steps.drop("block", says, DropReason::Blocked)))
    }

    fn judge(
        &self,
        (real, is_dnat): (&Tuple, bool),
        [from, to]: [ZoneId; 2],
        steps: &mut Steps,
    ) -> Result<Judgement, Stopped> {
        self.unless_blocked(real, steps)?;
        let judgement = self.policy.evaluate_dnat(from, to, real, is_dnat);
        let revision = self.policy.revision();
        let rule = judgement.rule.and_then(|id| self.policy.rules().iter().find(|rule| rule.id == id));
        let Some(rule) = rule else {
            let (from, to) = (self.names_zone(from), self.names_zone(to));
            let says = format!(
                "no rule from zone {from} to zone {to} matches (policy revision {revision}): denied \
                 by default"
            );
            return Err(steps.drop("rule", says, DropReason::PolicyDefault));
        };
        let name = format!("{}/{}/{}", rule.from, rule.to, rule.name);
        let action = match judgement.action {
            Action::Permit => "permit",
            Action::Deny => "deny",
            Action::Reject => "reject",
        };
        let listed = listed::entries(self.file, self.lists, rule, real);
        let says = format!("{name}, line {} of revision {revision}: {action}{listed}", rule.line);
        (steps.found.rule, steps.found.line) = (Some(name), Some(rule.line));
        match judgement.action {
            Action::Permit => {
                steps.add("rule", says);
                Ok(judgement)
            }
            Action::Deny => Err(steps.drop("rule", says, DropReason::PolicyDeny)),
            Action::Reject => Err(steps.drop("rule", says, DropReason::PolicyReject)),
        }
    }

    fn leaves_as(&self, real: &Tuple, [from, to]: [ZoneId; 2], steps: &mut Steps) {
        let Some(nat) = self.policy.nat() else { return };
        if !real.src.is_v4() {
            let seen = nat.outward(to, real.src);
            return seen
                .into_iter()
                .for_each(|seen| steps.add("leaves_as", format!("source address translated to {seen}")));
        }
        let says = match (nat.own_address(to, real.src), nat.source(from, to, real)) {
            (Some(own), _) => format!("source address translated to {own}"),
            (None, NatAddress::Keep) => return,
            (None, NatAddress::Interface) => {
                "source address translated to the address of the egress interface".to_owned()
            }
            (None, NatAddress::Group) => {
                "source address translated to a virtual address on the egress interface".to_owned()
            }
            (None, NatAddress::Pool(pool)) => match nat.pool(pool) {
                Some(pool) if pool.count() == 1 => {
                    format!("source address translated to {}", pool.address(0))
                }
                Some(pool) => {
                    format!(
                        "source address translated to one of {} pool addresses, such as {}",
                        pool.count(),
                        pool.address(0)
                    )
                }
                None => return,
            },
        };
        steps.add("leaves_as", says);
    }

    /// Maps an interface's zone ID, which comes from the daemon's name table, to the policy's ID for the same
    /// zone.
    fn zone(&self, zone: ZoneId) -> Option<ZoneId> {
        let name = self.names.zone_name(zone);
        self.policy.zones().iter().find(|zone| *zone.name == *name).map(|zone| zone.id)
    }

    /// Returns the name for one of the policy's zone IDs.
    fn names_zone(&self, zone: ZoneId) -> &str {
        self.policy.zones().iter().find(|it| it.id == zone).map_or("?", |zone| &zone.name)
    }
}

/// Formats an address and port. A port of 0 is omitted.
pub(super) fn end(address: Addr, port: u16) -> String {
    match (address.to_ip(), port) {
        (ip, 0) => ip.to_string(),
        (ip, port) => std::net::SocketAddr::new(ip, port).to_string(),
    }
}

#[cfg(test)]
#[path = "way_tests.rs"]
mod tests;
