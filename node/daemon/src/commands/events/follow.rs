//! Implements `events --follow`, which streams the events of all members as they occur.
//!
//! Each member's journal is polled for new entries, so no event is lost while a member is temporarily
//! unreachable.

use super::merge::merge_events;
use super::{DEFAULT_EVENT_COUNT, fetch_member_events};
use crate::commands::json_lines::{ChunkSender, encode_line};
use crate::core::journal::keep_newest_events;
use crate::member_client::CHEAP_MEMBER_REQUEST_TIMEOUT;
use crate::node::Node;
use futures::future::join_all;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::{EventInfo, EventLine, LocalEventQuery, LocalEvents, UnansweredNode};
use tidegate_util::unix_ms;

/// The polling interval, and also the timeout of each poll, so that a node that has just died does not hold
/// up the other members' events.
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of consecutive failed polls after which a member is reported as lost.
const FAILED_POLLS_UNTIL_MEMBER_LOST: u32 = 4;
/// Number of cluster-wide events that are remembered to suppress duplicates.
const MAX_EVENT_DEDUP_KEYS: usize = 4_096;

/// A client's read position in one member's journal.
#[derive(Default)]
struct JournalCursor {
    /// The newest event number received, or `None` before the member's first response.
    last_event_number: Option<u64>,
    failed_polls: u32,
    is_member_lost: bool,
}

/// Streams events to one client.
pub(super) struct EventFollower {
    initial_query: LocalEventQuery,
    /// The time at which the stream started. A member that missed the first poll is only queried for events
    /// after this time, unless `--since` was given.
    started_unix_ms: u64,
    /// Keyed by node ID. The key `None` is this node, whose ID changes when it joins a cluster.
    cursors_by_node: BTreeMap<Option<u16>, JournalCursor>,
    sent_dedup_keys: VecDeque<String>,
}

impl EventFollower {
    pub(super) fn new(initial_query: LocalEventQuery) -> EventFollower {
        EventFollower {
            initial_query,
            started_unix_ms: unix_ms(),
            cursors_by_node: BTreeMap::new(),
            sent_dedup_keys: VecDeque::new(),
        }
    }

    /// Polls and streams events until the client disconnects.
    pub(super) async fn run(mut self, node: Arc<Node>, sender: ChunkSender) {
        let mut is_first = true;
        loop {
            let lines = self.poll_members(&node, is_first).await;
            let chunk: Vec<u8> = lines.iter().flat_map(encode_line).collect();
            if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
                return;
            }
            is_first = false;
            tokio::select! {
                () = tokio::time::sleep(JOURNAL_POLL_INTERVAL) => {}
                () = sender.closed() => return,
            }
        }
    }

    /// Builds the next query for a node's journal.
    fn next_query(&self, node: Option<u16>, is_first: bool) -> LocalEventQuery {
        match self.cursors_by_node.get(&node).and_then(|cursor| cursor.last_event_number) {
            Some(last_event_number) => LocalEventQuery {
                after_sequence_number: Some(last_event_number),
                ..LocalEventQuery::default()
            },
            None if is_first => self.initial_query,
            None => {
                let since = self.initial_query.since_unix_ms.unwrap_or(self.started_unix_ms);
                LocalEventQuery { since_unix_ms: Some(since), ..LocalEventQuery::default() }
            }
        }
    }

    /// Polls all members for new events, and returns the lines to send.
    async fn poll_members(&mut self, node: &Node, is_first: bool) -> Vec<EventLine> {
        let others = node.other_members();
        let timeout = if is_first { CHEAP_MEMBER_REQUEST_TIMEOUT } else { JOURNAL_POLL_INTERVAL };
        let requests = others.iter().map(|member| {
            let query = self.next_query(Some(member.id), is_first);
            async move { fetch_member_events(node, member, &query, timeout).await }
        });
        let results = join_all(requests).await;
        let mut lines = Vec::new();
        let local = node.local_events(&self.next_query(None, is_first));
        let mut events = self.advance_cursor_and_take_events(None, local);
        for (member, result) in others.iter().zip(results) {
            match result {
                Ok(response) => {
                    if std::mem::take(
                        &mut self.cursors_by_node.entry(Some(member.id)).or_default().is_member_lost,
                    ) {
                        lines.push(EventLine::NodeReconnected { node: member.name.clone() });
                    }
                    events.extend(self.advance_cursor_and_take_events(Some(member.id), response));
                }
                Err(reason) => {
                    lines.extend(self.record_failed_poll(member.to_unanswered_node(reason), is_first))
                }
            }
        }
        let mut events = merge_events(events);
        events.retain(|event| self.record_dedup_key_if_new(event));
        if is_first && self.initial_query.max_newest_events.is_some() {
            keep_newest_events(&mut events, DEFAULT_EVENT_COUNT);
        }
        lines.extend(events.into_iter().map(|event| EventLine::Event(Box::new(event))));
        lines
    }

    fn advance_cursor_and_take_events(&mut self, node: Option<u16>, response: LocalEvents) -> Vec<EventInfo> {
        let cursor = self.cursors_by_node.entry(node).or_default();
        (cursor.last_event_number, cursor.failed_polls) = (Some(response.newest_sequence_number), 0);
        response.events
    }

    /// Records a failed poll. Returns a `NodeLost` line once, after `FAILED_POLLS_UNTIL_MEMBER_LOST` consecutive failures or if the very
    /// first poll fails.
    fn record_failed_poll(&mut self, unanswered: UnansweredNode, is_first: bool) -> Option<EventLine> {
        let cursor = self.cursors_by_node.entry(Some(unanswered.node_id)).or_default();
        cursor.failed_polls += 1;
        let is_newly_lost =
            !cursor.is_member_lost && (is_first || cursor.failed_polls >= FAILED_POLLS_UNTIL_MEMBER_LOST);
        cursor.is_member_lost |= is_newly_lost;
        is_newly_lost.then_some(EventLine::NodeLost(unanswered))
    }

    /// Returns false if another node's record of the same event has already been sent. Otherwise remembers
    /// the event and returns true.
    fn record_dedup_key_if_new(&mut self, event: &EventInfo) -> bool {
        let Some(dedup_key) = &event.dedup_key else { return true };
        if self.sent_dedup_keys.contains(dedup_key) {
            return false;
        }
        if self.sent_dedup_keys.len() == MAX_EVENT_DEDUP_KEYS {
            self.sent_dedup_keys.pop_front();
        }
        self.sent_dedup_keys.push_back(dedup_key.clone());
        true
    }
}
