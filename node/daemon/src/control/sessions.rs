//! Lists, shows and summarizes this node's sessions. Workers scan their tables in slices between packet
//! batches, so that even a million sessions neither stall traffic nor have to be buffered.

use super::error::{Answer, ApiError, StreamAnswer};
use super::lines::{Sender, line, lines};
use super::query;
use super::query::Vocabulary;
use super::sort::{self, SortOrder, Top};
use super::whose::{ListScope, whose};
use crate::node::Node;
use crate::parts::members;
use crate::parts::view::{PROTOCOLS, protocol_name};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use tidegate_api::{ListEnd, ListLine, NodeSummary, SessionQuery, SessionShow, SessionSummary};
use tidegate_dataplane::engine::{Engine, SessionFilter, SessionView, Tally, Whose};
use tidegate_dataplane::session::{EndReason, State as SessionState};

/// The maximum number of slots that a worker scans, and of matching sessions that it returns, per listing
/// command. A slice takes tens of microseconds, which limits the delay for packets.
const LIST_SLICE: (u32, usize) = (2_048, 256);
/// Number of slots that a worker scans per counting command. Counting mostly reads only the hot cache lines.
const COUNT_SLICE: u32 = 2_048;

/// Packet rate, in packets per second, above which a worker counts as busy.
const BUSY_PER_S: f64 = 5_000.0;
/// After each slice on a busy worker, a listing pauses for this multiple of the slice's duration. Neither the
/// listing nor its client then takes more than a fifth of a CPU from traffic.
const REST: u32 = 4;

/// A validated request for a session listing.
#[derive(Clone)]
pub(super) struct CheckedListing {
    pub(super) filter: SessionFilter,
    /// If set, a listing of the local table includes only the sessions that this node ID owns.
    pub(super) owner: Option<u16>,
    pub(super) order: Option<SortOrder>,
    pub(super) limit: u64,
}

impl CheckedListing {
    pub(super) fn read(
        node: &Node,
        query: &SessionQuery,
        scope: ListScope,
    ) -> Result<CheckedListing, ApiError> {
        let known = Vocabulary::of(node);
        let mut filter = query::filter(query, &known)?;
        filter.whose = whose(node, query, scope);
        let owner = query.owner.as_deref().map(|o| known.node("owner", o)).transpose()?;
        let order = query.sort.as_deref().map(SortOrder::parse).transpose()?;
        let limit = match order {
            Some(_) => sort::limit(query.limit)?,
            None => query.limit.unwrap_or(u64::MAX),
        };
        Ok(CheckedListing { filter, owner: owner.filter(|_| scope == ListScope::Table), order, limit })
    }

    /// Replaces the listing's ownership filter.
    pub(super) fn by(self, whose: Whose) -> CheckedListing {
        CheckedListing { filter: SessionFilter { whose, ..self.filter }, ..self }
    }
}

/// Returns true if the query concerns only this node's table. Fails if `--local` is combined with a `--node`
/// that names another node.
pub(super) fn only_here(node: &Node, query: &SessionQuery) -> Result<bool, ApiError> {
    if query.local
        && let Some(text) = &query.node
        && Vocabulary::of(node).node("node", text)? != node.id()
    {
        return Err(ApiError::usage(
            "`--local` selects this node's session table, but `--node` names another node\n  \
             help: use only one of the two options",
        ));
    }
    Ok(query.local || !members::is_clustered(&node.core))
}

/// Builds the filter for a command that acts on all matching sessions, without sorting or a limit.
pub(super) fn meant(node: &Node, query: &SessionQuery, scope: ListScope) -> Result<SessionFilter, ApiError> {
    if scope == ListScope::Table && query.owner.is_some() && members::is_clustered(&node.core) {
        return Err(ApiError::usage(
            "this command does not support `--owner` together with `--local`\n  \
             help: remove one of the two options",
        ));
    }
    let filter = query::unordered(query, &Vocabulary::of(node))?;
    Ok(SessionFilter { whose: whose(node, query, scope), ..filter })
}

/// Like `meant`, for a query that another member has already validated. If the query uses a name that is
/// unknown on this node, the filter matches nothing.
pub(super) fn meant_by_member(node: &Node, query: &SessionQuery) -> SessionFilter {
    let nothing = || SessionFilter { rules: Some(Vec::new()), ..SessionFilter::default() };
    meant(node, query, ListScope::Owned).unwrap_or_else(|_| nothing())
}

