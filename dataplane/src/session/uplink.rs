//! The path of a session: the uplink that it is pinned to, and the kinds of its routes
//! (`docs/internals/sessions.md#uplinks`).
//!
//! Interface IDs differ between nodes, and a gateway address takes 16 bytes. A session therefore stores short
//! hashes of both, which only have to distinguish the few next hops that one route offers.

use crate::addr::Addr;
use crate::route::RouteScope;
use crate::splitmix;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// A 16-bit hash of an interface name or an address. It is the same on every node and in every release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct UplinkTag(pub u16);

impl UplinkTag {
    /// Stands for no interface or address. No hash has this value.
    pub const NONE: UplinkTag = UplinkTag(0);

    /// Returns the tag of the `[[port]]` called `name`.
    pub fn of_name(name: &str) -> UplinkTag {
        let hash: u64 = name.bytes().fold(0, |hash, byte| hash.wrapping_mul(257).wrapping_add(byte.into()));
        UplinkTag::from_hash(hash)
    }

    pub fn of_address(address: Addr) -> UplinkTag {
        UplinkTag::from_hash(splitmix::finalize((address.0 >> 64) as u64) ^ address.0 as u64)
    }

    fn from_hash(hash: u64) -> UplinkTag {
        UplinkTag((splitmix::next_output(hash) as u16).max(1))
    }
}

/// The replicated choice of an uplink for one session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SessionUplink {
    /// The destination is directly connected or behind a tunnel, or the session's record has no path.
    #[default]
    Unpinned,
    /// The original direction leaves by this next hop.
    Outbound { interface: UplinkTag, gateway: UplinkTag },
    /// The destination was translated on arrival, so replies leave by the arrival interface.
    Inbound {
        interface: UplinkTag,
        /// The public IPv6 prefix that the client addressed, or [`UplinkTag::NONE`] for IPv4.
        public_prefix: UplinkTag,
    },
}

/// The replicated part of a session's routing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SessionPath {
    pub uplink: SessionUplink,
    /// The scopes of the routes to the initiator and to the responder.
    pub scopes: [RouteScope; 2],
    /// Grows with each change of the path or the zones. Between nodes, the higher number wins. It is odd once the
    /// session has left the uplink on which it started.
    pub moves: u8,
}

impl SessionPath {
    pub const ENCODED_LEN: usize = 6;
    /// The path in a record that has none.
    pub const UNKNOWN: SessionPath = SessionPath::with_uplink(SessionUplink::Unpinned, 0);

    pub const fn with_uplink(uplink: SessionUplink, moves: u8) -> SessionPath {
        SessionPath { uplink, scopes: [RouteScope::Unknown; 2], moves }
    }

    pub fn is_on_first_uplink(self) -> bool {
        self.moves.is_multiple_of(2)
    }

    /// Returns `new` as the successor of this path.
    pub fn moved_to(self, new: SessionPath) -> SessionPath {
        let moves: u8 = match new.uplink == self.uplink {
            true => self.moves.checked_add(2).unwrap_or(self.moves),
            false => self.moves.saturating_add(1) | 1,
        };
        SessionPath { moves, ..new }
    }

    /// Encodes the path for the session table and for replication: two bits each for the kind of uplink and
    /// the scopes, then the number of moves, and two little-endian tags.
    #[inline]
    pub fn to_bytes(self) -> [u8; Self::ENCODED_LEN] {
        let (kind, tags): (u8, [UplinkTag; 2]) = match self.uplink {
            SessionUplink::Unpinned => (0, [UplinkTag::NONE; 2]),
            SessionUplink::Outbound { interface, gateway } => (1, [interface, gateway]),
            SessionUplink::Inbound { interface, public_prefix } => (2, [interface, public_prefix]),
        };
        let [[a, b], [c, d]]: [[u8; 2]; 2] = tags.map(|tag| tag.0.to_le_bytes());
        [kind | (self.scopes[0] as u8) << 2 | (self.scopes[1] as u8) << 4, self.moves, a, b, c, d]
    }

    /// Returns `None` for bytes that [`SessionPath::to_bytes`] never produces.
    #[inline]
    pub fn from_bytes(bytes: [u8; Self::ENCODED_LEN]) -> Option<SessionPath> {
        let tag = |at: usize| UplinkTag(u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        let uplink: SessionUplink = match bytes[0] & !SCOPE_BITS {
            0 if bytes[2..] == [0; 4] => SessionUplink::Unpinned,
            1 => SessionUplink::Outbound { interface: tag(2), gateway: tag(4) },
            2 => SessionUplink::Inbound { interface: tag(2), public_prefix: tag(4) },
            _ => return None,
        };
        let scopes = [2, 4].map(|shift: u8| RouteScope::ALL[usize::from(bytes[0] >> shift & 3)]);
        Some(SessionPath { uplink, scopes, moves: bytes[1] })
    }

    /// Returns true if `reported`, from a peer's record, replaces this path. If two nodes have moved a
    /// session equally often, the node that saw the later packet wins.
    pub fn yields_to(self, reported: SessionPath, peer_has_later_packet: bool) -> bool {
        match (self.moves, reported.moves) {
            (0, 0) => self.uplink == SessionUplink::Unpinned && reported.uplink != SessionUplink::Unpinned,
            (own, moves) => moves > own || moves == own && peer_has_later_packet,
        }
    }
}

/// A session's path as the session table stores it, together with what this node knows about its routes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct UplinkEntry {
    /// The encoded [`SessionPath`]. The first byte also holds `WAS_OFFERED`, `IS_LOST` and `HAD_SPECIFIC_ROUTE`.
    encoded: [u8; SessionPath::ENCODED_LEN],
    /// The low bits of the time in milliseconds at which the uplink was lost. Valid only with `IS_LOST`.
    lost_at_ms: u16,
}

