//! Maintains the kernel's routes for the node's own packets to tunnel prefixes. The packets enter the tunnels on
//! the active node and are refused elsewhere, so that they never leave unencrypted.

use super::Gateway;
use super::node_device::NodeDeviceManager;
use super::routes::tunnel_prefixes;
use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use ipnet::IpNet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_netlink::{ForwardingState, TunnelDevice, UnreachableRoutes};
use tidegate_rules::PolicyFile;
use tidegate_tunnels::NODE_DEVICE_NAME;
use tidegate_util::lock;
use tokio::time::{Interval, MissedTickBehavior};

/// How often the kernel's routes are compared with the wanted ones. Changes are applied at once.
const KERNEL_ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The routes that the kernel should have, cached with the inputs that they were computed from.
struct DesiredRoutes {
    policy: Arc<ActivePolicy>,
    prefixes_kept_reachable: Vec<IpNet>,
    device: Option<TunnelDevice>,
    routes: UnreachableRoutes,
}

/// Installs the kernel's routes for the tunnel prefixes of each new policy, and restores them if
/// another program changes them. Never returns.
pub(super) async fn maintain_unreachable_routes(core: &NodeCore, gateway: &Gateway) {
    let mut policies = core.update_delivery.subscribe_policy();
    let mut tick: Interval = tokio::time::interval(KERNEL_ROUTE_CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut updates = core.kernel_mirror.subscribe_updates();
    let mut cached: Option<DesiredRoutes> = None;
    let mut device_manager: NodeDeviceManager = NodeDeviceManager::default();
    let mut last_device_error: Option<String> = None;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            Ok(()) = policies.changed() => {}
            Ok(()) = updates.changed() => {}
        }
        // Until the node has a policy, the routes of the previous run stay.
        let Some(policy) = core.policy.active_policy() else { continue };
        if !core.kernel_mirror.status().in_sync {
            continue;
        }
        let kernel: Arc<ForwardingState> = updates.borrow_and_update().forwarding_state.clone();
        let prefixes_kept_reachable: Vec<IpNet> = destinations_to_keep_reachable(core, &kernel);
        let (device, mut device_error): (Option<TunnelDevice>, Option<String>) =
            match device_manager.reconcile(gateway, &policy.policy, &kernel) {
                Ok(device) => (device, None),
                Err(error) => (None, Some(error)),
            };
        cached.take_if(|desired| {
            !Arc::ptr_eq(&desired.policy, &policy)
                || desired.prefixes_kept_reachable != prefixes_kept_reachable
                || desired.device != device
        });
        let desired: &DesiredRoutes = cached.get_or_insert_with(|| DesiredRoutes {
            routes: build_unreachable_routes(&policy, &prefixes_kept_reachable).with_device(device),
            policy,
            prefixes_kept_reachable,
            device,
        });
        let is_installed: bool = desired.routes == kernel.unreachable_routes;
        let result: std::io::Result<()> = if is_installed { Ok(()) } else { desired.routes.install().await };
        if !is_installed
            && device.is_some()
            && let Err(error) = desired.routes.install_device_routes().await
        {
            device_error = Some(format!("cannot add routes to the TUN device {NODE_DEVICE_NAME}: {error}"));
        }
        let device_error: Option<String> =
            device_error.map(|error| format!("this node's own programs cannot use the VPN tunnels: {error}"));
        if let Some(error) = device_error.as_ref().filter(|_| device_error != last_device_error) {
            tracing::warn!("{error}");
        }
        last_device_error.clone_from(&device_error);
        let leak_error: Option<String> = result.err().map(|error| {
            format!(
                "this node's own traffic to VPN networks may leave unencrypted. Tidegate could not install \
                 the routes that block this traffic: {error}. Check that the kernel supports policy \
                 routing (`ip rule`)"
            )
        });
        // A missing device degrades the node only if the policy depends on the device.
        let problem: Option<String> = leak_error
            .clone()
            .or(device_error.filter(|_| offers_services_to_tunnels(&desired.policy.policy_file)));
        let previous: Option<String> = std::mem::replace(&mut *lock(&gateway.kernel_route_error), problem);
        if let Some(error) = leak_error.filter(|error| Some(error) != previous.as_ref()) {
            tracing::error!("{error}");
        }
    }
}

/// Returns true if a zone of VPN peers or clients lists any service.
fn offers_services_to_tunnels(file: &PolicyFile) -> bool {
    file.zones.iter().any(|zone| {
        zone.permitted_host_services.as_ref().is_some_and(|services| !services.is_empty())
            && file.is_tunnel_zone(&zone.name)
    })
}

/// Returns the destinations that stay reachable inside a tunnel prefix: directly connected networks and cluster members.
/// Otherwise a wide site prefix could cut off the management network or break the quorum.
fn destinations_to_keep_reachable(core: &NodeCore, kernel: &ForwardingState) -> Vec<IpNet> {
    let mut exempt: Vec<IpNet> = kernel.connected_networks.clone();
    if let Some(cluster) = core.membership.cluster() {
        for member in cluster.subscribe_state().borrow().members.values() {
            exempt.extend(member.addresses.iter().map(|address| IpNet::from(address.ip())));
        }
    }
    exempt
}

fn build_unreachable_routes(policy: &ActivePolicy, exempt: &[IpNet]) -> UnreachableRoutes {
    // A kernel without IPv6 refuses such routes, and cannot send such packets either.
    let has_ipv6: bool = Path::new("/proc/sys/net/ipv6").exists();
    let all_prefixes = tunnel_prefixes(&policy.policy).into_iter().map(|(prefix, _)| prefix);
    let prefixes: Vec<IpNet> = all_prefixes.filter(|prefix| has_ipv6 || prefix.addr().is_ipv4()).collect();
    UnreachableRoutes::new(&prefixes, exempt)
}
