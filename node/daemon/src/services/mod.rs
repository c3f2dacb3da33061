//! Enforces the policy's `services`, which restrict access from each zone to the node itself, with two
//! nftables tables. The same tables keep the kernel from forwarding to or from a firewall interface.
//!
//! | Module | Contents |
//! |---|---|
//! | (this file) | Tracks the policy, interfaces and members, and counts dropped packets |
//! | `status` | The state that the tasks share with the node's reports |
//! | `table` | Generates the tables in `nft` syntax |
//! | `virtual_services` | Their NAT chains, which lead from virtual addresses to local programs |
//! | `owned` | The table that no other program can change while the daemon runs |
//! | `boot_table` | Generates the script that restores the rules at boot |
//! | `saved` | Keeps that script up to date on disk |
//! | `kernel` | Queries the kernel for these tables and for other firewalls |
//! | `foreign` | Finds other programs' forward rules |
//! | `ports` | Finds the interfaces and the list of each port |
//! | `memory` | Each port's last confirmed list and last interface |
//! | `advertisements` | Finds the ports that used router advertisements before an upgrade |
//! | `connections` | Lists connections to the node, to prevent an operator lockout |
//!
//! Only the kernel sees all of this traffic, because the XDP program passes it on before a worker could
//! evaluate it. Traffic from VPN tunnels is the exception: the gateway filters it.

mod advertisements;
mod boot_table;
pub(crate) mod connections;
mod foreign;
mod kernel;
mod memory;
mod owned;
mod ports;
pub(crate) mod saved;
mod status;
mod table;
pub(crate) mod virtual_services;

pub(crate) use status::ZoneServicesStatus;

use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use futures::FutureExt;
use kernel::{normalized_table_lines, query_ruleset, run_nft};
use owned::ProcessOwnedNftTable;
use saved::port_memory_file;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use table::NftTableInputs;
use tidegate_netlink::NftablesMonitor;
use tidegate_rules::{NodePorts, ServiceList};
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::lock;
use tokio::time::Instant;

/// Polling interval for cluster membership changes. Policy and interface changes take effect without polling.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for reading the tables' counters.
const NFT_COUNTER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum interval between checks of other programs' changes to the nftables table, so that two programs
/// fighting over the table do not saturate a CPU.
const NFT_TABLE_CHANGE_DEBOUNCE: Duration = Duration::from_millis(100);
/// Maximum number of nftables change notifications drained at once. This exceeds what the netlink socket can
/// buffer.
const NFT_NOTIFICATION_BATCH_MAX: usize = 4_096;
/// Maximum wait for a policy after startup, since a cluster member gets its policy slightly later. The
/// nftables table from the previous run applies meanwhile.
const STARTUP_POLICY_WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of its own addresses that a node reports to its peers.
pub(crate) const REPORTED_ADDRESSES_MAX: usize = 512;
/// The default cluster port. Heartbeats use the next port.
const DEFAULT_CLUSTER_PORT: u16 = 7400;

/// The inputs from which the kernel's tables were last generated.
struct LoadedNftTables {
    policy: Option<Arc<ActivePolicy>>,
    inputs: NftTableInputs,
    rules: TableRules,
    /// False if the rules are only the stateless chains that every node has.
    has_host_chains: bool,
    /// The expected contents of the persistent table, as `nft` lists them.
    expected_persistent_table_lines: Option<Vec<String>>,
}

/// The rules of the two tables, which differ only while a policy awaits confirmation.
#[derive(PartialEq)]
struct TableRules {
    persistent: String,
    owned: String,
}

struct NftTableManager {
    core: Arc<NodeCore>,
    zone_services_status: Arc<ZoneServicesStatus>,
    loaded_tables: Option<LoadedNftTables>,
    /// True if a table from the previous run protects a member that will soon have its policy.
    may_wait_for_policy: bool,
    advertisement_survey: advertisements::AdvertisementSurvey,
    process_owned_table: Option<ProcessOwnedNftTable>,
    /// Packets dropped by tables that have since been replaced.
    drops_in_replaced_tables: u64,
    retry_at: Option<Instant>,
    counters_read_at: Option<Instant>,
    can_match_sockets: tokio::sync::OnceCell<bool>,
}

