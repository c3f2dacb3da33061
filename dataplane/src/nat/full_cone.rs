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
pub(crate) struct TransportEndpoint {
    pub(crate) address: Addr,
    pub(crate) port: u16,
    protocol: u8,
}

impl TransportEndpoint {
    /// Returns the flow's source endpoint, or `None` if the protocol is neither TCP nor UDP.
    pub(crate) fn source(tuple: &Tuple) -> Option<TransportEndpoint> {
        let has_ports = matches!(tuple.protocol, proto::TCP | proto::UDP);
        has_ports.then_some(TransportEndpoint {
            address: tuple.src,
            port: tuple.src_port,
            protocol: tuple.protocol,
        })
    }

    /// Returns the flow's destination endpoint, or `None` if the protocol is neither TCP nor UDP.
    pub(crate) fn destination(tuple: &Tuple) -> Option<TransportEndpoint> {
        TransportEndpoint::source(&tuple.reversed())
    }
}

/// The node's table of full-cone mappings.
#[derive(Debug, Default)]
pub(crate) struct FullConeTable {
    mapping_count: AtomicU32,
    maps: Mutex<FullConeMaps>,
}

#[derive(Debug, Default)]
struct FullConeMaps {
    /// Maps a public endpoint to the internal endpoint and the number of sessions that use the mapping.
    private_and_refcount_by_public: BTreeMap<TransportEndpoint, (TransportEndpoint, u32)>,
    /// Maps an internal endpoint to its public endpoint.
    public_by_private: BTreeMap<TransportEndpoint, TransportEndpoint>,
}

impl FullConeTable {
    fn is_empty(&self) -> bool {
        self.mapping_count.load(Ordering::Acquire) == 0
    }

    /// Locks the table. Poisoning is ignored, because the maps are valid after every statement.
    fn lock(&self) -> MutexGuard<'_, FullConeMaps> {
        self.maps.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a session to the mapping between `public` and `private`, and creates the mapping if needed.
    /// Returns false if either endpoint is already mapped to a different one.
    pub(crate) fn add_session(&self, public: TransportEndpoint, private: TransportEndpoint) -> bool {
        let mut maps = self.lock();
        if maps.public_by_private.get(&private).is_some_and(|mapped| *mapped != public) {
            return false;
        }
        let (mapped_private, sessions) =
            maps.private_and_refcount_by_public.entry(public).or_insert((private, 0));
        if *mapped_private != private {
            return false;
        }
        *sessions += 1;
        if *sessions == 1 {
            maps.public_by_private.insert(private, public);
            self.mapping_count.fetch_add(1, Ordering::Release);
        }
        true
    }

    /// Removes a session from the mapping, and deletes the mapping if that was its last session.
    pub(crate) fn remove_session(&self, public: TransportEndpoint, private: TransportEndpoint) {
        let mut maps = self.lock();
        let Some((_, sessions)) = maps
            .private_and_refcount_by_public
            .get_mut(&public)
            .filter(|(mapped_private, _)| *mapped_private == private)
        else {
            return;
        };
        *sessions -= 1;
        if *sessions == 0 {
            maps.private_and_refcount_by_public.remove(&public);
            maps.public_by_private.remove(&private);
            self.mapping_count.fetch_sub(1, Ordering::Release);
        }
    }

    /// Returns the internal endpoint that a public endpoint maps to.
    pub(crate) fn private_endpoint(&self, public: &TransportEndpoint) -> Option<TransportEndpoint> {
        if self.is_empty() {
            None
        } else {
            self.lock().private_and_refcount_by_public.get(public).map(|(private, _)| *private)
        }
    }

    /// Returns the public endpoint that is already assigned to an internal endpoint.
    pub(crate) fn public_endpoint(&self, private: &TransportEndpoint) -> Option<TransportEndpoint> {
        if self.is_empty() { None } else { self.lock().public_by_private.get(private).copied() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(last_octet: u8, port: u16) -> TransportEndpoint {
        TransportEndpoint { address: Addr::from_v4([10, 0, 0, last_octet]), port, protocol: proto::UDP }
    }

    // Fails if a mapping outlives its sessions, leads to the wrong host, or is deleted when only one of its
    // sessions ends.
    #[test]
    fn mapping_lasts_until_last_session_ends() {
        let (table, public, private) = (FullConeTable::default(), endpoint(99, 7000), endpoint(1, 4000));
        assert!(table.add_session(public, private) && table.add_session(public, private));
        assert!(
            !table.add_session(public, endpoint(2, 4000)) && !table.add_session(endpoint(99, 7001), private)
        );
        table.remove_session(public, endpoint(2, 4000));
        table.remove_session(public, private);
        assert_eq!(
            (table.private_endpoint(&public), table.public_endpoint(&private)),
            (Some(private), Some(public))
        );
        table.remove_session(public, private);
        assert_eq!(
            (table.private_endpoint(&public), table.public_endpoint(&private), table.is_empty()),
            (None, None, true)
        );
    }
}
