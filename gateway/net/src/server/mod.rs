//! The server: gives tunnels to clients that its gatekeeper lets in.
//!
//! | module | holds |
//! |---|---|
//! | `client` | what the tasks of one connection share, and what all connections do |
//! | [`config`] | what the server is told, and what quinn gets of it |
//! | [`connection`] | one connection, from its handshake on |
//! | [`connection_ids`] | ids that all nodes of a cluster know |
//! | `handshakes` | how many at a time, of whom |
//! | [`request`] | what a client asks for, and how it is refused |
//! | [`silence`] | dead-peer detection |
//! | [`tunnel_task`] | a tunnel while it lives |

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

/// A running server. Its connections end when it is dropped.
pub struct GatewayServer {
    endpoint: Endpoint,
}

/// Why a server does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its configuration cannot be used.
    #[error(transparent)]
    Config(#[from] BadConfig),
    /// Its socket cannot be used.
    #[error("cannot use the tunnel gateway's socket: {0}")]
    Socket(#[from] io::Error),
}

impl GatewayServer {
    /// Serves clients on this socket. To be called within a Tokio runtime.
    ///
    /// # Errors
    /// The configuration or the socket cannot be used.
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

    /// Ends all tunnels, tells their clients, and takes no new ones.
    pub fn close(&self) {
        self.endpoint.close(Code::None.into(), b"the gateway is shutting down");
    }

    /// Waits until all clients know, or cannot be reached.
    pub async fn closed(&self) {
        self.endpoint.wait_idle().await;
    }

    /// Where it listens.
    ///
    /// # Errors
    /// The socket does not know.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Connections, those that are on their way in or out included.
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

/// Has the client show that it gets what is sent to its address (RFC 9000 section 8.1.2).
fn retry(incoming: Incoming) {
    if let Err(e) = incoming.retry() {
        e.into_incoming().refuse();
    }
}
