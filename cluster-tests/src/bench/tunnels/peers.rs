//! Measures how fast thousands of WireGuard peers recover after the active node of a pair is killed. One
//! thread of this process emulates all peers on the same CPUs as the nodes, so the result includes the peers'
//! cryptography.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidegate_gateway::datagram::{DatagramHead, HEADER_MAX};
use tokio::net::UdpSocket;
use tokio::runtime::Builder;
use tokio::sync::{Semaphore, mpsc};

use super::super::report::{BenchRun, Better};
use super::super::{BenchResult, Scale};
use super::many::{OTHER_FILES, allow_files};
use super::stand::{PATIENCE, until};
use super::{METHOD, NAME};
use crate::LabError;
use crate::lab::{
    DEFAULT_POLICY, GatewayKit, Lab, LabSpec, PeerKeys, PlayedPeer, Routing, VIRTUAL_GROUP, WIREGUARD_AT,
};
use crate::sys::Stop;

const PEERS: u32 = 5_000;
/// One in this many peers has traffic, and sends a packet on every tick.
const BUSY_ONE_OF: u32 = 10;
const BUSY_TICK: Duration = Duration::from_millis(100);
const IDLE_TICK: Duration = Duration::from_secs(5);
/// The number of concurrent initial handshakes. All peers share one address, so more would count as a flood.
const AT_ONCE: usize = 64;
/// The time without a response after which a peer with traffic initiates a handshake on its own (section 6.5
/// of the WireGuard protocol).
const BY_ITSELF_MS: f64 = 15_000.0;

/// A completed handshake: whether the peer has traffic, and the time of completion.
type Renewed = (bool, Instant);

/// Measures the time from the active node's death until the last peer has new keys.
pub(super) fn run(scale: &Scale, stop: &Stop, progress: &mut dyn FnMut(&str)) -> BenchResult {
    allow_files(u64::from(PEERS) + OTHER_FILES)?;
    let mut runs = [Vec::new(), Vec::new()];
    for _ in 0..scale.rounds {
        let [first, busy, all] = round(stop)?;
        progress(&format!(
            "{NAME}: {PEERS} peers connect in {first:.0} ms; after a takeover those with traffic are back in {busy:.0} ms, all in {all:.0}"
        ));
        runs[0].push(BenchRun::new(busy, BY_ITSELF_MS));
        runs[1].push(BenchRun::new(all, first));
    }
    let [busy, all] = runs;
    Ok(vec![
        METHOD.row("WireGuard, 500 of 5k back", "the protocol's timer", "ms", Better::Lower, None, busy),
        METHOD.row("WireGuard, all 5k back", "first set-up", "ms", Better::Lower, None, all),
    ])
}

fn address(number: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 98, 0, 1).to_bits() + number)
}

/// Returns three durations in milliseconds: the initial connection of all peers, the recovery of the peers
/// with traffic after the kill, and the recovery of all peers.
fn round(stop: &Stop) -> Result<[f64; 3], LabError> {
    let name = format!("b{}-peers", std::process::id());
    let kit = GatewayKit::new(&name)?;
    let keys = (0..PEERS).map(|_| PeerKeys::new()).collect::<Result<Vec<_>, _>>()?;
    let table =
        |(number, keys): (u32, &PeerKeys)| keys.table(&format!("p{number}"), &address(number).to_string());
    let tables: String = (0..).zip(&keys).map(table).collect();
    // Use the product's default heartbeat interval.
    let usual = DEFAULT_POLICY.replace("heartbeat_interval_ms", "# heartbeat_interval_ms");
    let policy = Some(format!("{usual}{VIRTUAL_GROUP}{}{tables}", kit.wireguard_policy()));
    let (node_extra, routing) = (kit.wireguard_node_extra(), Routing::Virtual);
    let lab = Lab::up(
        LabSpec { nodes: 2, witness: true, policy, node_extra, routing, ..LabSpec::new(name) },
        stop,
        |_| (),
    )?;
    let may_fail =
        || Ok(lab.tidegate(&["status"])?.success && lab.json(&["gateway", "show"])?["serves"] == true);
    until("the pair serves peers", stop, may_fail)?;
    // Build the runtime inside the namespace, so that its thread stays there.
    let runtime = lab.client().run(|| Builder::new_multi_thread().worker_threads(1).enable_all().build())?;
    let runtime = runtime.map_err(|source| LabError::system("start a thread for peers", source))?;
    let ((renewals, mut renewed), turns) = (mpsc::unbounded_channel(), Arc::new(Semaphore::new(AT_ONCE)));
    let began = Instant::now();
    for (number, keys) in (0..).zip(&keys) {
        runtime.spawn(play(PlayedPeer::new(keys, kit.keys.public), number, turns.clone(), renewals.clone()));
    }
    let mut last_ms = |since: Instant| {
        let mut all = Vec::new();
        let each = async {
            while all.len() < PEERS as usize {
                all.extend(renewed.recv().await)
            }
        };
        let waited = runtime.block_on(async { tokio::time::timeout(PATIENCE / 5, each).await });
        waited.map_err(|_| LabError::Check(format!("only {} of {PEERS} peers have new keys", all.len())))?;
        let ms = |(_, at): &Renewed| at.saturating_duration_since(since).as_secs_f64() * 1e3;
        Ok::<_, LabError>([
            all.iter().filter(|it| it.0).map(ms).fold(0.0, f64::max),
            all.iter().map(ms).fold(0.0, f64::max),
        ])
    };
    let [_, first] = last_ms(began)?;
    // Let the last peers' state replicate to the standby.
    stop.sleep(Duration::from_secs(1))?;
    let holder =
        lab.at(1).held_group(1)?.holder.ok_or_else(|| LabError::Check("nobody holds the group".into()))?;
    let killed = Instant::now();
    lab.at(holder).kill()?;
    let [busy, all] = last_ms(killed)?;
    Ok([first, busy, all])
}

/// Emulates one peer, and reports its first two handshakes on `renewals`.
async fn play(
    mut peer: PlayedPeer,
    number: u32,
    turns: Arc<Semaphore>,
    renewals: mpsc::UnboundedSender<Renewed>,
) -> std::io::Result<()> {
    let mut turn = turns.acquire().await.ok();
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    let is_busy = number.is_multiple_of(BUSY_ONE_OF);
    let head = DatagramHead {
        src: (address(number), 9).into(),
        dst: SocketAddr::from(([10, 81, 2, 10], 9)),
        ecn: 0,
    };
    let mut header = [0; HEADER_MAX];
    let length = head.write(&[], &mut header).unwrap_or(0);
    let mut tick = tokio::time::interval(if is_busy { BUSY_TICK } else { IDLE_TICK });
    let (mut room, mut handshake, mut told) = ([0; 256], None, 0);
    loop {
        let datagrams = tokio::select! {
            _ = tick.tick() => [peer.tick(), if is_busy { peer.send(&header[..length]) } else { Vec::new() }].concat(),
            got = socket.recv(&mut room) => peer.receive(&mut room[..got?]),
        };
        for datagram in datagrams {
            socket.send_to(&datagram, WIREGUARD_AT).await?;
        }
        if std::mem::replace(&mut handshake, peer.handshake()) != handshake && told < 2 {
            told += 1;
            drop(turn.take());
            // The receiver is gone if the round has failed.
            let _ = renewals.send((is_busy, Instant::now()));
        }
    }
}