/// Lists the sessions that this node owns, on behalf of another member.
pub(super) async fn list_own(node: Arc<Node>, query: SessionQuery) -> StreamAnswer {
    let asked = match CheckedListing::read(&node, &query, ListScope::Owned) {
        Ok(asked) => asked,
        Err(_) => CheckedListing {
            filter: meant_by_member(&node, &SessionQuery { limit: None, sort: None, ..query.clone() }),
            owner: None,
            order: query.sort.as_deref().map(SortOrder::parse).transpose()?,
            limit: 0,
        },
    };
    Ok(lines(move |sender| send_own(node, asked, sender)))
}

/// Streams this node's share of a listing, followed by the `ListEnd` line with the totals.
pub(super) async fn send_own(node: Arc<Node>, asked: CheckedListing, sender: Sender) {
    let end = match asked.order {
        Some(order) => sorted(&node, asked, order, &sender).await,
        None => stream(&node, asked, &sender).await,
    };
    if let Some(end) = end {
        // Ignore errors: the client may have disconnected.
        let _ = sender.send(Ok(line(&ListLine::End(end)))).await;
    }
}

/// Streams up to `limit` matching sessions in table order. Returns `None` if the client disconnected.
async fn stream(node: &Node, asked: CheckedListing, sender: &Sender) -> Option<ListEnd> {
    let names = node.names();
    let CheckedListing { filter, owner, limit, .. } = asked;
    let filter = Arc::new(filter);
    let mut end = ListEnd::default();
    for worker in 0..node.core.workers.count() {
        let mut cursor = Some(0);
        let mut pace = ListPace::start();
        while let Some(at) = cursor {
            if end.listed >= limit {
                return Some(end);
            }
            let began = Instant::now();
            let Some((mut views, next, forwarded)) = slice(node, worker, at, &filter).await else {
                end.unanswered_workers.push(worker);
                break;
            };
            cursor = next;
            views.retain(|view| is_owned_by(view, owner));
            let wall = SystemTime::now();
            let room = usize::try_from(limit - end.listed).unwrap_or(usize::MAX);
            let mut chunk = Vec::with_capacity(views.len().min(room) * 1024);
            for view in views.iter().take(room) {
                let session = names.session(view, worker, wall);
                chunk.extend_from_slice(&line(&ListLine::Session(Box::new(session))));
                end.listed += 1;
            }
            let rest = pace.rest(began, forwarded);
            if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
                return None;
            }
            if !rest.is_zero() {
                tokio::time::sleep(rest).await;
            }
        }
    }
    Some(end)
}

fn is_owned_by(view: &SessionView, owner: Option<u16>) -> bool {
    owner.is_none_or(|wanted| view.owner.is_none_or(|boot| boot.node == wanted))
}

/// Scans the entire table, then sends the first `limit` sessions in the given order. Returns `None` if the
/// client disconnected.
async fn sorted(node: &Node, asked: CheckedListing, order: SortOrder, sender: &Sender) -> Option<ListEnd> {
    let CheckedListing { filter, owner, limit, .. } = asked;
    let mut end = ListEnd::default();
    let mut top = Top::new(order, usize::try_from(limit).unwrap_or(usize::MAX));
    let push = |view: SessionView, worker| {
        if is_owned_by(&view, owner) {
            top.push(view, worker);
        }
    };
    tokio::select! {
        silent = each(node, filter, push) => end.unanswered_workers = silent,
        () = sender.closed() => return None,
    }
    end.matched = Some(top.seen);
    let (names, wall) = (node.names(), SystemTime::now());
    for (view, worker) in top.into_sorted() {
        let session = line(&ListLine::Session(Box::new(names.session(&view, worker, wall))));
        sender.send(Ok(session)).await.ok()?;
        end.listed += 1;
    }
    Some(end)
}

/// Calls `see` with each matching session and its worker. Returns the workers that did not respond.
pub(super) async fn each(
    node: &Node,
    filter: SessionFilter,
    mut see: impl FnMut(SessionView, u16),
) -> Vec<u16> {
    let filter = Arc::new(filter);
    let mut silent = Vec::new();
    for worker in 0..node.core.workers.count() {
        let mut cursor = Some(0);
        let mut pace = ListPace::start();
        while let Some(at) = cursor {
            let began = Instant::now();
            let Some((views, next, forwarded)) = slice(node, worker, at, &filter).await else {
                silent.push(worker);
                break;
            };
            cursor = next;
            views.into_iter().for_each(|view| see(view, worker));
            let rest = pace.rest(began, forwarded);
            if !rest.is_zero() {
                tokio::time::sleep(rest).await;
            }
        }
    }
    silent
}

