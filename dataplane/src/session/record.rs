//! The session ID, and the two cold cache lines of a session: per-direction tracking state, ID and counters.

use crate::names::{AppId, RuleId, TimeoutClassId};
use crate::splitmix;
use crate::time::Now;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Session attribute flags, stored in [`ColdLines::flags`].
pub mod cold_flag {
    /// The session is a data connection that an ALG admitted after the parent session announced it (J12).
    pub const ALG_CHILD: u8 = 1;
    /// The session is a multicast session, whose packets are copied to a set of egress interfaces (J13).
    pub const MULTICAST: u8 = 1 << 1;
    /// The session's original tuple is in the reply index, so that no other flow is translated to it.
    pub const OCCUPIES_ORIGINAL_TUPLE: u8 = 1 << 2;
    /// The session is an FTP control connection, which the ALG inspects (J12).
    pub const ALG_CONTROL: u8 = 1 << 3;
    /// The policy rejects the session or its uplink has failed, and its deletion waits for neighbour
    /// resolution so that a RST can be sent to both endpoints.
    pub const REJECT_AWAITING_NEIGHBOUR: u8 = 1 << 4;
    /// NAT applies to the session.
    pub const HAS_NAT: u8 = 1 << 5;
    /// The connection has finished, and its NAT address and port were released for use by other sessions.
    pub const NAT_RELEASED: u8 = 1 << 6;
    /// The session holds a full-cone NAT mapping: any host can reach the internal host through its public
    /// port.
    pub const FULL_CONE: u8 = 1 << 7;
}

/// What only this node knows about a session, stored in [`ColdLines::local_flags`].
pub mod local_flag {
    /// The XDP fast path changed the tracking flags, and the state and timeout have not been recomputed yet.
    pub const TCP_STATE_STALE: u8 = 1;
    /// The connection has carried segments since its last RST, which may therefore have been forged.
    pub const ACTIVE_AFTER_RESET: u8 = 1 << 1;
    /// The session's rule has `tcp_checks = false`.
    pub const TCP_UNCHECKED: u8 = 1 << 2;
    /// An earlier run of this standalone node saved the session.
    pub const RESTORED: u8 = 1 << 3;
    /// This node has sent its peers a SYN that may replace the connection.
    pub const RECONNECTING: u8 = 1 << 4;
    /// The totals include inherited counts that a peer's first report may repeat.
    pub const HAS_PROVISIONAL_COUNTS: u8 = 1 << 5;
    /// The connection's server is another node, which answers its clients directly.
    pub const SERVER_IS_PEER: u8 = 1 << 6;
    /// The session stays on its uplink only while it works, so the engine must see all its packets.
    pub const WATCHED_FOR_STALL: u8 = 1 << 7;
}

/// The counts that include a session, stored in [`ColdLines::counted_in`].
pub mod count_flag {
    /// The fair share counts of the session's source and destination.
    pub const FAIR_SHARE: u8 = 1;
    /// The count for `limits.sessions_per_source`.
    pub const SOURCE_LIMIT: u8 = 1 << 1;
    /// The queue of unfinished TCP handshakes.
    pub const HANDSHAKE: u8 = 1 << 2;
    /// The source and destination counts of the session's named limit.
    pub const NAMED_LIMIT_SESSIONS: u8 = 1 << 3;
    /// The count for `syn_flood` of the session's named limit.
    pub const NAMED_LIMIT_HANDSHAKES: u8 = 1 << 4;
    /// The fair share counts of NAT ports.
    pub const NAT_PORT: u8 = 1 << 5;
    /// The fair share counts of the NAT ports in this node's own port blocks.
    pub const NAT_PORT_IN_OWN_BLOCKS: u8 = 1 << 6;
    /// The counts of unfinished handshakes that accompany the `FAIR_SHARE` counts. With `aging.displace_idle`, other
    /// unanswered flows have such counts too, until these turn out to be streams.
    pub const FAIR_SHARE_UNANSWERED: u8 = 1 << 7;
}

