//! Invariants of the session simulation. Some hold at all times, some only in the calm phase after faults
//! have been repaired, and some once the nodes have converged.

use super::flows::FlowKind;
use super::frame::{SimSegment, flow_tuple};
use super::numbered_connections::FIRST_CLIENT_PORT;
use super::oracle::{SessionViolation, TIMING_TOLERANCE_US};
use super::world::SessionWorld;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::addr::{Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{SessionEvent, SessionEventKind, SessionFilter, SessionSnapshot};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};

/// With fewer tombstones than this, a resync may not carry all deletions.
const MIN_TOMBSTONES: u32 = 1_024;
/// The time after which a flow that started in the calm phase must be known on all nodes, in microseconds.
const REPLICATION_DEADLINE_US: u64 = 500_000;
/// The time within which a session that is used again after its timeout must be refreshed on all nodes or
/// removed, in microseconds.
pub(super) const REVIVAL_GRACE_US: u64 = 3_000_000;

impl SessionWorld {
    /// Returns the number of the flow whose client sends packets with a session's original `tuple`.
    pub(super) fn flow_of(&self, tuple: &Tuple) -> Option<usize> {
        self.flows_by_tuple.get(&flow_tuple(tuple)).copied()
    }

    /// Records and checks a session event from the node at index `node_index`.
    pub(super) fn on_session_event(
        &mut self,
        node_index: usize,
        incarnation: NodeIncarnation,
        event: &SessionEvent,
    ) -> Result<(), SessionViolation> {
        if self.unchecked_frames.is_some() {
            if let Some(number) = event.tuple.src_port.checked_sub(FIRST_CLIENT_PORT) {
                self.log(Some(number.into()), || format!("node {}: {:?}", node_index + 1, event.kind));
            }
            return Ok(());
        }
        let flow = self.flow_of(&event.tuple);
        let now = self.time.now;
        match event.kind {
            SessionEventKind::Created
                if (event.id.origin_node, event.id.incarnation)
                    == (incarnation.node, incarnation.incarnation) =>
            {
                let has_public_source: bool = event
                    .nat_endpoints
                    .is_some_and(|it| it.tuple(event.tuple.protocol).src != event.tuple.src);
                // A reopened TCP connection inherits its port, and allocates none.
                if has_public_source
                    && event.tuple.protocol == proto::UDP
                    && self.machines[node_index].node.as_ref().is_some_and(|it| !it.peer_links.was_in_sync)
                {
                    let message = format!("{} got a NAT port before its node was in sync", event.id);
                    return Err(SessionViolation { message, flow });
                }
                self.counts.sessions_created += 1;
                self.log(flow, || format!("node {}: {} begins", node_index + 1, event.id));
                let partitioned =
                    (0..self.machines.len()).filter(|other| !self.net.is_reachable(node_index, *other));
                self.oracle.record_created(event.id, flow, node_index, partitioned.collect());
                let Some(flow) = flow else { return Ok(()) };
                self.uplink_oracle.record_created(flow);
                if self.oracle.replicated_flows.contains(&flow)
                    && self.flows[flow].connection_number == 1
                    && self.is_calm()
                    && self.is_flow_alive(flow)
                {
                    let message =
                        format!("node {} made {} anew for a live session", node_index + 1, event.id);
                    return Err(SessionViolation { message, flow: Some(flow) });
                }
                self.oracle.created_at.insert(flow, now);
            }
            SessionEventKind::Created => {}
            SessionEventKind::StateChanged { from } => {
                let to = event.state;
                self.log(flow, || format!("node {}: {} {from:?} to {to:?}", node_index + 1, event.id));
            }
            SessionEventKind::Ended(reason) => {
                self.log(flow, || format!("node {}: {} ends, {reason:?}", node_index + 1, event.id));
                self.counts.sessions_ended += 1;
                let history = self.oracle.sessions.entry(event.id).or_default();
                history.ended_by.insert(incarnation, (reason, now));
                if let Some(flow) = flow {
                    self.check_displacement(flow, event, reason)?;
                    return self.on_session_ended(node_index, flow, event, reason);
                }
            }
        }
        Ok(())
    }

