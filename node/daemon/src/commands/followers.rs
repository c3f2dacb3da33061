//! Answers the services that follow redundancy groups.

use crate::commands::error::{ApiError, ApiResult};
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ServiceReport, ServiceRole, UplinkState};
use tidegate_config::namespace::{INNER_LINK, node_interface};

pub(crate) async fn report_service(node: Arc<Node>, report: ServiceReport) -> ApiResult<ServiceRole> {
    let (policy, name) = (node.core.policy.active_policy(), &report.service);
    let mut groups = policy.iter().flat_map(|active| active.policy.groups());
    let group = groups.find(|group| group.services().any(|it| it == name)).ok_or_else(|| {
        ApiError::not_found(format!(
            "no redundancy group monitors the service {name}\n  help: add {{ service = \"{name}\" }} to the \
         `monitors` of a [[group]]"
        ))
    })?;
    node.core.followers.record(&report, node.core.clock.now());
    Ok(ServiceRole {
        active: node.redundancy.activation_number(group.id) != 0,
        uplink_is_silent: is_uplink_silent(&node, name),
        any_uplink_is_up: node.core.uplinks.load().iter().any(|it| it.state == UplinkState::Up),
    })
}

fn is_uplink_silent(node: &Node, service: &str) -> bool {
    let kernel = node.core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let interface: String = node_interface(service, INNER_LINK);
    let mut ports = node.core.config.ports.iter().zip(&kernel.ports);
    ports.find(|(_, state)| state.link.as_ref().is_some_and(|link| link.name == interface)).is_some_and(
        |(port, _)| {
            // An uplink that only waits for its hold time has a latency.
            node.core
                .uplinks
                .load()
                .iter()
                .any(|it| it.port == port.name && it.state == UplinkState::Down && it.latency_ms.is_none())
        },
    )
}
