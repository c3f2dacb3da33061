//! Implements `session verify`, which checks that all nodes have the same sessions.
//!
//! Sessions are assigned to buckets by a fixed hash of their identity. The check first compares bucket
//! digests, then compares the sessions of the differing buckets field by field. To allow for updates in
//! flight, a difference counts only if it appears unchanged in two consecutive comparisons.

use super::error::{Answer, ApiError};
use crate::node::Node;
use crate::parts::members::{OtherMember, WALK_MAX, ask_each};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::question::{AskedBy, DigestedBucket, Members, Nothing, Question, SessionDigests};
use tidegate_api::{
    BucketQuery, BucketSessions, DifferingSession, Digests, UnansweredNode, Verification, VerifiedNode,
};
use tidegate_dataplane::engine::{Engine, SessionFields, VERIFY_BUCKETS, VerifySums};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::time::Now;

/// Maximum number of digest comparisons before individual sessions are compared. `PAUSE` is the delay between
/// two comparisons.
const ROUNDS: u32 = 6;
const PAUSE: Duration = Duration::from_millis(400);
/// Maximum number of buckets to inspect. `NAMED_MAX` is the maximum number of sessions to report.
const BUCKETS_MAX: usize = 64;
const NAMED_MAX: usize = 1_000;
/// Number of session slots that a worker scans per command.
const SLICE: u32 = 2_048;

/// Handles `question::SessionDigests` from another member.
pub(super) async fn digests(node: Arc<Node>) -> Answer<Digests> {
    own_digests(&node).await.map_err(ApiError::degraded)
}

/// Handles `question::DigestedBucket` from another member.
pub(super) async fn bucket(node: Arc<Node>, wanted: BucketQuery) -> Answer<BucketSessions> {
    if wanted.number >= VERIFY_BUCKETS {
        return Err(ApiError::usage("no such bucket"));
    }
    own_bucket(&node, wanted.number).await.map_err(ApiError::degraded)
}

/// Returns the FNV-1a hash of each zone name, indexed by this node's zone ID.
fn zone_hashes(node: &Node) -> Arc<Vec<u64>> {
    let names = node.core.policy.names();
    let fnv = |text: &str| {
        text.bytes()
            .fold(0xcbf2_9ce4_8422_2325, |h: u64, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3))
    };
    let all = (0..u16::MAX).map(|n| names.zone_name(ZoneId(n))).take_while(|name| *name != "?");
    Arc::new(all.map(fnv).collect())
}

/// Scans every worker's session table in slices, and passes the result of each slice to `take`.
async fn walk<T: Send + 'static>(
    node: &Node,
    slice: impl FnOnce(&mut Engine, Now, u32) -> (T, Option<u32>) + Clone + Send + 'static,
    mut take: impl FnMut(T),
) -> Result<(), String> {
    for worker in 0..node.core.workers.count() {
        node.core.workers.walk(worker, slice.clone(), &mut take).await.map_err(|e| e.to_string())?;
    }
    Ok(())
}

async fn own_digests(node: &Node) -> Result<Digests, String> {
    let zones = zone_hashes(node);
    let mut sum = VerifySums::default();
    let slice = move |engine: &mut Engine, now, at| {
        let mut part = VerifySums::default();
        let zone = |id: ZoneId| zones.get(usize::from(id.0)).copied().unwrap_or(0);
        let next = engine.book.verify_sums(at, SLICE, now, &zone, &mut part);
        (part, next)
    };
    walk(node, slice, |part| sum.add(&part)).await?;
    Ok(Digests { buckets: sum.buckets })
}

async fn own_bucket(node: &Node, number: usize) -> Result<BucketSessions, String> {
    let (mut found, mut idle): (Vec<SessionFields>, BTreeSet<String>) = Default::default();
    let slice = move |engine: &mut Engine, now, at| {
        let mut part = (Vec::new(), Vec::new());
        let next = engine.book.verify_bucket(number, at, SLICE, now, &mut part.0, &mut part.1);
        (part, next)
    };
    let take = |part: (Vec<SessionFields>, Vec<SessionId>)| {
        found.extend(part.0);
        idle.extend(part.1.iter().map(SessionId::to_string));
    };
    walk(node, slice, take).await?;
    let names = node.core.policy.names();
    let fields = |s: &SessionFields| {
        let list = s.list(&|zone| names.zone_name(zone).to_owned());
        list.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    };
    Ok(BucketSessions { sessions: found.iter().map(|s| (s.id.to_string(), fields(s))).collect(), idle })
}

