//! Unsolicited announcements for virtual addresses: gratuitous ARP and neighbour advertisements after this
//! node takes over a redundancy group, and periodic router advertisements. Only the first worker sends them.

use super::sharing::InvitationWalk;
use super::virtual_mac::SwitchUpdates;
use super::{ROUTER_LIFETIME_S, VirtualAddressState, is_up, write_router_advert};
use crate::addr::Mac;
use crate::engine::PacketOutbox;
use crate::engine::state::borrowers::OnLink;
use crate::group::{GroupId, RouterAdvertConfig, VirtualAddress, VirtualAddresses};
use crate::packet::build::{self, GratuitousArpKind};
use crate::route::PortId;
use crate::time::Now;

/// The rounds, with their times in ms after the takeover. The repeats guard against packet loss. The requests have their
/// own rounds, so that they displace no announcement where a switch or router limits the rate of ARP.
const ROUNDS: [(u64, Round); 6] = [
    (0, Round::Announce),
    (100, Round::Announce),
    (200, Round::AskGateways),
    (1_000, Round::Announce),
    (2_000, Round::AskGateways),
    (3_000, Round::Announce),
];
/// Interval at which the announcement rounds restart, if this node is certain that it is the only active
/// node. This updates routers and switches that missed the announcements, or that cache entries for hours.
const REANNOUNCE_INTERVAL_MS: u64 = 60_000;
/// Interval between router advertisements while hosts may not know the router yet (MIN_DELAY_BETWEEN_RAS, RFC
/// 4861 section 10). Afterwards `ROUTER_ADVERT_INTERVAL_MS` applies, which is about the default
/// MinRtrAdvInterval.
const INITIAL_ROUTER_ADVERT_INTERVAL_MS: u64 = 3_000;
const ROUTER_ADVERT_INTERVAL_MS: u64 = 200_000;
/// Outbox slots reserved for replies, because hosts send the most queries while addresses move.
const OUTBOX_SLOTS_RESERVED_FOR_REPLIES: usize = 32;

#[derive(Clone, Copy)]
enum Round {
    Announce,
    /// An ordinary request also updates a router that ignores announcements.
    AskGateways,
}

/// The announcement progress of a redundancy group during one period in which this node is active.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct AnnouncementProgress {
    group: GroupId,
    /// Identifies the active period. 0 means that none has begun.
    activation_number: u32,
    /// True if the group has been deactivated since then. The next period may have the same number, because a
    /// node that joins a cluster starts a new election.
    has_ended: bool,
    started_at: Now,
    /// Index of the next round in [`ROUNDS`]. `next_address_index` is the index of the address at
    /// which that round resumes.
    next_round: usize,
    next_address_index: usize,
    next_router_advert_at: Now,
    /// The request number of the last probe that was sent for the group's addresses. See
    /// [`ActiveGroups::request_address_probe`](crate::group::ActiveGroups::request_address_probe).
    last_sent_probe_number: u32,
    /// The group's interfaces that were up in route generation `route_generation`.
    up_ports: Vec<(PortId, Mac)>,
    active_bond_members: Vec<u32>,
    route_generation: u32,
    recall_number: u32,
    /// True if these rounds only repeat earlier ones, so they must not recall any host.
    is_periodic: bool,
    invitation_walk: Option<InvitationWalk>,
    switch_updates: SwitchUpdates,
}

impl AnnouncementProgress {
    fn new(group: GroupId, activation_number: u32, now: Now) -> AnnouncementProgress {
        AnnouncementProgress {
            group,
            activation_number,
            has_ended: false,
            started_at: now,
            next_round: 0,
            next_address_index: 0,
            next_router_advert_at: now,
            last_sent_probe_number: 0,
            up_ports: Vec::new(),
            active_bond_members: Vec::new(),
            route_generation: 0,
            recall_number: 0,
            is_periodic: false,
            invitation_walk: None,
            switch_updates: SwitchUpdates::default(),
        }
    }
}

