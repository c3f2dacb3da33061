//! The faults and their repairs, and an operator who changes the policy.

use super::ScheduleRun;
use super::timetable::{Service, Timetable};
use crate::sessions::oracle::SessionViolation;
use std::collections::BTreeSet;
use tidegate_test_support::SeededRng;

/// The cluster has formed by this time.
const FIRST_FAULT_MS: i64 = 6_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Partition,
    Crash,
    Stop,
    StopOfAllNodes,
    CableLoss,
    ClockStep,
    Switchover,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Repair {
    Heal,
    Start(usize),
    Cable(usize),
}

pub(super) struct Faults {
    /// Each run has only some kinds, so that they come often enough to combine.
    kinds: Vec<Fault>,
    next_fault_at: i64,
    next_change_at: i64,
    confirms_at: i64,
    repairs: Vec<(i64, Repair)>,
}

impl Faults {
    pub(super) fn random(rng: &mut SeededRng) -> Self {
        use Fault::*;
        let all = [Partition, Partition, Crash, Stop, StopOfAllNodes, CableLoss, ClockStep, Switchover];
        let kinds: Vec<Fault> = all.into_iter().filter(|_| rng.chance_per_mille(500)).collect();
        Faults {
            kinds,
            next_fault_at: FIRST_FAULT_MS,
            next_change_at: FIRST_FAULT_MS,
            confirms_at: 0,
            repairs: Vec::new(),
        }
    }

    fn is_pending(&self, repair: Repair) -> bool {
        self.repairs.iter().any(|(_, it)| *it == repair)
    }

    pub(super) fn are_all_repaired(&self) -> bool {
        self.repairs.is_empty()
    }
}

impl ScheduleRun<'_> {
    pub(super) fn disturb(&mut self) {
        if self.now < self.faults.next_fault_at {
            return;
        }
        self.faults.next_fault_at = self.now + self.random_ms(100, 10_000);
        let (member, node) = (self.random_index(self.site.members), self.random_index(self.site.nodes));
        match self.world.rng.pick(&self.faults.kinds).copied() {
            Some(Fault::Partition) => self.partition(member),
            Some(Fault::Crash) => self.stop_member(member, false),
            Some(Fault::Stop) => self.stop_member(node, true),
            Some(Fault::StopOfAllNodes) => (0..self.site.nodes).for_each(|it| self.stop_member(it, true)),
            Some(Fault::CableLoss) if self.plan_repair(Repair::Cable(node), 4_000, 15_000) => {
                let side: usize = self.random_index(2);
                self.site.has_cable[node][side] = false;
                self.counts.cables_lost += 1;
                self.world.log(None, || format!("node {} loses its cable to side {side}", node + 1));
            }
            Some(Fault::ClockStep) => {
                if let Some(description) = self.clocks.set_faulty_clock(self.now, &mut self.world.rng) {
                    self.counts.clock_errors += 1;
                    self.world.log(None, || description);
                }
            }
            Some(Fault::Switchover) => self.switch_over(),
            _ => {}
        }
    }

    /// Returns false if the repair is already planned, because the fault is present.
    fn plan_repair(&mut self, repair: Repair, min_ms: u64, max_ms: u64) -> bool {
        let (is_new, due) = (!self.faults.is_pending(repair), self.now + self.random_ms(min_ms, max_ms));
        self.faults.repairs.extend(is_new.then_some((due, repair)));
        is_new
    }

    /// Cuts a member off, cuts one of its links, or cuts all links.
    fn partition(&mut self, member: usize) {
        if !self.plan_repair(Repair::Heal, 2_000, 16_000) {
            return;
        }
        let (count, pattern) = (self.site.members, self.random_index(6));
        let is_cut = |(a, b): &(usize, usize)| match pattern {
            0 => a != b,
            1 => [(*a, *b), (*b, *a)].contains(&(member, (member + 1) % count)),
            _ => (*a == member) != (*b == member),
        };
        self.set_cut_paths((0..count).flat_map(|a| (0..count).map(move |b| (a, b))).filter(is_cut).collect());
        self.counts.partitions_with_schedules += 1;
    }

    fn set_cut_paths(&mut self, paths: BTreeSet<(usize, usize)>) {
        self.site.cut_paths.clone_from(&paths);
        self.world.cut_paths_until_healed(paths);
    }

    fn stop_member(&mut self, member: usize, is_clean: bool) {
        if !self.plan_repair(Repair::Start(member), 500, 12_000) {
            return;
        }
        self.counts.restarts_with_schedules += 1;
        if self.site.witness() == Some(member) {
            self.site.is_running[member] = false;
            self.world.log(None, || "the witness is off".to_owned());
        } else if is_clean {
            self.world.begin_stop(member);
        } else {
            self.world.power_off(member);
        }
    }

    /// Notices the nodes that have finished stopping.
    pub(super) fn update_site(&mut self) {
        for node in 0..self.site.nodes {
            if self.site.is_running[node] && self.world.machines[node].node.is_none() {
                self.site.is_running[node] = false;
                self.withdraw(node);
                self.forget_sessions_of(node);
            }
        }
    }

    pub(super) fn repair_due_faults(&mut self) -> Result<(), SessionViolation> {
        let is_due = |(due, repair): &mut (i64, Repair)| {
            *due <= self.now && !matches!(*repair, Repair::Start(it) if self.site.is_running[it])
        };
        for (_, repair) in self.faults.repairs.extract_if(.., is_due).collect::<Vec<_>>() {
            match repair {
                Repair::Heal => self.set_cut_paths(BTreeSet::new()),
                Repair::Start(member) => self.start_member(member)?,
                Repair::Cable(node) => {
                    self.site.has_cable[node] = [true; 2];
                    self.world.log(None, || format!("node {} has both cables", node + 1));
                }
            }
        }
        Ok(())
    }

    /// Confirms a trial or applies a policy, if that is due and the cluster has a leader.
    pub(super) fn operate(&mut self, may_apply: bool) {
        if !self.consensus.can_commit() {
            return;
        }
        let is_trial: bool = self.consensus.committed.trial_deadline.is_some();
        let is_in_time: bool = self.consensus.committed.trial_deadline > Some(self.now);
        if is_in_time && self.faults.confirms_at <= self.now {
            self.consensus.confirm();
            self.world.log(None, || "the operator confirms the trial".to_owned());
        } else if !is_trial && may_apply && self.faults.next_change_at <= self.now {
            self.apply_policy();
        } else {
            return;
        }
        self.run_consensus();
    }

    fn apply_policy(&mut self) {
        self.faults.next_change_at = self.now + self.random_ms(200, 8_000);
        let mut timetable: Timetable = self.consensus.active_timetable().clone();
        // The other changes concern no timed rule.
        if let Some(service) = [Service::Expiring].iter().chain(&Service::ALL).nth(self.random_index(7)) {
            timetable.move_edges(*service, self.now, &mut self.world.rng);
            self.counts.edges_moved += 1;
        }
        let trial_ms: i64 = self.random_ms(2_000, 8_000);
        let deadline: Option<i64> = self.world.rng.chance_per_mille(350).then_some(self.now + trial_ms);
        self.faults.confirms_at = self.now + self.random_ms(500, 3 * trial_ms as u64);
        let revision: u32 = self.consensus.committed.newest + 1;
        self.world.log(None, || format!("revision {revision}, on trial until {deadline:?}: {timetable:?}"));
        self.consensus.apply(timetable, deadline);
    }
}
