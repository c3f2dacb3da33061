//! Requests and responses between the daemons of cluster members.

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use tidegate_sync::cluster::NodeId;

/// A request from one member's daemon to another's.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeRequest {
    /// The API path.
    pub path: String,
    /// The request body, or `None` for a read-only request.
    pub body: Option<Vec<u8>>,
    /// The user who made the request on the sending node, such as `uid 0 (root)`.
    pub requested_by: String,
}

/// A daemon's response: a status code and a streamed body.
pub struct NodeResponse {
    /// An HTTP status code.
    pub status: u16,
    /// The body. An error item aborts the response.
    pub body: BoxStream<'static, Result<Bytes, String>>,
}

/// A handler for requests from other members' daemons.
pub type NodeRequestHandler =
    Arc<dyn Fn(NodeId, NodeRequest) -> BoxFuture<'static, NodeResponse> + Send + Sync>;
