//! Answers ARP, neighbour discovery, router discovery and ping for the virtual addresses of the redundancy
//! groups for which this node is active. Other traffic to a virtual address is dropped silently, unless NAT
//! or the VPN gateway handles it.
//!
//! None of this runs for packets of existing sessions. Only the first packet of a flow is checked, and frames
//! that were refused as transit traffic are parsed again.

mod announce;
mod port_probes;
mod sharing;
mod virtual_mac;

use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use crate::engine::forwarder::virtual_addresses::announce::AnnouncementProgress;
use crate::engine::packet_context::PacketContext;
use crate::engine::state::borrowers::OnLink;
use crate::engine::state::counters::EngineCounters;
use crate::engine::{EngineEvent, Frame, PacketOutbox, Verdict};
use crate::group::{ActiveGroups, GroupId, RouterAdvertConfig, VirtualAddress, VirtualAddresses};
use crate::names::ZoneId;
use crate::packet::build::RouterAdvertisement;
use crate::packet::rewrite::convert_to_echo_reply;
use crate::packet::{Fragment, L4, NeighbourRequester, OnLinkControlMessage, Packet, build};
use crate::route::{PortId, PortSet};
use crate::time::Now;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use tidegate_rules::Policy;

/// Router lifetime in router advertisements, in seconds (RFC 4861 section 6.2.1).
const ROUTER_LIFETIME_S: u16 = 1_800;
/// Minimum interval between events that report the same host's claim to a virtual address.
const ADDRESS_CONFLICT_REPORT_INTERVAL_MS: u64 = 1_000;
/// A switch returns this node's own announcements within this time, if it reflects them.
const REFLECTION_TIME_MS: u64 = 1_000;

/// Offset of the ICMPv6 header in a ping that [`OnLinkControlMessage`] has parsed. Such a ping has no extension
/// headers.
const LINK_LOCAL_PING_L4_OFFSET: usize = 14 + 40;
const DROP_WITHOUT_REPLY: Verdict = Verdict::Drop(DropReason::VirtualAddress);

#[derive(Default)]
pub(in crate::engine) struct VirtualAddressState {
    pub(super) active_groups: Arc<ActiveGroups>,
    configured: Arc<VirtualAddresses>,
    /// Each address with its index in `configured`, sorted for binary search.
    sorted_index: Vec<(Addr, usize)>,
    /// The interfaces on which each group has an address.
    ports_by_group: BTreeMap<GroupId, PortSet>,
    /// The last reported claim to each address in `configured`: the time, the claimant's MAC address, and
    /// whether this node was also active.
    last_claims: Vec<Option<(Now, Mac, bool)>>,
    /// Announcement progress, one entry per redundancy group.
    announcements: Vec<AnnouncementProgress>,
    /// Time at which `announcements` was last checked for due announcements.
    announcements_checked_at: Now,
    pub(super) probe_mark: Option<[u8; 8]>,
    /// The hosts that have asked the active node for their gateway, with the time at which to invite them.
    pending_invitations: VecDeque<(Now, PortId, Mac)>,
    probed_ports: Vec<port_probes::ProbedPort>,
}

impl VirtualAddressState {
    /// Replaces the configured addresses, and returns the previous ones.
    pub(super) fn configure(
        &mut self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        addresses: Arc<VirtualAddresses>,
    ) -> Arc<VirtualAddresses> {
        self.ports_by_group.clear();
        for entry in &addresses.addresses {
            self.ports_by_group.entry(entry.group).or_default().insert(entry.port);
        }
        let previous = std::mem::replace(&mut self.configured, addresses);
        let VirtualAddressState { configured, sorted_index, last_claims, announcements, .. } = self;
        *sorted_index =
            configured.addresses.iter().enumerate().map(|(index, entry)| (entry.address, index)).collect();
        sorted_index.sort_unstable();
        *last_claims = vec![None; configured.addresses.len()];
        *announcements = announce::rebuild_announcement_progress(announcements, &previous, configured);
        self.probed_ports = port_probes::probed_ports(configured);
        self.allocate_invitations();
        self.withdraw_removed_router_adverts(link, outbox, &previous);
        previous
    }

