//! A TCP flow: one connection, which is reopened when it breaks.

use super::ProbeClientShared;
use super::pace::FlowPace;
use crate::chunk::{CHUNK_BYTES, Compared};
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
const UNANSWERED_MAX: u64 = 256;
/// Connect timeout, long enough for two lost SYNs and a third that arrives.
const CONNECT_MAX: Duration = Duration::from_secs(4);
/// Delay after a failed attempt.
const RETRY: Duration = Duration::from_millis(250);

/// Creates a socket that is already bound to an ephemeral port.
pub(super) fn socket(any: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if any.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(any)?;
    Ok(socket)
}

pub(super) async fn run(
    shared: Arc<ProbeClientShared>,
    flow: usize,
    server: SocketAddr,
    first: TcpSocket,
    mut pace: FlowPace,
) {
    pace.next().await;
    let mut connected = connect(first.connect(server)).await;
    loop {
        match connected {
            Ok(mut stream) => {
                let Err(error) = talk(&shared, flow, &mut stream, &mut pace).await;
                shared.with(|book, _| book.flow(flow).reset(error.to_string()));
            }
            Err(error) => {
                shared.with(|book, _| book.flow(flow).fail(format!("cannot connect: {error}")));
                sleep(RETRY).await;
            }
        }
        // Each reconnection gets a new source port from the kernel.
        connected = connect(TcpStream::connect(server)).await;
    }
}

async fn connect(connecting: impl Future<Output = io::Result<TcpStream>>) -> io::Result<TcpStream> {
    let stream =
        timeout(CONNECT_MAX, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends and receives until the connection breaks.
async fn talk(
    shared: &ProbeClientShared,
    flow: usize,
    stream: &mut TcpStream,
    pace: &mut FlowPace,
) -> Result<Infallible, io::Error> {
    let first = shared.with(|book, _| book.flow(flow).connect());
    let (reader, writer) = stream.split();
    let Err(error) = tokio::try_join!(say(shared, flow, writer, pace), hear(shared, flow, reader, first));
    Err(error)
}

async fn say(
    shared: &ProbeClientShared,
    flow: usize,
    mut writer: WriteHalf<'_>,
    pace: &mut FlowPace,
) -> Result<Infallible, io::Error> {
    loop {
        pace.next().await;
        if shared.is_ending() {
            std::future::pending::<()>().await;
        }
        let number = shared.with(|book, now| {
            let flow = book.flow(flow);
            (flow.unanswered() < UNANSWERED_MAX).then(|| flow.send(now))
        });
        if let Some(number) = number {
            writer.write_all(&shared.ask(flow, number).encode()).await?;
        }
    }
}

async fn hear(
    shared: &ProbeClientShared,
    flow: usize,
    mut reader: ReadHalf<'_>,
    first: u64,
) -> Result<Infallible, io::Error> {
    let mut chunk = [0; CHUNK_BYTES];
    for number in first.. {
        let mut filled = 0;
        while filled < CHUNK_BYTES {
            match reader.read(&mut chunk[filled..]).await? {
                0 => return Err(io::Error::other("the server closed the connection")),
                bytes => filled += bytes,
            }
            shared.with(|book, now| book.flow(flow).hear(now));
        }
        let ask = shared.ask(flow, number);
        let compared = ask.compare(&chunk);
        let is_expected = shared.with(|book, _| match compared {
            Compared::Back { wrong_bytes, answer } if book.flow(flow).unanswered() > 0 => {
                book.flow(flow).take_chunk(wrong_bytes);
                answer.into_iter().for_each(|answer| book.take_answer(ask.port, answer));
                true
            }
            _ => {
                book.flow(flow).take_rubbish(CHUNK_BYTES);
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
