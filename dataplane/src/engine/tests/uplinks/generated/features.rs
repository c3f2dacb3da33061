//! The features that a generated site combines, and the policy and routes that follow from them.

use super::*;
use crate::route::{RoutingAction, RoutingRule, TableId};
use crate::splitmix;
use ipnet::IpNet;

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Routing {
    BackupLine,
    LoadSharing,
    /// A routing rule sends `HOST` through provider A.
    RuleForHost,
    /// A longer prefix leads to `REMOTE` through provider A.
    RouteForService,
    /// Provider B has a route only in a table that its addresses select.
    TableForProvider,
    /// Provider A has failed its probes.
    PreferB,
    OnlyB,
    /// A routing rule sends `HOST` through a VPN router on the LAN.
    VpnRouter,
    /// A specific route through provider B has replaced the route to `ROUTED_HOST`.
    Summary,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Event {
    Nothing,
    Switchover,
    /// Provider A stops answering, and its route gets a worse metric.
    ProviderAFallsSilent,
    ProviderAFails,
    ProviderAReturns,
    VpnRouteAppears,
    BriefSummaryRoute,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Features {
    pub(super) scenario: Scenario,
    pub(super) routing: Routing,
    /// The uplinks' `keep_sessions`, or `None` if they are not declared.
    pub(super) keep_sessions: Option<&'static str>,
    pub(super) protocol: u8,
    /// The key of every zone.
    pub(super) reverse_path: Option<bool>,
    pub(super) is_active_active: bool,
    /// True if every packet outruns the record of its session.
    pub(super) is_replication_slow: bool,
    pub(super) event: Event,
    /// Decides whose session wins if both nodes create one for a flow.
    pub(super) gateway_node: u16,
}

/// Draws the values of the features from a seed.
pub(super) struct Choices {
    state: u64,
    /// The index of each chosen value, and the number of alternatives.
    pub(super) made: Vec<(usize, usize)>,
}

impl Choices {
    pub(super) fn new(seed: u64) -> Choices {
        Choices { state: seed, made: Vec::new() }
    }

    pub(super) fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        self.state = splitmix::next_output(self.state);
        let index = self.state as usize % values.len();
        self.made.push((index, values.len()));
        values[index]
    }

    pub(super) fn features(&mut self) -> Features {
        use {Event::*, Routing::*};
        Features {
            scenario: self.pick(&[
                (OneZone, GROUP_NAT_TO_PROVIDERS, V4),
                (TwoZones, GROUP_NAT_TO_PROVIDERS, V4),
                (TwoZones, POOL_NAT, V4),
                (TwoZones, PREFIX_NAT, V6),
            ]),
            routing: self.pick(&[BackupLine, LoadSharing, RuleForHost, RouteForService, TableForProvider]),
            protocol: self.pick(&[proto::TCP, proto::UDP]),
            reverse_path: self.pick(&[None, Some(false), Some(true)]),
            is_active_active: self.pick(&[false, true]),
            is_replication_slow: self.pick(&[false, true]),
            event: self.pick(&[
                Nothing,
                Switchover,
                ProviderAFails,
                ProviderAFallsSilent,
                ProviderAReturns,
                VpnRouteAppears,
                BriefSummaryRoute,
            ]),
            gateway_node: self.pick(&[1, 2]),
            keep_sessions: self.pick(&[None, Some("all"), Some("tcp"), Some("none")]),
        }
    }
}

pub(super) const GROUP_NAT_TO_PROVIDERS: &str = r#"
[[source_nat]]
name = "a"
to = "outside"
address = "group"
[[source_nat]]
name = "b"
to = "backup"
address = "group"
"#;

const MORE_POLICY: &str = r#"
[[zone]]
name = "dmz"
[[zone]]
name = "tunnel"
[[group]]
id = 2
addresses = { wan1 = "192.0.2.101", wan2 = "198.51.100.101" }
[[destination_nat]]
name = "branch"
destination = "198.51.100.101"
protocol = ["tcp", "udp"]
destination_port = 443
address = "10.20.0.5"
"#;

impl Features {
    pub(super) fn policy(&self) -> String {
        let uplinks = self.keep_sessions.map(uplink_tables).unwrap_or_default();
        let key = self.reverse_path.map(|it| format!("\nreverse_path = {it}")).unwrap_or_default();
        format!("{BASE_POLICY}{MORE_POLICY}{PORT_FORWARD}{uplinks}{}", with_nat64(self.scenario.1))
            .replace("[[zone]]", &format!("[[zone]]{key}"))
    }
}

/// Repeats each `[[source_nat]]` of a scenario as a `[[nat64]]` for the LAN.
pub(super) fn with_nat64(nat: &str) -> String {
    let entries = nat.split("[[source_nat]]").skip(1).map(|keys| {
        format!("[[nat64]]{}{keys}", if keys.contains("from =") { "" } else { "\nfrom = 'inside'" })
    });
    entries.chain([nat.to_owned()]).collect()
}

/// Returns the tuple by which a flow is routed.
pub(super) fn routed(sent: Tuple) -> Tuple {
    if sent.dst == ip(EMBEDDED_REMOTE) { sent.with_embedded_destination() } else { sent }
}

/// Returns the source addresses that a provider accepts.
pub(super) fn provider_networks(provider: Neighbour) -> [IpNet; 4] {
    let networks = match provider {
        ProviderA => ["192.0.2.0/24", "198.18.1.0/24", "2001:db8:1::/48", "2001:db8:a::/64"],
        _ => ["198.51.100.0/24", "198.18.2.0/24", "2001:db8:2::/48", "2001:db8:b::/64"],
    };
    networks.map(|it| it.parse().unwrap())
}

impl Routing {
    pub(super) fn declare_uplinks(self, builder: &mut SnapshotBuilder) {
        network::declare_uplinks(builder, &[ProviderB], true);
        if self != Routing::OnlyB {
            network::declare_uplinks(builder, &[ProviderA], self != Routing::PreferB);
        }
    }

    pub(super) fn add_routes(self, builder: &mut SnapshotBuilder, family: usize) {
        match self {
            Routing::LoadSharing => network::add_default_routes(builder, &[ProviderA, ProviderB], &[]),
            Routing::TableForProvider => network::add_default_routes(builder, &[ProviderA], &[]),
            Routing::PreferB => network::add_default_routes(builder, &[ProviderB], &[ProviderA]),
            Routing::OnlyB => network::add_default_routes(builder, &[ProviderB], &[]),
            _ => network::add_default_routes(builder, &[ProviderA], &[ProviderB]),
        }
        let via = |provider: Neighbour| Route::Via(vec![provider.next_hop(family)]);
        if self == Routing::RouteForService {
            builder.add_route(ip(REMOTE[family]).to_ip().into(), via(ProviderA));
        }
        if self == Routing::Summary {
            builder.add_route(ip(ROUTED_HOST[family]).to_ip().into(), via(ProviderB));
        }
        let (sources, provider) = match self {
            Routing::VpnRouter => (vec![ip(HOST[family]).to_ip().into()], Lan),
            Routing::RuleForHost => (vec![ip(HOST[family]).to_ip().into()], ProviderA),
            Routing::TableForProvider => (provider_networks(ProviderB).to_vec(), ProviderB),
            _ => return,
        };
        add_rules(builder, family, sources, provider);
    }
}

/// Sends `sources` to a table with a default route through `provider`, unless the main table has a specific route.
pub(super) fn add_rules(
    builder: &mut SnapshotBuilder,
    family: usize,
    sources: Vec<IpNet>,
    provider: Neighbour,
) {
    let defaults = ["0.0.0.0/0", "::/0"].map(|it| it.parse().unwrap());
    let lookup = |family: usize, table, suppress_prefix_len| {
        RoutingRule::match_all(defaults[family], RoutingAction::Lookup { table, suppress_prefix_len })
    };
    let by_source = sources.into_iter().map(|from| RoutingRule { from, ..lookup(family, TableId(1), None) });
    let rules = [lookup(family, TableId::MAIN, Some(0))].into_iter().chain(by_source);
    builder.route_in_table(TableId(1), defaults[family], Route::Via(vec![provider.next_hop(family)]));
    builder.set_routing_rules(rules.chain([V4, V6].map(|family| lookup(family, TableId::MAIN, None))));
}
