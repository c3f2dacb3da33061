//! Implements `session verify`, which checks that all nodes have the same sessions.
//!
//! Sessions are assigned to buckets by a fixed hash of their identity. The check first compares bucket
//! digests, then compares the sessions of the differing buckets field by field. To allow for updates in
//! flight, a difference counts only if it appears unchanged in two consecutive comparisons.

use crate::commands::error::{ApiError, ApiResult};
use crate::member_client::{RemoteMember, SESSION_SCAN_REQUEST_TIMEOUT, request_from_members};
use crate::node::Node;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::request::{ApiRequest, CallableBy, DigestBucket, MemberCaller, NoParams, SessionDigests};
use tidegate_api::{
    BucketQuery, BucketSessions, DifferingSession, NodeDigests, UnansweredNode, VerifiedNode, VerifyResponse,
};
use tidegate_dataplane::engine::{BucketDigests, Engine, ReplicaComparisonFields, VERIFY_BUCKETS};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::time::Now;

/// Maximum number of digest comparisons before individual sessions are compared.
const MAX_DIGEST_ROUNDS: u32 = 6;
/// Delay between two comparisons.
const DELAY_BETWEEN_DIGEST_COMPARISONS: Duration = Duration::from_millis(400);
/// Maximum number of differing buckets whose sessions are compared individually.
const MAX_DIFFERING_BUCKETS_INSPECTED: usize = 64;
const MAX_REPORTED_DIFFERING_SESSIONS: usize = 1_000;
/// Number of session slots that a worker scans per command.
const SLOTS_PER_SCAN_COMMAND: u32 = 2_048;

/// Handles `request::SessionDigests` from another member.
pub(crate) async fn digests_on_member_request(node: Arc<Node>) -> ApiResult<NodeDigests> {
    local_session_digests(&node).await.map_err(ApiError::degraded)
}

/// Handles `request::DigestBucket` from another member.
pub(crate) async fn bucket_sessions_on_member_request(
    node: Arc<Node>,
    query: BucketQuery,
) -> ApiResult<BucketSessions> {
    if query.bucket_index >= VERIFY_BUCKETS {
        return Err(ApiError::usage("no such bucket"));
    }
    local_sessions_in_bucket(&node, query.bucket_index).await.map_err(ApiError::degraded)
}

/// Returns the FNV-1a hash of each zone name, indexed by this node's zone ID.
fn zone_name_hashes(node: &Node) -> Arc<Vec<u64>> {
    let names = node.core.policy.name_registry();
    let fnv = |text: &str| {
        text.bytes()
            .fold(0xcbf2_9ce4_8422_2325, |h: u64, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3))
    };
    let all = (0..u16::MAX).map(|n| names.zone_name(ZoneId(n))).take_while(|name| *name != "?");
    Arc::new(all.map(fnv).collect())
}

/// Scans every worker's session table in slices, and passes the result of each slice to `on_slice`.
async fn scan_all_workers<T: Send + 'static>(
    node: &Node,
    slice: impl FnOnce(&mut Engine, Now, u32) -> (T, Option<u32>) + Clone + Send + 'static,
    mut on_slice: impl FnMut(T),
) -> Result<(), String> {
    for worker in 0..node.core.workers.worker_count() {
        node.core
            .workers
            .scan_table_in_steps(worker, slice.clone(), &mut on_slice)
            .await
            .map_err(|e| e.to_string())?;
    }
    Ok(())
}

async fn local_session_digests(node: &Node) -> Result<NodeDigests, String> {
    let zones = zone_name_hashes(node);
    let mut sum = BucketDigests::default();
    let slice = move |engine: &mut Engine, now, cursor| {
        let mut part = BucketDigests::default();
        let zone = |id: ZoneId| zones.get(usize::from(id.0)).copied().unwrap_or(0);
        let next = engine.shard_state.inspector().collect_digests(
            cursor,
            SLOTS_PER_SCAN_COMMAND,
            now,
            &zone,
            &mut part,
        );
        (part, next)
    };
    scan_all_workers(node, slice, |part| sum.add(&part)).await?;
    Ok(NodeDigests { buckets: sum.digest_and_count_by_bucket })
}

