//! Does the daemon's work around the engines: starts members, and delivers policies, edges and the witness's heartbeats.

use super::ScheduleRun;
use super::consensus::DesiredPolicy;
use super::timetable::START_UNIX_MS;
use crate::sessions::frame::{CLIENT_SIDE, SERVER_SIDE};
use crate::sessions::oracle::SessionViolation;
use crate::sessions::policies::compile_text;
use std::sync::Arc;
use tidegate_dataplane::group::{ActiveGroups, VirtualAddresses};
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_rules::{Policy, ScheduleTime};
use tidegate_sync::replication::ShardMessage;
use tidegate_sync::replication::heartbeat::{Heartbeat, SeenPeer};

const EDGE_CHECK_INTERVAL_MS: i64 = 250;
/// A node compiles and delivers a policy within this time.
const ACTIVATION_MAX_MS: u64 = 500;
const WITNESS_HEARTBEAT_INTERVAL_MS: i64 = 100;

#[derive(Default)]
pub(super) struct Daemon {
    pub(super) active_groups: Arc<ActiveGroups>,
    delivered: Option<(DesiredPolicy, Arc<Policy>)>,
    rollback_target: Option<Policy>,
    /// The policy that the daemon is compiling, and the time at which the workers get it.
    compiling: Option<(DesiredPolicy, i64)>,
    /// Each earlier revision, with the time at which another one replaced it.
    replaced: Vec<(u32, i64)>,
    next_edge_check_at: i64,
    started_at: i64,
}

impl Daemon {
    pub(super) fn enforced_revision(&self) -> Option<u32> {
        self.delivered.as_ref().map(|(desired, _)| desired.revision())
    }

    /// Returns true if the node has rolled a trial back, and does not know whether the cluster has.
    pub(super) fn has_rolled_back_locally(&self) -> bool {
        self.delivered.as_ref().is_some_and(|(desired, _)| desired.is_rolled_back_locally)
    }

    /// Returns the revisions that the workers have enforced since `time`.
    pub(super) fn revisions_since(&self, time: i64) -> impl Iterator<Item = u32> {
        let replaced = self.replaced.iter().filter(move |(_, at)| *at >= time);
        replaced.map(|(revision, _)| *revision).chain(self.enforced_revision())
    }
}

