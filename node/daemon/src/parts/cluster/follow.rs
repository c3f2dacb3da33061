//! Activates the cluster's committed policy on every engine.
//!
//! A single task compiles the policy and sends it to the workers. The task reports the policy as enforced
//! only after every worker has acknowledged it. A worker switches policies between two batches, and
//! re-evaluates each live session before that session's next packet. If revisions arrive faster than they can
//! be activated, the task skips to the newest.

use super::{ClusterMembership, behind, secrets};
use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use crate::parts::journal::Coming;
use crate::parts::membership::RevisionKey;
use crate::parts::policy::LoadError;
use crate::parts::replicate::Replication;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync_net::cluster::EnforcedPolicy;
use tidegate_sync_net::cluster::{Cluster, MembershipState, NodeHandler};
use tidegate_workers::ANSWER_MAX;
use tokio::sync::watch;

/// Time that a newly joined node waits for the cluster's policy before it denies all traffic.
const FIRST_POLICY_MAX: Duration = Duration::from_secs(5);

/// Enforces the policy of whichever cluster the node belongs to, and answers other members' requests. Never
/// returns.
pub(crate) async fn follow(
    core: Arc<NodeCore>,
    replication: Arc<Replication>,
    redundancy: Arc<Redundancy>,
    answers: NodeHandler,
) {
    let mut memberships = core.membership.watch();
    if core.is_witness() {
        return answer_only(&answers, &mut memberships).await;
    }
    tokio::select! {
        () = enforce(&core, &replication, &answers, &mut memberships) => {}
        () = behind::follow(&core, &redundancy) => {}
    }
}

