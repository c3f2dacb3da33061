//! Handlers that show, inject and remove the faults that drills use on this node.

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::faults::FaultRefused;
use std::sync::Arc;
use tidegate_api::Operator;
use tidegate_api::{FaultRequest, FaultsShow};

impl From<FaultRefused> for ApiError {
    fn from(refused: FaultRefused) -> Self {
        let message = refused.to_string();
        match refused {
            FaultRefused::NotAllowed { .. } => ApiError::gate(message),
            FaultRefused::Invalid(_) => ApiError::usage(message),
            FaultRefused::Busy { .. } | FaultRefused::Impossible(_) => ApiError::conflict(message),
        }
    }
}

pub(super) async fn show(node: Arc<Node>) -> Answer<FaultsShow> {
    Ok(node.faults.show(node.name()))
}

/// Injects a fault for a local operator.
pub(super) async fn begin(
    node: Arc<Node>,
    Operator(by): Operator,
    request: FaultRequest,
) -> Answer<FaultsShow> {
    node.faults.begin(&node.core, request, &by).await?;
    show(node).await
}

/// Injects a fault for another member, which names the operator in the request.
pub(super) async fn begin_for_member(node: Arc<Node>, request: FaultRequest) -> Answer<FaultsShow> {
    let by = request.by.clone().unwrap_or_else(|| "another member".to_owned());
    node.faults.begin(&node.core, request, &by).await?;
    show(node).await
}

pub(super) async fn end(node: Arc<Node>) -> Answer<FaultsShow> {
    node.faults.end(&node.core).await;
    show(node).await
}
