//! Combines all components into one thread-safe value for the control plane.

use crate::ageing::AgeingManager;
use crate::cluster::MemberStarter;
use crate::core::NodeCore;
use crate::core::display;
use crate::core::journal::{event, fill_in_node_names};
use crate::core::problems::ProblemRegistry;
use crate::drill_state::DrillCoordinatorState;
use crate::faults::FaultInjector;
use crate::gateway::Gateway;
use crate::lists::{HostNameHealth, ListEditor, ListFreshness};
use crate::member_client;
use crate::member_client::RemoteMember;
use crate::policy::commit_confirm::CommitConfirm;
use crate::policy::trial_record::TrialRecord;
use crate::policy::{ActivePolicy, PolicyLoadError, UNCONFIRMED_FILE_ADVICE};
use crate::ports::PortRuntimeMap;
use crate::redundancy::RedundancyState;
use crate::redundancy::accepted_differences::AcceptedReadinessDifferences;
use crate::replication::NodeReplicationState;
use crate::services::{ZoneServicesStatus, connections};
use crate::telemetry::flowlog::{FlowLogs, WatcherRegistry};
use crate::telemetry::load_history::LoadHistory;
use crate::telemetry::rule_usage::RuleUsageStore;
use crate::telemetry::worker_events::WorkerEventHandler;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api as api;
use tidegate_health::condition::Condition;
use tidegate_health::port_probes::PortProbeTracker;
use tidegate_rules::PolicyFile;
use tidegate_sync::cluster::NodeId;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_workers::WORKER_CALL_TIMEOUT;

/// All components of a node. No component depends on this type. Each one references only the core and the
/// other components that it needs.
pub(crate) struct Node {
    /// State that all components share.
    pub core: Arc<NodeCore>,
    /// For each worker, whether it answered the last health check.
    pub workers_alive: Vec<AtomicBool>,
    /// The note for `status` while a worker is saturated and CPUs are idle.
    pub(crate) worker_saturation_note: Mutex<Option<String>>,
    /// By node ID, the incarnation of each peer that sent its last readiness report.
    pub(crate) reported_incarnations: Mutex<std::collections::BTreeMap<u16, u32>>,
    /// Handles events that the workers raise.
    pub worker_event_handler: Arc<WorkerEventHandler>,
    /// Subscribers to session events.
    pub(crate) session_watchers: Arc<WatcherRegistry>,
    /// Destinations of flow log records.
    pub(crate) flow_logs: Arc<FlowLogs>,
    /// Runtime state of the open interfaces.
    pub port_runtimes: PortRuntimeMap,
    /// State of both fail-closed guards (kernel forwarding off, XDP program attached) at the last periodic
    /// check.
    pub fail_closed_guard_status: Mutex<api::GuardStatus>,
    /// Creates, joins or reopens this node's cluster membership.
    pub member_starter: MemberStarter,
    /// Session replication to and from peers.
    pub(crate) replication: Arc<NodeReplicationState>,
    /// The redundancy groups.
    pub(crate) redundancy: Arc<RedundancyState>,
    /// The VPN gateway.
    pub(crate) gateway: Arc<Gateway>,
    /// Session table occupancy and aggressive ageing.
    pub(crate) ageing: Arc<AgeingManager>,
    /// Faults that drills inject into this node.
    pub(crate) fault_injector: FaultInjector,
    /// Drills that this node coordinates.
    pub(crate) drills: DrillCoordinatorState,
    /// Hit counts of the rules.
    pub(crate) rule_usage: Arc<RuleUsageStore>,
    /// Load history for the last 24 hours.
    pub(crate) load_history: Arc<LoadHistory>,
    /// Differences between this node and its peers, such as an MTU, that the operator has accepted with `node
    /// accept`.
    pub(crate) accepted_peer_differences: AcceptedReadinessDifferences,
    /// What this node and its peers know from the standbys' probes.
    pub(crate) port_probes: Mutex<PortProbeTracker>,
    /// Current problems to report to the operator.
    pub(crate) problems: Arc<ProblemRegistry>,
    /// The live peers with which this node has found replication to fail.
    pub(crate) unreplicated_peers: Mutex<BTreeSet<u16>>,
    /// True once the daemon has withdrawn its routes in order to stop.
    pub(crate) is_stopping: AtomicBool,
    /// The content of `node.toml` when the daemon started, if that is a regular file.
    pub(crate) config_file_at_start: Option<Vec<u8>>,
    /// Commit-confirm state of a standalone node's policy.
    pub(crate) commit_confirm: CommitConfirm,
    /// Enforcement state of the rules that restrict access from each zone to the node itself.
    pub(crate) zone_services_status: Arc<ZoneServicesStatus>,
    /// Accepts changes to address lists.
    pub(crate) list_editor: ListEditor,
    /// Tells which host names in address lists are fresh and which are stale.
    pub(crate) host_names: Arc<HostNameHealth>,
    pub(crate) list_freshness: Arc<ListFreshness>,
}

