//! The dataplane's view of redundancy groups: the virtual addresses, and the groups for which this node is
//! active.
//!
//! The active node is chosen elsewhere, many times per second. Engines poll the result here and are not
//! notified. They answer ARP, neighbour discovery and ping for a virtual address only while this node is
//! active for the group and the lease is valid. A process that was paused resumes with an expired lease, so
//! it stays silent until it has received heartbeats from its peers again.
//!
//! In the other direction, engines probe the network segments for a group's addresses on request, and record
//! here what they observe.

mod sharing;

pub use sharing::{HostSharing, SharedHosts, SharingNodes};

use crate::addr::{Addr, Mac};
use crate::packet::build::HostSettings;
use crate::route::PortId;
use crate::time::Now;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};
pub use tidegate_rules::{GROUP_ADDRESSES_MAX, GROUPS_MAX, GroupId, SERVICE_ENDPOINTS_MAX, ServiceEndpoint};

/// A virtual address. Only the active node of its redundancy group answers for it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VirtualAddress {
    pub group: GroupId,
    /// The interface on which hosts use the address.
    pub port: PortId,
    pub address: Addr,
}

/// A MAC address that fails over with a redundancy group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VirtualMac {
    pub group: GroupId,
    pub port: PortId,
    pub mac: Mac,
    /// False if the interface cannot receive the address. This node then uses its own, but a peer may not.
    pub is_usable: bool,
}

/// Router advertisement settings for one interface. The advertisements offer a group's link-local address as
/// the default gateway.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouterAdvertConfig {
    pub group: GroupId,
    pub port: PortId,
    /// The link-local source address of the advertisements.
    pub link_local_source: Addr,
    pub settings: HostSettings,
}

/// The active policy's virtual addresses on this node's interfaces. Immutable: an update replaces the entire
/// value.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VirtualAddresses {
    /// Contains no duplicates.
    pub addresses: Vec<VirtualAddress>,
    /// The interfaces on which router advertisements are sent.
    pub router_adverts: Vec<RouterAdvertConfig>,
    /// The interfaces whose hosts are spread over the nodes, each with the group that balances it.
    pub balanced_ports: BTreeMap<PortId, GroupId>,
    pub virtual_macs: Vec<VirtualMac>,
}

/// `ff02::2`, the destination of router solicitations.
const ALL_ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);

impl VirtualAddresses {
    /// Returns the addresses of `groups` on the interfaces that `port_named` finds, without router advertisements.
    pub fn of_groups(
        groups: &[tidegate_rules::RedundancyGroup],
        port_named: impl Fn(&str) -> Option<PortId>,
    ) -> VirtualAddresses {
        let entries =
            groups.iter().flat_map(|group| group.virtual_addresses.iter().map(|entry| (group.id, entry)));
        let addresses = entries.filter_map(|(group, (name, address))| {
            Some(VirtualAddress { group, port: port_named(name)?, address: (*address).into() })
        });
        VirtualAddresses { addresses: addresses.collect(), ..VirtualAddresses::default() }
    }

    /// Returns the group's `virtual_mac` on `port`, whether or not this node can use it.
    pub fn virtual_mac(&self, group: GroupId, port: PortId) -> Option<Mac> {
        self.virtual_macs.iter().find(|it| (it.group, it.port) == (group, port)).map(|it| it.mac)
    }

    pub(crate) fn usable_virtual_macs(&self, group: GroupId) -> impl Iterator<Item = &VirtualMac> {
        self.virtual_macs.iter().filter(move |it| it.group == group && it.is_usable)
    }

    /// Returns, per interface, the destination addresses whose packets must reach the workers: the virtual
    /// addresses, and `ff02::2` if the interface sends router advertisements.
    pub fn redirected_destinations_by_port(&self) -> BTreeMap<PortId, BTreeSet<IpAddr>> {
        let addresses = self.addresses.iter().map(|entry| (entry.port, entry.address.to_ip()));
        let routers = self.router_adverts.iter().map(|router| (router.port, IpAddr::V6(ALL_ROUTERS)));
        let mut by_port: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (port, address) in addresses.chain(routers) {
            by_port.entry(port).or_default().insert(address);
        }
        by_port
    }
}