async fn local_sessions_in_bucket(node: &Node, number: usize) -> Result<BucketSessions, String> {
    let (mut found, mut idle): (Vec<ReplicaComparisonFields>, BTreeSet<String>) = Default::default();
    let slice = move |engine: &mut Engine, now, cursor| {
        let mut part = (Vec::new(), Vec::new());
        let next = engine.shard_state.inspector().collect_sessions_in_digest_bucket(
            number,
            cursor,
            SLOTS_PER_SCAN_COMMAND,
            now,
            &mut part.0,
            &mut part.1,
        );
        (part, next)
    };
    let on_slice = |part: (Vec<ReplicaComparisonFields>, Vec<SessionId>)| {
        found.extend(part.0);
        idle.extend(part.1.iter().map(SessionId::to_string));
    };
    scan_all_workers(node, slice, on_slice).await?;
    let names = node.core.policy.name_registry();
    let fields = |s: &ReplicaComparisonFields| {
        let list = s.field_names_and_values(&|zone| names.zone_name(zone).to_owned());
        list.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
    };
    Ok(BucketSessions {
        sessions: found.iter().map(|s| (s.id.to_string(), fields(s))).collect(),
        idle_expired_session_ids: idle,
    })
}

/// Sends a request to the other nodes. Returns all responses, with this node's first, and the nodes that did
/// not answer.
async fn query_all_nodes<Q>(
    node: &Node,
    others: &[RemoteMember],
    local: impl Future<Output = Result<Q::Response, String>>,
    endpoint: Q,
    request: &Q::Request,
) -> (Vec<(u16, Q::Response)>, Vec<UnansweredNode>)
where
    Q: CallableBy<MemberCaller> + ApiRequest<Response: DeserializeOwned>,
{
    let (local, remote) = tokio::join!(
        local,
        request_from_members(&node.core, others, endpoint, request, SESSION_SCAN_REQUEST_TIMEOUT)
    );
    let (mut responses, mut unresponsive) = (Vec::new(), remote.unanswered_nodes);
    match local {
        Ok(local) => responses.push((node.id(), local)),
        Err(reason) => {
            unresponsive.insert(0, UnansweredNode { node: node.name(), node_id: node.id(), reason })
        }
    }
    responses.extend(remote.responses.into_iter().map(|(member, response)| (member.id, response)));
    (responses, unresponsive)
}

/// Returns the buckets whose digests differ between nodes, and how many of those buckets are unchanged since
/// `before`. The unchanged buckets come first, because the others may differ only through session churn.
fn find_differing_buckets(
    digests: &[(u16, NodeDigests)],
    before: &[(u16, NodeDigests)],
) -> (Vec<usize>, usize) {
    let Some(((_, first), rest)) = digests.split_first() else { return (Vec::new(), 0) };
    let differs = |b: &usize| rest.iter().any(|(_, other)| other.buckets.get(*b) != first.buckets.get(*b));
    let is_unchanged = |b: &usize| {
        let previous_digest =
            |node: u16| before.iter().find(|(id, _)| *id == node).and_then(|(_, d)| d.buckets.get(*b));
        digests.iter().all(|(node, now)| previous_digest(*node) == now.buckets.get(*b))
    };
    let (mut unchanged, changing): (Vec<usize>, Vec<usize>) =
        (0..VERIFY_BUCKETS).filter(differs).partition(is_unchanged);
    let count = unchanged.len();
    unchanged.extend(changing);
    (unchanged, count)
}