/// Throttles a table scan while the worker is busy forwarding.
struct ListPace {
    since: Instant,
    forwarded: Option<u64>,
}

impl ListPace {
    fn start() -> ListPace {
        ListPace { since: Instant::now(), forwarded: None }
    }

    /// Returns the time to pause after a slice that started at `began`. `forwarded` is the worker's
    /// cumulative packet count.
    fn rest(&mut self, began: Instant, forwarded: u64) -> Duration {
        let took = began.elapsed();
        let passed = std::mem::replace(&mut self.since, began).elapsed().saturating_sub(took);
        let before = self.forwarded.replace(forwarded).unwrap_or(forwarded);
        let packets = forwarded.saturating_sub(before) as f64;
        if packets > BUSY_PER_S * passed.as_secs_f64() { took * REST } else { Duration::ZERO }
    }
}

/// Scans one slice of a worker's table. Returns the matching sessions, the next cursor and the worker's
/// cumulative packet count, or `None` if the worker did not respond.
async fn slice(
    node: &Node,
    worker: u16,
    at: u32,
    filter: &Arc<SessionFilter>,
) -> Option<(Vec<SessionView>, Option<u32>, u64)> {
    let filter = filter.clone();
    let walk = move |engine: &mut Engine, now| {
        let (slots, sessions) = LIST_SLICE;
        let mut views = Vec::new();
        let next = engine.book.list_some(at, slots, sessions, &filter, now, &mut views);
        (views, next, engine.book.counters().forwarded_packets)
    };
    node.core.workers.call(worker, walk).await.ok()
}

/// Returns the first matching session, and the workers that did not respond during the search.
pub(super) async fn first(node: &Node, filter: SessionFilter) -> (Option<SessionShow>, Vec<u16>) {
    let filter = Arc::new(filter);
    let mut silent = Vec::new();
    for worker in 0..node.core.workers.count() {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            match slice(node, worker, at, &filter).await {
                Some((views, next, _)) => {
                    if let Some(view) = views.first() {
                        return (Some(node.names().session(view, worker, SystemTime::now())), silent);
                    }
                    cursor = next;
                }
                None => {
                    silent.push(worker);
                    break;
                }
            }
        }
    }
    (None, silent)
}

/// Looks up the queried session in this node's table, where it may be a replica. Also returns the workers
/// that did not respond.
pub(super) async fn find(
    node: &Node,
    query: &SessionQuery,
) -> Result<(Option<SessionShow>, Vec<u16>), ApiError> {
    let query = SessionQuery { node: None, owner: None, ..query.clone() };
    Ok(first(node, query::unordered(&query, &Vocabulary::of(node))?).await)
}

pub(super) fn which(query: &SessionQuery) -> Result<String, ApiError> {
    query.id.clone().ok_or_else(|| ApiError::usage("a session ID is required"))
}

/// Implements `session show` for this node's table only.
pub(super) async fn show_here(node: Arc<Node>, query: SessionQuery) -> Answer<SessionShow> {
    let id = which(&query)?;
    match find(&node, &query).await? {
        (Some(session), _) => Ok(session),
        (None, silent) if silent.is_empty() => {
            Err(ApiError::not_found(format!("there is no session {id}; it may have ended")))
        }
        (None, silent) => Err(ApiError::degraded(format!(
            "session {id} was not found, but it may still exist: some workers did not answer (worker IDs \
             {silent:?})"
        ))),
    }
}

/// Summarizes the sessions that this node owns, on behalf of another member.
pub(super) async fn summary_own(node: Arc<Node>, query: SessionQuery) -> Answer<SessionSummary> {
    let filter = meant_by_member(&node, &query);
    Ok(count(&node, &query, filter).await)
}

/// Returns this node's share of a session summary. `scope` selects whether replicas are counted too.
pub(super) async fn summary_here(
    node: &Node,
    query: &SessionQuery,
    scope: ListScope,
) -> Result<SessionSummary, ApiError> {
    let filter = meant(node, query, scope)?;
    Ok(count(node, query, filter).await)
}

