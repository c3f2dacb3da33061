//! What `top` knows, and what keys and answers do to it. No I/O and no clock.

use super::event::TopEvent;
use super::hosts::HostsView;
use crate::TopOrder;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::exit::Exit;
use tidegate_api::{ClusterOccupancy, GroupList, Measure, SessionShow, TopHosts, UnansweredNode};

/// Events of sessions that are kept, and as many of the cluster: more than any terminal shows.
const EVENTS_MAX: usize = 50;

/// A session, and how many bytes it moved in a second between the last two looks; `None`: seen once so far.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct TopRow {
    pub(super) session: SessionShow,
    pub(super) rate: Option<f64>,
}

/// The first sessions of some order.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct TopSessions {
    pub(super) sessions: Vec<SessionShow>,
    /// How many there are in all.
    pub(super) matched: u64,
    /// Who did not answer: what these nodes own is missing.
    pub(super) silent: Vec<UnansweredNode>,
}

/// What came in.
pub(super) enum TopNews {
    Occupancy(Result<ClusterOccupancy, String>),
    /// With the time of the question.
    Sessions(Duration, Result<TopSessions, String>),
    Hosts(Result<TopHosts, String>),
    Groups(GroupList),
    Event(TopEvent),
    /// So many events were not told.
    LeftOut(u64),
}

/// What a key asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TopWish {
    Order(TopOrder),
    /// Top hosts, or the next way to add them up.
    Hosts,
    Most(Measure),
    Quit,
}

/// What a key means.
pub(super) fn wish(key: char) -> Option<TopWish> {
    Some(match key.to_ascii_lowercase() {
        'r' => TopWish::Order(TopOrder::Rate),
        'b' => TopWish::Order(TopOrder::Bytes),
        'd' => TopWish::Order(TopOrder::Duration),
        'm' => TopWish::Order(TopOrder::Remaining),
        'h' => TopWish::Hosts,
        's' => TopWish::Most(Measure::Sessions),
        'p' => TopWish::Most(Measure::Packets),
        'f' => TopWish::Most(Measure::Refused),
        'q' => TopWish::Quit,
        _ => return None,
    })
}

pub(super) struct TopState {
    pub(super) order: TopOrder,
    /// Top hosts are shown instead of sessions.
    pub(super) view: Option<HostsView>,
    hosts: Option<TopHosts>,
    pub(super) occupancy: ClusterOccupancy,
    pub(super) groups: GroupList,
    pub(super) rows: Vec<TopRow>,
    pub(super) matched: u64,
    /// Oldest first.
    pub(super) events: Vec<TopEvent>,
    pub(super) left_out: u64,
    /// Why the daemon's figures, or its sessions, are old.
    no_occupancy: Option<String>,
    no_sessions: Option<String>,
    silent: Vec<UnansweredNode>,
    seen: BTreeMap<String, RatedSession>,
    looked: Option<Duration>,
    /// Rates over less than this are chance.
    brief: Duration,
}

/// A session as it was when its rate was found.
#[derive(Clone, Copy)]
struct RatedSession {
    at: Duration,
    bytes: u64,
    rate: Option<f64>,
}

impl TopState {
    /// Knows nothing yet. It will be told something in each `interval`, or sooner.
    pub(super) fn new(order: TopOrder, interval: Duration) -> TopState {
        TopState {
            order,
            view: None,
            hosts: None,
            occupancy: ClusterOccupancy::default(),
            groups: GroupList::default(),
            rows: Vec::new(),
            matched: 0,
            events: Vec::new(),
            left_out: 0,
            no_occupancy: None,
            no_sessions: None,
            silent: Vec::new(),
            seen: BTreeMap::new(),
            looked: None,
            brief: interval / 2,
        }
    }

    /// Takes what came in. Whether it is worth drawing: events wait for the next look, so that many of them do not flood
    /// a slow line.
    pub(super) fn take(&mut self, news: TopNews) -> bool {
        match news {
            TopNews::Occupancy(Ok(occupancy)) => (self.occupancy, self.no_occupancy) = (occupancy, None),
            TopNews::Occupancy(Err(why)) => self.no_occupancy = Some(why),
            TopNews::Sessions(at, Ok(listed)) => self.look(at, listed),
            TopNews::Sessions(_, Err(why)) | TopNews::Hosts(Err(why)) => self.no_sessions = Some(why),
            TopNews::Hosts(Ok(hosts)) => {
                self.silent = silent(&hosts.unanswered_nodes, &hosts.unanswered_workers);
                (self.hosts, self.no_sessions) = (Some(hosts), None);
            }
            TopNews::Groups(groups) => {
                // The tables come right after.
                self.groups = groups;
                return false;
            }
            TopNews::Event(event) => {
                self.tell(event);
                return false;
            }
            TopNews::LeftOut(count) => {
                self.left_out = self.left_out.saturating_add(count);
                return false;
            }
        }
        true
    }

    fn look(&mut self, at: Duration, listed: TopSessions) {
        let seen = listed.sessions.iter().map(|s| (s.id.clone(), self.see(at, s)));
        // Only those of this look: what is known does not grow.
        self.seen = seen.collect();
        let rate = |session: &SessionShow| self.seen.get(&session.id).and_then(|seen| seen.rate);
        self.rows =
            listed.sessions.into_iter().map(|session| TopRow { rate: rate(&session), session }).collect();
        (self.looked, self.matched, self.silent) = (Some(at), listed.matched, listed.silent);
        self.no_sessions = None;
        self.sort();
    }