    /// Returns all entries for `address`, with their indices. A link-local address can have one entry per
    /// interface.
    fn entries_for_address(&self, address: Addr) -> impl Iterator<Item = (usize, VirtualAddress)> {
        let first = self.sorted_index.partition_point(|(other, _)| *other < address);
        let same = self.sorted_index[first..].iter().take_while(move |(other, _)| *other == address);
        same.map(|(_, index)| (*index, self.configured.addresses[*index]))
    }

    /// Returns the index and entry of `address` on the interface `port`.
    fn find_on_port(&self, port: PortId, address: Addr) -> Option<(usize, VirtualAddress)> {
        self.entries_for_address(address).find(|(_, entry)| entry.port == port)
    }

    /// Returns the routable virtual address on `port` that has the longest prefix in common with `target`. Prefers
    /// the groups for which this node is active, and then public addresses if `prefers_public` is set.
    pub(super) fn nearest_address(
        &self,
        port: PortId,
        target: Addr,
        prefers_public: bool,
        now: Now,
    ) -> Option<Addr> {
        let candidates = self.configured.addresses.iter().filter(|entry| {
            entry.port == port
                && entry.address.is_v4() == target.is_v4()
                && !entry.address.is_ipv6_link_local()
        });
        let nearest = candidates.min_by_key(|entry| {
            let may_be_filtered: bool = prefers_public && !entry.address.is_public();
            (!self.is_active(entry, now), may_be_filtered, entry.address.0 ^ target.0)
        });
        nearest.map(|entry| entry.address)
    }

    /// Returns the event for an echo reply that answers one of this node's uplink probes.
    #[cold]
    pub(super) fn probe_reply(&self, frame: &[u8], packet: &Packet) -> Option<EngineEvent> {
        let icmp: &[u8] = frame.get(packet.l4_offset as usize..packet.ip_end_offset as usize)?;
        let message: [u8; 16] = icmp.strip_suffix(&self.probe_mark?)?.try_into().ok()?;
        self.entries_for_address(packet.tuple.dst).next()?;
        Some(EngineEvent::ProbeReply { sender: packet.tuple.src, message })
    }

    fn is_active(&self, entry: &VirtualAddress, now: Now) -> bool {
        self.active_groups.activation_number(entry.group, now).is_some()
    }

    /// Returns an IPv4 virtual address on the interface `port` that `may_share` allows for source NAT.
    /// Prefers an address for which this node is active, so that replies arrive here.
    pub(in crate::engine) fn virtual_snat_address(
        &self,
        port: PortId,
        may_share: impl Fn(Addr) -> bool,
        now: Now,
    ) -> Option<Addr> {
        let entries = self.configured.addresses.iter();
        let mut candidates =
            entries.filter(|entry| entry.port == port && entry.address.is_v4() && may_share(entry.address));
        let active = candidates.clone().find(|entry| self.is_active(entry, now));
        active.or_else(|| candidates.next()).map(|entry| entry.address)
    }

    /// Returns true if this node is currently the active node for `address`.
    pub(in crate::engine) fn is_active_for_address(&self, address: Addr, now: Now) -> bool {
        let mut entries = self.entries_for_address(address);
        entries.any(|(_, entry)| self.is_active(&entry, now))
    }

    /// Returns true if a live peer is active solely for groups without an address on the interface of `address`.
    /// That peer has no public address of its own there, so it translates its hosts to this one. A sharing standby may use
    /// any address.
    pub(in crate::engine) fn is_address_borrowed_by_peer(&self, address: Addr) -> bool {
        let VirtualAddressState { active_groups, ports_by_group, .. } = self;
        let groups_of_peers = || {
            ports_by_group
                .iter()
                .filter_map(|(group, ports)| Some((active_groups.active_peer(*group)?, *ports)))
        };
        let has_address_on = |peer: u16, port: PortId| {
            groups_of_peers().any(|(node, ports)| node == peer && ports.contains(port))
        };
        self.are_hosts_shared()
            || groups_of_peers().any(|(peer, ports)| {
                let mut entries = self.entries_for_address(address);
                entries.any(|(_, entry)| !ports.contains(entry.port) && !has_address_on(peer, entry.port))
            })
    }

