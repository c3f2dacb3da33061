//! Invariants of the session simulation. Some hold at all times, some only in the calm phase after faults
//! have been repaired, and some once the nodes have converged.

use super::flows::FlowKind;
use super::frame::{SimSegment, ends_of};
use super::oracle::{BrokenSessionRule, SLACK};
use super::world::SessionWorld;
use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{Happened, SessionEvent, SessionFilter, SessionView};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::SessionId;
use tidegate_dataplane::session::{EndReason, State};

/// With fewer tombstones than this, nodes are not required to remember that a session ended.
const TOMBSTONES_MIN: u32 = 1_024;
/// The time after which a flow that started in the calm phase must be known on all nodes, in microseconds.
const SETTLED: u64 = 500_000;
/// The time within which a session that is used again after its timeout must be refreshed on all nodes or
/// removed, in microseconds.
pub(super) const REVIVED: u64 = 3_000_000;

impl SessionWorld {
    /// Records and checks a session event from the node at index `place`.
    pub(super) fn event(
        &mut self,
        place: usize,
        me: Boot,
        event: &SessionEvent,
    ) -> Result<(), BrokenSessionRule> {
        let flow = ends_of(&event.tuple).and_then(|ends| self.by_ends.get(&ends).copied());
        let now = self.time.now;
        match event.what {
            Happened::Created if (event.id.origin, event.id.boot) == (me.node, me.boot) => {
                self.counts.sessions += 1;
                self.tell(flow, || format!("node {}: {} begins", place + 1, event.id));
                let partitioned = (0..self.places.len()).filter(|other| !self.net.is_whole(place, *other));
                self.oracle.created(event.id, flow, place, partitioned.collect());
                let Some(flow) = flow else { return Ok(()) };
                if self.oracle.solid.contains(&flow)
                    && self.flows[flow].lives == 1
                    && self.is_calm()
                    && self.is_alive(flow)
                {
                    let what = format!("node {} made {} anew for a live session", place + 1, event.id);
                    return Err(BrokenSessionRule { what, flow: Some(flow) });
                }
                self.oracle.begun.insert(flow, now);
            }
            Happened::Created => {}
            Happened::Changed { from } => {
                let to = event.state;
                self.tell(flow, || format!("node {}: {} {from:?} to {to:?}", place + 1, event.id));
            }
            Happened::Ended(reason) => {
                self.tell(flow, || format!("node {}: {} ends, {reason:?}", place + 1, event.id));
                self.counts.ends += 1;
                let life = self.oracle.sessions.entry(event.id).or_default();
                life.ends.insert(me, (reason, now));
                if let Some(flow) = flow {
                    return self.ended(place, flow, event, reason);
                }
            }
        }
        Ok(())
    }

    fn ended(
        &mut self,
        place: usize,
        flow: usize,
        event: &SessionEvent,
        reason: EndReason,
    ) -> Result<(), BrokenSessionRule> {
        let now = self.time.now;
        // The policy denies only `Shifty` flows, so any other denial is a NAT tuple collision.
        let is_displaced = reason == EndReason::Denied && self.flows[flow].kind != FlowKind::Shifty;
        // During a partition, each side may have had its own active node for the NAT address.
        let is_after_cut = self.plan.holds && !self.is_calm();
        if is_displaced && !self.oracle.was_blind && !is_after_cut {
            let what =
                format!("node {} ended {}: a later session leaves with the same ends", place + 1, event.id);
            return Err(BrokenSessionRule { what, flow: Some(flow) });
        }
        if reason.is_final() {
            self.counts.final_ends += 1;
            self.counts.displaced += u64::from(is_displaced);
            self.oracle.finals.insert(flow, now);
            self.oracle.last.retain(|(f, _), _| *f != flow);
            self.oracle.solid.remove(&flow);
            return Ok(());
        }
        self.counts.aged += 1;
        if self.flows[flow].kind.is_tcp() && event.state != State::Established {
            self.oracle.last.remove(&(flow, place));
            return Ok(());
        }
        let timeout = self.timeout_of(flow);
        // Packets that this node forwarded always count. Those of other nodes count only once replication is
        // known to work.
        let seen = match self.is_calm() && self.oracle.solid.contains(&flow) {
            true => self.oracle.last_of(flow),
            false => self.oracle.last.get(&(flow, place)).copied(),
        };
        match seen.map(|at| now - at) {
            Some(idle) if idle + SLACK < timeout => {
                let (number, id) = (place + 1, event.id);
                let what =
                    format!("node {number} aged {id} {} ms after a packet of it was forwarded", idle / 1_000);
                Err(BrokenSessionRule { what, flow: Some(flow) })
            }
            _ => Ok(()),
        }
    }