/// Special value in `ActiveGroups::activation_number_by_group`: this node is not active for the group, and no other node
/// will take over.
const RETIRED_ACTIVATION_NUMBER: u32 = u32::MAX;

/// Maximum number of peer MAC addresses to remember, across all peers and their interfaces.
const MAX_PEER_MACS: usize = 64;
/// An ARP reply or neighbour advertisement counts as the answer to this node's probe for a group's addresses
/// if it arrives within this time.
const PROBE_REPLY_TIMEOUT_MS: u64 = 1_000;

/// Timestamps of the latest events on a group's network segments. Each is stored as milliseconds plus one; 0
/// means never.
#[derive(Debug, Default)]
struct NetworkSegmentTimestamps {
    probe_sent_at: AtomicU64,
    announcement_sent_at: AtomicU64,
    claimed_by_other_node_at: AtomicU64,
    announced_by_other_node_at: AtomicU64,
    probe_answered_at: AtomicU64,
}

fn store_timestamp(timestamp: &AtomicU64, now: Now) {
    timestamp.store(now.0 + 1, Ordering::Release);
}

fn load_atomic_timestamp(timestamp: &AtomicU64) -> Option<Now> {
    timestamp.load(Ordering::Acquire).checked_sub(1).map(Now)
}

/// The latest evidence from a group's network segments about which node answers for its addresses.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct AddressOwnershipEvidence {
    /// When another node last claimed one of the addresses.
    pub claimed_by_other_node_at: Option<Now>,
    /// When another node last claimed one of the addresses as the source of a request, such as a gratuitous
    /// ARP request. Gratuitous ARP replies and unsolicited neighbour advertisements do not update this time.
    pub announced_by_other_node_at: Option<Now>,
    /// When a standby's probe for the group's addresses was last answered: another node's probe by this node,
    /// or this node's probe by another.
    pub probe_answered_at: Option<Now>,
}

/// Records the redundancy groups for which this node is active. Shared between all engines and the one thread
/// that makes failover decisions.
#[derive(Debug)]
pub struct ActiveGroups {
    /// Number of the latest probe request, indexed by group. Each change requests a probe for the group's
    /// addresses.
    probe_request_number_by_group: [AtomicU32; 256],
    segment_timestamps_by_group: [NetworkSegmentTimestamps; 256],
    /// MAC addresses of peers, learned only while heartbeats from peers are arriving. 0 marks a free slot.
    peer_macs: [AtomicU64; MAX_PEER_MACS],
    peers_reachable: AtomicBool,
    /// True if no other node can be active for the same groups as this node.
    is_exclusively_active: AtomicBool,
    /// Activation number, indexed by group; 0 or `RETIRED_ACTIVATION_NUMBER` if this node is not active. A new number makes the
    /// engines announce the group's addresses again, and so does any number after 0.
    activation_number_by_group: [AtomicU32; 256],
    /// ID of the live peer that is active, indexed by group; 0 if there is none.
    active_peer_by_group: [AtomicU16; 256],
    /// Expiry time of the lease, which the failover thread renews while it runs. From then on, the engines
    /// answer for no virtual address.
    lease_expiry_ms: AtomicU64,
    /// Allocated on first use.
    shared_hosts_by_group: [OnceLock<Box<SharedHosts>>; 256],
}

impl Default for ActiveGroups {
    fn default() -> Self {
        ActiveGroups {
            probe_request_number_by_group: [const { AtomicU32::new(0) }; 256],
            segment_timestamps_by_group: std::array::from_fn(|_| NetworkSegmentTimestamps::default()),
            peer_macs: [const { AtomicU64::new(0) }; MAX_PEER_MACS],
            peers_reachable: AtomicBool::new(false),
            is_exclusively_active: AtomicBool::new(false),
            activation_number_by_group: [const { AtomicU32::new(0) }; 256],
            active_peer_by_group: [const { AtomicU16::new(0) }; 256],
            lease_expiry_ms: AtomicU64::new(0),
            shared_hosts_by_group: [const { OnceLock::new() }; 256],
        }
    }
}

