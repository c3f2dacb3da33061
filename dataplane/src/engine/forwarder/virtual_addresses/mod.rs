//! Answers ARP, neighbour discovery, router discovery and ping for the virtual addresses of the redundancy
//! groups for which this node is active. Other traffic to a virtual address is dropped silently, unless NAT
//! or the VPN gateway handles it.
//!
//! None of this runs for packets of existing sessions. Only the first packet of a flow is checked, and frames
//! that were refused as transit traffic are parsed again.

mod announce;

use crate::addr::{Addr, Mac};
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Event, Forwarder, Frame, Verdict};
use crate::group::{Advertised, GroupId, Holding, VirtualAddress, VirtualAddresses};
use crate::names::ZoneId;
use crate::packet::build::{self, AnnouncedRouter};
use crate::packet::rewrite::answer_ping;
use crate::packet::{Fragment, L4, LinkMessage, NeighbourAsker};
use crate::route::PortId;
use crate::time::Now;
use announce::AnnouncementTurn;
use std::sync::Arc;

/// Router lifetime in router advertisements, in seconds (RFC 4861 section 6.2.1).
const ROUTER_LIFETIME_S: u16 = 1_800;
/// Minimum interval between events that report the same host's claim to a virtual address.
const CLAIM_PAUSE_MS: u64 = 1_000;

/// Offset of the ICMPv6 header in a ping that [`LinkMessage`] has parsed. Such a ping has no extension
/// headers.
const LINK_PING_L4: usize = 14 + 40;
const UNANSWERED: Verdict = Verdict::Drop(DropReason::VirtualAddress);

/// An engine's state for virtual addresses.
#[derive(Default)]
pub(in crate::engine) struct HeldAddresses {
    holding: Arc<Holding>,
    all: Arc<VirtualAddresses>,
    /// Each address with its index in `all`, sorted for binary search.
    places: Vec<(Addr, usize)>,
    /// The last reported claim to each address in `all`: the time, the claimant's MAC address, and whether
    /// this node was also active.
    claimed: Vec<Option<(Now, Mac, bool)>>,
    /// Announcement progress, one entry per redundancy group.
    turns: Vec<AnnouncementTurn>,
    /// Time at which `turns` was last checked for due announcements.
    announced_at: Now,
}

impl HeldAddresses {
    /// Returns all entries for `address`, with their indices. A link-local address can have one entry per
    /// interface.
    fn entries(&self, address: Addr) -> impl Iterator<Item = (usize, VirtualAddress)> {
        let first = self.places.partition_point(|(other, _)| *other < address);
        let same = self.places[first..].iter().take_while(move |(other, _)| *other == address);
        same.map(|(_, place)| (*place, self.all.addresses[*place]))
    }

    /// Returns the index and entry of `address` on the interface `port`.
    fn behind(&self, port: PortId, address: Addr) -> Option<(usize, VirtualAddress)> {
        self.entries(address).find(|(_, entry)| entry.port == port)
    }

    fn is_held(&self, entry: &VirtualAddress, now: Now) -> bool {
        self.holding.turn(entry.group, now).is_some()
    }
}

impl Forwarder {
    /// Sets the shared state from which the engine reads the groups for which this node is active. Call this
    /// before the first packet.
    pub fn share_holding(&mut self, holding: Arc<Holding>) {
        self.virtual_addresses.holding = holding;
    }

    /// Installs the virtual addresses of the active policy, and returns the previous set.
    ///
    /// The addresses of changed groups are announced again, and removed routers are withdrawn.
    pub fn set_virtual_addresses(
        &mut self,
        book: &mut Book,
        addresses: Arc<VirtualAddresses>,
    ) -> Arc<VirtualAddresses> {
        let before = std::mem::replace(&mut self.virtual_addresses.all, addresses);
        let HeldAddresses { all, places, claimed, turns, .. } = &mut self.virtual_addresses;
        *places = all.addresses.iter().enumerate().map(|(place, entry)| (entry.address, place)).collect();
        places.sort_unstable();
        *claimed = vec![None; all.addresses.len()];
        *turns = announce::turns(turns, &before, all);
        self.withdraw_routers(book, &before);
        before
    }

