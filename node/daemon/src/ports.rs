//! Opens and closes the firewall's ports as their network interfaces appear and disappear.
//!
//! An interface that goes down keeps its sockets and resumes when it comes up. An interface that is deleted
//! and recreated has a new ifindex and is reopened. Failed operations are reported and retried until they
//! succeed, so a flap never requires a restart. Open interfaces are also polled every second for changes that
//! the kernel does not announce.

use crate::core::delivery::DesiredPolicy;
use crate::core::problems::ProblemRegistry;
use dashmap::DashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::PortDownCause;
use tidegate_config::local_sockets::listening_udp_ports;
use tidegate_dataplane::nat::index::ReplyIndex;
use tidegate_dataplane::route::{PortId, PortSet};
use tidegate_health::condition::Condition;
use tidegate_netlink::{
    ForwardingState, KernelBondMember, KernelLink, MirrorHandle, MirrorUpdate, PortState,
};
use tidegate_rules::{GroupId, ServiceEndpoint};
use tidegate_workers::dataplane::{LOCAL_ADDRESSES_MAX, PortControl, PortHealth};
use tidegate_xdp::Hook;
use tidegate_xdp::socket::SocketMode;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

/// Initial and maximum backoff before a failed operation is retried.
const RETRY_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// Interval between health checks of the open interfaces.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runtime state of one port: whether its interface is open, and any problem.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PortRuntimeState {
    /// The ifindex of the open interface, or `None` if the port is closed.
    pub open_ifindex: Option<u32>,
    /// Number of bound NIC queues.
    pub queue_count: u16,
    /// The reason that the interface is not open or does not carry all traffic.
    pub problem: Option<String>,
    /// True if the last attempt to open the interface, or to keep it open, failed.
    pub has_open_failed: bool,
    /// True if `problem` means that the open interface does not forward.
    pub is_not_forwarding: bool,
    /// The XDP and socket modes of the open interface.
    pub xdp_and_socket_modes: Option<(Hook, SocketMode)>,
    /// A notice for the operator about the open interface.
    pub operator_notice: Option<String>,
    /// The reason that the interface does not use the fast path.
    pub no_fastpath_reason: Option<String>,
    /// The largest packet that can be forwarded, if that is less than the interface's MTU.
    pub forwarding_mtu: Option<u32>,
    /// The name of each member of a bond in native mode, and whether the member is active.
    pub bond_members: Vec<(String, bool)>,
}

/// Runtime state of all ports, shared with status reporting.
pub(crate) type PortRuntimeMap = Arc<DashMap<PortId, PortRuntimeState>>;

/// Returns why a port is down. The result is meaningless for a port that is up.
pub(crate) fn down_cause(
    id: PortId,
    forwarding: &ForwardingState,
    runtimes: &PortRuntimeMap,
) -> PortDownCause {
    let link: Option<&KernelLink> =
        forwarding.ports.iter().find(|port| port.id == id).and_then(|port| port.link.as_ref());
    match link {
        None => PortDownCause::NoInterface,
        Some(link) if link.master.is_some() => PortDownCause::NoInterface,
        Some(link) if !link.admin_up => PortDownCause::AdminDown,
        Some(_) if runtimes.get(&id).is_some_and(|runtime| runtime.has_open_failed) => {
            PortDownCause::OpenFailed
        }
        Some(link) if !link.oper_up => PortDownCause::NoCarrier,
        Some(_) => PortDownCause::NotOpenedYet,
    }
}

