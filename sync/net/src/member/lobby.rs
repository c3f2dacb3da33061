//! A bounded table of pending handshakes: inbound connections that have not yet proved that they belong to
//! the cluster.
//!
//! A new connection always gets a slot. When the table is full, it evicts the oldest entry of the source
//! address that has the most entries. A flood therefore evicts its own connections, while a legitimate peer
//! identifies itself in its first few packets.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of pending handshakes. Each uses tens of KiB for the handshake state and the receive
/// window.
const PLACES: usize = 64;
/// Timeout for a handshake, and for the first message after it.
pub(crate) const HANDSHAKE: Duration = Duration::from_secs(5);
/// The error message for an evicted connection.
pub(crate) const CROWDED: &str = "too many handshakes are pending on the cluster's UDP port";

/// The table of pending handshakes.
#[derive(Default)]
pub(crate) struct Lobby {
    callers: Mutex<BTreeMap<u64, WaitingCaller>>,
    /// The next slot number. Numbers are never reused, because an evicted connection may still hold its slot
    /// guard.
    numbers: AtomicU64,
}

struct WaitingCaller {
    from: IpAddr,
    leave: Arc<Notify>,
    /// True while the connection's request is being processed, which exempts it from eviction.
    is_protected: bool,
}

/// A guard for a slot in the table of pending handshakes. Dropping the guard frees the slot.
pub(crate) struct LobbyPlace {
    lobby: Arc<Lobby>,
    number: u64,
    leave: Arc<Notify>,
}

impl Lobby {
    /// Allocates a slot. If the table is full, evicts another connection first.
    pub(crate) fn enter(self: &Arc<Self>, from: IpAddr) -> LobbyPlace {
        let mut callers = self.callers();
        if callers.len() >= PLACES
            && let Some(number) = who_goes(&callers)
            && let Some(caller) = callers.remove(&number)
        {
            caller.leave.notify_one();
        }
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let leave = Arc::new(Notify::new());
        callers
            .insert(number, WaitingCaller { from: network(from), leave: leave.clone(), is_protected: false });
        LobbyPlace { lobby: self.clone(), number, leave }
    }

    fn callers(&self) -> MutexGuard<'_, BTreeMap<u64, WaitingCaller>> {
        self.callers.lock().unwrap_or_else(|e| e.into_inner())
    }
}

impl LobbyPlace {
    /// Completes when this connection has been evicted.
    pub(crate) async fn taken(&self) {
        self.leave.notified().await;
    }

    /// Sets whether the connection is exempt from eviction. Used while its request is being processed,
    /// because the number of such requests has its own limit.
    pub(crate) fn protect(&self, is_protected: bool) {
        if let Some(caller) = self.lobby.callers().get_mut(&self.number) {
            caller.is_protected = is_protected;
        }
    }
}

impl Drop for LobbyPlace {
    fn drop(&mut self) {
        self.lobby.callers().remove(&self.number);
    }
}

/// Selects the slot to evict: among the unprotected slots, the oldest one of the source address that has the
/// most.
fn who_goes(callers: &BTreeMap<u64, WaitingCaller>) -> Option<u64> {
    let mut addresses: BTreeMap<IpAddr, (usize, u64)> = BTreeMap::new();
    for (number, caller) in callers.iter().filter(|(_, caller)| !caller.is_protected) {
        addresses.entry(caller.from).or_insert((0, *number)).0 += 1;
    }
    let most = addresses.into_values().max_by_key(|(count, first)| (*count, std::cmp::Reverse(*first)));
    most.map(|(_, first)| first)
}

/// Returns the key by which sources are grouped: the IPv4 address, or the /64 of an IPv6 address, because one
/// host can use its entire /64.
fn network(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn taken(place: &LobbyPlace) -> bool {
        place.taken().now_or_never().is_some()
    }

    #[test]
    fn a_flood_takes_places_from_itself_alone() {
        let lobby = Arc::new(Lobby::default());
        let from = |text: &str| lobby.enter(text.parse().unwrap());
        let quiet = from("192.0.2.1");
        let mut flood: Vec<_> = (0..PLACES - 1).map(|_| from("2001:db8::1")).collect();
        assert!(!flood.iter().any(taken));
        // Fails if the oldest slot is evicted regardless of its source, or if addresses in one /64 count as
        // separate sources.
        flood.extend((0..PLACES).map(|n| from(&format!("2001:db8::{n:x}"))));
        assert!(!taken(&quiet));
        assert_eq!(flood.iter().filter(|place| taken(place)).count(), PLACES);
        assert_eq!(lobby.callers().len(), PLACES);
        // A protected slot is not evicted until the protection is removed.
        let first = &flood[PLACES];
        first.protect(true);
        let next = from("198.51.100.1");
        assert!(!taken(first) && taken(&flood[PLACES + 1]));
        first.protect(false);
        let another = from("198.51.100.2");
        assert!(taken(first));
        // Dropping the guard of an evicted connection must not free another connection's slot.
        flood.iter().for_each(|place| place.protect(true));
        [&quiet, &next].iter().for_each(|place| place.protect(true));
        let last = from("198.51.100.3");
        assert!(taken(&another));
        drop(another);
        assert!(lobby.callers().contains_key(&last.number));
        drop((quiet, flood, next, last));
        assert!(lobby.callers().is_empty());
    }
}
