//! Compares two sessions that were created for the same tuple
//! (`docs/internals/replication.md#collisions`).

use super::sending::replicated_directions;
use super::tombstones::is_permanently_replaceable;
use super::{NETWORK_DELAY_MARGIN_MS, Replication};
use crate::addr::{Tuple, proto};
use crate::engine::sessions::Sessions;
use crate::session::Direction;
use crate::session::EndReason;
use crate::session::record::{DirectionState, SessionId};
use crate::session::replica::{DeletionRecord, SessionRecord};
use crate::session::tcp::track_flag;
use crate::table::SlotId;
use crate::time::Now;

impl Replication {
    /// Returns the ID of the session that the one in `slot` superseded (replaced on the same tuple), if any.
    pub(in crate::engine) fn superseded_id(&self, slot: SlotId) -> Option<SessionId> {
        self.active.as_ref().and_then(|r| r.session_meta.get(slot).superseded_id())
    }

    /// Clears the ID of the superseded session, or sets it to `id` if there is none. Returns false if
    /// replication is disabled.
    pub(in crate::engine) fn corrupt_superseded_id(&mut self, slot: SlotId, id: SessionId) -> bool {
        let Some(r) = &mut self.active else { return false };
        let meta = r.session_meta.get_mut(slot);
        let other = meta.superseded_id().map_or(Some(id), |_| None);
        meta.set_superseded_id(other);
        true
    }
}

/// Determines which of two apparently live connections is the later one, since two hosts can have only
/// one connection per tuple at a time. The later connection has completed its handshake and has clearly
/// more recent packets. Returns `Some(true)` for the local session, `Some(false)` for the received one,
/// and `None` if it is unclear.
pub(in crate::engine) fn is_local_connection_newer(
    sessions: &Sessions,
    slot: SlotId,
    record: &SessionRecord,
    now: Now,
) -> Option<bool> {
    let is_handshake_complete = |directions: &[DirectionState; 2]| {
        directions.iter().all(|f| f.has_flags(track_flag::SYN | track_flag::SYN_ACKED))
    };
    let (local_idle_ms, remote_idle_ms) = (sessions.hot(slot).idle_ms(now.wrapping_ms_u32()), record.idle_ms);
    let is_local_later = is_handshake_complete(&replicated_directions(sessions, slot))
        && local_idle_ms.saturating_add(NETWORK_DELAY_MARGIN_MS) < remote_idle_ms;
    let is_received_later = is_handshake_complete(&record.direction_states)
        && remote_idle_ms.saturating_add(NETWORK_DELAY_MARGIN_MS) < local_idle_ms;
    (is_local_later || is_received_later).then_some(is_local_later)
}

/// Returns true if a new session with the same tuple may replace this one, given the local TCP flags and
/// the additional `flags` that a peer reported.
pub(in crate::engine) fn is_session_replaceable(sessions: &Sessions, slot: SlotId, flags: [u8; 2]) -> bool {
    let local_flags = replicated_directions(sessions, slot).map(|f| f.tcp_tracking_flags);
    flags_allow_tuple_reuse(
        sessions.hot(slot).protocol,
        [local_flags[0] | flags[0], local_flags[1] | flags[1]],
    )
}

/// Returns true if a session with these flags may lose its tuple to a new session: it is closing, has had no
/// reply, or is not TCP.
pub(super) fn flags_allow_tuple_reuse(protocol: u8, flags: [u8; 2]) -> bool {
    let is_unreplied = flags[Direction::Reply] & (track_flag::SYN | track_flag::PICKED_UP_MIDSTREAM) == 0;
    is_unreplied || is_permanently_replaceable(protocol, flags)
}

/// Swaps the per-direction state unless `same_direction` is true, to match a session whose original direction
/// is the opposite one.
pub(in crate::engine) fn swap_directions_if_opposite(
    directions: [DirectionState; 2],
    same_direction: bool,
) -> [DirectionState; 2] {
    if same_direction { directions } else { [directions[1], directions[0]] }
}

/// Builds the deletion record for the loser of a collision. For TCP, sets the RST flag so that every node
/// accepts that the session is finished.
pub(in crate::engine) fn collision_loser_deletion(
    id: SessionId,
    tuple: Tuple,
    idle_ms: u32,
    directions: [DirectionState; 2],
) -> DeletionRecord {
    let flags = match tuple.protocol {
        proto::TCP => [directions[0].tcp_tracking_flags | track_flag::RST, directions[1].tcp_tracking_flags],
        _ => directions.map(|f| f.tcp_tracking_flags),
    };
    DeletionRecord {
        id,
        tuple,
        reason: EndReason::Superseded,
        claim: None,
        idle_ms,
        tcp_tracking_flags: flags,
    }
}

/// Returns true if both records describe the same connection, with matching zones, and `winner` has the lower
/// ID.
pub(super) fn is_duplicate_of_winner(loser: &SessionRecord, winner: &SessionRecord) -> bool {
    let same_direction = loser.origin.tuple == winner.origin.tuple;
    let [first, second] = loser.origin.ingress_zones;
    let zones = if same_direction { [first, second] } else { [second, first] };
    winner.origin.id < loser.origin.id
        && zones == winner.origin.ingress_zones
        && is_same_connection(
            &winner.direction_states,
            &swap_directions_if_opposite(loser.direction_states, same_direction),
        )
}

/// Returns true if two records can describe the same connection, because their initial sequence numbers do
/// not conflict in either direction.
pub(in crate::engine) fn is_same_connection(a: &[DirectionState; 2], b: &[DirectionState; 2]) -> bool {
    let isns_agree = |a: &DirectionState, b: &DirectionState| {
        !a.has_flags(track_flag::SYN) || !b.has_flags(track_flag::SYN) || a.isn == b.isn
    };
    isns_agree(&a[0], &b[0]) && isns_agree(&a[1], &b[1])
}