    /// Returns an IPv4 virtual address on the interface `port` that `may_share` allows for source NAT.
    /// Prefers an address for which this node is active, so that replies arrive here.
    pub(in crate::engine) fn shared_address(
        &self,
        port: PortId,
        may_share: impl Fn(Addr) -> bool,
        now: Now,
    ) -> Option<Addr> {
        let entries = self.virtual_addresses.all.addresses.iter();
        let mut shared =
            entries.filter(|entry| entry.port == port && entry.address.is_v4() && may_share(entry.address));
        let held = shared.clone().find(|entry| self.virtual_addresses.is_held(entry, now));
        held.or_else(|| shared.next()).map(|entry| entry.address)
    }

    /// Returns true if this node is currently the active node for `address`.
    pub(in crate::engine) fn is_held(&self, address: Addr, now: Now) -> bool {
        let mut entries = self.virtual_addresses.entries(address);
        entries.any(|(_, entry)| self.virtual_addresses.is_held(&entry, now))
    }

    /// Returns true if `address` is a virtual address on the interface `port`.
    pub(in crate::engine) fn is_address_behind(&self, port: PortId, address: Addr) -> bool {
        self.virtual_addresses.behind(port, address).is_some()
    }

    /// Returns true if `address` is a virtual address of `group`.
    pub(in crate::engine) fn is_address_of(&self, group: GroupId, address: Addr) -> bool {
        self.virtual_addresses.entries(address).any(|(_, entry)| entry.group == group)
    }

    /// Returns true if this node is currently the active node for `group`.
    pub(in crate::engine) fn holds(&self, group: GroupId, now: Now) -> bool {
        self.virtual_addresses.holding.turn(group, now).is_some()
    }

