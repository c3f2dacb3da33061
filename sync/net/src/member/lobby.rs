//! Callers who have not shown yet that they belong here: so many places, whatever they do.
//!
//! Nobody is shut out by those who are in. When all places are taken, the next caller gets that of the one who has
//! waited longest, of the address that holds most: who floods takes places from itself, and who has something to say
//! says it in its first packets.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::sync::Notify;

/// Callers at a time. Each costs some tens of KiB: the state of a handshake, and what it may send ahead.
const PLACES: usize = 64;
/// How long a handshake may take, and the first message after it.
pub(crate) const HANDSHAKE: Duration = Duration::from_secs(5);
/// Why a caller lost its place.
pub(crate) const CROWDED: &str = "too many handshakes are pending on the cluster's UDP port";

/// The places.
#[derive(Default)]
pub(crate) struct Lobby {
    callers: Mutex<BTreeMap<u64, WaitingCaller>>,
    /// How many have come: a number is never used again, for who was sent away may still be leaving.
    numbers: AtomicU64,
}

struct WaitingCaller {
    from: IpAddr,
    leave: Arc<Notify>,
    /// What it said is being answered: it is not sent away.
    is_protected: bool,
}

/// A caller's place until it is dropped.
pub(crate) struct LobbyPlace {
    lobby: Arc<Lobby>,
    number: u64,
    leave: Arc<Notify>,
}

impl Lobby {
    /// Takes a place; the last one is taken from another caller.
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
    /// Ends when another caller got the place.
    pub(crate) async fn taken(&self) {
        self.leave.notified().await;
    }

    /// Whether it is safe from other callers: while it is answered, of which there is a bound of its own.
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

/// Of those who may go the first of the address that has most of them.
fn who_goes(callers: &BTreeMap<u64, WaitingCaller>) -> Option<u64> {
    let mut addresses: BTreeMap<IpAddr, (usize, u64)> = BTreeMap::new();
    for (number, caller) in callers.iter().filter(|(_, caller)| !caller.is_protected) {
        addresses.entry(caller.from).or_insert((0, *number)).0 += 1;
    }
    let most = addresses.into_values().max_by_key(|(count, first)| (*count, std::cmp::Reverse(*first)));
    most.map(|(_, first)| first)
}

/// Whoever has one IPv6 address has its /64.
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
        // Red when the oldest goes whosever it is, or when each address of a /64 counts as somebody else.
        flood.extend((0..PLACES).map(|n| from(&format!("2001:db8::{n:x}"))));
        assert!(!taken(&quiet));
        assert_eq!(flood.iter().filter(|place| taken(place)).count(), PLACES);
        assert_eq!(lobby.callers().len(), PLACES);
        // One that is answered stays, and goes again afterwards.
        let first = &flood[PLACES];
        first.protect(true);
        let next = from("198.51.100.1");
        assert!(!taken(first) && taken(&flood[PLACES + 1]));
        first.protect(false);
        let another = from("198.51.100.2");
        assert!(taken(first));
        // Who leaves late takes nobody's place along.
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