/// Returns the announcement state for every group in `after`. Unchanged groups keep their progress.
pub(super) fn rebuild_announcement_progress(
    existing: &[AnnouncementProgress],
    before: &VirtualAddresses,
    after: &VirtualAddresses,
) -> Vec<AnnouncementProgress> {
    let mut groups: Vec<GroupId> = after.addresses.iter().map(|entry| entry.group).collect();
    groups.sort_unstable();
    groups.dedup();
    let progress_for_group = |group: GroupId| {
        let is_in_group = |entry: &&VirtualAddress| entry.group == group;
        let is_group_router = |router: &&RouterAdvertConfig| router.group == group;
        let same_addresses =
            before.addresses.iter().filter(is_in_group).eq(after.addresses.iter().filter(is_in_group));
        let same_routers = before
            .router_adverts
            .iter()
            .filter(is_group_router)
            .eq(after.router_adverts.iter().filter(is_group_router));
        let is_still_balanced: bool = before
            .balanced_ports
            .iter()
            .all(|(port, it)| *it != group || after.balanced_ports.get(port) == Some(it));
        let same_macs: bool = before.usable_virtual_macs(group).eq(after.usable_virtual_macs(group));
        let is_unchanged: bool = same_addresses && same_routers && same_macs && is_still_balanced;
        let unchanged = existing.iter().find(|progress| progress.group == group && is_unchanged);
        // Address indices may have shifted, so restart the current round.
        unchanged.map_or(AnnouncementProgress::new(group, 0, Now(0)), |progress| AnnouncementProgress {
            next_address_index: 0,
            invitation_walk: None,
            ..progress.clone()
        })
    };
    groups.into_iter().map(progress_for_group).collect()
}

impl VirtualAddressState {
    /// Sends the announcements that are due. Runs at most once per millisecond, and only on the first worker.
    pub(in crate::engine) fn announce_addresses(
        &mut self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        now: Now,
    ) {
        let VirtualAddressState { announcements, announcements_checked_at: checked_at, .. } = self;
        if announcements.is_empty() || link.config.shard_index != 0 || *checked_at == now {
            return;
        }
        let last_checked_at: Now = std::mem::replace(checked_at, now);
        let mut announcements = std::mem::take(announcements);
        for progress in &mut announcements {
            self.announce_group(link, outbox, progress, &self.configured, now);
        }
        self.announcements = announcements;
        self.probe_ports(link, outbox, last_checked_at, now);
    }

    fn announce_group(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        progress: &mut AnnouncementProgress,
        configured: &VirtualAddresses,
        now: Now,
    ) {
        let last_sent_probe_number = self.active_groups.probe_request_number(progress.group);
        if last_sent_probe_number != progress.last_sent_probe_number {
            progress.last_sent_probe_number = last_sent_probe_number;
            self.probe_group_addresses(link, outbox, progress.group, configured);
            self.active_groups.record_address_probe_sent(progress.group, now);
        }
        if !self.active_groups.is_sharing(progress.group, now) || poll_link_change(link, progress, configured)
        {
            progress.invitation_walk = None;
        } else {
            self.invite_next_neighbour(
                link,
                outbox,
                progress.group,
                progress.invitation_walk.get_or_insert_default(),
                now,
            );
        }
        let active_groups = &self.active_groups;
        let Some(activation) = active_groups.activation_number(progress.group, now) else {
            progress.has_ended |= active_groups.is_deactivated(progress.group);
            if progress.activation_number != 0 && active_groups.is_retired(progress.group, now) {
                let mut routers =
                    configured.router_adverts.iter().filter(|router| router.group == progress.group);
                if routers.all(|router| self.withdraw_router(link, outbox, router, now)) {
                    progress.activation_number = 0;
                }
            }
            return;
        };
        if activation != progress.activation_number || progress.has_ended {
            *progress = AnnouncementProgress {
                last_sent_probe_number,
                ..AnnouncementProgress::new(progress.group, activation, now)
            };
        }
        let is_exclusive = active_groups.is_exclusively_active();
        let has_link_changed = poll_link_change(link, progress, configured);
        let recall_number: u32 = active_groups.shared_hosts(progress.group).load().recall_number;
        let must_recall: bool = std::mem::replace(&mut progress.recall_number, recall_number)
            != recall_number
            || has_link_changed;
        if must_recall || now.ms_since(progress.started_at) >= REANNOUNCE_INTERVAL_MS && is_exclusive {
            progress.is_periodic = !must_recall;
            (progress.started_at, progress.next_round, progress.next_address_index) = (now, 0, 0);
        }
        if has_link_changed {
            (progress.next_router_advert_at, progress.switch_updates) = (now, SwitchUpdates::default());
        }
        self.update_switches(
            link,
            outbox,
            progress.group,
            &mut progress.switch_updates,
            OUTBOX_SLOTS_RESERVED_FOR_REPLIES,
            now,
        );
        if let Some(&(due_ms, round)) = ROUNDS.get(progress.next_round)
            && now.ms_since(progress.started_at) >= due_ms
        {
            for (index, entry) in configured.addresses.iter().enumerate().skip(progress.next_address_index) {
                let is_skipped: bool = progress.is_periodic && self.is_shared(entry.group, entry.port);
                if entry.group == progress.group
                    && !is_skipped
                    && !self.announce_address(link, outbox, entry, round, now)
                {
                    progress.next_address_index = index;
                    return;
                }
            }
            (progress.next_round, progress.next_address_index) = (progress.next_round + 1, 0);
        }
        if now >= progress.next_router_advert_at {
            for router in configured.router_adverts.iter().filter(|router| router.group == progress.group) {
                if !self.queue_router_advert(link, outbox, router, ROUTER_LIFETIME_S) {
                    return;
                }
            }
            let is_initial = now.ms_since(progress.started_at) < INITIAL_ROUTER_ADVERT_INTERVAL_MS;
            progress.next_router_advert_at = Now(now.0
                + if is_initial { INITIAL_ROUTER_ADVERT_INTERVAL_MS } else { ROUTER_ADVERT_INTERVAL_MS });
        }
    }

