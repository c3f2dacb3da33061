//! The summary of a node's health that heartbeats carry. Third members relay it, so that it also reaches a peer
//! with which the node has no connection.

/// Encoded length of a [`ForwardingAdvert`] and its node ID.
pub(crate) const FORWARDING_ADVERT_BYTES: usize = 17;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ForwardingAdvert {
    /// The node's ability to forward, where lower is better.
    pub fitness: u8,
    /// Number of interfaces that carry no traffic, apart from spare uplinks.
    pub essential_ports_down: u8,
    /// Number of usable default routes, counted by interface and address family.
    pub default_routes: u8,
    /// Number of address families for which only other nodes have a default route.
    pub missing_default_routes: u8,
    /// Number of failed monitors that concern a spare uplink or are only remembered.
    pub minor_failures: u8,
    /// Number of peers with which replication fails, whichever side has detected it.
    pub failed_replication_links: u8,
    pub is_active_for_a_group: bool,
    /// Bitmask of the peers with which the node itself has found replication to fail. The forwarding nodes are
    /// numbered in the order of their IDs.
    pub unreplicated_peers: u16,
    /// Bitmask of the interfaces that are down, by the node's own port IDs.
    pub ports_down: u64,
}

impl ForwardingAdvert {
    pub(crate) fn to_bytes(self, node: u16) -> [u8; FORWARDING_ADVERT_BYTES] {
        let mut bytes = [0; FORWARDING_ADVERT_BYTES];
        bytes[..2].copy_from_slice(&node.to_le_bytes());
        bytes[2..7].copy_from_slice(&[
            self.fitness,
            self.essential_ports_down,
            self.default_routes,
            self.failed_replication_links,
            u8::from(self.is_active_for_a_group)
                | self.missing_default_routes.min(3) << 1
                | self.minor_failures.min(31) << 3,
        ]);
        bytes[7..9].copy_from_slice(&self.unreplicated_peers.to_le_bytes());
        bytes[9..].copy_from_slice(&self.ports_down.to_le_bytes());
        bytes
    }

    pub(crate) fn from_bytes(bytes: [u8; FORWARDING_ADVERT_BYTES]) -> (u16, ForwardingAdvert) {
        let [
            n0,
            n1,
            fitness,
            essential_ports_down,
            default_routes,
            failed_replication_links,
            flags,
            p0,
            p1,
            ports @ ..,
        ] = bytes;
        let advert = ForwardingAdvert {
            fitness,
            essential_ports_down,
            default_routes,
            failed_replication_links,
            is_active_for_a_group: flags & 1 != 0,
            missing_default_routes: flags >> 1 & 3,
            minor_failures: flags >> 3,
            unreplicated_peers: u16::from_le_bytes([p0, p1]),
            ports_down: u64::from_le_bytes(ports),
        };
        (u16::from_le_bytes([n0, n1]), advert)
    }
}