    fn on_session_ended(
        &mut self,
        node_index: usize,
        flow: usize,
        event: &SessionEvent,
        reason: EndReason,
    ) -> Result<(), SessionViolation> {
        let now = self.time.now;
        // A denial that the node's policy revision does not explain is a lost uplink or a NAT tuple collision.
        let revision: u32 = self.machines[node_index].node.as_ref().map_or(0, |node| node.revision);
        let is_displaced: bool = matches!(reason, EndReason::Denied | EndReason::PathChanged)
            && !(self.flows[flow].kind == FlowKind::UdpSometimesDenied
                && self.revision_denies[revision as usize])
            && !self.check_end_for_lost_uplink(node_index, flow, event)?;
        // During a partition, each side may have had its own active node for the NAT address.
        let may_follow_partition = self.plan.has_virtual_nat_address && !self.is_calm();
        // A long fault or aggressive ageing can free the tuple of a finished flow on only some of the nodes.
        let is_leftover: bool = (self.flows[flow].is_finished || self.oracle.closed_flows.contains(&flow))
            && (self.is_in_long_fault || self.counts.aggressive_ageing_periods > 0);
        if is_displaced && !is_leftover && !self.oracle.allocated_ports_unsynced && !may_follow_partition {
            let message = format!(
                "node {} ended {}: a later session leaves with the same ends",
                node_index + 1,
                event.id
            );
            return Err(SessionViolation { message, flow: Some(flow) });
        }
        if reason.overrides_newer_activity() {
            self.counts.permanent_deletions += 1;
            self.counts.nat_collisions += u64::from(is_displaced);
            self.oracle.final_end_at.insert(flow, now);
            self.oracle.last_forwarded.retain(|(f, _), _| *f != flow);
            self.oracle.replicated_flows.remove(&flow);
            return Ok(());
        }
        self.counts.sessions_expired += 1;
        if self.flows[flow].kind.is_tcp() && event.state != State::Established {
            self.oracle.last_forwarded.remove(&(flow, node_index));
            return Ok(());
        }
        let timeout = self.min_timeout_us(flow);
        // Packets that this node forwarded always count. Those of other nodes count only once replication is
        // known to work.
        let last_forwarded = match self.is_calm() && self.oracle.replicated_flows.contains(&flow) {
            true => self.oracle.last_forwarded_at(flow),
            false => self.oracle.last_forwarded.get(&(flow, node_index)).copied(),
        };
        match last_forwarded.map(|at| now - at) {
            Some(idle) if idle + TIMING_TOLERANCE_US < timeout => {
                let (node_id, id) = (node_index + 1, event.id);
                let message = format!(
                    "node {node_id} aged {id} {} ms after a packet of it was forwarded",
                    idle / 1_000
                );
                Err(SessionViolation { message, flow: Some(flow) })
            }
            _ => Ok(()),
        }
    }

    /// Returns the shortest timeout that the flow's session can have now, in microseconds. Returns 0 if
    /// packets may not keep the session alive, as when it is closing.
    pub(super) fn min_timeout_us(&self, flow: usize) -> u64 {
        // A reopened flow may still use the session of its previous connection until that session ends.
        let revived =
            self.oracle.revived_at.get(&flow).is_some_and(|at| at + REVIVAL_GRACE_US > self.time.now);
        if revived || !self.oracle.created_at.contains_key(&flow) {
            return 0;
        }
        let flow = &self.flows[flow];
        if flow.kind.is_tcp() && !flow.is_connected() { 0 } else { flow.kind.guaranteed_timeout_us() }
    }

    /// Checks a packet drop. In the calm phase, a node must not drop packets of a live, replicated session.
    pub(super) fn on_packet_dropped(
        &mut self,
        flow: usize,
        node_index: usize,
        reason: DropReason,
        segment: &SimSegment,
    ) -> Result<(), SessionViolation> {
        self.counts.packets_dropped += 1;
        if reason == DropReason::UplinkLost {
            self.check_uplink_lost_drop(node_index, flow)?;
        }
        if self.oracle.protected_sessions.contains_key(&flow) {
            let message: String = format!(
                "node {} dropped a packet of a connection that must survive: {reason:?}",
                node_index + 1
            );
            return Err(SessionViolation { message, flow: Some(flow) });
        }
        let denied = self.flows[flow].kind == FlowKind::UdpSometimesDenied
            && self.revision_denies[self.revision as usize];
        if !self.is_calm() || !self.must_be_replicated(flow) || !self.is_flow_alive(flow) || denied {
            return Ok(());
        }
        if reason == DropReason::TcpOutOfWindow {
            // Window updates from packets that another node forwarded take time to arrive.
            self.counts.out_of_window_drops += 1;
            return Ok(());
        }
        let message =
            format!("node {} dropped a packet of a live session: {reason:?}, {segment:?}", node_index + 1);
        Err(SessionViolation { message, flow: Some(flow) })
    }

