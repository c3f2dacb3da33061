//! List, show, summary: the table is walked in slices between batches, so that a million
//! sessions neither stall traffic nor sit in memory.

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

/// Slots that a worker walks for one listing command, and sessions that it looks at: some tens of
/// microseconds, so that no packet waits long.
const LIST_SLICE: (u32, usize) = (2_048, 256);
/// Slots that a worker walks when it mostly looks at hot lines.
const COUNT_SLICE: u32 = 2_048;

/// Packets in a second beyond which a worker counts as busy.
const BUSY_PER_S: f64 = 5_000.0;
/// Between two slices of a busy worker a listing rests so many times as long as one took: neither it nor its
/// reader takes more than a fifth of a CPU from traffic.
const REST: u32 = 4;

/// A listing that was asked for and makes sense.
#[derive(Clone)]
pub(super) struct CheckedListing {
    pub(super) filter: SessionFilter,
    /// Of a table's sessions those of this owner.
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

    /// The same of those sessions.
    pub(super) fn by(self, whose: Whose) -> CheckedListing {
        CheckedListing { filter: SessionFilter { whose, ..self.filter }, ..self }
    }
}

/// Whether this node's table alone is meant; `--node` can only name this node then.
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

/// What a filter means for a verb that takes all that are meant, in no order.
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

/// The same for another member, which has read the query already: what this node has no word for matches nothing
/// here.
pub(super) fn meant_by_member(node: &Node, query: &SessionQuery) -> SessionFilter {
    let nothing = || SessionFilter { rules: Some(Vec::new()), ..SessionFilter::default() };
    meant(node, query, ListScope::Owned).unwrap_or_else(|_| nothing())
}

/// The same as another member asks it.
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

/// This node's part of a listing, with its end.
pub(super) async fn send_own(node: Arc<Node>, asked: CheckedListing, sender: Sender) {
    let end = match asked.order {
        Some(order) => sorted(&node, asked, order, &sender).await,
        None => stream(&node, asked, &sender).await,
    };
    if let Some(end) = end {
        // A reader that went away needs no end.
        let _ = sender.send(Ok(line(&ListLine::End(end)))).await;
    }
}

/// Sends all matching sessions as they come; `None` when the reader went away.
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

/// Walks all of the table, then sends the first `limit` sessions in that order.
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

/// Shows each session that matches, with its worker. Returns the workers that did not answer.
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

/// Lets traffic go first.
struct ListPace {
    since: Instant,
    forwarded: Option<u64>,
}

impl ListPace {
    fn start() -> ListPace {
        ListPace { since: Instant::now(), forwarded: None }
    }

    /// How long to rest after a slice that began at `began`, by what the worker has forwarded until then.
    fn rest(&mut self, began: Instant, forwarded: u64) -> Duration {
        let took = began.elapsed();
        let passed = std::mem::replace(&mut self.since, began).elapsed().saturating_sub(took);
        let before = self.forwarded.replace(forwarded).unwrap_or(forwarded);
        let packets = forwarded.saturating_sub(before) as f64;
        if packets > BUSY_PER_S * passed.as_secs_f64() { took * REST } else { Duration::ZERO }
    }
}

/// The matching sessions of one slice of one worker's table, where to go on, and what it has forwarded.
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

/// The first session that matches, and the workers that did not answer on the way.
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

/// This node's copy of the session that a query names, and workers that did not answer.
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

/// The same from this node's table alone.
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

/// The same as another member asks it.
pub(super) async fn summary_own(node: Arc<Node>, query: SessionQuery) -> Answer<SessionSummary> {
    let filter = meant_by_member(&node, &query);
    Ok(count(&node, &query, filter).await)
}

/// This node's part of a summary.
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
    // A worker that stands still cannot walk its table either: its part is missing as a whole.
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

/// Live sessions of each protocol that has a name; what remains is `other`.
fn by_protocol(sum: &Tally) -> BTreeMap<String, u64> {
    let count = |number: u8| sum.by_protocol[usize::from(number)];
    let mut found: BTreeMap<String, u64> =
        PROTOCOLS.iter().map(|(_, number)| (protocol_name(*number), count(*number))).collect();
    let named: u64 = found.values().sum();
    found.insert("other".to_owned(), sum.live().saturating_sub(named));
    found.retain(|_, n| *n > 0);
    found
}

/// Matching sessions, counted.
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
        // Take the end of what it sent for the answer's end, and half a listing passes for all of it.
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
        // Rest always and an idle node lists slowly; never, and a busy one forwards less.
        let second = Duration::from_secs(1);
        for (packets, rests) in [(0, false), (1_000, false), (100_000, true)] {
            let now = Instant::now();
            let mut pace = ListPace { since: now - second - second, forwarded: Some(7) };
            let rest = pace.rest(now - second, 7 + packets);
            assert_eq!(rest >= second * REST, rests, "{packets} packets: {rest:?}");
        }
    }
}
