//! A TCP flow: one connection, which is reopened when it breaks.

use super::ProbeClientShared;
use super::pace::FlowPacer;
use crate::chunk::{CHUNK_BYTES, ReplyComparison};
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{sleep, timeout};

/// Maximum number of chunks in flight. A stalled connection stops sending at this limit, which bounds its
/// memory.
const MAX_CHUNKS_IN_FLIGHT: u64 = 256;
/// Connect timeout, long enough for two lost SYNs and a third that arrives.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A connection that is silent for this long is broken, for example because the firewall has lost its session.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay after a failed attempt.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

/// Creates a socket that is already bound to an ephemeral port.
pub(super) fn bind_socket(bind_address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if bind_address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(bind_address)?;
    Ok(socket)
}

pub(super) async fn run_flow(
    shared: Arc<ProbeClientShared>,
    flow_index: usize,
    server: SocketAddr,
    first_socket: TcpSocket,
    mut pacer: FlowPacer,
) {
    pacer.wait_for_next_send().await;
    let mut connected = connect_with_timeout(first_socket.connect(server)).await;
    loop {
        match connected {
            Ok(mut stream) => {
                let Err(error) = exchange_chunks(&shared, flow_index, &mut stream, &mut pacer).await;
                shared.with_stats(|stats, _| stats.flow_mut(flow_index).record_reset(error.to_string()));
            }
            Err(error) => {
                shared.with_stats(|stats, _| {
                    stats.flow_mut(flow_index).record_connect_failure(format!("cannot connect: {error}"))
                });
                sleep(RECONNECT_DELAY).await;
            }
        }
        // Each reconnection gets a new source port from the kernel.
        connected = connect_with_timeout(TcpStream::connect(server)).await;
    }
}

async fn connect_with_timeout(
    connecting: impl Future<Output = io::Result<TcpStream>>,
) -> io::Result<TcpStream> {
    let stream =
        timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends and receives until the connection breaks.
async fn exchange_chunks(
    shared: &ProbeClientShared,
    flow_index: usize,
    stream: &mut TcpStream,
    pacer: &mut FlowPacer,
) -> Result<Infallible, io::Error> {
    let first_seq = shared.with_stats(|stats, _| stats.flow_mut(flow_index).record_connected());
    let (reader, writer) = stream.split();
    let Err(error) = tokio::try_join!(
        send_requests(shared, flow_index, writer, pacer),
        receive_replies(shared, flow_index, reader, first_seq)
    );
    Err(error)
}

async fn send_requests(
    shared: &ProbeClientShared,
    flow_index: usize,
    mut writer: WriteHalf<'_>,
    pacer: &mut FlowPacer,
) -> Result<Infallible, io::Error> {
    loop {
        pacer.wait_for_next_send().await;
        if shared.is_stopping() {
            std::future::pending::<()>().await;
        }
        let seq = shared.with_stats(|stats, now| {
            let flow = stats.flow_mut(flow_index);
            (flow.unanswered_tcp_chunks() < MAX_CHUNKS_IN_FLIGHT).then(|| flow.record_sent(now))
        });
        if let Some(seq) = seq {
            writer.write_all(&shared.build_request(flow_index, seq).encode()).await?;
        }
    }
}

async fn receive_replies(
    shared: &ProbeClientShared,
    flow_index: usize,
    mut reader: ReadHalf<'_>,
    first_seq: u64,
) -> Result<Infallible, io::Error> {
    let mut chunk = [0; CHUNK_BYTES];
    for seq in first_seq.. {
        let mut filled = 0;
        while filled < CHUNK_BYTES {
            match timeout(SILENCE_TIMEOUT, reader.read(&mut chunk[filled..])).await?? {
                0 => return Err(io::Error::other("the server closed the connection")),
                bytes => filled += bytes,
            }
            shared.with_stats(|stats, now| stats.flow_mut(flow_index).record_data_arrival(now));
        }
        let request = shared.build_request(flow_index, seq);
        let reply_match = request.compare_reply(&chunk);
        let is_expected = shared.with_stats(|stats, _| match reply_match {
            ReplyComparison::Expected { corrupted_bytes, reply }
                if stats.flow_mut(flow_index).unanswered_tcp_chunks() > 0 =>
            {
                stats.flow_mut(flow_index).record_tcp_reply(corrupted_bytes);
                reply
                    .into_iter()
                    .for_each(|reply| stats.record_server_reply(request.queried_denied_port, reply));
                true
            }
            _ => {
                stats.flow_mut(flow_index).record_unexpected_data(CHUNK_BYTES);
                false
            }
        });
        if !is_expected {
            // Reconnect, because the rest of the stream would not match either.
            return Err(io::Error::other("the echoed data does not match the data sent"));
        }
    }
    Err(io::Error::other("sequence numbers exhausted"))
}