    /// Sends ARP or neighbour discovery probes to detect another active node. Probes only the group's first
    /// address on each interface, as representative of the rest.
    fn probe_group_addresses(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        group: GroupId,
        configured: &VirtualAddresses,
    ) {
        let group_addresses = || configured.addresses.iter().filter(|entry| entry.group == group);
        for (index, entry) in group_addresses().enumerate() {
            let is_first = group_addresses().take(index).all(|earlier| earlier.port != entry.port);
            if let Some(own_mac) =
                link.routes.port(entry.port).filter(|it| is_first && it.up).map(|it| it.mac)
            {
                outbox.push(entry.port, |out| build::address_request(out, entry.address, None, own_mac));
            }
        }
    }

    /// Advertises a lifetime of zero for routers that were removed from the configuration, if this node is
    /// active for their group. A removed group may be deactivated before the worker learns why, so the lack of an active
    /// peer suffices then.
    pub(super) fn withdraw_removed_router_adverts(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        before: &VirtualAddresses,
    ) {
        let is_still_configured = |old_router: &RouterAdvertConfig| {
            self.configured.router_adverts.iter().any(|router| {
                (router.port, router.link_local_source) == (old_router.port, old_router.link_local_source)
            })
        };
        for old_router in before.router_adverts.iter().filter(|router| !is_still_configured(router)) {
            let group: GroupId = old_router.group;
            let is_responsible: bool = self.active_groups.activation_number(group, link.clock).is_some()
                || self.configured.addresses.iter().all(|entry| entry.group != group)
                    && self.active_groups.active_peer(group).is_none();
            if is_responsible && link.config.shard_index == 0 {
                self.withdraw_router(link, outbox, old_router, link.clock);
            }
        }
    }

    /// Queues the last advertisement of a router that is removed or retired. Hosts keep resolvers and NAT64 prefixes by
    /// value, not by router, so it omits those that another router still advertises. Returns false if the caller must retry.
    fn withdraw_router(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        router: &RouterAdvertConfig,
        now: Now,
    ) -> bool {
        let mut last: RouterAdvertConfig = router.clone();
        for other in &self.configured.router_adverts {
            if other.port == router.port && !self.active_groups.is_retired(other.group, now) {
                last.settings.nat64_prefixes.omit(&other.settings.nat64_prefixes.current);
                last.settings.resolvers.omit(&other.settings.resolvers.current);
            }
        }
        self.queue_router_advert(link, outbox, &last, 0)
    }

