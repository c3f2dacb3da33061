//! Per-peer state for outbound connections.

use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{Member, NodeId};
use tidegate_util::lock;
use tokio::sync::{Notify, watch};

/// Time for both members to move to another network. Later connections follow the operator's order again.
const PREFERENCE_TIME: Duration = Duration::from_secs(10);

/// The addresses and dial status of another member.
pub(crate) struct PeerDialState {
    pub(crate) id: NodeId,
    pub(super) addresses: watch::Sender<Vec<SocketAddr>>,
    /// Notified when the peer connects to this node, to cut the dial backoff short.
    pub(crate) inbound_connection_notify: Notify,
    last_dial: Mutex<LastDialResult>,
    preferred_address_since: Mutex<Option<(IpAddr, Instant)>>,
    peer_removed_signal: watch::Sender<bool>,
}

impl PeerDialState {
    pub(crate) fn new(id: NodeId, member: &Member) -> Self {
        PeerDialState {
            id,
            addresses: watch::Sender::new(member.addresses.clone()),
            inbound_connection_notify: Notify::new(),
            last_dial: Mutex::default(),
            preferred_address_since: Mutex::default(),
            peer_removed_signal: watch::Sender::new(false),
        }
    }

    /// Updates the peer's addresses from its membership entry, and wakes the dial loop if they changed.
    pub(crate) fn update_addresses(&self, member: &Member) {
        self.addresses.send_if_modified(|addresses| {
            let changed = *addresses != member.addresses;
            addresses.clone_from(&member.addresses);
            changed
        });
    }

    /// Makes the next connections try `address` first, if it is one of the peer's.
    pub(crate) fn prefer_briefly(&self, address: IpAddr) {
        *lock(&self.preferred_address_since) = Some((address.to_canonical(), Instant::now()));
    }

    pub(super) fn preferred_address(&self) -> Option<IpAddr> {
        let (address, since) = (*lock(&self.preferred_address_since))?;
        (since.elapsed() < PREFERENCE_TIME).then_some(address)
    }

    /// Marks the peer as removed from the cluster, which stops the dial loop.
    pub(crate) fn mark_removed(&self) {
        self.peer_removed_signal.send_replace(true);
    }

    /// Completes when the peer has been marked as removed.
    pub(crate) async fn wait_removed(&self) {
        let _ = self.peer_removed_signal.subscribe().wait_for(|removed| *removed).await;
    }

    pub(crate) fn last_dial(&self) -> MutexGuard<'_, LastDialResult> {
        self.last_dial.lock().unwrap_or_else(|e| e.into_inner())
    }
}

/// The result of the latest attempt to connect to a peer.
#[derive(Clone, Default)]
pub(crate) struct LastDialResult {
    /// The address at which the peer was last reached.
    pub(crate) address: Option<SocketAddr>,
    /// The last connection error, or `None` while connected.
    pub(crate) error: Option<String>,
}
