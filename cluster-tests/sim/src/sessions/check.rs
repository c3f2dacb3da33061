//! What must hold at every moment, in calm, and when all nodes have come to agree.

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

/// With fewer tombstones nodes are not held to what they knew of an end.
const TOMBSTONES_MIN: u32 = 1_024;
/// From then on a flow that began in calm is known everywhere.
const SETTLED: u64 = 500_000;
/// By then one that was used again after its timeout is either known everywhere to be used, or gone.
pub(super) const REVIVED: u64 = 3_000_000;

impl SessionWorld {
    /// Something happened to a session on a node.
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
        // Policy denies nothing else.
        let is_displaced = reason == EndReason::Denied && self.flows[flow].kind != FlowKind::Shifty;
        // On both sides of a cut a node may have had the address for itself.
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
        // What it saw itself counts always; what others saw, once they could tell.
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

    /// The shortest timeout that a flow's session may have now: a closing one is not kept by its packets.
    pub(super) fn timeout_of(&self, flow: usize) -> u64 {
        // One that opens again may run in the session of its life before, until that is over.
        let revived = self.oracle.revived.get(&flow).is_some_and(|at| at + REVIVED > self.time.now);
        if revived || !self.oracle.begun.contains_key(&flow) {
            return 0;
        }
        let flow = &self.flows[flow];
        if flow.kind.is_tcp() && !flow.is_connected() { 0 } else { flow.kind.timeout() }
    }

    /// A node dropped a packet of a flow.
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
            // What another node forwarded is not known here at once.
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

    /// Whether every node must know a flow's session by now.
    pub(super) fn is_settled(&self, flow: usize) -> bool {
        let begun = self.oracle.begun.get(&flow).copied();
        let in_calm = begun
            .is_some_and(|at| self.calm_since.is_some_and(|calm| at > calm) && at + SETTLED < self.time.now);
        self.oracle.solid.contains(&flow) || in_calm
    }

    /// Whether nothing is broken, and was not for so long that nothing of it may be felt any more.
    pub(super) fn is_calm(&self) -> bool {
        self.calm_since.is_some()
    }

    /// A host was told that its connection is reset, or gave up.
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

    /// Sessions of a node, by identity.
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

    /// Sessions that are about to age, or wait for it, on any node: one node is a little earlier than another.
    fn expiring(&self) -> BTreeSet<SessionId> {
        // What is used again behind its timeout is gone on one node and back on another for a while.
        let flow = |s: &SessionView| self.by_ends.get(&ends_of(&s.wings[0].tuple)?).copied();
        let late = |f: usize| self.oracle.revived.get(&f).is_some_and(|at| at + REVIVED > self.time.now);
        let soon = |s: &SessionView| {
            s.remaining_ms.is_some_and(|ms| ms < SLACK / 1_000) || flow(s).is_some_and(late)
        };
        let places = self.running().into_iter().flat_map(|p| self.sessions_of(p));
        places.filter(soon).map(|s| s.id).collect()
    }

    /// What a session is to be everywhere the same.
    fn picture(&self, place: usize) -> BTreeMap<SessionId, String> {
        let Some(node) = self.places[place].node.as_ref() else { return BTreeMap::new() };
        let shown = |s: &SessionView| {
            let zones = s.wings.map(|w| node.names.zone_name(w.zone).to_owned());
            let bits = s.wings.map(|w| w.facts.bits & 0x3f);
            format!("{:?} zones {zones:?} {:?} facts {bits:?}", s.wings[0].tuple, s.state)
        };
        self.sessions_of(place).iter().map(|s| (s.id, shown(s))).collect()
    }

    /// Whether all nodes hold the same, and nothing that has ended for good.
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

    /// What both hosts have closed stands nowhere, once all nodes have heard each other for a while: whoever forwarded the
    /// last packets.
    pub(super) fn closed_is_closed(&mut self) -> Result<(), BrokenSessionRule> {
        // Where few tombstones have room, how a connection ended is soon forgotten.
        if self.plan.tombstones < TOMBSTONES_MIN {
            return Ok(());
        }
        let mut lingering = BTreeSet::new();
        for place in self.running() {
            for session in self.sessions_of(place).iter().filter(|s| s.state == State::Established) {
                let flow = ends_of(&session.wings[0].tuple).and_then(|ends| self.by_ends.get(&ends).copied());
                // Where one was opened again with the same ports, nodes that missed that take it for the one before.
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

    /// The flows whose sessions all nodes hold are solid from here on.
    pub(super) fn solidify(&mut self) {
        let Some(place) = self.running().first().copied() else { return };
        let expiring = self.expiring();
        let held = self.sessions_of(place);
        let flow = |s: &SessionView| self.by_ends.get(&ends_of(&s.wings[0].tuple)?).copied();
        // A closed one that still has a flow's tuple says nothing of the connection that follows it.
        let stands =
            |s: &&SessionView| matches!(s.state, State::OneWay | State::Replied | State::Established);
        // Of two births of a translated connection one lost its outside ends: its session stands, and nothing passes.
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