    /// Queues one round's packets for an address. Returns false if the outbox is too full and the caller must retry.
    fn announce_address(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        entry: &VirtualAddress,
        round: Round,
        now: Now,
    ) -> bool {
        if !is_up(link, entry.port) {
            return true;
        }
        self.active_groups.record_announcement(entry.group, now);
        let gateways = link.routes.gateways_on(entry.port, entry.address.is_v4());
        if outbox.free_packet_slots() < OUTBOX_SLOTS_RESERVED_FOR_REPLIES + 2 + gateways.len() {
            return false;
        }
        if let Round::Announce = round {
            self.queue_announcement(link, outbox, entry, None);
            return true;
        }
        for &gateway in gateways {
            if !self.is_virtual_address_on(entry.port, gateway) {
                let mac: Option<Mac> = self.gateway_mac(link, entry.group, entry.port);
                let is_sent = outbox
                    .push(entry.port, |out| build::address_request(out, gateway, Some(entry.address), mac?));
                link.counters.virtual_address_announcements += u64::from(is_sent);
            }
        }
        true
    }

    /// Announces an address to one host, or else to all.
    pub(super) fn queue_announcement(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        entry: &VirtualAddress,
        host: Option<Mac>,
    ) {
        let Some(mac) = self.gateway_mac(link, entry.group, entry.port) else { return };
        let arp_forms: &[Option<GratuitousArpKind>] = match entry.address.is_v4() {
            // Android's filter passes a unicast reply, but no broadcast. Such a host would miss the recall.
            true if host.is_some() => &[Some(GratuitousArpKind::Request)],
            true => &[Some(GratuitousArpKind::Request), Some(GratuitousArpKind::Reply)],
            false => &[None],
        };
        for form in arp_forms {
            let is_sent: bool = outbox.push(entry.port, |out| {
                let length: usize = match form {
                    Some(form) => build::gratuitous_arp(out, entry.address, mac, *form),
                    None => build::neighbour_advertisement(out, entry.address, mac, None, true),
                }?;
                host.into_iter().for_each(|host| out[..6].copy_from_slice(&host.0));
                Some(length)
            });
            link.counters.virtual_address_announcements += u64::from(is_sent);
        }
    }

    /// Queues a router advertisement. Returns false if the outbox is too full and the caller must retry.
    fn queue_router_advert(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        router: &RouterAdvertConfig,
        lifetime_s: u16,
    ) -> bool {
        let mac: Option<Mac> = self.gateway_mac(link, router.group, router.port);
        let Some(mac) = mac.filter(|_| is_up(link, router.port)) else { return true };
        if outbox.free_packet_slots() <= OUTBOX_SLOTS_RESERVED_FOR_REPLIES {
            return false;
        }
        let has_mac_option: bool = !self.is_shared(router.group, router.port);
        let sent = outbox
            .push(router.port, |out| write_router_advert(out, router, mac, has_mac_option, lifetime_s, None));
        link.counters.virtual_address_announcements += u64::from(sent);
        true
    }
}

/// Returns true if hosts or switches may have to relearn the way to this node: one of the group's interfaces
/// has gained carrier or a new MAC address, or a bond has changed its active members. Any bond counts, because
/// VLANs and bridges can lie between a bond and an interface. Updates the link state saved in `progress`.
fn poll_link_change(
    link: &OnLink<'_>,
    progress: &mut AnnouncementProgress,
    configured: &VirtualAddresses,
) -> bool {
    if progress.route_generation == link.routes.generation() {
        return false;
    }
    progress.route_generation = link.routes.generation();
    let mac_if_up = |port: PortId| link.routes.port(port).filter(|it| it.up).map(|it| (port, it.mac));
    let ports =
        configured.addresses.iter().filter(|entry| entry.group == progress.group).map(|entry| entry.port);
    let up_ports: Vec<(PortId, Mac)> = ports.filter_map(mac_if_up).collect();
    let has_link_changed = up_ports.iter().any(|port| !progress.up_ports.contains(port))
        || progress.active_bond_members != link.routes.active_bond_members;
    progress.active_bond_members.clone_from(&link.routes.active_bond_members);
    progress.up_ports = up_ports;
    has_link_changed
}
