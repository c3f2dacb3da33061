//! The state of `top`, which key presses and daemon responses update. Performs no I/O and reads no clock.

use super::event::TopEvent;
use super::hosts::HostsView;
use crate::TopOrder;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::exit::Exit;
use tidegate_api::{ClusterOccupancy, GroupList, Measure, SessionShow, TopHosts, UnansweredNode};

/// Number of session events to keep, and separately of cluster events. This is more than any terminal shows.
const EVENTS_MAX: usize = 50;

/// A session and its rate in bytes per second between the last two samples. The rate is `None` until it can
/// be calculated.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct TopRow {
    pub(super) session: SessionShow,
    pub(super) rate: Option<f64>,
}

/// The result of a query for the top sessions.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct TopSessions {
    pub(super) sessions: Vec<SessionShow>,
    /// Total number of sessions that match the filter.
    pub(super) matched: u64,
    /// Nodes that did not respond. The sessions that they own are missing.
    pub(super) silent: Vec<UnansweredNode>,
}

/// An update from the daemon.
pub(super) enum TopNews {
    Occupancy(Result<ClusterOccupancy, String>),
    /// The top sessions, and the time at which their query began, measured from the start of `top`.
    Sessions(Duration, Result<TopSessions, String>),
    Hosts(Result<TopHosts, String>),
    Groups(GroupList),
    Event(TopEvent),
    /// The number of session events that the daemon skipped.
    LeftOut(u64),
}

/// A command that the user selects with a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum TopWish {
    Order(TopOrder),
    /// Switches to the top hosts view, or to its next grouping.
    Hosts,
    Most(Measure),
    Quit,
}

/// Returns the command that is bound to `key`, ignoring case.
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
    /// If set, top hosts are shown instead of sessions.
    pub(super) view: Option<HostsView>,
    hosts: Option<TopHosts>,
    pub(super) occupancy: ClusterOccupancy,
    pub(super) groups: GroupList,
    pub(super) rows: Vec<TopRow>,
    pub(super) matched: u64,
    /// Recent session and cluster events, oldest first.
    pub(super) events: Vec<TopEvent>,
    pub(super) left_out: u64,
    /// The error of the last occupancy query, if it failed. `no_sessions` is the same for session and host
    /// queries.
    no_occupancy: Option<String>,
    no_sessions: Option<String>,
    silent: Vec<UnansweredNode>,
    seen: BTreeMap<String, RatedSession>,
    looked: Option<Duration>,
    /// Minimum period over which a rate is calculated. Rates over shorter periods are mostly noise.
    brief: Duration,
}

/// A session's byte count and rate at the time of its last rate calculation.
#[derive(Clone, Copy)]
struct RatedSession {
    at: Duration,
    bytes: u64,
    rate: Option<f64>,
}

impl TopState {
    /// Creates an empty state. `interval` is the refresh interval, half of which is the shortest period over
    /// which a rate is calculated.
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

    /// Applies an update, and returns true if the screen should be redrawn. An event does not trigger a
    /// redraw but appears with the next one, so that a burst of events does not flood a slow terminal.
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
                // The occupancy update follows immediately and triggers the redraw.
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
        // Keep only the sessions of this sample, so that the map stays bounded.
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
            // The byte count can briefly go backwards after another node takes over the session.
            (Some(seen), _) => (seen.at, seen.bytes.min(now)),
            // The session started after the previous sample, so all its bytes are new.
            (None, Some(looked)) if session.age_s <= at.saturating_sub(looked).as_secs_f64() => (looked, 0),
            (None, _) => return RatedSession { at, bytes: now, rate: None },
        };
        let passed_s = at.saturating_sub(since).max(self.brief).as_secs_f64();
        let rate = (passed_s > 0.0).then(|| (now - before) as f64 / passed_s);
        RatedSession { at, bytes: now, rate }
    }

    fn tell(&mut self, event: TopEvent) {
        // Events from several sources are merged by timestamp.
        let at = self.events.partition_point(|known| known.time <= event.time);
        let is_alike = |known: &TopEvent| known.is_of_session == event.is_of_session;
        let alike = self.events.iter().filter(|known| is_alike(known)).count();
        let oldest = self.events.iter().position(is_alike).filter(|_| alike >= EVENTS_MAX);
        self.events.insert(at, event);
        if let Some(oldest) = oldest {
            self.events.remove(oldest + usize::from(at <= oldest));
        }
    }

    /// Returns the newest `count` events, oldest first. Up to half of the entries are reserved for cluster
    /// events, so that session churn cannot displace them.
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

    /// Returns the top hosts for the selected view, or `None` if they have not arrived yet.
    pub(super) fn hosts(&self) -> Option<&TopHosts> {
        self.hosts.as_ref().filter(|it| self.view == Some(HostsView { by: it.by, most: it.most }))
    }

    /// Executes a key command. Sorting by bytes applies to the current view, either sessions or hosts.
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

    /// Switches to the session view with the given order, and immediately re-sorts the current rows.
    pub(super) fn set_order(&mut self, order: TopOrder) {
        (self.order, self.view) = (order, None);
        self.sort();
    }

    fn sort(&mut self) {
        let order = self.order;
        // Smaller keys are shown first. A session with an unknown rate sorts like an idle session.
        let key = |row: &TopRow| match order {
            TopOrder::Rate => -row.rate.unwrap_or(0.0),
            TopOrder::Bytes => -(bytes(&row.session) as f64),
            TopOrder::Duration => -row.session.age_s,
            TopOrder::Remaining => row.session.remaining_s.unwrap_or(f64::INFINITY),
        };
        self.rows.sort_by(|a, b| key(a).total_cmp(&key(b)).then_with(|| a.session.id.cmp(&b.session.id)));
    }

    /// Returns warnings about stale or missing data.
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

    /// Returns `Exit::Unreachable` if the last occupancy query failed, `Exit::Degraded` if other data is
    /// stale or missing, and otherwise `Exit::Ok`.
    pub(super) fn exit(&self) -> Exit {
        match (&self.no_occupancy, self.problems().is_empty()) {
            (Some(_), _) => Exit::Unreachable,
            (None, true) => Exit::Ok,
            (None, false) => Exit::Degraded,
        }
    }
}

/// Returns the nodes that did not respond, plus a "this node" entry for each local worker that did not
/// respond.
pub(super) fn silent(nodes: &[UnansweredNode], workers: &[u16]) -> Vec<UnansweredNode> {
    let of_worker = |worker| UnansweredNode {
        node: "this node".to_owned(),
        node_id: 0,
        why: format!("worker {worker} did not respond"),
    };
    nodes.iter().cloned().chain(workers.iter().map(of_worker)).collect()
}

/// Returns the session's byte count, summed over both directions.
pub(super) fn bytes(session: &SessionShow) -> u64 {
    session.forward.bytes.saturating_add(session.reply.bytes)
}

#[cfg(test)]
#[path = "state_tests.rs"]
pub(super) mod tests;
