//! The server's end of one tunnel.

use crate::h3::Code;
use crate::packets::{NotSent, PacketLink};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tidegate_gateway::token::{FederationId, Seed};
use tokio::sync::watch;

/// The server's hold on one tunnel. Cheap to clone; equal to its clones only.
///
/// Part of the connection's memory is kept until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct TunnelHandle(Arc<Tunnel>);

#[derive(Debug)]
struct Tunnel {
    id: u64,
    link: PacketLink,
    /// The newest seed, which is the only one that counts.
    seed: watch::Sender<Option<GivenSeed>>,
}

impl TunnelHandle {
    pub(crate) fn new(link: PacketLink) -> TunnelHandle {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        TunnelHandle(Arc::new(Tunnel { id, link, seed: watch::Sender::new(None) }))
    }

    /// A number that no other tunnel of this process has had.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Where the client is now.
    pub fn remote(&self) -> SocketAddr {
        self.0.link.connection().remote_address()
    }

    /// The longest packet that goes now, in bytes. Grows in the first seconds, as the path is probed.
    pub fn longest(&self) -> usize {
        self.0.link.longest()
    }

    /// Sends an IP packet to the client. Never blocks: if the path is slower, the oldest packets that wait are dropped.
    ///
    /// # Errors
    /// Why it did not go.
    pub fn send(&self, packet: &[u8]) -> Result<(), NotSent> {
        self.0.link.send(packet)
    }

    /// Gives the client a new seed, in the background.
    pub fn give_seed(&self, seed: GivenSeed) {
        self.0.seed.send_replace(Some(seed));
    }

    /// Ends the tunnel; the client is told why.
    pub fn close(&self, why: &str) {
        self.0.link.connection().close(Code::None.into(), why.as_bytes());
    }

    /// Ends the tunnel for another one of the same app. A client that did not ask for that one itself stops: two machines
    /// that call themselves alike would take the tunnel from each other for ever.
    pub fn replace(&self) {
        self.0
            .link
            .connection()
            .close(Code::Replaced.into(), b"replaced by a newer login with the same user, device and app");
    }

    pub(crate) fn link(&self) -> &PacketLink {
        &self.0.link
    }

    pub(crate) fn seeds(&self) -> watch::Receiver<Option<GivenSeed>> {
        self.0.seed.subscribe()
    }
}

impl PartialEq for TunnelHandle {
    fn eq(&self, other: &TunnelHandle) -> bool {
        self.0.id == other.0.id
    }
}

impl Eq for TunnelHandle {}

/// A seed, as a client gets it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GivenSeed {
    /// Of this federation.
    pub federation: FederationId,
    /// The seed.
    pub seed: Seed,
}
