//! Measures how fast thousands of WireGuard peers recover after the active node of a pair is killed. One
//! thread of this process emulates all peers on the same CPUs as the nodes, so the result includes the peers'
//! cryptography.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tidegate_gateway::datagram::{DatagramHeader, MAX_HEADER_LEN};
use tokio::net::UdpSocket;
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc};

use super::super::report::{BenchRun, BetterWhen};
use super::super::{BenchResult, BenchScale};
use super::METHOD;
use super::takeover_diagnostics::{CompletedHandshake, PeerTrace, TakeoverCounters, describe_peers};
use super::testbed::{WAIT_TIMEOUT, wait_until};
use crate::LabError;
use crate::lab::{
    DEFAULT_POLICY, GatewayCredentials, InProcessPeer, Lab, LabSpec, PeerKeys, Routing, VIRTUAL_GROUP_TOML,
    WIREGUARD_ENDPOINT,
};
use crate::sys::StopFlag;

pub const NAME: &str = "wireguard_takeover";
const PEER_COUNT: u32 = 5_000;
/// The file descriptors that this process needs in addition to the peers' sockets.
const SPARE_FILE_DESCRIPTORS: u64 = 1_000;
/// One in this many peers has traffic, and sends a packet on every tick.
const BUSY_PEER_STRIDE: u32 = 10;
const BUSY_TICK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(5);
/// The number of concurrent initial handshakes. All peers share one address, so more would count as a flood.
const MAX_CONCURRENT_HANDSHAKES: usize = 64;
/// The time without a response after which a peer with traffic initiates a handshake on its own (section 6.5
/// of the WireGuard protocol).
const NEW_HANDSHAKE_TIMEOUT_MS: f64 = 15_000.0;
/// The first byte of a handshake initiation (section 5.4.2 of the WireGuard protocol).
const INITIATION_TYPE: u8 = 1;

/// Measures the time from the active node's death until the last peer has new keys.
pub fn run(scale: &BenchScale, stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> BenchResult {
    raise_open_file_limit(u64::from(PEER_COUNT) + SPARE_FILE_DESCRIPTORS)?;
    let mut runs = [Vec::new(), Vec::new()];
    for _ in 0..scale.rounds {
        let [initial_ms, busy_ms, all_ms] = measure_round(stop, progress)?;
        progress(&format!(
            "{NAME}: {PEER_COUNT} peers connect in {initial_ms:.0} ms; after a takeover those with traffic are back in {busy_ms:.0} ms, all in {all_ms:.0}"
        ));
        runs[0].push(BenchRun::new(busy_ms, NEW_HANDSHAKE_TIMEOUT_MS));
        runs[1].push(BenchRun::new(all_ms, initial_ms));
    }
    let [busy_runs, all_runs] = runs;
    Ok(vec![
        METHOD.build_row(
            "WireGuard, 500 of 5k back",
            "the protocol's timer",
            "ms",
            BetterWhen::Lower,
            None,
            busy_runs,
        ),
        METHOD.build_row("WireGuard, all 5k back", "first set-up", "ms", BetterWhen::Lower, None, all_runs),
    ])
}

/// Raises this process's limit on open files to at least `count`.
fn raise_open_file_limit(count: u64) -> Result<(), LabError> {
    let rlimit_error = |errno| LabError::system(format!("allow {count} open files"), errno);
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).map_err(rlimit_error)?;
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(count), hard.max(count)).map_err(rlimit_error)
}

fn peer_address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 98, 0, 1).to_bits() + number)
}