    pub(super) fn is_flow_alive(&self, flow: usize) -> bool {
        let idle = self.oracle.last_forwarded_at(flow).map(|at| self.time.now - at);
        idle.is_some_and(|idle| idle + TIMING_TOLERANCE_US < self.min_timeout_us(flow))
    }

    /// Returns true if every node must have the flow's session by now.
    pub(super) fn must_be_replicated(&self, flow: usize) -> bool {
        let created_at = self.oracle.created_at.get(&flow).copied();
        let in_calm = created_at.is_some_and(|at| {
            self.calm_since.is_some_and(|calm_start| at > calm_start)
                && at + REPLICATION_DEADLINE_US < self.time.now
        });
        self.oracle.replicated_flows.contains(&flow) || in_calm
    }

    /// Returns true if all faults were repaired long enough ago to have no remaining effect.
    pub(super) fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    /// Records that a host's connection was reset or timed out. In the calm phase, this is a violation for a
    /// flow that all nodes should know.
    pub(super) fn on_connection_failed(
        &mut self,
        flow: usize,
        description: &str,
    ) -> Result<(), SessionViolation> {
        self.counts.connections_failed += 1;
        self.log(Some(flow), || format!("flow {flow}: a host {description}"));
        let began_in_calm = matches!((self.oracle.created_at.get(&flow), self.calm_since), (Some(at), Some(calm_start)) if *at > calm_start);
        let must_survive = self.oracle.replicated_flows.contains(&flow) || began_in_calm;
        if self.is_calm() && must_survive && !self.flows[flow].is_desynchronized() {
            return Err(SessionViolation {
                message: format!("in calm, a host {description}"),
                flow: Some(flow),
            });
        }
        Ok(())
    }

    /// Returns the node's sessions, sorted by ID.
    pub(super) fn node_sessions(&self, node_index: usize) -> Vec<SessionSnapshot> {
        self.matching_sessions(node_index, &SessionFilter::default())
    }

