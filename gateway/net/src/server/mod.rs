//! The tunnel server, which provides tunnels to the clients that its gatekeeper admits.
//!
//! | Module | Contents |
//! |---|---|
//! | `state` | Per-connection and server-wide shared state |
//! | `config` | Server configuration and its conversion for quinn |
//! | `connection` | Handling of one connection |
//! | `connection_ids` | Connection IDs that every node of the cluster can validate |
//! | `handshakes` | Total and per-host limits on concurrent handshakes |
//! | `request` | Request parsing and error responses |
//! | `dead_peer` | Dead peer detection |
//! | `tunnel_task` | Handling of an established tunnel |

mod config;
mod connection;
mod connection_ids;
mod dead_peer;
mod handshakes;
pub(crate) mod request;
mod state;
mod tunnel_task;

pub use config::{ServerConfig, ServerConfigError};

use crate::gatekeeper::TunnelAuthenticator;
use crate::h3::H3ErrorCode;
use handshakes::HandshakeLimiter;
use quinn::{AsyncUdpSocket, Endpoint, Incoming, TokioRuntime};
use state::ServerState;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// A running server. Dropping it closes all connections.
pub struct GatewayServer {
    endpoint: Endpoint,
}

/// An error that prevents the server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ServerConfigError),
    #[error("cannot use the tunnel gateway's socket: {0}")]
    Socket(#[from] io::Error),
}

impl GatewayServer {
    /// Starts serving clients on `socket`. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if the configuration is invalid or the socket is unusable.
    pub fn start(
        socket: Arc<dyn AsyncUdpSocket>,
        config: ServerConfig,
        gatekeeper: Arc<dyn TunnelAuthenticator>,
    ) -> Result<GatewayServer, StartError> {
        let endpoint = Endpoint::new_with_abstract_socket(
            config::endpoint_config(&config.cluster_secret),
            Some(config::server_config(&config)?),
            socket,
            Arc::new(TokioRuntime),
        )?;
        let shared = Arc::new(ServerState {
            gatekeeper,
            dpd_monitor: dead_peer::DpdMonitor::start(),
            tunnel_setup_timeout: config.tunnel_setup_timeout,
        });
        tokio::spawn(accept_loop(endpoint.clone(), config.connections_max, config.handshakes_max, shared));
        Ok(GatewayServer { endpoint })
    }

    /// Closes all tunnels, notifies their clients, and stops accepting connections.
    pub fn close(&self) {
        self.endpoint.close(H3ErrorCode::NoError.into(), b"the gateway is shutting down");
    }

    /// Waits until every connection has finished closing or has timed out.
    pub async fn closed(&self) {
        self.endpoint.wait_idle().await;
    }

    /// Returns the address on which the server listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Returns the number of connections, including those that are being established or closed.
    pub fn connection_count(&self) -> usize {
        self.endpoint.open_connections()
    }
}

impl Drop for GatewayServer {
    fn drop(&mut self) {
        self.close();
    }
}

async fn accept_loop(
    endpoint: Endpoint,
    connections_max: usize,
    handshakes_max: usize,
    shared: Arc<ServerState>,
) {
    let limiter = HandshakeLimiter::new(handshakes_max);
    while let Some(incoming) = endpoint.accept().await {
        let Some(slot) = limiter.try_reserve(incoming.remote_address().ip()) else {
            incoming.refuse();
            continue;
        };
        if endpoint.open_connections() >= connections_max {
            incoming.refuse();
        } else if limiter.is_over_half_full() && incoming.may_retry() {
            send_retry(incoming);
        } else {
            tokio::spawn(connection::serve(incoming, slot, shared.clone()));
        }
    }
}

/// Sends a Retry packet to validate the client's address (RFC 9000 section 8.1.2).
fn send_retry(incoming: Incoming) {
    if let Err(e) = incoming.retry() {
        e.into_incoming().refuse();
    }
}
