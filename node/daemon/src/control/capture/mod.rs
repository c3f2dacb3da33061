//! Handles `question::Capture`: captures received and transmitted packets on all nodes for a limited time.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `own` | Rate-limited capture on this node |
//! | `words` | The comment attached to each packet |
//! | `clock` | Clock offset estimation for other nodes |
//!
//! The client merges the nodes' packets by timestamp and writes the file.

mod clock;
mod own;
mod words;

use super::error::{Answer, ApiError, StreamAnswer};
use super::lines::{Sender, line, lines};
use super::query::{self, Vocabulary};
use super::relay::{self, CUT_OFF, OwnPart, Relayed};
use super::targets::{Targets, targets};
use super::{everywhere, session_verbs};
use crate::node::Node;
use crate::parts::members::{AnswerLines, NoMemberAnswer, OtherMember, SOON};
use clock::{COMPARE_EVERY, ClockOffset};
use own::OwnCapture;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tidegate_api::question::{self, Capture, Nothing};
use tidegate_api::{CAPTURE_MS_MAX, CaptureLine, CaptureRequest, NodeClock, Operator, SessionQuery};
use tokio::time::{sleep, timeout};

/// Number of round trips per clock comparison. The shortest is used.
const ROUND_TRIPS: usize = 8;
/// Other nodes capture for this much longer than requested, because the requesting node decides when the
/// capture ends.
const MEMBERS_MARGIN: Duration = Duration::from_secs(5);
/// Minimum snap length in bytes. A shorter one would cut off the port numbers.
const SNAP_MIN: u16 = 64;

pub(super) async fn capture(
    node: Arc<Node>,
    Operator(by): Operator,
    request: CaptureRequest,
) -> StreamAnswer {
    let lasts = checked(&request)?;
    let filter = query::unordered(&request.query, &Vocabulary::of(&node))?;
    let Targets { here, others } = match request.query.local {
        true => Targets { here: true, others: Vec::new() },
        false => targets(&node, &request.query)?,
    };
    if let Some(id) = &request.query.id {
        // Check that the session exists. Otherwise a mistyped ID would only show as an empty file when the
        // capture ends.
        session_verbs::show(node.clone(), SessionQuery { id: Some(id.clone()), ..SessionQuery::default() })
            .await?;
    }
    let own = match here {
        true => Some(OwnCapture::open(&node, filter, request.snap_bytes).await?),
        false => None,
    };
    note(&by, &request);
    let passed = CaptureRequest { query: everywhere::passed_on(&request.query), ..request };
    Ok(lines(move |sender| async move {
        let own = own.map(|own| OwnPart {
            unanswered_workers: own.unanswered_workers(),
            tell: async {
                if sender.send(Ok(clock_line(&node, node.name(), ClockOffset::default()))).await.is_ok() {
                    own.tell(&node, &sender).await;
                }
            },
        });
        if timeout(lasts, relay::together(&node, own, others, (Capture, passed), &sender)).await.is_err() {
            // Ignore errors: the client may have disconnected.
            let _ = sender.send(Ok(line(&CaptureLine::End))).await;
        }
    }))
}

/// Captures on this node only, on behalf of another member.
pub(super) async fn capture_own(
    node: Arc<Node>,
    Operator(by): Operator,
    request: CaptureRequest,
) -> StreamAnswer {
    let lasts = checked(&request)? + MEMBERS_MARGIN;
    let filter = query::unordered(&request.query, &Vocabulary::of(&node))?;
    let own = OwnCapture::open(&node, filter, request.snap_bytes).await?;
    note(&by, &request);
    Ok(lines(move |sender| async move {
        let own = OwnPart { unanswered_workers: own.unanswered_workers(), tell: own.tell(&node, &sender) };
        let _ =
            timeout(lasts, relay::together(&node, Some(own), Vec::new(), (Capture, request), &sender)).await;
    }))
}

