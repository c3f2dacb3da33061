//! Lists, shows and summarizes this node's sessions. Workers scan their tables in slices between packet
//! batches, so that even a million sessions neither stall traffic nor have to be buffered.

use super::ownership::{ListScope, owner_filter_for};
use super::query;
use super::query::SessionFilterNames;
use super::slice::{LineFormat, ListedSlice};
use super::sort::{self, RankedSlice, Ranking, SortOrder, TopSessions};
use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::{ChunkSender, encode_line, stream_lines};
use crate::core::display::{PROTOCOL_NAMES, protocol_name};
use crate::member_client;
use crate::node::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tidegate_api::{
    NodeSummary, SessionDetails, SessionListEnd, SessionListLine, SessionQuery, SessionSummary,
};
use tidegate_dataplane::engine::{Engine, OwnerFilter, SessionCounts, SessionFilter, SessionScan};
use tidegate_dataplane::session::{EndReason, State as SessionState};

/// Maximum number of slots that a worker scans per listing command. A slice takes tens of microseconds, which
/// limits the delay for packets.
const MAX_SLOTS_PER_LIST_COMMAND: u32 = 2_048;
/// Number of slots that a worker scans per counting command. Counting mostly reads only the hot cache lines.
const SLOTS_PER_SESSION_COUNT_COMMAND: u32 = 2_048;

/// Packet rate, in packets per second, above which a worker counts as busy.
const BUSY_WORKER_PACKETS_PER_S: f64 = 5_000.0;
/// After each slice on a busy worker, a listing pauses for this multiple of the slice's duration. Neither the
/// listing nor its client then takes more than a fifth of a CPU from traffic.
const PAUSE_MULTIPLE_OF_SCAN_TIME: u32 = 4;

/// A validated request for a session listing.
#[derive(Clone)]
pub(crate) struct ValidatedListRequest {
    pub(crate) filter: SessionFilter,
    /// If set, a listing of the local table includes only the sessions that this node ID owns.
    pub(crate) owner: Option<u16>,
    pub(crate) order: Option<SortOrder>,
    pub(crate) limit: u64,
    pub(crate) format: LineFormat,
}

impl ValidatedListRequest {
    pub(crate) fn from_query(
        node: &Node,
        query: &SessionQuery,
        scope: ListScope,
        format: LineFormat,
    ) -> Result<ValidatedListRequest, ApiError> {
        let known = SessionFilterNames::from_node(node);
        let mut filter = query::parse_filter(query, &known)?;
        filter.session_owner_filter = owner_filter_for(node, query, scope);
        let owner = query.owner.as_deref().map(|o| known.resolve_node("owner", o)).transpose()?;
        let order = query.sort.as_deref().map(SortOrder::parse).transpose()?;
        let limit = match order {
            Some(_) => sort::validate_sorted_listing_limit(query.limit)?,
            None => query.limit.unwrap_or(u64::MAX),
        };
        Ok(ValidatedListRequest {
            filter,
            owner: owner.filter(|_| scope == ListScope::WholeTable),
            order,
            limit,
            // Merging the nodes' sorted listings requires the sessions' fields.
            format: if order.is_some() { LineFormat::Details } else { format },
        })
    }

    pub(crate) fn with_owner_filter(self, owner_filter: OwnerFilter) -> ValidatedListRequest {
        ValidatedListRequest {
            filter: SessionFilter { session_owner_filter: owner_filter, ..self.filter },
            ..self
        }
    }
}

/// Returns true if the query concerns only this node's table. Fails if `--local` is combined with a `--node`
/// that names another node.
pub(crate) fn is_local_only_query(node: &Node, query: &SessionQuery) -> Result<bool, ApiError> {
    if query.local_table_only
        && let Some(text) = &query.node
        && SessionFilterNames::from_node(node).resolve_node("node", text)? != node.id()
    {
        return Err(ApiError::usage(
            "`--local` selects this node's session table, but `--node` names another node\n  \
             help: use only one of the two options",
        ));
    }
    Ok(query.local_table_only || !member_client::is_clustered(&node.core))
}