/// Returns three durations in milliseconds: the initial connection of all peers, the recovery of the peers
/// with traffic after the kill, and the recovery of all peers. Reports the takeover's counters to `progress`.
fn measure_round(stop: &StopFlag, progress: &mut dyn FnMut(&str)) -> Result<[f64; 3], LabError> {
    let name = format!("b{}-peers", std::process::id());
    let credentials = GatewayCredentials::new(&name)?;
    let keys = (0..PEER_COUNT).map(|_| PeerKeys::new()).collect::<Result<Vec<_>, _>>()?;
    let to_toml = |(number, keys): (u32, &PeerKeys)| {
        keys.peer_toml(&format!("p{number}"), &peer_address(number).to_string())
    };
    let peers_toml: String = (0..).zip(&keys).map(to_toml).collect();
    // Use the product's default heartbeat interval.
    let base_policy = DEFAULT_POLICY.replace("heartbeat_interval_ms", "# heartbeat_interval_ms");
    let policy =
        Some(format!("{base_policy}{VIRTUAL_GROUP_TOML}{}{peers_toml}", credentials.wireguard_policy()));
    let (extra_node_config, routing) = (credentials.wireguard_node_config(), Routing::Virtual);
    let lab = Lab::up(
        LabSpec { nodes: 2, witness: true, policy, extra_node_config, routing, ..LabSpec::new(name) },
        stop,
        |_| (),
    )?;
    let is_ready = || Ok(lab.tidegate(&["status"])?.success && lab.get("/v1/gateway")?["serves"] == true);
    wait_until("the pair serves peers", stop, is_ready)?;
    // Build the runtime inside the namespace, so that its thread stays there.
    let runtime = lab.client().run(|| Builder::new_multi_thread().worker_threads(1).enable_all().build())?;
    let runtime = runtime.map_err(|source| LabError::system("start a thread for peers", source))?;
    let ((handshake_tx, mut handshake_rx), handshake_permits) =
        (mpsc::unbounded_channel(), Arc::new(Semaphore::new(MAX_CONCURRENT_HANDSHAKES)));
    let start = Instant::now();
    for (number, keys) in (0..).zip(&keys) {
        runtime.spawn(emulate_peer(
            InProcessPeer::new(keys, credentials.wireguard_keys.public),
            number,
            handshake_permits.clone(),
            handshake_tx.clone(),
        ));
    }
    // Returns fewer than `PEER_COUNT` handshakes after a timeout.
    let mut collect_handshakes = || {
        let mut completed: Vec<CompletedHandshake> = Vec::new();
        let receive_all = async {
            while completed.len() < PEER_COUNT as usize {
                completed.extend(handshake_rx.recv().await)
            }
        };
        let _ = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT / 5, receive_all).await });
        completed
    };
    let [_, initial_ms]: [f64; 2] = last_handshakes_ms(&collect_handshakes(), start)?;
    // Let the last peers' state replicate to the standby.
    stop.sleep(Duration::from_secs(1))?;
    let active_node = lab
        .member(1)
        .group_view(1)?
        .active_node
        .ok_or_else(|| LabError::CheckFailed("nobody holds the group".into()))?;
    let standby: u32 = if active_node == 1 { 2 } else { 1 };
    let counters_before: TakeoverCounters = TakeoverCounters::read(&lab, standby)?;
    let killed_at = Instant::now();
    lab.member(active_node).kill()?;
    let handshakes: Vec<CompletedHandshake> = collect_handshakes();
    progress(&format!("{NAME}: {}", describe_peers(&handshakes, killed_at)));
    progress(&format!("{NAME}: {}", TakeoverCounters::read(&lab, standby)?.describe_since(&counters_before)));
    let [busy_ms, all_ms]: [f64; 2] = last_handshakes_ms(&handshakes, killed_at)?;
    Ok([initial_ms, busy_ms, all_ms])
}

/// Returns the milliseconds from `since` to the last handshake of a peer with traffic, and to the last
/// handshake of any peer. Fails unless every peer has completed a handshake.
fn last_handshakes_ms(completed: &[CompletedHandshake], since: Instant) -> Result<[f64; 2], LabError> {
    if completed.len() < PEER_COUNT as usize {
        return Err(LabError::CheckFailed(format!(
            "only {} of {PEER_COUNT} peers have new keys",
            completed.len()
        )));
    }
    let elapsed_ms =
        |handshake: &CompletedHandshake| handshake.at.saturating_duration_since(since).as_secs_f64() * 1e3;
    Ok([
        completed.iter().filter(|handshake| handshake.is_busy).map(elapsed_ms).fold(0.0, f64::max),
        completed.iter().map(elapsed_ms).fold(0.0, f64::max),
    ])
}

/// Emulates one peer, and reports its first two handshakes on `handshake_tx`.
async fn emulate_peer(
    mut peer: InProcessPeer,
    number: u32,
    handshake_permits: Arc<Semaphore>,
    handshake_tx: mpsc::UnboundedSender<CompletedHandshake>,
) -> std::io::Result<()> {
    let mut permit = handshake_permits.acquire().await.ok();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    let is_busy = number.is_multiple_of(BUSY_PEER_STRIDE);
    let datagram_header = DatagramHeader {
        src: (peer_address(number), 9).into(),
        dst: SocketAddr::from(([10, 81, 2, 10], 9)),
        ecn: 0,
    };
    let mut header = [0; MAX_HEADER_LEN];
    let length = datagram_header.write(&[], &mut header).unwrap_or(0);
    let mut tick = tokio::time::interval(if is_busy { BUSY_TICK_INTERVAL } else { IDLE_TICK_INTERVAL });
    let (mut buffer, mut handshake, mut reported) = ([0; 256], None, 0);
    let mut trace: PeerTrace = PeerTrace::default();
    loop {
        let datagrams = tokio::select! {
            due_at = tick.tick() => {
                trace.max_timer_delay = trace.max_timer_delay.max(due_at.elapsed());
                [peer.tick(), if is_busy { peer.send(&header[..length]) } else { Vec::new() }].concat()
            }
            received = socket.recv(&mut buffer) => {
                let datagram: &mut [u8] = &mut buffer[..received?];
                let initiation_at: Option<Instant> = (datagram.first() == Some(&INITIATION_TYPE)).then(Instant::now);
                let replies: Vec<Vec<u8>> = peer.receive(datagram);
                trace.initiations_at.extend(initiation_at);
                trace.unanswered_initiations += usize::from(initiation_at.is_some() && replies.is_empty());
                replies
            }
        };
        for datagram in datagrams {
            socket.send_to(&datagram, WIREGUARD_ENDPOINT).await?;
        }
        if std::mem::replace(&mut handshake, peer.last_handshake()) != handshake && reported < 2 {
            reported += 1;
            drop(permit.take());
            // The receiver is gone if the round has failed.
            let _ = handshake_tx.send(CompletedHandshake {
                is_busy,
                at: Instant::now(),
                trace: std::mem::take(&mut trace),
            });
        }
    }
}
