//! The hot cache line of a session, which holds the fields that every packet reads or writes.

use crate::addr::{Addr, SessionKey};
use crate::names::{TimeoutClassId, ZoneId};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The bits of [`HotLine::flags`] that the table defines. The engine defines the other bits.
pub mod flag {
    /// The slot holds a session. Only the table may set or clear this flag.
    pub const IN_USE: u8 = 1;
    /// The original direction runs from the key's low endpoint to its high endpoint.
    pub const ORIGINAL_DIRECTION_LOW_TO_HIGH: u8 = 1 << 1;
}

/// Identifies the policy that last evaluated a session: the low 24 bits of the engine's count of policy
/// activations.
///
/// The revision number would not do. A revision can become active again after an unconfirmed change is rolled
/// back, and the same number can mean a different policy once the node has joined a cluster. Stamps are only
/// compared for equality, so a false match requires a session to be idle for exactly 2^24 activations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct PolicyActivationStamp([u8; 3]);

impl PolicyActivationStamp {
    /// Returns the number of activations between this stamp and the one for `count`.
    pub fn age(self, count: u32) -> u32 {
        let [a, b, c] = self.0;
        count.wrapping_sub(u32::from_le_bytes([a, b, c, 0])) & 0x00ff_ffff
    }
}

impl From<u32> for PolicyActivationStamp {
    #[inline]
    fn from(count: u32) -> Self {
        let [a, b, c, _] = count.to_le_bytes();
        PolicyActivationStamp([a, b, c])
    }
}

/// The session fields that every packet accesses, in exactly one cache line. A slot that was never used is
/// all zeros. In a freed slot, `egress[0]` is the link of the free list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub struct HotLine {
    /// Key: address of the lower endpoint.
    pub low_addr: Addr,
    /// Key: address of the higher endpoint.
    pub high_addr: Addr,
    /// Key: port of the lower endpoint.
    pub low_port: u16,
    /// Key: port of the higher endpoint.
    pub high_port: u16,
    /// Key: upper-layer protocol number.
    pub protocol: u8,
    /// The connection state (`session::State`). Opaque to the table.
    pub connection_state: u8,
    /// The current timeout class (J2 to J6). The sweep compares the idle time with the cutoff of this class.
    pub timeout_class: TimeoutClassId,
    /// Ingress zone of the original (0) and reply (1) direction.
    pub ingress_zones: [ZoneId; 2],
    /// Time of the last packet, in either direction, that restarted the idle timer
    /// ([`crate::time::Now::wrapping_ms_u32`]).
    pub last_seen_ms: u32,
    /// Cached egress handle of each direction. Opaque to the table.
    pub egress_ids: [u32; 2],
    /// The engine's egress generation for which `egress_ids` is valid. Opaque to the table.
    pub egress_route_generation: u32,
    /// The policy that last permitted the session. Opaque to the table.
    pub policy_stamp: PolicyActivationStamp,
    /// Flags defined in [`flag`] and in the engine's `hot_flag` module.
    pub flags: u8,
}

const _: () = assert!(size_of::<HotLine>() == 64);

impl HotLine {
    #[inline]
    pub fn key(&self) -> SessionKey {
        SessionKey {
            low_addr: self.low_addr,
            high_addr: self.high_addr,
            low_port: self.low_port,
            high_port: self.high_port,
            protocol: self.protocol,
        }
    }

    /// Returns true if the slot holds a session with this key. The comparison does not exit early, because
    /// all fields are in one cache line.
    #[inline]
    pub fn matches_key(&self, key: &SessionKey) -> bool {
        let address_diff = (self.low_addr.0 ^ key.low_addr.0) | (self.high_addr.0 ^ key.high_addr.0);
        let port_diff = (self.low_port ^ key.low_port) | (self.high_port ^ key.high_port);
        (address_diff == 0) & (port_diff == 0) & (self.protocol == key.protocol) & self.in_use()
    }

    /// Returns true if the slot holds a session.
    #[inline]
    pub fn in_use(&self) -> bool {
        self.flags & flag::IN_USE != 0
    }

    /// Returns true if the original direction runs from the key's low endpoint to its high endpoint.
    #[inline]
    pub fn is_original_low_to_high(&self) -> bool {
        self.flags & flag::ORIGINAL_DIRECTION_LOW_TO_HIGH != 0
    }

    /// Returns the milliseconds between the last packet and `now_ms32`. The result is correct across the
    /// 49-day wraparound.
    #[inline]
    pub fn idle_ms(&self, now_ms32: u32) -> u32 {
        now_ms32.wrapping_sub(self.last_seen_ms)
    }

    pub(super) fn for_key(key: &SessionKey) -> Self {
        HotLine {
            low_addr: key.low_addr,
            high_addr: key.high_addr,
            low_port: key.low_port,
            high_port: key.high_port,
            protocol: key.protocol,
            flags: flag::IN_USE,
            ..HotLine::default()
        }
    }
}