    pub(super) fn matching_sessions(
        &self,
        node_index: usize,
        filter: &SessionFilter,
    ) -> Vec<SessionSnapshot> {
        let Some(node) = self.machines[node_index].node.as_ref() else { return Vec::new() };
        let (now, mut out) = (node.clock(self.time.now), Vec::new());
        for worker in &node.workers {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                cursor =
                    worker.engine.shard_state.inspector().list_sessions(at, 4_096, filter, now, &mut out);
            }
        }
        out.sort_unstable_by_key(|s| s.id);
        out
    }

    /// Returns the sessions that are expired or about to expire on any node. Nodes remove them at slightly
    /// different times.
    fn expiring_sessions(&self) -> BTreeSet<SessionId> {
        // A session that is used again after its timeout can be briefly present on one node and absent on
        // another.
        let flow_of = |s: &SessionSnapshot| self.flow_of(&s.directions[0].tuple);
        let was_just_revived =
            |f: usize| self.oracle.revived_at.get(&f).is_some_and(|at| at + REVIVAL_GRACE_US > self.time.now);
        let is_expiring = |s: &SessionSnapshot| {
            s.remaining_ms.is_some_and(|ms| ms < TIMING_TOLERANCE_US / 1_000)
                || flow_of(s).is_some_and(was_just_revived)
        };
        let sessions = self.running_nodes().into_iter().flat_map(|p| self.node_sessions(p));
        sessions.filter(is_expiring).map(|s| s.id).collect()
    }

    /// Returns, for each of the node's sessions, the names and values of what must be equal on all nodes.
    pub(super) fn describe_sessions(
        &self,
        node_index: usize,
    ) -> BTreeMap<SessionId, [(&'static str, String); 3]> {
        let Some(node) = self.machines[node_index].node.as_ref() else { return BTreeMap::new() };
        let describe = |s: &SessionSnapshot| {
            let zones = s.directions.map(|direction| node.names.zone_name(direction.zone).to_owned());
            let flags = s.directions.map(|direction| direction.tcp_state.tcp_tracking_flags & 0x3f);
            let uplink: Option<PortId> = self
                .plan
                .uplinks
                .and(s.uplink_direction)
                .and_then(|direction| s.directions[direction].egress);
            [
                ("flow", format!("{:?} zones {zones:?}", s.directions[0].tuple)),
                ("state", format!("{:?} {flags:?}", s.state)),
                ("uplink", format!("{uplink:?}")),
            ]
        };
        self.node_sessions(node_index).iter().map(|s| (s.id, describe(s))).collect()
    }

    /// Checks that all nodes have the same sessions, and that none has a session that ended permanently.
    pub(super) fn check_tables_match(&mut self) -> Result<(), SessionViolation> {
        let running = self.running_nodes();
        let expiring = self.expiring_sessions();
        let mut tables: Vec<_> = running.iter().map(|p| self.describe_sessions(*p)).collect();
        tables.iter_mut().for_each(|p| p.retain(|id, _| !expiring.contains(id)));
        let flow_of =
            |world: &SessionWorld, id: &SessionId| world.oracle.sessions.get(id).and_then(|l| l.flow);
        for (node_index, table) in running.iter().zip(&tables) {
            let node_id = node_index + 1;
            for id in table.keys() {
                if let Some((ended_by, reason)) = self.oracle.final_end(*id) {
                    let message = format!(
                        "node {node_id} holds {id}, which node {} has ended: {reason:?}",
                        ended_by.node
                    );
                    return Err(SessionViolation { message, flow: flow_of(self, id) });
                }
            }
            for (other, other_table) in running.iter().zip(&tables) {
                let mismatch =
                    table.iter().find(|(id, description)| other_table.get(id) != Some(description));
                if let Some((id, description)) = mismatch {
                    let other_description = other_table.get(id);
                    let difference =
                        other_description.into_iter().flatten().find(|field| !description.contains(field));
                    let message = format!(
                        "nodes disagree on the {} of {id}: node {node_id} has {description:?}, node {} has {other_description:?}",
                        difference.map_or("existence", |(name, _)| name),
                        other + 1,
                    );
                    return Err(SessionViolation { message, flow: flow_of(self, id) });
                }
            }
        }
        self.counts.sessions_compared += tables.first().map_or(0, |p| p.len() as u64);
        Ok(())
    }

    /// Checks that a connection closed by both hosts is not established on any node once the nodes have been
    /// connected for a while, regardless of which node forwarded the last packets.
    pub(super) fn check_closed_connections(&mut self) -> Result<(), SessionViolation> {
        // With few tombstones, only a repair may bring the close to all nodes (`check_no_stale_sessions`).
        if self.plan.tombstone_capacity < MIN_TOMBSTONES {
            return Ok(());
        }
        let mut lingering = BTreeSet::new();
        for node_index in self.running_nodes() {
            for session in self.node_sessions(node_index).iter().filter(|s| s.state == State::Established) {
                let flow = self.flow_of(&session.directions[0].tuple);
                // Skip flows that were reopened with the same ports. Nodes that missed the reopening mistake
                // them for the earlier connection.
                let flow = flow.filter(|flow| self.flows[*flow].connection_number == 1);
                let flow = flow.filter(|flow| !self.oracle.closes_lost_in_crash.contains(flow));
                let closed_at = flow.and_then(|flow| self.oracle.closed_at.get(&flow));
                if closed_at.is_none_or(|at| at + REPLICATION_DEADLINE_US > self.time.now) {
                    continue;
                }
                // docs/reference/limits.md: the connection began on both sides of a partition and closed on one.
                if self.oracle.was_duplicated_by_partition(session.id) {
                    continue;
                }
                if self.oracle.still_established.contains(&session.id) {
                    let message = format!(
                        "node {} goes on with {}, which both hosts have closed",
                        node_index + 1,
                        session.id
                    );
                    return Err(SessionViolation { message, flow });
                }
                lingering.insert(session.id);
            }
        }
        self.oracle.still_established = lingering;
        Ok(())
    }

    /// Records in `oracle.replicated_flows` the flows whose sessions are on all nodes. These flows must keep working
    /// from now on.
    pub(super) fn record_replicated_flows(&mut self) {
        let Some(node_index) = self.running_nodes().first().copied() else { return };
        let expiring = self.expiring_sessions();
        let sessions = self.node_sessions(node_index);
        let flow_of = |s: &SessionSnapshot| self.flow_of(&s.directions[0].tuple);
        // A closed session with the flow's tuple says nothing about the next connection on that tuple.
        let is_open =
            |s: &&SessionSnapshot| matches!(s.state, State::OneWay | State::Replied | State::Established);
        // If two nodes created a session for the same translated connection, one loses its NAT mapping. That
        // session remains but forwards nothing.
        let is_forwarding = |flow: &usize| {
            let last = self.oracle.last_forwarded_at(*flow);
            last.is_some_and(|at| at + self.flows[*flow].kind.guaranteed_timeout_us() > self.time.now)
        };
        self.oracle.replicated_flows = sessions
            .iter()
            .filter(|s| is_open(s) && !expiring.contains(&s.id))
            .filter_map(flow_of)
            .filter(is_forwarding)
            .filter(|f| self.flows[*f].kind != FlowKind::TcpSimultaneousOpen || self.flows[*f].is_connected())
            .collect();
    }
}
