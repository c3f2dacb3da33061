//! Tests the probe server and client over loopback, through a relay that injects faults on request.

use super::client::{ProbeClient, ProbePlan, ServerName};
use super::server::Server;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::{ProbeFlow, ProbeReport};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// A timeout that only guards against hangs.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOPBACK: &str = "127.0.0.1:0";

/// The faults that the relay has yet to inject into replies.
#[derive(Default)]
struct Harm {
    alter_tcp: AtomicU32,
    alter_udp: AtomicU32,
    swallow_udp: AtomicU32,
    /// Closes all existing connections when signalled.
    cut: watch::Sender<()>,
    /// The source addresses of accepted TCP connections.
    callers: Mutex<Vec<SocketAddr>>,
}

impl Harm {
    /// Decrements `count` and returns true, unless it is already zero.
    fn take(count: &AtomicU32) -> bool {
        count.fetch_update(SeqCst, SeqCst, |count| count.checked_sub(1)).is_ok()
    }
}

/// Starts a relay that forwards TCP and UDP from one local port to `server`.
async fn relay(server: SocketAddr) -> (SocketAddr, Arc<Harm>) {
    // Retry until a port is free for both protocols. Another program may be using the UDP port.
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind(LOOPBACK).await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, Arc::new(udp));
        }
    };
    let (address, harm) = (tcp.local_addr().unwrap(), Arc::new(Harm::default()));
    let shared = harm.clone();
    tokio::spawn(async move {
        loop {
            let (client, caller) = tcp.accept().await.unwrap();
            shared.callers.lock().unwrap().push(caller);
            tokio::spawn(relay_connection(client, server, shared.clone()));
        }
    });
    tokio::spawn(relay_datagrams(udp, server, harm.clone()));
    (address, harm)
}

async fn relay_connection(mut client: TcpStream, server: SocketAddr, harm: Arc<Harm>) {
    let mut cut = harm.cut.subscribe();
    let mut server = TcpStream::connect(server).await.unwrap();
    let (mut asked, mut answered) = ([0; 4096], [0; 4096]);
    loop {
        tokio::select! {
            _ = cut.changed() => return,
            length = client.read(&mut asked) => match length {
                Ok(length) if length > 0 => server.write_all(&asked[..length]).await.unwrap(),
                _ => return,
            },
            length = server.read(&mut answered) => match length {
                Ok(length) if length > 0 => {
                    answered[length / 2] ^= u8::from(Harm::take(&harm.alter_tcp));
                    client.write_all(&answered[..length]).await.unwrap();
                }
                _ => return,
            },
        }
    }
}

async fn relay_datagrams(here: Arc<UdpSocket>, server: SocketAddr, harm: Arc<Harm>) {
    let mut there: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    let mut asked = [0; 4096];
    loop {
        let (length, client) = here.recv_from(&mut asked).await.unwrap();
        let socket = match there.get(&client) {
            Some(socket) => socket.clone(),
            None => {
                let socket = Arc::new(UdpSocket::bind(LOOPBACK).await.unwrap());
                socket.connect(server).await.unwrap();
                tokio::spawn(relay_answers(socket.clone(), here.clone(), client, harm.clone()));
                there.insert(client, socket.clone());
                socket
            }
        };
        socket.send(&asked[..length]).await.unwrap();
    }
}

async fn relay_answers(from: Arc<UdpSocket>, to: Arc<UdpSocket>, client: SocketAddr, harm: Arc<Harm>) {
    let mut answer = [0; 4096];
    while let Ok(length) = from.recv(&mut answer).await {
        if !Harm::take(&harm.swallow_udp) {
            answer[length - 1] ^= u8::from(Harm::take(&harm.alter_udp));
            to.send_to(&answer[..length], client).await.unwrap();
        }
    }
}

async fn client(server: SocketAddr, flows: [u16; 2], denied: Vec<u16>) -> ProbeClient {
    let plan = ProbePlan {
        server: ServerName { host: server.ip().to_string(), port: server.port() },
        tcp: flows[0],
        udp: flows[1],
        every: Duration::from_millis(10),
        denied,
        report: None,
    };
    let mut client = ProbeClient::start(plan).await.unwrap();
    client.begin(|why| panic!("{why}")).await.unwrap();
    client
}

