//! Counts arrivals on the ports that the policy should deny, without replying.

use super::{PAUSE, ProbeServerShared};
use crate::chunk::CHUNK_BYTES;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of connections per denied port that have not identified their client yet. Further ones are
/// closed and count as arrivals from an unknown client.
const CALLERS_MAX: usize = 64;
/// Timeout for a connection's first chunk, which identifies the client.
const SAY_MAX: Duration = Duration::from_secs(5);

pub(super) async fn count_connections(listener: TcpListener, port: u16, shared: Arc<ProbeServerShared>) {
    let mut callers = JoinSet::new();
    loop {
        let accepted = listener.accept().await;
        while callers.try_join_next().is_some() {}
        match accepted {
            Ok(_) if callers.len() >= CALLERS_MAX => shared.arrive(port, &[]),
            Ok((stream, _)) => {
                let shared = shared.clone();
                callers.spawn(async move { shared.arrive(port, &said(stream).await) });
            }
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// Reads the first chunk. Returns an empty vector on timeout or error.
async fn said(mut stream: TcpStream) -> Vec<u8> {
    let mut chunk = vec![0; CHUNK_BYTES];
    match timeout(SAY_MAX, stream.read_exact(&mut chunk)).await {
        Ok(Ok(_)) => chunk,
        _ => Vec::new(),
    }
}

pub(super) async fn count_datagrams(socket: UdpSocket, port: u16, shared: Arc<ProbeServerShared>) {
    let mut datagram = [0; CHUNK_BYTES];
    loop {
        match socket.recv(&mut datagram).await {
            Ok(length) => shared.arrive(port, &datagram[..length]),
            Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}