const SCOPE_BITS: u8 = 0b11_1100;
/// The spare kind of uplink. It stands for `Outbound`, and never leaves this node.
const HAD_SPECIFIC_ROUTE: u8 = 0b11;
const WAS_OFFERED: u8 = 1 << 6;
const IS_LOST: u8 = 1 << 7;

impl UplinkEntry {
    #[inline]
    pub fn new(path: SessionPath, was_offered: bool) -> UplinkEntry {
        let mut entry: UplinkEntry = UplinkEntry { encoded: path.to_bytes(), lost_at_ms: 0 };
        if was_offered {
            entry.mark_offered();
        }
        entry
    }

    #[inline]
    pub fn path(mut self) -> SessionPath {
        self.set_had_specific_route(false);
        self.encoded[0] &= !(WAS_OFFERED | IS_LOST);
        SessionPath::from_bytes(self.encoded).unwrap_or_default()
    }

    #[inline]
    pub fn uplink(self) -> SessionUplink {
        self.path().uplink
    }

    /// Returns true if the pinned next hop was last in a best route that was no default route.
    pub fn had_specific_route(self) -> bool {
        self.encoded[0] & HAD_SPECIFIC_ROUTE == HAD_SPECIFIC_ROUTE
    }

    /// Does nothing unless the session is `Outbound`.
    #[inline]
    pub fn set_had_specific_route(&mut self, is_specific: bool) {
        if self.encoded[0] & 1 != 0 {
            self.encoded[0] = self.encoded[0] & !0b10 | u8::from(is_specific) << 1;
        }
    }

    /// Returns true if this node has had a route over the uplink for this session.
    pub fn was_offered(self) -> bool {
        self.encoded[0] & WAS_OFFERED != 0
    }

    #[inline]
    pub fn mark_offered(&mut self) {
        self.encoded[0] |= WAS_OFFERED;
    }

    #[inline]
    pub fn is_marked_lost(self) -> bool {
        self.encoded[0] & IS_LOST != 0
    }

    /// Records that the uplink was lost `ago_ms` before `now_ms`, unless it is already marked as lost. Returns
    /// the time since the loss. That time wraps after 65 s, so it may be too short but is never too long.
    pub fn mark_lost(&mut self, now_ms: u64, ago_ms: u64) -> u64 {
        if !self.is_marked_lost() {
            self.encoded[0] |= IS_LOST;
            self.lost_at_ms = now_ms.wrapping_sub(ago_ms) as u16;
        }
        (now_ms as u16).wrapping_sub(self.lost_at_ms).into()
    }

    pub fn clear_lost(&mut self) {
        self.encoded[0] &= !IS_LOST;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outbound(gateway: u16, moves: u8) -> SessionPath {
        let uplink = SessionUplink::Outbound { interface: UplinkTag(0x0102), gateway: UplinkTag(gateway) };
        SessionPath { uplink, scopes: [RouteScope::Tunnel, RouteScope::Default], moves }
    }

    // Nodes of different releases compare tags, so a changed hash would unpin every session in an upgrade.
    #[test]
    fn tags_are_stable() {
        let tags = [UplinkTag::of_name("wan2"), UplinkTag::of_address(Addr::from_v4([192, 0, 2, 1]))];
        assert_eq!(tags, [UplinkTag(12173), UplinkTag(47356)]);
    }

    #[test]
    fn local_marks_do_not_change_the_uplink() {
        let mut entry = UplinkEntry::new(outbound(7, 255), true);
        assert_eq!(entry.mark_lost(65_000, 100), 100);
        assert_eq!(entry.mark_lost(67_000, 0), 2_100);
        entry.set_had_specific_route(true);
        assert!(entry.had_specific_route());
        assert_eq!(entry.path(), outbound(7, 255));
    }

    #[test]
    fn later_move_wins_between_nodes() {
        assert!(outbound(1, 0).yields_to(outbound(2, 1), false));
        assert!(!outbound(1, 1).yields_to(outbound(2, 0), true));
        assert!(outbound(1, 1).yields_to(outbound(2, 1), true));
        assert!(!outbound(1, 1).yields_to(outbound(2, 1), false));
        assert!(!outbound(1, 0).yields_to(SessionPath::UNKNOWN, true));
    }
}
