//! Opens and closes the firewall's ports as their network interfaces appear and disappear.
//!
//! An interface that goes down keeps its sockets and resumes when it comes up. An interface that is deleted
//! and recreated has a new ifindex and is reopened. Failed operations are reported and retried until they
//! succeed, so a flap never requires a restart. Open interfaces are also polled every second for changes that
//! the kernel does not announce.

use crate::parts::delivery::WantedPolicy;
use crate::parts::troubles::Troubles;
use dashmap::DashMap;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::PortDownCause;
use tidegate_config::programs::udp_ports;
use tidegate_dataplane::nat::ReplyIndex;
use tidegate_dataplane::route::PortId;
use tidegate_netlink::{Derived, KernelLink, MirrorHandle, PortState, Update};
use tidegate_workers::dataplane::{LOCAL_ADDRESSES_MAX, PortCare, Ports};
use tidegate_xdp::XdpMode;
use tidegate_xdp::socket::SocketMode;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

/// Initial and maximum backoff before a failed operation is retried.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

/// Interval between health checks of the open interfaces.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Key in [`Troubles`] for the problem of too many local addresses.
const ADDRESSES: &str = "addresses";

/// Runtime state of one port: whether its interface is open, and any problem.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct PortRuntime {
    /// The ifindex of the open interface, or `None` if the port is closed.
    pub open: Option<u32>,
    /// Number of bound NIC queues.
    pub queues: u16,
    /// The reason that the interface is not open or does not carry all traffic.
    pub problem: Option<String>,
    /// True if the last attempt to open the interface, or to keep it open, failed.
    pub has_open_failed: bool,
    /// True if `problem` means that the open interface does not forward.
    pub is_not_forwarding: bool,
    /// The XDP and socket modes of the open interface.
    pub modes: Option<(XdpMode, SocketMode)>,
    /// A notice for the operator about the open interface.
    pub note: Option<String>,
    /// The reason that the interface does not use the XDP fast path.
    pub no_express: Option<String>,
}

/// Runtime state of all ports, shared with status reporting.
pub(crate) type PortRuntimes = Arc<DashMap<PortId, PortRuntime>>;

/// Returns why a port is down. The result is meaningless for a port that is up.
pub(crate) fn down_cause(id: PortId, derived: &Derived, runtimes: &PortRuntimes) -> PortDownCause {
    let link: Option<&KernelLink> =
        derived.ports.iter().find(|port| port.id == id).and_then(|port| port.link.as_ref());
    match link {
        None => PortDownCause::NoInterface,
        Some(link) if !link.admin_up => PortDownCause::AdminDown,
        Some(_) if runtimes.get(&id).is_some_and(|runtime| runtime.has_open_failed) => {
            PortDownCause::OpenFailed
        }
        Some(link) if !link.up => PortDownCause::NoCarrier,
        Some(_) => PortDownCause::NotOpenedYet,
    }
}

/// The task that reconciles the open ports with the kernel's interfaces.
pub(crate) struct PortKeeper {
    ports: Arc<dyn Ports>,
    /// Receives the UDP ports of local programs, which NAT must not allocate on the node's own addresses.
    replies: Arc<ReplyIndex>,
    mirror: MirrorHandle,
    table: PortRuntimes,
    retry_at: Option<Instant>,
    pause: Duration,
    local: Option<BTreeSet<IpAddr>>,
    policies: watch::Receiver<WantedPolicy>,
    /// True if the XDP programs are configured for NAT to the node's own addresses.
    shares_local: bool,
    /// Open ports, with their ifindex, that receive all multicast groups.
    groups: BTreeSet<(PortId, u32)>,
    /// Newly opened ports, with their ifindex, that have not been reported to the kernel mirror yet.
    opened: Vec<(PortId, u32)>,
    /// The interface of each port as of the last update, to notice link events.
    links: BTreeMap<PortId, KernelLink>,
    troubles: Arc<Troubles>,
}

