//! Combines all components into one thread-safe value for the control plane.

use crate::parts::accepted::Accepted;
use crate::parts::ageing::Ageing;
use crate::parts::beside::beside;
use crate::parts::cluster::MemberStarter;
use crate::parts::core::NodeCore;
use crate::parts::drill::running::Drills;
use crate::parts::faults::Faults;
use crate::parts::flowlog::{Logs, Watchers};
use crate::parts::gateway::Gateway;
use crate::parts::groups::Redundancy;
use crate::parts::journal::{Happening, name_nodes};
use crate::parts::lists::ListEditor;
use crate::parts::load::LoadBook;
use crate::parts::members::{self, OtherMember};
use crate::parts::policy::{LoadError, PolicyInForce};
use crate::parts::ports::PortRuntimes;
use crate::parts::replicate::Replication;
use crate::parts::rule_use::RuleBook;
use crate::parts::services::{Services, connections};
use crate::parts::trial::Trial;
use crate::parts::troubles::Troubles;
use crate::parts::view;
use crate::parts::worker_events::WorkerEvents;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api as api;
use tidegate_rules::PolicyFile;
use tidegate_sync::cluster::NodeId;
use tidegate_workers::ANSWER_MAX;

/// Key in `Troubles` for the warning that an unconfirmed policy was rolled back.
const UNCONFIRMED: &str = "trial";

/// All components of a node. No component depends on this type. Each one references only the core and the
/// other components that it needs.
pub(crate) struct Node {
    /// State that all components share.
    pub core: Arc<NodeCore>,
    /// For each worker, whether it answered the last health check.
    pub alive: Vec<AtomicBool>,
    /// Handles events that the workers raise.
    pub events: Arc<WorkerEvents>,
    /// Subscribers to session events.
    pub(crate) hub: Arc<Watchers>,
    /// Destinations of flow log records.
    pub(crate) logs: Arc<Logs>,
    /// Runtime state of the open interfaces.
    pub port_table: PortRuntimes,
    /// State of both fail-closed guards (kernel forwarding off, XDP program attached) at the last periodic
    /// check.
    pub walls: Mutex<api::Walls>,
    /// Creates, joins or reopens this node's cluster membership.
    pub member_starter: MemberStarter,
    /// Session replication to and from peers.
    pub(crate) replication: Arc<Replication>,
    /// The redundancy groups.
    pub(crate) redundancy: Arc<Redundancy>,
    /// The tunnel gateway.
    pub(crate) gateway: Arc<Gateway>,
    /// Session table occupancy and aggressive ageing.
    pub(crate) ageing: Arc<Ageing>,
    /// Faults that drills inject into this node.
    pub(crate) faults: Faults,
    /// Drills that this node coordinates.
    pub(crate) drills: Drills,
    /// Hit counts of the rules.
    pub(crate) rule_book: Arc<RuleBook>,
    /// Load history for the last 24 hours.
    pub(crate) load: Arc<LoadBook>,
    /// Differences between this node and its peers, such as an MTU, that the operator has accepted with `node
    /// accept`.
    pub(crate) accepted: Accepted,
    /// Current problems to report to the operator.
    pub(crate) troubles: Arc<Troubles>,
    /// Commit-confirm state of a standalone node's policy.
    pub(crate) trial: Trial,
    /// Restricts which of the node's own services each zone may reach.
    pub(crate) services: Arc<Services>,
    /// Accepts changes to address lists.
    pub(crate) list_editor: ListEditor,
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
    pub(crate) fn others(&self) -> Vec<OtherMember> {
        members::others(&self.core, &self.replication)
    }

    /// Returns all other members, including witnesses.
    pub(crate) fn all_others(&self) -> Vec<OtherMember> {
        members::all_others(&self.core, &self.replication)
    }