    /// Handles the first packet of a flow to a virtual address: answers a permitted ping if this node is
    /// active for the address, and drops anything else. Returns `None` for other destinations. The address
    /// may be on any interface, but the reply always leaves on the ingress interface.
    #[inline]
    pub(in crate::engine) fn end_at_virtual_address<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        now: Now,
    ) -> Option<Verdict> {
        let (_, entry) = self.virtual_addresses.entries(w.tuple.dst).next()?;
        let is_whole = w.packet.fragment == Fragment::Whole;
        Some(match w.packet.l4_info {
            L4::IcmpQuery { reply: false }
                if is_whole
                    && self.virtual_addresses.is_held(&entry, now)
                    && may_ping(book, Some(w.zone), w.tuple.src) =>
            {
                self.answer_ping(book, frame, usize::from(w.packet.l4))
            }
            _ => UNANSWERED,
        })
    }

    /// Checks whether a frame that was refused as transit traffic concerns a virtual address on its ingress
    /// interface, and handles it if so. Otherwise returns `refused`.
    #[cold]
    #[inline(never)]
    pub(in crate::engine) fn answer_for_virtual_address<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        refused: Verdict,
        now: Now,
    ) -> Verdict {
        let port = frame.port();
        let verdict = match LinkMessage::read(frame.data()) {
            None => None,
            Some(LinkMessage::IsAt { address, mac }) => self.heed_claim(book, port, address, mac, false, now),
            Some(LinkMessage::WhoHas { target, asker }) => {
                let claim = asker
                    .address
                    .and_then(|address| self.heed_claim(book, port, address, asker.mac, true, now));
                claim.or_else(|| self.say_where(book, port, target, asker, now))
            }
            Some(LinkMessage::WhoRoutes { asker }) => self.answer_solicitation(book, port, asker, now),
            Some(LinkMessage::Ping { target, source }) => {
                self.answer_link_ping(book, frame, (target, source), now)
            }
        };
        verdict.unwrap_or(refused)
    }

    /// Returns true if any virtual address is configured.
    #[inline]
    pub(in crate::engine) fn has_virtual_addresses(&self) -> bool {
        !self.virtual_addresses.places.is_empty()
    }

    fn say_where(
        &mut self,
        book: &mut Book,
        port: PortId,
        target: Addr,
        asker: NeighbourAsker,
        now: Now,
    ) -> Option<Verdict> {
        let (_, entry) = self.virtual_addresses.behind(port, target)?;
        let own = book.routes.port(port)?.mac;
        if !self.virtual_addresses.is_held(&entry, now) {
            return Some(UNANSWERED);
        }
        if asker.address.is_none() {
            self.virtual_addresses.holding.answered(entry.group, asker.mac, now);
        }
        Some(self.reply(book, port, |out| match target.is_v4() {
            true => build::arp_reply(out, target, own, asker),
            false => build::neighbour_advertisement(out, target, own, Some(asker)),
        }))
    }

    fn answer_solicitation(
        &mut self,
        book: &mut Book,
        port: PortId,
        asker: NeighbourAsker,
        now: Now,
    ) -> Option<Verdict> {
        let mac = book.routes.port(port)?.mac;
        let all = Arc::clone(&self.virtual_addresses.all);
        let mut verdict = None;
        for router in all.advertised.iter().filter(|router| router.port == port) {
            verdict = Some(match self.virtual_addresses.holding.turn(router.group, now) {
                Some(_) => {
                    self.reply(book, port, |out| advertise(out, router, mac, ROUTER_LIFETIME_S, Some(asker)))
                }
                None => verdict.unwrap_or(UNANSWERED),
            });
        }
        verdict
    }

    /// Answers a ping from or to a link-local address, which is not routable.
    fn answer_link_ping<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        (target, source): (Addr, Addr),
        now: Now,
    ) -> Option<Verdict> {
        let (_, entry) = self.virtual_addresses.behind(frame.port(), target)?;
        let port = book.routes.port(frame.port())?;
        let is_to_us = frame.data().starts_with(&port.mac.0)
            && self.virtual_addresses.is_held(&entry, now)
            && may_ping(book, port.zone, source);
        Some(if is_to_us { self.answer_ping(book, frame, LINK_PING_L4) } else { UNANSWERED })
    }

    fn answer_ping<F: Frame>(&mut self, book: &mut Book, frame: &mut F, l4: usize) -> Verdict {
        if answer_ping(frame.data_mut(), l4).is_none() {
            return UNANSWERED;
        }
        book.counters.virtual_answers += 1;
        Verdict::Transmit(frame.port())
    }

    fn reply(
        &mut self,
        book: &mut Book,
        port: PortId,
        write: impl FnOnce(&mut [u8]) -> Option<usize>,
    ) -> Verdict {
        if !self.outbox.push(port, write) {
            return Verdict::Drop(DropReason::TransmitFull);
        }
        book.counters.virtual_answers += 1;
        Verdict::Consumed
    }

    /// Handles an ARP or neighbour discovery message that claims `address` for `mac`, and reports it to the
    /// control plane with rate limiting. `is_unasked` is true if the claim is the source address of a
    /// request. Returns a drop verdict, or `None` if `address` is not a virtual address on this interface.
    fn heed_claim(
        &mut self,
        book: &mut Book,
        port: PortId,
        address: Addr,
        mac: Mac,
        is_unasked: bool,
        now: Now,
    ) -> Option<Verdict> {
        let (place, entry) = self.virtual_addresses.behind(port, address)?;
        // This node's own announcements may come back on another interface on the same segment.
        let is_own = book.routes.ports().any(|info| info.mac == mac);
        if !is_own {
            self.virtual_addresses.holding.claimed(entry.group, mac, is_unasked, now);
            let is_contested = self.virtual_addresses.is_held(&entry, now);
            let told = &mut self.virtual_addresses.claimed[place];
            let is_old = |(at, before, was): (Now, Mac, bool)| {
                before == mac && was == is_contested && now.since(at) < CLAIM_PAUSE_MS
            };
            if !told.is_some_and(is_old) {
                *told = Some((now, mac, is_contested));
                book.push_event(Event::HeldElsewhere { port, address, mac, is_contested });
            }
        }
        Some(UNANSWERED)
    }
}

/// Returns true if the zone's services allow a ping from `source`, or if there is no zone or policy.
fn may_ping(book: &Book, zone: Option<ZoneId>, source: Addr) -> bool {
    book.policy().zip(zone).is_none_or(|(policy, zone)| policy.answers_ping(zone, source))
}

fn advertise(
    out: &mut [u8],
    router: &Advertised,
    mac: Mac,
    lifetime_s: u16,
    asker: Option<NeighbourAsker>,
) -> Option<usize> {
    let Advertised { source, prefixes, over, .. } = router;
    let router = AnnouncedRouter { source: *source, mac, lifetime_s, prefixes, over };
    build::router_advertisement(out, &router, asker)
}
