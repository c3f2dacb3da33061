//! What a standby does for its share of the hosts on a balanced interface
//! (`docs/internals/virtual-addresses.md#sharing-hosts`).

use super::{DROP_WITHOUT_REPLY, VirtualAddressState};
use crate::addr::{Addr, Mac};
use crate::engine::state::borrowers::OnLink;
use crate::engine::{Frame, PacketOutbox, Verdict};
use crate::group::{GroupId, SharedHosts};
use crate::packet::rewrite::prepare_for_relay;
use crate::packet::{OnLinkControlMessage, Packet};
use crate::route::{PortId, RouteSnapshot};
use crate::time::Now;
use tidegate_rules::BALANCED_ADDRESSES_MAX;

/// An invitation must arrive after the active node's reply.
const INVITATION_DELAY_MS: u64 = 50;
/// Further hosts wait for the next walk.
const PENDING_INVITATIONS_MAX: usize = 256;
/// Longer than the pauses between the rounds of an announcement, so that a host moves only once.
const QUIET_TIME_MS: u64 = 2_500;
/// The pause between walks doubles within these bounds, because a new standby is still learning its neighbours.
const WALK_PAUSE_MS: (u64, u64) = (2_000, 60_000);

/// The progress of inviting all known neighbours.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct InvitationWalk {
    cursor: usize,
    resume_at_ms: u64,
    pause_ms: u64,
}

impl VirtualAddressState {
    pub(super) fn allocate_invitations(&mut self) {
        let is_needed: bool = !self.configured.balanced_ports.is_empty();
        self.pending_invitations.clear();
        self.pending_invitations.reserve_exact(if is_needed { PENDING_INVITATIONS_MAX } else { 0 });
    }

    fn balancing_group(&self, port: PortId) -> Option<GroupId> {
        self.configured.balanced_ports.get(&port).copied()
    }

    /// Returns true if some hosts on `port` reach the group's addresses at a standby.
    pub(super) fn is_shared(&self, group: GroupId, port: PortId) -> bool {
        self.balancing_group(port) == Some(group) && self.active_groups.shared_hosts(group).is_shared()
    }

    /// Returns true if hosts on `port` may use this node instead of the active one. They do so until they are recalled.
    pub(super) fn stands_in_on(&self, port: PortId) -> bool {
        self.balancing_group(port).is_some_and(|group| self.active_groups.active_peer(group).is_some())
    }

    /// Returns true if any standby shares hosts, so that an active node does not see all traffic.
    #[inline]
    pub(in crate::engine) fn are_hosts_shared(&self) -> bool {
        let VirtualAddressState { configured, active_groups, .. } = self;
        configured.balanced_ports.values().any(|group| active_groups.shared_hosts(*group).is_shared())
    }

    pub(in crate::engine) fn are_hosts_shared_on(&self, port: PortId) -> bool {
        self.balancing_group(port).is_some_and(|group| self.is_shared(group, port))
    }

    pub(in crate::engine) fn is_sharing_standby(&self, now: Now) -> bool {
        let VirtualAddressState { configured, active_groups, .. } = self;
        configured.balanced_ports.values().any(|group| active_groups.is_sharing(*group, now))
    }

    /// Returns a verdict unless the message also needs the handling of a group without `balance`.
    pub(super) fn handle_for_sharing(
        &mut self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        port: PortId,
        frame: &[u8],
        message: OnLinkControlMessage,
        now: Now,
    ) -> Option<Verdict> {
        let (address, sender, requester) = match message {
            OnLinkControlMessage::AddressReply { address, mac } => (address, mac, None),
            OnLinkControlMessage::AddressRequest { target, requester } => {
                (target, requester.mac, Some(requester).filter(|_| !message.is_gratuitous(frame)))
            }
            _ => return None,
        };
        let (_, entry) = self.find_on_port(port, address)?;
        let is_balanced: bool = self.balancing_group(port) == Some(entry.group);
        let is_broadcast: bool = frame[0] & 1 != 0;
        let is_for_this_node: bool =
            frame.starts_with(&link.routes.port(port)?.mac.0) && !message.is_gratuitous(frame);
        // An invitation is no claim, and a switch may flood what another node exchanges with its hosts.
        if is_balanced && !is_broadcast && !is_for_this_node {
            return Some(DROP_WITHOUT_REPLY);
        }
        match requester {
            None => {
                let hosts: &SharedHosts = self.active_groups.shared_hosts(entry.group);
                hosts.record_claim(
                    port,
                    sender,
                    is_balanced && is_broadcast && message.overrides(frame),
                    now,
                );
                if is_for_this_node {
                    self.record_port_answer(&entry, now);
                }
            }
            Some(_) if !is_balanced || !self.active_groups.is_sharing(entry.group, now) => {}
            Some(requester) if !is_broadcast => {
                return self.reply_with_gateway_mac(link, outbox, &entry, requester);
            }
            // Another standby's probe needs no invitation.
            Some(requester) if requester.address.is_none() => {}
            Some(_) if self.pending_invitations.len() == PENDING_INVITATIONS_MAX => {}
            Some(_) => self.pending_invitations.push_back((Now(now.0 + INVITATION_DELAY_MS), port, sender)),
        }
        None
    }

