//! The tunnel server, which provides tunnels to the clients that its gatekeeper admits.
//!
//! | Module | Contents |
//! |---|---|
//! | `client` | Per-connection and server-wide shared state |
//! | [`config`] | Server configuration and its conversion for quinn |
//! | [`connection`] | Handling of one connection |
//! | [`connection_ids`] | Connection IDs that every node of the cluster can validate |
//! | `handshakes` | Total and per-host limits on concurrent handshakes |
//! | [`request`] | Request parsing and error responses |
//! | [`silence`] | Dead peer detection |
//! | [`tunnel_task`] | Handling of an established tunnel |

mod client;
mod config;
mod connection;
mod connection_ids;
mod handshakes;
pub(crate) mod request;
mod silence;
mod tunnel_task;

pub use config::{BadConfig, ServerConfig};

use crate::gatekeeper::Gatekeeper;
use crate::h3::Code;
use client::Shared;
use handshakes::Handshakes;
use quinn::{AsyncUdpSocket, Endpoint, Incoming, TokioRuntime};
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
    Config(#[from] BadConfig),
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
        gatekeeper: Arc<dyn Gatekeeper>,
    ) -> Result<GatewayServer, StartError> {
        let endpoint = Endpoint::new_with_abstract_socket(
            config::endpoint_config(&config.secret),
            Some(config::server_config(&config)?),
            socket,
            Arc::new(TokioRuntime),
        )?;
        let shared =
            Arc::new(Shared { gatekeeper, watch: silence::Watch::start(), up_within: config.up_within });
        tokio::spawn(accept(endpoint.clone(), config.connections_max, config.handshakes_max, shared));
        Ok(GatewayServer { endpoint })
    }

    /// Closes all tunnels, notifies their clients, and stops accepting connections.
    pub fn close(&self) {
        self.endpoint.close(Code::None.into(), b"the gateway is shutting down");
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
    pub fn connections(&self) -> usize {
        self.endpoint.open_connections()
    }
}

impl Drop for GatewayServer {
    fn drop(&mut self) {
        self.close();
    }
}

async fn accept(endpoint: Endpoint, connections_max: usize, handshakes_max: usize, shared: Arc<Shared>) {
    let handshakes = Handshakes::new(handshakes_max);
    while let Some(incoming) = endpoint.accept().await {
        let Some(handshake) = handshakes.begin(incoming.remote_address().ip()) else {
            incoming.refuse();
            continue;
        };
        if endpoint.open_connections() >= connections_max {
            incoming.refuse();
        } else if handshakes.are_many() && incoming.may_retry() {
            retry(incoming);
        } else {
            tokio::spawn(connection::serve(incoming, handshake, shared.clone()));
        }
    }
}

/// Sends a Retry packet to validate the client's address (RFC 9000 section 8.1.2).
fn retry(incoming: Incoming) {
    if let Err(e) = incoming.retry() {
        e.into_incoming().refuse();
    }
}