async fn enforce(
    core: &NodeCore,
    replication: &Replication,
    answers: &NodeHandler,
    memberships: &mut watch::Receiver<Option<Cluster>>,
) {
    loop {
        let cluster = memberships.borrow_and_update().clone();
        match cluster {
            Some(cluster) => {
                cluster.answer_nodes(answers.clone());
                ClusterFollower::new(core, replication, &cluster).run(memberships).await;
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
async fn answer_only(answers: &NodeHandler, memberships: &mut watch::Receiver<Option<Cluster>>) {
    loop {
        if let Some(cluster) = memberships.borrow_and_update().as_ref() {
            cluster.answer_nodes(answers.clone());
        }
        if memberships.changed().await.is_err() {
            return;
        }
    }
}

/// A policy change that the workers have not all acknowledged yet.
struct Underway {
    serial: u64,
    key: Option<RevisionKey>,
    coming: Coming,
}

struct ClusterFollower<'a> {
    core: &'a NodeCore,
    replication: &'a Replication,
    cluster: &'a Cluster,
    policies: watch::Receiver<Option<Arc<EnforcedPolicy>>>,
    /// The last revision that was sent to the workers or failed to compile. `Some(None)` means that the
    /// cluster had no policy.
    handled: Option<Option<RevisionKey>>,
    underway: Option<Underway>,
}

impl<'a> ClusterFollower<'a> {
    fn new(core: &'a NodeCore, replication: &'a Replication, cluster: &'a Cluster) -> Self {
        let policies = cluster.policy();
        ClusterFollower { core, replication, cluster, policies, handled: None, underway: None }
    }

    /// Activates committed policies until the node's cluster membership is replaced.
    async fn run(mut self, memberships: &mut watch::Receiver<Option<Cluster>>) {
        let membership: &ClusterMembership = &self.core.membership;
        membership.see(|view| *view = Default::default());
        let _numbering = self.number();
        loop {
            let wanted = self.first_wanted().await;
            let key = wanted.as_ref().map(|w| (w.revision, w.sha256));
            if self.handled != Some(key) {
                membership.see(|view| (view.agreed, view.error) = (key, None));
                let first = self.handled.replace(key).is_none();
                let coming = Coming::new(wanted.as_deref(), self.cluster, first);
                self.hand_on(wanted, coming).await;
            } else if wanted.is_some_and(|it| it.confirm_until.is_none()) {
                self.core.delivery.confirm();
            }
            let taken = async {
                match &self.underway {
                    Some(underway) => self.core.delivery.taken(underway.serial).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                // Poll the workers' acknowledgement first, so that a stream of new revisions cannot starve
                // it.
                biased;
                () = taken => self.acknowledge(),
                changed = memberships.changed() => {
                    drop(changed);
                    return;
                }
                changed = self.policies.changed() => if changed.is_err() {
                    // The member has stopped. Keep the active policy until the membership is replaced.
                    drop(memberships.changed().await);
                    return;
                },
            }
        }
    }

    /// Sets the member number as every engine's node ID for new sessions. The returned tasks retry until a
    /// stalled worker resumes.
    fn number(&self) -> tokio::task::JoinSet<()> {
        let mut tasks = tokio::task::JoinSet::new();
        let Ok(number) = u16::try_from(self.cluster.id().0) else {
            tracing::error!(
                node = self.cluster.id().0,
                "this node's cluster member number is above the supported maximum of 65535. Its firewall \
                 sessions may be attributed to the wrong node"
            );
            return tasks;
        };
        for worker in 0..self.core.workers.count() {
            let workers = self.core.workers.clone();
            tasks.spawn(async move {
                while workers.call(worker, move |engine, _| engine.book.set_node_id(number)).await.is_err() {
                    tokio::time::sleep(ANSWER_MAX).await;
                }
            });
        }
        tasks
    }

    /// Returns the policy to enforce now. A newly joined node keeps its own policy for up to
    /// `FIRST_POLICY_MAX` while it waits for the cluster's.
    async fn first_wanted(&mut self) -> Option<Arc<EnforcedPolicy>> {
        let own = || self.core.policy.current().is_some();
        if self.handled.is_none() && *self.cluster.standing().borrow() == MembershipState::Member && own() {
            let comes = self.policies.wait_for(Option::is_some);
            drop(tokio::time::timeout(FIRST_POLICY_MAX, comes).await);
        }
        self.policies.borrow_and_update().clone()
    }

    async fn hand_on(&mut self, wanted: Option<Arc<EnforcedPolicy>>, coming: Coming) {
        let Some(wanted) = wanted else {
            self.core.policy.withdraw();
            tracing::warn!("no active policy: all traffic is denied");
            self.underway = Some(Underway { serial: self.core.delivery.put(None), key: None, coming });
            return;
        };
        self.replication.make_room(&self.core.delivery).await;
        let (store, source) = (self.core.policy.clone(), format!("cluster {}", self.cluster.cluster().1));
        let (agreed, cluster) = (wanted.clone(), self.cluster.clone());
        let compiled = tokio::task::spawn_blocking(move || {
            store.put(agreed.revision, agreed.sha256, &secrets::opened(&cluster, &agreed.text), &source)
        })
        .await;
        let in_force = match compiled {
            Ok(Ok(in_force)) => in_force,
            Ok(Err(error)) => return self.refuse(coming, wanted.revision, &error.in_full()),
            // The task was cancelled at shutdown, or it panicked. A panic is a bug and must be reported.
            Err(error) => return self.refuse(coming, wanted.revision, &error.to_string()),
        };
        let bindings = NodeCore::bindings(&self.core.config, Some(&in_force));
        self.core.mirror.set_bindings(bindings.clone());
        self.replication.send_names();
        // Load the address lists first, so that no rule is evaluated against a list that is still empty.
        self.core.lists.follow(Some(self.cluster));
        let serial = match wanted.confirm_until {
            Some(_) => self.core.delivery.put_on_trial(in_force.policy.clone()),
            None => self.core.delivery.put(Some(in_force.policy.clone())),
        };
        // Workers drop packets from the interfaces of a new zone until they have the interface-to-zone
        // mapping. The wait is bounded, so a failing kernel mirror delays the report that the policy is
        // enforced, but does not prevent it.
        if tokio::time::timeout(ANSWER_MAX, self.core.delivery.zones(&bindings)).await.is_err() {
            tracing::warn!(
                revision = wanted.revision,
                "timed out sending the interface-to-zone mapping to the workers; packets from interfaces \
                 in a new zone are dropped until the workers receive it"
            );
        }
        if let Some(from) = wanted.fell_back_from {
            tracing::warn!(
                revision = wanted.revision,
                from,
                "policy revision {from} was not confirmed in time; rolled back to revision {} (the last \
                 confirmed one)",
                wanted.revision
            );
        }
        self.underway = Some(Underway { serial, key: Some((wanted.revision, wanted.sha256)), coming });
    }

    /// Reports that a policy which was valid on the submitting node does not compile here. The most likely
    /// cause is a different build.
    fn refuse(&mut self, coming: Coming, revision: u32, error: &str) {
        let message = format!(
            "policy revision {revision} cannot be enforced on this node, so its policy is unchanged: {error}"
        );
        tracing::error!("{message}");
        self.core.journal.note(coming.refused(error));
        self.core.membership.see(|view| view.error = Some(message));
    }

    fn acknowledge(&mut self) {
        let Some(underway) = self.underway.take() else { return };
        self.core.membership.see(|view| view.enforced = underway.key);
        self.core.journal.note(underway.coming.has_come());
        if let Some((revision, sha256)) = underway.key {
            self.cluster.enforced(revision, sha256);
            tracing::info!(revision, "policy enforced by all workers");
        }
    }
}

impl LoadError {
    /// Returns the message and all policy errors on one line.
    pub(crate) fn in_full(&self) -> String {
        let mut out = self.to_string();
        if let LoadError::Invalid { findings, .. } = self {
            for finding in findings {
                out.push_str(&format!("; {}", finding.render(None).trim_end().replace('\n', " ")));
            }
        }
        out
    }
}
