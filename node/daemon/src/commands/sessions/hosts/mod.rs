//! Handles `request::TopHosts`: finds the top talkers by sessions, packets, bytes or refused connection
//! attempts.
//!
//! Each node aggregates the sessions that it owns, and the first packets that it drops while the query runs.
//! Nothing is counted between queries.

mod aggregator;

use super::cluster_wide::{attach_cluster_view, query_for_peers, unanswered_node_from_workers};
use super::local;
use super::local::{build_filter, build_filter_for_member_request, is_local_only_query};
use super::ownership::ListScope;
use super::slice::SESSIONS_PER_SLICE_MAX;
use super::taps::{DROP_POLL_INTERVAL, NodeTaps, l4_ports_for_display};
use super::targets::{QueryTargets, select_targets};
use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::{encode_line, stream_lines};
use crate::commands::relay::STREAM_INTERRUPTED_MESSAGE;
use crate::core::display::protocol_name;
use crate::member_client::{MemberRequestError, RemoteMember, SESSION_SCAN_REQUEST_TIMEOUT};
use crate::node::Node;
use aggregator::TopHostsAggregator;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{GroupBy, HostCounters, HostRow, HostsQuery, TopHosts, request};
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{OwnerFilter, PacketDisposition, SessionFilter, SessionScan};
use tidegate_dataplane::names::RuleId;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of rows in a response. Nodes send each other twice as many, because a host can rank first
/// overall without ranking first on any single node.
const RESPONSE_ROWS_MAX: u16 = 1_000;
/// Maximum sampling period (one hour).
const MAX_SAMPLE_PERIOD_MS: u64 = 3_600_000;

/// An aggregation key, before it is resolved to a name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AggregationKey {
    Host(Addr),
    Rule(RuleId),
    /// A refused connection attempt that is not attributed to a rule. The flag is true if the default deny
    /// refused it.
    NoRule(bool),
    Port(u8, Option<u16>),
}

impl AggregationKey {
    fn new(group_by: GroupBy, tuple: &Tuple, rule: AggregationKey) -> AggregationKey {
        match group_by {
            GroupBy::Source => AggregationKey::Host(tuple.src),
            GroupBy::Destination => AggregationKey::Host(tuple.dst),
            GroupBy::Rule => rule,
            GroupBy::Port if matches!(tuple.protocol, proto::ICMP | proto::ICMPV6) => {
                AggregationKey::Port(tuple.protocol, None)
            }
            GroupBy::Port => AggregationKey::Port(tuple.protocol, l4_ports_for_display(tuple)[1]),
        }
    }
}

pub(crate) async fn top_talkers(node: Arc<Node>, query: HostsQuery) -> ApiResult<TopHosts> {
    if !(1..=RESPONSE_ROWS_MAX).contains(&query.limit) || query.sample_period_ms > MAX_SAMPLE_PERIOD_MS {
        return Err(ApiError::usage(format!(
            "the API request for top talkers is out of range: `limit` is {} and `over_ms` is {}\n  \
             help: `limit` must be 1 to {RESPONSE_ROWS_MAX} rows, and `over_ms` must be at most {MAX_SAMPLE_PERIOD_MS} \
             (one hour)",
            query.limit, query.sample_period_ms
        )));
    }
    if is_local_only_query(&node, &query.filter)? {
        let sampler =
            HostSampler::start(&node, build_filter(&node, &query.filter, ListScope::WholeTable)?).await?;
        return Ok(local_top_talkers(&node, &query, sampler).await);
    }
    let QueryTargets { includes_local, remote_members } = select_targets(&node, &query.filter)?;
    let filter = attach_cluster_view(&node, query.filter.clone());
    let forwarded = HostsQuery { filter: query_for_peers(&filter), limit: 2 * RESPONSE_ROWS_MAX, ..query };
    let filter = build_filter(&node, &filter, ListScope::Owned)?;
    let local = async {
        match includes_local {
            true => Ok(local_top_talkers(&node, &forwarded, HostSampler::start(&node, filter).await?).await),
            false => Ok::<_, ApiError>(TopHosts::default()),
        }
    };
    let requests =
        join_all(remote_members.iter().map(|member| fetch_member_top_talkers(&node, member, &forwarded)))
            .map(Ok);
    let (local, results) = tokio::try_join!(local, requests)?;
    let (mut responses, mut unanswered_nodes) = (Vec::new(), Vec::new());
    for (member, result) in remote_members.iter().zip(results) {
        match result {
            Ok(part) => {
                unanswered_nodes.extend(unanswered_node_from_workers(member, &part.unanswered_workers));
                responses.push(part);
            }
            Err(reason) => unanswered_nodes.push(member.to_unanswered_node(reason)),
        }
    }
    let mut aggregator = TopHostsAggregator::new(query.sort_by);
    for part in responses.iter().chain([&local]) {
        aggregator
            .add_partial_result(part.rows.iter().map(|row| (row.name.clone(), row.counters)), &part.total);
        aggregator.is_approximate |= part.is_approximate || part.rows.len() >= usize::from(forwarded.limit);
    }
    Ok(TopHosts {
        unanswered_nodes,
        ..build_response(&query, aggregator, |name| name, local.unanswered_workers)
    })
}

async fn fetch_member_top_talkers(
    node: &Node,
    member: &RemoteMember,
    query: &HostsQuery,
) -> Result<TopHosts, String> {
    let mut lines = member
        .request_stream(&node.core, request::LocalTopHosts, query)
        .await
        .map_err(MemberRequestError::into_message)?;
    let request_timeout = SESSION_SCAN_REQUEST_TIMEOUT + Duration::from_millis(query.sample_period_ms);
    let line = timeout(request_timeout, lines.next_line())
        .await
        .map_err(|_| "the request timed out")??
        .ok_or(STREAM_INTERRUPTED_MESSAGE)?;
    serde_json::from_slice(&line).map_err(|e| format!("cannot parse the response: {e}"))
}

