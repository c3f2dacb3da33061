//! Activates the cluster's committed policy on every engine.
//!
//! A single task compiles the policy and sends it to the workers. The task reports the policy as enforced
//! only after every worker has acknowledged it. A worker switches policies between two batches, and
//! re-evaluates each live session before that session's next packet. If revisions arrive faster than they can
//! be activated, the task skips to the newest.

use super::{ClusterMembership, outdated_policy, secrets};
use crate::core::NodeCore;
use crate::core::journal::PendingPolicyEvent;
use crate::core::membership::RevisionAndHash;
use crate::policy::PolicyLoadError;
use crate::redundancy::RedundancyState;
use crate::replication::NodeReplicationState;
use std::sync::Arc;
use std::time::Duration;
use tidegate_rules::Policy;
use tidegate_sync_net::cluster::EnforcedPolicy;
use tidegate_sync_net::cluster::{LocalClusterMember, MembershipState, NodeRequestHandler};
use tidegate_workers::WORKER_CALL_TIMEOUT;
use tokio::sync::watch;

/// Time that a newly joined node waits for the cluster's policy before it denies all traffic.
const FIRST_CLUSTER_POLICY_TIMEOUT: Duration = Duration::from_secs(5);

/// Enforces the policy of whichever cluster the node belongs to, and answers other members' requests. Never
/// returns.
pub(crate) async fn run_policy_activation(
    core: Arc<NodeCore>,
    replication: Arc<NodeReplicationState>,
    redundancy: Arc<RedundancyState>,
    request_handler: NodeRequestHandler,
) {
    let mut memberships = core.membership.subscribe_to_cluster_handle();
    if core.is_witness() {
        return serve_member_requests_as_witness(&request_handler, &mut memberships).await;
    }
    tokio::select! {
        () = enforce_cluster_policy(&core, &replication, &request_handler, &mut memberships) => {}
        () = outdated_policy::monitor_policy_lag(&core, &redundancy) => {}
    }
}

