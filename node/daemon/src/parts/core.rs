//! What every part of a node stands on: its configuration, the workers, the policy, the kernel's tables, its place in a
//! cluster, and its journal. The parts themselves are joined in [`crate::node`].

use crate::parts::delivery::Delivery;
use crate::parts::journal::Journal;
use crate::parts::list_store::ListStore;
use crate::parts::membership::ClusterMembership;
use crate::parts::policy::{PolicyInForce, PolicyStore};
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_config::Config;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Started;
use tidegate_netlink::{MirrorHandle, PortBinding, Resolver};
use tidegate_rules::Policy;
use tidegate_sync::cluster::Role;
use tidegate_workers::NodeWorkers;
use tidegate_workers::dataplane::Ports;

/// Shared by all parts.
pub(crate) struct NodeCore {
    /// Its configuration.
    pub config: Config,
    /// When the daemon started.
    pub started: Started,
    /// The engines.
    pub workers: NodeWorkers,
    /// The policy.
    pub policy: Arc<PolicyStore>,
    /// What its address lists hold, and what is blocked.
    pub lists: ListStore,
    /// Hands policies and routes to the workers.
    pub delivery: Delivery,
    /// The kernel's tables.
    pub mirror: MirrorHandle,
    /// Neighbour requests.
    pub resolver: Resolver,
    /// The ports.
    pub ports: Arc<dyn Ports>,
    /// Its place in a cluster.
    pub membership: Arc<ClusterMembership>,
    /// One policy reload at a time, from the file to the last worker; and no other while the node becomes
    /// a member.
    pub reloading: tokio::sync::Mutex<()>,
    /// What happened to it.
    pub(crate) journal: Arc<Journal>,
}

impl NodeCore {
    /// The ports with the zone numbers of the policy in force. A zone that it does not declare has
    /// none: what comes in there is dropped (`no_zone`).
    pub(crate) fn bindings(config: &Config, policy: Option<&PolicyInForce>) -> Vec<PortBinding> {
        let zone = |name: &str| policy?.policy.zones().iter().find(|z| *z.name == *name).map(|z| z.id);
        config
            .ports
            .iter()
            .enumerate()
            .map(|(i, port)| PortBinding {
                id: PortId(i as u8),
                config: port.clone(),
                zone: zone(&port.zone),
            })
            .collect()
    }

    /// A policy with the addresses that lists have now.
    pub(crate) fn with_lists(&self, policy: &Policy) -> Policy {
        policy.with_lists(&self.lists.addresses().borrow())
    }

    /// What it is called: in its cluster, or by its configuration.
    pub(crate) fn name(&self) -> String {
        self.membership.cluster().map_or_else(|| self.config.name.clone(), |c| c.name().to_owned())
    }

    /// Its number: in its cluster, or by its configuration.
    pub(crate) fn id(&self) -> u16 {
        let number = self.membership.cluster().and_then(|c| u16::try_from(c.id().0).ok());
        number.unwrap_or(self.config.node_id)
    }

    /// Whether it only votes.
    pub(crate) fn is_witness(&self) -> bool {
        self.config.role == Role::Witness
    }

    /// Number and name of each node that has sessions, this one first.
    pub(crate) fn nodes_with_sessions(&self) -> Vec<(u16, String)> {
        let mut nodes = vec![(self.id(), self.name())];
        if let Some(cluster) = self.membership.cluster() {
            let state = cluster.state().borrow().clone();
            let others = state.members.iter().filter(|(id, m)| m.role == Role::Node && **id != cluster.id());
            nodes.extend(others.filter_map(|(id, m)| Some((u16::try_from(id.0).ok()?, m.name.clone()))));
        }
        nodes
    }

    /// Names of nodes by number, former ones too.
    pub(crate) fn node_names(&self) -> BTreeMap<u16, String> {
        let mut names = BTreeMap::new();
        let mut put = |id: u64, name: &str| {
            if let Ok(id) = u16::try_from(id) {
                names.insert(id, name.to_owned());
            }
        };
        match self.membership.cluster() {
            Some(cluster) => {
                let state = cluster.state().borrow().clone();
                state.removed.iter().for_each(|(id, name)| put(id.0, name));
                state.members.iter().for_each(|(id, m)| put(id.0, &m.name));
            }
            None => put(self.id().into(), &self.name()),
        }
        names
    }
}
