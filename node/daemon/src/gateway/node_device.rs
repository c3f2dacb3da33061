//! Manages the TUN device through which the node's own programs use the tunnels.

use super::Gateway;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_dataplane::route::PortId;
use tidegate_netlink::{ForwardingState, TunnelDevice, TunnelPath};
use tidegate_rules::Policy;
use tidegate_tunnels::{NODE_DEVICE_NAME, NodeDevice};
use tokio::task::JoinHandle;

/// Owns the TUN device, which exists while the policy has tunnels.
#[derive(Default)]
pub(super) struct NodeDeviceManager {
    /// The device's ifindex, and the task that holds the device and reads from it.
    running: Option<(u32, JoinHandle<()>)>,
}

impl NodeDeviceManager {
    /// Creates or removes the device, and replaces it if another program has deleted it. Returns the device
    /// if this node is the active gateway, so that its own packets can enter the tunnels.
    pub(super) fn reconcile(
        &mut self,
        gateway: &Gateway,
        policy: &Policy,
        kernel: &ForwardingState,
    ) -> Result<Option<TunnelDevice>, String> {
        let has_tunnels: bool = policy.gateway_binding().is_some();
        if let Some((_, task)) = self.running.take_if(|(_, task)| !has_tunnels || task.is_finished()) {
            task.abort();
        }
        if has_tunnels && self.running.is_none() {
            let _runtime_guard = gateway.runtime.enter();
            let device: NodeDevice = NodeDevice::create().map_err(|error| {
                format!(
                    "cannot create the TUN device {NODE_DEVICE_NAME}: {error}. Check that the daemon may open \
                     /dev/net/tun"
                )
            })?;
            let ifindex: u32 = device.ifindex;
            self.running = Some((ifindex, gateway.runtime.spawn(gateway.tunnels.clone().serve_node(device))));
        }
        let routed: &[IpNet] = policy.wireguard().map_or(&[][..], |settings| &settings.routes[..]);
        let inside: Option<PortId> = kernel.tunnel_routes.inter_node_relay_port;
        let is_active: bool = kernel.tunnel_routes.path == TunnelPath::Local;
        Ok(self.running.as_ref().filter(|_| is_active).map(|(ifindex, _)| TunnelDevice {
            ifindex: *ifindex,
            source_by_family: [false, true]
                .map(|is_v6| select_source(&kernel.source_addresses, inside, routed, is_v6)),
        }))
    }
}

/// Selects the source address of the node's own packets. Prefers an address that the peers' files route into
/// the tunnel (`routed`), and then one on the inside interface.
fn select_source(
    candidates: &[(PortId, IpNet)],
    inside: Option<PortId>,
    routed: &[IpNet],
    is_v6: bool,
) -> Option<IpAddr> {
    candidates
        .iter()
        .map(|(port, address)| (*port, address.addr()))
        .filter(|(_, address)| address.is_ipv6() == is_v6)
        .min_by_key(|(port, address)| (!routed.iter().any(|it| it.contains(address)), Some(*port) != inside))
        .map(|(_, address)| address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_an_address_that_peers_route_back() {
        let candidates = [(0, "192.0.2.1/24"), (1, "10.1.0.1/24"), (2, "10.2.0.1/24")]
            .map(|(port, address)| (PortId(port), address.parse::<IpNet>().unwrap()));
        let select = |routed: &[IpNet], is_v6| select_source(&candidates, Some(PortId(1)), routed, is_v6);
        assert_eq!(select(&[], false), "10.1.0.1".parse().ok());
        assert_eq!(select(&["10.2.0.0/16".parse().unwrap()], false), "10.2.0.1".parse().ok());
        assert_eq!(select(&[], true), None);
    }
}
