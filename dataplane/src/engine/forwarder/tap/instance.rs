//! A single tap (a packet capture or drop monitor): its filter, and the sessions that it excludes from the
//! XDP fast path.

use super::buffer::{PacketDisposition, PacketObservation, TapBuffer, TappedPacketMetadata};
use crate::addr::Tuple;
use crate::engine::inspect::filter::SessionlessPacket;
use crate::engine::{SessionFilter, ShardState};
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::{Now, UptimeClock};
use std::sync::{Arc, Weak};

/// The reader's handle to a tap. Engines remove the tap once the last clone is dropped, so a reader cannot
/// leak a tap.
#[derive(Clone, Debug, Default)]
pub struct TapOwner(Arc<()>);

/// Selects which packets a tap records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PacketTapKind {
    /// Records every matching packet, at both ingress and egress.
    Capture {
        /// Snap length: the maximum number of bytes copied per packet.
        snap_len: u16,
        /// Maximum number of sessions to exclude from the XDP fast path.
        sessions_max: usize,
    },
    /// Records only the metadata of dropped IP packets.
    Drops,
}

/// A tap on one engine.
#[derive(Debug)]
pub struct PacketTap {
    owner_liveness: Weak<()>,
    kind: PacketTapKind,
    filter: Arc<SessionFilter>,
    pub(super) clock: UptimeClock,
    pub(super) buffer: TapBuffer,
    /// Sessions excluded from the XDP fast path, sorted by slot.
    fastpath_excluded_sessions: Vec<(SlotId, SessionId)>,
    /// The original and translated tuples of the session that the filter selects by ID. They match resets and
    /// late packets after the session has ended.
    selected_session_tuples: Option<[Tuple; 2]>,
}

impl PacketTap {
    pub fn new(
        owner: &TapOwner,
        kind: PacketTapKind,
        filter: Arc<SessionFilter>,
        clock: UptimeClock,
        buffer: TapBuffer,
    ) -> PacketTap {
        let fastpath_excluded_sessions = match kind {
            PacketTapKind::Capture { sessions_max, .. } => Vec::with_capacity(sessions_max),
            PacketTapKind::Drops => Vec::new(),
        };
        PacketTap {
            owner_liveness: Arc::downgrade(&owner.0),
            kind,
            filter,
            clock,
            buffer,
            fastpath_excluded_sessions,
            selected_session_tuples: None,
        }
    }

    pub(super) fn is_owned_by(&self, owner: &TapOwner) -> bool {
        self.owner_liveness.as_ptr() == Arc::as_ptr(&owner.0)
    }

    pub(super) fn is_owner_alive(&self) -> bool {
        self.owner_liveness.strong_count() > 0
    }

    pub(super) fn is_capture(&self) -> bool {
        self.kind != PacketTapKind::Drops
    }

    pub(super) fn match_session_and_record_tuples(
        &mut self,
        state: &ShardState,
        slot: SlotId,
        now: Now,
    ) -> bool {
        let is_match = state.inspector().matches_filter(slot, &self.filter, now);
        if is_match && self.filter.id.is_some() {
            let original = state.sessions.original_tuple(slot);
            self.selected_session_tuples =
                Some([original, state.nat.nat_tuple(&state.sessions, slot).unwrap_or(original)]);
        }
        is_match
    }

    /// Returns true if the filter matches a packet without a session. The packet's direction is unknown, so a
    /// capture matches both directions.
    pub(super) fn matches_sessionless(&self, packet: &SessionlessPacket) -> bool {
        let Some(tuple) = packet.tuple else {
            return self.is_capture() && self.filter.matches_sessionless(packet);
        };
        if let Some(selected_tuples) = &self.selected_session_tuples {
            return selected_tuples.contains(&tuple) || selected_tuples.contains(&tuple.reversed());
        }
        let reply = || SessionlessPacket { tuple: Some(tuple.reversed()), ..*packet };
        self.filter.matches_sessionless(packet)
            || self.is_capture() && self.filter.matches_sessionless(&reply())
    }

    /// Returns the result of a binary search for `slot` in `fastpath_excluded_sessions`. Returns `None` if the slot is
    /// absent and `fastpath_excluded_sessions` is full, or if this tap is not a capture.
    fn fastpath_exclusion_position(&self, slot: SlotId) -> Option<Result<usize, usize>> {
        let PacketTapKind::Capture { sessions_max, .. } = self.kind else { return None };
        let position = self.fastpath_excluded_sessions.binary_search_by_key(&slot, |(slot, _)| *slot);
        (position.is_ok() || self.fastpath_excluded_sessions.len() < sessions_max).then_some(position)
    }

    /// Returns true if this tap is a capture that already excludes the session from the XDP fast path, or can
    /// do so without exceeding `sessions_max`.
    pub(super) fn can_exclude_from_fastpath(&self, slot: SlotId) -> bool {
        self.fastpath_exclusion_position(slot).is_some()
    }

    /// Records that this tap excludes the session from the XDP fast path. Returns false if `sessions_max` is
    /// reached or this tap is not a capture.
    pub(super) fn exclude_from_fastpath(&mut self, state: &ShardState, slot: SlotId) -> bool {
        let session = (slot, state.sessions.cold_lines(slot).id());
        match self.fastpath_exclusion_position(slot) {
            Some(Ok(at)) => self.fastpath_excluded_sessions[at] = session,
            Some(Err(at)) => self.fastpath_excluded_sessions.insert(at, session),
            None => {
                self.buffer.is_fastpath_exclusion_limit_reached |= self.is_capture();
                return false;
            }
        }
        true
    }

    /// Removes ended sessions from `fastpath_excluded_sessions`, but only when it is full.
    pub(super) fn prune_ended_sessions(&mut self, state: &ShardState) {
        if matches!(self.kind, PacketTapKind::Capture { sessions_max, .. } if self.fastpath_excluded_sessions.len() >= sessions_max)
        {
            self.fastpath_excluded_sessions.retain(|(slot, id)| {
                state.sessions.hot(*slot).in_use() && state.sessions.cold_lines(*slot).id() == *id
            });
        }
    }

    /// Records a matching packet if this kind of tap wants it. Returns the copied bytes, which may be empty.
    pub(super) fn record_packet(
        &mut self,
        observation: PacketObservation,
        metadata: &TappedPacketMetadata,
        frame: &[u8],
    ) -> &mut [u8] {
        match (self.kind, observation.disposition) {
            (PacketTapKind::Capture { snap_len, .. }, _) => {
                self.buffer.push(observation, metadata, frame, snap_len)
            }
            (PacketTapKind::Drops, PacketDisposition::Dropped(_)) => {
                self.buffer.push(observation, metadata, frame, 0)
            }
            (PacketTapKind::Drops, _) => &mut [],
        }
    }
}