impl ActiveGroups {
    /// Marks this node as active for the group. `activation` is unique within one election, and
    /// is clamped to `1..=u32::MAX - 1`.
    pub fn activate(&self, group: GroupId, activation: u32) {
        self.activation_number_by_group[usize::from(group.0)]
            .store(activation.clamp(1, RETIRED_ACTIVATION_NUMBER - 1), Ordering::Release);
    }

    /// Deactivates a group that no node will take over. The engines then advertise to hosts that its routers
    /// are gone (RFC 4861 section 6.2.5).
    ///
    /// Must not be used for a failover: the new active node uses the same address, so hosts would lose their
    /// gateway.
    pub fn retire(&self, group: GroupId) {
        self.activation_number_by_group[usize::from(group.0)]
            .store(RETIRED_ACTIVATION_NUMBER, Ordering::Release);
    }

    /// Returns true if the group is retired and the lease is still valid.
    pub(crate) fn is_retired(&self, group: GroupId, now: Now) -> bool {
        self.activation_number_by_group[usize::from(group.0)].load(Ordering::Acquire)
            == RETIRED_ACTIVATION_NUMBER
            && self.is_lease_valid(now)
    }

    fn is_lease_valid(&self, now: Now) -> bool {
        now.0 < self.lease_expiry_ms.load(Ordering::Acquire)
    }

    /// Deactivates the group without notifying hosts. The node that takes over announces the addresses.
    pub fn deactivate(&self, group: GroupId) {
        self.activation_number_by_group[usize::from(group.0)].store(0, Ordering::Release);
    }

    /// Returns true if the group is deactivated, as opposed to retired, or active with an expired lease.
    pub(crate) fn is_deactivated(&self, group: GroupId) -> bool {
        self.activation_number_by_group[usize::from(group.0)].load(Ordering::Acquire) == 0
    }

    /// Records the ID of the live peer that is active for the group.
    pub fn set_active_peer(&self, group: GroupId, peer: Option<u16>) {
        self.active_peer_by_group[usize::from(group.0)].store(peer.unwrap_or(0), Ordering::Release);
    }

    pub fn active_peer(&self, group: GroupId) -> Option<u16> {
        Some(self.active_peer_by_group[usize::from(group.0)].load(Ordering::Acquire)).filter(|id| *id != 0)
    }

    pub fn shared_hosts(&self, group: GroupId) -> &SharedHosts {
        self.shared_hosts_by_group[usize::from(group.0)].get_or_init(Box::default)
    }

    /// Returns true if this node is a standby that carries some of the group's hosts.
    pub(crate) fn is_sharing(&self, group: GroupId, now: Now) -> bool {
        self.shared_hosts(group).invites_as().is_some() && self.is_lease_valid(now)
    }

    /// Sets the lease: the engines may answer for this node's active groups until `until`.
    pub fn renew_lease(&self, until: Now) {
        self.lease_expiry_ms.store(until.0, Ordering::Release);
    }

    /// Requests that the engines probe the segments for the group's addresses, once per `number`. Returns
    /// true if `number` differs from that of the previous request.
    pub fn request_address_probe(&self, group: GroupId, number: u32) -> bool {
        self.probe_request_number_by_group[usize::from(group.0)].swap(number, Ordering::AcqRel) != number
    }

    pub(crate) fn probe_request_number(&self, group: GroupId) -> u32 {
        self.probe_request_number_by_group[usize::from(group.0)].load(Ordering::Acquire)
    }

