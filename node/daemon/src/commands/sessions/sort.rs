//! Implements `session list --sort`. Keeps only the top sessions during the scan, so that memory use depends
//! on the limit and not on the table size. Workers build snapshots only of the sessions that can still be among them.

use super::slice::{SNAPSHOTS_PER_SLICE_MAX, is_owned_by};
use crate::commands::error::ApiError;
use std::collections::BinaryHeap;
use tidegate_api::SessionDetails;
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::engine::{SessionOverview, SessionScan, SessionSnapshot};
use tidegate_dataplane::session::State;
use tidegate_dataplane::session::record::SessionId;
use tidegate_policy::suggest::closest_name;

/// Default number of sessions in a sorted listing.
pub(crate) const DEFAULT_SORTED_LISTING_LIMIT: u64 = 1_000;
/// Maximum number of sessions in a sorted listing.
pub(crate) const MAX_SORTED_LISTING_LIMIT: u64 = 100_000;

/// A session's position in a sorted listing. The session ID breaks ties, so that the order is deterministic.
type Rank = (u128, SessionId);

/// A session field to sort by.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SortField {
    Duration,
    Idle,
    Remaining,
    Timeout,
    Packets,
    Bytes,
    Protocol,
    State,
    Source,
    Destination,
    SourcePort,
    DestinationPort,
}

const SORT_FIELDS: [(&str, SortField); 12] = [
    ("duration", SortField::Duration),
    ("idle", SortField::Idle),
    ("remaining", SortField::Remaining),
    ("timeout", SortField::Timeout),
    ("packets", SortField::Packets),
    ("bytes", SortField::Bytes),
    ("protocol", SortField::Protocol),
    ("state", SortField::State),
    ("source", SortField::Source),
    ("destination", SortField::Destination),
    ("source-port", SortField::SourcePort),
    ("destination-port", SortField::DestinationPort),
];

/// A sort field and direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SortOrder {
    field: SortField,
    descending: bool,
}

impl SortOrder {
    /// Parses `FIELD`, `FIELD:asc` or `FIELD:desc`.
    pub(crate) fn parse(text: &str) -> Result<SortOrder, ApiError> {
        let (name, direction) = text.split_once(':').unwrap_or((text, "asc"));
        let normalized = name.trim().to_ascii_lowercase().replace('_', "-");
        let Some((_, field)) = SORT_FIELDS.iter().find(|(n, _)| *n == normalized) else {
            let help = match closest_name(&normalized, SORT_FIELDS.iter().map(|(n, _)| *n)) {
                Some(n) => format!("did you mean {n}?"),
                None => format!("use one of: {}", SORT_FIELDS.map(|(n, _)| n).join(", ")),
            };
            return Err(ApiError::usage(format!("--sort {text}: no such field\n  help: {help}")));
        };
        let descending = match direction.trim() {
            "asc" => false,
            "desc" => true,
            _ => {
                let help = format!("write `--sort {normalized}` or `--sort {normalized}:desc`");
                return Err(ApiError::usage(format!("--sort {text}: invalid sort order\n  help: {help}")));
            }
        };
        Ok(SortOrder { field: *field, descending })
    }

    /// Returns the session's sort key. Smaller keys are listed first.
    fn sort_key(self, view: &SessionOverview) -> u128 {
        let tuple = &view.tuple;
        let no_expiry = u128::from(u64::MAX);
        let value = match self.field {
            SortField::Duration => view.duration_ms.into(),
            SortField::Idle => view.idle_ms.into(),
            SortField::Remaining => view.remaining_ms().map_or(no_expiry, u128::from),
            SortField::Timeout => view.timeout_ms.map_or(no_expiry, u128::from),
            SortField::Packets => u128::from(view.packets[0]) + u128::from(view.packets[1]),
            SortField::Bytes => u128::from(view.bytes[0]) + u128::from(view.bytes[1]),
            SortField::Protocol => tuple.protocol.into(),
            SortField::State => (view.state as u8).into(),
            SortField::Source => tuple.src.0,
            SortField::Destination => tuple.dst.0,
            SortField::SourcePort => tuple.src_port.into(),
            SortField::DestinationPort => tuple.dst_port.into(),
        };
        if self.descending { !value } else { value }
    }