/// The ID of a session, assigned by the node that saw the first packet. It never changes, and a cluster
/// member never reuses it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SessionId {
    /// ID of the node that created the session.
    pub origin_node: u16,
    /// Incarnation number of that node.
    pub incarnation: u32,
    /// Creation time and serial number within that incarnation (see [`SessionId::counter_from_uptime_and_serial`]).
    pub creation_time_and_serial: u64,
}

/// Number of low counter bits that hold the serial number. The range exceeds the sessions that a node can
/// create in one second.
const SESSION_SERIAL_BITS: u32 = 36;

impl SessionId {
    /// Builds a counter from the node's uptime in seconds (high bits) and the serial number `serial` (low
    /// bits). Each shard numbers its sessions as `count * shards + shard`, so that shards never share a
    /// number.
    #[inline]
    pub fn counter_from_uptime_and_serial(now: Now, serial: u64) -> u64 {
        (now.0 / 1000) << SESSION_SERIAL_BITS | (serial & ((1 << SESSION_SERIAL_BITS) - 1))
    }

    /// Returns the serial number, which is the low 36 bits of the counter.
    #[inline]
    pub fn serial_number(self) -> u64 {
        self.creation_time_and_serial & ((1 << SESSION_SERIAL_BITS) - 1)
    }

    /// Returns a hash of the ID that is the same on every node and in every release.
    #[inline]
    pub fn stable_hash(self) -> u64 {
        let origin: u64 =
            splitmix::next_output(u64::from(self.origin_node) << 32 | u64::from(self.incarnation));
        splitmix::next_output(origin ^ self.creation_time_and_serial)
    }

    /// Returns the creation time in Unix seconds, by the creating node's clock. It is comparable to
    /// incarnation numbers.
    #[inline]
    pub fn created_unix_s(self) -> u64 {
        u64::from(self.incarnation) + (self.creation_time_and_serial >> SESSION_SERIAL_BITS)
    }
}

impl std::fmt::Display for SessionId {
    /// Formats the ID as `origin_node-incarnation-counter`, with `incarnation` in hexadecimal. `session list`
    /// shows this form and `--id` accepts it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{:x}-{}", self.origin_node, self.incarnation, self.creation_time_and_serial)
    }
}

/// The error for a string that is not a valid session ID.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{0}` is not a valid session ID (example: 1-5f3a-42); `tidegate session list` shows the IDs")]
pub struct SessionIdError(String);

impl std::str::FromStr for SessionId {
    type Err = SessionIdError;

    fn from_str(s: &str) -> Result<Self, SessionIdError> {
        let parse = || {
            let mut parts = s.split('-');
            let origin_node = parts.next()?.parse().ok()?;
            let incarnation = u32::from_str_radix(parts.next()?, 16).ok()?;
            let creation_time_and_serial = parts.next()?.parse().ok()?;
            parts.next().is_none().then_some(SessionId { origin_node, incarnation, creation_time_and_serial })
        };
        parse().ok_or_else(|| SessionIdError(s.chars().take(64).collect()))
    }
}

/// The tracking state of one direction of a session. Replicas merge monotonically: flags by bitwise OR, and
/// sequence numbers by maximum in sequence space (`docs/internals/replication.md#what-a-session-is-made-of`).
/// Relearning after a path change can replace the sequence numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct DirectionState {
    /// Highest segment end (sequence number plus length) sent in this direction.
    pub seq_max: u32,
    /// Highest acknowledgement number sent in this direction.
    pub ack_max: u32,
    /// Highest right window edge (acknowledgement number plus scaled window) advertised in this direction.
    pub window_right_edge: u32,
    /// Largest scaled window advertised in this direction, in bytes.
    pub window_max: u32,
    /// Initial sequence number, from the SYN.
    pub isn: u32,
    /// MSS option of the SYN, or 0 if absent.
    pub mss: u16,
    /// Tracking flags, defined in [`super::tcp::track_flag`].
    pub tcp_tracking_flags: u8,
    /// Window scale option of the SYN plus one, or 0 if absent.
    pub window_scale_plus_1: u8,
}