impl Node {
    /// Returns the node's member name, or its configured name if it is standalone.
    pub(crate) fn name(&self) -> String {
        self.core.name()
    }

    /// Returns the node's member number, or its configured ID if it is standalone.
    pub(crate) fn id(&self) -> u16 {
        self.core.id()
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.core.is_witness()
    }

    /// Returns all other forwarding nodes.
    pub(crate) fn other_forwarding_nodes(&self) -> Vec<RemoteMember> {
        member_client::other_forwarding_nodes(&self.core, &self.replication)
    }

    /// Returns all other members, including witnesses.
    pub(crate) fn other_members(&self) -> Vec<RemoteMember> {
        member_client::other_members(&self.core, &self.replication)
    }

    /// Reloads the policy file of a standalone node and activates it. On error, nothing changes. Returns the
    /// new policy and the workers that have not acknowledged it yet.
    ///
    /// Unless `allow_lockout` is set, a policy is rejected if it would lock out a client that is now connected
    /// to one of the node's own services, such as SSH, or if it would replace a working WireGuard key with one
    /// that the node does not have. If `confirm_timeout` is given, the policy must be confirmed
    /// within that time. See [`Node::roll_back_policy`].
    pub(crate) async fn reload_policy(
        &self,
        allow_lockout: bool,
        confirm_timeout: Option<Duration>,
    ) -> Result<(Arc<ActivePolicy>, Vec<u16>), PolicyLoadError> {
        let _reload_guard = self.core.policy_reload_lock.lock().await;
        if let Some(cluster) = self.core.membership.cluster() {
            return Err(PolicyLoadError::ManagedByCluster(cluster.cluster_id_and_name().1.to_owned()));
        }
        let check_change = |before: Option<&PolicyFile>, next: &PolicyFile| {
            if !allow_lockout && self.gateway.would_lose_wireguard_key(&self.core, before, next) {
                return Err(PolicyLoadError::WouldLoseWireGuardKey);
            }
            let local_connections = connections::connections_via_firewall_interfaces(&self.core);
            match connections::newly_refused_connections(&local_connections, before, next).as_slice() {
                locked_out if locked_out.is_empty() || allow_lockout => Ok(()),
                locked_out => Err(PolicyLoadError::WouldLockOutClients(connections::describe_connections(
                    &self.name(),
                    locked_out,
                ))),
            }
        };
        let previous = self.core.policy.active_policy();
        self.replication.reclaim_name_ids_if_needed(&self.core.update_delivery).await;
        let rollback_target: Option<Arc<ActivePolicy>> =
            confirm_timeout.and(self.commit_confirm.rollback_target(None).or(previous.clone()));
        let active_policy = run_blocking(|| {
            let (text, record) = (self.core.policy.read_policy_file()?, self.trial_record());
            let confirmed_text: Option<&str> =
                rollback_target.as_ref().map(|it| it.policy.source_text().as_ref());
            let activated = self.core.policy.activate_file(&text, |before, next| {
                check_change(before, next)?;
                record.prepare_reload(&text, confirmed_text)
            });
            if activated.is_ok() && confirmed_text.is_none() {
                record.discard();
            }
            activated
        })?;
        let is_unconfirmed = self.commit_confirm.record_activation_and_arm_rollback(
            active_policy.policy.revision(),
            previous,
            confirm_timeout,
        );
        self.problems.mark_resolved(Condition::PolicyRolledBack);
        let unresponsive =
            self.distribute_policy(&active_policy, rollback_target.filter(|_| is_unconfirmed)).await;
        Ok((active_policy, unresponsive))
    }

    pub(crate) fn trial_record(&self) -> TrialRecord {
        TrialRecord::in_directory(&self.core.config.cluster.state_directory)
    }

    /// Makes `revision` final, or any revision if it is `None`. Returns `None` if it is not awaiting confirmation.
    pub(crate) async fn confirm_policy(
        &self,
        revision: Option<u32>,
    ) -> Result<Option<Arc<ActivePolicy>>, PolicyLoadError> {
        let _reload_guard = self.core.policy_reload_lock.lock().await;
        if self.commit_confirm.rollback_target(revision).is_none() {
            return Ok(None);
        }
        run_blocking(|| self.trial_record().delete())?;
        self.commit_confirm.take_rollback_target(revision);
        self.core.update_delivery.confirm_policy();
        Ok(self.core.policy.active_policy())
    }

