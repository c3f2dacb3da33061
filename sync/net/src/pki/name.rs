//! Names in certificates: `n7.<cluster id>.tidegate`.

use super::PkiError;
use rustls::pki_types::ServerName;
use tidegate_sync::cluster::{ClusterId, NodeId};

const SUFFIX: &str = "tidegate";

/// Returns the DNS name in a node's certificate.
pub fn node_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{node}.{cluster}.{SUFFIX}")
}

/// Returns the DNS name in a cluster's CA certificate.
pub(super) fn ca_name(cluster: ClusterId) -> String {
    format!("ca.{cluster}.{SUFFIX}")
}

/// Returns the domain that contains all names of a cluster.
pub(super) fn domain(cluster: ClusterId) -> String {
    format!("{cluster}.{SUFFIX}")
}

/// Returns the TLS server name to use when connecting to `node`. This does not fail in practice, because
/// every pair of IDs gives a valid name.
pub fn server_name(cluster: ClusterId, node: NodeId) -> Result<ServerName<'static>, PkiError> {
    ServerName::try_from(node_name(cluster, node))
        .map_err(|e| PkiError::Malformed { what: "the node's name", reason: e.to_string() })
}

/// Parses a name in exactly the form that [`node_name`] produces.
pub(super) fn parse_node(name: &str) -> Option<(ClusterId, NodeId)> {
    let (node, rest) = name.strip_prefix('n')?.split_once('.')?;
    let (cluster, suffix) = rest.split_once('.')?;
    let found = (ClusterId::parse(cluster)?, NodeId(node.parse().ok()?));
    (suffix == SUFFIX && node_name(found.0, found.1) == name).then_some(found)
}

/// Parses a name in exactly the form that [`ca_name`] produces.
pub(super) fn parse_ca(name: &str) -> Option<ClusterId> {
    let (cluster, suffix) = name.strip_prefix("ca.")?.split_once('.')?;
    let found = ClusterId::parse(cluster)?;
    (suffix == SUFFIX && ca_name(found) == name).then_some(found)
}
