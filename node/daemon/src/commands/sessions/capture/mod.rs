//! Handles `request::Capture`: captures received and transmitted packets on all nodes for a limited time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `local` | Rate-limited capture on this node |
//! | `packet_comment` | The comment attached to each packet |
//! | `clock` | Clock offset estimation for other nodes |
//!
//! The client merges the nodes' packets by timestamp and writes the file.

mod clock;
mod local;
mod packet_comment;

use super::query::{self, SessionFilterNames};
use super::targets::{QueryTargets, select_targets};
use super::{cluster_wide, commands};
use crate::commands::error::{ApiError, ApiResult, StreamResult};
use crate::commands::json_lines::{ChunkSender, encode_line, stream_lines};
use crate::commands::relay;
use crate::commands::relay::{LocalStream, RelayedEndpoint, STREAM_INTERRUPTED_MESSAGE};
use crate::member_client::{CHEAP_MEMBER_REQUEST_TIMEOUT, MemberRequestError, RemoteMember, ResponseLines};
use crate::node::Node;
use clock::{CLOCK_COMPARE_INTERVAL, ClockOffset};
use local::LocalCapture;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::request::{self, Capture, NoParams};
use tidegate_api::{CAPTURE_DURATION_MS_MAX, CaptureLine, CaptureRequest, NodeClock, Operator, SessionQuery};
use tokio::time::{sleep, timeout};

/// Number of round trips per clock comparison. The shortest is used.
const ROUND_TRIPS_PER_CLOCK_COMPARISON: usize = 8;
/// Other nodes capture for this much longer than requested, because the requesting node decides when the
/// capture ends.
const REMOTE_CAPTURE_EXTRA_TIME: Duration = Duration::from_secs(5);
/// Minimum snap length in bytes. A shorter one would cut off the port numbers.
const MIN_SNAPLEN: u16 = 64;

pub(crate) async fn capture(
    node: Arc<Node>,
    Operator(by): Operator,
    request: CaptureRequest,
) -> StreamResult {
    let duration = validate_request(&request)?;
    let filter =
        query::parse_filter_rejecting_sort_limit(&request.query, &SessionFilterNames::from_node(&node))?;
    let QueryTargets { includes_local, remote_members } = match request.query.local_table_only {
        true => QueryTargets { includes_local: true, remote_members: Vec::new() },
        false => select_targets(&node, &request.query)?,
    };
    if let Some(id) = &request.query.id {
        // Check that the session exists. Otherwise a mistyped ID would only show as an empty file when the
        // capture ends.
        commands::show(node.clone(), SessionQuery { id: Some(id.clone()), ..SessionQuery::default() })
            .await?;
    }
    let local = match includes_local {
        true => Some(LocalCapture::open(&node, filter, request.snap_bytes).await?),
        false => None,
    };
    log_capture_start(&by, &request);
    let forwarded = CaptureRequest { query: cluster_wide::query_for_peers(&request.query), ..request };
    Ok(stream_lines(move |sender| async move {
        let local = local.map(|local| LocalStream {
            unanswered_workers: local.unresponsive_workers(),
            producer: async {
                if sender
                    .send(Ok(encode_clock_offset_line(&node, node.name(), ClockOffset::default())))
                    .await
                    .is_ok()
                {
                    local.stream_packets(&node, &sender).await;
                }
            },
        });
        if timeout(duration, relay::merge_streams(&node, local, remote_members, Capture, forwarded, &sender))
            .await
            .is_err()
        {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(encode_line(&CaptureLine::End))).await;
        }
    }))
}

/// Captures on this node only, on behalf of another member.
pub(crate) async fn capture_for_member(
    node: Arc<Node>,
    Operator(by): Operator,
    request: CaptureRequest,
) -> StreamResult {
    let duration = validate_request(&request)? + REMOTE_CAPTURE_EXTRA_TIME;
    let filter =
        query::parse_filter_rejecting_sort_limit(&request.query, &SessionFilterNames::from_node(&node))?;
    let local = LocalCapture::open(&node, filter, request.snap_bytes).await?;
    log_capture_start(&by, &request);
    Ok(stream_lines(move |sender| async move {
        let local = LocalStream {
            unanswered_workers: local.unresponsive_workers(),
            producer: local.stream_packets(&node, &sender),
        };
        let _ = timeout(
            duration,
            relay::merge_streams(&node, Some(local), Vec::new(), Capture, request, &sender),
        )
        .await;
    }))
}

/// Handles `request::Clock`: returns the microseconds since this daemon started, from which another member
/// estimates the clock offset.
pub(crate) async fn uptime_us_for_member(node: Arc<Node>) -> ApiResult<i64> {
    Ok(engine_clock_us(&node))
}