/// The task that reconciles the open ports with the kernel's interfaces.
pub(crate) struct PortReconciler {
    port_control: Arc<dyn PortControl>,
    /// Is updated with the UDP ports of local programs, which NAT must not allocate on the node's own
    /// addresses.
    reply_index: Arc<ReplyIndex>,
    netlink_mirror: MirrorHandle,
    port_runtimes: PortRuntimeMap,
    retry_at: Option<Instant>,
    retry_backoff: Duration,
    local_addresses: Option<BTreeSet<IpAddr>>,
    desired_policy: watch::Receiver<DesiredPolicy>,
    /// The ports whose XDP programs are configured for NAT to the node's own addresses.
    local_nat_ports: PortSet,
    /// The groups whose virtual services the workers relay to the active node.
    relayed_groups: watch::Receiver<Vec<GroupId>>,
    /// `None` after a failed update.
    virtual_services: Option<BTreeSet<ServiceEndpoint>>,
    /// Open ports, with their ifindex, that receive all multicast groups.
    ports_in_allmulti_mode: BTreeSet<(PortId, u32)>,
    /// Newly opened ports, with their ifindex, that have not been reported to the kernel mirror yet.
    opened_ports_awaiting_kernel_mirror: Vec<(PortId, u32)>,
    /// The interface of each port as of the last update, to notice link events.
    last_seen_links: BTreeMap<PortId, KernelLink>,
    /// The members of all bonds as of the last update, to notice their link events.
    last_seen_bond_members: BTreeMap<u32, KernelBondMember>,
    problems: Arc<ProblemRegistry>,
}

impl PortReconciler {
    pub(crate) fn new(
        port_control: Arc<dyn PortControl>,
        reply_index: Arc<ReplyIndex>,
        netlink_mirror: MirrorHandle,
        port_runtimes: PortRuntimeMap,
        desired_policy: watch::Receiver<DesiredPolicy>,
        relayed_groups: watch::Receiver<Vec<GroupId>>,
        problems: Arc<ProblemRegistry>,
    ) -> Self {
        PortReconciler {
            port_control,
            reply_index,
            netlink_mirror,
            port_runtimes,
            retry_at: None,
            retry_backoff: RETRY_BACKOFF_RANGE.0,
            local_addresses: None,
            desired_policy,
            local_nat_ports: PortSet::default(),
            relayed_groups,
            virtual_services: Some(BTreeSet::new()),
            ports_in_allmulti_mode: BTreeSet::new(),
            opened_ports_awaiting_kernel_mirror: Vec::new(),
            last_seen_links: BTreeMap::new(),
            last_seen_bond_members: BTreeMap::new(),
            problems,
        }
    }

