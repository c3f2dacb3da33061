//! Checks what becomes of running connections.
//!
//! - A connection that the committed policy permits keeps its session on each node whose own policy permits it, and
//!   works through every node once the faults are repaired. Only a reset from a node without a quorum may end it.
//! - Without a quorum, a node sends resets only if it is active, or if there are no groups and it forwarded the last packet.
//! - After an edge, no denied session remains on a node that may reset it, and each end that such a node reaches gets a reset.

use super::ScheduleRun;
use super::edge_checks::TOLERANCE_MS;
use super::hosts::{Connection, Kind};
use super::site::{CLIENT, NODES_MAX};
use super::timetable::Service;
use crate::sessions::frame::flow_tuple;
use crate::sessions::numbered_connections::FIRST_CLIENT_PORT;
use crate::sessions::oracle::SessionViolation;
use tidegate_dataplane::engine::{PortFilter, SessionFilter};
use tidegate_dataplane::session::State;

/// A node acts on a change of its quorum, role or policy within this time.
const REACTION_MS: i64 = 1_500;
/// A node's time is accurate if it is off by no more than this.
const ACCURATE_MS: i64 = 700;
/// Sessions end and resets arrive within this time after an edge.
const EDGE_DEADLINE_MS: i64 = 4_000;
/// A session or a change of its forwarder reaches the peers within this time.
const REPLICATION_MS: i64 = 500;
/// The hosts test their connections through each node from this time after all repairs, up to `RETURN_DEADLINE_MS`.
const RETURN_MS: i64 = 3_000;
const RETURN_DEADLINE_MS: i64 = 10_000;

/// The history of a condition.
#[derive(Clone, Copy, Default)]
struct Condition {
    /// The time from which it has held without a break.
    since: Option<i64>,
    held_at: Option<i64>,
}

impl Condition {
    fn update(&mut self, holds: bool, now: i64) {
        self.since = holds.then(|| self.since.unwrap_or(now));
        self.held_at = self.since.and(Some(now)).or(self.held_at);
    }

    /// Returns `i64::MAX / 2` if the condition does not hold.
    fn start(self) -> i64 {
        self.since.unwrap_or(i64::MAX / 2)
    }

    fn held_recently(self, now: i64) -> bool {
        self.held_at.is_some_and(|at| now - at <= REACTION_MS)
    }
}

#[derive(Default)]
struct NodeHistory {
    has_quorum: Condition,
    is_active: Condition,
    has_quorum_or_is_active: Condition,
    is_outdated: Condition,
    /// The node and the ready nodes that it reaches have the committed policy and an accurate time.
    is_sound: Condition,
    reaches_all_nodes: Condition,
    has_cable: [Condition; 2],
}

#[derive(Default)]
struct ServiceHistory {
    edges: Vec<i64>,
    edges_changed_at: i64,
    is_denied: Condition,
    /// A trial is running, and the confirmed policy permits the service.
    may_be_rolled_back: Condition,
    /// Up to this time, a node may rightly deny the service, because clocks and policies differ a little.
    doubtful_until: i64,
}

#[derive(Clone, Copy, Default)]
struct CopyHistory {
    has_session: Condition,
    got_session_at: i64,
    /// True from when the node has the session until it stops or its own policy denies the session.
    must_keep: bool,
    /// The times of the first and the last packet that the node has forwarded.
    forwarded: Option<(i64, i64)>,
    is_last_forwarder: Condition,
    has_sent_reset: bool,
    /// When the node last forwarded a packet to the client.
    reached_client_at: i64,
}

#[derive(Default)]
struct ConnectionHistory {
    copies: [CopyHistory; NODES_MAX],
    /// True if the policy or an allowed reset may have ended the connection.
    may_have_ended: bool,
    /// True if a node had a wrong time before it could know better.
    has_met_wrong_time: bool,
    was_denied_by_outdated_node: bool,
    is_reset_counted: [bool; 2],
}

impl ConnectionHistory {
    fn must_survive(&self) -> bool {
        !self.may_have_ended && !self.has_met_wrong_time && self.copies.iter().any(|it| it.must_keep)
    }
}

#[derive(Default)]
pub(super) struct ConnectionChecks {
    nodes: [NodeHistory; NODES_MAX],
    services: [ServiceHistory; Service::ALL.len()],
    connections: Vec<ConnectionHistory>,
    /// All packets of the hosts reach sound nodes that may answer them with resets.
    are_routes_sound: Condition,
    is_all_repaired: Condition,
    has_untested_connections: bool,
}

impl ConnectionChecks {
    pub(super) fn add_connection(&mut self) {
        self.connections.push(ConnectionHistory::default());
    }
}