/// Builds the filter for a command that acts on all matching sessions, without sorting or a limit.
pub(crate) fn build_filter(
    node: &Node,
    query: &SessionQuery,
    scope: ListScope,
) -> Result<SessionFilter, ApiError> {
    if scope == ListScope::WholeTable && query.owner.is_some() && member_client::is_clustered(&node.core) {
        return Err(ApiError::usage(
            "this command does not support `--owner` together with `--local`\n  \
             help: remove one of the two options",
        ));
    }
    let filter = query::parse_filter_rejecting_sort_limit(query, &SessionFilterNames::from_node(node))?;
    Ok(SessionFilter { session_owner_filter: owner_filter_for(node, query, scope), ..filter })
}

/// Like `build_filter`, for a query that another member has already validated. If the query uses a name that is
/// unknown on this node, the filter matches nothing.
pub(crate) fn build_filter_for_member_request(node: &Node, query: &SessionQuery) -> SessionFilter {
    let match_nothing = || SessionFilter { rules: Some(Vec::new()), ..SessionFilter::default() };
    build_filter(node, query, ListScope::Owned).unwrap_or_else(|_| match_nothing())
}

/// Lists the sessions that this node owns, on behalf of another member.
pub(crate) async fn list_on_member_request(
    node: Arc<Node>,
    query: SessionQuery,
    format: LineFormat,
) -> StreamResult {
    let listing = match ValidatedListRequest::from_query(&node, &query, ListScope::Owned, format) {
        Ok(listing) => listing,
        Err(_) => ValidatedListRequest {
            filter: build_filter_for_member_request(
                &node,
                &SessionQuery { limit: None, sort: None, ..query.clone() },
            ),
            owner: None,
            order: query.sort.as_deref().map(SortOrder::parse).transpose()?,
            limit: 0,
            format,
        },
    };
    Ok(stream_lines(move |sender| stream_local_listing(node, listing, sender)))
}

/// Streams this node's share of a listing, followed by the `SessionListEnd` line with the totals.
pub(crate) async fn stream_local_listing(
    node: Arc<Node>,
    listing: ValidatedListRequest,
    sender: ChunkSender,
) {
    let trailer = match listing.order {
        Some(order) => stream_sorted(&node, listing, order, &sender).await,
        None => stream_unsorted(&node, listing, &sender).await,
    };
    if let Some(trailer) = trailer {
        // Ignore errors: the client may have disconnected.
        let _ = sender.send(Ok(encode_line(&SessionListLine::End(trailer)))).await;
    }
}

