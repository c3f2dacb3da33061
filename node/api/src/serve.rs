//! Accepts connections and answers them, within limits: a client that hangs costs one connection.

use crate::exit::Exit;
use crate::{ErrorBody, Operator, Readers, lock};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json, Router};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// Connections at a time; the next waits in the kernel's queue.
const CONNECTIONS_MAX: usize = 64;
/// Connections of one host to the metrics address: it cannot keep others out.
const CONNECTIONS_OF_HOST_MAX: usize = 16;
/// How long a client may take to send its request's head.
const HEAD_MAX: Duration = Duration::from_secs(5);
/// How long a connection to the metrics address may last, whatever its client does: others want to ask too.
const METRICS_LIFE_MAX: Duration = Duration::from_secs(10);
/// How long running requests may take once the daemon ends.
const DRAIN_MAX: Duration = Duration::from_secs(1);

/// Where requests come from.
pub enum Listener {
    /// The control socket: for root and the daemon's own user, and for those who may only read, if there are any.
    Control(UnixListener, Option<Readers>),
    /// The metrics address.
    Metrics(TcpListener),
}

/// Serves until `stop` is true, then lets running requests end, for a moment.
pub async fn serve(listener: Listener, router: Router, mut stop: watch::Receiver<bool>) {
    let room = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let (mut connections, hosts) = (JoinSet::new(), HostCounts::default());
    let life_max = match &listener {
        Listener::Control(..) => None,
        Listener::Metrics(_) => Some(METRICS_LIFE_MAX),
    };
    loop {
        while connections.try_join_next().is_some() {}
        let next = async {
            let permit = room.clone().acquire_owned().await;
            (accept(&listener, &router).await, permit)
        };
        tokio::select! {
            () = stopped(&mut stop) => break,
            (accepted, permit) = next => match accepted {
                Ok((stream, from, router)) => {
                    let Some(place) = HostPlace::take(&hosts, from) else { continue };
                    let connection = connection(stream, router, stop.clone());
                    connections.spawn(async move {
                        let _place = place;
                        match life_max {
                            Some(life_max) => drop(tokio::time::timeout(life_max, connection).await),
                            None => connection.await,
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    // Out of file descriptors, most likely: wait instead of spinning.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
    let drain = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(DRAIN_MAX, drain).await.is_err() {
        tracing::debug!("aborting the API requests that did not finish in time for the shutdown");
    }
}

/// Connections by host.
type HostCounts = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

/// One of them; its place is free when this is dropped.
struct HostPlace(HostCounts, Option<IpAddr>);

impl HostPlace {
    /// `None`: the host has as many as it may.
    fn take(hosts: &HostCounts, from: Option<IpAddr>) -> Option<HostPlace> {
        if let Some(host) = from {
            let mut counts = lock(hosts);
            let count = counts.entry(host).or_default();
            if *count >= CONNECTIONS_OF_HOST_MAX {
                return None;
            }
            *count += 1;
        }
        Some(HostPlace(hosts.clone(), from))
    }
}

impl Drop for HostPlace {
    fn drop(&mut self) {
        let Some(host) = self.1 else { return };
        let mut counts = lock(&self.0);
        match counts.get_mut(&host) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&host)),
        }
    }
}

/// Waits for the end. That the sender is gone is an end too.
async fn stopped(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|s| *s).await);
}

type ControlStream = Box<dyn Io>;
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A connection that was accepted, the host that it is from, and who answers it.
type Accepted = (ControlStream, Option<IpAddr>, Router);

async fn accept(listener: &Listener, router: &Router) -> std::io::Result<Accepted> {
    match listener {
        Listener::Control(unix, readers) => {
            let (stream, _) = unix.accept().await?;
            let router = match may(&stream, readers.as_ref()) {
                Some((may, operator)) => {
                    let router = router.clone().layer(Extension(operator));
                    if may == May::Read { router.layer(from_fn(reads_only)) } else { router }
                }
                None => refusal(),
            };
            Ok((Box::new(stream), None, router))
        }
        Listener::Metrics(tcp) => {
            let (stream, from) = tcp.accept().await?;
            Ok((Box::new(stream), Some(from.ip()), router.clone()))
        }
    }
}

/// What a client may do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum May {
    Read,
    Change,
}

/// Who the peer is, and what it may do. The file's mode keeps others out as well; this holds also when somebody changes the mode,
/// or passes the socket on.
fn may(stream: &UnixStream, readers: Option<&Readers>) -> Option<(May, Operator)> {
    let own = rustix::process::geteuid().as_raw();
    let peer = stream.peer_cred().ok()?;
    let (uid, gid) = (peer.uid(), peer.gid());
    let may = match uid == 0 || uid == own {
        true => May::Change,
        false if readers.is_some_and(|readers| readers.have(uid, gid)) => May::Read,
        false => return None,
    };
    Some((may, Operator::user(uid, peer.pid())))
}

/// What asks is a GET, in all of the API.
async fn reads_only(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    refused("you have read-only access: only root and the daemon's own user may make changes").into_response()
}

fn refused(message: &str) -> (StatusCode, Json<ErrorBody>) {
    let body = ErrorBody { exit: Exit::Error, message: message.to_owned(), diagnostics: Vec::new() };
    (StatusCode::FORBIDDEN, Json(body))
}

fn refusal() -> Router {
    Router::new().fallback(async || refused("only root and the daemon's own user may use the control socket"))
}

async fn connection(stream: ControlStream, router: Router, mut stop: watch::Receiver<bool>) {
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_MAX);
    let served = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut served = std::pin::pin!(served);
    let result = tokio::select! {
        result = served.as_mut() => result,
        () = stopped(&mut stop) => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        // Clients that go away in the middle (`| head`) are everyday.
        tracing::debug!(%error, "a connection ended early");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::AsyncWriteExt;

    /// Red when one host can take every place, and whoever reads metrics gets none.
    #[test]
    fn one_host_leaves_places_for_others() {
        let hosts = HostCounts::default();
        let [greedy, other] = ["192.0.2.1", "192.0.2.2"].map(|host| host.parse().ok());
        let mut taken: Vec<_> = (0..20).filter_map(|_| HostPlace::take(&hosts, greedy)).collect();
        assert_eq!(taken.len(), CONNECTIONS_OF_HOST_MAX);
        assert!(HostPlace::take(&hosts, other).is_some() && HostPlace::take(&hosts, None).is_some());
        taken.pop();
        assert!(HostPlace::take(&hosts, greedy).is_some());
        drop(taken);
        assert!(lock(&hosts).is_empty());
    }

    /// Red when the end is looked for only once there is a place for the next connection.
    #[tokio::test]
    async fn clients_that_take_every_place_do_not_keep_the_daemon_from_ending() {
        let path = std::env::temp_dir().join(format!("tidegate-serve-{}.sock", std::process::id()));
        let listener = UnixListener::bind(&path).unwrap();
        let asked = Arc::new(AtomicUsize::new(0));
        let count = asked.clone();
        let never = move || {
            count.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>()
        };
        let (stop, stopping) = watch::channel(false);
        let router = Router::new().fallback(never);
        let serving = tokio::spawn(serve(Listener::Control(listener, None), router, stopping));
        let mut clients = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            let mut client = UnixStream::connect(&path).await.unwrap();
            client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
            clients.push(client);
        }
        while asked.load(Ordering::SeqCst) < CONNECTIONS_MAX {
            tokio::task::yield_now().await;
        }
        stop.send_replace(true);
        tokio::time::timeout(Duration::from_secs(60), serving).await.expect("it ends").unwrap();
        std::fs::remove_file(path).unwrap();
    }
}