    /// Ends the use of the policy file, now that this node is a member.
    pub(crate) fn retire_policy_file(&self) {
        self.problems.mark_resolved(Condition::PolicyRolledBack);
        run_blocking(|| {
            self.trial_record().discard();
            // The packaged daemon may not write there, so the commands and the package write the marker too.
            if let Err(error) = self.core.config.write_member_marker() {
                tracing::debug!("cannot write {}: {error}", self.core.config.member_marker_path().display());
            }
        });
    }

    /// Rolls back to the previous policy if `revision` is still awaiting confirmation, unless the node has
    /// become a cluster member in the meantime. The policy file is not restored.
    pub(crate) async fn roll_back_policy(&self, revision: u32) {
        let _reload_guard = self.core.policy_reload_lock.lock().await;
        let Some(previous) = self.commit_confirm.take_rollback_target(Some(revision)) else { return };
        if self.core.membership.cluster().is_some() {
            return;
        }
        match run_blocking(|| self.core.policy.reactivate(&previous)) {
            Ok(active_policy) => {
                self.distribute_policy(&active_policy, None).await;
                let message = format!(
                    "policy revision {revision} was not confirmed in time and was rolled back, but the \
                     policy file was not restored. {UNCONFIRMED_FILE_ADVICE}"
                );
                self.problems.report(Condition::PolicyRolledBack, message);
            }
            Err(error) => tracing::error!(
                "policy revision {revision} was not confirmed, but remains active because the rollback \
                 failed: {error}"
            ),
        }
    }

    /// Distributes a policy to the kernel mirror, replication and the workers. Returns the workers that have
    /// not acknowledged it yet. A policy with a `rollback_target` is awaiting confirmation.
    async fn distribute_policy(
        &self,
        active_policy: &Arc<ActivePolicy>,
        rollback_target: Option<Arc<ActivePolicy>>,
    ) -> Vec<u16> {
        self.core
            .kernel_mirror
            .set_bindings(NodeCore::port_bindings(&self.core.config, Some(&active_policy.policy)));
        self.replication.send_name_table_to_shards();
        let policy = active_policy.policy.clone();
        let serial = match rollback_target {
            Some(target) => {
                self.core.update_delivery.set_unconfirmed_policy(policy, Some(target.policy.clone()))
            }
            None => self.core.update_delivery.set_policy(Some(policy)),
        };
        let unresponsive =
            self.core.update_delivery.unacked_workers_after_timeout(serial, WORKER_CALL_TIMEOUT).await;
        tracing::info!(revision = active_policy.policy.revision(), silent = ?unresponsive, "policy activated");
        self.core
            .journal
            .record(event::policy_file_loaded(active_policy.policy.revision(), &active_policy.loaded_from));
        for warning in &active_policy.warnings {
            tracing::warn!("{}", warning.render(None).trim_end());
        }
        unresponsive
    }

    /// Returns events from this node's journal, with node numbers resolved to member names.
    pub(crate) fn local_events(&self, query: &api::LocalEventQuery) -> api::LocalEvents {
        let mut local_events = self.core.journal.events(query);
        let state = self.core.membership.cluster().map(|cluster| cluster.subscribe_state().borrow().clone());
        let (name, id) = (self.name(), self.id());
        for event in &mut local_events.events {
            (event.node, event.node_id) = (name.clone(), id);
            fill_in_node_names(event, |number| match &state {
                Some(state) => display::member_name(state, NodeId(number.into())),
                None => format!("node {number}"),
            });
        }
        local_events
    }

    /// Returns the tables that `session summary`, `drops` and other commands use to turn the numeric IDs in
    /// sessions into names.
    pub(crate) fn name_resolver(&self) -> display::NameResolver {
        display::NameResolver {
            name_registry: self.core.policy.name_registry(),
            port_names: self.core.config.ports.iter().map(|p| p.name.clone()).collect(),
            zone_names_by_port: self.core.config.ports.iter().map(|p| p.zone.clone()).collect(),
            policy: self.core.policy.active_policy().map(|p| {
                Arc::new(
                    self.core.policy_with_current_address_lists(&p.policy, self.core.schedule_clock.now()),
                )
            }),
            local_node_name: self.name(),
            node_names: self.core.node_names(),
            cluster_view: self.replication.cluster_view(),
            replicated_protocols: self
                .core
                .policy
                .active_policy()
                .map(|p| p.policy.replication().replicated_protocols),
        }
    }
}