/// Handles `request::VerifySessions`.
pub(crate) async fn verify(node: Arc<Node>) -> ApiResult<VerifyResponse> {
    let others = node.other_forwarding_nodes();
    let mut names: BTreeMap<u16, String> = others.iter().map(|m| (m.id, m.name.clone())).collect();
    names.insert(node.id(), node.name());
    let (mut rounds, mut before) = (0, Vec::new());
    let (digests, mut unanswered_nodes, differing, unchanged_count) = loop {
        rounds += 1;
        let (digests, unresponsive) =
            query_all_nodes(&node, &others, local_session_digests(&node), SessionDigests, &NoParams {}).await;
        let (differing, unchanged_count) = find_differing_buckets(&digests, &before);
        if differing.is_empty() || rounds == MAX_DIGEST_ROUNDS {
            break (digests, unresponsive, differing, unchanged_count);
        }
        before = digests;
        tokio::time::sleep(DELAY_BETWEEN_DIGEST_COMPARISONS).await;
    };
    let mut found = Vec::new();
    if !differing.is_empty() {
        let inspected = &differing[..differing.len().min(MAX_DIFFERING_BUCKETS_INSPECTED)];
        let before = find_differing_sessions(&node, &others, inspected, &names, &mut unanswered_nodes).await;
        tokio::time::sleep(DELAY_BETWEEN_DIGEST_COMPARISONS).await;
        rounds += 1;
        let after = find_differing_sessions(&node, &others, inspected, &names, &mut unanswered_nodes).await;
        found = after.into_iter().filter(|session| before.contains(session)).collect();
    }
    found.truncate(MAX_REPORTED_DIFFERING_SESSIONS);
    let to_verified_node = |(id, d): &(u16, NodeDigests)| VerifiedNode {
        node: names.get(id).cloned().unwrap_or_default(),
        node_id: *id,
        sessions: d.buckets.iter().map(|(_, n)| u64::from(*n)).sum(),
    };
    Ok(VerifyResponse {
        all_nodes_agree: found.is_empty() && unchanged_count <= MAX_DIFFERING_BUCKETS_INSPECTED,
        nodes: digests.iter().map(to_verified_node).collect(),
        differing: found,
        differing_buckets: differing.len() as u32,
        comparison_rounds: rounds,
        unanswered_nodes,
    })
}

/// Returns the sessions in `buckets` that differ among the nodes that answer. A node that does not answer
/// cannot be compared, and is added to `unanswered` once.
async fn find_differing_sessions(
    node: &Node,
    others: &[RemoteMember],
    buckets: &[usize],
    names: &BTreeMap<u16, String>,
    unanswered: &mut Vec<UnansweredNode>,
) -> Vec<DifferingSession> {
    let mut found = Vec::new();
    for number in buckets {
        let query = BucketQuery { bucket_index: *number };
        let (responses, unresponsive) =
            query_all_nodes(node, others, local_sessions_in_bucket(node, *number), DigestBucket, &query)
                .await;
        for node in unresponsive {
            if unanswered.iter().all(|known| known.node_id != node.node_id) {
                unanswered.push(node);
            }
        }
        found.extend(compare_bucket(&responses, names));
        if found.len() >= MAX_REPORTED_DIFFERING_SESSIONS {
            break;
        }
    }
    found
}

fn compare_bucket(
    responses: &[(u16, BucketSessions)],
    names: &BTreeMap<u16, String>,
) -> Vec<DifferingSession> {
    let name = |id: &u16| names.get(id).cloned().unwrap_or_else(|| id.to_string());
    let ids: BTreeSet<&String> = responses.iter().flat_map(|(_, b)| b.sessions.keys()).collect();
    let find_difference = |id: &&String| {
        let mut session = DifferingSession { id: (*id).clone(), ..DifferingSession::default() };
        let mut values: BTreeMap<&String, BTreeMap<String, String>> = BTreeMap::new();
        for (node, bucket) in responses {
            match bucket.sessions.get(*id) {
                // The session is idle beyond its timeout on this node. Nodes expire a session at slightly
                // different times, so that is not a difference.
                None if bucket.idle_expired_session_ids.contains(*id) => return None,
                None => session.missing_on.push(name(node)),
                Some(fields) => {
                    for (field, value) in fields {
                        values.entry(field).or_default().insert(name(node), value.clone());
                    }
                }
            }
        }
        // A failover loses nothing with a connection that has ended.
        if !session.missing_on.is_empty()
            && responses.iter().filter_map(|(_, it)| it.sessions.get(*id)).all(has_ended)
        {
            return None;
        }
        let differing = values.into_iter().filter(|(_, v)| v.values().collect::<BTreeSet<_>>().len() > 1);
        session.values_by_field_and_node = differing.map(|(field, values)| (field.clone(), values)).collect();
        (!session.missing_on.is_empty() || !session.values_by_field_and_node.is_empty()).then_some(session)
    };
    ids.iter().filter_map(find_difference).collect()
}

