//! Decides what a new snapshot means for the sessions of an engine.

use super::RouteSnapshot;
use crate::route::RouteUsage;

/// A worker compares at most this many prefixes of a table, and assumes that a larger change concerns its sessions.
const COMPARED_PREFIXES_MAX: usize = 32_768;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnapshotChanges {
    /// Any route, routing rule, interface or address has changed.
    pub has_routing_changed: bool,
    /// A session may have another path.
    pub affects_paths: bool,
    /// The cached egress of a session may be wrong.
    pub affects_egresses: bool,
}

impl RouteSnapshot {
    pub fn changes_since(&self, old: &RouteSnapshot, usage: &RouteUsage) -> SnapshotChanges {
        let mut has_changed_prefix: bool = false;
        let affects_paths: bool = self.routing_digest != old.routing_digest
            || self.tables.len() != old.tables.len()
            || self.tables.iter().zip(&old.tables).any(|(new, old)| {
                new.differs_where(old, COMPARED_PREFIXES_MAX, |prefix| {
                    has_changed_prefix = true;
                    usage.may_have_host_in(prefix)
                })
            });
        let affects_egresses: bool = affects_paths
            || self.ports != old.ports
            || self.ipv6_mtus != old.ipv6_mtus
            || self.ipsec_policies != old.ipsec_policies
            || self.port_hashing != old.port_hashing
            || self.local_addresses != old.local_addresses
            || self.route_mtus.iter().zip(&old.route_mtus).any(|(new, old)| new != old)
            || old
                .neighbours
                .indexes_changed_in(&self.neighbours)
                .any(|index| usage.may_have_neighbour(index));
        SnapshotChanges {
            has_routing_changed: affects_paths || has_changed_prefix,
            affects_paths,
            affects_egresses,
        }
    }
}
