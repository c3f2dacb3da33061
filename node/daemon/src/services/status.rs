//! The state that the tasks for `services` share with each other and with the node's reports.

use super::memory::{self, Advertisements, PeerRecord, PortMemory};
use super::{REPORTED_ADDRESSES_MAX, foreign, member_addresses, port_memory_file};
use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_api::NodeReadiness;
use tidegate_config::{Config, PortConfig};
use tidegate_dataplane::engine::PeerAccess;
use tidegate_rules::ServiceList;
use tidegate_util::lock;
use tokio::time::Instant;

/// Interval for reading other programs' forward rules.
const FOREIGN_RULE_POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Enforcement state of `services`, for status reporting.
#[derive(Debug, Default)]
pub(crate) struct ZoneServicesStatus {
    pub(super) refused_packets: AtomicU64,
    /// Packets from VPN tunnels, which the gateway refuses before they reach the kernel.
    refused_tunnel_packets: AtomicU64,
    enforcement_error: Mutex<Option<String>>,
    /// The reason that the forward chain is missing on a node that needs no other chain.
    pub(super) forward_chain_error: Mutex<Option<String>>,
    /// Tables of other firewalls.
    pub(super) other_firewall_tables: Mutex<Vec<String>>,
    foreign_forward_tables: Mutex<Vec<String>>,
    pub(super) memory: Mutex<PortMemory>,
}

impl ZoneServicesStatus {
    pub(crate) fn load(config: &Config, is_first_start: bool) -> ZoneServicesStatus {
        let mut memory = PortMemory::load(&port_memory_file(config), &config.ports, is_first_start);
        if config.member_marker_path().exists() {
            memory.recover_from_policy_file(config);
        }
        ZoneServicesStatus { memory: Mutex::new(memory), ..ZoneServicesStatus::default() }
    }

    /// Returns the lists of the ports for which the active policy has none, by port name.
    pub(crate) fn kept_services(&self, core: &NodeCore) -> BTreeMap<String, Arc<ServiceList>> {
        let policy = core.policy.active_policy();
        self.kept_services_unless(core, |port| {
            policy.as_ref().and_then(|it| memory::declared_services(it, port)).is_some()
        })
    }

    /// Like [`Self::kept_services`], for a policy that has lists for the ports that `is_declared` accepts.
    pub(crate) fn kept_services_unless(
        &self,
        core: &NodeCore,
        is_declared: impl Fn(&PortConfig) -> bool,
    ) -> BTreeMap<String, Arc<ServiceList>> {
        let mut memory = lock(&self.memory);
        let unknown = core.config.ports.iter().filter(|port| !is_declared(port));
        unknown.map(|port| (port.name.clone(), memory.record_mut(port).services_or_default())).collect()
    }

    /// Records the peers' reports, forgets nodes that are not in `peer_ids`, and returns what the engines must protect.
    pub(crate) fn update_peer_access(
        &self,
        core: &NodeCore,
        peer_ids: &[u16],
        reports: &BTreeMap<u16, NodeReadiness>,
    ) -> PeerAccess {
        let mut access = PeerAccess { member_addresses: member_addresses(core), ..PeerAccess::default() };
        let mut memory = lock(&self.memory);
        for (id, report) in reports.iter().filter(|(_, it)| !it.port_addresses.is_empty()) {
            let port_addresses = report.port_addresses.iter().copied().take(REPORTED_ADDRESSES_MAX).collect();
            memory.peers.insert(
                *id,
                PeerRecord { port_addresses, service_ports: Arc::new(report.service_ports.clone()) },
            );
        }
        memory.peers.retain(|id, _| peer_ids.contains(id));
        for peer in memory.peers.values() {
            access
                .ports_by_address
                .extend(peer.port_addresses.iter().map(|it| ((*it).into(), peer.service_ports.clone())));
        }
        access
    }

