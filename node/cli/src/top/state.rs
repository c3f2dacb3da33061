//! The state of `top`, which key presses and daemon responses update. Performs no I/O and reads no clock.

use super::event::TopEvent;
use super::hosts::SessionGroupingAndSort;
use crate::TopOrder;
use std::collections::BTreeMap;
use std::time::Duration;
use tidegate_api::exit::Exit;
use tidegate_api::{ClusterOccupancy, GroupList, SessionDetails, SortMeasure, TopHosts, UnansweredNode};

/// Number of session events to keep, and separately of cluster events. This is more than any terminal shows.
const RETAINED_EVENTS_PER_KIND_MAX: usize = 50;

/// A session and its rate in bytes per second between the last two samples. The rate is `None` until it can
/// be calculated.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct TopRow {
    pub(super) session: SessionDetails,
    pub(super) bytes_per_s: Option<f64>,
}

/// The result of a query for the top sessions.
#[derive(Clone, PartialEq, Debug, Default)]
pub(super) struct TopSessions {
    pub(super) sessions: Vec<SessionDetails>,
    /// Total number of sessions that match the filter.
    pub(super) sessions_matching_filter: u64,
    /// Nodes that did not respond. The sessions that they own are missing.
    pub(super) unanswered_nodes: Vec<UnansweredNode>,
}

/// An update from the daemon.
pub(super) enum TopUpdate {
    Occupancy(Result<ClusterOccupancy, String>),
    /// The top sessions, and the time at which their query began, measured from the start of `top`.
    Sessions(Duration, Result<TopSessions, String>),
    Hosts(Result<TopHosts, String>),
    Groups(GroupList),
    Event(TopEvent),
    /// The number of session events that the daemon skipped.
    EventsOmitted(u64),
}

/// A command that the user selects with a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum KeyCommand {
    SortSessions(TopOrder),
    /// Switches to the top hosts view, or to its next grouping.
    NextHostsView,
    SortHosts(SortMeasure),
    Quit,
}

/// Returns the command that is bound to `key`, ignoring case.
pub(super) fn command_for_key(key: char) -> Option<KeyCommand> {
    Some(match key.to_ascii_lowercase() {
        'r' => KeyCommand::SortSessions(TopOrder::Rate),
        'b' => KeyCommand::SortSessions(TopOrder::Bytes),
        'd' => KeyCommand::SortSessions(TopOrder::Duration),
        'm' => KeyCommand::SortSessions(TopOrder::Remaining),
        'h' => KeyCommand::NextHostsView,
        's' => KeyCommand::SortHosts(SortMeasure::Sessions),
        'p' => KeyCommand::SortHosts(SortMeasure::Packets),
        'f' => KeyCommand::SortHosts(SortMeasure::Refused),
        'q' => KeyCommand::Quit,
        _ => return None,
    })
}

pub(super) struct TopState {
    pub(super) sort_order: TopOrder,
    /// If set, top hosts are shown instead of sessions.
    pub(super) hosts_view: Option<SessionGroupingAndSort>,
    top_hosts: Option<TopHosts>,
    pub(super) occupancy: ClusterOccupancy,
    pub(super) groups: GroupList,
    pub(super) rows: Vec<TopRow>,
    pub(super) sessions_matching_filter: u64,
    /// Recent session and cluster events, oldest first.
    pub(super) events: Vec<TopEvent>,
    pub(super) omitted_events: u64,
    /// The error of the last occupancy query, if it failed. `sessions_error` is the same for session and host
    /// queries.
    occupancy_error: Option<String>,
    sessions_error: Option<String>,
    unanswered_nodes: Vec<UnansweredNode>,
    rate_samples_by_session_id: BTreeMap<String, RateSample>,
    last_poll_at: Option<Duration>,
    /// Minimum period over which a rate is calculated. Rates over shorter periods are mostly noise.
    min_rate_sample_period: Duration,
}

/// A session's byte count and rate at the time of its last rate calculation.
#[derive(Clone, Copy)]
struct RateSample {
    sampled_at: Duration,
    bytes: u64,
    bytes_per_s: Option<f64>,
}

impl TopState {
    /// Creates an empty state. `interval` is the refresh interval, half of which is the shortest period over
    /// which a rate is calculated.
    pub(super) fn new(sort_order: TopOrder, interval: Duration) -> TopState {
        TopState {
            sort_order,
            hosts_view: None,
            top_hosts: None,
            occupancy: ClusterOccupancy::default(),
            groups: GroupList::default(),
            rows: Vec::new(),
            sessions_matching_filter: 0,
            events: Vec::new(),
            omitted_events: 0,
            occupancy_error: None,
            sessions_error: None,
            unanswered_nodes: Vec::new(),
            rate_samples_by_session_id: BTreeMap::new(),
            last_poll_at: None,
            min_rate_sample_period: interval / 2,
        }
    }

