//! Waits for the server before the flows start. Nothing is measured until it has answered once.

use super::{Local, ProbeClientShared, ProbePlan, ServerName};
use crate::chunk::{CHUNK_BYTES, Chunk, Compared, ProbeAsk};
use crate::{any_like, udp_socket};
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// Timeout for the server's reply.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Delay after a failed attempt.
const RETRY: Duration = Duration::from_millis(250);
/// The flow index of the initial test request. No measured flow uses it.
const FLOW: u32 = u32::MAX;

/// Retries until one of the server's addresses answers over a protocol in the plan. Returns that address and
/// the local address. Calls `waiting` with the first failure.
pub(super) async fn greet(
    plan: &ProbePlan,
    shared: &ProbeClientShared,
    waiting: impl FnOnce(String),
) -> (SocketAddr, Local) {
    let mut waiting = Some(waiting);
    loop {
        let why = match addresses(&plan.server).await {
            Ok(addresses) => {
                let mut why = format!("{} does not resolve to any address", plan.server.host);
                for address in addresses {
                    match greet_one(plan, shared, address).await {
                        Ok(local) => return (address, local),
                        Err(error) => why = format!("no valid answer from {address}: {error}"),
                    }
                }
                why
            }
            Err(error) => format!("cannot resolve {}: {error}", plan.server.host),
        };
        if let Some(waiting) = waiting.take() {
            waiting(why);
        }
        sleep(RETRY).await;
    }
}

/// Resolves the name on a detached thread, so that an unresponsive name server cannot delay the program's
/// exit.
async fn addresses(server: &ServerName) -> io::Result<Vec<SocketAddr>> {
    let (tell, told) = oneshot::channel();
    let wanted = (server.host.clone(), server.port);
    std::thread::spawn(move || tell.send(wanted.to_socket_addrs().map(Iterator::collect)));
    told.await.unwrap_or_else(|_| Err(io::Error::other("no answer")))
}

async fn greet_one(plan: &ProbePlan, shared: &ProbeClientShared, server: SocketAddr) -> io::Result<Local> {
    let ask = ProbeAsk { run: shared.run, flow: FLOW, number: 0, port: 0 };
    let by_tcp = async {
        match plan.tcp {
            0 => Err(io::Error::other("no TCP")),
            _ => in_time(greet_tcp(ask, server)).await,
        }
    };
    let by_udp = async {
        match plan.udp {
            0 => Err(io::Error::other("no UDP")),
            _ => in_time(greet_udp(ask, server)).await,
        }
    };
    let (by_tcp, by_udp) = tokio::join!(by_tcp, by_udp);
    if plan.tcp == 0 { by_udp } else { by_tcp.or_else(|error| by_udp.map_err(|_| error)) }
}

async fn in_time(greeting: impl Future<Output = io::Result<Local>>) -> io::Result<Local> {
    timeout(ANSWER_MAX, greeting).await.unwrap_or_else(|_| Err(io::Error::other("timed out")))
}

async fn greet_tcp(ask: ProbeAsk, server: SocketAddr) -> io::Result<Local> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&ask.encode()).await?;
    let mut answer = [0; CHUNK_BYTES];
    stream.read_exact(&mut answer).await?;
    check(ask, &answer)?;
    Ok(stream.local_addr()?.ip())
}

async fn greet_udp(ask: ProbeAsk, server: SocketAddr) -> io::Result<Local> {
    let socket = udp_socket(any_like(server))?;
    socket.connect(server).await?;
    socket.send(&ask.encode()).await?;
    let mut answer = [0; CHUNK_BYTES];
    socket.recv(&mut answer).await?;
    check(ask, &answer)?;
    Ok(socket.local_addr()?.ip())
}

fn check(ask: ProbeAsk, answer: &Chunk) -> io::Result<()> {
    match ask.compare(answer) {
        Compared::Back { .. } => Ok(()),
        Compared::Other => Err(io::Error::other(
            "unexpected reply; check that a compatible version of `tidegate probe \
                server` is running at this address",
        )),
    }
}