    /// Reconciles the ports after each kernel or policy update, until the kernel mirror stops.
    pub(crate) async fn run(mut self) {
        let mut updates: watch::Receiver<MirrorUpdate> = self.netlink_mirror.subscribe_updates();
        let mut health_check_timer = tokio::time::interval(HEALTH_CHECK_INTERVAL);
        health_check_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let update = updates.borrow_and_update().clone();
            self.reconcile(&update).await;
            let retry = self.retry_at;
            tokio::select! {
                changed = updates.changed() => if changed.is_err() { return },
                Ok(()) = self.desired_policy.changed() => {}
                Ok(()) = self.relayed_groups.changed() => {}
                () = wait_until(retry) => {}
                // VLAN tag stripping may have returned.
                () = self.netlink_mirror.wait_for_offload_change() => self.check_open_ports().await,
                _ = health_check_timer.tick() => self.check_open_ports().await,
            }
        }
    }

    async fn check_open_ports(&mut self) {
        if !self.local_nat_ports.is_empty() {
            self.reply_index.set_local_udp_ports(listening_udp_ports());
        }
        let open_ports: Vec<PortId> = self
            .port_runtimes
            .iter()
            .filter(|port| port.value().open_ifindex.is_some())
            .map(|port| *port.key())
            .collect();
        for id in open_ports {
            self.check_port(id).await;
        }
    }

    async fn check_port(&self, id: PortId) {
        let health: Result<PortHealth, String> =
            self.run_blocking(move |ports| ports.check_and_repair(id)).await;
        self.record_health(id, health);
    }

    /// Records and logs the result of a health check on an open port. An error marks the port as closed.
    fn record_health(&self, id: PortId, health: Result<PortHealth, String>) {
        let Some(before) = self.port_runtimes.get(&id).map(|runtime| runtime.clone()) else { return };
        let interface: Option<&str> = self.last_seen_links.get(&id).map(|link| link.name.as_str());
        match health {
            Ok(PortHealth {
                queue_count,
                repaired_problem,
                fault,
                is_not_forwarding,
                xdp_and_socket_modes,
                operator_notice,
                no_fastpath_reason,
                forwarding_mtu,
                bond_members,
            }) => {
                if let Some(repair) = repaired_problem {
                    tracing::warn!(port = id.0, "{repair}");
                }
                let is_new: bool =
                    before.problem.is_none() || (is_not_forwarding && !before.is_not_forwarding);
                if let Some(problem) = fault.as_ref().filter(|_| is_new) {
                    let affected_traffic: &str = if is_not_forwarding { "traffic" } else { "some traffic" };
                    tracing::error!(
                        port = id.0,
                        interface,
                        %problem,
                        "{affected_traffic} on an interface is not being forwarded"
                    );
                }
                if before.is_not_forwarding && !is_not_forwarding {
                    tracing::info!(
                        port = id.0,
                        interface,
                        "an interface has recovered from a forwarding fault"
                    );
                }
                let (open_ifindex, problem) = (before.open_ifindex, fault);
                self.set_port_runtime(
                    id,
                    PortRuntimeState {
                        open_ifindex,
                        queue_count,
                        problem,
                        has_open_failed: false,
                        is_not_forwarding,
                        xdp_and_socket_modes,
                        operator_notice,
                        no_fastpath_reason,
                        forwarding_mtu,
                        bond_members,
                    },
                );
            }
            Err(problem) => {
                tracing::error!(
                    port = id.0,
                    interface,
                    %problem,
                    "Tidegate detached from an interface after an error, and will try to reattach. Until \
                     then, traffic on the interface is not forwarded"
                );
                self.netlink_mirror.set_port_open(id, None);
                self.set_port_runtime(
                    id,
                    PortRuntimeState {
                        problem: Some(problem),
                        has_open_failed: true,
                        ..PortRuntimeState::default()
                    },
                );
            }
        }
    }

    async fn reconcile(&mut self, update: &MirrorUpdate) {
        let mut failed = !self.reconcile_local_addresses(update).await
            | !self.reconcile_interface_nat(update).await
            | !self.reconcile_virtual_services().await;
        // Flows must leave a failed bond member without waiting for the next periodic health check.
        if self.last_seen_bond_members != update.forwarding_state.bond_members {
            self.last_seen_bond_members.clone_from(&update.forwarding_state.bond_members);
            self.check_open_ports().await;
        }
        let is_vlan = |state: &&PortState| state.link.as_ref().is_some_and(|link| link.is_vlan);
        let (vlans, others): (Vec<_>, Vec<_>) = update.forwarding_state.ports.iter().partition(is_vlan);
        self.register_new_interfaces(&update.forwarding_state.ports).await;
        self.preload_xdp_programs(&others).await;
        for state in vlans.into_iter().chain(others) {
            failed |= !self.reconcile_port(state).await;
        }
        // Publish all newly opened ports together. Otherwise a route through a port that is about to open
        // could be reported to hosts as unreachable.
        self.netlink_mirror.mark_ports_open(&std::mem::take(&mut self.opened_ports_awaiting_kernel_mirror));
        failed |= !self.reconcile_multicast(update).await;
        if failed {
            self.retry_at = Some(Instant::now() + self.retry_backoff);
            self.retry_backoff = (self.retry_backoff * 2).min(RETRY_BACKOFF_RANGE.1);
        } else {
            self.retry_at = None;
            self.retry_backoff = RETRY_BACKOFF_RANGE.0;
        }
    }

    /// Reports new interfaces to the dataplane. A VLAN moves a parent that hides its tags to TC mode.
    async fn register_new_interfaces(&mut self, ports: &[PortState]) {
        let new_interfaces: Vec<(PortId, u32)> = ports
            .iter()
            .filter_map(|state| Some((state.id, state.link.as_ref()?.ifindex)))
            .filter(|(id, ifindex)| self.last_seen_links.get(id).is_none_or(|seen| seen.ifindex != *ifindex))
            .collect();
        if new_interfaces.is_empty() {
            return;
        }
        let register = move |ports: &dyn PortControl| {
            new_interfaces.into_iter().for_each(|(id, ifindex)| ports.register_interface(id, ifindex));
            Ok(())
        };
        if self.run_blocking(register).await.is_ok() {
            self.check_open_ports().await;
        }
    }

    /// Preloads the XDP programs concurrently for ports that are about to be opened for the first time.
    async fn preload_xdp_programs(&self, ports: &[&PortState]) {
        let will_open = |state: &&&PortState| {
            state.link.as_ref().is_some_and(|link| link.admin_up)
                && !self.port_runtimes.contains_key(&state.id)
        };
        let preloads =
            ports.iter().filter(will_open).map(|_| self.run_blocking(|ports| ports.preload_xdp_program()));
        for prepared in futures::future::join_all(preloads).await {
            if let Err(error) = prepared {
                tracing::debug!(
                    %error,
                    "cannot preload the XDP program for an interface; Tidegate will try again when it sets \
                     up that interface"
                );
            }
        }
    }

    /// Passes the node's own addresses to the XDP programs. Returns false on failure.
    ///
    /// This must run before any port opens, or pings and BGP from neighbours would be treated as transit
    /// traffic.
    async fn reconcile_local_addresses(&mut self, update: &MirrorUpdate) -> bool {
        let all: BTreeSet<IpAddr> =
            update.forwarding_state.local_addresses.iter().map(|a| a.to_ip()).collect();
        let installed = self.local_addresses.as_ref();
        let desired =
            limit_addresses_per_family(&all, installed.unwrap_or(&BTreeSet::new()), LOCAL_ADDRESSES_MAX);
        match all.len() - desired.len() {
            0 => self.problems.mark_resolved(Condition::TooManyAddresses),
            excess => self.problems.report(
                Condition::TooManyAddresses,
                format!(
                    "this machine has too many local IP addresses: the limit is {LOCAL_ADDRESSES_MAX} per \
                     address family. Packets to the excess addresses ({excess} in total) are dropped"
                ),
            ),
        }
        if installed == Some(&desired) {
            return true;
        }
        let set = desired.clone();
        match self.run_blocking(move |ports| ports.set_local_addresses(set)).await {
            Ok(()) => {
                self.local_addresses = Some(desired);
                true
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot update the XDP program's list of this machine's IP addresses; packets to a newly \
                     added address may be dropped"
                );
                false
            }
        }
    }

    /// Tells the XDP programs which ports of virtual addresses belong to the kernel. Returns false on failure.
    async fn reconcile_virtual_services(&mut self) -> bool {
        let policy = self.desired_policy.borrow().policy.clone();
        let mut desired: BTreeSet<ServiceEndpoint> =
            policy.iter().flat_map(|it| it.virtual_services().keys().copied()).collect();
        for group in policy
            .iter()
            .flat_map(|it| it.groups())
            .filter(|it| self.relayed_groups.borrow().contains(&it.id))
        {
            desired.retain(|it| group.virtual_addresses.iter().all(|(_, address)| *address != it.address));
        }
        if self.virtual_services.as_ref() != Some(&desired) {
            self.virtual_services = Some(desired.clone());
            if let Err(error) = self.run_blocking(move |ports| ports.set_virtual_services(desired)).await {
                tracing::error!(%error, "cannot update the XDP program; virtual services may not answer");
                self.virtual_services = None;
            }
        }
        self.virtual_services.is_some()
    }

    /// Updates the XDP programs when the policy starts or stops translating to interface addresses. With such
    /// NAT, not every packet to a local address belongs to the kernel. Returns false on failure.
    async fn reconcile_interface_nat(&mut self, update: &MirrorUpdate) -> bool {
        let policy = self.desired_policy.borrow_and_update().policy.clone();
        let nat = policy.as_ref().and_then(|policy| policy.nat_rules());
        let desired: PortSet = update
            .forwarding_state
            .port_infos
            .iter()
            .filter(|port| nat.is_some_and(|nat| nat.shares_local_addresses_in(port.zone)))
            .map(|port| port.id)
            .collect();
        if desired == self.local_nat_ports {
            return true;
        }
        match self.run_blocking(move |ports| ports.set_local_nat_ports(desired)).await {
            Ok(()) => {
                self.local_nat_ports = desired;
                self.reply_index.set_local_udp_ports(listening_udp_ports());
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot update the XDP program after a change to NAT; NAT rules that translate to an \
                     interface's own address may not work"
                );
            }
        }
        desired == self.local_nat_ports
    }

    /// Enables reception of all multicast groups on exactly the ports that are multicast inputs (J13). By
    /// default, an interface accepts only groups that the kernel has joined. Returns false on failure.
    async fn reconcile_multicast(&mut self, update: &MirrorUpdate) -> bool {
        let inputs = update.forwarding_state.multicast_routes.ingress_ports();
        let open_ports =
            self.port_runtimes.iter().filter_map(|entry| Some((*entry.key(), entry.value().open_ifindex?)));
        let open_ports: BTreeSet<(PortId, u32)> = open_ports.collect();
        let desired: BTreeSet<_> =
            open_ports.iter().copied().filter(|(id, _)| inputs.contains(*id)).collect();
        let mut succeeded = true;
        for (id, ifindex) in open_ports {
            let should_receive = desired.contains(&(id, ifindex));
            if should_receive == self.ports_in_allmulti_mode.contains(&(id, ifindex)) {
                continue;
            }
            if let Err(error) =
                self.run_blocking(move |ports| ports.set_all_multicast(id, should_receive)).await
            {
                tracing::error!(
                    port = id.0,
                    interface = self.last_seen_links.get(&id).map(|link| link.name.as_str()),
                    %error,
                    "cannot {} reception of all multicast groups on an interface; retrying",
                    if should_receive { "enable" } else { "disable" }
                );
                succeeded = false;
            } else if should_receive {
                self.ports_in_allmulti_mode.insert((id, ifindex));
            } else {
                self.ports_in_allmulti_mode.remove(&(id, ifindex));
            }
        }
        self.ports_in_allmulti_mode.retain(|port| desired.contains(port));
        succeeded
    }

    async fn reconcile_port(&mut self, state: &PortState) -> bool {
        let id = state.id;
        let before = self.port_runtimes.get(&id).map(|r| r.clone()).unwrap_or_default();
        let desired_ifindex = state.link.as_ref().map(|l| l.ifindex);
        if before.open_ifindex.is_some() && before.open_ifindex != desired_ifindex {
            self.netlink_mirror.set_port_open(id, None);
            if let Err(error) = self.run_blocking(move |ports| ports.close(id)).await {
                tracing::error!(port = id.0, %error, "cannot detach from an interface");
            }
            tracing::info!(
                port = id.0,
                interface = self.last_seen_links.get(&id).map(|link| link.name.as_str()),
                ifindex = before.open_ifindex,
                "an interface was removed or replaced; Tidegate has detached from it, and will reattach as \
                 soon as a matching interface is available"
            );
            self.set_port_runtime(id, PortRuntimeState::default());
        }
        let Some(link) = &state.link else {
            if let Some(problem) =
                state.no_link_reason.as_ref().filter(|_| before.problem != state.no_link_reason)
            {
                tracing::warn!(port = id.0, %problem, "cannot attach to an interface");
            }
            self.set_port_runtime(
                id,
                PortRuntimeState { problem: state.no_link_reason.clone(), ..PortRuntimeState::default() },
            );
            return true;
        };
        let has_changed: bool = self.last_seen_links.insert(id, link.clone()).as_ref() != Some(link);
        if before.open_ifindex == desired_ifindex {
            // A new MTU or a link-up can require the port to be repaired, which should not wait for the next
            // periodic health check.
            if has_changed {
                self.check_port(id).await;
            }
            return true;
        }
        if !link.admin_up {
            let problem =
                Some(format!("{} is administratively down; run `ip link set dev {0} up`", link.name));
            self.set_port_runtime(id, PortRuntimeState { problem, ..PortRuntimeState::default() });
            return true;
        }
        let (index, name) = (link.ifindex, link.name.clone());
        let open_result = self.run_blocking(move |ports| {
            tidegate_netlink::shorten_neighbour_timers(Path::new("/proc/sys/net"), &name);
            ports.open(id, &name, index).and_then(|_| ports.check_and_repair(id))
        });
        match open_result.await {
            Ok(health) => {
                let (queues, notice) = (health.queue_count, health.operator_notice.clone());
                tracing::info!(
                    port = id.0,
                    interface = link.name,
                    ifindex = index,
                    queues,
                    note = notice,
                    "port opened"
                );
                self.set_port_runtime(
                    id,
                    PortRuntimeState { open_ifindex: Some(index), ..PortRuntimeState::default() },
                );
                self.record_health(id, Ok(health));
                self.opened_ports_awaiting_kernel_mirror.push((id, index));
                true
            }
            Err(problem) => {
                if before.problem.as_ref() != Some(&problem) {
                    tracing::error!(port = id.0, interface = link.name, %problem, "cannot attach to an interface");
                }
                self.set_port_runtime(
                    id,
                    PortRuntimeState {
                        problem: Some(problem),
                        has_open_failed: true,
                        ..PortRuntimeState::default()
                    },
                );
                false
            }
        }
    }

    fn set_port_runtime(&self, id: PortId, runtime: PortRuntimeState) {
        self.netlink_mirror.set_port_not_forwarding(id, runtime.is_not_forwarding);
        self.netlink_mirror.set_port_forwarding_mtu(id, runtime.forwarding_mtu);
        self.port_runtimes.insert(id, runtime);
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn PortControl) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let ports = self.port_control.clone();
        tokio::task::spawn_blocking(move || work(&*ports)).await.unwrap_or_else(|e| Err(e.to_string()))
    }
}

