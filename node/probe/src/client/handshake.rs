//! Waits for the server before the flows start. Nothing is measured until it has answered once.

use super::{LocalAddress, ProbeClientShared, ProbeConfig, ServerAddress};
use crate::chunk::{CHUNK_BYTES, Chunk, ProbeRequest, ReplyComparison};
use crate::{bind_udp_socket, wildcard_address_for};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// Timeout for the server's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The flow index of the initial request and of the short connections. No measured flow uses it.
const HANDSHAKE_FLOW_INDEX: u32 = u32::MAX;

/// Retries until one of the server's addresses answers over a protocol in the plan. Returns that address and
/// the local address. Calls `on_waiting` with the first failure.
pub(super) async fn wait_for_server(
    config: &ProbeConfig,
    shared: &ProbeClientShared,
    on_waiting: impl FnOnce(String),
) -> (SocketAddr, LocalAddress) {
    let mut on_waiting = Some(on_waiting);
    loop {
        let reason = match resolve_server(&config.server).await {
            Ok(addresses) => {
                let mut reason = format!("{} does not resolve to any address", config.server.host);
                for address in addresses {
                    match try_handshake(config, shared, address).await {
                        Ok(local) => return (address, local),
                        Err(error) => reason = format!("no valid answer from {address}: {error}"),
                    }
                }
                reason
            }
            Err(error) => format!("cannot resolve {}: {error}", config.server.host),
        };
        if let Some(on_waiting) = on_waiting.take() {
            on_waiting(reason);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Resolves the name on a detached thread, so that an unresponsive name server cannot delay the program's
/// exit.
async fn resolve_server(server: &ServerAddress) -> io::Result<Vec<SocketAddr>> {
    let (sender, receiver) = oneshot::channel();
    let host_and_port = (server.host.clone(), server.port);
    std::thread::spawn(move || sender.send(host_and_port.to_socket_addrs().map(Iterator::collect)));
    receiver.await.unwrap_or_else(|_| Err(io::Error::other("no answer")))
}

pub(super) fn unmeasured_request(shared: &ProbeClientShared) -> ProbeRequest {
    ProbeRequest {
        client_id: shared.client_id,
        flow_index: HANDSHAKE_FLOW_INDEX,
        seq: 0,
        queried_denied_port: 0,
    }
}

async fn try_handshake(
    config: &ProbeConfig,
    shared: &ProbeClientShared,
    server: SocketAddr,
) -> io::Result<LocalAddress> {
    let request: ProbeRequest = unmeasured_request(shared);
    let over_tcp = async {
        match config.tcp_flows {
            0 => Err(io::Error::other("no TCP")),
            _ => with_reply_timeout(handshake_tcp(request, server)).await,
        }
    };
    let over_udp = async {
        match config.udp_flows {
            0 => Err(io::Error::other("no UDP")),
            _ => with_reply_timeout(handshake_udp(request, server)).await,
        }
    };
    let (over_tcp, over_udp) = tokio::join!(over_tcp, over_udp);
    if config.tcp_flows == 0 { over_udp } else { over_tcp.or_else(|error| over_udp.map_err(|_| error)) }
}

async fn with_reply_timeout(
    handshake: impl Future<Output = io::Result<LocalAddress>>,
) -> io::Result<LocalAddress> {
    timeout(REPLY_TIMEOUT, handshake).await.unwrap_or_else(|_| Err(io::Error::other("timed out")))
}

async fn handshake_tcp(request: ProbeRequest, server: SocketAddr) -> io::Result<LocalAddress> {
    let mut stream = TcpStream::connect(server).await?;
    exchange_one_chunk(request, &mut stream).await?;
    Ok(stream.local_addr()?.ip())
}

pub(super) async fn exchange_one_chunk(request: ProbeRequest, stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(&request.encode()).await?;
    let mut reply = [0; CHUNK_BYTES];
    stream.read_exact(&mut reply).await?;
    check_reply(request, &reply)
}

async fn handshake_udp(request: ProbeRequest, server: SocketAddr) -> io::Result<LocalAddress> {
    let socket = bind_udp_socket(wildcard_address_for(server))?;
    socket.connect(server).await?;
    socket.send(&request.encode()).await?;
    let mut reply = [0; CHUNK_BYTES];
    socket.recv(&mut reply).await?;
    check_reply(request, &reply)?;
    Ok(socket.local_addr()?.ip())
}

fn check_reply(request: ProbeRequest, reply: &Chunk) -> io::Result<()> {
    match request.compare_reply(reply) {
        ReplyComparison::Expected { .. } => Ok(()),
        ReplyComparison::Unexpected => Err(io::Error::other(
            "unexpected reply; check that a compatible version of `tidegate probe \
                server` is running at this address",
        )),
    }
}
