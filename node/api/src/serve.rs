//! The HTTP server for the control socket and the metrics address. Connections are limited, and a hung client
//! ties up only its own connection.

use crate::exit::Exit;
use crate::{ErrorBody, Operator, ReadOnlyUnixGroup};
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
use tidegate_util::lock;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

/// Maximum number of concurrent connections. Further clients wait in the listen backlog.
const CONNECTIONS_MAX: usize = 64;
/// Maximum number of connections per host to the metrics address, so that one host cannot starve the others.
const CONNECTIONS_PER_HOST_MAX: usize = 16;
/// Timeout for receiving the request headers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lifetime of a connection to the metrics address, regardless of activity, so that other clients get
/// a turn.
const METRICS_CONNECTION_LIFETIME: Duration = Duration::from_secs(10);
/// Grace period for in-flight requests at shutdown.
const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// A socket on which the API is served.
pub enum ApiListener {
    /// The control socket. Root and the daemon's own user have full access, and the optional group has
    /// read-only access.
    Control(UnixListener, Option<ReadOnlyUnixGroup>),
    /// The metrics address.
    Metrics(TcpListener),
}

/// Serves requests until `stop` is true, then waits up to `SHUTDOWN_GRACE_PERIOD` for in-flight requests.
pub async fn serve(listener: ApiListener, router: Router, mut stop: watch::Receiver<bool>) {
    let connection_slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let (mut connections, hosts) = (JoinSet::new(), ConnectionsPerHost::default());
    let lifetime_max = match &listener {
        ApiListener::Control(..) => None,
        ApiListener::Metrics(_) => Some(METRICS_CONNECTION_LIFETIME),
    };
    loop {
        while connections.try_join_next().is_some() {}
        let next = async {
            let permit = connection_slots.clone().acquire_owned().await;
            (accept(&listener, &router).await, permit)
        };
        tokio::select! {
            () = wait_for_stop(&mut stop) => break,
            (accepted, permit) = next => match accepted {
                Ok((stream, from, router)) => {
                    let Some(slot) = HostConnectionSlot::try_acquire(&hosts, from) else { continue };
                    let connection = serve_connection(stream, router, stop.clone());
                    connections.spawn(async move {
                        let _slot = slot;
                        match lifetime_max {
                            Some(lifetime_max) => drop(tokio::time::timeout(lifetime_max, connection).await),
                            None => connection.await,
                        }
                        drop(permit);
                    });
                }
                Err(error) => {
                    // Most likely out of file descriptors. Back off instead of spinning.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
    let drain = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE_PERIOD, drain).await.is_err() {
        tracing::debug!("aborting the API requests that did not finish in time for the shutdown");
    }
}

/// Number of open connections per host.
type ConnectionsPerHost = Arc<Mutex<BTreeMap<IpAddr, usize>>>;

/// Guard that counts one connection against its host's limit until it is dropped.
struct HostConnectionSlot(ConnectionsPerHost, Option<IpAddr>);

impl HostConnectionSlot {
    /// Reserves a connection slot. Returns `None` if the host is at its limit. A client without an IP address
    /// has no limit.
    fn try_acquire(hosts: &ConnectionsPerHost, from: Option<IpAddr>) -> Option<HostConnectionSlot> {
        if let Some(host) = from {
            let mut counts = lock(hosts);
            let count = counts.entry(host).or_default();
            if *count >= CONNECTIONS_PER_HOST_MAX {
                return None;
            }
            *count += 1;
        }
        Some(HostConnectionSlot(hosts.clone(), from))
    }
}

impl Drop for HostConnectionSlot {
    fn drop(&mut self) {
        let Some(host) = self.1 else { return };
        let mut counts = lock(&self.0);
        match counts.get_mut(&host) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&host)),
        }
    }
}

/// Waits until `stop` is true or its sender is dropped.
async fn wait_for_stop(stop: &mut watch::Receiver<bool>) {
    drop(stop.wait_for(|s| *s).await);
}

type ControlStream = Box<dyn AsyncStream>;
trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// An accepted connection, the client's IP address (TCP only), and the router that serves it.
type AcceptedConnection = (ControlStream, Option<IpAddr>, Router);

