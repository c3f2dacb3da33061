//! Moves a replication link from a network that loses many packets to a sound one.
//!
//! The node opens a new connection before it gives up the link, so it never leaves the only path that works. The peer
//! then follows it to that network.

use super::setup::dial;
use super::shared::{PeerConnection, ReplicationPeer, SharedTransportState};
use crate::quic::endpoint::{CONNECT_TIMEOUT, QuicEndpoints};
use quinn::Connection;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tidegate_sync::replication::path_loss::PathLoss;
use tokio::time::{Instant, sleep, timeout};

/// A sample lasts at least this long, and until [`SAMPLE_HEARTBEATS_MIN`] heartbeats have arrived on any path.
const SAMPLE_TIME_MIN: Duration = Duration::from_secs(1);
const SAMPLE_HEARTBEATS_MIN: u64 = 20;
/// While a path loses heartbeats, the link's traffic is measured at this interval.
const TRAFFIC_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A link that receives less in one such interval saturates no network.
const QUIET_BYTES_MAX: u64 = 1_000;
/// The time between moves doubles within this range, because each move costs a resync.
const MOVE_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(600));

/// Watches the paths from one peer. It outlives the links, which a lossy network can break.
pub(super) struct PathMonitor<'a> {
    transport: &'a Arc<SharedTransportState>,
    peer: &'a ReplicationPeer,
    /// This node's advertised addresses, in order.
    paths: Vec<(IpAddr, PathLoss)>,
    move_backoff: Duration,
    next_move_at: Instant,
}

impl<'a> PathMonitor<'a> {
    pub(super) fn new(transport: &'a Arc<SharedTransportState>, peer: &'a ReplicationPeer) -> Self {
        let paths = transport
            .advertised_heartbeat_addresses
            .iter()
            .map(|it| (it.ip(), PathLoss::default()))
            .collect();
        PathMonitor {
            transport,
            peer,
            paths,
            move_backoff: MOVE_BACKOFF_RANGE.0,
            next_move_at: Instant::now(),
        }
    }

    /// Waits until either connection uses a faulty network, and returns an outbound connection over a sound one.
    pub(super) async fn wait_for_better_connection(
        &mut self,
        outbound: &Connection,
        inbound: &Connection,
    ) -> PeerConnection {
        loop {
            self.take_sample([outbound, inbound]).await;
            self.peer.status().lossy_local_addresses = self.local_addresses(PathLoss::is_lossy);
            if !self.paths.iter().any(|(_, it)| it.is_lossy()) {
                self.move_backoff = MOVE_BACKOFF_RANGE.0;
            }
            let is_in_use = |address: IpAddr| {
                inbound.local_ip().is_some_and(|it| it.to_canonical() == address)
                    || self.local_address_towards(outbound.remote_address()) == Some(address)
            };
            if Instant::now() >= self.next_move_at
                && self.local_addresses(PathLoss::is_faulty).into_iter().any(is_in_use)
                && let Some(connection) = self.connect_over_sound_path().await
            {
                return connection;
            }
        }
    }

    async fn take_sample(&mut self, link: [&Connection; 2]) {
        let counters = &self.peer.counters;
        let received_bytes = || link.iter().map(|it| it.stats().udp_rx.bytes).sum::<u64>();
        let is_suspect = self.paths.iter().any(|(_, it)| it.is_suspect());
        let (start, first_heartbeat) = (Instant::now(), counters.heartbeats_received.load(Relaxed));
        let (address_count, mut was_quiet) = (self.paths.len(), false);
        while start.elapsed() < SAMPLE_TIME_MIN
            || counters.heartbeats_received.load(Relaxed) < first_heartbeat + SAMPLE_HEARTBEATS_MIN
        {
            let before = received_bytes();
            sleep(if is_suspect { TRAFFIC_POLL_INTERVAL } else { SAMPLE_TIME_MIN }).await;
            let is_quiet = received_bytes() - before < QUIET_BYTES_MAX;
            for (index, (_, path)) in self.paths.iter_mut().enumerate() {
                // A loss shows only when the next heartbeat arrives, so it may belong to the previous interval.
                path.record(counters.heartbeats_at_address(index, address_count), was_quiet && is_quiet);
            }
            was_quiet = is_quiet;
        }
        self.paths.iter_mut().for_each(|(_, path)| path.end_sample());
    }

    async fn connect_over_sound_path(&mut self) -> Option<PeerConnection> {
        let sound = self.local_addresses(PathLoss::is_sound);
        let member = self.transport.local_member.known_members().remove(&self.peer.dial_state.id)?;
        let is_sound =
            |to: &SocketAddr| self.local_address_towards(*to).is_some_and(|it| sound.contains(&it));
        let address = member.addresses.into_iter().find(is_sound)?;
        self.next_move_at = Instant::now() + self.move_backoff;
        self.move_backoff = (self.move_backoff * 2).min(MOVE_BACKOFF_RANGE.1);
        // The peer may close the old link before its answer arrives, which cancels this attempt.
        self.peer.dial_state.prefer_briefly(address.ip());
        timeout(CONNECT_TIMEOUT, dial(self.transport, self.peer, Some(address))).await.ok()
    }

    fn local_addresses(&self, is_selected: fn(&PathLoss) -> bool) -> Vec<IpAddr> {
        self.paths.iter().filter(|(_, it)| is_selected(it)).map(|(address, _)| *address).collect()
    }

    fn local_address_towards(&self, destination: SocketAddr) -> Option<IpAddr> {
        QuicEndpoints::own_address_towards(destination, &self.local_addresses(|_| true))
    }
}
