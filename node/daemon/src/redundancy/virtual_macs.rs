//! Keeps the virtual MAC addresses in the interfaces' filters, and lets the BPF programs accept them while this node is
//! active for their group.

use super::RedundancyState;
use crate::core::NodeCore;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::group::{GroupId, VirtualMac};
use tidegate_dataplane::route::PortId;
use tidegate_xdp::ports::PortVirtualMacs;
use tidegate_xdp::program::VirtualMacEntry;
use tokio::sync::{Mutex, Notify, watch};

/// The time for which frames are still accepted after a handover, a crash, or the removal of the address.
const LEASE_TIME: Duration = Duration::from_secs(2);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// Drivers update the NIC's filter in the background.
const FILTER_SETTLING_TIME: Duration = Duration::from_millis(100);

#[derive(Default)]
struct Lease {
    /// `None` once the policy no longer has the address.
    group: Option<GroupId>,
    accepted_until: Option<Instant>,
}

type Leases = BTreeMap<(PortId, Mac), Lease>;

#[derive(Default)]
pub(super) struct VirtualMacState {
    /// Locked until the ports have the leases, so that an older set never replaces a newer one.
    leases: Mutex<Leases>,
    configuration_changed: Notify,
    /// The ports that use their own MAC address instead, each with the reason.
    pub(super) problems: watch::Sender<BTreeMap<PortId, String>>,
}

impl RedundancyState {
    /// Replaces the configured addresses, and returns once the ports receive the new ones.
    pub(super) async fn configure_virtual_macs(&self, core: &NodeCore, macs: &[VirtualMac]) {
        let mut leases = self.virtual_macs.leases.lock().await;
        let has_new_address: bool = macs.iter().any(|it| !leases.contains_key(&(it.port, it.mac)));
        self.extend_leases(core, &mut leases);
        leases.values_mut().for_each(|lease| lease.group = None);
        macs.iter().for_each(|it| leases.entry((it.port, it.mac)).or_default().group = Some(it.group));
        self.install_leases(core, &mut leases).await;
        drop(leases);
        self.virtual_macs.configuration_changed.notify_one();
        if has_new_address {
            tokio::time::sleep(FILTER_SETTLING_TIME).await;
        }
    }

    /// Never returns.
    pub(super) async fn renew_virtual_macs(&self, core: &NodeCore) {
        let mut election = self.watch_election();
        loop {
            let mut leases = self.virtual_macs.leases.lock().await;
            if leases.is_empty() {
                drop(leases);
                self.virtual_macs.configuration_changed.notified().await;
                continue;
            }
            self.install_leases(core, &mut leases).await;
            drop(leases);
            _ = tokio::time::timeout(RENEWAL_INTERVAL, election.changed()).await;
        }
    }

    fn extend_leases(&self, core: &NodeCore, leases: &mut Leases) {
        let is_active =
            |group: GroupId| self.active_groups.activation_number(group, core.clock.now()).is_some();
        for lease in leases.values_mut().filter(|lease| lease.group.is_some_and(is_active)) {
            lease.accepted_until = Some(Instant::now() + LEASE_TIME);
        }
    }

    async fn install_leases(&self, core: &NodeCore, leases: &mut Leases) {
        self.extend_leases(core, leases);
        leases.retain(|_, lease| lease.group.is_some() || lease.accepted_until > Some(Instant::now()));
        let routes = core.kernel_mirror.subscribe_updates().borrow().snapshot.clone();
        let entry = |(&(port, mac), lease): (&(PortId, Mac), &Lease)| {
            let own_mac: Mac = routes.port(port).map(|it| it.mac).unwrap_or_default();
            ((port, mac), VirtualMacEntry { own_mac, accepted_until: lease.accepted_until })
        };
        let (ports, macs) =
            (core.port_control.clone(), leases.iter().map(entry).collect::<PortVirtualMacs>());
        if let Ok(problems) = tokio::task::spawn_blocking(move || ports.set_virtual_macs(macs)).await {
            self.virtual_macs
                .problems
                .send_if_modified(|before| std::mem::replace(before, problems) != *before);
        }
    }
}
