//! Checks that a policy does not lock out the clients of the nodes' own services, such as SSH.

use crate::commands::error::ApiError;
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use crate::policy::PolicyLoadError;
use crate::services::connections;
use std::sync::Arc;
use tidegate_api::request::{self, NoParams};
use tidegate_rules::{AddressRef, ApplicationRef, PolicyFile, ServiceRef, ZoneService};

/// Returns false if every zone may reach every service.
fn may_refuse_clients(policy: &PolicyFile) -> bool {
    let permits_all = |service: &ZoneService| {
        service.service_ref == ServiceRef::Application(ApplicationRef::Any)
            && service.permitted_sources.contains(&AddressRef::Any)
    };
    policy.zones.iter().any(|zone| match &zone.permitted_host_services {
        Some(services) => !services.iter().any(permits_all),
        None => policy.is_tunnel_zone(&zone.name),
    })
}

/// Guards against accidental lockout: fails if `new_policy` would prevent a client that is now connected
/// to a node from reconnecting. Nodes that do not respond are not checked. `is_forced` (`--yes`) skips the
/// check.
pub(super) async fn check_management_lockout(
    node: &Arc<Node>,
    new_policy: &PolicyFile,
    is_forced: bool,
) -> Result<(), ApiError> {
    if is_forced || !may_refuse_clients(new_policy) {
        return Ok(());
    }
    let others = node.other_forwarding_nodes();
    let responses = request_from_members(
        &node.core,
        &others,
        request::LocalConnections,
        &NoParams {},
        CHEAP_MEMBER_REQUEST_TIMEOUT,
    )
    .await
    .responses;
    let remote = responses.iter().map(|(member, connections)| (&member.name, connections));
    let (name, local) = (node.name(), connections::connections_via_firewall_interfaces(&node.core));
    let active_policy = node.core.policy.active_policy();
    let locked_out = std::iter::once((&name, &local)).chain(remote).filter_map(|(name, node_connections)| {
        let locked_out = connections::newly_refused_connections(
            node_connections,
            active_policy.as_ref().map(|policy| &policy.policy_file),
            new_policy,
        );
        (!locked_out.is_empty()).then(|| connections::describe_connections(name, &locked_out))
    });
    match locked_out.collect::<Vec<_>>() {
        locked_out if locked_out.is_empty() => Ok(()),
        locked_out => {
            Err(ApiError::refused(PolicyLoadError::WouldLockOutClients(locked_out.join(", ")).to_string()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::may_refuse_clients;

    /// Fails if `["any"]` costs a request to every member, or if a restriction is not checked.
    #[test]
    fn open_zones_skip_the_check() {
        for (services, expected) in [
            ("", false),
            (r#"services = ["ssh", "any"]"#, false),
            ("services = []", true),
            (r#"services = [{ service = "any", source = ["10.0.0.1"] }]"#, true),
        ] {
            let report =
                tidegate_policy::check_committed_policy(&format!("[[zone]]\nname = \"a\"\n{services}"), "p");
            assert_eq!(may_refuse_clients(&report.parsed_policy.unwrap()), expected, "{services}");
        }
    }
}