    /// Returns true if no other node can be active for this node's groups.
    pub(in crate::engine) fn is_exclusively_active(&self) -> bool {
        self.active_groups.is_exclusively_active()
    }

    pub(in crate::engine) fn is_virtual_address(&self, address: Addr) -> bool {
        self.entries_for_address(address).next().is_some()
    }

    /// Returns true if `address` is a virtual address on the interface `port`.
    pub(in crate::engine) fn is_virtual_address_on(&self, port: PortId, address: Addr) -> bool {
        self.find_on_port(port, address).is_some()
    }

    pub(in crate::engine) fn has_virtual_address_on(&self, port: PortId) -> bool {
        self.ports_by_group.values().any(|ports| ports.contains(port))
    }

    /// Returns true if `address` is a virtual address of `group`.
    pub(in crate::engine) fn is_group_address(&self, group: GroupId, address: Addr) -> bool {
        self.entries_for_address(address).any(|(_, entry)| entry.group == group)
    }

    /// Returns true if this node is currently the active node for `group`.
    pub(in crate::engine) fn is_active_for_group(&self, group: GroupId, now: Now) -> bool {
        self.active_groups.activation_number(group, now).is_some()
    }

    #[inline]
    pub(in crate::engine) fn has_virtual_addresses(&self) -> bool {
        !self.sorted_index.is_empty()
    }

    /// Returns true if the packet is a ping that the active node of a virtual address answers.
    pub(in crate::engine) fn is_virtual_address_ping(
        &self,
        policy: Option<&Policy>,
        ctx: &PacketContext,
    ) -> bool {
        ctx.packet.l4_info == L4::IcmpQuery { is_reply: false }
            && ctx.packet.fragmentation == Fragment::Unfragmented
            && self.is_virtual_address(ctx.tuple.dst)
            && !ctx.tuple.is_nat64()
            && is_ping_allowed_from(policy, Some(ctx.zone), ctx.tuple.src)
    }

    /// Answers a permitted ping of a virtual address for which this node is active or stands in. Returns `None` for any
    /// other packet. The address may be on any interface, but the reply always leaves on the ingress interface.
    #[inline]
    pub(in crate::engine) fn answer_virtual_address_ping<F: Frame>(
        &self,
        link: &mut OnLink<'_>,
        frame: &mut F,
        ctx: &PacketContext,
        now: Now,
    ) -> Option<Verdict> {
        (self.is_virtual_address_ping(link.policy.as_deref(), ctx)
            && (self.is_active_for_address(ctx.tuple.dst, now) || self.stands_in_on(ctx.ingress_port)))
        .then(|| answer_ping(link.counters, frame, usize::from(ctx.packet.l4_offset)))
        .filter(|verdict| *verdict != DROP_WITHOUT_REPLY)
    }

    /// Checks whether a frame that was refused as transit traffic concerns a virtual address on its ingress
    /// interface, and handles it if so. Otherwise returns `drop_verdict`.
    #[cold]
    #[inline(never)]
    pub(in crate::engine) fn handle_on_link_control_message<F: Frame>(
        &mut self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        frame: &mut F,
        drop_verdict: Verdict,
        now: Now,
    ) -> Verdict {
        let port = frame.port();
        let message: Option<OnLinkControlMessage> = OnLinkControlMessage::parse(frame.data());
        if let Some(verdict) =
            message.and_then(|it| self.handle_for_sharing(link, outbox, port, frame.data(), it, now))
        {
            return verdict;
        }
        let verdict = match message {
            None => None,
            Some(OnLinkControlMessage::AddressReply { address, mac }) => {
                self.handle_address_claim(link, frame, address, mac, false, now).or_else(|| {
                    // Gateways answer the requests that accompany an announcement.
                    let recipient = OnLinkControlMessage::reply_recipient(frame.data())?;
                    self.is_virtual_address_on(port, recipient).then_some(Verdict::Consumed)
                })
            }
            Some(OnLinkControlMessage::AddressRequest { target, requester }) => {
                let claim = requester.address.and_then(|address| {
                    self.handle_address_claim(link, frame, address, requester.mac, true, now)
                });
                claim.or_else(|| self.answer_address_resolution(link, outbox, port, target, requester, now))
            }
            Some(OnLinkControlMessage::RouterSolicitation { requester }) => {
                self.answer_router_solicitation(link, outbox, port, requester, now)
            }
            Some(OnLinkControlMessage::Ping { target, source }) => {
                self.answer_link_local_ping(link, frame, target, source, now)
            }
        };
        verdict.unwrap_or(drop_verdict)
    }

