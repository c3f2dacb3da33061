//! Lists connections to the node's own programs. A policy that would refuse such a connection needs extra
//! confirmation, because it could lock the operator out.

use crate::parts::core::NodeCore;
use std::collections::BTreeSet;
use tidegate_config::programs::{Socket, sockets};
use tidegate_dataplane::addr::proto;
use tidegate_dataplane::route::{Resolution, RouteKey};
use tidegate_rules::{OwnConnection, PolicyFile};

/// Maximum number of connections reported per node.
const TOLD_MAX: usize = 1_000;

/// Returns the established TCP connections to the node's listening ports, on any interface.
pub(crate) fn served() -> Vec<Socket> {
    let mut sockets = sockets(proto::TCP);
    let served: BTreeSet<u16> =
        sockets.iter().filter(|socket| socket.waits()).map(|socket| socket.local.port()).collect();
    sockets.retain(|socket| socket.is_connected() && served.contains(&socket.local.port()));
    sockets
}

/// Returns up to `TOLD_MAX` TCP connections to the node whose clients are routed through a firewall
/// interface.
pub(crate) fn own(core: &NodeCore) -> Vec<OwnConnection> {
    let sockets = served();
    let snapshot = core.mirror.updates().borrow().snapshot.clone();
    let came_by = |socket: &Socket| {
        let key = RouteKey { src: socket.local.ip().into(), dst: socket.remote.ip().into(), input: None };
        let Resolution::Way { port, .. } = snapshot.resolve(&key, 0) else { return None };
        core.config.ports.get(usize::from(port.0))
    };
    let metrics = core.config.metrics_listen.map(|address| address.port());
    let connections = sockets.iter().filter_map(|socket| {
        let (zone, port) = (came_by(socket)?.zone.clone(), socket.local.port());
        Some(OwnConnection { zone, source: socket.remote.ip(), port, is_metrics: metrics == Some(port) })
    });
    connections.take(TOLD_MAX).collect()
}

/// Returns the connections that `before` permits and `next` would refuse.
pub(crate) fn locked_out<'a>(
    connections: &'a [OwnConnection],
    before: Option<&PolicyFile>,
    next: &PolicyFile,
) -> Vec<&'a OwnConnection> {
    let could = |connection: &OwnConnection| before.is_none_or(|policy| policy.lets_in(connection));
    connections.iter().filter(|connection| could(connection) && !next.lets_in(connection)).collect()
}

/// Formats up to five of the connections for the operator.
pub(crate) fn described(node: &str, connections: &[&OwnConnection]) -> String {
    let one = |c: &&OwnConnection| format!("{} to port {} of {node} (zone {})", c.source, c.port, c.zone);
    let shown: BTreeSet<String> = connections.iter().map(one).collect();
    shown.into_iter().take(5).collect::<Vec<_>>().join(", ")
}