    /// Applies an update, and returns true if the screen should be redrawn. An event does not trigger a
    /// redraw but appears with the next one, so that a burst of events does not flood a slow terminal.
    pub(super) fn apply_update(&mut self, update: TopUpdate) -> bool {
        match update {
            TopUpdate::Occupancy(Ok(occupancy)) => (self.occupancy, self.occupancy_error) = (occupancy, None),
            TopUpdate::Occupancy(Err(error)) => self.occupancy_error = Some(error),
            TopUpdate::Sessions(polled_at, Ok(sessions)) => self.update_sessions(polled_at, sessions),
            TopUpdate::Sessions(_, Err(error)) | TopUpdate::Hosts(Err(error)) => {
                self.sessions_error = Some(error)
            }
            TopUpdate::Hosts(Ok(hosts)) => {
                self.unanswered_nodes =
                    merge_unanswered_nodes_and_workers(&hosts.unanswered_nodes, &hosts.unanswered_workers);
                (self.top_hosts, self.sessions_error) = (Some(hosts), None);
            }
            TopUpdate::Groups(groups) => {
                // The occupancy update follows immediately and triggers the redraw.
                self.groups = groups;
                return false;
            }
            TopUpdate::Event(event) => {
                self.add_event(event);
                return false;
            }
            TopUpdate::EventsOmitted(count) => {
                self.omitted_events = self.omitted_events.saturating_add(count);
                return false;
            }
        }
        true
    }

    fn update_sessions(&mut self, polled_at: Duration, sessions: TopSessions) {
        let samples = sessions.sessions.iter().map(|s| (s.id.clone(), self.sample_rate(polled_at, s)));
        // Keep only the sessions of this sample, so that the map stays bounded.
        self.rate_samples_by_session_id = samples.collect();
        let rate_of = |session: &SessionDetails| {
            self.rate_samples_by_session_id.get(&session.id).and_then(|sample| sample.bytes_per_s)
        };
        self.rows = sessions
            .sessions
            .into_iter()
            .map(|session| TopRow { bytes_per_s: rate_of(&session), session })
            .collect();
        (self.last_poll_at, self.sessions_matching_filter, self.unanswered_nodes) =
            (Some(polled_at), sessions.sessions_matching_filter, sessions.unanswered_nodes);
        self.sessions_error = None;
        self.sort_rows();
    }

    fn sample_rate(&self, polled_at: Duration, session: &SessionDetails) -> RateSample {
        let current_bytes = total_bytes(session);
        let (since, previous_bytes) =
            match (self.rate_samples_by_session_id.get(&session.id), self.last_poll_at) {
                (Some(sample), _)
                    if polled_at.saturating_sub(sample.sampled_at) < self.min_rate_sample_period =>
                {
                    return *sample;
                }
                // The byte count can briefly go backwards after another node takes over the session.
                (Some(sample), _) => (sample.sampled_at, sample.bytes.min(current_bytes)),
                // The session started after the previous sample, so all its bytes are new.
                (None, Some(last_poll_at))
                    if session.age_s <= polled_at.saturating_sub(last_poll_at).as_secs_f64() =>
                {
                    (last_poll_at, 0)
                }
                (None, _) => {
                    return RateSample { sampled_at: polled_at, bytes: current_bytes, bytes_per_s: None };
                }
            };
        let elapsed_s = polled_at.saturating_sub(since).max(self.min_rate_sample_period).as_secs_f64();
        let bytes_per_s = (elapsed_s > 0.0).then(|| (current_bytes - previous_bytes) as f64 / elapsed_s);
        RateSample { sampled_at: polled_at, bytes: current_bytes, bytes_per_s }
    }

    fn add_event(&mut self, event: TopEvent) {
        // Events from several sources are merged by timestamp.
        let index =
            self.events.partition_point(|existing| existing.timestamp_rfc3339 <= event.timestamp_rfc3339);
        let is_same_kind = |existing: &TopEvent| existing.is_session_event == event.is_session_event;
        let same_kind_count = self.events.iter().filter(|existing| is_same_kind(existing)).count();
        let oldest = self
            .events
            .iter()
            .position(is_same_kind)
            .filter(|_| same_kind_count >= RETAINED_EVENTS_PER_KIND_MAX);
        self.events.insert(index, event);
        if let Some(oldest) = oldest {
            self.events.remove(oldest + usize::from(index <= oldest));
        }
    }