    /// Returns the ports that accept router advertisements only because they used them before an upgrade.
    pub(crate) fn ports_with_inherited_advertisements(&self) -> Vec<String> {
        let memory = lock(&self.memory);
        let inherited = memory.ports.iter().filter(|(_, it)| it.advertisements == Advertisements::Inherited);
        inherited.map(|(name, _)| name.clone()).collect()
    }

    /// Records the lists of the active policy and returns that policy, unless it may still be rolled back.
    pub(super) fn remember_confirmed_policy(
        &self,
        core: &NodeCore,
        has_unconfirmed_reload: impl Fn() -> bool,
    ) -> Option<Arc<ActivePolicy>> {
        let cluster = core.membership.cluster();
        // A reload activates its policy before it records that the policy needs confirmation.
        let _reload_guard =
            if cluster.is_none() { Some(core.policy_reload_lock.try_lock().ok()?) } else { None };
        // Holding this lock keeps an older policy from being recorded after a newer one.
        let mut memory = lock(&self.memory);
        let policy = core.policy.active_policy().filter(|policy| match &cluster {
            None => !has_unconfirmed_reload(),
            Some(cluster) => cluster.subscribe_policy().borrow().as_ref().is_some_and(|committed| {
                committed.text_sha256 == policy.sha256 && committed.confirm_deadline.is_none()
            }),
        })?;
        memory.remember_services(core, &policy);
        Some(policy)
    }

    /// Returns the tables in which other programs have forward rules.
    pub(crate) fn foreign_forward_tables(&self) -> Vec<String> {
        lock(&self.foreign_forward_tables).clone()
    }

    /// Keeps [`Self::foreign_forward_tables`] up to date. Never returns.
    pub(crate) async fn watch_foreign_rules(self: Arc<Self>) {
        loop {
            let started_at = Instant::now();
            let tables: Vec<String> = foreign::tables_with_forward_rules().await;
            *lock(&self.foreign_forward_tables) = tables;
            // Even a very large ruleset takes only about 2 % of a CPU.
            tokio::time::sleep(FOREIGN_RULE_POLL_INTERVAL.max(50 * started_at.elapsed())).await;
        }
    }

    /// Returns the reason that the policy's `services` are not enforced.
    pub(crate) fn enforcement_error(&self) -> Option<String> {
        lock(&self.enforcement_error).clone()
    }

    /// Returns a note if only the sysctls keep the kernel from forwarding.
    pub(crate) fn forward_chain_note(&self) -> Option<String> {
        lock(&self.forward_chain_error).as_ref().map(|reason| {
            format!(
                "the kernel can forward into a zone from another interface that has forwarding enabled, \
                 and router advertisements are not dropped, because Tidegate's nftables forward chain is not \
                 loaded: {reason}"
            )
        })
    }

    /// Returns a warning if another firewall also filters traffic to the node.
    pub(crate) fn other_firewall_warning(&self) -> Option<String> {
        let tables = lock(&self.other_firewall_tables).join("`, `");
        (!tables.is_empty()).then(|| {
            format!(
                "another firewall (nftables: `{tables}`) may block connections to this node that the \
                 policy's `services` permit; allow them in that firewall too, or disable it"
            )
        })
    }

    pub(crate) fn count_refusal_from_tunnel(&self) {
        self.refused_tunnel_packets.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn set_enforcement_error(&self, error: Option<String>) {
        let mut current = lock(&self.enforcement_error);
        if *current != error {
            match &error {
                Some(reason) => tracing::error!("{reason}"),
                None => tracing::info!("the policy's `services` are enforced"),
            }
            *current = error;
        }
    }

    /// Returns the drop reason's name for `drops` and the metrics, the packet count and a description.
    pub(crate) fn drop_reason_count_and_description(&self) -> (&'static str, u64, &'static str) {
        let packets: u64 = self.refused_packets.load(Ordering::Relaxed)
            + self.refused_tunnel_packets.load(Ordering::Relaxed);
        (
            "service",
            packets,
            "The packet was addressed to the node itself, but the zone's `services` do not permit it. \
             This counter also includes the node's own traffic to or from addresses blocked with \
             `tidegate block`.",
        )
    }
}
