//! Tests the probe server and client over loopback, through a relay that injects faults on request.

use super::client::{ProbeClient, ProbeConfig, ServerAddress};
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
const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const LOOPBACK: &str = "127.0.0.1:0";

/// The faults that the relay has yet to inject into replies.
#[derive(Default)]
struct RelayFaults {
    tcp_replies_to_corrupt: AtomicU32,
    udp_replies_to_corrupt: AtomicU32,
    udp_replies_to_drop: AtomicU32,
    /// Closes all existing connections when signalled.
    close_connections: watch::Sender<()>,
    /// The source addresses of accepted TCP connections.
    client_addresses: Mutex<Vec<SocketAddr>>,
}

impl RelayFaults {
    /// Decrements `count` and returns true, unless it is already zero.
    fn try_consume(count: &AtomicU32) -> bool {
        count.try_update(SeqCst, SeqCst, |count| count.checked_sub(1)).is_ok()
    }
}

/// Starts a relay that forwards TCP and UDP from one local port to `server`.
async fn start_relay(server: SocketAddr) -> (SocketAddr, Arc<RelayFaults>) {
    // Retry until a port is free for both protocols. Another program may be using the UDP port.
    let (tcp, udp) = loop {
        let tcp = TcpListener::bind(LOOPBACK).await.unwrap();
        if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
            break (tcp, Arc::new(udp));
        }
    };
    let (address, faults) = (tcp.local_addr().unwrap(), Arc::new(RelayFaults::default()));
    let shared = faults.clone();
    tokio::spawn(async move {
        loop {
            let (client, client_address) = tcp.accept().await.unwrap();
            shared.client_addresses.lock().unwrap().push(client_address);
            tokio::spawn(relay_connection(client, server, shared.clone()));
        }
    });
    tokio::spawn(relay_datagrams(udp, server, faults.clone()));
    (address, faults)
}

async fn relay_connection(mut client: TcpStream, server: SocketAddr, faults: Arc<RelayFaults>) {
    let mut close_connections = faults.close_connections.subscribe();
    let mut server = TcpStream::connect(server).await.unwrap();
    let (mut request_buffer, mut reply_buffer) = ([0; 4096], [0; 4096]);
    loop {
        tokio::select! {
            _ = close_connections.changed() => return,
            length = client.read(&mut request_buffer) => match length {
                Ok(length) if length > 0 => server.write_all(&request_buffer[..length]).await.unwrap(),
                _ => return,
            },
            length = server.read(&mut reply_buffer) => match length {
                Ok(length) if length > 0 => {
                    reply_buffer[length / 2] ^= u8::from(RelayFaults::try_consume(&faults.tcp_replies_to_corrupt));
                    client.write_all(&reply_buffer[..length]).await.unwrap();
                }
                _ => return,
            },
        }
    }
}

async fn relay_datagrams(relay_socket: Arc<UdpSocket>, server: SocketAddr, faults: Arc<RelayFaults>) {
    let mut upstream_sockets: BTreeMap<SocketAddr, Arc<UdpSocket>> = BTreeMap::new();
    let mut request_buffer = [0; 4096];
    loop {
        let (length, client) = relay_socket.recv_from(&mut request_buffer).await.unwrap();
        let socket = match upstream_sockets.get(&client) {
            Some(socket) => socket.clone(),
            None => {
                let socket = Arc::new(UdpSocket::bind(LOOPBACK).await.unwrap());
                socket.connect(server).await.unwrap();
                tokio::spawn(relay_udp_replies(socket.clone(), relay_socket.clone(), client, faults.clone()));
                upstream_sockets.insert(client, socket.clone());
                socket
            }
        };
        socket.send(&request_buffer[..length]).await.unwrap();
    }
}

async fn relay_udp_replies(
    from: Arc<UdpSocket>,
    to: Arc<UdpSocket>,
    client: SocketAddr,
    faults: Arc<RelayFaults>,
) {
    let mut reply_buffer = [0; 4096];
    while let Ok(length) = from.recv(&mut reply_buffer).await {
        if !RelayFaults::try_consume(&faults.udp_replies_to_drop) {
            reply_buffer[length - 1] ^= u8::from(RelayFaults::try_consume(&faults.udp_replies_to_corrupt));
            to.send_to(&reply_buffer[..length], client).await.unwrap();
        }
    }
}

async fn start_client(server: SocketAddr, flows: [u16; 2], denied_ports: Vec<u16>) -> ProbeClient {
    let config = ProbeConfig {
        server: ServerAddress { host: server.ip().to_string(), port: server.port() },
        tcp_flows: flows[0],
        udp_flows: flows[1],
        send_interval: Duration::from_millis(10),
        new_connection_interval: None,
        denied_ports,
        report_listen_address: None,
    };
    let mut client = ProbeClient::start(config).await.unwrap();
    client.start_flows(|reason| panic!("{reason}")).await.unwrap();
    client
}

