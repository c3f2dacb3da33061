//! The node, joined: one thread-safe value that the control side has.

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

/// As what it is shown that a policy was not confirmed.
const UNCONFIRMED: &str = "trial";

/// All parts of a node. None of them knows this type: each has the core, and the parts that it needs.
pub(crate) struct Node {
    /// What all parts stand on.
    pub core: Arc<NodeCore>,
    /// Whether each worker answered at the last look.
    pub alive: Vec<AtomicBool>,
    /// Workers' events.
    pub events: Arc<WorkerEvents>,
    /// Those who watch sessions.
    pub(crate) hub: Arc<Watchers>,
    /// Where records of flows go.
    pub(crate) logs: Arc<Logs>,
    /// What is open.
    pub port_table: PortRuntimes,
    /// Both walls at the last look.
    pub walls: Mutex<api::Walls>,
    /// How it becomes a member of a cluster.
    pub member_starter: MemberStarter,
    /// Its sessions on other nodes, and theirs here.
    pub(crate) replication: Arc<Replication>,
    /// Its redundancy groups.
    pub(crate) redundancy: Arc<Redundancy>,
    /// Its tunnel gateway.
    pub(crate) gateway: Arc<Gateway>,
    /// How full the tables are, and what follows from it.
    pub(crate) ageing: Arc<Ageing>,
    /// What drills do to it.
    pub(crate) faults: Faults,
    /// Drills that it conducts.
    pub(crate) drills: Drills,
    /// How often its rules matched.
    pub(crate) rule_book: Arc<RuleBook>,
    /// What it has done in the last day.
    pub(crate) load: Arc<LoadBook>,
    /// Differences from other nodes that are meant.
    pub(crate) accepted: Accepted,
    /// What is missing around it.
    pub(crate) troubles: Arc<Troubles>,
    /// Whether its policy waits for a word.
    pub(crate) trial: Trial,
    /// What of itself zones may not reach.
    pub(crate) services: Arc<Services>,
    /// Takes changes of address lists.
    pub(crate) list_editor: ListEditor,
}

impl Node {
    /// What it is called: in its cluster, or by its configuration.
    pub(crate) fn name(&self) -> String {
        self.core.name()
    }

    /// Its number: in its cluster, or by its configuration.
    pub(crate) fn id(&self) -> u16 {
        self.core.id()
    }

    /// Whether it only votes.
    pub(crate) fn is_witness(&self) -> bool {
        self.core.is_witness()
    }

    /// All other full members.
    pub(crate) fn others(&self) -> Vec<OtherMember> {
        members::others(&self.core, &self.replication)
    }

    /// All other members, witnesses too.
    pub(crate) fn all_others(&self) -> Vec<OtherMember> {
        members::all_others(&self.core, &self.replication)
    }

    /// Reads the policy file again and puts it in force everywhere, or leaves all as it is. It may refuse the like of
    /// connections to the node itself only if that is meant. With a time it is on trial: see [`Node::fall_back`].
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

    /// Puts the policy from before a trial back in force, if that revision still waits for its word.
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

    /// Hands a policy to all that go by it. Returns workers that have not taken it yet.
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

    /// What this node noted, with the names that its cluster knows.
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

    /// `session summary`, `drops` and others name sessions by the numbers of this policy's names.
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