    #[inline]
    pub(in crate::engine) fn send_due_invitations(
        &mut self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        now: Now,
    ) {
        while let Some(&(due_at, port, host)) = self.pending_invitations.front()
            && due_at <= now
            && self.invite(link, outbox, port, host, now)
        {
            self.pending_invitations.pop_front();
        }
    }

    pub(super) fn invite_next_neighbour(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        group: GroupId,
        walk: &mut InvitationWalk,
        now: Now,
    ) {
        let last_recall_at = self.active_groups.shared_hosts(group).last_recall_at();
        if last_recall_at.is_some_and(|at| now.ms_since(at) < QUIET_TIME_MS) {
            (walk.cursor, walk.resume_at_ms) = (0, 0);
        } else if now.0 >= walk.resume_at_ms {
            let Some((port, host, next)) = link.routes.next_neighbour(walk.cursor) else {
                let pause_ms: u64 = (2 * walk.pause_ms).clamp(WALK_PAUSE_MS.0, WALK_PAUSE_MS.1);
                *walk = InvitationWalk { cursor: 0, resume_at_ms: now.0 + pause_ms, pause_ms };
                return;
            };
            // An invitation to a broadcast or multicast address would also move the hosts of the other node.
            if host.is_group()
                || self.balancing_group(port) != Some(group)
                || self.invite(link, outbox, port, host, now)
            {
                walk.cursor = next;
            }
        }
    }

    /// Invites `host` if it belongs to this node. Returns false if the caller must retry.
    #[cold]
    fn invite(
        &self,
        link: &mut OnLink<'_>,
        outbox: &mut PacketOutbox,
        port: PortId,
        host: Mac,
        now: Now,
    ) -> bool {
        let VirtualAddressState { active_groups, configured, .. } = self;
        let group: Option<GroupId> = self.balancing_group(port).filter(|group| {
            let hosts = active_groups.shared_hosts(*group);
            // A node that has never heard the active node here may be on another segment, and could not relay.
            active_groups.is_sharing(*group, now)
                && hosts.active_mac(port).is_some()
                && hosts.load().invites(host)
        });
        let Some(group) = group else { return true };
        if outbox.free_packet_slots() <= 2 * BALANCED_ADDRESSES_MAX {
            return false;
        }
        for entry in configured.addresses.iter().filter(|it| (it.group, it.port) == (group, port)) {
            self.queue_announcement(link, outbox, entry, Some(host));
        }
        true
    }

    /// Passes a packet for a peer's virtual address to that peer, if `needs_active_node` says so. It uses the arrival
    /// interface, so that the packet keeps its zone.
    #[inline]
    pub(in crate::engine) fn relay_to_active_node<F: Frame>(
        &self,
        routes: &RouteSnapshot,
        frame: &mut F,
        packet: &Packet,
        needs_active_node: impl FnOnce() -> bool,
    ) -> Option<Verdict> {
        if self.configured.balanced_ports.is_empty() {
            return None;
        }
        let (port, destination): (PortId, Addr) = (frame.port(), packet.tuple.dst);
        let (_, entry) = self.entries_for_address(destination).next()?;
        let active_groups = &self.active_groups;
        active_groups.active_peer(entry.group)?;
        if !needs_active_node() {
            return None;
        }
        let mut groups = [entry.group].into_iter().chain(self.balancing_group(port));
        let active_mac: Mac = groups.find_map(|it| {
            active_groups.active_peer(it).and(active_groups.shared_hosts(it).active_mac(port))
        })?;
        // Two nodes that take each other for the active one must not pass the packet back and forth.
        if frame.data()[6..12] == active_mac.0 {
            return None;
        }
        prepare_for_relay(frame.data_mut(), packet, routes.port(port)?.mac, active_mac);
        Some(Verdict::Transmit(port))
    }
}