async fn enforce_cluster_policy(
    core: &NodeCore,
    replication: &NodeReplicationState,
    request_handler: &NodeRequestHandler,
    memberships: &mut watch::Receiver<Option<LocalClusterMember>>,
) {
    loop {
        let cluster = memberships.borrow_and_update().clone();
        match cluster {
            Some(cluster) => {
                cluster.set_request_handler(request_handler.clone());
                PolicyActivator::new(core, replication, &cluster).run(memberships).await;
            }
            None => {
                if memberships.changed().await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Only answers other members' requests, for example for events. A witness enforces no policy and must not
/// report one as enforced.
async fn serve_member_requests_as_witness(
    request_handler: &NodeRequestHandler,
    memberships: &mut watch::Receiver<Option<LocalClusterMember>>,
) {
    loop {
        if let Some(cluster) = memberships.borrow_and_update().as_ref() {
            cluster.set_request_handler(request_handler.clone());
        }
        if memberships.changed().await.is_err() {
            return;
        }
    }
}

/// A policy change that the workers have not all acknowledged yet.
struct PendingPolicyActivation {
    policy_delivery_serial: u64,
    revision_and_hash: Option<RevisionAndHash>,
    journal_event: PendingPolicyEvent,
}

struct PolicyActivator<'a> {
    core: &'a NodeCore,
    replication: &'a NodeReplicationState,
    cluster: &'a LocalClusterMember,
    policy_updates: watch::Receiver<Option<Arc<EnforcedPolicy>>>,
    /// The last revision that was sent to the workers or failed to compile. `Some(None)` means that the
    /// cluster had no policy.
    last_handled_revision: Option<Option<RevisionAndHash>>,
    pending_activation: Option<PendingPolicyActivation>,
    /// True while the policy has timed rules, so that the members' clocks are being compared.
    has_compared_clocks: bool,
}

impl<'a> PolicyActivator<'a> {
    fn new(
        core: &'a NodeCore,
        replication: &'a NodeReplicationState,
        cluster: &'a LocalClusterMember,
    ) -> Self {
        let policy_updates = cluster.subscribe_policy();
        PolicyActivator {
            core,
            replication,
            cluster,
            policy_updates,
            last_handled_revision: None,
            pending_activation: None,
            has_compared_clocks: false,
        }
    }

    /// Activates committed policies until the node's cluster membership is replaced.
    async fn run(mut self, memberships: &mut watch::Receiver<Option<LocalClusterMember>>) {
        let membership: &ClusterMembership = &self.core.membership;
        membership.update_policy_enforcement(|enforcement| *enforcement = Default::default());
        // The revision numbers of an earlier cluster mean nothing here.
        self.core.update_delivery.set_rolled_back_revision(0);
        let _node_id_tasks = self.spawn_set_engine_node_id();
        loop {
            let desired = self.desired_policy().await;
            let revision_key = desired.as_ref().map(|w| (w.revision, w.text_sha256));
            let rolled_back_revision: u32 = desired.as_ref().map_or(0, |it| it.rolled_back_revision);
            if self.last_handled_revision != Some(revision_key) {
                membership.update_policy_enforcement(|enforcement| {
                    (enforcement.committed_revision, enforcement.activation_error) = (revision_key, None)
                });
                let is_first = self.last_handled_revision.replace(revision_key).is_none();
                let journal_entry = PendingPolicyEvent::new(desired.as_deref(), self.cluster, is_first);
                self.activate(desired, journal_entry).await;
            } else if desired.is_some_and(|it| it.confirm_deadline.is_none()) {
                self.core.update_delivery.confirm_policy();
            }
            self.core.update_delivery.set_rolled_back_revision(rolled_back_revision);
            let acked = async {
                match &self.pending_activation {
                    Some(pending) => {
                        self.core
                            .update_delivery
                            .wait_for_worker_policy_acks(pending.policy_delivery_serial)
                            .await
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Poll the workers' acknowledgement first, so that a stream of new revisions cannot starve
                // it.
                biased;
                () = acked => self.report_pending_policy_enforced(),
                changed = memberships.changed() => {
                    drop(changed);
                    return;
                }
                changed = self.policy_updates.changed() => if changed.is_err() {
                    // The member has stopped. Keep the active policy until the membership is replaced.
                    drop(memberships.changed().await);
                    return;
                },
            }
        }
    }

    /// Sets the member number as every engine's node ID for new sessions. The returned tasks retry until a
    /// stalled worker resumes.
    fn spawn_set_engine_node_id(&self) -> tokio::task::JoinSet<()> {
        let mut tasks = tokio::task::JoinSet::new();
        let Ok(node_id) = u16::try_from(self.cluster.local_node_id().0) else {
            tracing::error!(
                node = self.cluster.local_node_id().0,
                "this node's cluster member number is above the supported maximum of 65535. Its firewall \
                 sessions may be attributed to the wrong node"
            );
            return tasks;
        };
        for worker in 0..self.core.workers.worker_count() {
            let workers = self.core.workers.clone();
            tasks.spawn(async move {
                while workers
                    .run_on_worker(worker, move |engine, _| engine.shard_state.set_node_id(node_id))
                    .await
                    .is_err()
                {
                    tokio::time::sleep(WORKER_CALL_TIMEOUT).await;
                }
            });
        }
        tasks
    }

    /// Returns the policy to enforce now. A newly joined node keeps its own policy for up to
    /// `FIRST_CLUSTER_POLICY_TIMEOUT` while it waits for the cluster's.
    async fn desired_policy(&mut self) -> Option<Arc<EnforcedPolicy>> {
        let has_local_policy = || self.core.policy.active_policy().is_some();
        if self.last_handled_revision.is_none()
            && *self.cluster.subscribe_membership_state().borrow() == MembershipState::Member
            && has_local_policy()
        {
            let first_policy = self.policy_updates.wait_for(Option::is_some);
            drop(tokio::time::timeout(FIRST_CLUSTER_POLICY_TIMEOUT, first_policy).await);
        }
        self.policy_updates.borrow_and_update().clone()
    }

    async fn activate(&mut self, desired: Option<Arc<EnforcedPolicy>>, journal_event: PendingPolicyEvent) {
        let Some(desired) = desired else {
            match self.core.policy.active_policy() {
                Some(_) => tracing::warn!("no active policy: all traffic is denied"),
                None => tracing::info!("no active policy yet: all traffic is denied"),
            }
            self.core.policy.clear_active_policy();
            self.pending_activation = Some(PendingPolicyActivation {
                policy_delivery_serial: self.core.update_delivery.set_policy(None),
                revision_and_hash: None,
                journal_event,
            });
            return;
        };
        self.replication.reclaim_name_ids_if_needed(&self.core.update_delivery).await;
        let (store, source) =
            (self.core.policy.clone(), format!("cluster {}", self.cluster.cluster_id_and_name().1));
        let (committed, cluster) = (desired.clone(), self.cluster.clone());
        let compiled = tokio::task::spawn_blocking(move || {
            store.activate_committed(
                committed.revision,
                committed.text_sha256,
                &secrets::decrypt_policy_secrets(&cluster, &committed.text),
                &source,
            )
        })
        .await;
        let active_policy = match compiled {
            Ok(Ok(active_policy)) => active_policy,
            Ok(Err(error)) => {
                return self.report_activation_failure(
                    journal_event,
                    desired.revision,
                    &error.message_with_diagnostics(),
                );
            }
            // The task was cancelled at shutdown, or it panicked. A panic is a bug and must be reported.
            Err(error) => {
                return self.report_activation_failure(journal_event, desired.revision, &error.to_string());
            }
        };
        let bindings = NodeCore::port_bindings(&self.core.config, Some(&active_policy.policy));
        self.core.kernel_mirror.set_bindings(bindings.clone());
        self.replication.send_name_table_to_shards();
        // Load the address lists first, so that no rule is evaluated against a list that is still empty.
        self.core.address_lists.reconcile_with_cluster(Some(self.cluster));
        // Without the time, the first scheduled rule would interrupt the connections that it permits.
        if active_policy.policy.has_timed_rules() && !self.has_compared_clocks {
            crate::schedules::learn_time(self.core, self.replication, &active_policy).await;
        }
        self.has_compared_clocks = active_policy.policy.has_timed_rules();
        let policy_delivery_serial = match desired.confirm_deadline {
            Some(_) => {
                let target: Option<Arc<Policy>> = self.compile_rollback_target(&active_policy.policy).await;
                self.core.update_delivery.set_unconfirmed_policy(active_policy.policy.clone(), target)
            }
            None => self.core.update_delivery.set_policy(Some(active_policy.policy.clone())),
        };
        // Workers drop packets from the interfaces of a new zone until they have the interface-to-zone
        // mapping. The wait is bounded, so a failing kernel mirror delays the report that the policy is
        // enforced, but does not prevent it.
        if tokio::time::timeout(
            WORKER_CALL_TIMEOUT,
            self.core.update_delivery.wait_for_zone_bindings(&bindings),
        )
        .await
        .is_err()
        {
            tracing::warn!(
                revision = desired.revision,
                "timed out sending the interface-to-zone mapping to the workers; packets from interfaces \
                 in a new zone are dropped until the workers receive it"
            );
        }
        if let Some(from) = desired.locally_rolled_back_revision {
            tracing::warn!(
                revision = desired.revision,
                from,
                "policy revision {from} was not confirmed in time; rolled back to revision {} (the last \
                 confirmed one)",
                desired.revision
            );
        }
        self.pending_activation = Some(PendingPolicyActivation {
            policy_delivery_serial,
            revision_and_hash: Some((desired.revision, desired.text_sha256)),
            journal_event,
        });
    }

    /// Compiles the last confirmed revision if `unconfirmed` has timed rules. This node may never have enforced it.
    async fn compile_rollback_target(&self, unconfirmed: &Policy) -> Option<Arc<Policy>> {
        if !unconfirmed.has_timed_rules() {
            return None;
        }
        let confirmed = self.cluster.subscribe_state().borrow().policy.last_confirmed_revision()?.clone();
        let (store, cluster) = (self.core.policy.clone(), self.cluster.clone());
        let compile = move || {
            store.compile_committed(
                confirmed.number,
                &secrets::decrypt_policy_secrets(&cluster, &confirmed.text?),
            )
        };
        tokio::task::spawn_blocking(compile).await.ok()?
    }

    /// Reports that a policy which was valid on the submitting node does not compile here. The most likely
    /// cause is a different build.
    fn report_activation_failure(&mut self, journal_entry: PendingPolicyEvent, revision: u32, error: &str) {
        let message = format!(
            "policy revision {revision} cannot be enforced on this node, so its policy is unchanged: {error}"
        );
        tracing::error!("{message}");
        self.core.journal.record(journal_entry.into_refused_event(error));
        self.core
            .membership
            .update_policy_enforcement(|enforcement| enforcement.activation_error = Some(message));
    }

    fn report_pending_policy_enforced(&mut self) {
        let Some(pending) = self.pending_activation.take() else { return };
        self.core.membership.update_policy_enforcement(|enforcement| {
            enforcement.enforced_revision = pending.revision_and_hash
        });
        self.core.journal.record(pending.journal_event.into_activated_event());
        if let Some((revision, sha256)) = pending.revision_and_hash {
            self.cluster.report_policy_enforced(revision, sha256);
            tracing::info!(revision, "policy enforced by all workers");
        }
    }
}

impl PolicyLoadError {
    /// Returns the message and all policy errors on one line.
    pub(crate) fn message_with_diagnostics(&self) -> String {
        let mut out = self.to_string();
        if let PolicyLoadError::Invalid { diagnostics, .. } = self {
            for diagnostic in diagnostics {
                out.push_str(&format!("; {}", diagnostic.render(None).trim_end().replace('\n', " ")));
            }
        }
        out
    }
}