/// Returns this node's top talkers to another member. The response is a one-line stream, because only a
/// stream is cancelled when its client disconnects.
pub(crate) async fn top_talkers_on_member_request(node: Arc<Node>, query: HostsQuery) -> StreamResult {
    let query = HostsQuery { sample_period_ms: query.sample_period_ms.min(MAX_SAMPLE_PERIOD_MS), ..query };
    let sampler = HostSampler::start(&node, build_filter_for_member_request(&node, &query.filter)).await?;
    Ok(stream_lines(move |sender| async move {
        tokio::select! {
            part = local_top_talkers(&node, &query, sampler) => drop(sender.send(Ok(encode_line(&part))).await),
            () = sender.closed() => {}
        }
    }))
}

/// A query in progress, with the taps that observe dropped packets.
struct HostSampler {
    filter: SessionFilter,
    drop_taps: NodeTaps,
}

impl HostSampler {
    async fn start(node: &Node, filter: SessionFilter) -> ApiResult<HostSampler> {
        // A refused attempt has no session owner, so do not filter by owner.
        let drop_taps = NodeTaps::open_for_drops(
            node,
            SessionFilter { session_owner_filter: OwnerFilter::Any, ..filter.clone() },
        )
        .await?;
        Ok(HostSampler { filter, drop_taps })
    }
}

/// Aggregates this node's refused attempts and sessions.
async fn local_top_talkers(
    node: &Node,
    query: &HostsQuery,
    HostSampler { filter, drop_taps }: HostSampler,
) -> TopHosts {
    let mut aggregator = count_refused_connection_attempts(drop_taps, query).await;
    let unanswered_workers =
        local::for_each_slice(node, filter, read_counters, query.group_by, |slice, _, _| {
            slice.iter().for_each(|(key, counters)| aggregator.add(*key, counters));
        })
        .await;
    let names = node.core.policy.name_registry();
    let name = |key| match key {
        AggregationKey::Host(address) => address.to_string(),
        AggregationKey::Rule(rule) => names.rule_name(rule).to_owned(),
        AggregationKey::NoRule(is_default) => if is_default { "default" } else { "-" }.to_owned(),
        AggregationKey::Port(protocol, Some(port)) => format!("{}/{port}", protocol_name(protocol)),
        AggregationKey::Port(protocol, None) => protocol_name(protocol),
    };
    build_response(query, aggregator, name, unanswered_workers)
}

/// Returns the key and the counters of each session in one slice of a worker's table.
fn read_counters(scan: &mut SessionScan<'_>, group_by: GroupBy) -> Vec<(AggregationKey, HostCounters)> {
    let entries = scan.take(SESSIONS_PER_SLICE_MAX).map(|session| {
        let session = session.overview();
        let (packets, bytes) = (session.total_packets(), session.total_bytes());
        let key = AggregationKey::new(group_by, &session.tuple, AggregationKey::Rule(session.rule));
        (key, HostCounters { sessions: 1, packets, bytes, refused_attempts: 0 })
    });
    entries.collect()
}

/// Counts the first packets of flows that are dropped during the sampling period.
async fn count_refused_connection_attempts(
    mut taps: NodeTaps,
    query: &HostsQuery,
) -> TopHostsAggregator<AggregationKey> {
    let (started_at, sample_period) = (Instant::now(), Duration::from_millis(query.sample_period_ms));
    let mut aggregator = TopHostsAggregator::new(query.sort_by);
    while let Some(remaining) = sample_period.checked_sub(started_at.elapsed()) {
        sleep(remaining.min(DROP_POLL_INTERVAL)).await;
        for buffer in taps.swap_buffers(usize::MAX).await.unwrap_or_default() {
            aggregator.is_approximate |= buffer.missed_packets > 0;
            for (packet, _) in buffer.packets().filter(|(packet, _)| packet.metadata.is_first_packet) {
                let is_policed: bool =
                    packet.disposition == PacketDisposition::Dropped(DropReason::BandwidthLimit);
                let Some(tuple) = packet.metadata.tuple.as_ref().filter(|_| !is_policed) else { continue };
                let no_rule = AggregationKey::NoRule(
                    packet.disposition == PacketDisposition::Dropped(DropReason::PolicyDefault),
                );
                let key = AggregationKey::new(
                    query.group_by,
                    tuple,
                    packet.metadata.rule.map_or(no_rule, AggregationKey::Rule),
                );
                aggregator.add(key, &HostCounters { refused_attempts: 1, ..HostCounters::default() });
            }
        }
    }
    aggregator
}

fn build_response<K: Ord>(
    query: &HostsQuery,
    aggregator: TopHostsAggregator<K>,
    name: impl Fn(K) -> String,
    unanswered_workers: Vec<u16>,
) -> TopHosts {
    let (total, is_approximate) = (aggregator.total_counters, aggregator.is_approximate);
    let rows = aggregator
        .into_top_rows(query.limit.into())
        .into_iter()
        .map(|(key, counters)| HostRow { name: name(key), counters });
    TopHosts {
        group_by: query.group_by,
        sort_by: query.sort_by,
        sample_period_ms: query.sample_period_ms,
        rows: rows.collect(),
        total,
        is_approximate,
        unanswered_workers,
        unanswered_nodes: Vec::new(),
    }
}