/// Sends a request to the other nodes. Returns all responses, with this node's first, and the nodes that did
/// not answer.
async fn all<Q>(
    node: &Node,
    others: &[OtherMember],
    own: impl Future<Output = Result<Q::Answer, String>>,
    question: Q,
    request: &Q::Request,
) -> (Vec<(u16, Q::Answer)>, Vec<UnansweredNode>)
where
    Q: AskedBy<Members> + Question<Answer: DeserializeOwned>,
{
    let (own, there) = tokio::join!(own, ask_each(&node.core, others, question, request, WALK_MAX));
    let (mut given, mut silent) = (Vec::new(), there.silent);
    match own {
        Ok(own) => given.push((node.id(), own)),
        Err(why) => silent.insert(0, UnansweredNode { node: node.name(), node_id: node.id(), why }),
    }
    given.extend(there.given.into_iter().map(|(member, answer)| (member.id, answer)));
    (given, silent)
}

/// Returns the buckets whose digests differ between nodes, and how many of those buckets are unchanged since
/// `before`. The unchanged buckets come first, because the others may differ only through session churn.
fn differing(digests: &[(u16, Digests)], before: &[(u16, Digests)]) -> (Vec<usize>, usize) {
    let Some(((_, first), rest)) = digests.split_first() else { return (Vec::new(), 0) };
    let is_unlike = |b: &usize| rest.iter().any(|(_, other)| other.buckets.get(*b) != first.buckets.get(*b));
    let is_still = |b: &usize| {
        let was = |node: u16| before.iter().find(|(id, _)| *id == node).and_then(|(_, d)| d.buckets.get(*b));
        digests.iter().all(|(node, now)| was(*node) == now.buckets.get(*b))
    };
    let (mut still, moving): (Vec<usize>, Vec<usize>) =
        (0..VERIFY_BUCKETS).filter(is_unlike).partition(is_still);
    let count = still.len();
    still.extend(moving);
    (still, count)
}

/// Handles `question::VerifySessions`.
pub(super) async fn verify(node: Arc<Node>) -> Answer<Verification> {
    let others = node.others();
    let mut names: BTreeMap<u16, String> = others.iter().map(|m| (m.id, m.name.clone())).collect();
    names.insert(node.id(), node.name());
    let (mut rounds, mut before) = (0, Vec::new());
    let (digests, mut unanswered_nodes, unlike, still) = loop {
        rounds += 1;
        let (digests, silent) = all(&node, &others, own_digests(&node), SessionDigests, &Nothing {}).await;
        let (unlike, still) = differing(&digests, &before);
        if unlike.is_empty() || rounds == ROUNDS {
            break (digests, silent, unlike, still);
        }
        before = digests;
        tokio::time::sleep(PAUSE).await;
    };
    let mut found = Vec::new();
    if !unlike.is_empty() {
        let wanted = &unlike[..unlike.len().min(BUCKETS_MAX)];
        let before = look(&node, &others, wanted, &names, &mut unanswered_nodes).await;
        tokio::time::sleep(PAUSE).await;
        rounds += 1;
        let after = look(&node, &others, wanted, &names, &mut unanswered_nodes).await;
        found = after.into_iter().filter(|session| before.contains(session)).collect();
    }
    found.truncate(NAMED_MAX);
    let node_part = |(id, d): &(u16, Digests)| VerifiedNode {
        node: names.get(id).cloned().unwrap_or_default(),
        node_id: *id,
        sessions: d.buckets.iter().map(|(_, n)| u64::from(*n)).sum(),
    };
    Ok(Verification {
        agree: found.is_empty() && still <= BUCKETS_MAX,
        nodes: digests.iter().map(node_part).collect(),
        differing: found,
        differing_buckets: unlike.len() as u32,
        rounds,
        unanswered_nodes,
    })
}

/// Returns the sessions in `buckets` that differ among the nodes that answer. A node that does not answer
/// cannot be compared, and is added to `unanswered` once.
async fn look(
    node: &Node,
    others: &[OtherMember],
    buckets: &[usize],
    names: &BTreeMap<u16, String>,
    unanswered: &mut Vec<UnansweredNode>,
) -> Vec<DifferingSession> {
    let mut found = Vec::new();
    for number in buckets {
        let query = BucketQuery { number: *number };
        let (answers, silent) = all(node, others, own_bucket(node, *number), DigestedBucket, &query).await;
        for node in silent {
            if unanswered.iter().all(|known| known.node_id != node.node_id) {
                unanswered.push(node);
            }
        }
        found.extend(compare(&answers, names));
        if found.len() >= NAMED_MAX {
            break;
        }
    }
    found
}