    /// Reloads the policy file of a standalone node and activates it. On error, nothing changes. Returns the
    /// new policy and the workers that have not acknowledged it yet.
    ///
    /// Unless `may_lock_out` is set, a policy is rejected if it would lock out a client that is now connected
    /// to one of the node's own services, such as SSH. If `within` is given, the policy must be confirmed
    /// within that time. See [`Node::fall_back`].
    pub(crate) async fn reload(
        &self,
        may_lock_out: bool,
        within: Option<Duration>,
    ) -> Result<(Arc<PolicyInForce>, Vec<u16>), LoadError> {
        let _one_at_a_time = self.core.reloading.lock().await;
        if let Some(cluster) = self.core.membership.cluster() {
            return Err(LoadError::Agreed(cluster.cluster().1.to_owned()));
        }
        let keeps_a_way_in = |before: Option<&PolicyFile>, next: &PolicyFile| {
            let own = connections::own(&self.core);
            match connections::locked_out(&own, before, next).as_slice() {
                lost if lost.is_empty() || may_lock_out => Ok(()),
                lost => Err(LoadError::LocksOut(connections::described(&self.name(), lost))),
            }
        };
        let before = self.core.policy.current();
        self.replication.make_room(&self.core.delivery).await;
        let in_force = beside(|| self.core.policy.load(keeps_a_way_in))?;
        let is_on_trial = self.trial.begin(in_force.policy.revision(), before, within);
        self.troubles.end(UNCONFIRMED);
        let silent = self.enforce(&in_force, is_on_trial).await;
        Ok((in_force, silent))
    }

    /// Rolls back to the previous policy if `revision` is still awaiting confirmation, unless the node has
    /// become a cluster member in the meantime. The policy file is not restored.
    pub(crate) async fn fall_back(&self, revision: u32) {
        let _one_at_a_time = self.core.reloading.lock().await;
        let Some(before) = self.trial.end(Some(revision)) else { return };
        if self.core.membership.cluster().is_some() {
            return;
        }
        match beside(|| self.core.policy.restore(&before)) {
            Ok(in_force) => {
                self.enforce(&in_force, false).await;
                let why = format!(
                    "policy revision {revision} was not confirmed in time and was rolled back, but the \
                     policy file was not restored. Revert the file, or the next `tidegate policy reload` \
                     or daemon restart may activate the unconfirmed policy again"
                );
                self.troubles.note(UNCONFIRMED, why);
            }
            Err(error) => tracing::error!(
                "policy revision {revision} was not confirmed, but remains active because the rollback \
                 failed: {error}"
            ),
        }
    }

    /// Distributes a policy to the kernel mirror, replication and the workers. Returns the workers that have
    /// not acknowledged it yet.
    async fn enforce(&self, in_force: &Arc<PolicyInForce>, is_on_trial: bool) -> Vec<u16> {
        self.core.mirror.set_bindings(NodeCore::bindings(&self.core.config, Some(in_force)));
        self.replication.send_names();
        let policy = in_force.policy.clone();
        let serial = match is_on_trial {
            true => self.core.delivery.put_on_trial(policy),
            false => self.core.delivery.put(Some(policy)),
        };
        let silent = self.core.delivery.without(serial, ANSWER_MAX).await;
        tracing::info!(revision = in_force.policy.revision(), ?silent, "policy activated");
        self.core.journal.note(Happening::policy_read(in_force.policy.revision(), &in_force.source));
        for warning in &in_force.warnings {
            tracing::warn!("{}", warning.render(None).trim_end());
        }
        silent
    }

    /// Returns events from this node's journal, with node numbers resolved to member names.
    pub(crate) fn events_here(&self, asked: &api::OwnEventQuery) -> api::OwnEvents {
        let mut own = self.core.journal.events(asked);
        let state = self.core.membership.cluster().map(|cluster| cluster.state().borrow().clone());
        let (name, id) = (self.name(), self.id());
        for event in &mut own.events {
            (event.node, event.node_id) = (name.clone(), id);
            name_nodes(event, |number| match &state {
                Some(state) => view::name_of(state, NodeId(number.into())),
                None => format!("node {number}"),
            });
        }
        own
    }

    /// Returns the tables that `session summary`, `drops` and other commands use to turn the numeric IDs in
    /// sessions into names.
    pub(crate) fn names(&self) -> view::NamesView {
        view::NamesView {
            names: self.core.policy.names(),
            ports: self.core.config.ports.iter().map(|p| p.name.clone()).collect(),
            zones: self.core.config.ports.iter().map(|p| p.zone.clone()).collect(),
            policy: self.core.policy.current().map(|p| p.policy.clone()),
            node: self.name(),
            nodes: self.core.node_names(),
            view: self.replication.view(),
            replicated: self.core.policy.current().map(|p| p.policy.replication().protocols),
        }
    }
}