/// Keeps the kernel's tables consistent with the policy, the interfaces and the members.
/// `has_unconfirmed_reload` returns true while the policy of a standalone node awaits confirmation.
pub(crate) async fn enforce_zone_services(
    core: Arc<NodeCore>,
    zone_services_status: Arc<ZoneServicesStatus>,
    has_unconfirmed_reload: impl Fn() -> bool,
) {
    let (mut policies, mut updates) =
        (core.update_delivery.subscribe_policy(), core.kernel_mirror.subscribe_updates());
    let mut lists = core.address_lists.subscribe_addresses();
    let mut tick = tokio::time::interval(MEMBERSHIP_POLL_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let is_member: bool = LocalClusterMember::is_member_directory(&core.config.cluster.state_directory);
    let mut manager = NftTableManager {
        core,
        zone_services_status,
        loaded_tables: None,
        may_wait_for_policy: is_member && query_ruleset().await.map_or(true, |it| it.has_persistent_table),
        advertisement_survey: Default::default(),
        process_owned_table: None,
        drops_in_replaced_tables: 0,
        retry_at: None,
        counters_read_at: None,
        can_match_sockets: Default::default(),
    };
    // Without notifications, a deleted table is still detected when the counters are read.
    let changes = NftablesMonitor::subscribe().ok();
    let changed = async || match &changes {
        Some(changes) => changes.wait_for_table_change(table::PERSISTENT_NFT_TABLE_NAME).await,
        None => std::future::pending().await,
    };
    let mut next_change_check: Instant = Instant::now();
    loop {
        policies.borrow_and_update();
        updates.borrow_and_update();
        manager.zone_services_status.remember_confirmed_policy(&manager.core, &has_unconfirmed_reload);
        let is_trial: bool =
            manager.core.membership.cluster().map_or_else(&has_unconfirmed_reload, |cluster| {
                cluster.subscribe_policy().borrow().as_ref().is_some_and(|it| it.confirm_deadline.is_some())
            });
        manager.reconcile(is_trial).await;
        tokio::select! {
            () = changed() => {
                tokio::time::sleep_until(next_change_check).await;
                // Drain the pending notifications, since one comparison covers them all.
                (0..NFT_NOTIFICATION_BATCH_MAX).find(|_| tokio::task::unconstrained(changed()).now_or_never().is_none());
                manager.check_for_tampering().await;
                next_change_check = Instant::now() + NFT_TABLE_CHANGE_DEBOUNCE;
            }
            Ok(()) = policies.changed() => {}
            Ok(()) = updates.changed() => {}
            Ok(()) = lists.changed() => {}
            _ = tick.tick() => {}
        }
    }
}

impl NftTableManager {
    /// Schedules a reload if the persistent table differs in any rule from what was loaded.
    async fn check_for_tampering(&mut self) {
        let Some(expected) =
            self.loaded_tables.as_ref().map(|loaded| &loaded.expected_persistent_table_lines)
        else {
            return;
        };
        if expected.is_none() || normalized_table_lines(table::PERSISTENT_NFT_TABLE_NAME).await != *expected {
            self.schedule_table_reload();
        }
    }

    fn schedule_table_reload(&mut self) {
        tracing::warn!("another program removed or changed one of Tidegate's nftables tables; reloading it");
        self.loaded_tables = None;
    }

    async fn reconcile(&mut self, is_trial: bool) {
        self.advertisement_survey.decide_due_ports(&self.core, &self.zone_services_status).await;
        let policy = self.core.policy.active_policy();
        if self.loaded_tables.is_none()
            && self.may_wait_for_policy
            && policy.is_none()
            && self.core.clock.elapsed() < STARTUP_POLICY_WAIT_TIMEOUT
        {
            return;
        }
        let inputs =
            collect_table_inputs(&self.core, &self.zone_services_status, policy.as_deref(), is_trial).await;
        let is_same = |loaded: &LoadedNftTables| {
            loaded.inputs == inputs
                && loaded.policy.as_ref().map(Arc::as_ptr) == policy.as_ref().map(Arc::as_ptr)
        };
        if self.loaded_tables.is_some()
            && self.counters_read_at.is_none_or(|at| at.elapsed() >= NFT_COUNTER_POLL_INTERVAL)
            && !self.refresh_ruleset_status().await
        {
            self.schedule_table_reload();
        }
        if self.loaded_tables.as_ref().is_some_and(is_same) {
            return self.zone_services_status.set_enforcement_error(None);
        }
        if self.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let host_chains =
            table::build_host_chains(&NftTableInputs { lists_before_trial: None, ..inputs.clone() });
        let before_trial: Option<NftTableInputs> = inputs.before_trial();
        let nat_chains: Option<String> = virtual_services::build_chains(&inputs.translations);
        let has_host_chains: bool = host_chains.is_some() || nat_chains.is_some() || before_trial.is_some();
        let mut nat_guard: Option<String> =
            policy.as_ref().and_then(|active| table::build_nat_guard_chain(&active.policy, &inputs));
        if nat_guard.is_some() && !*self.can_match_sockets.get_or_init(kernel::can_match_sockets).await {
            nat_guard = None;
        }
        let common: String = table::build_stateless_chains(&inputs)
            + &nat_guard.unwrap_or_default()
            + &nat_chains.unwrap_or_default();
        let active: String = common.clone() + &host_chains.unwrap_or_default();
        let rules: TableRules = match &before_trial {
            None => TableRules { persistent: active.clone(), owned: active },
            Some(confirmed) => TableRules {
                persistent: common + &table::build_host_chains(confirmed).unwrap_or_default(),
                owned: active + &table::build_trial_chain(),
            },
        };
        if let Some(loaded) = self.loaded_tables.as_mut().filter(|loaded| loaded.rules == rules) {
            (loaded.policy, loaded.inputs) = (policy, inputs);
            return;
        }
        if self.has_host_chains() {
            // Read the counters first, because replacing the tables resets them.
            self.refresh_ruleset_status().await;
        }
        let error: Option<String> =
            run_nft(&["-f", "-"], &table::persistent_nft_table_script(&rules.persistent)).await.err();
        let affects_services: bool = has_host_chains || self.has_host_chains();
        *lock(&self.zone_services_status.forward_chain_error) = error.clone().filter(|_| !affects_services);
        self.zone_services_status.set_enforcement_error(error.as_ref().filter(|_| affects_services).map(|reason| {
            let others: &str = if inputs.translations.is_empty() { "" } else { ", and virtual services may not answer" };
            format!("the policy's `services` are not enforced (they restrict access to this node itself){others}: {reason}")
        }));
        self.retry_at = error.map(|_| Instant::now() + NFT_COUNTER_POLL_INTERVAL);
        if self.retry_at.is_some() {
            return;
        }
        // The stateless chains alone get no owned table, because that makes the output of `nft list ruleset`
        // unloadable.
        self.replace_process_owned_table(has_host_chains.then_some(&rules.owned)).await;
        if before_trial.is_some() && self.process_owned_table.is_none() {
            // Otherwise the operator would confirm lists that have never been in effect.
            drop(run_nft(&["-f", "-"], &table::persistent_nft_table_script(&rules.owned)).await);
        }
        if self.loaded_tables.as_ref().is_none_or(|loaded| loaded.inputs.translations != inputs.translations)
        {
            virtual_services::forget_outdated_flows(inputs.translations.clone()).await;
        }
        // Read the expected contents from the owned table if there is one, because another program may already
        // have changed the persistent table.
        let expected_persistent_table_lines = normalized_table_lines(match self.process_owned_table {
            Some(_) if before_trial.is_none() => table::PROCESS_OWNED_TABLE,
            _ => table::PERSISTENT_NFT_TABLE_NAME,
        })
        .await;
        let refused_packets = query_ruleset().await.unwrap_or_default().packets_dropped_by_own_tables;
        self.drops_in_replaced_tables =
            self.zone_services_status.refused_packets.load(Ordering::Relaxed).saturating_sub(refused_packets);
        self.counters_read_at = None;
        self.loaded_tables =
            Some(LoadedNftTables { policy, inputs, rules, has_host_chains, expected_persistent_table_lines });
    }

    fn has_host_chains(&self) -> bool {
        self.loaded_tables.as_ref().is_some_and(|loaded| loaded.has_host_chains)
    }

    /// Replaces the owned table if its rules differ. `None` removes it.
    async fn replace_process_owned_table(&mut self, rules: Option<&str>) {
        if self.process_owned_table.as_ref().is_some_and(|owned| owned.has_same_rules(rules)) {
            return;
        }
        // The persistent table enforces the rules until the new owned table is loaded.
        if let Some(previous) = self.process_owned_table.take() {
            previous.remove().await;
        }
        let Some(rules) = rules else { return };
        match ProcessOwnedNftTable::load(rules).await {
            Ok(owned) => self.process_owned_table = Some(owned),
            Err(reason) => tracing::warn!(
                "cannot protect Tidegate's nftables table against changes by other programs ({reason}). If \
                 another program flushes the ruleset, the policy's `services` stop being enforced for a \
                 few seconds, until Tidegate reloads the table"
            ),
        }
    }

    /// Updates the drop count and the list of other firewalls. Returns false if a table is missing or the
    /// query fails.
    async fn refresh_ruleset_status(&mut self) -> bool {
        self.counters_read_at = Some(Instant::now());
        let Ok(ruleset) = query_ruleset().await else { return false };
        self.zone_services_status
            .refused_packets
            .store(self.drops_in_replaced_tables + ruleset.packets_dropped_by_own_tables, Ordering::Relaxed);
        *lock(&self.zone_services_status.other_firewall_tables) =
            if self.has_host_chains() { ruleset.other_firewall_tables } else { Vec::new() };
        let is_owned_missing = self.process_owned_table.is_some() && !ruleset.has_process_owned_table;
        if is_owned_missing {
            self.process_owned_table = None;
        }
        !is_owned_missing && ruleset.has_persistent_table
    }
}

/// Returns the ports of this node's `cluster` and `metrics` services.
pub(crate) fn node_ports(core: &NodeCore) -> NodePorts {
    let mut ports: BTreeSet<u16> = core.config.cluster.listen_addresses.iter().map(|it| it.port()).collect();
    if let Some(cluster) = core.membership.cluster() {
        let state = cluster.subscribe_state().borrow().clone();
        let member = state.members.get(&cluster.local_node_id());
        ports.extend(member.iter().flat_map(|member| &member.addresses).map(|it| it.port()));
    }
    if ports.is_empty() {
        ports.insert(DEFAULT_CLUSTER_PORT);
    }
    NodePorts {
        cluster_udp_ports: ports.iter().flat_map(|port| [*port, port.saturating_add(1)]).collect(),
        metrics_port: core.config.metrics_listen.map(|address| address.port()),
    }
}

/// Returns the cluster addresses of the other members.
pub(crate) fn member_addresses(core: &NodeCore) -> BTreeSet<IpAddr> {
    let Some(cluster) = core.membership.cluster() else { return BTreeSet::new() };
    let state = cluster.subscribe_state().borrow().clone();
    let others = state.members.iter().filter(|(id, _)| **id != cluster.local_node_id());
    others.flat_map(|(_, member)| &member.addresses).map(|address| address.ip()).collect()
}

async fn collect_table_inputs(
    core: &NodeCore,
    status: &ZoneServicesStatus,
    policy: Option<&ActivePolicy>,
    is_trial: bool,
) -> NftTableInputs {
    let ports = ports::collect_port_rules(core, status, policy).await;
    let confirmed: Vec<Arc<ServiceList>> = core
        .config
        .ports
        .iter()
        .map(|port| lock(&status.memory).record_mut(port).services_or_default())
        .collect();
    let is_changed: bool = is_trial && ports.iter().map(|port| &port.services).ne(&confirmed);
    let lists = core.address_lists.active_lists();
    NftTableInputs {
        lists_before_trial: is_changed.then_some(confirmed),
        ports,
        member_addresses: member_addresses(core),
        is_joining: core
            .membership
            .cluster()
            .is_some_and(|it| it.subscribe_state().borrow().members.is_empty()),
        node_ports: node_ports(core),
        blocked_prefixes: lists.blocked_prefixes.values().map(|block| block.prefix).collect(),
        translations: policy
            .map(|it| virtual_services::translations(core, &it.policy_file))
            .unwrap_or_default(),
    }
}