    /// Returns the sort key and ID of a session in API form, for merging the nodes' listings. The key is
    /// consistent with [`SortOrder::sort_key`].
    pub(crate) fn key_from_details(self, session: &SessionDetails) -> (u128, SessionId) {
        let to_ms = |seconds: f64| (seconds.max(0.0) * 1000.0).round() as u128;
        let no_expiry = u128::from(u64::MAX);
        let address = |text: &str| text.parse::<std::net::IpAddr>().map_or(0, |ip| Addr::from(ip).0);
        let forward = &session.forward;
        let value = match self.field {
            SortField::Duration => to_ms(session.age_s),
            SortField::Idle => to_ms(session.idle_s),
            SortField::Remaining => session.remaining_s.map_or(no_expiry, to_ms),
            SortField::Timeout => session.timeout_s.map_or(no_expiry, to_ms),
            SortField::Packets => u128::from(session.forward.packets) + u128::from(session.reply.packets),
            SortField::Bytes => u128::from(session.forward.bytes) + u128::from(session.reply.bytes),
            SortField::Protocol => session.protocol_number.into(),
            SortField::State => {
                State::ALL.iter().position(|state| state.into_str() == session.state).unwrap_or(0) as u128
            }
            SortField::Source => address(&forward.source),
            SortField::Destination => address(&forward.destination),
            SortField::SourcePort => forward.source_port.unwrap_or(0).into(),
            SortField::DestinationPort => forward.destination_port.unwrap_or(0).into(),
        };
        (if self.descending { !value } else { value }, session.id.parse().unwrap_or_default())
    }
}

/// Tells a worker which sessions can still enter a sorted listing.
#[derive(Clone, Copy)]
pub(super) struct Ranking {
    pub(super) order: SortOrder,
    pub(super) limit: usize,
    /// If set, only the sessions that this node ID owns are ranked.
    pub(super) owner: Option<u16>,
    /// The rank that a session must precede, once the listing is full.
    pub(super) cutoff: Option<Rank>,
}

/// The result of ranking one slice of a worker's table.
pub(super) struct RankedSlice {
    candidates: Vec<(Rank, SessionSnapshot)>,
    matching_sessions: u64,
}

impl RankedSlice {
    pub(super) fn read(
        scan: &mut SessionScan<'_>,
        Ranking { order, limit, owner, cutoff }: Ranking,
    ) -> RankedSlice {
        let (mut candidates, mut matching_sessions) = (Vec::new(), 0);
        for session in scan.filter(|session| is_owned_by(*session, owner)) {
            matching_sessions += 1;
            let overview = session.overview();
            let rank = (order.sort_key(&overview), overview.id);
            if cutoff.is_none_or(|cutoff| rank < cutoff) {
                candidates.push((rank, session));
                if candidates.len().min(limit) == SNAPSHOTS_PER_SLICE_MAX {
                    break;
                }
            }
        }
        // If the table is in the reverse of the sort order, every session precedes the cutoff.
        if candidates.len() > limit {
            candidates.select_nth_unstable_by_key(limit, |(rank, _)| *rank);
            candidates.truncate(limit);
        }
        let candidates = candidates.into_iter().map(|(rank, session)| (rank, session.snapshot())).collect();
        RankedSlice { candidates, matching_sessions }
    }
}

/// A heap entry.
struct RankedSession {
    sort_key: Rank,
    worker_index: u16,
    session_view: Box<SessionSnapshot>,
}

impl PartialEq for RankedSession {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key == other.sort_key
    }
}
impl Eq for RankedSession {}
impl PartialOrd for RankedSession {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for RankedSession {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.sort_key.cmp(&other.sort_key)
    }
}

/// Keeps the first `limit` sessions, in sort order, of all that are added.
pub(super) struct TopSessions {
    limit: usize,
    /// A max-heap, so the session that sorts last is on top.
    heap: BinaryHeap<RankedSession>,
    pub(super) matching_sessions: u64,
}

impl TopSessions {
    pub(super) fn new(limit: usize) -> Self {
        TopSessions { limit, heap: BinaryHeap::new(), matching_sessions: 0 }
    }

    pub(super) fn add(&mut self, slice: RankedSlice, worker_index: u16) {
        self.matching_sessions += slice.matching_sessions;
        slice.candidates.into_iter().for_each(|(rank, view)| self.push(rank, view, worker_index));
    }

    /// Returns the rank of the last session, if the listing is full.
    pub(super) fn cutoff(&self) -> Option<Rank> {
        self.heap.peek().filter(|_| self.heap.len() == self.limit).map(|last| last.sort_key)
    }