impl PortKeeper {
    pub(crate) fn new(
        (ports, replies): (Arc<dyn Ports>, Arc<ReplyIndex>),
        mirror: MirrorHandle,
        table: PortRuntimes,
        policies: watch::Receiver<WantedPolicy>,
        troubles: Arc<Troubles>,
    ) -> Self {
        PortKeeper {
            ports,
            replies,
            mirror,
            table,
            retry_at: None,
            pause: RETRY.0,
            local: None,
            policies,
            shares_local: false,
            groups: BTreeSet::new(),
            opened: Vec::new(),
            links: BTreeMap::new(),
            troubles,
        }
    }

    /// Reconciles the ports after each kernel or policy update, until the kernel mirror stops.
    pub(crate) async fn run(mut self) {
        let mut updates: watch::Receiver<Update> = self.mirror.updates();
        let mut look = tokio::time::interval(LOOK_INTERVAL);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let update = updates.borrow_and_update().clone();
            self.settle(&update).await;
            let retry = self.retry_at;
            tokio::select! {
                changed = updates.changed() => if changed.is_err() { return },
                Ok(()) = self.policies.changed() => {}
                () = wait_until(retry) => {}
                _ = look.tick() => self.look_after_all().await,
            }
        }
    }

    async fn look_after_all(&mut self) {
        if self.shares_local {
            self.replies.set_ports_of_programs(udp_ports());
        }
        let open: Vec<PortId> =
            self.table.iter().filter(|port| port.value().open.is_some()).map(|port| *port.key()).collect();
        for id in open {
            self.look_after(id).await;
        }
    }

    async fn look_after(&self, id: PortId) {
        let care: Result<PortCare, String> = self.blocking(move |ports| ports.look_after(id)).await;
        self.take_care(id, care);
    }

    /// Records and logs the result of a health check on an open port. An error marks the port as closed.
    fn take_care(&self, id: PortId, care: Result<PortCare, String>) {
        let Some(before) = self.table.get(&id).map(|runtime| runtime.clone()) else { return };
        let interface: Option<&str> = self.links.get(&id).map(|link| link.name.as_str());
        match care {
            Ok(PortCare { queues, mended, trouble, is_not_forwarding, modes, note, no_express }) => {
                if let Some(what) = mended {
                    tracing::warn!(port = id.0, "{what}");
                }
                let is_new: bool =
                    before.problem.is_none() || (is_not_forwarding && !before.is_not_forwarding);
                if let Some(problem) = trouble.as_ref().filter(|_| is_new) {
                    let lost: &str = if is_not_forwarding { "traffic" } else { "some traffic" };
                    tracing::error!(
                        port = id.0,
                        interface,
                        %problem,
                        "{lost} on an interface is not being forwarded"
                    );
                }
                if before.is_not_forwarding && !is_not_forwarding {
                    tracing::info!(
                        port = id.0,
                        interface,
                        "an interface has recovered from a forwarding fault"
                    );
                }
                let (open, problem) = (before.open, trouble);
                self.note(
                    id,
                    PortRuntime {
                        open,
                        queues,
                        problem,
                        has_open_failed: false,
                        is_not_forwarding,
                        modes,
                        note,
                        no_express,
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
                self.mirror.set_open(id, None);
                self.note(
                    id,
                    PortRuntime { problem: Some(problem), has_open_failed: true, ..PortRuntime::default() },
                );
            }
        }
    }

    async fn settle(&mut self, update: &Update) {
        let mut failed = !self.settle_local(update).await | !self.settle_shared().await;
        // Open VLAN interfaces first. If their parent interface hides VLAN tags from XDP, it is then the
        // parent that is rejected as a port.
        let is_vlan = |state: &&PortState| state.link.as_ref().is_some_and(|link| link.is_vlan);
        let (vlans, others): (Vec<_>, Vec<_>) = update.derived.ports.iter().partition(is_vlan);
        self.prepare(&others).await;
        for state in vlans.into_iter().chain(others) {
            failed |= !self.settle_port(state).await;
        }
        // Publish all newly opened ports together. Otherwise a route through a port that is about to open
        // could be reported to hosts as unreachable.
        self.mirror.set_opened(&std::mem::take(&mut self.opened));
        failed |= !self.settle_groups(update).await;
        if failed {
            self.retry_at = Some(Instant::now() + self.pause);
            self.pause = (self.pause * 2).min(RETRY.1);
        } else {
            self.retry_at = None;
            self.pause = RETRY.0;
        }
    }

    /// Preloads the XDP programs concurrently for ports that are about to be opened for the first time.
    async fn prepare(&self, ports: &[&PortState]) {
        let opens = |state: &&&PortState| {
            state.link.as_ref().is_some_and(|link| link.admin_up) && !self.table.contains_key(&state.id)
        };
        let coming = ports.iter().filter(opens).map(|_| self.blocking(|ports| ports.prepare()));
        for prepared in futures::future::join_all(coming).await {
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
    async fn settle_local(&mut self, update: &Update) -> bool {
        let all: BTreeSet<IpAddr> = update.derived.local.iter().map(|a| a.to_ip()).collect();
        let known = self.local.as_ref();
        let wanted = within_limit(&all, known.unwrap_or(&BTreeSet::new()), LOCAL_ADDRESSES_MAX);
        match all.len() - wanted.len() {
            0 => self.troubles.end(ADDRESSES),
            beyond => self.troubles.note(
                ADDRESSES,
                format!(
                    "this machine has too many local IP addresses: the limit is {LOCAL_ADDRESSES_MAX} per \
                     address family. Packets to the excess addresses ({beyond} in total) are dropped"
                ),
            ),
        }
        if known == Some(&wanted) {
            return true;
        }
        let set = wanted.clone();
        match self.blocking(move |ports| ports.set_local(set)).await {
            Ok(()) => {
                self.local = Some(wanted);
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

    /// Updates the XDP programs when the policy starts or stops translating to interface addresses. With such
    /// NAT, not every packet to a local address belongs to the kernel. Returns false on failure.
    async fn settle_shared(&mut self) -> bool {
        let policy = self.policies.borrow_and_update().policy.clone();
        let shares =
            policy.and_then(|policy| policy.nat().map(|nat| nat.shares_interfaces())).unwrap_or(false);
        if shares == self.shares_local {
            return true;
        }
        match self.blocking(move |ports| ports.share_local(shares)).await {
            Ok(()) => {
                self.shares_local = shares;
                self.replies.set_ports_of_programs(udp_ports());
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "cannot update the XDP program after a change to NAT; NAT rules that translate to an \
                     interface's own address may not work"
                );
            }
        }
        shares == self.shares_local
    }

    /// Enables reception of all multicast groups on exactly the ports that are multicast inputs (J13). By
    /// default, an interface accepts only groups that the kernel has joined. Returns false on failure.
    async fn settle_groups(&mut self, update: &Update) -> bool {
        let inputs = update.derived.multicast.inputs();
        let open = self.table.iter().filter_map(|entry| Some((*entry.key(), entry.value().open?)));
        let open: BTreeSet<(PortId, u32)> = open.collect();
        let wanted: BTreeSet<_> = open.iter().copied().filter(|(id, _)| inputs.contains(*id)).collect();
        let mut settled = true;
        for (id, link) in open {
            let receive = wanted.contains(&(id, link));
            if receive == self.groups.contains(&(id, link)) {
                continue;
            }
            if let Err(error) = self.blocking(move |ports| ports.receive_groups(id, receive)).await {
                tracing::error!(
                    port = id.0,
                    interface = self.links.get(&id).map(|link| link.name.as_str()),
                    %error,
                    "cannot {} reception of all multicast groups on an interface; retrying",
                    if receive { "enable" } else { "disable" }
                );
                settled = false;
            } else if receive {
                self.groups.insert((id, link));
            } else {
                self.groups.remove(&(id, link));
            }
        }
        self.groups.retain(|port| wanted.contains(port));
        settled
    }

    async fn settle_port(&mut self, state: &PortState) -> bool {
        let id = state.id;
        let before = self.table.get(&id).map(|r| r.clone()).unwrap_or_default();
        let wanted = state.link.as_ref().map(|l| l.index);
        if before.open.is_some() && before.open != wanted {
            self.mirror.set_open(id, None);
            if let Err(error) = self.blocking(move |ports| ports.close(id)).await {
                tracing::error!(port = id.0, %error, "cannot detach from an interface");
            }
            tracing::info!(
                port = id.0,
                interface = self.links.get(&id).map(|link| link.name.as_str()),
                ifindex = before.open,
                "an interface was removed or replaced; Tidegate has detached from it, and will reattach as \
                 soon as a matching interface is available"
            );
            self.note(id, PortRuntime::default());
        }
        let Some(link) = &state.link else {
            if let Some(problem) = state.problem.as_ref().filter(|_| before.problem != state.problem) {
                tracing::warn!(port = id.0, %problem, "cannot attach to an interface");
            }
            self.note(id, PortRuntime { problem: state.problem.clone(), ..PortRuntime::default() });
            return true;
        };
        let has_changed: bool = self.links.insert(id, link.clone()).as_ref() != Some(link);
        if before.open == wanted {
            // A new MTU or a link-up can require the port to be repaired, which should not wait for the next
            // periodic health check.
            if has_changed {
                self.look_after(id).await;
            }
            return true;
        }
        if !link.admin_up {
            let problem =
                Some(format!("{} is administratively down; run `ip link set dev {0} up`", link.name));
            self.note(id, PortRuntime { problem, ..PortRuntime::default() });
            return true;
        }
        let (index, name) = (link.index, link.name.clone());
        let opened = self.blocking(move |ports| {
            tidegate_netlink::quicken(Path::new("/proc/sys/net"), &name);
            ports.open(id, &name, index).and_then(|_| ports.look_after(id))
        });
        match opened.await {
            Ok(care) => {
                let (queues, note) = (care.queues, care.note.clone());
                tracing::info!(
                    port = id.0,
                    interface = link.name,
                    ifindex = index,
                    queues,
                    note,
                    "port opened"
                );
                self.note(id, PortRuntime { open: Some(index), ..PortRuntime::default() });
                self.take_care(id, Ok(care));
                self.opened.push((id, index));
                true
            }
            Err(problem) => {
                if before.problem.as_ref() != Some(&problem) {
                    tracing::error!(port = id.0, interface = link.name, %problem, "cannot attach to an interface");
                }
                self.note(
                    id,
                    PortRuntime { problem: Some(problem), has_open_failed: true, ..PortRuntime::default() },
                );
                false
            }
        }
    }

    fn note(&self, id: PortId, runtime: PortRuntime) {
        self.mirror.set_not_forwarding(id, runtime.is_not_forwarding);
        self.table.insert(id, runtime);
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Ports) -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        let ports = self.ports.clone();
        tokio::task::spawn_blocking(move || work(&*ports)).await.unwrap_or_else(|e| Err(e.to_string()))
    }
}

/// Returns at most `most` addresses per family from `all`, preferring those already in `known`.
fn within_limit(all: &BTreeSet<IpAddr>, known: &BTreeSet<IpAddr>, most: usize) -> BTreeSet<IpAddr> {
    let (known, new): (Vec<IpAddr>, Vec<IpAddr>) = all.iter().partition(|ip| known.contains(ip));
    let (v4, v6): (Vec<IpAddr>, Vec<IpAddr>) = known.into_iter().chain(new).partition(IpAddr::is_ipv4);
    v4.into_iter().take(most).chain(v6.into_iter().take(most)).collect()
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
    fn addresses_beyond_the_limit_take_nobody_elses_room() {
        // Fails if an excess local address displaces one that is already installed, or counts against the
        // other address family.
        let addresses =
            |texts: &[&str]| texts.iter().map(|it| it.parse().unwrap()).collect::<BTreeSet<IpAddr>>();
        let known = within_limit(&addresses(&["10.0.0.5", "10.0.0.6", "fd00::1"]), &BTreeSet::new(), 2);
        assert_eq!(known.len(), 3);
        let now = addresses(&["10.0.0.1", "10.0.0.5", "10.0.0.6", "fd00::1", "fd00::2"]);
        let passed = within_limit(&now, &known, 2);
        assert_eq!(passed, addresses(&["10.0.0.5", "10.0.0.6", "fd00::1", "fd00::2"]));
    }
}
