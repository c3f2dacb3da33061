//! Per-connection and server-wide shared state.

use super::silence::Watch;
use crate::gatekeeper::Gatekeeper;
use quinn::Connection;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::Mutex;

/// State shared by all connections.
pub(super) struct Shared {
    pub(super) gatekeeper: Arc<dyn Gatekeeper>,
    pub(super) watch: Watch,
    pub(super) up_within: Duration,
}

/// State shared by the request tasks of one connection.
pub(super) struct Client {
    pub(super) connection: Connection,
    pub(super) shared: Arc<Shared>,
    pub(super) is_up: AtomicBool,
    /// Locked by the request that has a tunnel or is awaiting admission, so that a connection has at most one
    /// tunnel.
    pub(super) tunnel: Arc<Mutex<()>>,
}