fn compare(answers: &[(u16, BucketSessions)], names: &BTreeMap<u16, String>) -> Vec<DifferingSession> {
    let name = |id: &u16| names.get(id).cloned().unwrap_or_else(|| id.to_string());
    let ids: BTreeSet<&String> = answers.iter().flat_map(|(_, b)| b.sessions.keys()).collect();
    let differs = |id: &&String| {
        let mut session = DifferingSession { id: (*id).clone(), ..DifferingSession::default() };
        let mut values: BTreeMap<&String, BTreeMap<String, String>> = BTreeMap::new();
        for (node, bucket) in answers {
            match bucket.sessions.get(*id) {
                // The session is idle beyond its timeout on this node. Nodes expire a session at slightly
                // different times, so that is not a difference.
                None if bucket.idle.contains(*id) => return None,
                None => session.missing_on.push(name(node)),
                Some(fields) => {
                    for (field, value) in fields {
                        values.entry(field).or_default().insert(name(node), value.clone());
                    }
                }
            }
        }
        let unlike = values.into_iter().filter(|(_, v)| v.values().collect::<BTreeSet<_>>().len() > 1);
        session.fields = unlike.map(|(field, values)| (field.clone(), values)).collect();
        (!session.missing_on.is_empty() || !session.fields.is_empty()).then_some(session)
    };
    ids.iter().filter_map(differs).collect()
}

/// Handles `POST /v1/test/corrupt?id=&field=`, which corrupts one field of one session in this node's memory.
#[cfg(feature = "corrupt")]
pub(super) async fn corrupt(
    axum::extract::State(node): axum::extract::State<Arc<Node>>,
    axum::extract::Query(query): axum::extract::Query<BTreeMap<String, String>>,
) -> Result<axum::Json<bool>, ApiError> {
    use tidegate_dataplane::engine::Corruption;
    let id = query.get("id").and_then(|id| id.parse().ok()).ok_or_else(|| ApiError::usage("no id"))?;
    let field = query.get("field").and_then(|f| Corruption::named(f));
    let field = field.ok_or_else(|| ApiError::usage("no such field"))?;
    let (answers, _) = node.core.workers.all(move |engine, _| engine.book.corrupt(id, field)).await;
    Ok(axum::Json(answers.into_iter().any(|(_, found)| found)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket(sessions: &[(&str, &[(&str, &str)])]) -> BucketSessions {
        let fields = |f: &[(&str, &str)]| f.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let sessions = sessions.iter().map(|(id, f)| ((*id).to_owned(), fields(f))).collect();
        BucketSessions { sessions, ..BucketSessions::default() }
    }

    #[test]
    fn what_stands_still_is_looked_at_before_what_moves() {
        // Fails if session churn makes a busy cluster look inconsistent although no session differs.
        let digests = |sums: [u64; 4]| Digests { buckets: sums.map(|sum| (sum, 1)).to_vec() };
        let before = [(1, digests([5, 6, 7, 1])), (2, digests([5, 9, 8, 2]))];
        let now = [(1, digests([5, 7, 7, 1])), (2, digests([5, 6, 8, 2]))];
        assert_eq!(differing(&now, &before), (vec![2, 3, 1], 2));
        assert_eq!(differing(&now, &[]), (vec![1, 2, 3], 0));
    }

    #[test]
    fn what_differs_is_named_by_session_field_and_node() {
        // Comparing only IDs would miss the differing field. Comparing only fields would miss the absent
        // session.
        let names = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let here =
            bucket(&[("1-1-1", &[("zone", "x"), ("mss", "1")]), ("1-1-2", &[]), ("1-1-3", &[("mss", "2")])]);
        let there = bucket(&[("1-1-1", &[("zone", "y"), ("mss", "1")]), ("1-1-3", &[("mss", "2")])]);
        let found = compare(&[(1, here.clone()), (2, there)], &names);
        let of = |values: [&str; 2]| {
            BTreeMap::from([("a".to_owned(), values[0].to_owned()), ("b".to_owned(), values[1].to_owned())])
        };
        let unlike = DifferingSession {
            id: "1-1-1".to_owned(),
            missing_on: Vec::new(),
            fields: BTreeMap::from([("zone".to_owned(), of(["x", "y"]))]),
        };
        let missing = DifferingSession {
            id: "1-1-2".to_owned(),
            missing_on: vec!["b".to_owned()],
            fields: BTreeMap::new(),
        };
        assert_eq!(found, [unlike, missing]);
        assert_eq!(compare(&[(1, here.clone()), (2, here)], &names), []);
    }

    #[test]
    fn what_is_about_to_age_differs_nowhere() {
        // Fails if a session is reported missing because one node considers it idle slightly earlier than
        // another. That would give false reports on any cluster where sessions expire continuously.
        let names = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let here = bucket(&[("1-1-1", &[]), ("1-1-2", &[])]);
        let there = BucketSessions { idle: BTreeSet::from(["1-1-1".to_owned()]), ..Default::default() };
        let found = compare(&[(1, here), (2, there)], &names);
        assert_eq!(found.iter().map(|s| s.id.as_str()).collect::<Vec<_>>(), ["1-1-2"]);
    }
}