/// Streams up to `limit` matching sessions in table order. Returns `None` if the client disconnected.
async fn stream_unsorted(
    node: &Node,
    listing: ValidatedListRequest,
    sender: &ChunkSender,
) -> Option<SessionListEnd> {
    let names = node.name_resolver();
    let ValidatedListRequest { filter, owner, limit, format, .. } = listing;
    let filter = Arc::new(filter);
    let mut trailer = SessionListEnd::default();
    for worker in 0..node.core.workers.worker_count() {
        let mut cursor = Some(0);
        let mut throttle = ScanThrottle::new();
        while let Some(position) = cursor {
            if trailer.listed_sessions >= limit {
                return Some(trailer);
            }
            let started_at = Instant::now();
            let Some((slice, next, forwarded_packets)) =
                scan_session_table_slice(node, worker, position, &filter, ListedSlice::read, (format, owner))
                    .await
            else {
                trailer.unanswered_workers.push(worker);
                break;
            };
            cursor = next;
            let remaining = usize::try_from(limit - trailer.listed_sessions).unwrap_or(usize::MAX);
            let (chunk, count) = slice.encode(&names, worker, remaining);
            trailer.listed_sessions += count as u64;
            let pause = throttle.pause_after_slice(started_at, forwarded_packets);
            if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
                return None;
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
    Some(trailer)
}

/// Scans the entire table, then sends the first `limit` sessions in the given order. Returns `None` if the
/// client disconnected.
async fn stream_sorted(
    node: &Node,
    listing: ValidatedListRequest,
    order: SortOrder,
    sender: &ChunkSender,
) -> Option<SessionListEnd> {
    let ValidatedListRequest { filter, owner, limit, .. } = listing;
    let mut trailer = SessionListEnd::default();
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut top = TopSessions::new(limit);
    let ranking = Ranking { order, limit, owner, cutoff: None };
    let scan = for_each_slice(node, filter, RankedSlice::read, ranking, |slice, worker, ranking| {
        top.add(slice, worker);
        ranking.cutoff = top.cutoff();
    });
    tokio::select! {
        unanswered_workers = scan => trailer.unanswered_workers = unanswered_workers,
        () = sender.closed() => return None,
    }
    trailer.matching_sessions = Some(top.matching_sessions);
    let (names, wall_time) = (node.name_resolver(), SystemTime::now());
    for (view, worker) in top.into_sorted() {
        let session =
            encode_line(&SessionListLine::Session(Box::new(names.session_details(&view, worker, wall_time))));
        sender.send(Ok(session)).await.ok()?;
        trailer.listed_sessions += 1;
    }
    Some(trailer)
}

/// A function that a worker runs on one slice of its table, with parameters `P`. It must advance the scan, and the
/// next slice begins where it stops.
type ReadSlice<P, T> = fn(&mut SessionScan<'_>, P) -> T;

/// Runs `read` on every slice of every worker's table. Calls `visit` with the result, the worker, and the parameters
/// for the next slice. Returns the workers that did not respond.
pub(super) async fn for_each_slice<P: Copy + Send + 'static, T: Send + 'static>(
    node: &Node,
    filter: SessionFilter,
    read: ReadSlice<P, T>,
    mut parameters: P,
    mut visit: impl FnMut(T, u16, &mut P),
) -> Vec<u16> {
    let filter = Arc::new(filter);
    let mut unanswered_workers = Vec::new();
    for worker in 0..node.core.workers.worker_count() {
        let mut cursor = Some(0);
        let mut throttle = ScanThrottle::new();
        while let Some(position) = cursor {
            let started_at = Instant::now();
            let Some((slice, next, forwarded_packets)) =
                scan_session_table_slice(node, worker, position, &filter, read, parameters).await
            else {
                unanswered_workers.push(worker);
                break;
            };
            cursor = next;
            visit(slice, worker, &mut parameters);
            let pause = throttle.pause_after_slice(started_at, forwarded_packets);
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }
    }
    unanswered_workers
}

/// Throttles a table scan while the worker is busy forwarding.
struct ScanThrottle {
    last_scan_slice_at: Instant,
    last_forwarded_packet_count: Option<u64>,
}

impl ScanThrottle {
    fn new() -> ScanThrottle {
        ScanThrottle { last_scan_slice_at: Instant::now(), last_forwarded_packet_count: None }
    }

    /// Returns the time to pause after a slice that started at `started_at`. `forwarded_packets` is the worker's
    /// cumulative packet count.
    fn pause_after_slice(&mut self, started_at: Instant, forwarded_packets: u64) -> Duration {
        let slice_duration = started_at.elapsed();
        let slice_interval = std::mem::replace(&mut self.last_scan_slice_at, started_at)
            .elapsed()
            .saturating_sub(slice_duration);
        let before = self.last_forwarded_packet_count.replace(forwarded_packets).unwrap_or(forwarded_packets);
        let packets = forwarded_packets.saturating_sub(before) as f64;
        if packets > BUSY_WORKER_PACKETS_PER_S * slice_interval.as_secs_f64() {
            slice_duration * PAUSE_MULTIPLE_OF_SCAN_TIME
        } else {
            Duration::ZERO
        }
    }
}

/// Scans one slice of a worker's table. Returns the result of `read`, the next cursor and the worker's
/// cumulative packet count, or `None` if the worker did not respond.
async fn scan_session_table_slice<P: Copy + Send + 'static, T: Send + 'static>(
    node: &Node,
    worker: u16,
    position: u32,
    filter: &Arc<SessionFilter>,
    read: ReadSlice<P, T>,
    parameters: P,
) -> Option<(T, Option<u32>, u64)> {
    let filter = filter.clone();
    let scan = move |engine: &mut Engine, now| {
        let forwarded_packets = engine.shard_state.counters().forwarded_packets;
        let inspector = engine.shard_state.inspector();
        let mut scan = inspector.scan_sessions(position, MAX_SLOTS_PER_LIST_COMMAND, &filter, now);
        (read(&mut scan, parameters), scan.next_cursor(), forwarded_packets)
    };
    node.core.workers.run_on_worker(worker, scan).await.ok()
}

/// Returns the first matching session, and the workers that did not respond during the search.
pub(crate) async fn find_first_session(
    node: &Node,
    filter: SessionFilter,
) -> (Option<SessionDetails>, Vec<u16>) {
    let read_first: ReadSlice<(), _> = |scan, ()| scan.next().map(|session| session.snapshot());
    let filter = Arc::new(filter);
    let mut unanswered_workers = Vec::new();
    for worker in 0..node.core.workers.worker_count() {
        let mut cursor = Some(0);
        while let Some(position) = cursor {
            match scan_session_table_slice(node, worker, position, &filter, read_first, ()).await {
                Some((first, next, _)) => {
                    if let Some(view) = &first {
                        return (
                            Some(node.name_resolver().session_details(view, worker, SystemTime::now())),
                            unanswered_workers,
                        );
                    }
                    cursor = next;
                }
                None => {
                    unanswered_workers.push(worker);
                    break;
                }
            }
        }
    }
    (None, unanswered_workers)
}

/// Looks up the queried session in this node's table, where it may be a replica. Also returns the workers
/// that did not respond.
pub(crate) async fn find_local_session(
    node: &Node,
    query: &SessionQuery,
) -> Result<(Option<SessionDetails>, Vec<u16>), ApiError> {
    let query = SessionQuery { node: None, owner: None, ..query.clone() };
    Ok(find_first_session(
        node,
        query::parse_filter_rejecting_sort_limit(&query, &SessionFilterNames::from_node(node))?,
    )
    .await)
}

pub(crate) fn require_session_id(query: &SessionQuery) -> Result<String, ApiError> {
    query.id.clone().ok_or_else(|| ApiError::usage("a session ID is required"))
}

/// Implements `session show` for this node's table only.
pub(crate) async fn show_local(node: Arc<Node>, query: SessionQuery) -> ApiResult<SessionDetails> {
    let id = require_session_id(&query)?;
    match find_local_session(&node, &query).await? {
        (Some(session), _) => Ok(session),
        (None, unanswered_workers) if unanswered_workers.is_empty() => {
            Err(ApiError::not_found(format!("there is no session {id}; it may have ended")))
        }
        (None, unanswered_workers) => Err(ApiError::degraded(format!(
            "session {id} was not found, but it may still exist: some workers did not answer (worker IDs \
             {unanswered_workers:?})"
        ))),
    }
}

/// Summarizes the sessions that this node owns, on behalf of another member.
pub(crate) async fn summary_on_member_request(
    node: Arc<Node>,
    query: SessionQuery,
) -> ApiResult<SessionSummary> {
    let filter = build_filter_for_member_request(&node, &query);
    Ok(build_summary(&node, &query, filter).await)
}

/// Returns this node's share of a session summary. `scope` selects whether replicas are counted too.
pub(crate) async fn local_summary(
    node: &Node,
    query: &SessionQuery,
    scope: ListScope,
) -> Result<SessionSummary, ApiError> {
    let filter = build_filter(node, query, scope)?;
    Ok(build_summary(node, query, filter).await)
}

async fn build_summary(node: &Node, query: &SessionQuery, filter: SessionFilter) -> SessionSummary {
    let metrics = node.core.workers.fresh_metrics().await;
    let mut unanswered_workers = metrics.stalled_workers.clone();
    let mut summary = SessionSummary::default();
    // A stalled worker cannot scan its table, so omit its counters too.
    for (_, n) in
        metrics.engine_metrics_by_worker().filter(|(worker, _)| !metrics.stalled_workers.contains(worker))
    {
        summary.table_capacity += n.table_summary.capacity;
        summary.in_use += n.table_summary.in_use;
        summary.created += n.table_summary.sessions_created;
        summary.refused_table_full += n.table_summary.creations_refused_table_full;
        summary.without_timeout += n.counters.never_expiring_sessions;
        summary.infinite_timeouts_capped += n.counters.never_timeouts_capped;
        for reason in EndReason::ALL {
            *summary.ended_by_cause.entry(reason.into_str().to_owned()).or_default() +=
                n.counters.sessions_ended_by_reason[reason as usize];
        }
    }
    let table_in_use = summary.in_use;
    let counts = count_matching(node, &filter, &mut unanswered_workers).await;
    if filter.session_owner_filter != OwnerFilter::Any {
        let owner_only = SessionFilter {
            session_owner_filter: filter.session_owner_filter.clone(),
            ..SessionFilter::default()
        };
        let owned = match filter == owner_only {
            true => None,
            false => Some(count_matching(node, &owner_only, &mut unanswered_workers).await),
        };
        let owned = owned.as_ref().unwrap_or(&counts);
        summary.in_use = (owned.live_count() + owned.expired_unswept).min(table_in_use);
        summary.replicas = table_in_use - summary.in_use;
    }
    fill_summary_counts(&mut summary, &counts);
    summary.matching_sessions = (!query.is_unfiltered()).then_some(summary.unicast + summary.multicast);
    summary.nodes = vec![NodeSummary {
        node: node.name(),
        node_id: node.id(),
        table_capacity: summary.table_capacity,
        in_use: table_in_use,
        replicas: summary.replicas,
        unicast: summary.unicast,
        multicast: summary.multicast,
        valid: summary.valid,
        handshake_pending: summary.handshake_pending,
        invalidated: summary.invalidated,
        denied_by_policy: summary.denied_by_policy,
        refused_table_full: summary.refused_table_full,
        created: summary.created,
        excluded_by_policy: Some(counts.local_only),
        too_young_to_replicate: Some(counts.below_min_age),
    }];
    unanswered_workers.sort_unstable();
    unanswered_workers.dedup();
    summary.unanswered_workers = unanswered_workers;
    summary
}

fn fill_summary_counts(summary: &mut SessionSummary, counts: &SessionCounts) {
    (summary.valid, summary.handshake_pending, summary.invalidated, summary.denied_by_policy) = (
        counts.valid_sessions,
        counts.tcp_handshake_incomplete,
        counts.expired_unswept,
        counts.denied_awaiting_removal,
    );
    summary.multicast = counts.multicast_sessions;
    summary.unicast = counts.live_count().saturating_sub(counts.multicast_sessions);
    let states = SessionState::ALL.into_iter().zip(counts.by_state).filter(|(_, n)| *n > 0);
    summary.by_state = states.map(|(state, n)| (state.into_str().to_owned(), n)).collect();
    summary.by_protocol = count_by_protocol(counts);
}

/// Counts the live sessions of each named protocol. All remaining sessions are counted as `other`.
fn count_by_protocol(counts: &SessionCounts) -> BTreeMap<String, u64> {
    let count = |number: u8| counts.by_protocol[usize::from(number)];
    let mut found: BTreeMap<String, u64> =
        PROTOCOL_NAMES.iter().map(|(_, number)| (protocol_name(*number), count(*number))).collect();
    let named_total: u64 = found.values().sum();
    found.insert("other".to_owned(), counts.live_count().saturating_sub(named_total));
    found.retain(|_, n| *n > 0);
    found
}

/// Counts the matching sessions. Workers that do not respond are appended to `unanswered_workers`.
pub(crate) async fn count_matching(
    node: &Node,
    filter: &SessionFilter,
    unanswered_workers: &mut Vec<u16>,
) -> SessionCounts {
    let filter = Arc::new(filter.clone());
    let mut counts = SessionCounts::default();
    for worker in 0..node.core.workers.worker_count() {
        let filter = filter.clone();
        let slice = move |engine: &mut Engine, now, position| {
            let mut part = SessionCounts::default();
            let next = engine.shard_state.inspector().count_sessions(
                position,
                SLOTS_PER_SESSION_COUNT_COMMAND,
                &filter,
                now,
                &mut part,
            );
            (part, next)
        };
        let scan_result =
            node.core.workers.scan_table_in_steps(worker, slice, |part| counts.add(&part)).await;
        unanswered_workers.extend(scan_result.err().map(|_| worker));
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn producer_panic_ends_response_with_error() {
        // Fails if a panic ends the response normally, which would make a partial listing look complete.
        let complete = stream_lines(async |sender| drop(sender.send(Ok("1\n".into())).await));
        assert_eq!(axum::body::to_bytes(complete.into_body(), 100).await.unwrap(), "1\n");
        let broken = stream_lines(async |sender| {
            let _ = sender.send(Ok("1\n".into())).await;
            panic!("a fault");
        });
        assert!(axum::body::to_bytes(broken.into_body(), 100).await.is_err());
    }

    #[test]
    fn listing_pauses_only_on_busy_worker() {
        // Always pausing would slow down listings on an idle node. Never pausing would reduce the throughput
        // of a busy node.
        let second = Duration::from_secs(1);
        for (packets, should_pause) in [(0, false), (1_000, false), (100_000, true)] {
            let now = Instant::now();
            let mut throttle = ScanThrottle {
                last_scan_slice_at: now - second - second,
                last_forwarded_packet_count: Some(7),
            };
            let pause = throttle.pause_after_slice(now - second, 7 + packets);
            assert_eq!(
                pause >= second * PAUSE_MULTIPLE_OF_SCAN_TIME,
                should_pause,
                "{packets} packets: {pause:?}"
            );
        }
    }
}