fn violation(number: usize, connection: &Connection, message: String) -> Result<(), SessionViolation> {
    let message: String = format!("{message} ({:?}, {:?})", connection.service, connection.kind);
    Err(SessionViolation { message, flow: Some(number) })
}

fn is_kept(connection: &Connection) -> bool {
    (connection.service, connection.kind) == (Service::Kept, Kind::Tcp)
}

impl ScheduleRun<'_> {
    pub(super) fn has_tested_all_connections(&self) -> bool {
        let checks: &ConnectionChecks = &self.connection_checks;
        self.now > checks.is_all_repaired.start() + RETURN_MS && !checks.has_untested_connections
    }

    pub(super) fn forget_sessions_of(&mut self, node: usize) {
        self.connection_checks.nodes[node].is_sound = Condition::default();
        self.connection_checks.connections.iter_mut().for_each(|it| it.copies[node] = CopyHistory::default());
    }

    pub(super) fn record_forwarding(&mut self, node: usize, number: usize, end: usize) {
        let (now, copies) = (self.now, &mut self.connection_checks.connections[number].copies);
        (0..NODES_MAX).for_each(|it| copies[it].is_last_forwarder.update(it == node, now));
        let copy: &mut CopyHistory = &mut copies[node];
        copy.forwarded = Some((copy.forwarded.map_or(now, |(first, _)| first), now));
        if end == CLIENT {
            copy.reached_client_at = now;
        }
    }

    pub(super) fn check_reset(&mut self, node: usize, number: usize) -> Result<(), SessionViolation> {
        self.update_node_histories();
        let (now, checks, connection) = (self.now, &mut self.connection_checks, &self.connections[number]);
        let (state, history) = (&checks.nodes[node], &mut checks.connections[number]);
        // A node that is cut off cannot know of later packets, and a peer reports only its first one at once.
        let informed_until: i64 = state.reaches_all_nodes.held_at.unwrap_or(0) - REPLICATION_MS;
        let may_be_last_forwarder: bool = history.copies[node].forwarded.is_some_and(|(_, last)| {
            let known =
                (last + REPLICATION_MS).max(state.reaches_all_nodes.since.map_or(0, |it| it + REACTION_MS));
            !history
                .copies
                .iter()
                .filter_map(|it| it.forwarded)
                .any(|(first, _)| (known..informed_until).contains(&first))
        });
        let has_role: bool =
            state.is_active.held_recently(now) || self.site.groups == 0 && may_be_last_forwarder;
        let is_repeat: bool = std::mem::replace(&mut history.copies[node].has_sent_reset, true);
        if !has_role && !is_repeat && !state.has_quorum.held_recently(now) {
            return violation(
                number,
                connection,
                format!("node {} sends a reset without a quorum or a role", node + 1),
            );
        }
        history.may_have_ended |= has_role && now < state.has_quorum.start() + REACTION_MS;
        if history.must_survive() && connection.opened_at.is_some() {
            return violation(number, connection, format!("node {} resets a permitted connection", node + 1));
        }
        Ok(())
    }

    pub(super) fn check_connections(&mut self) -> Result<(), SessionViolation> {
        self.update_node_histories();
        self.update_service_histories();
        self.update_connection_histories();
        self.connection_checks.has_untested_connections = false;
        for number in 0..self.connections.len() {
            self.check_edge_took_effect(number)?;
            if self.connections[number].opened_at.is_some() {
                self.check_sessions_stay(number)?;
                self.check_works_through_all_nodes(number)?;
            }
        }
        Ok(())
    }

    fn time_error_ms(&self, node: usize) -> Option<i64> {
        Some((self.clocks.time(node, self.now).filter(|_| self.site.is_running[node])? - self.now).abs())
    }

    fn update_node_histories(&mut self) {
        let (now, site, nodes) = (self.now, &self.site, 0..self.site.nodes);
        for node in nodes.clone() {
            let state: &mut NodeHistory = &mut self.connection_checks.nodes[node];
            let (has_quorum, is_active) = (site.has_quorum(node), self.routes.is_active(node));
            state.has_quorum.update(has_quorum, now);
            state.is_active.update(is_active, now);
            state.has_quorum_or_is_active.update(has_quorum || is_active, now);
            let is_current: bool = self.daemons[node].enforced_revision()
                == Some(self.consensus.committed.active())
                && !self.daemons[node].has_rolled_back_locally();
            state.is_outdated.update(!is_current, now);
            state.reaches_all_nodes.update(nodes.clone().all(|it| site.reaches(node, it)), now);
            (0..2).for_each(|end| state.has_cable[end].update(site.has_cable[node][end], now));
        }
        let is_right = |it: usize| {
            now < self.connection_checks.nodes[it].is_outdated.start() + REACTION_MS
                && self.time_error_ms(it).is_some_and(|error| error <= ACCURATE_MS)
        };
        let is_sound = |node: usize| {
            let mut ready = nodes.clone().filter(|it| site.reaches(node, *it) && self.world.is_ready(*it));
            node < site.nodes && self.world.is_ready(node) && ready.all(is_right)
        };
        let is_sound: [bool; NODES_MAX] = std::array::from_fn(is_sound);
        let checks: &mut ConnectionChecks = &mut self.connection_checks;
        nodes.clone().for_each(|it| checks.nodes[it].is_sound.update(is_sound[it], now));
        let can_answer = |it: usize| {
            is_sound[it]
                && site.has_both_cables(it)
                && checks.nodes[it].has_quorum_or_is_active.since.is_some()
        };
        let mut carriers = nodes.clone().filter(|it| self.routes.carries_traffic(*it)).peekable();
        let are_routes_sound: bool = carriers.peek().is_some() && carriers.all(can_answer);
        checks.are_routes_sound.update(are_routes_sound, now);
        checks
            .is_all_repaired
            .update(self.faults.are_all_repaired() && nodes.clone().all(|it| is_sound[it]), now);
    }

    fn update_service_histories(&mut self) {
        let (now, log, timetable) = (self.now, self.consensus.committed, self.consensus.active_timetable());
        let is_rollback_due: bool = log.trial_deadline.is_some_and(|it| it <= now + TOLERANCE_MS);
        let revisions: [u32; 2] = [log.active(), if is_rollback_due { log.confirmed } else { log.active() }];
        for (service, history) in Service::ALL.into_iter().zip(&mut self.connection_checks.services) {
            if history.edges != timetable.edges(service) {
                (history.edges, history.edges_changed_at) = (timetable.edges(service).to_vec(), now);
                history.is_denied = Condition::default();
            }
            history.is_denied.update(!timetable.permits(service, now), now);
            let is_saved: bool = self.consensus.timetable(log.confirmed).permits(service, now);
            history.may_be_rolled_back.update(log.trial_deadline.is_some() && is_saved, now);
            let denies =
                |it: &u32| self.consensus.timetable(*it).first_time(service, false, now..=now + TOLERANCE_MS);
            if revisions.iter().find_map(denies).is_some() {
                history.doubtful_until = now + TOLERANCE_MS;
            }
        }
    }

    fn update_connection_histories(&mut self) {
        let source_port = Some(PortFilter { first_port: FIRST_CLIENT_PORT, last_port: u16::MAX });
        let filter = SessionFilter { source_port, ..SessionFilter::default() };
        let mut states: Vec<[Option<State>; NODES_MAX]> = vec![[None; NODES_MAX]; self.connections.len()];
        let sessions_of =
            |node: usize| self.world.matching_sessions(node, &filter).into_iter().map(move |it| (node, it));
        for (node, session) in (0..self.site.nodes).flat_map(sessions_of) {
            if let Some(number) = self.connection_to(flow_tuple(&session.directions[0].tuple).server) {
                states[number][node] = Some(session.state);
            }
        }
        let now: i64 = self.now;
        let is_time_wrong: bool = (0..self.site.nodes).any(|it| self.time_error_ms(it) > Some(TOLERANCE_MS));
        let ConnectionChecks { connections, services, .. } = &mut self.connection_checks;
        for (number, (history, connection)) in connections.iter_mut().zip(&self.connections).enumerate() {
            let is_doubtful: bool = now <= services[connection.service as usize].doubtful_until;
            history.may_have_ended |= is_doubtful && !is_kept(connection);
            history.has_met_wrong_time |= is_time_wrong;
            for (node, (copy, state)) in history.copies.iter_mut().zip(states[number]).enumerate() {
                if state.is_some() != copy.has_session.since.is_some() {
                    self.world.log(Some(number), || format!("node {} has the session: {state:?}", node + 1));
                }
                if state.is_some() && copy.has_session.since.is_none() {
                    copy.got_session_at = now;
                    // A session that returns from a peer no longer shows who forwarded it.
                    copy.is_last_forwarder.since.take_if(|_| copy.has_session.held_at.is_some());
                }
                let denies = |it: u32| !self.consensus.timetable(it).permits(connection.service, now);
                history.was_denied_by_outdated_node |= state.is_some()
                    && !is_kept(connection)
                    && self.daemons[node].enforced_revision().is_some_and(denies);
                copy.has_session.update(state.is_some(), now);
                copy.must_keep |= matches!(state, Some(State::Established | State::Replied));
            }
        }
    }

    fn check_sessions_stay(&mut self, number: usize) -> Result<(), SessionViolation> {
        let (now, connection) = (self.now, &self.connections[number]);
        for node in 0..self.site.nodes {
            let history: &mut ConnectionHistory = &mut self.connection_checks.connections[number];
            if !history.must_survive()
                || !history.copies[node].must_keep
                || history.copies[node].has_session.since.is_some()
            {
                continue;
            }
            let times = now - TOLERANCE_MS..=now + TOLERANCE_MS;
            let denies = |revision: u32| {
                self.consensus
                    .timetable(revision)
                    .first_time(connection.service, false, times.clone())
                    .is_some()
            };
            if is_kept(connection) || !self.daemons[node].revisions_since(now - REACTION_MS).any(denies) {
                return violation(
                    number,
                    connection,
                    format!("node {} loses a session that it permits", node + 1),
                );
            }
            history.copies[node].must_keep = false;
        }
        Ok(())
    }

    fn check_works_through_all_nodes(&mut self, number: usize) -> Result<(), SessionViolation> {
        let repaired_at: i64 = self.connection_checks.is_all_repaired.start();
        let history: &mut ConnectionHistory = &mut self.connection_checks.connections[number];
        let connection: &Connection = &self.connections[number];
        // A test would make a younger connection less idle, for no gain.
        if !history.must_survive()
            || self.now < repaired_at + RETURN_MS
            || connection.opened_at > Some(repaired_at)
        {
            return Ok(());
        }
        let Some(node) = (0..self.site.nodes).find(|it| history.copies[*it].reached_client_at < repaired_at)
        else {
            self.counts.connections_outlasting_old_policy +=
                u64::from(std::mem::take(&mut history.was_denied_by_outdated_node));
            return Ok(());
        };
        if self.now > repaired_at + RETURN_DEADLINE_MS {
            return violation(
                number,
                connection,
                format!("a permitted connection does not work through node {}", node + 1),
            );
        }
        self.connection_checks.has_untested_connections = true;
        self.send_via(node, number, connection.test_packet());
        Ok(())
    }

    fn check_edge_took_effect(&mut self, number: usize) -> Result<(), SessionViolation> {
        let (now, checks, connection) = (self.now, &mut self.connection_checks, &self.connections[number]);
        let (service, history) =
            (&checks.services[connection.service as usize], &mut checks.connections[number]);
        let denied_at: i64 = service.is_denied.start();
        if now < denied_at + EDGE_DEADLINE_MS || is_kept(connection) {
            return Ok(());
        }
        // A change of the policy ends connections silently, and only pauses them while a rollback would save them.
        let is_edge: bool = service.edges_changed_at + TOLERANCE_MS <= denied_at;
        let change_is_final_since: i64 = service.may_be_rolled_back.held_at.unwrap_or(0);
        let is_owed_resets: bool = connection.kind != Kind::Udp
            && !history.has_met_wrong_time
            && is_edge
            && connection.opened_at.is_some_and(|it| it + REPLICATION_MS + ACCURATE_MS < denied_at);
        for (node, (state, copy)) in checks.nodes.iter().zip(&history.copies).enumerate() {
            let may_reset_since: i64 = match self.site.groups {
                _ if connection.kind == Kind::Udp => 0,
                0 => state.has_quorum.start().min(copy.is_last_forwarder.start()),
                _ => state.has_quorum_or_is_active.start(),
            };
            let able_since: i64 = may_reset_since.max(state.is_sound.start());
            let has_seen_edge: bool = is_edge && copy.got_session_at < denied_at;
            let due_since: i64 = able_since.max(if has_seen_edge { 0 } else { change_is_final_since });
            if now >= due_since.max(copy.has_session.start()) + EDGE_DEADLINE_MS {
                return violation(
                    number,
                    connection,
                    format!("node {} keeps a session that the time denies", node + 1),
                );
            }
            // An end ignores a reset with an outdated sequence number, and its answer must then find a node.
            let routed_since: i64 =
                if connection.carries_data() { checks.are_routes_sound.start() } else { 0 };
            for end in (0..2).filter(|_| is_owed_resets) {
                let since: i64 = able_since.max(routed_since).max(state.has_cable[end].start());
                let had_session: bool = has_seen_edge
                    && copy.has_session.held_at >= Some((since + REACTION_MS).max(denied_at - REACTION_MS));
                if !had_session || now < since + EDGE_DEADLINE_MS {
                    continue;
                } else if !connection.is_reset[end] {
                    let name: &str = ["client", "server"][end];
                    return violation(
                        number,
                        connection,
                        format!("the {name} gets no reset, although node {} reaches it", node + 1),
                    );
                }
                self.counts.edge_resets_checked +=
                    u64::from(!std::mem::replace(&mut history.is_reset_counted[end], true));
            }
        }
        Ok(())
    }
}