/// Validates the request and returns the duration of the capture.
fn validate_request(request: &CaptureRequest) -> Result<Duration, ApiError> {
    if !(1..=CAPTURE_DURATION_MS_MAX).contains(&request.duration_ms) {
        return Err(ApiError::usage(
            "`--for` is out of range\n  help: give a duration greater than zero, up to one hour",
        ));
    }
    if request.snap_bytes.is_some_and(|snap| snap < MIN_SNAPLEN) {
        return Err(ApiError::usage(format!(
            "`--snaplen` is too short for the packet headers\n  help: give at least {MIN_SNAPLEN} bytes"
        )));
    }
    Ok(Duration::from_millis(request.duration_ms))
}

/// Logs who started the capture and with which filter, because payloads may contain passwords.
fn log_capture_start(by: &str, request: &CaptureRequest) {
    let filter = serde_json::to_string(&request.query).unwrap_or_default();
    tracing::info!(by, filter, lasts_ms = request.duration_ms, "packet capture started");
}

/// Returns the engines' clock: microseconds since the daemon started.
fn engine_clock_us(node: &Node) -> i64 {
    node.core.clock.elapsed().as_micros() as i64
}

/// Builds the line with which the client converts the timestamps of node `node_name` to this node's clock and to
/// Unix time.
fn encode_clock_offset_line(
    node: &Node,
    node_name: String,
    ClockOffset { offset_us, error_bound_us, .. }: ClockOffset,
) -> bytes::Bytes {
    let unix_us = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64;
    let zero_unix_us = unix_us - engine_clock_us(node);
    encode_line(&CaptureLine::Clock(NodeClock {
        node: node_name,
        offset_us,
        max_offset_error_us: error_bound_us,
        reference_zero_unix_us: zero_unix_us,
    }))
}

impl RelayedEndpoint for Capture {
    type ResponseLine = CaptureLine;

    /// Relays packets without dropping any. If the client is slow, the capturing node drops packets and
    /// counts them.
    async fn relay_member_lines(
        node: &Node,
        member: &RemoteMember,
        lines: &mut ResponseLines,
        sender: &ChunkSender,
    ) -> String {
        let relaying = async {
            let initial_offset = measure_clock_offset(node, member).await?;
            send_line(sender, encode_clock_offset_line(node, member.name.clone(), initial_offset)).await?;
            tokio::select! {
                failure = relay_packets(lines, sender) => failure,
                failure = track_clock_offset(node, member, initial_offset, sender) => failure,
            }
        };
        let Err(reason) = relaying.await;
        reason
    }
}

/// The result of a loop that ends only on failure.
type EndlessLoopResult = Result<std::convert::Infallible, String>;

async fn send_line(sender: &ChunkSender, line: bytes::Bytes) -> Result<(), String> {
    sender.send(Ok(line)).await.map_err(|_| "the client disconnected".to_owned())
}

async fn relay_packets(lines: &mut ResponseLines, sender: &ChunkSender) -> EndlessLoopResult {
    loop {
        send_line(sender, lines.next_line().await?.ok_or(STREAM_INTERRUPTED_MESSAGE)?).await?;
    }
}

/// Periodically updates the member's clock offset and sends it to the client. A failed comparison only
/// increases the error bound.
async fn track_clock_offset(
    node: &Node,
    member: &RemoteMember,
    mut offset: ClockOffset,
    sender: &ChunkSender,
) -> EndlessLoopResult {
    loop {
        sleep(CLOCK_COMPARE_INTERVAL).await;
        offset =
            offset.pick_more_accurate(measure_clock_offset(node, member).await.ok(), engine_clock_us(node));
        send_line(sender, encode_clock_offset_line(node, member.name.clone(), offset)).await?;
    }
}

async fn measure_clock_offset(node: &Node, member: &RemoteMember) -> Result<ClockOffset, String> {
    let mut best = None;
    for _ in 0..ROUND_TRIPS_PER_CLOCK_COMPARISON {
        let sent_us = engine_clock_us(node);
        let remote_us =
            member.send_request(&node.core, request::Clock, &NoParams {}, CHEAP_MEMBER_REQUEST_TIMEOUT).await;
        let estimate = ClockOffset::from_round_trip(
            sent_us,
            remote_us.map_err(MemberRequestError::into_message)?,
            engine_clock_us(node),
        );
        best = Some(estimate.pick_more_accurate(best, engine_clock_us(node)));
    }
    Ok(best.unwrap_or_default())
}
