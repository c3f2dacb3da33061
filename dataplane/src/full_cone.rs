//! Full-cone NAT mappings (the RFC 3489 term; endpoint-independent filtering in RFC 4787). Any remote host
//! can reach an internal host through its public port, not only those that it has contacted. Games and voice
//! calls need this, because their hosts exchange public ports with each other.
//!
//! The first session from a host's port creates the mapping, and the mapping is removed with the last
//! session. All workers share the table. It is consulted only for the first packet of a flow to or from the
//! address of a full-cone pool.

use crate::addr::{Addr, Tuple, proto};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// A transport endpoint: address, port and protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct PortAt {
    pub(crate) address: Addr,
    pub(crate) port: u16,
    protocol: u8,
}

impl PortAt {
    /// Returns the flow's source endpoint, or `None` if the protocol is neither TCP nor UDP.
    pub(crate) fn source(t: &Tuple) -> Option<PortAt> {
        let has_ports = matches!(t.protocol, proto::TCP | proto::UDP);
        has_ports.then_some(PortAt { address: t.src, port: t.src_port, protocol: t.protocol })
    }

    /// Returns the flow's destination endpoint, or `None` if the protocol is neither TCP nor UDP.
    pub(crate) fn destination(t: &Tuple) -> Option<PortAt> {
        PortAt::source(&t.reversed())
    }
}

/// The node's table of full-cone mappings.
#[derive(Debug, Default)]
pub(crate) struct FullCones {
    count: AtomicU32,
    book: Mutex<ConeBook>,
}

#[derive(Debug, Default)]
struct ConeBook {
    /// Maps a public endpoint to the internal endpoint and the number of sessions that use the mapping.
    hosts: BTreeMap<PortAt, (PortAt, u32)>,
    /// Maps an internal endpoint to its public endpoint.
    outside: BTreeMap<PortAt, PortAt>,
}

impl FullCones {
    fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Locks the table. Poisoning is ignored, because the maps are valid after every statement.
    fn lock(&self) -> MutexGuard<'_, ConeBook> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a session to the mapping between `outside` and `host`, and creates the mapping if needed. Returns
    /// false if either endpoint is already mapped to a different one.
    pub(crate) fn join(&self, outside: PortAt, host: PortAt) -> bool {
        let mut book = self.lock();
        if book.outside.get(&host).is_some_and(|its| *its != outside) {
            return false;
        }
        let (holder, sessions) = book.hosts.entry(outside).or_insert((host, 0));
        if *holder != host {
            return false;
        }
        *sessions += 1;
        if *sessions == 1 {
            book.outside.insert(host, outside);
            self.count.fetch_add(1, Ordering::Release);
        }
        true
    }

    /// Removes a session from the mapping, and deletes the mapping if that was its last session.
    pub(crate) fn leave(&self, outside: PortAt, host: PortAt) {
        let mut book = self.lock();
        let Some((_, sessions)) = book.hosts.get_mut(&outside).filter(|(holder, _)| *holder == host) else {
            return;
        };
        *sessions -= 1;
        if *sessions == 0 {
            book.hosts.remove(&outside);
            book.outside.remove(&host);
            self.count.fetch_sub(1, Ordering::Release);
        }
    }

    /// Returns the internal endpoint that a public endpoint maps to.
    pub(crate) fn host(&self, outside: &PortAt) -> Option<PortAt> {
        if self.is_empty() { None } else { self.lock().hosts.get(outside).map(|(host, _)| *host) }
    }

    /// Returns the public endpoint that is already assigned to an internal endpoint.
    pub(crate) fn outside(&self, host: &PortAt) -> Option<PortAt> {
        if self.is_empty() { None } else { self.lock().outside.get(host).copied() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8, port: u16) -> PortAt {
        PortAt { address: Addr::from_v4([10, 0, 0, host]), port, protocol: proto::UDP }
    }

    // Fails if a mapping outlives its sessions, leads to the wrong host, or is deleted when only one of its
    // sessions ends.
    #[test]
    fn a_port_leads_to_its_host_while_that_has_sessions() {
        let (cones, outside, host) = (FullCones::default(), at(99, 7000), at(1, 4000));
        assert!(cones.join(outside, host) && cones.join(outside, host));
        assert!(!cones.join(outside, at(2, 4000)) && !cones.join(at(99, 7001), host));
        cones.leave(outside, at(2, 4000));
        cones.leave(outside, host);
        assert_eq!((cones.host(&outside), cones.outside(&host)), (Some(host), Some(outside)));
        cones.leave(outside, host);
        assert_eq!((cones.host(&outside), cones.outside(&host), cones.is_empty()), (None, None, true));
    }
}