async fn accept(listener: &ApiListener, router: &Router) -> std::io::Result<AcceptedConnection> {
    match listener {
        ApiListener::Control(unix, readers) => {
            let (stream, _) = unix.accept().await?;
            let router = match authorize_by_peer_credentials(&stream, readers.as_ref()) {
                Some((access, operator)) => {
                    let router = router.clone().layer(Extension(operator));
                    if access == AccessLevel::ReadOnly {
                        router.layer(from_fn(require_get_method))
                    } else {
                        router
                    }
                }
                None => deny_all_router(),
            };
            Ok((Box::new(stream), None, router))
        }
        ApiListener::Metrics(tcp) => {
            let (stream, from) = tcp.accept().await?;
            Ok((Box::new(stream), Some(from.ip()), router.clone()))
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AccessLevel {
    ReadOnly,
    ReadWrite,
}

/// Returns the client's access level and identity from the socket's peer credentials, or `None` if access is
/// denied. The socket's file mode also restricts access, but this check still applies if the mode is changed
/// or the socket is passed on.
fn authorize_by_peer_credentials(
    stream: &UnixStream,
    readers: Option<&ReadOnlyUnixGroup>,
) -> Option<(AccessLevel, Operator)> {
    let daemon_uid = rustix::process::geteuid().as_raw();
    let peer = stream.peer_cred().ok()?;
    let (uid, gid) = (peer.uid(), peer.gid());
    let access = match uid == 0 || uid == daemon_uid {
        true => AccessLevel::ReadWrite,
        false if readers.is_some_and(|readers| readers.has_member(uid, gid)) => AccessLevel::ReadOnly,
        false => return None,
    };
    Some((access, Operator::from_credentials(uid, peer.pid())))
}

/// Middleware that rejects every method but GET. Throughout the API, read-only requests use GET.
async fn require_get_method(request: Request, next: Next) -> Response {
    if request.method() == Method::GET {
        return next.run(request).await;
    }
    forbidden_response("you have read-only access: only root and the daemon's own user may make changes")
        .into_response()
}

fn forbidden_response(message: &str) -> (StatusCode, Json<ErrorBody>) {
    let body = ErrorBody { exit_code: Exit::Error, message: message.to_owned(), diagnostics: Vec::new() };
    (StatusCode::FORBIDDEN, Json(body))
}

fn deny_all_router() -> Router {
    Router::new().fallback(async || {
        forbidden_response("only root and the daemon's own user may use the control socket")
    })
}

async fn serve_connection(stream: ControlStream, router: Router, mut stop: watch::Receiver<bool>) {
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    let served = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut served = std::pin::pin!(served);
    let result = tokio::select! {
        result = served.as_mut() => result,
        () = wait_for_stop(&mut stop) => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        // Clients routinely disconnect in mid-response, for example with `| head`.
        tracing::debug!(%error, "a connection ended early");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use tokio::io::AsyncWriteExt;

    /// Fails if one host can use every connection slot and lock out the metrics scraper.
    #[test]
    fn one_host_cannot_use_all_slots() {
        let hosts = ConnectionsPerHost::default();
        let [greedy, other] = ["192.0.2.1", "192.0.2.2"].map(|host| host.parse().ok());
        let mut slots: Vec<_> =
            (0..20).filter_map(|_| HostConnectionSlot::try_acquire(&hosts, greedy)).collect();
        assert_eq!(slots.len(), CONNECTIONS_PER_HOST_MAX);
        assert!(
            HostConnectionSlot::try_acquire(&hosts, other).is_some()
                && HostConnectionSlot::try_acquire(&hosts, None).is_some()
        );
        slots.pop();
        assert!(HostConnectionSlot::try_acquire(&hosts, greedy).is_some());
        drop(slots);
        assert!(lock(&hosts).is_empty());
    }

    /// Fails if the server checks for shutdown only after a connection slot becomes free.
    #[tokio::test]
    async fn full_connection_slots_do_not_block_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let request_count = Arc::new(AtomicUsize::new(0));
        let count = request_count.clone();
        let hanging_handler = move || {
            count.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>()
        };
        let (stop, stopping) = watch::channel(false);
        let router = Router::new().fallback(hanging_handler);
        let serving = tokio::spawn(serve(ApiListener::Control(listener, None), router, stopping));
        let mut clients = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            let mut client = UnixStream::connect(&path).await.unwrap();
            client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
            clients.push(client);
        }
        while request_count.load(Ordering::SeqCst) < CONNECTIONS_MAX {
            tokio::task::yield_now().await;
        }
        stop.send_replace(true);
        tokio::time::timeout(Duration::from_secs(60), serving).await.expect("it ends").unwrap();
    }
}
