//! Determines the uplink that a flow uses: the next hop of an outbound flow, or the next hop of the replies to
//! a flow that is translated on arrival.

use tidegate_api::UplinkDetails;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::{Engine, SessionDirectionSnapshot, SessionSnapshot};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortId, PortInfo, RouteKey, RouteResolution, RouteSnapshot, TUNNEL_PORT};
use tidegate_dataplane::session::Direction;
use tidegate_dataplane::time::Now;
use tidegate_rules::{NatRules, Policy};
use tidegate_workers::NodeWorkers;

/// An egress interface and its gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Hop {
    pub(super) port: PortId,
    /// `None` if the destination is directly connected.
    pub(super) gateway: Option<Addr>,
}

impl Hop {
    pub(super) fn towards(destination: Addr, port: PortId, next_hop: Addr) -> Hop {
        Hop { port, gateway: (next_hop != destination).then_some(next_hop) }
    }

    fn from_resolution(destination: Addr, resolution: RouteResolution) -> Option<Hop> {
        match resolution {
            RouteResolution::Routed { port, next_hop, .. } => Some(Hop::towards(destination, port, next_hop)),
            RouteResolution::Drop(_) => None,
        }
    }
}

/// The uplink of a flow's existing session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SessionPin {
    /// The original direction leaves by this hop.
    Outbound(Hop),
    /// The replies leave by this hop.
    Inbound(Hop),
    Lost,
}

impl SessionPin {
    /// Returns `None` if the session is not pinned, or if there is no route at all.
    fn from_session(session: &SessionSnapshot) -> Option<SessionPin> {
        let direction: Direction = session.uplink_direction?;
        if session.is_uplink_lost {
            return Some(SessionPin::Lost);
        }
        let outgoing: &SessionDirectionSnapshot = &session.directions[direction];
        let hop: Hop = Hop { port: outgoing.egress?, gateway: outgoing.gateway };
        Some(match direction {
            Direction::Original => SessionPin::Outbound(hop),
            Direction::Reply => SessionPin::Inbound(hop),
        })
    }
}

/// Returns the uplink of the session that `tuple` opened, if this node has that session. `tuple` is the
/// session's key: after IPv6 prefix translation and before destination NAT.
pub(super) async fn find_session_pin(workers: &NodeWorkers, shard: u16, tuple: Tuple) -> Option<SessionPin> {
    let find = move |engine: &mut Engine, now: Now| engine.shard_state.find_session_view(&tuple, now);
    SessionPin::from_session(&workers.run_on_worker(shard, find).await.ok()??)
}

/// The route of a permitted flow's first packet.
pub(super) struct RoutedFlow {
    /// The destination address before NAT.
    pub(super) public_destination: Addr,
    pub(super) post_dnat: Tuple,
    pub(super) is_translated_on_arrival: bool,
    pub(super) ingress: PortId,
    pub(super) egress: Hop,
}

/// Returns the flow's uplink and the text of its step, or `None` if the flow has no uplink.
pub(super) fn describe_uplink(
    routes: &RouteSnapshot,
    flow: &RoutedFlow,
    pin: Option<SessionPin>,
) -> Option<(UplinkDetails, String)> {
    let (hop, remark): (Hop, String) = match pin {
        Some(SessionPin::Lost) => {
            let description: &str = "the existing session's uplink no longer has a route, and its public \
                                     address is not valid on another uplink";
            return Some((
                UplinkDetails { port: None, gateway: None, is_lost: true },
                description.to_owned(),
            ));
        }
        Some(SessionPin::Outbound(hop)) => (hop, "the existing session uses this uplink".to_owned()),
        Some(SessionPin::Inbound(hop)) => (hop, "the existing session's replies use this uplink".to_owned()),
        None if flow.is_translated_on_arrival => describe_reply_hop(routes, flow)?,
        None if flow.egress.gateway.is_none() || flow.egress.port == TUNNEL_PORT => return None,
        None => (flow.egress, "a session keeps its uplink while a route offers it".to_owned()),
    };
    let uplink: UplinkDetails = UplinkDetails {
        port: Some(routes.port(hop.port)?.name.to_string()),
        gateway: hop.gateway.map(|gateway| gateway.to_string()),
        is_lost: false,
    };
    let description: String = format!("{uplink}; {remark}");
    Some((uplink, description))
}