    fn answer_address_resolution(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        port: PortId,
        target: Addr,
        requester: NeighbourRequester,
        now: Now,
    ) -> Option<Verdict> {
        let (_, entry) = self.find_on_port(port, target)?;
        // A switch may reflect this node's own probe. The reply would look like that of a second active node.
        let is_reflected: bool = self.usable_virtual_mac(entry.group, port).is_some()
            && link.routes.ports().any(|info| info.mac == requester.mac);
        if is_reflected || !self.is_active(&entry, now) {
            return Some(DROP_WITHOUT_REPLY);
        }
        if requester.address.is_none() {
            self.active_groups.record_address_probe_answered(entry.group, requester.mac, now);
        }
        self.reply_with_gateway_mac(link, outbox, &entry, requester)
    }

    fn reply_with_gateway_mac(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        entry: &VirtualAddress,
        requester: NeighbourRequester,
    ) -> Option<Verdict> {
        let (mac, target) = (self.gateway_mac(link, entry.group, entry.port)?, entry.address);
        let is_virtual_mac: bool = self.usable_virtual_mac(entry.group, entry.port).is_some();
        // All hosts receive the reply to an IPv6 probe, unless it comes from a virtual MAC address.
        let overrides: bool = requester.address.is_some() || !self.is_shared(entry.group, entry.port);
        Some(self.queue_on_link_reply(link, outbox, entry.port, |out| {
            let length: usize = match target.is_v4() {
                true => build::arp_reply(out, target, mac, requester),
                false => build::neighbour_advertisement(out, target, mac, Some(requester), overrides),
            }?;
            // A second active node would take a multicast frame for a reflection of its own (RFC 6085).
            if is_virtual_mac {
                out[..6].copy_from_slice(&requester.mac.0);
            }
            Some(length)
        }))
    }

    fn answer_router_solicitation(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        port: PortId,
        requester: NeighbourRequester,
        now: Now,
    ) -> Option<Verdict> {
        let mut verdict = None;
        for router in self.configured.router_adverts.iter().filter(|router| router.port == port) {
            let mac: Mac = self.gateway_mac(link, router.group, port)?;
            let has_mac_option: bool = !self.is_shared(router.group, port);
            verdict = Some(match self.active_groups.activation_number(router.group, now) {
                Some(_) => self.queue_on_link_reply(link, outbox, port, |out| {
                    write_router_advert(out, router, mac, has_mac_option, ROUTER_LIFETIME_S, Some(requester))
                }),
                None => verdict.unwrap_or(DROP_WITHOUT_REPLY),
            });
        }
        verdict
    }

    /// Answers a ping from or to a link-local address, which is not routable.
    fn answer_link_local_ping<F: Frame>(
        &self,
        link: &mut OnLink<'_>,
        frame: &mut F,
        target: Addr,
        source: Addr,
        now: Now,
    ) -> Option<Verdict> {
        let (_, entry) = self.find_on_port(frame.port(), target)?;
        let port = link.routes.port(frame.port())?;
        let is_to_us = frame.data().starts_with(&port.mac.0)
            && (self.is_active(&entry, now) || self.stands_in_on(port.id))
            && is_ping_allowed_from(link.policy.as_deref(), port.zone, source);
        Some(if is_to_us {
            answer_ping(link.counters, frame, LINK_LOCAL_PING_L4_OFFSET)
        } else {
            DROP_WITHOUT_REPLY
        })
    }