    /// Returns the shortest timeout that the flow's session can have now, in microseconds. Returns 0 if
    /// packets may not keep the session alive, as when it is closing.
    pub(super) fn timeout_of(&self, flow: usize) -> u64 {
        // A reopened flow may still use the session of its previous connection until that session ends.
        let revived = self.oracle.revived.get(&flow).is_some_and(|at| at + REVIVED > self.time.now);
        if revived || !self.oracle.begun.contains_key(&flow) {
            return 0;
        }
        let flow = &self.flows[flow];
        if flow.kind.is_tcp() && !flow.is_connected() { 0 } else { flow.kind.timeout() }
    }

    /// Checks a packet drop. In the calm phase, a node must not drop packets of a live, replicated session.
    pub(super) fn dropped(
        &mut self,
        flow: usize,
        place: usize,
        reason: DropReason,
        segment: &SimSegment,
    ) -> Result<(), BrokenSessionRule> {
        self.counts.packets_dropped += 1;
        let denied = self.flows[flow].kind == FlowKind::Shifty && self.denying[self.revision as usize];
        if !self.is_calm() || !self.is_settled(flow) || !self.is_alive(flow) || denied {
            return Ok(());
        }
        if reason == DropReason::TcpOutOfWindow {
            // Window updates from packets that another node forwarded take time to arrive.
            self.counts.out_of_window += 1;
            return Ok(());
        }
        let what = format!("node {} dropped a packet of a live session: {reason:?}, {segment:?}", place + 1);
        Err(BrokenSessionRule { what, flow: Some(flow) })
    }

    pub(super) fn is_alive(&self, flow: usize) -> bool {
        let idle = self.oracle.last_of(flow).map(|at| self.time.now - at);
        idle.is_some_and(|idle| idle + SLACK < self.timeout_of(flow))
    }

    /// Returns true if every node must have the flow's session by now.
    pub(super) fn is_settled(&self, flow: usize) -> bool {
        let begun = self.oracle.begun.get(&flow).copied();
        let in_calm = begun
            .is_some_and(|at| self.calm_since.is_some_and(|calm| at > calm) && at + SETTLED < self.time.now);
        self.oracle.solid.contains(&flow) || in_calm
    }

    /// Returns true if all faults were repaired long enough ago to have no remaining effect.
    pub(super) fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    /// Records that a host's connection was reset or timed out. In the calm phase, this is a violation for a
    /// flow that all nodes should know.
    pub(super) fn failed(&mut self, flow: usize, how: &str) -> Result<(), BrokenSessionRule> {
        self.counts.failures += 1;
        self.tell(Some(flow), || format!("flow {flow}: a host {how}"));
        let began_in_calm =
            matches!((self.oracle.begun.get(&flow), self.calm_since), (Some(at), Some(calm)) if *at > calm);
        let counts = self.oracle.solid.contains(&flow) || began_in_calm;
        if self.is_calm() && counts && !self.flows[flow].is_confused() {
            return Err(BrokenSessionRule { what: format!("in calm, a host {how}"), flow: Some(flow) });
        }
        Ok(())
    }

    /// Returns the node's sessions, sorted by ID.
    pub(super) fn sessions_of(&self, place: usize) -> Vec<SessionView> {
        let Some(node) = self.places[place].node.as_ref() else { return Vec::new() };
        let (now, mut out) = (node.clock(self.time.now), Vec::new());
        for worker in &node.workers {
            let mut cursor = Some(0);
            while let Some(at) = cursor {
                cursor = worker.engine.book.list(at, 4_096, &SessionFilter::default(), now, &mut out);
            }
        }
        out.sort_unstable_by_key(|s| s.id);
        out
    }

    /// Returns the sessions that are expired or about to expire on any node. Nodes remove them at slightly
    /// different times.
    fn expiring(&self) -> BTreeSet<SessionId> {
        // A session that is used again after its timeout can be briefly present on one node and absent on
        // another.
        let flow = |s: &SessionView| self.by_ends.get(&ends_of(&s.wings[0].tuple)?).copied();
        let late = |f: usize| self.oracle.revived.get(&f).is_some_and(|at| at + REVIVED > self.time.now);
        let soon = |s: &SessionView| {
            s.remaining_ms.is_some_and(|ms| ms < SLACK / 1_000) || flow(s).is_some_and(late)
        };
        let places = self.running().into_iter().flat_map(|p| self.sessions_of(p));
        places.filter(soon).map(|s| s.id).collect()
    }

