//! Answers the services that follow redundancy groups.

use super::http::error::{ApiError, ApiResult};
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::{ServiceReport, ServiceRole};

pub(super) async fn report_service(node: Arc<Node>, report: ServiceReport) -> ApiResult<ServiceRole> {
    let (policy, name) = (node.core.policy.active_policy(), &report.service);
    let mut groups = policy.iter().flat_map(|active| active.policy.groups());
    let group = groups.find(|group| group.services().any(|it| it == name)).ok_or_else(|| {
        ApiError::not_found(format!(
            "no redundancy group monitors the service {name}\n  help: add {{ service = \"{name}\" }} to the \
         `monitors` of a [[group]]"
        ))
    })?;
    node.core.followers.record(&report, node.core.clock.now());
    Ok(ServiceRole { active: node.redundancy.activation_number(group.id) != 0 })
}