/// Returns true if a session's fields show a reset, or a FIN from both sides.
fn has_ended(fields: &BTreeMap<String, String>) -> bool {
    let sent_by = |flag: &str| {
        let has_flag = |flags: &String| flags.split('+').any(|it| it == flag);
        ["first.facts", "reply.facts"].map(|side| fields.get(side).is_some_and(has_flag))
    };
    sent_by("rst").contains(&true) || sent_by("fin") == [true; 2]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bucket_with_sessions(sessions: &[(&str, &[(&str, &str)])]) -> BucketSessions {
        let fields = |f: &[(&str, &str)]| f.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        let sessions = sessions.iter().map(|(id, f)| ((*id).to_owned(), fields(f))).collect();
        BucketSessions { sessions, ..BucketSessions::default() }
    }

    #[test]
    fn unchanged_buckets_are_inspected_first() {
        // Fails if session churn makes a busy cluster look inconsistent although no session differs.
        let digests = |sums: [u64; 4]| NodeDigests { buckets: sums.map(|sum| (sum, 1)).to_vec() };
        let before = [(1, digests([5, 6, 7, 1])), (2, digests([5, 9, 8, 2]))];
        let now = [(1, digests([5, 7, 7, 1])), (2, digests([5, 6, 8, 2]))];
        assert_eq!(find_differing_buckets(&now, &before), (vec![2, 3, 1], 2));
        assert_eq!(find_differing_buckets(&now, &[]), (vec![1, 2, 3], 0));
    }

    #[test]
    fn differences_name_session_field_and_node() {
        // Comparing only IDs would miss the differing field. Comparing only fields would miss the absent
        // session.
        let names = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let local = bucket_with_sessions(&[
            ("1-1-1", &[("zone", "x"), ("mss", "1")]),
            ("1-1-2", &[]),
            ("1-1-3", &[("mss", "2")]),
        ]);
        let remote =
            bucket_with_sessions(&[("1-1-1", &[("zone", "y"), ("mss", "1")]), ("1-1-3", &[("mss", "2")])]);
        let found = compare_bucket(&[(1, local.clone()), (2, remote)], &names);
        let by_node = |values: [&str; 2]| {
            BTreeMap::from([("a".to_owned(), values[0].to_owned()), ("b".to_owned(), values[1].to_owned())])
        };
        let differing = DifferingSession {
            id: "1-1-1".to_owned(),
            missing_on: Vec::new(),
            values_by_field_and_node: BTreeMap::from([("zone".to_owned(), by_node(["x", "y"]))]),
        };
        let missing = DifferingSession {
            id: "1-1-2".to_owned(),
            missing_on: vec!["b".to_owned()],
            values_by_field_and_node: BTreeMap::new(),
        };
        assert_eq!(found, [differing, missing]);
        assert_eq!(compare_bucket(&[(1, local.clone()), (2, local)], &names), []);
    }

    #[test]
    fn missing_session_counts_until_it_has_ended_everywhere() {
        let bucket = |[first, reply]: [&str; 2]| {
            bucket_with_sessions(&[("1-1-1", &[("first.facts", first), ("reply.facts", reply)])])
        };
        let (open, closed) = (["syn+syn_acked"; 2], ["syn+fin", "syn+fin+fin_acked"]);
        for (copies, count) in [
            ([closed; 2], 0),
            ([closed, ["syn", "rst"]], 0),
            ([closed, open], 1),
            ([["syn+fin", "syn"]; 2], 1),
        ] {
            let responses = [(1, bucket(copies[0])), (2, bucket(copies[1])), (3, BucketSessions::default())];
            assert_eq!(compare_bucket(&responses, &BTreeMap::new()).len(), count, "{copies:?}");
        }
    }

    #[test]
    fn expiring_session_is_not_a_difference() {
        // Fails if a session is reported missing because one node considers it idle slightly earlier than
        // another. That would give false reports on any cluster where sessions expire continuously.
        let names = BTreeMap::from([(1, "a".to_owned()), (2, "b".to_owned())]);
        let local = bucket_with_sessions(&[("1-1-1", &[]), ("1-1-2", &[])]);
        let remote = BucketSessions {
            idle_expired_session_ids: BTreeSet::from(["1-1-1".to_owned()]),
            ..Default::default()
        };
        let found = compare_bucket(&[(1, local), (2, remote)], &names);
        assert_eq!(found.iter().map(|s| s.id.as_str()).collect::<Vec<_>>(), ["1-1-2"]);
    }
}
