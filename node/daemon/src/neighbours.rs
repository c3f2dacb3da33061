//! Shares the MAC addresses of neighbours on redundancy group interfaces between nodes.
//!
//! A standby's kernel sees little traffic from those hosts, because their requests are for virtual addresses
//! and go to the workers. Its neighbour entries can therefore be long out of date. Every node polls the
//! active nodes for their entries, so that it has them before a takeover, even if the active node fails, and
//! never has to wait for a reply.

use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_forwarding_nodes};
use crate::redundancy::{RedundancyState, watched_gateways};
use crate::replication::NodeReplicationState;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::SharedNeighbour;
use tidegate_api::request::{self, NoParams};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::PortId;
use tidegate_netlink::MirrorUpdate;
use tidegate_rules::{HealthMonitor, Policy, RedundancyGroup};

/// Interval for polling the active nodes. A node that has just handed over to this one is polled at once.
const ACTIVE_NODE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a response. No takeover waits for it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of neighbours per response, equal to the kernel's default limit per address family
/// (`gc_thresh3`). Stale entries are omitted first, and the kernel resolves them on demand.
const MAX_NEIGHBOURS_PER_RESPONSE: usize = 1_024;

/// Polls the active and the sharing nodes for their neighbour entries. Never returns.
pub(crate) async fn sync_neighbours_from_active_nodes(
    core: Arc<NodeCore>,
    redundancy: Arc<RedundancyState>,
    replication: Arc<NodeReplicationState>,
) {
    let mut group_status = redundancy.watch_election();
    let mut previously_active = BTreeSet::new();
    loop {
        let active_nodes: BTreeSet<u16> = {
            let (group_status, me) = (group_status.borrow_and_update(), core.id());
            let active_nodes =
                group_status.groups.iter().filter_map(|group| group_status.active_node(group.group, me));
            let sharing_nodes = group_status.groups.iter().flat_map(|group| group.hosts.nodes.iter());
            active_nodes.chain(sharing_nodes).filter(|active_node| *active_node != me).collect()
        };
        let mut polled_members = other_forwarding_nodes(&core, &replication);
        polled_members
            .retain(|member| active_nodes.contains(&member.id) || previously_active.contains(&member.id));
        let is_active = redundancy.carries_hosts();
        join_all(polled_members.iter().map(|member| fetch_and_install_neighbours(&core, member, is_active)))
            .await;
        previously_active = active_nodes;
        tokio::select! {
            () = tokio::time::sleep(ACTIVE_NODE_POLL_INTERVAL) => {}
            Ok(()) = group_status.changed() => {}
        }
    }
}

/// Fetches a member's neighbour entries and installs the new ones. Does nothing if the request fails or this
/// node has no policy.
async fn fetch_and_install_neighbours(core: &NodeCore, member: &RemoteMember, is_active: bool) {
    let response = member.send_request(core, request::Neighbours, &NoParams {}, REQUEST_TIMEOUT);
    let (Ok(received), Some(active_policy)) = (response.await, core.policy.active_policy()) else { return };
    let update = core.kernel_mirror.subscribe_updates().borrow().clone();
    let mut scope = NeighbourSharingScope::new(&active_policy.policy, &core.config.ports);
    let gateways = watched_gateways(active_policy.policy.groups(), &update.forwarding_state);
    scope.unshared_addresses.extend(gateways.map(|(_, gateway)| gateway));
    for (port, address, mac) in scope.neighbours_to_install(&received, &update, is_active) {
        core.neighbour_resolver.request_neighbour_entry_install(port, address, mac);
    }
}

/// Returns the neighbour entries that this node shares with its peers.
pub(crate) fn neighbours_to_share(core: &NodeCore) -> Vec<SharedNeighbour> {
    let update = core.kernel_mirror.subscribe_updates().borrow().clone();
    let policy = core.policy.active_policy();
    let entries = policy.map(|it| {
        NeighbourSharingScope::new(&it.policy, &core.config.ports).neighbour_entries_to_share(&update)
    });
    entries.unwrap_or_default()
}