/// Returns at most `max_per_family` addresses per family from `all`, preferring those already in `installed`.
fn limit_addresses_per_family(
    all: &BTreeSet<IpAddr>,
    installed: &BTreeSet<IpAddr>,
    max_per_family: usize,
) -> BTreeSet<IpAddr> {
    let (installed, new): (Vec<IpAddr>, Vec<IpAddr>) = all.iter().partition(|ip| installed.contains(ip));
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = installed.into_iter().chain(new).partition(IpAddr::is_ipv4);
    v4.into_iter().take(max_per_family).chain(v6.into_iter().take(max_per_family)).collect()
}

async fn wait_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_addresses_do_not_displace_installed_ones() {
        // Fails if an excess local address displaces one that is already installed, or counts against the
        // other address family.
        let addresses =
            |texts: &[&str]| texts.iter().map(|it| it.parse().unwrap()).collect::<BTreeSet<IpAddr>>();
        let installed =
            limit_addresses_per_family(&addresses(&["10.0.0.5", "10.0.0.6", "fd00::1"]), &BTreeSet::new(), 2);
        assert_eq!(installed.len(), 3);
        let now = addresses(&["10.0.0.1", "10.0.0.5", "10.0.0.6", "fd00::1", "fd00::2"]);
        let selected = limit_addresses_per_family(&now, &installed, 2);
        assert_eq!(selected, addresses(&["10.0.0.5", "10.0.0.6", "fd00::1", "fd00::2"]));
    }
}