impl ScheduleRun<'_> {
    pub(super) fn start_member(&mut self, member: usize) -> Result<(), SessionViolation> {
        let (now_us, witness) = (self.world.time.now, self.site.witness());
        self.site.is_running[member] = true;
        self.clocks.restart(member, self.now, &mut self.world.rng);
        self.daemons[member] = Daemon { started_at: self.now, ..Daemon::default() };
        if witness == Some(member) {
            self.world.log(None, || "the witness starts".to_owned());
            return Ok(());
        }
        self.disks.start(self.world, member)?;
        self.edge_checks.forget(member);
        let Some(node) = self.world.unpaused_node(member) else { return Ok(()) };
        let clock: Now = node.clock(now_us);
        node.peer_links.coordinator.set_witnesses(witness.map(|it| it as u16 + 1).as_slice(), clock);
        let active_groups: &Arc<ActiveGroups> = &self.daemons[member].active_groups;
        active_groups.renew_lease(Now(u64::MAX));
        for (worker, queues) in node.workers.iter_mut().zip(&mut node.shard_queues) {
            queues.inbox.push_back(ShardMessage::SetNames(Arc::new(node.names.clone())));
            worker.engine.forwarder.set_shared_active_groups(active_groups.clone());
        }
        Ok(())
    }

    pub(super) fn run_consensus(&mut self) {
        let (site, had_trial) = (&self.site, self.consensus.committed.trial_deadline.is_some());
        self.consensus.advance(self.now, |a, b| site.reaches(a, b), &mut self.world.rng);
        if had_trial && self.consensus.committed.trial_deadline.is_none() {
            self.counts.trials_rolled_back += 1;
            self.world.log(None, || "the cluster rolls the trial back".to_owned());
        }
    }

    pub(super) fn run_daemons(&mut self) -> Result<(), SessionViolation> {
        for node in 0..self.site.nodes {
            if !self.site.is_running[node] {
                continue;
            }
            self.follow_log(node)?;
            if self.daemons[node].next_edge_check_at <= self.now {
                self.deliver_edge(node);
            }
            if self.now % WITNESS_HEARTBEAT_INTERVAL_MS == 0 {
                self.deliver_witness_heartbeat(node);
            }
        }
        Ok(())
    }

    fn follow_log(&mut self, node: usize) -> Result<(), SessionViolation> {
        let (desired, daemon) = (self.consensus.desired_policy(node), &self.daemons[node]);
        match daemon.compiling {
            None if daemon.delivered.as_ref().is_none_or(|(it, _)| *it != desired) => {
                self.daemons[node].compiling =
                    Some((desired, self.now + self.random_ms(0, ACTIVATION_MAX_MS)));
                self.report_revisions(node, desired);
            }
            Some((compiled, due)) if due <= self.now && self.clocks.has_compared(node) => {
                self.daemons[node].compiling = None;
                self.deliver_policy(node, compiled)?;
                self.report_revisions(node, compiled);
            }
            _ => {}
        }
        Ok(())
    }

    fn report_revisions(&mut self, index: usize, desired: DesiredPolicy) {
        let (now_us, enforced) = (self.world.time.now, self.daemons[index].enforced_revision().unwrap_or(0));
        if let Some(node) = self.world.unpaused_node(index) {
            let clock: Now = node.clock(now_us);
            node.peer_links.coordinator.set_policy_revisions(desired.revision(), enforced, clock);
        }
    }

    fn schedule_time(&self, node: usize) -> ScheduleTime {
        Some((START_UNIX_MS + self.clocks.time(node, self.now)?).div_euclid(1_000))
    }

    fn deliver_policy(&mut self, index: usize, desired: DesiredPolicy) -> Result<(), SessionViolation> {
        self.deliver_edge(index);
        let (revision, time) = (desired.revision(), self.schedule_time(index));
        let text: String =
            self.consensus.timetable(revision).policy_toml(self.site.groups, self.site.uses_nat);
        let confirmed: u32 = desired.log.confirmed;
        let confirmed_text: Option<String> = (desired.is_unconfirmed())
            .then(|| self.consensus.timetable(confirmed).policy_toml(self.site.groups, self.site.uses_nat));
        let Some(node) = self.world.unpaused_node(index) else { return Ok(()) };
        let policy: Arc<Policy> = Arc::new(compile_text(&text, revision, &mut node.names)?.at_time(time));
        node.revision = revision;
        let target: Option<Policy> = match confirmed_text {
            Some(text) => Some(compile_text(&text, confirmed, &mut node.names.clone())?.at_time(time)),
            None => None,
        };
        let names = Arc::new(node.names.clone());
        let port_named = |name: &str| Some(if name == "outside" { CLIENT_SIDE } else { SERVER_SIDE });
        let addresses = Arc::new(VirtualAddresses::of_groups(policy.groups(), port_named));
        for (worker, queues) in node.workers.iter_mut().zip(&mut node.shard_queues) {
            let engine = &mut worker.engine;
            queues.inbox.push_back(ShardMessage::SetNames(names.clone()));
            engine.shard_state.set_rolled_back_revision(desired.log.rolled_back);
            engine.shard_state.set_rollback_target(target.as_ref());
            match desired.is_unconfirmed() {
                true => engine.set_unconfirmed_policy(policy.clone()),
                false => engine.set_policy(policy.clone()),
            };
            engine.forwarder.set_virtual_addresses(&mut engine.shard_state, addresses.clone());
        }
        let daemon: &mut Daemon = &mut self.daemons[index];
        daemon.rollback_target = target;
        daemon
            .replaced
            .extend(daemon.delivered.replace((desired, policy)).map(|(it, _)| (it.revision(), self.now)));
        self.counts.local_rollbacks += u64::from(desired.is_rolled_back_locally);
        self.world.log(None, || format!("node {} enforces revision {revision}: {desired:?}", index + 1));
        Ok(())
    }

    fn deliver_edge(&mut self, index: usize) {
        let (now_us, time) = (self.world.time.now, self.schedule_time(index));
        let daemon: &mut Daemon = &mut self.daemons[index];
        daemon.next_edge_check_at = self.now + EDGE_CHECK_INTERVAL_MS;
        let (Some(node), Some((_, policy))) = (self.world.unpaused_node(index), &daemon.delivered) else {
            return;
        };
        let clock: Now = node.clock(now_us);
        for current in daemon.rollback_target.iter().chain([&**policy]).map(|it| it.at_time(time)) {
            node.workers.iter_mut().for_each(|it| it.engine.shard_state.switch_timed_rules(&current, clock));
        }
    }

    fn deliver_witness_heartbeat(&mut self, index: usize) {
        let Some(witness) = self.site.witness().filter(|it| self.site.reaches(*it, index)) else { return };
        let now_us: u64 = self.world.time.now;
        let seen = |it: usize| {
            let node = self.world.machines[it].node.as_ref().filter(|_| self.site.reaches(witness, it))?;
            Some(SeenPeer {
                incarnation: node.local,
                last_heartbeat_age_ms: 0,
                in_sync: node.peer_links.coordinator.is_in_sync(),
                mutually_reachable: true,
                is_owed_restored_sessions: false,
            })
        };
        let incarnation: u32 = self.daemons[witness].started_at as u32 + 1;
        let heartbeat = Heartbeat {
            workers_ok: true,
            seen_peers: (0..self.site.nodes).filter_map(seen).collect(),
            policy_revision: self.consensus.desired_policy(witness).revision(),
            ..Heartbeat::new(NodeIncarnation { node: witness as u16 + 1, incarnation })
        };
        if let Some(node) = self.world.unpaused_node(index).filter(|it| it.peer_links.departure.is_none()) {
            let clock: Now = node.clock(now_us);
            node.peer_links.coordinator.on_heartbeat(&heartbeat, clock);
        }
    }
}
