//! Tests with unauthenticated clients, which must use few resources and must not lock out others.

use crate::support::*;
use quinn::Connection;
use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tidegate_sync::cluster::{JoinToken, Role};
use tidegate_sync_net::pki;
use tokio::net::UdpSocket;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

/// The number of concurrent clients.
const CLIENT_COUNT: usize = 200;
/// The environment variable that gives the child process its directory. It is unset in other processes.
const DIRECTORY_ENV_VAR: &str = "TIDEGATE_TEST_MEMBER";

/// Not a test: this is the child process that [`MemberProcess`] runs.
#[test]
#[ignore = "fixture: other tests run it as a child process"]
fn member_child_process() {
    let directory = std::env::var_os(DIRECTORY_ENV_VAR).expect("another test starts this one");
    let node = TestNode::create_cluster(directory.as_ref(), "a");
    for _ in 0..2 {
        println!("\ntoken {}", node.create_token(Role::Node));
    }
    // Block until the parent test closes stdin.
    let _ = std::io::stdin().read(&mut [0]);
}

/// A member in a separate process, so that its memory use can be measured.
struct MemberProcess {
    process: Child,
    tokens: Vec<JoinToken>,
}

impl MemberProcess {
    fn start(temp_dir: &std::path::Path) -> MemberProcess {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "unauthenticated::member_child_process", "--ignored", "--nocapture"])
            .env(DIRECTORY_ENV_VAR, temp_dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let parse_token = |line: std::io::Result<String>| {
            line.unwrap().strip_prefix("token ").map(|text| JoinToken::parse(text).unwrap())
        };
        let tokens = lines.by_ref().filter_map(parse_token).take(2).collect();
        // Discard later output, so that the child does not die of a broken pipe.
        std::thread::spawn(move || lines.for_each(drop));
        MemberProcess { process, tokens }
    }

    fn memory_kib(&self, status_field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(status_field)).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

fn join_client_config(token: &JoinToken) -> quinn::ClientConfig {
    let (tls, _) = pki::join_client_config(token.ca_sha256).unwrap();
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    quinn::ClientConfig::new(std::sync::Arc::new(crypto))
}

/// Sends as much data on as many streams as flow control allows, until the connection is closed. No request
/// is ever completed.
async fn flood_streams(connection: Connection) {
    const MAX_REQUEST_BYTES: usize = 64 << 10;
    let mut streams = JoinSet::new();
    while let Ok((mut send, _receive)) = connection.open_bi().await {
        let is_first = streams.is_empty();
        streams.spawn(async move {
            let incomplete_request = [&[1, 7, 0, 0, 1, 0][..], &[0; MAX_REQUEST_BYTES - 1]].concat();
            let _ = send.write_all(&incomplete_request).await;
            while !is_first && send.write_all(&[0; MAX_REQUEST_BYTES]).await.is_ok() {}
            std::future::pending::<()>().await;
        });
    }
}

/// The number of connection attempts that were refused or closed.
static DISCONNECT_COUNT: AtomicUsize = AtomicUsize::new(0);

/// Starts `CLIENT_COUNT` clients at address `source` that never complete a request, and reconnect whenever they are
/// disconnected.
async fn spawn_flooding_clients(
    source: &str,
    target: SocketAddr,
    config: quinn::ClientConfig,
) -> JoinSet<()> {
    let endpoint = quinn::Endpoint::client(SocketAddr::new(source.parse().unwrap(), 0)).unwrap();
    let mut clients = JoinSet::new();
    for _ in 0..CLIENT_COUNT {
        let (endpoint, config) = (endpoint.clone(), config.clone());
        clients.spawn(async move {
            loop {
                if let Ok(connection) =
                    endpoint.connect_with(config.clone(), target, "join.tidegate").unwrap().await
                {
                    flood_streams(connection).await;
                }
                DISCONNECT_COUNT.fetch_add(1, Relaxed);
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
    }
    clients
}

#[test]
fn incomplete_joins_use_bounded_memory() {
    // Fails without the limits on an unauthenticated client's streams and bytes, or on the number of such
    // clients.
    let temp_dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start(temp_dir.path());
    let token = &member.tokens[0];
    // Exclude the one-time cost of the first join from the measurement.
    let _b = TestNode::join(temp_dir.path(), "b", token);
    let before = member.memory_kib("VmRSS:");
    let runtime = Runtime::new().unwrap();
    let clients =
        runtime.block_on(spawn_flooding_clients("127.0.0.2", token.addresses[0], join_client_config(token)));
    let growth_kib = || member.memory_kib("VmHWM:").saturating_sub(before);
    let is_within_limit = || growth_kib() < 20 << 10;
    // By then, every admitted client has sent as much as it can.
    wait_until("all to have called twice", || {
        DISCONNECT_COUNT.load(Relaxed) >= 2 * CLIENT_COUNT || !is_within_limit()
    });
    assert!(is_within_limit(), "{} KiB", growth_kib());
    let _c = TestNode::join(temp_dir.path(), "c", &member.tokens[1]);
    assert!(is_within_limit(), "{} KiB", growth_kib());
    println!("grown by {} KiB", growth_kib());
    drop(clients);
}

/// Starts a UDP relay that returns only the first reply to each client, so that a handshake through it never
/// completes. Returns the relay's address.
async fn start_stalling_relay(target: SocketAddr) -> SocketAddr {
    let (client_side, member_side) =
        (UdpSocket::bind("127.0.0.3:0").await.unwrap(), UdpSocket::bind("127.0.0.3:0").await.unwrap());
    member_side.connect(target).await.unwrap();
    let relay_address = client_side.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut request_buffer, mut reply_buffer, mut client, mut has_replied) =
            ([0; 2_048], [0; 2_048], None, false);
        loop {
            tokio::select! {
                Ok((length, from)) = client_side.recv_from(&mut request_buffer) => {
                    if client != Some(from) {
                        (client, has_replied) = (Some(from), false);
                    }
                    let _ = member_side.send(&request_buffer[..length]).await;
                }
                Ok(length) = member_side.recv(&mut reply_buffer) => if let Some(client) = client.filter(|_| !has_replied) {
                    has_replied = true;
                    let _ = client_side.send_to(&reply_buffer[..length], client).await;
                },
                else => return,
            }
        }
    });
    relay_address
}

#[test]
fn stalled_handshakes_do_not_block_joins() {
    // Fails if incomplete handshakes keep their slots for the full handshake timeout, so that other clients
    // never get one.
    let temp_dir = tempfile::tempdir().unwrap();
    let a = TestNode::create_cluster(temp_dir.path(), "a");
    let token = a.create_token(Role::Node);
    let runtime = Runtime::new().unwrap();
    let clients = runtime.block_on(async {
        let mut clients = JoinSet::new();
        for _ in 0..CLIENT_COUNT {
            let (relay_address, config) =
                (start_stalling_relay(token.addresses[0]).await, join_client_config(&token));
            clients.spawn(async move {
                loop {
                    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
                    let connecting =
                        endpoint.connect_with(config.clone(), relay_address, "join.tidegate").unwrap();
                    let _ = tokio::time::timeout(Duration::from_secs(5), connecting).await;
                }
            });
        }
        clients
    });
    wait_until("all places to be taken", || was_logged(&["127.0.0.3", "too many handshakes are pending"]));
    let _b = TestNode::join(temp_dir.path(), "b", &token);
    drop(clients);
}