async fn wait_for_report(
    client: &ProbeClient,
    description: &str,
    condition: impl Fn(&ProbeReport) -> bool,
) -> ProbeReport {
    let start = Instant::now();
    loop {
        let report = client.report(Duration::ZERO);
        if condition(&report) {
            return report;
        }
        assert!(start.elapsed() < TEST_TIMEOUT, "{description}: not within {TEST_TIMEOUT:?}: {report:?}");
        sleep(Duration::from_millis(5)).await;
    }
}

fn fault_counts(flow: &ProbeFlow) -> [u64; 3] {
    [flow.lost, flow.resets, flow.corrupted_bytes]
}

/// Fails if a corrupted byte, a dropped datagram or a broken connection goes undetected, is attributed to the
/// wrong flow, or ends the flow.
#[tokio::test]
async fn each_fault_is_attributed_to_its_flow() {
    let server = Server::start(LOOPBACK.parse().unwrap(), &[]).unwrap();
    let (address, faults) = start_relay(server.address()).await;
    let client = start_client(address, [1, 1], Vec::new()).await;
    let healthy =
        wait_for_report(&client, "both flows run", |r| r.flows.iter().all(|flow| flow.received > 5)).await;
    assert_eq!([&healthy.flows[0], &healthy.flows[1]].map(fault_counts), [[0; 3]; 2]);

    faults.tcp_replies_to_corrupt.store(1, SeqCst);
    wait_for_report(&client, "a wrong byte over TCP", |r| r.flows[0].corrupted_bytes == 1).await;
    faults.udp_replies_to_corrupt.store(2, SeqCst);
    wait_for_report(&client, "two wrong bytes over UDP", |r| r.flows[1].corrupted_bytes == 2).await;
    faults.udp_replies_to_drop.store(3, SeqCst);
    wait_for_report(&client, "three lost datagrams", |r| r.flows[1].lost == 3).await;
    let before = client.report(Duration::ZERO);
    faults.close_connections.send_replace(());
    wait_for_report(&client, "a broken connection", |r| r.flows[0].resets == 1).await;
    let after =
        wait_for_report(&client, "a new connection", |r| r.flows[0].received > before.flows[0].sent).await;
    assert_eq!(before.flows[0].protocol_and_endpoints, after.flows[0].protocol_and_endpoints);

    let ended = client.finish().await;
    assert_eq!([&ended.flows[0], &ended.flows[1]].map(fault_counts), [[0, 1, 1], [3, 0, 2]]);
    assert_eq!(ended.flows[1].received + 3, ended.flows[1].sent);
    // Expect three connections: the greeting, the flow's first connection and its reconnection.
    let client_addresses = faults.client_addresses.lock().unwrap().clone();
    assert!(
        client_addresses.len() == 3 && client_addresses[1] != client_addresses[2],
        "{client_addresses:?}"
    );
}

/// Fails if traffic that reaches a denied port is not attributed to its client, or if an unmonitored port is
/// reported as having received nothing.
#[tokio::test]
async fn client_reports_arrivals_on_denied_ports() {
    // Reserve the port so that no other program uses it, but do not listen on it.
    let unwatched = std::net::UdpSocket::bind(LOOPBACK).unwrap();
    let reserved = TcpSocket::new_v4().unwrap();
    reserved.bind(unwatched.local_addr().unwrap()).unwrap();
    let (server, watched) = loop {
        let free = std::net::UdpSocket::bind(LOOPBACK).unwrap().local_addr().unwrap().port();
        if let Ok(server) = Server::start(LOOPBACK.parse().unwrap(), &[free]) {
            break (server, free);
        }
    };
    let other = start_client(server.address(), [0, 1], Vec::new()).await;
    let unwatched = unwatched.local_addr().unwrap().port();
    let client = start_client(server.address(), [1, 0], vec![watched, unwatched]).await;
    let report = wait_for_report(&client, "arrivals", |r| {
        r.denied_probes_leaked > 1 && !r.unmonitored_denied_ports.is_empty()
    })
    .await;
    assert_eq!(report.unmonitored_denied_ports, [unwatched]);
    assert!(report.denied_probes_leaked < report.denied_probes_sent, "{report:?}");
    let quiet = wait_for_report(&other, "answers", |r| r.flows[0].received > 5).await;
    assert_eq!((quiet.denied_probes_sent, quiet.denied_probes_leaked), (0, 0));
}