    /// Returns the newest `count` events, oldest first. Up to half of the entries are reserved for cluster
    /// events, so that session churn cannot displace them.
    pub(super) fn last_events(&self, count: usize) -> Vec<&TopEvent> {
        let cluster_count = self.events.iter().filter(|event| !event.is_session_event).count();
        let session_count = self.events.len() - cluster_count;
        let cluster_quota = cluster_count.min((count / 2).max(count.saturating_sub(session_count)));
        let (mut cluster_quota, mut session_quota) = (cluster_quota, count - cluster_quota);
        let newest = self.events.iter().rev().filter(|event| {
            let remaining = if event.is_session_event { &mut session_quota } else { &mut cluster_quota };
            let is_shown = *remaining > 0;
            *remaining = remaining.saturating_sub(1);
            is_shown
        });
        let mut shown: Vec<_> = newest.collect();
        shown.reverse();
        shown
    }

    /// Returns the top hosts for the selected view, or `None` if they have not arrived yet.
    pub(super) fn top_hosts(&self) -> Option<&TopHosts> {
        self.top_hosts.as_ref().filter(|it| {
            self.hosts_view == Some(SessionGroupingAndSort { group_by: it.group_by, sort_by: it.sort_by })
        })
    }

    /// Executes a key command. Sorting by bytes applies to the current view, either sessions or hosts.
    pub(super) fn apply_command(&mut self, command: KeyCommand) {
        match (command, self.hosts_view) {
            (KeyCommand::SortSessions(TopOrder::Bytes), Some(view)) => {
                self.hosts_view = Some(SessionGroupingAndSort { sort_by: SortMeasure::Bytes, ..view })
            }
            (KeyCommand::SortSessions(order), _) => self.set_order(order),
            (KeyCommand::NextHostsView, view) => {
                self.hosts_view = Some(
                    view.map_or_else(SessionGroupingAndSort::default, SessionGroupingAndSort::next_grouping),
                )
            }
            (KeyCommand::SortHosts(sort_by), view) => {
                self.hosts_view = Some(SessionGroupingAndSort { sort_by, ..view.unwrap_or_default() })
            }
            (KeyCommand::Quit, _) => {}
        }
    }

    /// Switches to the session view with the given order, and immediately re-sorts the current rows.
    pub(super) fn set_order(&mut self, order: TopOrder) {
        (self.sort_order, self.hosts_view) = (order, None);
        self.sort_rows();
    }

    fn sort_rows(&mut self) {
        let order = self.sort_order;
        // Smaller keys are shown first. A session with an unknown rate sorts like an idle session.
        let key = |row: &TopRow| match order {
            TopOrder::Rate => -row.bytes_per_s.unwrap_or(0.0),
            TopOrder::Bytes => -(total_bytes(&row.session) as f64),
            TopOrder::Duration => -row.session.age_s,
            TopOrder::Remaining => row.session.remaining_s.unwrap_or(f64::INFINITY),
        };
        self.rows.sort_by(|a, b| key(a).total_cmp(&key(b)).then_with(|| a.session.id.cmp(&b.session.id)));
    }

    /// Returns warnings about stale or missing data.
    pub(super) fn stale_data_warnings(&self) -> Vec<String> {
        let first_line = |error: &str| error.lines().next().unwrap_or_default().to_owned();
        let mut problems = Vec::new();
        if let Some(error) = &self.occupancy_error {
            problems.push(format!("no response, data is stale: {}", first_line(error)));
        } else if let Some(error) = &self.sessions_error {
            problems.push(format!("session data is stale: {}", first_line(error)));
        }
        let unanswered = self.occupancy.unanswered_nodes.iter().chain(&self.unanswered_nodes);
        let mut reported_ids = Vec::new();
        for node in unanswered {
            if !reported_ids.contains(&node.node_id) {
                reported_ids.push(node.node_id);
                problems.push(format!(
                    "{} did not respond, so its sessions are not shown: {}",
                    node.node,
                    first_line(&node.reason)
                ));
            }
        }
        problems
    }

    /// Returns `Exit::Unreachable` if the last occupancy query failed, `Exit::Degraded` if other data is
    /// stale or missing, and otherwise `Exit::Ok`.
    pub(super) fn exit_code(&self) -> Exit {
        match (&self.occupancy_error, self.stale_data_warnings().is_empty()) {
            (Some(_), _) => Exit::Unreachable,
            (None, true) => Exit::Ok,
            (None, false) => Exit::Degraded,
        }
    }
}

/// Returns the nodes that did not respond, plus a "this node" entry for each local worker that did not
/// respond.
pub(super) fn merge_unanswered_nodes_and_workers(
    nodes: &[UnansweredNode],
    workers: &[u16],
) -> Vec<UnansweredNode> {
    let worker_entry = |worker| UnansweredNode {
        node: "this node".to_owned(),
        node_id: 0,
        reason: format!("worker {worker} did not respond"),
    };
    nodes.iter().cloned().chain(workers.iter().map(worker_entry)).collect()
}

/// Returns the session's byte count, summed over both directions.
pub(super) fn total_bytes(session: &SessionDetails) -> u64 {
    session.forward.bytes.saturating_add(session.reply.bytes)
}

#[cfg(test)]
#[path = "state_tests.rs"]
pub(super) mod tests;
