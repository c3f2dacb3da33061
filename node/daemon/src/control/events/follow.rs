//! Implements `events --follow`, which streams the events of all members as they occur.
//!
//! Each member's journal is polled for new entries, so no event is lost while a member is temporarily
//! unreachable.

use super::merge::merged;
use super::{SHOWN, ask};
use crate::control::lines::{Sender, line};
use crate::node::Node;
use crate::parts::members::SOON;
use futures::future::join_all;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::moment::unix_ms;
use tidegate_api::{EventLine, EventShow, OwnEventQuery, OwnEvents, UnansweredNode};

/// The polling interval, and also the timeout of each poll, so that a node that has just died does not hold
/// up the other members' events.
const LOOK: Duration = Duration::from_millis(500);
/// Number of consecutive failed polls after which a member is reported as lost.
const MISSES: u32 = 4;
/// Number of cluster-wide events that are remembered to suppress duplicates.
const TOLD_MAX: usize = 4_096;

/// A client's read position in one member's journal.
#[derive(Default)]
struct JournalReader {
    /// The newest event number received, or `None` before the member's first response.
    seen: Option<u64>,
    misses: u32,
    is_lost: bool,
}

/// Streams events to one client.
pub(super) struct EventFollower {
    first: OwnEventQuery,
    /// The time at which the stream started. A member that missed the first poll is only queried for events
    /// after this time, unless `--since` was given.
    begun_unix_ms: u64,
    /// Keyed by node ID. The key `None` is this node, whose ID changes when it joins a cluster.
    readers: BTreeMap<Option<u16>, JournalReader>,
    told: VecDeque<String>,
}

impl EventFollower {
    pub(super) fn new(first: OwnEventQuery) -> EventFollower {
        EventFollower { first, begun_unix_ms: unix_ms(), readers: BTreeMap::new(), told: VecDeque::new() }
    }

    /// Polls and streams events until the client disconnects.
    pub(super) async fn run(mut self, node: Arc<Node>, sender: Sender) {
        let mut is_first = true;
        loop {
            let news = self.look(&node, is_first).await;
            let chunk: Vec<u8> = news.iter().flat_map(line).collect();
            if !chunk.is_empty() && sender.send(Ok(chunk.into())).await.is_err() {
                return;
            }
            is_first = false;
            tokio::select! {
                () = tokio::time::sleep(LOOK) => {}
                () = sender.closed() => return,
            }
        }
    }

    /// Builds the next query for a node's journal.
    fn question(&self, node: Option<u16>, is_first: bool) -> OwnEventQuery {
        match self.readers.get(&node).and_then(|reader| reader.seen) {
            Some(seen) => OwnEventQuery { after: Some(seen), ..OwnEventQuery::default() },
            None if is_first => self.first,
            None => {
                let since = self.first.since_unix_ms.unwrap_or(self.begun_unix_ms);
                OwnEventQuery { since_unix_ms: Some(since), ..OwnEventQuery::default() }
            }
        }
    }

    /// Polls all members for new events, and returns the lines to send.
    async fn look(&mut self, node: &Node, is_first: bool) -> Vec<EventLine> {
        let others = node.all_others();
        let within = if is_first { SOON } else { LOOK };
        let asking = others.iter().map(|member| {
            let question = self.question(Some(member.id), is_first);
            async move { ask(node, member, &question, within).await }
        });
        let answers = join_all(asking).await;
        let mut told = Vec::new();
        let here = node.events_here(&self.question(None, is_first));
        let mut events = self.take(None, here);
        for (member, answer) in others.iter().zip(answers) {
            match answer {
                Ok(own) => {
                    if std::mem::take(&mut self.readers.entry(Some(member.id)).or_default().is_lost) {
                        told.push(EventLine::Found { node: member.name.clone() });
                    }
                    events.extend(self.take(Some(member.id), own));
                }
                Err(why) => told.extend(self.miss(member.unanswered(why), is_first)),
            }
        }
        let mut events = merged(events);
        events.retain(|event| self.is_new(event));
        if is_first && self.first.last.is_some() {
            events.drain(..events.len().saturating_sub(SHOWN));
        }
        told.extend(events.into_iter().map(|event| EventLine::Event(Box::new(event))));
        told
    }

    fn take(&mut self, node: Option<u16>, own: OwnEvents) -> Vec<EventShow> {
        let reader = self.readers.entry(node).or_default();
        (reader.seen, reader.misses) = (Some(own.newest), 0);
        own.events
    }

    /// Records a failed poll. Returns a `Lost` line once, after `MISSES` consecutive failures or if the very
    /// first poll fails.
    fn miss(&mut self, silent: UnansweredNode, is_first: bool) -> Option<EventLine> {
        let reader = self.readers.entry(Some(silent.node_id)).or_default();
        reader.misses += 1;
        let is_news = !reader.is_lost && (is_first || reader.misses >= MISSES);
        reader.is_lost |= is_news;
        is_news.then_some(EventLine::Lost(silent))
    }

    /// Returns false if another node's record of the same event has already been sent. Otherwise remembers
    /// the event and returns true.
    fn is_new(&mut self, event: &EventShow) -> bool {
        let Some(shared) = &event.shared else { return true };
        if self.told.contains(shared) {
            return false;
        }
        if self.told.len() == TOLD_MAX {
            self.told.pop_front();
        }
        self.told.push_back(shared.clone());
        true
    }
}