/// Handles `question::Clock`: returns the microseconds since this daemon started, from which another member
/// estimates the clock offset.
pub(super) async fn clock(node: Arc<Node>) -> Answer<i64> {
    Ok(now_us(&node))
}

/// Validates the request and returns the duration of the capture.
fn checked(request: &CaptureRequest) -> Result<Duration, ApiError> {
    if !(1..=CAPTURE_MS_MAX).contains(&request.lasts_ms) {
        return Err(ApiError::usage(
            "`--for` is out of range\n  help: give a duration greater than zero, up to one hour",
        ));
    }
    if request.snap_bytes.is_some_and(|snap| snap < SNAP_MIN) {
        return Err(ApiError::usage(format!(
            "`--snaplen` is too short for the packet headers\n  help: give at least {SNAP_MIN} bytes"
        )));
    }
    Ok(Duration::from_millis(request.lasts_ms))
}

/// Logs who started the capture and with which filter, because payloads may contain passwords.
fn note(by: &str, request: &CaptureRequest) {
    let filter = serde_json::to_string(&request.query).unwrap_or_default();
    tracing::info!(by, filter, lasts_ms = request.lasts_ms, "packet capture started");
}

/// Returns the engines' clock: microseconds since the daemon started.
fn now_us(node: &Node) -> i64 {
    node.core.started.elapsed().as_micros() as i64
}

/// Builds the line with which the client converts the timestamps of node `of` to this node's clock and to
/// Unix time.
fn clock_line(node: &Node, of: String, ClockOffset { offset_us, error_us, .. }: ClockOffset) -> bytes::Bytes {
    let unix_us = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64;
    let zero_unix_us = unix_us - now_us(node);
    line(&CaptureLine::Clock(NodeClock { node: of, offset_us, error_us, zero_unix_us }))
}

impl Relayed for Capture {
    type Line = CaptureLine;

    /// Relays packets without dropping any. If the client is slow, the capturing node drops packets and
    /// counts them.
    async fn pass(node: &Node, member: &OtherMember, lines: &mut AnswerLines, sender: &Sender) -> String {
        let passed = async {
            let first = compare(node, member).await?;
            send(sender, clock_line(node, member.name.clone(), first)).await?;
            tokio::select! {
                lost = pass_packets(lines, sender) => lost,
                lost = keep_comparing(node, member, first, sender) => lost,
            }
        };
        let Err(why) = passed.await;
        why
    }
}

/// The result of a loop that ends only on failure.
type Lost = Result<std::convert::Infallible, String>;

async fn send(sender: &Sender, line: bytes::Bytes) -> Result<(), String> {
    sender.send(Ok(line)).await.map_err(|_| "the client disconnected".to_owned())
}

async fn pass_packets(lines: &mut AnswerLines, sender: &Sender) -> Lost {
    loop {
        send(sender, lines.next().await?.ok_or(CUT_OFF)?).await?;
    }
}

/// Periodically updates the member's clock offset and sends it to the client. A failed comparison only
/// increases the error bound.
async fn keep_comparing(node: &Node, member: &OtherMember, mut known: ClockOffset, sender: &Sender) -> Lost {
    loop {
        sleep(COMPARE_EVERY).await;
        known = known.or_better(compare(node, member).await.ok(), now_us(node));
        send(sender, clock_line(node, member.name.clone(), known)).await?;
    }
}

async fn compare(node: &Node, member: &OtherMember) -> Result<ClockOffset, String> {
    let mut best = None;
    for _ in 0..ROUND_TRIPS {
        let asked_us = now_us(node);
        let theirs_us = member.ask(&node.core, question::Clock, &Nothing {}, SOON).await;
        let found =
            ClockOffset::of_round_trip(asked_us, theirs_us.map_err(NoMemberAnswer::why)?, now_us(node));
        best = Some(found.or_better(best, now_us(node)));
    }
    Ok(best.unwrap_or_default())
}
