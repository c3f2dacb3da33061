//! What a worker reads from one slice of its table for a listing. The worker does not forward meanwhile, so it
//! builds a snapshot only if the listing shows the session in full, and leaves all formatting to the caller.

use crate::core::display::NameResolver;
use std::time::SystemTime;
use tidegate_api::{SessionListLine, SessionRowLine};
use tidegate_dataplane::engine::{ScannedSession, SessionOverview, SessionScan, SessionSnapshot};
use tidegate_dataplane::session::owner::NodeIncarnation;

/// Maximum number of snapshots that a worker builds per command.
pub(super) const SNAPSHOTS_PER_SLICE_MAX: usize = 256;
/// Maximum number of sessions that a worker returns per command.
pub(super) const SESSIONS_PER_SLICE_MAX: usize = 1_024;
/// The buffer space to reserve for each kind of line.
const ROW_LINE_BYTES: usize = 192;
const SESSION_LINE_BYTES: usize = 1_280;

/// The form in which a listing sends its sessions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LineFormat {
    Details,
    /// A formatted row, unless the session takes several rows in the table.
    Rows,
}

/// The sessions that an unsorted listing has read from one slice.
#[derive(Default)]
pub(super) struct ListedSlice {
    /// The sessions in table order. `None` stands for the next element of `snapshots`.
    sessions: Vec<Option<(SessionOverview, Option<NodeIncarnation>)>>,
    snapshots: Vec<SessionSnapshot>,
}

impl ListedSlice {
    /// Reads the sessions that the node `owner` owns, or all sessions if it is `None`.
    pub(super) fn read(
        scan: &mut SessionScan<'_>,
        (format, owner): (LineFormat, Option<u16>),
    ) -> ListedSlice {
        let mut slice = ListedSlice::default();
        for session in scan.filter(|session| is_owned_by(*session, owner)).take(SESSIONS_PER_SLICE_MAX) {
            if format == LineFormat::Rows && !session.is_multicast() && !session.is_nat64() {
                slice.sessions.push(Some((session.overview(), session.owner())));
                continue;
            }
            slice.sessions.push(None);
            slice.snapshots.push(session.snapshot());
            if slice.snapshots.len() == SNAPSHOTS_PER_SLICE_MAX {
                break;
            }
        }
        slice
    }

    /// Returns the lines of the first `limit` sessions, and their number.
    pub(super) fn encode(&self, names: &NameResolver, worker: u16, limit: usize) -> (Vec<u8>, usize) {
        let count = self.sessions.len().min(limit);
        let full_count = self.snapshots.len().min(count);
        let mut lines =
            Vec::with_capacity((count - full_count) * ROW_LINE_BYTES + full_count * SESSION_LINE_BYTES);
        let (mut row, mut snapshots, wall_time) = (String::new(), self.snapshots.iter(), SystemTime::now());
        for session in &self.sessions[..count] {
            if let Some((overview, owner)) = session {
                names.write_session_row(overview, *owner, &mut row);
                SessionRowLine::append_row(&mut lines, &row);
            } else if let Some(snapshot) = snapshots.next() {
                SessionListLine::append_session(
                    &mut lines,
                    &names.session_details(snapshot, worker, wall_time),
                );
            }
        }
        (lines, count)
    }
}

pub(super) fn is_owned_by(session: ScannedSession<'_>, owner: Option<u16>) -> bool {
    owner.is_none_or(|owner_id| session.owner().is_none_or(|incarnation| incarnation.node == owner_id))
}