    fn see(&self, at: Duration, session: &SessionShow) -> RatedSession {
        let now = bytes(session);
        let (since, before) = match (self.seen.get(&session.id), self.looked) {
            (Some(seen), _) if at.saturating_sub(seen.at) < self.brief => return *seen,
            // The owner's count may lag behind for a moment when another node has taken over.
            (Some(seen), _) => (seen.at, seen.bytes.min(now)),
            // All that it moved is new if it has begun since.
            (None, Some(looked)) if session.age_s <= at.saturating_sub(looked).as_secs_f64() => (looked, 0),
            (None, _) => return RatedSession { at, bytes: now, rate: None },
        };
        let passed_s = at.saturating_sub(since).max(self.brief).as_secs_f64();
        let rate = (passed_s > 0.0).then(|| (now - before) as f64 / passed_s);
        RatedSession { at, bytes: now, rate }
    }

    fn tell(&mut self, event: TopEvent) {
        // Several sources tell, each in the order of time.
        let at = self.events.partition_point(|known| known.time <= event.time);
        let is_alike = |known: &TopEvent| known.is_of_session == event.is_of_session;
        let alike = self.events.iter().filter(|known| is_alike(known)).count();
        let oldest = self.events.iter().position(is_alike).filter(|_| alike >= EVENTS_MAX);
        self.events.insert(at, event);
        if let Some(oldest) = oldest {
            self.events.remove(oldest + usize::from(at <= oldest));
        }
    }

    /// The newest events, oldest first. Half of them may be of the cluster, however many sessions come and go.
    pub(super) fn last_events(&self, count: usize) -> Vec<&TopEvent> {
        let of_cluster = self.events.iter().filter(|event| !event.is_of_session).count();
        let of_sessions = self.events.len() - of_cluster;
        let cluster = of_cluster.min((count / 2).max(count.saturating_sub(of_sessions)));
        let (mut cluster, mut sessions) = (cluster, count - cluster);
        let newest = self.events.iter().rev().filter(|event| {
            let left = if event.is_of_session { &mut sessions } else { &mut cluster };
            let is_shown = *left > 0;
            *left = left.saturating_sub(1);
            is_shown
        });
        let mut shown: Vec<_> = newest.collect();
        shown.reverse();
        shown
    }

    /// The top hosts that are wanted, once they have come.
    pub(super) fn hosts(&self) -> Option<&TopHosts> {
        self.hosts.as_ref().filter(|it| self.view == Some(HostsView { by: it.by, most: it.most }))
    }

    /// Does what a key asks for. Bytes are asked of what is shown, sessions or hosts.
    pub(super) fn grant(&mut self, wish: TopWish) {
        match (wish, self.view) {
            (TopWish::Order(TopOrder::Bytes), Some(view)) => {
                self.view = Some(HostsView { most: Measure::Bytes, ..view })
            }
            (TopWish::Order(order), _) => self.set_order(order),
            (TopWish::Hosts, view) => self.view = Some(view.map_or_else(HostsView::default, HostsView::next)),
            (TopWish::Most(most), view) => self.view = Some(HostsView { most, ..view.unwrap_or_default() }),
            (TopWish::Quit, _) => {}
        }
    }

    /// Sessions, in another order. What is known is sorted at once.
    pub(super) fn set_order(&mut self, order: TopOrder) {
        (self.order, self.view) = (order, None);
        self.sort();
    }

    fn sort(&mut self) {
        let order = self.order;
        // The smaller, the sooner it is shown. A session whose rate is not known comes after those that move.
        let key = |row: &TopRow| match order {
            TopOrder::Rate => -row.rate.unwrap_or(0.0),
            TopOrder::Bytes => -(bytes(&row.session) as f64),
            TopOrder::Duration => -row.session.age_s,
            TopOrder::Remaining => row.session.remaining_s.unwrap_or(f64::INFINITY),
        };
        self.rows.sort_by(|a, b| key(a).total_cmp(&key(b)).then_with(|| a.session.id.cmp(&b.session.id)));
    }

    /// What is missing, or old, on the screen.
    pub(super) fn problems(&self) -> Vec<String> {
        let first_line = |why: &str| why.lines().next().unwrap_or_default().to_owned();
        let mut all = Vec::new();
        if let Some(why) = &self.no_occupancy {
            all.push(format!("no response, data is stale: {}", first_line(why)));
        } else if let Some(why) = &self.no_sessions {
            all.push(format!("session data is stale: {}", first_line(why)));
        }
        let silent = self.occupancy.unanswered_nodes.iter().chain(&self.silent);
        let mut told = Vec::new();
        for node in silent {
            if !told.contains(&node.node_id) {
                told.push(node.node_id);
                all.push(format!(
                    "{} did not respond, so its sessions are not shown: {}",
                    node.node,
                    first_line(&node.why)
                ));
            }
        }
        all
    }

    /// How a verb ends that shows this last.
    pub(super) fn exit(&self) -> Exit {
        match (&self.no_occupancy, self.problems().is_empty()) {
            (Some(_), _) => Exit::Unreachable,
            (None, true) => Exit::Ok,
            (None, false) => Exit::Degraded,
        }
    }
}

/// Nodes that did not answer, and this one for each such worker.
pub(super) fn silent(nodes: &[UnansweredNode], workers: &[u16]) -> Vec<UnansweredNode> {
    let of_worker = |worker| UnansweredNode {
        node: "this node".to_owned(),
        node_id: 0,
        why: format!("worker {worker} did not respond"),
    };
    nodes.iter().cloned().chain(workers.iter().map(of_worker)).collect()
}

/// Of both directions.
pub(super) fn bytes(session: &SessionShow) -> u64 {
    session.forward.bytes.saturating_add(session.reply.bytes)
}

#[cfg(test)]
#[path = "state_tests.rs"]
pub(super) mod tests;
