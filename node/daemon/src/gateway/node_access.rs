//! Determines which of the node's own services VPN peers and clients may reach.

use super::Gateway;
use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use crate::services::{ZoneServicesStatus, node_ports};
use std::collections::BTreeSet;
use std::sync::Arc;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{RouteSnapshot, TUNNEL_PORT};
use tidegate_rules::{NodePorts, ServiceList};
use tidegate_tunnels::NodeAccess;

/// The `services` of the tunnels' zones, under one policy and one state of the kernel.
struct TunnelServices {
    policy: Arc<ActivePolicy>,
    routes: Arc<RouteSnapshot>,
    ports: NodePorts,
    service_addresses: BTreeSet<Addr>,
    status: Arc<ZoneServicesStatus>,
}

impl TunnelServices {
    /// Returns the `services` of the zone of a host behind a tunnel, or `None` if the zone lists none.
    fn services_for(&self, host: Addr) -> Option<&Arc<ServiceList>> {
        self.routes.tunnel_to(host)?;
        let id: ZoneId = self.routes.host_zone_by_port_id(TUNNEL_PORT, host)?;
        self.policy.policy.zone_services(id)
    }
}

impl NodeAccess for TunnelServices {
    fn is_node_address(&self, address: Addr) -> bool {
        self.routes.is_local_address(address) || self.service_addresses.contains(&address)
    }

    fn permits(&self, flow: &Tuple) -> bool {
        let dst_port: u16 =
            self.policy.policy.virtual_service_for(flow).map_or(flow.dst_port, |it| it.local_port);
        self.services_for(flow.src).is_some_and(|services| {
            services.find_permitting(&self.ports, &Tuple { dst_port, ..*flow }).is_some()
        })
    }

    fn count_refusal(&self) {
        self.status.count_refusal_from_tunnel();
    }
}

/// Updates the tunnels' access to the node after each change of the policy or the routes. Never returns.
pub(super) async fn maintain_node_access(
    core: &NodeCore,
    gateway: &Gateway,
    status: Arc<ZoneServicesStatus>,
) {
    let (mut policies, mut updates) =
        (core.update_delivery.subscribe_policy(), core.kernel_mirror.subscribe_updates());
    loop {
        let routes: Arc<RouteSnapshot> = updates.borrow_and_update().snapshot.clone();
        if let Some(policy) = core.policy.active_policy() {
            let ports: NodePorts = node_ports(core);
            let service_addresses =
                policy.policy.virtual_services().keys().map(|it| it.address.into()).collect();
            gateway.tunnels.set_node_access(TunnelServices {
                policy,
                routes,
                ports,
                service_addresses,
                status: status.clone(),
            });
        }
        tokio::select! {
            Ok(()) = policies.changed() => {}
            Ok(()) = updates.changed() => {}
            else => return std::future::pending().await,
        }
    }
}
