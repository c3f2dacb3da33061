//! The probes with which a standby proves that it can forward on every interface of a group with `balance`
//! (`docs/internals/virtual-addresses.md#sharing-hosts`).

use super::VirtualAddressState;
use crate::addr::Addr;
use crate::engine::{Forwarder, ShardState};
use crate::group::{VirtualAddress, VirtualAddresses};
use crate::packet::build;
use crate::time::Now;

const PROBE_INTERVAL_MS: u64 = 1_000;
const RETRY_INTERVAL_MS: u64 = 200;

/// Returns one address for each interface of each group with `balance`, and prefers IPv4.
pub(super) fn probed_addresses(configured: &VirtualAddresses) -> Vec<VirtualAddress> {
    let mut addresses: Vec<VirtualAddress> = configured.addresses.clone();
    addresses.retain(|entry| configured.balanced_ports.values().any(|group| *group == entry.group));
    addresses.sort_by_key(|entry| (entry.group, entry.port, !entry.address.is_v4()));
    addresses.dedup_by_key(|entry| (entry.group, entry.port));
    addresses
}

impl Forwarder {
    /// Sends the probes that have become due after `since`. The interfaces are spread evenly over the interval.
    pub(super) fn probe_balanced_groups(&mut self, state: &ShardState, since: Now, now: Now) {
        let VirtualAddressState { probed_addresses, active_groups, .. } = &self.virtual_addresses;
        for (index, entry) in (0..).zip(probed_addresses) {
            let offset_ms: u64 = index * PROBE_INTERVAL_MS / probed_addresses.len() as u64;
            let interval_age_ms: u64 = (now.0 + offset_ms) % PROBE_INTERVAL_MS;
            if interval_age_ms % RETRY_INTERVAL_MS < now.ms_since(since)
                && active_groups.active_peer(entry.group).is_some()
                && !active_groups.shared_hosts(entry.group).has_answer_within(
                    entry.port,
                    interval_age_ms,
                    now,
                )
                && let Some(port) = state.routes.port(entry.port)
            {
                // The reply to a solicitation without a source address would go to all hosts.
                let sender: Option<Addr> = port.icmp_source_v6.filter(|_| !entry.address.is_v4());
                self.outbox
                    .push(entry.port, |out| build::address_request(out, entry.address, sender, port.mac));
            }
        }
    }
}