    /// Returns, for each of the node's sessions, a description of the fields that must be equal on all nodes.
    fn picture(&self, place: usize) -> BTreeMap<SessionId, String> {
        let Some(node) = self.places[place].node.as_ref() else { return BTreeMap::new() };
        let shown = |s: &SessionView| {
            let zones = s.wings.map(|w| node.names.zone_name(w.zone).to_owned());
            let bits = s.wings.map(|w| w.facts.bits & 0x3f);
            format!("{:?} zones {zones:?} {:?} facts {bits:?}", s.wings[0].tuple, s.state)
        };
        self.sessions_of(place).iter().map(|s| (s.id, shown(s))).collect()
    }

    /// Checks that all nodes have the same sessions, and that none has a session that ended permanently.
    pub(super) fn agreed(&mut self) -> Result<(), BrokenSessionRule> {
        let running = self.running();
        let expiring = self.expiring();
        let mut pictures: Vec<_> = running.iter().map(|p| self.picture(*p)).collect();
        pictures.iter_mut().for_each(|p| p.retain(|id, _| !expiring.contains(id)));
        let flow_of =
            |world: &SessionWorld, id: &SessionId| world.oracle.sessions.get(id).and_then(|l| l.flow);
        for (place, picture) in running.iter().zip(&pictures) {
            let number = place + 1;
            for id in picture.keys() {
                if let Some((boot, reason)) = self.oracle.final_end(*id) {
                    let what =
                        format!("node {number} holds {id}, which node {} has ended: {reason:?}", boot.node);
                    return Err(BrokenSessionRule { what, flow: flow_of(self, id) });
                }
            }
            for (other, theirs) in running.iter().zip(&pictures) {
                let lacking = picture.iter().find(|(id, shown)| theirs.get(id) != Some(shown));
                if let Some((id, shown)) = lacking {
                    let what = format!(
                        "node {number} holds {id}: {shown}; node {} {}",
                        other + 1,
                        theirs.get(id).map_or("lacks it".to_owned(), |t| format!("has {t}"))
                    );
                    return Err(BrokenSessionRule { what, flow: flow_of(self, id) });
                }
            }
        }
        self.counts.sessions_compared += pictures.first().map_or(0, |p| p.len() as u64);
        Ok(())
    }

    /// Checks that a connection closed by both hosts is not established on any node once the nodes have been
    /// connected for a while, regardless of which node forwarded the last packets.
    pub(super) fn closed_is_closed(&mut self) -> Result<(), BrokenSessionRule> {
        // With few tombstones, nodes soon forget how a connection ended.
        if self.plan.tombstones < TOMBSTONES_MIN {
            return Ok(());
        }
        let mut lingering = BTreeSet::new();
        for place in self.running() {
            for session in self.sessions_of(place).iter().filter(|s| s.state == State::Established) {
                let flow = ends_of(&session.wings[0].tuple).and_then(|ends| self.by_ends.get(&ends).copied());
                // Skip flows that were reopened with the same ports. Nodes that missed the reopening mistake
                // them for the earlier connection.
                let flow = flow.filter(|flow| self.flows[*flow].lives == 1);
                let closed = flow.and_then(|flow| self.oracle.closed.get(&flow));
                if closed.is_none_or(|at| at + SETTLED > self.time.now) {
                    continue;
                }
                // docs/reference/limits.md: the connection began on both sides of a partition and closed on one.
                if self.oracle.was_duplicated_by_partition(session.id) {
                    continue;
                }
                if self.oracle.lingering.contains(&session.id) {
                    let what = format!(
                        "node {} goes on with {}, which both hosts have closed",
                        place + 1,
                        session.id
                    );
                    return Err(BrokenSessionRule { what, flow });
                }
                lingering.insert(session.id);
            }
        }
        self.oracle.lingering = lingering;
        Ok(())
    }

    /// Records in `oracle.solid` the flows whose sessions are on all nodes. These flows must keep working
    /// from now on.
    pub(super) fn solidify(&mut self) {
        let Some(place) = self.running().first().copied() else { return };
        let expiring = self.expiring();
        let held = self.sessions_of(place);
        let flow = |s: &SessionView| self.by_ends.get(&ends_of(&s.wings[0].tuple)?).copied();
        // A closed session with the flow's tuple says nothing about the next connection on that tuple.
        let stands =
            |s: &&SessionView| matches!(s.state, State::OneWay | State::Replied | State::Established);
        // If two nodes created a session for the same translated connection, one loses its NAT mapping. That
        // session remains but forwards nothing.
        let passes = |flow: &usize| {
            let last = self.oracle.last_of(*flow);
            last.is_some_and(|at| at + self.flows[*flow].kind.timeout() > self.time.now)
        };
        self.oracle.solid = held
            .iter()
            .filter(|s| stands(s) && !expiring.contains(&s.id))
            .filter_map(flow)
            .filter(passes)
            .filter(|f| self.flows[*f].kind != FlowKind::Both || self.flows[*f].is_connected())
            .collect();
    }
}
