//! Single faults that outlast timeouts and tombstones. The cluster has no other fault meanwhile, so the
//! connections that must survive are known.

use super::flows::FlowKind;
use super::oracle::SessionViolation;
use super::plan::LongFault;
use super::routing::SimRouting;
use super::world::{SessionSimEvent, SessionWorld};

/// The nodes involved in a long fault, by index.
#[derive(Clone, Copy, Debug)]
struct Roles {
    /// Creates the sessions. It may also have one of the other roles.
    origin: usize,
    /// Forwards the connections during the fault.
    forwarder: usize,
    /// Suffers the fault.
    faulty: usize,
}

impl SessionWorld {
    /// Runs a long fault and its repair. Call this only after the nodes have converged.
    pub(super) fn run_long_fault(&mut self, fault: LongFault) -> Result<(), SessionViolation> {
        let nodes: usize = self.machines.len();
        // With a virtual address, the first node is the active node.
        let forwarder: usize =
            if self.plan.has_virtual_nat_address { 0 } else { self.rng.range(0, nodes as u64) as usize };
        let origin_offset: usize =
            if fault == LongFault::SingleLink { 2 } else { self.rng.range(0, 3) as usize };
        let roles =
            Roles { origin: (forwarder + origin_offset) % nodes, forwarder, faulty: (forwarder + 1) % nodes };
        self.log(None, || format!("{fault:?}, {roles:?}"));
        self.counts.long_faults += 1;
        self.is_in_long_fault = true;
        match fault {
            LongFault::OutdatedPolicy => self.roll_back_on_isolated_node(roles)?,
            LongFault::AgeingOnOneNode => {
                self.start_protected_flows(roles, &[FlowKind::TcpIdle, FlowKind::TcpBusy])?;
                self.cut_off(roles.faulty, 0..nodes);
                self.set_aggressive_ageing(roles.faulty, true);
                let ended_before: u64 = self.ended_session_count(roles.faulty);
                // A replica with the long timeout has a grace period of more than 30 s.
                self.run_for_ms(39_000)?;
                // docs/reference/limits.md: the owner has forgotten that it only aged these connections.
                let ended: u64 = self.ended_session_count(roles.faulty) - ended_before;
                if roles.origin == roles.faulty && ended > self.plan.tombstone_capacity.into() {
                    self.oracle
                        .protected_sessions
                        .retain(|flow, _| self.flows[*flow].kind != FlowKind::TcpIdle);
                }
            }
            LongFault::ForgottenTombstones => self.overflow_tombstones(roles)?,
            LongFault::SingleLink => {
                self.start_protected_flows(roles, &[FlowKind::TcpIdle, FlowKind::TcpBusy])?;
                self.cut_off(roles.faulty, forwarder..forwarder + 1);
                self.run_for_ms(9_000)?;
            }
            LongFault::ReroutedDownload => {
                self.start_protected_flows(Roles { origin: forwarder, ..roles }, &[FlowKind::TcpBulk])?;
                self.routing = match self.rng.chance_per_mille(500) {
                    true => SimRouting::Asymmetric(forwarder, roles.faulty),
                    false => SimRouting::Asymmetric(roles.faulty, forwarder),
                };
                self.oracle.protected_sessions.clear();
                self.run_for_ms(2_000)?;
                self.close_flows(|_| true);
                self.run_for_ms(1_000)?;
            }
        }
        self.repair_all()?;
        self.run_until_converged()?;
        self.is_in_long_fault = false;
        self.check_protected_sessions_survived()
    }

    fn roll_back_on_isolated_node(&mut self, roles: Roles) -> Result<(), SessionViolation> {
        // No node activates the denying revision, until the isolated node falls back to it.
        self.revision_denies.extend([true, false]);
        self.revision += 2;
        (0..self.machines.len()).try_for_each(|node| self.activate_policy(node, self.revision))?;
        self.start_protected_flows(roles, &[FlowKind::UdpSometimesDenied, FlowKind::TcpIdle])?;
        self.cut_off(roles.faulty, 0..self.machines.len());
        self.run_for_ms(1_000)?;
        if let Some(node) = &mut self.machines[roles.faulty].node {
            node.set_policy(self.revision - 1, true)?;
        }
        self.run_for_ms(2_000)?;
        let when: u64 = self.time.now + self.rng.range(1, 2_000_000);
        self.time.schedule(when, SessionSimEvent::ActivatePolicy(roles.faulty, self.revision));
        Ok(())
    }

    fn overflow_tombstones(&mut self, roles: Roles) -> Result<(), SessionViolation> {
        self.start_protected_flows(roles, &[FlowKind::TcpIdle, FlowKind::TcpBusy])?;
        self.cut_off(roles.faulty, 0..self.machines.len());
        self.close_flows(|flow| flow.is_multiple_of(2));
        self.run_for_ms(9_000)?;
        for _ in 0..8 {
            for node in [roles.forwarder, roles.faulty].repeat(80) {
                let flow: usize = self.flows.len();
                self.start_flow(FlowKind::UdpShort);
                self.flows[flow].fixed_node = Some(node);
            }
            self.run_for_ms(10)?;
            self.flows.iter_mut().filter(|flow| flow.fixed_node.is_some()).for_each(|flow| flow.abandon());
            self.clear_sessions(FlowKind::UdpShort, None)?;
            self.run_for_ms(500)?;
        }
        Ok(())
    }

    /// Returns how many sessions a node has ended since its start.
    fn ended_session_count(&self, node: usize) -> u64 {
        let workers = self.machines[node].node.iter().flat_map(|node| &node.workers);
        workers.flat_map(|it| it.engine.shard_state.counters().sessions_ended_by_reason).sum()
    }

    /// Starts flows on the origin, moves all traffic to the forwarder, and records that their sessions must
    /// survive.
    fn start_protected_flows(&mut self, roles: Roles, kinds: &[FlowKind]) -> Result<(), SessionViolation> {
        self.routing = SimRouting::Single(roles.origin);
        let first: usize = self.flows.len();
        kinds.iter().flat_map(|kind| [*kind; 6]).for_each(|kind| self.start_flow(kind));
        let started = first..self.flows.len();
        self.run_for_ms(300)?;
        self.routing = SimRouting::Single(roles.forwarder);
        self.run_for_ms(2_500)?;
        let sessions =
            self.sessions_by_flow(roles.forwarder).into_iter().filter(|(flow, _)| started.contains(flow));
        self.oracle.protected_sessions = sessions.map(|(flow, session)| (flow, session.id)).collect();
        Ok(())
    }

    /// Closes the selected connections among those with the long timeout.
    fn close_flows(&mut self, is_selected: impl Fn(usize) -> bool) {
        for (index, flow) in self.flows.iter_mut().enumerate() {
            if flow.kind.has_long_timeout() && is_selected(index) {
                flow.stop();
                self.oracle.protected_sessions.remove(&index);
            }
        }
    }

    /// Cuts the links between a node and `others` until `repair_all`.
    pub(super) fn cut_off(&mut self, node: usize, others: std::ops::Range<usize>) {
        self.cut_paths(
            others.filter(|other| *other != node).flat_map(|other| [(node, other), (other, node)]).collect(),
        );
        self.latest_fault_id += 1;
    }

    pub(super) fn run_for_ms(&mut self, ms: u64) -> Result<(), SessionViolation> {
        self.run_until(self.time.now + ms * 1_000)
    }
}