    /// Records whether heartbeats from peers are arriving. While they are, a host that sends or answers
    /// probes for the virtual addresses is assumed to be a peer.
    pub fn set_peers_reachable(&self, reachable: bool) {
        self.peers_reachable.store(reachable, Ordering::Release);
    }

    /// Records whether it is certain that no other node is active for the same groups as this node.
    pub fn set_exclusively_active(&self, is_exclusive: bool) {
        self.is_exclusively_active.store(is_exclusive, Ordering::Release);
    }

    pub(crate) fn is_exclusively_active(&self) -> bool {
        self.is_exclusively_active.load(Ordering::Acquire)
    }

    /// Returns the latest observations from the group's network segments.
    pub fn network_segment_observations(&self, group: GroupId) -> AddressOwnershipEvidence {
        let timestamps = &self.segment_timestamps_by_group[usize::from(group.0)];
        AddressOwnershipEvidence {
            claimed_by_other_node_at: load_atomic_timestamp(&timestamps.claimed_by_other_node_at),
            announced_by_other_node_at: load_atomic_timestamp(&timestamps.announced_by_other_node_at),
            probe_answered_at: load_atomic_timestamp(&timestamps.probe_answered_at),
        }
    }

    /// Records that a probe for the group's addresses was sent.
    pub(crate) fn record_address_probe_sent(&self, group: GroupId, now: Now) {
        store_timestamp(&self.segment_timestamps_by_group[usize::from(group.0)].probe_sent_at, now);
    }

    pub(crate) fn has_probed_within(&self, group: GroupId, ms: u64, now: Now) -> bool {
        load_atomic_timestamp(&self.segment_timestamps_by_group[usize::from(group.0)].probe_sent_at)
            .is_some_and(|at| now.ms_since(at) < ms)
    }

    /// Records that this node has broadcast a claim to the group's addresses.
    pub(crate) fn record_announcement(&self, group: GroupId, now: Now) {
        store_timestamp(&self.segment_timestamps_by_group[usize::from(group.0)].announcement_sent_at, now);
    }

    pub(crate) fn has_announced_within(&self, group: GroupId, ms: u64, now: Now) -> bool {
        load_atomic_timestamp(&self.segment_timestamps_by_group[usize::from(group.0)].announcement_sent_at)
            .is_some_and(|at| now.ms_since(at) < ms)
    }

    /// Records that this node answered a probe (a request without a source address) for one of the group's
    /// addresses. Ignored unless `requester` is considered a peer, that is, a standby.
    pub(crate) fn record_address_probe_answered(&self, group: GroupId, requester: Mac, now: Now) {
        if self.check_or_learn_peer_mac(requester, true) {
            store_timestamp(&self.segment_timestamps_by_group[usize::from(group.0)].probe_answered_at, now);
        }
    }

    /// Records that `mac` claimed one of the group's addresses. `is_request` is true if the address was the
    /// source of an ARP request or neighbour solicitation, and false for any reply or advertisement. Ignored
    /// unless `mac` is considered a peer, as a virtual MAC address always is.
    pub(crate) fn record_address_claimed_by_peer(
        &self,
        group: GroupId,
        mac: Mac,
        is_virtual_mac: bool,
        is_request: bool,
        now: Now,
    ) {
        let timestamps = &self.segment_timestamps_by_group[usize::from(group.0)];
        let is_probe_reply = !is_request && self.has_probed_within(group, PROBE_REPLY_TIMEOUT_MS, now);
        if !self.check_or_learn_peer_mac(mac, is_probe_reply) && !is_virtual_mac {
            return;
        }
        store_timestamp(&timestamps.claimed_by_other_node_at, now);
        if is_request {
            store_timestamp(&timestamps.announced_by_other_node_at, now);
        } else if is_probe_reply {
            store_timestamp(&timestamps.probe_answered_at, now);
        }
    }