    fn push(&mut self, sort_key: Rank, view: SessionSnapshot, worker_index: u16) {
        if self.heap.len() == self.limit {
            if self.heap.peek().is_none_or(|last| last.sort_key <= sort_key) {
                return;
            }
            self.heap.pop();
        }
        self.heap.push(RankedSession { sort_key, worker_index, session_view: Box::new(view) });
    }

    /// Returns the retained sessions in order, each with its worker.
    pub(super) fn into_sorted(self) -> impl Iterator<Item = (SessionSnapshot, u16)> {
        self.heap.into_sorted_vec().into_iter().map(|e| (*e.session_view, e.worker_index))
    }
}

/// Validates the limit of a sorted listing, and applies the default.
pub(crate) fn validate_sorted_listing_limit(requested: Option<u64>) -> Result<u64, ApiError> {
    match requested {
        None => Ok(DEFAULT_SORTED_LISTING_LIMIT),
        Some(n) if n <= MAX_SORTED_LISTING_LIMIT => Ok(n),
        Some(n) => Err(ApiError::usage(format!(
            "--limit {n} is too large: a sorted list can have at most {MAX_SORTED_LISTING_LIMIT} sessions\n  \
             help: narrow the list with filters, or omit `--sort` and sort the output yourself"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::addr::Tuple;
    use tidegate_dataplane::engine::SessionDirectionSnapshot;
    use tidegate_dataplane::names::{AppId, RuleId, ZoneId};
    use tidegate_dataplane::session::State;

    fn session_view(n: u64, bytes: u64) -> SessionSnapshot {
        let tuple = Tuple {
            src: std::net::IpAddr::from([10, 0, 0, 1]).into(),
            dst: std::net::IpAddr::from([10, 0, 0, 2]).into(),
            src_port: 1,
            dst_port: 2,
            protocol: 17,
        };
        let direction = SessionDirectionSnapshot {
            tuple,
            zone: ZoneId(0),
            ingress: None,
            egress: None,
            gateway: None,
            packets: 1,
            bytes,
            tcp_state: Default::default(),
        };
        SessionSnapshot {
            id: SessionId { origin_node: 1, incarnation: 1, creation_time_and_serial: n },
            state: State::OneWay,
            directions: [direction, SessionDirectionSnapshot { bytes: 0, ..direction }],
            rule: RuleId(0),
            application: AppId(0),
            policy_revision: 1,
            idle_timeout: None,
            idle_ms: 0,
            remaining_ms: None,
            duration_ms: 0,
            ftp_control_session: None,
            owner: None,
            is_known_on_other_node: false,
            peer_packets: [0; 2],
            peer_bytes: [0; 2],
            multicast_egress: None,
            uplink_direction: None,
            is_uplink_lost: false,
            bandwidth_limit: None,
        }
    }

    #[test]
    fn top_sessions_are_sorted_and_bounded() {
        // Fails if the wrong end of the order is kept, or if the heap exceeds the limit.
        let mut top = TopSessions::new(3);
        for count in 0..1000u64 {
            assert_eq!(top.cutoff().is_some(), count >= 3);
            // 7 and 1000 are coprime, so this yields every number once, in shuffled order.
            let n = (count + 500) * 7 % 1000;
            let view = session_view(n, n);
            top.add(RankedSlice { candidates: vec![((n.into(), view.id), view)], matching_sessions: 2 }, 0);
            assert!(top.heap.len() <= 3);
        }
        assert_eq!((top.matching_sessions, top.cutoff().map(|rank| rank.0)), (2000, Some(2)));
        let got: Vec<u64> = top.into_sorted().map(|(v, _)| v.id.creation_time_and_serial).collect();
        assert_eq!(got, [0, 1, 2]);
    }

    #[test]
    fn fields_directions_and_limits_are_checked() {
        // Fails if an unknown field or direction is accepted, or if the limit is unbounded.
        assert!(SortOrder::parse("bites").is_err() && SortOrder::parse("bytes:down").is_err());
        assert_eq!(
            SortOrder::parse("Source_Port:desc").unwrap(),
            SortOrder { field: SortField::SourcePort, descending: true }
        );
        assert_eq!(
            (validate_sorted_listing_limit(None).unwrap(), validate_sorted_listing_limit(Some(5)).unwrap()),
            (DEFAULT_SORTED_LISTING_LIMIT, 5)
        );
        assert!(validate_sorted_listing_limit(Some(MAX_SORTED_LISTING_LIMIT + 1)).is_err());
    }
}