async fn until(client: &ProbeClient, what: &str, is_so: impl Fn(&ProbeReport) -> bool) -> ProbeReport {
    let start = Instant::now();
    loop {
        let report = client.report(Duration::ZERO);
        if is_so(&report) {
            return report;
        }
        assert!(start.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}: {report:?}");
        sleep(Duration::from_millis(5)).await;
    }
}

fn troubles(flow: &ProbeFlow) -> [u64; 3] {
    [flow.lost, flow.resets, flow.corrupted_bytes]
}

/// Fails if a corrupted byte, a dropped datagram or a broken connection goes undetected, is attributed to the
/// wrong flow, or ends the flow.
#[tokio::test]
async fn each_harm_is_seen_where_it_is_done() {
    let server = Server::start(LOOPBACK.parse().unwrap(), &[]).unwrap();
    let (address, harm) = relay(server.address()).await;
    let client = client(address, [1, 1], Vec::new()).await;
    let whole = until(&client, "both flows run", |r| r.flows.iter().all(|flow| flow.received > 5)).await;
    assert_eq!([&whole.flows[0], &whole.flows[1]].map(troubles), [[0; 3]; 2]);

    harm.alter_tcp.store(1, SeqCst);
    until(&client, "a wrong byte over TCP", |r| r.flows[0].corrupted_bytes == 1).await;
    harm.alter_udp.store(2, SeqCst);
    until(&client, "two wrong bytes over UDP", |r| r.flows[1].corrupted_bytes == 2).await;
    harm.swallow_udp.store(3, SeqCst);
    until(&client, "three lost datagrams", |r| r.flows[1].lost == 3).await;
    let before = client.report(Duration::ZERO);
    harm.cut.send_replace(());
    until(&client, "a broken connection", |r| r.flows[0].resets == 1).await;
    let after = until(&client, "a new connection", |r| r.flows[0].received > before.flows[0].sent).await;
    assert_eq!(before.flows[0].flow, after.flows[0].flow);

    let ended = client.end().await;
    assert_eq!([&ended.flows[0], &ended.flows[1]].map(troubles), [[0, 1, 1], [3, 0, 2]]);
    assert_eq!(ended.flows[1].received + 3, ended.flows[1].sent);
    // Expect three connections: the greeting, the flow's first connection and its reconnection.
    let callers = harm.callers.lock().unwrap().clone();
    assert!(callers.len() == 3 && callers[1] != callers[2], "{callers:?}");
}

/// Fails if traffic that reaches a denied port is not attributed to its client, or if an unmonitored port is
/// reported as having received nothing.
#[tokio::test]
async fn the_client_hears_what_came_to_denied_ports() {
    // Reserve the port so that no other program uses it, but do not listen on it.
    let unwatched = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let held = TcpSocket::new_v4().unwrap();
    held.bind(unwatched.local_addr().unwrap()).unwrap();
    let (server, watched) = loop {
        let free = std::net::UdpSocket::bind(LOOPBACK).unwrap().local_addr().unwrap().port();
        if let Ok(server) = Server::start(LOOPBACK.parse().unwrap(), &[free]) {
            break (server, free);
        }
    };
    let other = client(server.address(), [0, 1], Vec::new()).await;
    let unwatched = unwatched.local_addr().unwrap().port();
    let client = client(server.address(), [1, 0], vec![watched, unwatched]).await;
    let report = until(&client, "arrivals", |r| r.denied_seen > 1 && !r.denied_unwatched.is_empty()).await;
    assert_eq!(report.denied_unwatched, [unwatched]);
    assert!(report.denied_seen < report.denied_sent, "{report:?}");
    let quiet = until(&other, "answers", |r| r.flows[0].received > 5).await;
    assert_eq!((quiet.denied_sent, quiet.denied_seen), (0, 0));
}
