//! State and utilities that all components of a node share. [`NodeCore`] holds the configuration, workers,
//! policy, kernel tables, cluster membership and journal. [`crate::node`] combines the components themselves.
//!
//! | Module | Contents |
//! |---|---|
//! | `delivery` | Delivers policies, routes and other updates to the workers |
//! | `list_store` | The active address lists and blocked addresses |
//! | `schedule_clock` | The time by which scheduled rules are judged |
//! | `membership` | The cluster handle, and the committed and enforced policy revisions |
//! | `journal` | The persistent event journal behind `tidegate events` |
//! | `followers` | The state of the services that follow redundancy groups |
//! | `problems` | Non-fatal problems that `tidegate status` shows |
//! | `source_route` | Describes the route of a source address that was refused |
//! | `display` | Converts IDs and sessions to the names and units that operators see |

pub(crate) mod delivery;
pub(crate) mod display;
pub(crate) mod followers;
pub(crate) mod journal;
mod list_files;
pub(crate) mod list_store;
pub(crate) mod membership;
pub(crate) mod problems;
pub(crate) mod schedule_clock;
pub(crate) mod source_route;

use crate::core::delivery::UpdateDelivery;
use crate::core::journal::EventJournal;
use crate::core::list_store::AddressListStore;
use crate::core::membership::ClusterMembership;
use crate::core::schedule_clock::ScheduleClock;
use crate::policy::PolicyStore;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidegate_config::Config;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::UptimeClock;
use tidegate_netlink::{MirrorHandle, NeighbourResolver, PortZoneBinding};
use tidegate_rules::{Policy, ScheduleTime};
use tidegate_sync::cluster::Role;
use tidegate_workers::NodeWorkers;
use tidegate_workers::dataplane::PortControl;

/// State that all components share.
pub(crate) struct NodeCore {
    pub config: Config,
    /// The engines' clock, which counts from the daemon's start.
    pub clock: UptimeClock,
    /// Handle for sending commands to the workers' engines.
    pub workers: NodeWorkers,
    pub policy: Arc<PolicyStore>,
    /// Contents of the address lists, and the blocked addresses.
    pub address_lists: AddressListStore,
    pub schedule_clock: Arc<ScheduleClock>,
    /// Delivers policies and routes to the workers.
    pub update_delivery: UpdateDelivery,
    /// Mirror of the kernel's network tables.
    pub kernel_mirror: MirrorHandle,
    /// Requests neighbour resolution.
    pub neighbour_resolver: NeighbourResolver,
    /// The dataplane's network interfaces.
    pub port_control: Arc<dyn PortControl>,
    pub membership: Arc<ClusterMembership>,
    /// Serializes policy reloads, from reading the file to updating the last worker. Also excludes reloads
    /// while the node becomes a cluster member.
    pub policy_reload_lock: tokio::sync::Mutex<()>,
    pub(crate) journal: Arc<EventJournal>,
    pub(crate) followers: followers::FollowingServices,
    /// The latest probe results of the policy's uplinks.
    pub(crate) uplinks: arc_swap::ArcSwap<Vec<tidegate_api::UplinkStatus>>,
    /// What peers learn of them.
    pub(crate) probe_results: arc_swap::ArcSwap<BTreeMap<String, tidegate_health::uplink::UplinkHealth>>,
}

impl NodeCore {
    /// Maps each configured interface to its zone ID in `policy`. An interface whose zone the policy does not
    /// declare gets no ID, and its packets are dropped (`no_zone`).
    pub(crate) fn port_bindings(config: &Config, policy: Option<&Policy>) -> Vec<PortZoneBinding> {
        let zone = |name: &str| policy?.zones().iter().find(|z| *z.name == *name).map(|z| z.id);
        config
            .ports
            .iter()
            .enumerate()
            .map(|(i, port)| PortZoneBinding {
                id: PortId(i as u8),
                config: port.clone(),
                zone: zone(&port.zone),
            })
            .collect()
    }

    /// Returns `policy` at `time`, with the current contents of the address lists.
    pub(crate) fn policy_with_current_address_lists(&self, policy: &Policy, time: ScheduleTime) -> Policy {
        policy.at_time(time).with_address_lists(&self.address_lists.subscribe_addresses().borrow())
    }

    /// Returns the time for questions about any policy. Members compare their clocks only while the active policy has
    /// timed rules, so it is otherwise this node's own time.
    pub(crate) fn time_for_queries(&self) -> ScheduleTime {
        match self.policy.active_policy().is_some_and(|it| it.policy.has_timed_rules()) {
            true => self.schedule_clock.now(),
            false => ScheduleClock::new(false).now(),
        }
    }

    /// Returns the node's member name, or its configured name if it is standalone.
    pub(crate) fn name(&self) -> String {
        self.membership.cluster().map_or_else(|| self.config.name.clone(), |c| c.local_node_name().to_owned())
    }

    /// Returns the node's member number, or its configured ID if it is standalone.
    pub(crate) fn id(&self) -> u16 {
        let number = self.membership.cluster().and_then(|c| u16::try_from(c.local_node_id().0).ok());
        number.unwrap_or(self.config.node_id)
    }

    pub(crate) fn is_witness(&self) -> bool {
        self.config.role == Role::Witness
    }

    /// Returns the number and name of this node, followed by those of the other forwarding nodes.
    pub(crate) fn forwarding_nodes(&self) -> Vec<(u16, String)> {
        let mut nodes = vec![(self.id(), self.name())];
        if let Some(cluster) = self.membership.cluster() {
            let state = cluster.subscribe_state().borrow().clone();
            let others = state
                .members
                .iter()
                .filter(|(id, m)| m.role == Role::Node && **id != cluster.local_node_id());
            nodes.extend(others.filter_map(|(id, m)| Some((u16::try_from(id.0).ok()?, m.name.clone()))));
        }
        nodes
    }

    /// Returns node names by number, including those of removed members.
    pub(crate) fn node_names(&self) -> BTreeMap<u16, String> {
        let mut names = BTreeMap::new();
        let mut insert_name = |id: u64, name: &str| {
            if let Ok(id) = u16::try_from(id) {
                names.insert(id, name.to_owned());
            }
        };
        match self.membership.cluster() {
            Some(cluster) => {
                let state = cluster.subscribe_state().borrow().clone();
                state.removed_members.iter().for_each(|(id, name)| insert_name(id.0, name));
                state.members.iter().for_each(|(id, m)| insert_name(id.0, &m.name));
            }
            None => insert_name(self.id().into(), &self.name()),
        }
        names
    }
}
