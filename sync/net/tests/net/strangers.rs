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
const CROWD: usize = 200;
/// The environment variable that gives the child process its directory. It is unset in other processes.
const DIRECTORY: &str = "TIDEGATE_TEST_MEMBER";

/// Not a test: this is the child process that [`Alone`] runs.
#[test]
#[ignore = "fixture: other tests run it as a child process"]
fn a_member_in_a_process_of_its_own() {
    let directory = std::env::var_os(DIRECTORY).expect("another test starts this one");
    let node = TestNode::found(directory.as_ref(), "a");
    for _ in 0..2 {
        println!("\ntoken {}", node.token(Role::Node));
    }
    // Block until the parent test closes stdin.
    let _ = std::io::stdin().read(&mut [0]);
}

/// A member in a separate process, so that its memory use can be measured.
struct Alone {
    process: Child,
    tokens: Vec<JoinToken>,
}

impl Alone {
    fn start(home: &std::path::Path) -> Alone {
        let mut process = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "strangers::a_member_in_a_process_of_its_own", "--ignored", "--nocapture"])
            .env(DIRECTORY, home)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let token = |line: std::io::Result<String>| {
            line.unwrap().strip_prefix("token ").map(|text| JoinToken::parse(text).unwrap())
        };
        let tokens = lines.by_ref().filter_map(token).take(2).collect();
        // Discard later output, so that the child does not die of a broken pipe.
        std::thread::spawn(move || lines.for_each(drop));
        Alone { process, tokens }
    }

    fn memory_kib(&self, what: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(what)).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }
}

impl Drop for Alone {
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let _ = self.process.wait();
    }
}

fn joining(token: &JoinToken) -> quinn::ClientConfig {
    let (tls, _) = pki::join_config(token.ca_sha256).unwrap();
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    quinn::ClientConfig::new(std::sync::Arc::new(crypto))
}

/// Sends as much data on as many streams as flow control allows, until the connection is closed. No request
/// is ever completed.
async fn fill(connection: Connection) {
    const LONGEST: usize = 64 << 10;
    let mut streams = JoinSet::new();
    while let Ok((mut send, _receive)) = connection.open_bi().await {
        let is_first = streams.is_empty();
        streams.spawn(async move {
            let begun = [&[1, 7, 0, 0, 1, 0][..], &[0; LONGEST - 1]].concat();
            let _ = send.write_all(&begun).await;
            while !is_first && send.write_all(&[0; LONGEST]).await.is_ok() {}
            std::future::pending::<()>().await;
        });
    }
}

/// The number of connection attempts that were refused or closed.
static SENT_AWAY: AtomicUsize = AtomicUsize::new(0);

/// Starts `CROWD` clients at address `from` that never complete a request, and reconnect whenever they are
/// disconnected.
async fn crowd(from: &str, to: SocketAddr, config: quinn::ClientConfig) -> JoinSet<()> {
    let endpoint = quinn::Endpoint::client(SocketAddr::new(from.parse().unwrap(), 0)).unwrap();
    let mut all = JoinSet::new();
    for _ in 0..CROWD {
        let (endpoint, config) = (endpoint.clone(), config.clone());
        all.spawn(async move {
            loop {
                if let Ok(connection) =
                    endpoint.connect_with(config.clone(), to, "join.tidegate").unwrap().await
                {
                    fill(connection).await;
                }
                SENT_AWAY.fetch_add(1, Relaxed);
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        });
    }
    all
}

#[test]
fn two_hundred_who_begin_to_join_and_say_nothing_cost_little_and_others_join() {
    // Fails without the limits on an unauthenticated client's streams and bytes, or on the number of such
    // clients.
    let home = tempfile::tempdir().unwrap();
    let alone = Alone::start(home.path());
    let token = &alone.tokens[0];
    // Exclude the one-time cost of the first join from the measurement.
    let _b = TestNode::join(home.path(), "b", token);
    let before = alone.memory_kib("VmRSS:");
    let runtime = Runtime::new().unwrap();
    let crowd = runtime.block_on(crowd("127.0.0.2", token.addresses[0], joining(token)));
    let grown = || alone.memory_kib("VmHWM:").saturating_sub(before);
    let is_little = || grown() < 20 << 10;
    // By then, every admitted client has sent as much as it can.
    until("all to have called twice", || SENT_AWAY.load(Relaxed) >= 2 * CROWD || !is_little());
    assert!(is_little(), "{} KiB", grown());
    let _c = TestNode::join(home.path(), "c", &alone.tokens[1]);
    assert!(is_little(), "{} KiB", grown());
    println!("grown by {} KiB", grown());
    drop(crowd);
}

/// Starts a UDP relay that returns only the first reply to each client, so that a handshake through it never
/// completes. Returns the relay's address.
async fn dead_end(to: SocketAddr) -> SocketAddr {
    let (front, back) =
        (UdpSocket::bind("127.0.0.3:0").await.unwrap(), UdpSocket::bind("127.0.0.3:0").await.unwrap());
    back.connect(to).await.unwrap();
    let at = front.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut there, mut here, mut caller, mut answered) = ([0; 2_048], [0; 2_048], None, false);
        loop {
            tokio::select! {
                Ok((length, from)) = front.recv_from(&mut there) => {
                    if caller != Some(from) {
                        (caller, answered) = (Some(from), false);
                    }
                    let _ = back.send(&there[..length]).await;
                }
                Ok(length) = back.recv(&mut here) => if let Some(caller) = caller.filter(|_| !answered) {
                    answered = true;
                    let _ = front.send_to(&here[..length], caller).await;
                },
                else => return,
            }
        }
    });
    at
}

#[test]
fn handshakes_that_never_end_keep_nobody_from_joining() {
    // Fails if incomplete handshakes keep their slots for the full handshake timeout, so that other clients
    // never get one.
    let home = tempfile::tempdir().unwrap();
    let a = TestNode::found(home.path(), "a");
    let token = a.token(Role::Node);
    let runtime = Runtime::new().unwrap();
    let callers = runtime.block_on(async {
        let mut callers = JoinSet::new();
        for _ in 0..CROWD {
            let (way, config) = (dead_end(token.addresses[0]).await, joining(&token));
            callers.spawn(async move {
                loop {
                    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
                    let call = endpoint.connect_with(config.clone(), way, "join.tidegate").unwrap();
                    let _ = tokio::time::timeout(Duration::from_secs(5), call).await;
                }
            });
        }
        callers
    });
    until("all places to be taken", || logged(&["127.0.0.3", "too many handshakes are pending"]));
    let _b = TestNode::join(home.path(), "b", &token);
    drop(callers);
}