    /// Returns true if `mac` is considered to belong to a peer. Until a peer address has been learned, every
    /// address is.
    ///
    /// The caller sets `may_learn` if `mac` sent or answered a probe. The address is then learned, provided
    /// that heartbeats from peers are arriving.
    fn check_or_learn_peer_mac(&self, mac: Mac, may_learn: bool) -> bool {
        let may_learn = may_learn && self.peers_reachable.load(Ordering::Acquire);
        let packed_mac = sharing::pack(mac);
        let mut is_any_known = false;
        for slot in &self.peer_macs {
            match slot.load(Ordering::Acquire) {
                0 if !may_learn => return !is_any_known,
                0 => match slot.compare_exchange(0, packed_mac, Ordering::AcqRel, Ordering::Acquire) {
                    Ok(_) => return true,
                    Err(other) if other == packed_mac => return true,
                    Err(_) => {}
                },
                other if other == packed_mac => return true,
                _ => is_any_known = true,
            }
        }
        false
    }

    /// Returns the group's activation number, or `None` if this node is not active for the group or the lease
    /// has expired.
    pub fn activation_number(&self, group: GroupId, now: Now) -> Option<u32> {
        let activation = self.activation_number_by_group[usize::from(group.0)].load(Ordering::Acquire);
        (activation != 0 && activation != RETIRED_ACTIVATION_NUMBER && self.is_lease_valid(now))
            .then_some(activation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_active_only_during_lease() {
        // Without the lease, a process that resumes after a pause would answer alongside the node that took
        // over.
        let (active_groups, group) = (ActiveGroups::default(), GroupId(7));
        active_groups.activate(group, 3);
        assert_eq!(active_groups.activation_number(group, Now(0)), None);
        active_groups.renew_lease(Now(100));
        assert_eq!(
            (
                active_groups.activation_number(group, Now(99)),
                active_groups.activation_number(group, Now(100))
            ),
            (Some(3), None)
        );
        assert_eq!(active_groups.activation_number(GroupId(8), Now(99)), None);
        active_groups.deactivate(group);
        assert_eq!(active_groups.activation_number(group, Now(99)), None);
    }

    #[test]
    fn retirement_is_explicit_and_expires_with_lease() {
        // Fails if `deactivate` is treated as `retire`, or if a retirement outlasts the lease, as after a
        // pause. Hosts would lose the gateway that another node has just announced.
        let (active_groups, group) = (ActiveGroups::default(), GroupId(7));
        active_groups.renew_lease(Now(100));
        active_groups.activate(group, u32::MAX);
        assert_eq!(active_groups.activation_number(group, Now(0)), Some(u32::MAX - 1));
        active_groups.deactivate(group);
        assert!(!active_groups.is_retired(group, Now(0)));
        active_groups.retire(group);
        assert_eq!(active_groups.activation_number(group, Now(0)), None);
        assert_eq!([99, 100].map(|now| active_groups.is_retired(group, Now(now))), [true, false]);
    }

    #[test]
    fn ports_receive_their_virtual_addresses() {
        // Fails if requests for a virtual address, or router solicitations on an advertising interface, would
        // not reach the workers.
        let (group, link_local_source) = (GroupId(1), Addr::from("fe80::1".parse::<IpAddr>().unwrap()));
        let virtual_address = |port, address: &str| {
            let address = address.parse::<IpAddr>().unwrap().into();
            VirtualAddress { group, port: PortId(port), address }
        };
        let all = VirtualAddresses {
            addresses: vec![
                virtual_address(0, "fe80::1"),
                virtual_address(1, "10.2.0.1"),
                virtual_address(0, "10.1.0.1"),
            ],
            balanced_ports: Default::default(),
            virtual_macs: Vec::new(),
            router_adverts: vec![RouterAdvertConfig {
                group,
                port: PortId(0),
                link_local_source,
                settings: HostSettings::default(),
            }],
        };
        let destinations = |port| {
            all.redirected_destinations_by_port()[&PortId(port)]
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (destinations(0), destinations(1)),
            (vec!["10.1.0.1".into(), "fe80::1".into(), "ff02::2".into()], vec!["10.2.0.1".into()])
        );
    }
}
