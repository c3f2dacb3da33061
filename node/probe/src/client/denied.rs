//! Sends traffic that the policy should deny. The server reports whether any arrives.

use super::ProbeClientShared;
use crate::chunk::ProbeAsk;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Interval between datagrams, short enough to detect a brief lapse in enforcement.
const DATAGRAM_EVERY: Duration = Duration::from_millis(100);
/// Interval between connection attempts, and the timeout of each.
const CONNECTION_EVERY: Duration = Duration::from_secs(1);

pub(super) async fn try_datagrams(shared: Arc<ProbeClientShared>, target: SocketAddr, socket: UdpSocket) {
    while !shared.is_ending() {
        shared.with(|book, _| book.send_denied());
        // Ignore a local send error: as with a denial, the datagram does not reach the server.
        let _ = socket.send_to(&own(&shared).encode(), target).await;
        sleep(DATAGRAM_EVERY).await;
    }
}

pub(super) async fn try_connections(shared: Arc<ProbeClientShared>, target: SocketAddr) {
    while !shared.is_ending() {
        let next = Instant::now() + CONNECTION_EVERY;
        shared.with(|book, _| book.send_denied());
        let attempt = async {
            let mut stream = TcpStream::connect(target).await?;
            // The connection should have been denied. Identify this client to the server.
            stream.write_all(&own(&shared).encode()).await?;
            stream.shutdown().await
        };
        // A refusal or a timeout is the expected result.
        let _ = timeout(CONNECTION_EVERY, attempt).await;
        sleep_until(next).await;
    }
}

fn own(shared: &ProbeClientShared) -> ProbeAsk {
    ProbeAsk { run: shared.run, flow: 0, number: 0, port: 0 }
}
