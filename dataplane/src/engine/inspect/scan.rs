//! Iterates over the sessions in a slice of the table. The caller decides for each session how much to read,
//! because a snapshot costs several times as much as an overview.

use crate::engine::inspect::filter::SessionFilter;
use crate::engine::inspect::views::{SessionOverview, SessionSnapshot};
use crate::engine::state::borrowers::Inspector;
use crate::engine::state::multicast::is_multicast_session;
use crate::engine::translation::Translation;
use crate::session::owner::NodeIncarnation;
use crate::table::SlotId;
use crate::time::Now;
use std::ops::Range;

/// An iterator over the matching live sessions in a range of slots.
pub struct SessionScan<'a> {
    inspector: &'a Inspector<'a>,
    filter: &'a SessionFilter,
    now: Now,
    remaining_slots: Range<u32>,
    cursor_after_range: Option<u32>,
}

/// A session that a scan has found.
#[derive(Clone, Copy)]
pub struct ScannedSession<'a> {
    inspector: &'a Inspector<'a>,
    slot: SlotId,
    now: Now,
}

impl Inspector<'_> {
    /// Returns the matching live sessions in up to `scan_max` slots from `cursor`.
    pub fn scan_sessions<'a>(
        &'a self,
        cursor: u32,
        scan_max: u32,
        filter: &'a SessionFilter,
        now: Now,
    ) -> SessionScan<'a> {
        let (end, cursor_after_range) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        SessionScan { inspector: self, filter, now, remaining_slots: cursor..end, cursor_after_range }
    }

    /// Appends to `out` the matching live sessions in up to `scan_max` slots from `cursor`. Returns the next
    /// cursor, or `None` at the end of the table. A session that is created or moved between calls may be
    /// missed, but no session is listed twice.
    pub fn list_sessions(
        &self,
        cursor: u32,
        scan_max: u32,
        filter: &SessionFilter,
        now: Now,
        out: &mut Vec<SessionSnapshot>,
    ) -> Option<u32> {
        let mut scan = self.scan_sessions(cursor, scan_max, filter, now);
        out.extend(scan.by_ref().map(ScannedSession::snapshot));
        scan.next_cursor()
    }
}

impl SessionScan<'_> {
    /// Returns the first slot that the iterator has not visited, or `None` at the end of the table.
    pub fn next_cursor(&self) -> Option<u32> {
        self.remaining_slots.clone().next().or(self.cursor_after_range)
    }
}

impl<'a> Iterator for SessionScan<'a> {
    type Item = ScannedSession<'a>;

    fn next(&mut self) -> Option<ScannedSession<'a>> {
        let SessionScan { inspector, filter, now, .. } = *self;
        let mut slots = self.remaining_slots.by_ref().map(SlotId);
        let slot = slots.find(|slot| inspector.is_live_and_matches_filter(*slot, filter, now))?;
        Some(ScannedSession { inspector, slot, now })
    }
}

impl ScannedSession<'_> {
    pub fn overview(self) -> SessionOverview {
        let (hot, cold) = self.inspector.sessions.snapshot_including_fastpath(self.slot);
        self.inspector.session_overview(self.slot, &hot, &cold, self.now)
    }

    pub fn snapshot(self) -> SessionSnapshot {
        self.inspector.session_view(self.slot, self.now)
    }

    /// Returns the session owner according to this node's cluster view, or `None` if there is no view.
    pub fn owner(self) -> Option<NodeIncarnation> {
        self.inspector.session_owner(self.slot)
    }

    pub fn is_multicast(self) -> bool {
        is_multicast_session(self.inspector.sessions.hot(self.slot))
    }

    /// Returns true if an IPv6 client receives its replies from an IPv4 server.
    pub fn is_nat64(self) -> bool {
        self.inspector.sessions.translation(self.slot) == Translation::Nat64
    }
}