async fn count(node: &Node, query: &SessionQuery, filter: SessionFilter) -> SessionSummary {
    let numbers = node.core.workers.numbers().await;
    let mut silent = numbers.silent.clone();
    let mut s = SessionSummary::default();
    // A stalled worker cannot scan its table, so omit its counters too.
    for (_, n) in numbers.engines().filter(|(worker, _)| !numbers.silent.contains(worker)) {
        s.maximum += n.summary.maximum;
        s.in_use += n.summary.in_use;
        s.created += n.summary.created;
        s.failed += n.summary.failed;
        s.never += n.counters.never_sessions;
        s.never_capped += n.counters.never_capped;
        for reason in EndReason::ALL {
            *s.ended.entry(reason.name().to_owned()).or_default() += n.counters.ended[reason as usize];
        }
    }
    let table = s.in_use;
    let sum = tally(node, &filter, &mut silent).await;
    if filter.whose != Whose::Anybodys {
        let all = SessionFilter { whose: filter.whose.clone(), ..SessionFilter::default() };
        let owned = match filter == all {
            true => None,
            false => Some(tally(node, &all, &mut silent).await),
        };
        let owned = owned.as_ref().unwrap_or(&sum);
        s.in_use = (owned.live() + owned.invalidated).min(table);
        s.copies = table - s.in_use;
    }
    put(&mut s, &sum);
    s.matching = (!query.is_unfiltered()).then_some(s.unicast + s.multicast);
    s.nodes = vec![NodeSummary {
        node: node.name(),
        node_id: node.id(),
        maximum: s.maximum,
        in_use: table,
        copies: s.copies,
        unicast: s.unicast,
        multicast: s.multicast,
        valid: s.valid,
        pending: s.pending,
        invalidated: s.invalidated,
        in_drop: s.in_drop,
        failed: s.failed,
        created: s.created,
        kept_by_policy: Some(sum.kept_by_policy),
        too_young: Some(sum.too_young),
    }];
    silent.sort_unstable();
    silent.dedup();
    s.unanswered_workers = silent;
    s
}

fn put(s: &mut SessionSummary, sum: &Tally) {
    (s.valid, s.pending, s.invalidated, s.in_drop) = (sum.valid, sum.pending, sum.invalidated, sum.in_drop);
    s.multicast = sum.multicast;
    s.unicast = sum.live().saturating_sub(sum.multicast);
    let states = SessionState::ALL.into_iter().zip(sum.by_state).filter(|(_, n)| *n > 0);
    s.by_state = states.map(|(state, n)| (state.name().to_owned(), n)).collect();
    s.by_protocol = by_protocol(sum);
}

/// Counts the live sessions of each named protocol. All remaining sessions are counted as `other`.
fn by_protocol(sum: &Tally) -> BTreeMap<String, u64> {
    let count = |number: u8| sum.by_protocol[usize::from(number)];
    let mut found: BTreeMap<String, u64> =
        PROTOCOLS.iter().map(|(_, number)| (protocol_name(*number), count(*number))).collect();
    let named: u64 = found.values().sum();
    found.insert("other".to_owned(), sum.live().saturating_sub(named));
    found.retain(|_, n| *n > 0);
    found
}

/// Counts the matching sessions. Workers that do not respond are appended to `silent`.
pub(super) async fn tally(node: &Node, filter: &SessionFilter, silent: &mut Vec<u16>) -> Tally {
    let filter = Arc::new(filter.clone());
    let mut sum = Tally::default();
    for worker in 0..node.core.workers.count() {
        let filter = filter.clone();
        let slice = move |engine: &mut Engine, now, at| {
            let mut part = Tally::default();
            let next = engine.book.tally(at, COUNT_SLICE, &filter, now, &mut part);
            (part, next)
        };
        let walked = node.core.workers.walk(worker, slice, |part| sum.add(&part)).await;
        silent.extend(walked.err().map(|_| worker));
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_answer_whose_maker_fails_breaks_instead_of_ending() {
        // Fails if a panic ends the response normally, which would make a partial listing look complete.
        let whole = lines(async |sender| drop(sender.send(Ok("1\n".into())).await));
        assert_eq!(axum::body::to_bytes(whole.into_body(), 100).await.unwrap(), "1\n");
        let broken = lines(async |sender| {
            let _ = sender.send(Ok("1\n".into())).await;
            panic!("a fault");
        });
        assert!(axum::body::to_bytes(broken.into_body(), 100).await.is_err());
    }

    #[test]
    fn a_listing_rests_only_while_its_worker_forwards_much() {
        // Always pausing would slow down listings on an idle node. Never pausing would reduce the throughput
        // of a busy node.
        let second = Duration::from_secs(1);
        for (packets, rests) in [(0, false), (1_000, false), (100_000, true)] {
            let now = Instant::now();
            let mut pace = ListPace { since: now - second - second, forwarded: Some(7) };
            let rest = pace.rest(now - second, 7 + packets);
            assert_eq!(rest >= second * REST, rests, "{packets} packets: {rest:?}");
        }
    }
}
