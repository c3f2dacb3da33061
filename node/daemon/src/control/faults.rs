//! Handlers that show, inject and remove the faults that drills use on this node.

use crate::commands::error::{ApiError, ApiResult};
use crate::faults::FaultError;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::Operator;
use tidegate_api::{FaultRequest, FaultStatus};

impl From<FaultError> for ApiError {
    fn from(error: FaultError) -> Self {
        let message = error.to_string();
        match error {
            FaultError::NotAllowed { .. } => ApiError::refused(message),
            FaultError::Invalid(_) => ApiError::usage(message),
            FaultError::Busy { .. } | FaultError::Impossible(_) => ApiError::conflict(message),
        }
    }
}

pub(super) async fn show(node: Arc<Node>) -> ApiResult<FaultStatus> {
    Ok(node.fault_injector.status(node.name()))
}

/// Injects a fault for a local operator.
pub(super) async fn inject(
    node: Arc<Node>,
    Operator(by): Operator,
    request: FaultRequest,
) -> ApiResult<FaultStatus> {
    node.fault_injector.start(&node.core, request, &by).await?;
    show(node).await
}

/// Injects a fault for another member, which names the operator in the request.
pub(super) async fn inject_for_member(node: Arc<Node>, request: FaultRequest) -> ApiResult<FaultStatus> {
    let by = request.requested_by.clone().unwrap_or_else(|| "another member".to_owned());
    node.fault_injector.start(&node.core, request, &by).await?;
    show(node).await
}

pub(super) async fn remove_all(node: Arc<Node>) -> ApiResult<FaultStatus> {
    node.fault_injector.end_active_fault(&node.core).await;
    show(node).await
}
