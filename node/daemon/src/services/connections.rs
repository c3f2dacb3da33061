//! Lists connections to the node's own programs. A policy that would refuse such a connection needs extra
//! confirmation, because it could lock the operator out.

use crate::core::NodeCore;
use std::collections::BTreeSet;
use tidegate_config::local_sockets::{ProcNetSocket, list_sockets};
use tidegate_dataplane::addr::proto;
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{RouteKey, RouteResolution, TUNNEL_PORT};
use tidegate_rules::{LocalConnection, PolicyFile};

/// Maximum number of connections reported per node.
const REPORTED_CONNECTIONS_PER_NODE_MAX: usize = 1_000;

/// Returns the established TCP connections to the node's listening ports, on any interface.
pub(crate) fn inbound_tcp_sockets() -> Vec<ProcNetSocket> {
    let mut sockets = list_sockets(proto::TCP);
    let listening_ports: BTreeSet<u16> =
        sockets.iter().filter(|socket| socket.is_listening()).map(|socket| socket.local.port()).collect();
    sockets.retain(|socket| socket.is_connected() && listening_ports.contains(&socket.local.port()));
    sockets
}

/// Returns up to `REPORTED_CONNECTIONS_PER_NODE_MAX` TCP connections to the node whose clients are routed through a firewall
/// interface or a VPN tunnel.
pub(crate) fn connections_via_firewall_interfaces(core: &NodeCore) -> Vec<LocalConnection> {
    let sockets = inbound_tcp_sockets();
    let snapshot = core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
    // Returns the zone of the client, and true if the client is behind a tunnel.
    let ingress_zone = |socket: &ProcNetSocket| {
        let key = RouteKey {
            protocol: tidegate_dataplane::addr::proto::TCP,
            ports: [socket.local.port(), socket.remote.port()],
            ..RouteKey::between(socket.local.ip().into(), socket.remote.ip().into(), None)
        };
        let RouteResolution::Routed { port, .. } = snapshot.resolve_route(&key, 0) else { return None };
        if port == TUNNEL_PORT {
            let zone: ZoneId = snapshot.host_zone_by_port_id(port, key.dst)?;
            return Some((core.policy.name_registry().zone_name(zone).to_owned(), true));
        }
        Some((core.config.ports.get(usize::from(port.0))?.zone.clone(), false))
    };
    let metrics = core.config.metrics_listen.map(|address| address.port());
    let connections = sockets.iter().filter_map(|socket| {
        let ((zone, is_from_tunnel), port): ((String, bool), u16) =
            (ingress_zone(socket)?, socket.local.port());
        Some(LocalConnection {
            source_zone: zone,
            source: socket.remote.ip(),
            local_port: port,
            is_to_metrics_endpoint: metrics == Some(port),
            is_from_tunnel,
        })
    });
    connections.take(REPORTED_CONNECTIONS_PER_NODE_MAX).collect()
}

/// Returns the connections that `before` permits and `next` would refuse.
pub(crate) fn newly_refused_connections<'a>(
    connections: &'a [LocalConnection],
    before: Option<&PolicyFile>,
    next: &PolicyFile,
) -> Vec<&'a LocalConnection> {
    let was_permitted = |connection: &LocalConnection| {
        before.is_none_or(|policy| policy.permits_local_connection(connection))
    };
    // A socket does not show whether its client used a virtual address.
    let may_lose_service = |connection: &LocalConnection| {
        before.iter().flat_map(|policy| policy.virtual_services.iter()).any(|(endpoint, service)| {
            (endpoint.protocol, service.local_port) == (proto::TCP, connection.local_port)
                && endpoint.address.is_ipv4() == connection.source.is_ipv4()
                && !next.virtual_services.contains_key(endpoint)
        })
    };
    connections
        .iter()
        .filter(|it| was_permitted(it) && (!next.permits_local_connection(it) || may_lose_service(it)))
        .collect()
}

/// Formats up to five of the connections for the operator.
pub(crate) fn describe_connections(node: &str, connections: &[&LocalConnection]) -> String {
    let describe = |c: &&LocalConnection| {
        format!("{} to port {} of {node} (zone {})", c.source, c.local_port, c.source_zone)
    };
    let descriptions: BTreeSet<String> = connections.iter().map(describe).collect();
    descriptions.into_iter().take(5).collect::<Vec<_>>().join(", ")
}
