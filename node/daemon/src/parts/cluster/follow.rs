//! From what was agreed to what every engine does.
//!
//! One task. It compiles the policy that the member is to enforce, hands it to the workers, and says that
//! it is enforced only once each worker has answered that it has it: a worker takes a policy between two
//! batches, and judges each live session again before the session's next packet. Agreements that come
//! faster than that are left out; the newest always comes next.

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

/// How long a node that has joined waits for the cluster's policy before it denies everything.
const FIRST_POLICY_MAX: Duration = Duration::from_secs(5);

/// Follows whatever cluster the node is in. Never ends.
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

/// A witness enforces nothing, and must not say that it does; others ask it what happened.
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

/// What waits for the workers' answers.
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
    /// What was handed to the workers, or could not be.
    handled: Option<Option<RevisionKey>>,
    underway: Option<Underway>,
}

impl<'a> ClusterFollower<'a> {
    fn new(core: &'a NodeCore, replication: &'a Replication, cluster: &'a Cluster) -> Self {
        let policies = cluster.policy();
        ClusterFollower { core, replication, cluster, policies, handled: None, underway: None }
    }

    /// Until the node's seat is another one.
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
                // First what the workers say: however fast agreements come, this one counts.
                biased;
                () = taken => self.acknowledge(),
                changed = memberships.changed() => {
                    drop(changed);
                    return;
                }
                changed = self.policies.changed() => if changed.is_err() {
                    // The member has stopped: what is in force stays until the seat is another one.
                    drop(memberships.changed().await);
                    return;
                },
            }
        }
    }

    /// Sessions made from now on carry the member's number: on a worker that hangs, once it runs again.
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

    /// What is to be enforced now. A node that has just joined goes on by its own policy for a moment, until
    /// the cluster's has come.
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
            // Broken off at the end of the process, or a panic: a bug, which must not pass in silence.
            Err(error) => return self.refuse(coming, wanted.revision, &error.to_string()),
        };
        let bindings = NodeCore::bindings(&self.core.config, Some(&in_force));
        self.core.mirror.set_bindings(bindings.clone());
        self.replication.send_names();
        // No rule may meet its list empty.
        self.core.lists.follow(Some(self.cluster));
        let serial = match wanted.confirm_until {
            Some(_) => self.core.delivery.put_on_trial(in_force.policy.clone()),
            None => self.core.delivery.put(Some(in_force.policy.clone())),
        };
        // Ports of a zone that is new: what comes in there is dropped until the workers know it, so a mirror
        // in trouble delays the word and does not prevent it.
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

    /// A policy that was checked where it was applied does not compile here: another build, most likely.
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
    /// The message and all errors in the text, on one line.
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
