//! The probes with which a standby proves that it can reach the active node on every interface of a group
//! (`docs/internals/virtual-addresses.md#port-probes`).

use super::VirtualAddressState;
use crate::addr::{Addr, Mac};
use crate::engine::PacketOutbox;
use crate::engine::state::borrowers::OnLink;
use crate::group::{SharedHosts, VirtualAddress, VirtualAddresses};
use crate::packet::build;
use crate::route::PortId;
use crate::time::Now;

/// The interval between probes, and that between the repeats of an unanswered one.
type ProbeIntervals = (u64, u64);
const ORDINARY_INTERVALS_MS: ProbeIntervals = (4_000, 1_000);
/// For `balance` and `virtual_mac`, which must notice silence within three seconds.
const FAST_INTERVALS_MS: ProbeIntervals = (1_000, 200);
/// The repeats end after this much silence, because a provider may isolate a port for ever.
const REPEAT_TIME_MS: u64 = 15_000;
/// A reply that follows the election's probe within this time may be the answer to that broadcast.
const BROADCAST_REPLY_TIME_MS: u64 = 200;

pub(super) struct ProbedPort {
    entry: VirtualAddress,
    is_balanced: bool,
    virtual_mac: Option<Mac>,
    active_peer: Option<u16>,
    peer_active_since: Now,
}

/// Returns one address for each interface of each group, and prefers IPv4.
pub(super) fn probed_ports(configured: &VirtualAddresses) -> Vec<ProbedPort> {
    let mut addresses: Vec<VirtualAddress> = configured.addresses.clone();
    addresses.sort_by_key(|entry| (entry.group, entry.port, !entry.address.is_v4()));
    addresses.dedup_by_key(|entry| (entry.group, entry.port));
    let probed = addresses.into_iter().map(|entry| ProbedPort {
        entry,
        is_balanced: configured.balanced_ports.values().any(|group| *group == entry.group),
        virtual_mac: configured.virtual_mac(entry.group, entry.port),
        active_peer: None,
        peer_active_since: Now(0),
    });
    probed.collect()
}

impl VirtualAddressState {
    /// Records a reply of the active node to this node. Only the answer to a unicast probe proves that a virtual MAC
    /// address receives frames.
    pub(super) fn record_port_answer(&self, entry: &VirtualAddress, now: Now) {
        let may_answer_broadcast: bool = self.configured.virtual_mac(entry.group, entry.port).is_some()
            && self.active_groups.has_probed_within(entry.group, BROADCAST_REPLY_TIME_MS, now);
        if !may_answer_broadcast {
            self.active_groups.shared_hosts(entry.group).record_answer(entry.port, now);
        }
    }

    /// Sends the probes that have become due after `since`. The interfaces are spread evenly over the interval.
    pub(super) fn probe_ports(&mut self, link: &OnLink<'_>, outbox: &mut PacketOutbox, since: Now, now: Now) {
        let VirtualAddressState { probed_ports, active_groups, .. } = self;
        let count: u64 = probed_ports.len() as u64;
        for (index, probed) in (0..).zip(probed_ports) {
            let VirtualAddress { group, port, address } = probed.entry;
            let active_peer: Option<u16> = active_groups.active_peer(group);
            if active_peer != probed.active_peer {
                (probed.active_peer, probed.peer_active_since) = (active_peer, now);
            }
            let hosts: &SharedHosts = active_groups.shared_hosts(group);
            if active_peer.is_none() || !probed.is_due(hosts, (index, count), since, now) {
                continue;
            }
            let Some(info) = link.routes.port(port).filter(|info| info.up) else { continue };
            // The reply to a solicitation without a source address would go to all hosts.
            let sender: Option<Addr> = info.icmp_source_v6.filter(|_| !address.is_v4());
            // An active node whose interface cannot receive the virtual address claims its own instead.
            let unicast: Option<Mac> = probed.virtual_mac.filter(|mac| hosts.active_mac(port) == Some(*mac));
            outbox.push(port, |out| {
                let length: usize = build::address_request(out, address, sender, info.mac)?;
                unicast.into_iter().for_each(|mac| out[..6].copy_from_slice(&mac.0));
                Some(length)
            });
        }
    }
}

impl ProbedPort {
    /// `index` is this port's position among all `count` probed ports.
    fn is_due(&self, hosts: &SharedHosts, (index, count): (u64, u64), since: Now, now: Now) -> bool {
        let port: PortId = self.entry.port;
        let (interval_ms, retry_ms): ProbeIntervals = if self.is_balanced || self.virtual_mac.is_some() {
            FAST_INTERVALS_MS
        } else {
            ORDINARY_INTERVALS_MS
        };
        let is_repeating: bool = self.is_balanced
            || now.ms_since(self.peer_active_since) < REPEAT_TIME_MS
            || hosts.has_answer_within(port, REPEAT_TIME_MS, now);
        let interval_age_ms: u64 = (now.0 + index * interval_ms / count) % interval_ms;
        interval_age_ms % if is_repeating { retry_ms } else { interval_ms } < now.ms_since(since)
            && !hosts.has_answer_within(port, interval_age_ms, now)
    }
}