    fn queue_on_link_reply(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        port: PortId,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> Verdict {
        if !outbox.push(port, write) {
            return Verdict::Drop(DropReason::TransmitFull);
        }
        link.counters.virtual_address_replies += 1;
        Verdict::Consumed
    }

    /// Handles an ARP or neighbour discovery message that claims `address` for `mac`, and reports it to the
    /// control plane with rate limiting. `is_request` is true if the claim is the source address of a
    /// request. Returns `None` if `address` is not a virtual address on this interface.
    fn handle_address_claim<F: Frame>(
        &mut self,
        link: &mut OnLink<'_>,
        frame: &F,
        address: Addr,
        mac: Mac,
        is_request: bool,
        now: Now,
    ) -> Option<Verdict> {
        let port: PortId = frame.port();
        let (index, entry) = self.find_on_port(port, address)?;
        let is_contested: bool = self.is_active(&entry, now);
        let is_virtual_mac: bool = self.configured.virtual_macs.iter().any(|it| it.mac == mac);
        // This node's own frames may come back, from a hypervisor or on another interface on the same segment. With a
        // virtual MAC address, only the destination tells a peer's frame from those.
        let is_for_this_node: bool =
            link.routes.port(port).is_some_and(|it| frame.data().starts_with(&it.mac.0));
        let may_be_own: bool = is_virtual_mac && is_contested && !is_for_this_node;
        // A broadcast that this node has not just sent is another router's. That is reported, but moves no group.
        let active_groups: &ActiveGroups = &self.active_groups;
        let is_foreign_broadcast: bool = frame.data()[0] & 1 != 0
            && (build::is_foreign_arp(frame.data())
                || !active_groups.has_announced_within(entry.group, REFLECTION_TIME_MS, now));
        if link.routes.ports().all(|info| info.mac != mac) && (!may_be_own || is_foreign_broadcast) {
            if !may_be_own {
                active_groups.record_address_claimed_by_peer(
                    entry.group,
                    mac,
                    is_virtual_mac,
                    is_request,
                    now,
                );
            }
            let last_claim = &mut self.last_claims[index];
            let is_repeat = |(reported_at, previous_mac, was_contested): (Now, Mac, bool)| {
                previous_mac == mac
                    && was_contested == is_contested
                    && now.ms_since(reported_at) < ADDRESS_CONFLICT_REPORT_INTERVAL_MS
            };
            if !last_claim.is_some_and(is_repeat) {
                *last_claim = Some((now, mac, is_contested));
                link.events
                    .push(link.counters, EngineEvent::AddressConflict { port, address, mac, is_contested });
            }
        }
        let answers_probe: bool = is_for_this_node && !is_request && !is_contested;
        Some(if answers_probe { Verdict::Consumed } else { DROP_WITHOUT_REPLY })
    }

    pub(in crate::engine) fn is_active_for_all_groups(&self, policy: Option<&Policy>, now: Now) -> bool {
        let groups = policy.map_or(&[][..], Policy::groups);
        !groups.is_empty() && groups.iter().all(|group| self.is_active_for_group(group.id, now))
    }
}

/// Nothing may be announced on an interface that is down. Its socket would keep the frames until the interface returns,
/// when another node may be active.
fn is_up(link: &OnLink<'_>, port: PortId) -> bool {
    link.routes.port(port).is_some_and(|info| info.up)
}

/// Returns true if the zone's services allow a ping from `source`, or if there is no zone or policy.
fn is_ping_allowed_from(policy: Option<&Policy>, zone: Option<ZoneId>, source: Addr) -> bool {
    policy.zip(zone).is_none_or(|(policy, zone)| policy.answers_ping(zone, source))
}

fn write_router_advert(
    out: &mut [u8],
    router: &RouterAdvertConfig,
    mac: Mac,
    has_mac_option: bool,
    lifetime_s: u16,
    requester: Option<NeighbourRequester>,
) -> Option<usize> {
    let RouterAdvertConfig { link_local_source, settings, .. } = router;
    let router =
        RouterAdvertisement { source: *link_local_source, mac, has_mac_option, lifetime_s, settings };
    build::router_advertisement(out, &router, requester)
}

fn answer_ping<F: Frame>(counters: &mut EngineCounters, frame: &mut F, l4_offset: usize) -> Verdict {
    if convert_to_echo_reply(frame.data_mut(), l4_offset).is_none() {
        return DROP_WITHOUT_REPLY;
    }
    counters.virtual_address_replies += 1;
    Verdict::Transmit(frame.port())
}
