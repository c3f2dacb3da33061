//! Limits on concurrent handshakes, in total and per host, so that one host cannot occupy all slots.

use crate::gatekeeper::host_of;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};

/// One host may use at most 1/`SHARE` of the slots. The fraction is large because many clients may share an
/// address.
const SHARE: usize = 4;

/// Counts the handshakes in progress.
pub(super) struct Handshakes {
    most: usize,
    by_host: Mutex<BTreeMap<IpAddr, usize>>,
}

impl Handshakes {
    pub(super) fn new(most: usize) -> Arc<Handshakes> {
        Arc::new(Handshakes { most, by_host: Mutex::default() })
    }

    /// Reserves a handshake slot for `source`. Returns `None` if the total or per-host limit has been
    /// reached.
    pub(super) fn begin(self: &Arc<Self>, source: IpAddr) -> Option<Handshake> {
        let host = host_of(source);
        let mut by_host = self.by_host();
        let own = by_host.get(&host).copied().unwrap_or(0);
        if by_host.values().sum::<usize>() >= self.most || own >= self.most.div_ceil(SHARE) {
            return None;
        }
        by_host.insert(host, own + 1);
        Some(Handshake { all: self.clone(), host })
    }

    /// Returns true if more than half of the slots are in use.
    pub(super) fn are_many(&self) -> bool {
        self.by_host().values().sum::<usize>() > self.most / 2
    }

    fn by_host(&self) -> MutexGuard<'_, BTreeMap<IpAddr, usize>> {
        self.by_host.lock().unwrap_or_else(|e| e.into_inner())
    }
}

/// A handshake slot, which is released on drop.
pub(super) struct Handshake {
    all: Arc<Handshakes>,
    host: IpAddr,
}

impl Drop for Handshake {
    fn drop(&mut self) {
        let mut by_host = self.all.by_host();
        if let Some(count) = by_host.get_mut(&self.host) {
            *count -= 1;
            if *count == 0 {
                by_host.remove(&self.host);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_host_leaves_places_for_others() {
        // With only a total limit, one host that never completes its handshakes would lock out all others.
        let all = Handshakes::new(8);
        let begin = |source: &str| all.begin(source.parse().unwrap());
        let held: Vec<_> = (0..8).filter_map(|n| begin(&format!("2001:db8::{n}"))).collect();
        assert_eq!(held.len(), 2, "a network of /64 is one host");
        assert!(begin("2001:db8:0:1::1").is_some() && begin("10.0.0.1").is_some());
        drop(held);
        let _other: Vec<_> = (0..8).filter_map(|n| begin(&format!("10.0.0.{n}"))).collect();
        assert!(all.are_many() && begin("10.0.1.1").is_none());
    }
}