/// The interfaces with virtual addresses, on which all nodes see the same hosts.
struct NeighbourSharingScope<'a> {
    port_ids_by_name: BTreeMap<&'a str, PortId>,
    /// Addresses that are not shared: virtual addresses, which move, and monitored neighbours, which each
    /// node must reach itself.
    unshared_addresses: BTreeSet<Addr>,
}

impl<'a> NeighbourSharingScope<'a> {
    fn new(policy: &Policy, ports: &'a [PortConfig]) -> NeighbourSharingScope<'a> {
        let addresses = || policy.groups().iter().flat_map(|group| &group.virtual_addresses);
        let is_shared = |port: &PortConfig| addresses().any(|(name, _)| **name == *port.name);
        let monitored = |group: &RedundancyGroup| {
            let neighbour = |monitor: &HealthMonitor| match monitor {
                HealthMonitor::Neighbour(address) => Some(Addr::from(*address)),
                _ => None,
            };
            group.monitors.iter().filter_map(neighbour).collect::<Vec<_>>()
        };
        let shared_ports = (0..).map(PortId).zip(ports).filter(|(_, port)| is_shared(port));
        NeighbourSharingScope {
            port_ids_by_name: shared_ports.map(|(id, port)| (&*port.name, id)).collect(),
            unshared_addresses: addresses()
                .map(|(_, address)| Addr::from(*address))
                .chain(policy.groups().iter().flat_map(monitored))
                .collect(),
        }
    }

    /// Returns this node's entries on the shared interfaces, with the fresh ones first.
    fn neighbour_entries_to_share(&self, update: &MirrorUpdate) -> Vec<SharedNeighbour> {
        let names: BTreeMap<PortId, &str> =
            self.port_ids_by_name.iter().map(|(name, id)| (*id, *name)).collect();

        let to_shared_entry = |(key, mac): (&(PortId, Addr), &Mac)| {
            let (port, address) = ((*names.get(&key.0)?).to_owned(), key.1.to_ip());
            let is_fresh = !update.stale_neighbours.contains_key(key);
            (!self.unshared_addresses.contains(&key.1)).then_some(SharedNeighbour {
                interface: port,
                address,
                mac: mac.0,
                is_fresh,
            })
        };
        let mut entries: Vec<SharedNeighbour> =
            update.forwarding_state.neighbour_macs.iter().filter_map(to_shared_entry).collect();
        entries.sort_by_key(|it| (!it.is_fresh, it.address));
        entries.truncate(MAX_NEIGHBOURS_PER_RESPONSE);
        entries
    }

    /// Returns the received entries to install: fresh entries for unknown hosts, and entries whose MAC
    /// address differs from that of a stale local entry. If `is_active` is set, this node is active and
    /// carries traffic too, so a peer's stale entry does not replace a local stale one.
    fn neighbours_to_install(
        &self,
        received: &[SharedNeighbour],
        update: &MirrorUpdate,
        is_active: bool,
    ) -> Vec<(PortId, Addr, Mac)> {
        let entry_to_install = |it: &SharedNeighbour| {
            let (port, address, mac) =
                (*self.port_ids_by_name.get(&*it.interface)?, Addr::from(it.address), Mac(it.mac));
            let is_local_or_excluded = update.forwarding_state.local_addresses.contains(&address)
                || self.unshared_addresses.contains(&address);
            // Add an unknown host only if its entry is fresh. Otherwise nodes would keep restoring a vanished
            // host for each other.
            let should_install = match update.forwarding_state.neighbour_macs.get(&(port, address)) {
                None => it.is_fresh,
                Some(known) => {
                    *known != mac
                        && (it.is_fresh || !is_active)
                        && update.stale_neighbours.contains_key(&(port, address))
                }
            };
            let is_unicast_mac = mac != Mac::default() && !mac.is_group();
            (is_unicast_mac && !is_local_or_excluded && should_install).then_some((port, address, mac))
        };
        received.iter().take(MAX_NEIGHBOURS_PER_RESPONSE).filter_map(entry_to_install).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;
    use tidegate_dataplane::names::NameRegistry;
    use tidegate_dataplane::route::RouteSnapshot;
    use tidegate_netlink::ForwardingState;

    const GROUP_TOML: &str = r#"
[[group]]
id = 1
addresses = { inside = ["10.1.0.254"] }
monitors = [{ neighbour = "10.1.0.9" }]
"#;

    fn ip(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    /// Builds a kernel state with these neighbours, of which the last is stale.
    fn kernel_state_with(hosts: &[(u8, &str, u8)], local_address: &str) -> MirrorUpdate {
        let table_of = |hosts: &[(u8, &str, u8)]| {
            let mut table = tidegate_dataplane::route::NeighbourTable::default();
            hosts.iter().for_each(|(port, address, mac)| {
                table.set((PortId(*port), ip(address)), Some(Mac([2, 0, 0, 0, 0, *mac])))
            });
            table
        };
        let neighbour_macs = table_of(hosts);
        let forwarding = ForwardingState {
            neighbour_macs,
            local_addresses: [ip(local_address)].into(),
            ..ForwardingState::default()
        };
        let stale_neighbours = table_of(&hosts[hosts.len().saturating_sub(1)..]);
        MirrorUpdate {
            forwarding_state: Arc::new(forwarding),
            snapshot: Arc::new(RouteSnapshot::empty()),
            stale_neighbours,
        }
    }

    /// Fails if a standby keeps an outdated MAC address, or if it learns a virtual address, its own address,
    /// a monitored neighbour, or a host that may be gone.
    #[test]
    fn standby_learns_unknown_and_outdated_neighbours() {
        let policy = format!("{}{GROUP_TOML}", crate::fake::PERMIT_POLICY);
        let file = tidegate_policy::check(&policy, "p").parsed_policy.unwrap();
        let policy = tidegate_rules::compile(&file, 1, &mut NameRegistry::default()).unwrap();
        let text = |ports: [&str; 2]| {
            let port = |name: &str| {
                format!("[[port]]\nname = \"{name}\"\nzone = \"{name}\"\ninterface = \"{name}\"\n")
            };
            format!("policy = \"policy.toml\"\n[node]\nname = \"n\"\n{}", ports.map(port).concat())
        };
        // The two nodes list their interfaces in different orders.
        let configs = [["outside", "inside"], ["inside", "outside"]]
            .map(|ports| tidegate_config::parse("node.toml".as_ref(), text(ports)).unwrap());
        let [active_node, standby] =
            configs.each_ref().map(|config| NeighbourSharingScope::new(&policy, &config.ports));
        let entries = active_node.neighbour_entries_to_share(&kernel_state_with(
            &[
                (0, "10.0.0.5", 5),
                (1, "10.1.0.2", 102),
                (1, "10.1.0.9", 9),
                (1, "10.1.0.254", 254),
                (1, "10.1.0.7", 107),
                (1, "10.1.0.8", 8),
                (1, "10.1.0.6", 6),
            ],
            "10.1.0.1",
        ));
        let addresses: Vec<String> = entries.iter().map(|it| it.address.to_string()).collect();
        assert_eq!(addresses, ["10.1.0.2", "10.1.0.7", "10.1.0.8", "10.1.0.6"], "those in use first");
        let mac = |last| Mac([2, 0, 0, 0, 0, last]);
        let entries_to_install = |known: &[(u8, &str, u8)]| {
            standby.neighbours_to_install(&entries, &kernel_state_with(known, "10.1.0.2"), false)
        };
        let other = (PortId(0), ip("10.1.0.7"), mac(107));
        assert_eq!(entries_to_install(&[(0, "10.1.0.7", 7)]), [other, (PortId(0), ip("10.1.0.8"), mac(8))]);
        let last = (PortId(0), ip("10.1.0.6"), mac(6));
        let known = [(0, "10.1.0.7", 107), (0, "10.1.0.8", 8), (0, "10.1.0.6", 7)];
        assert_eq!(entries_to_install(&known), [last]);
        // Two active nodes must not keep overwriting each other's stale entries.
        assert_eq!(standby.neighbours_to_install(&entries, &kernel_state_with(&known, "10.1.0.2"), true), []);
        // A fresh local entry takes precedence.
        assert_eq!(entries_to_install(&[(0, "10.1.0.8", 9), (0, "10.1.0.7", 107), (0, "10.1.0.6", 6)]), []);
    }
}