/// Returns the hop by which the replies to a flow that is translated on arrival leave, and the reason.
fn describe_reply_hop(routes: &RouteSnapshot, flow: &RoutedFlow) -> Option<(Hop, String)> {
    let client: Addr = flow.post_dnat.src;
    let key: RouteKey =
        RouteKey { src: flow.post_dnat.dst, dst: client, ingress_port: Some(flow.egress.port) };
    if let Some(resolution) = routes.resolve_reply_via(&key, flow.public_destination, flow.ingress) {
        let remark: &str = "replies leave by the interface on which the connection arrives";
        return Some((Hop::from_resolution(client, resolution)?, remark.to_owned()));
    }
    let hop: Hop =
        Hop::from_resolution(client, routes.resolve_route(&key, routes.flow_hash(&flow.post_dnat)))?;
    let is_same_zone: bool =
        routes.host_zone_by_port_id(hop.port, client) == routes.host_zone_by_port_id(flow.ingress, client);
    let consequence: &str =
        if is_same_zone { "" } else { " into another zone, and are dropped as `zone_mismatch`" };
    let remark: String = format!(
        "no route to {client} uses interface {}, so replies follow the best route{consequence}",
        routes.port(flow.ingress)?.name
    );
    Some((hop, remark))
}

/// Returns the interface on which a flow most likely arrives. `route_back` is the best route to the source.
///
/// A client on the Internet reaches a provider's public address through that provider, whichever uplink has the
/// best route. `policy_zone` returns the policy's ID for the zone of an interface.
pub(super) fn assume_ingress(
    routes: &RouteSnapshot,
    policy: &Policy,
    tuple: &Tuple,
    route_back: Hop,
    policy_zone: impl Fn(&PortInfo) -> Option<ZoneId>,
) -> PortId {
    let has_route_via = |destination: Addr, port: PortId| {
        let key: RouteKey = RouteKey { src: tuple.dst, dst: destination, ingress_port: None };
        routes.resolve_reply_via(&key, tuple.dst, port).is_some()
    };
    let unspecified: Addr = if tuple.src.is_v4() { Addr::from_v4([0; 4]) } else { Addr::from_v6([0; 16]) };
    let is_behind_default_route: bool =
        route_back.gateway.is_some() && has_route_via(unspecified, route_back.port);
    if !is_behind_default_route {
        return route_back.port;
    }
    let candidates = routes.ports().filter(|port| {
        has_route_via(tuple.src, port.id) && is_destination_on(routes, policy, tuple, port, policy_zone(port))
    });
    candidates.map(|port| port.id).min_by_key(|port| *port != route_back.port).unwrap_or(route_back.port)
}

/// Returns true if the flow's destination is in a subnet of `port`, is one of its virtual addresses, or is a
/// static NAT address of its zone.
fn is_destination_on(
    routes: &RouteSnapshot,
    policy: &Policy,
    tuple: &Tuple,
    port: &PortInfo,
    zone: Option<ZoneId>,
) -> bool {
    let key: RouteKey = RouteKey { src: tuple.src, dst: tuple.dst, ingress_port: None };
    let is_on_link: bool = Hop::from_resolution(tuple.dst, routes.resolve_route(&key, 0))
        == Some(Hop { port: port.id, gateway: None });
    let is_virtual: bool = policy
        .groups()
        .iter()
        .flat_map(|group| &group.virtual_addresses)
        .any(|(name, address)| *name == port.name && Addr::from(*address) == tuple.dst);
    let is_static: bool =
        policy.nat_rules().zip(zone).is_some_and(|(nat, zone)| is_static_address_of(nat, zone, tuple));
    is_on_link || is_virtual || is_static
}

/// Returns true if a `[[static_nat]]` entry of `zone` has the flow's destination as a public address.
fn is_static_address_of(nat: &NatRules, zone: ZoneId, tuple: &Tuple) -> bool {
    let public_address: Option<Addr> = if tuple.dst.is_v4() {
        nat.translate_destination(zone, tuple, false)
            .and_then(|real| nat.static_public_address(zone, real.tuple.dst))
    } else {
        nat.prefix_nat_to_private(tuple.dst).and_then(|real| nat.prefix_nat_to_public(zone, real))
    };
    public_address == Some(tuple.dst)
}