/// The session data outside the hot cache line: 128 bytes, or two cache lines. The first line is used for TCP
/// tracking and for display. The second is accessed for every packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C, align(64))]
pub struct ColdLines {
    /// Tracking state of the original (0) and reply (1) direction.
    pub tracking_by_direction: [DirectionState; 2],
    /// The policy revision that last evaluated the session, and to which `rule` and `service_timeout_class` refer.
    pub policy_revision: u32,
    /// The rule that permits the session.
    pub rule: RuleId,
    /// Timeout class of the service, which applies once the session is established.
    pub service_timeout_class: TimeoutClassId,
    /// The application that the session matched.
    pub application: AppId,
    /// [`SessionId::origin_node`] of the session.
    pub id_origin_node: u16,
    /// Flags defined in [`count_flag`].
    pub counted_in: u8,
    /// The shard's number for the named limit that counts the session, plus one, or 0 if there is none.
    pub counted_limit_plus_1: u8,
    /// Packets per direction.
    pub packets_by_direction: [u64; 2],
    /// Bytes (IP length) per direction.
    pub bytes_by_direction: [u64; 2],
    /// [`SessionId::creation_time_and_serial`] of the session.
    pub id_counter: u64,
    /// Creation time in milliseconds, on the [`crate::time::Now`] clock. It wraps below 0 for a session that
    /// is older than this process. See [`ColdLines::age_ms`].
    pub created_ms: u64,
    /// [`SessionId::incarnation`] of the session.
    pub id_incarnation: u32,
    /// TCP only: the time ([`crate::time::Now::wrapping_ms_u32`]) at which this node last saw each direction, or 0 if it
    /// never did or a peer has seen that direction since. It determines which window bounds this node may
    /// enforce. The times are not replicated.
    pub tcp_last_seen_locally_ms: [u32; 2],
    /// Ingress interface ID of the last packet in each direction plus one, or 0 before the first packet.
    pub ingress_ports_plus_1: [u8; 2],
    /// Flags defined in [`cold_flag`].
    pub flags: u8,
    /// Flags defined in [`local_flag`].
    pub local_flags: u8,
}

const _: () =
    assert!(size_of::<ColdLines>() == 128 && std::mem::offset_of!(ColdLines, packets_by_direction) == 64);

impl ColdLines {
    #[inline]
    pub fn has_local_flag(&self, flag: u8) -> bool {
        self.local_flags & flag != 0
    }

    #[inline]
    pub fn set_local_flag(&mut self, flag: u8, is_set: bool) {
        self.local_flags = self.local_flags & !flag | if is_set { flag } else { 0 };
    }

    /// Returns true if this node created the session in the run `incarnation`, or restored it.
    pub fn is_from_this_run(&self, incarnation: u32) -> bool {
        self.id_incarnation == incarnation || self.has_local_flag(local_flag::RESTORED)
    }

    /// Returns the milliseconds since the session was created, or 0 if the creation time is in the future.
    pub fn age_ms(&self, now: Now) -> u64 {
        u64::try_from(now.0.wrapping_sub(self.created_ms) as i64).unwrap_or(0)
    }

    pub fn id(&self) -> SessionId {
        SessionId {
            origin_node: self.id_origin_node,
            incarnation: self.id_incarnation,
            creation_time_and_serial: self.id_counter,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_age_can_exceed_process_uptime() {
        // Fails with saturating subtraction, which would limit the session's age to the uptime of the
        // process.
        let cold = ColdLines { created_ms: 1_000_u64.wrapping_sub(5_000), ..ColdLines::default() };
        assert_eq!((cold.age_ms(Now(1_000)), cold.age_ms(Now(3_000))), (5_000, 7_000));
        let ahead = ColdLines { created_ms: 1_001, ..ColdLines::default() };
        assert_eq!(ahead.age_ms(Now(1_000)), 0);
    }

    #[test]
    fn id_round_trips_and_rejects_invalid_text() {
        let id = SessionId { origin_node: 3, incarnation: 0xbeef, creation_time_and_serial: 77 };
        assert_eq!(id.to_string().parse(), Ok(id));
        for bad in ["", "1-2", "1-2-3-4", "x-1-1", "1--1", "-1-1-1", "99999-1-1"] {
            assert!(bad.parse::<SessionId>().is_err(), "{bad}");
        }
    }
}
