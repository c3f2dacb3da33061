//! Unsolicited announcements for virtual addresses: gratuitous ARP and neighbour advertisements after this
//! node takes over a redundancy group, and periodic router advertisements. Only the first worker sends them.

use super::{HeldAddresses, ROUTER_LIFETIME_S, advertise};
use crate::engine::{Book, Forwarder};
use crate::group::{Advertised, GroupId, VirtualAddress, VirtualAddresses};
use crate::packet::build::{self, Gratuitous};
use crate::route::PortId;
use crate::time::Now;
use std::sync::Arc;

/// Times of the announcement rounds, in ms after the takeover. The repeats guard against packet loss.
const ROUNDS_MS: [u64; 4] = [0, 100, 1_000, 3_000];
/// Interval at which the announcement rounds restart, if this node is certain that it is the only active
/// node. This updates routers and switches that missed the announcements, or that cache entries for hours.
const AGAIN_MS: u64 = 60_000;
/// Interval between router advertisements while hosts may not know the router yet (MIN_DELAY_BETWEEN_RAS, RFC
/// 4861 section 10). Afterwards `ROUTER_LATER_MS` applies, which is about the default MinRtrAdvInterval.
const ROUTER_SOON_MS: u64 = 3_000;
const ROUTER_LATER_MS: u64 = 200_000;
/// Outbox slots reserved for replies, because hosts send the most queries while addresses move.
const ROOM_FOR_ANSWERS: usize = 32;

/// The announcement progress of a redundancy group during one period in which this node is active.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct AnnouncementTurn {
    group: GroupId,
    /// Identifies the active period. 0 means that none has begun.
    number: u32,
    began: Now,
    /// Index of the next round in [`ROUNDS_MS`]. `place` is the index of the address at which that round
    /// resumes.
    round: usize,
    place: usize,
    /// Time of the next router advertisement.
    advertise_at: Now,
    /// The request number of the last probe that was sent for the group's addresses. See
    /// [`Holding::ask`](crate::group::Holding::ask).
    question: u32,
    /// The group's interfaces that were up in route generation `generation`.
    up: Vec<PortId>,
    generation: u32,
}

impl AnnouncementTurn {
    fn begin(group: GroupId, number: u32, now: Now) -> AnnouncementTurn {
        AnnouncementTurn {
            group,
            number,
            began: now,
            round: 0,
            place: 0,
            advertise_at: now,
            question: 0,
            up: Vec::new(),
            generation: 0,
        }
    }
}

/// Returns the announcement state for every group in `after`. Unchanged groups keep their progress.
pub(super) fn turns(
    known: &[AnnouncementTurn],
    before: &VirtualAddresses,
    after: &VirtualAddresses,
) -> Vec<AnnouncementTurn> {
    let mut groups: Vec<GroupId> = after.addresses.iter().map(|entry| entry.group).collect();
    groups.sort_unstable();
    groups.dedup();
    let turn = |group: GroupId| {
        let of_group = |entry: &&VirtualAddress| entry.group == group;
        let routers_of_group = |router: &&Advertised| router.group == group;
        let addresses = before.addresses.iter().filter(of_group).eq(after.addresses.iter().filter(of_group));
        let routers = before
            .advertised
            .iter()
            .filter(routers_of_group)
            .eq(after.advertised.iter().filter(routers_of_group));
        let known = known.iter().find(|turn| turn.group == group && addresses && routers);
        // Address indices may have shifted, so restart the current round.
        known.map_or(AnnouncementTurn::begin(group, 0, Now(0)), |turn| AnnouncementTurn {
            place: 0,
            ..turn.clone()
        })
    };
    groups.into_iter().map(turn).collect()
}

impl Forwarder {
    /// Sends the announcements that are due. Runs at most once per millisecond, and only on the first worker.
    pub(in crate::engine) fn announce_addresses(&mut self, book: &mut Book, now: Now) {
        let HeldAddresses { turns, announced_at, .. } = &mut self.virtual_addresses;
        if turns.is_empty() || book.config.shard != 0 || *announced_at == now {
            return;
        }
        *announced_at = now;
        let mut turns = std::mem::take(turns);
        let all = Arc::clone(&self.virtual_addresses.all);
        for turn in &mut turns {
            self.announce_group(book, turn, &all, now);
        }
        self.virtual_addresses.turns = turns;
    }

    fn announce_group(
        &mut self,
        book: &mut Book,
        turn: &mut AnnouncementTurn,
        all: &VirtualAddresses,
        now: Now,
    ) {
        let question = self.virtual_addresses.holding.question(turn.group);
        if question != turn.question {
            turn.question = question;
            self.ask_for_group(book, turn.group, all);
            self.virtual_addresses.holding.asked(turn.group, now);
        }
        let holding = &self.virtual_addresses.holding;
        let Some(number) = holding.turn(turn.group, now) else {
            if turn.number != 0 && holding.is_retired(turn.group, now) {
                let mut routers = all.advertised.iter().filter(|router| router.group == turn.group);
                if routers.all(|router| self.announce_router(book, router, 0)) {
                    turn.number = 0;
                }
            }
            return;
        };
        if number != turn.number {
            *turn = AnnouncementTurn { question, ..AnnouncementTurn::begin(turn.group, number, now) };
        }
        let is_sure = holding.is_sure();
        let has_new_carrier = self.has_new_carrier(book, turn, all);
        if has_new_carrier || now.since(turn.began) >= AGAIN_MS && is_sure {
            (turn.began, turn.round, turn.place) = (now, 0, 0);
        }
        if has_new_carrier {
            turn.advertise_at = now;
        }
        if ROUNDS_MS.get(turn.round).is_some_and(|due| now.since(turn.began) >= *due) {
            for (place, entry) in all.addresses.iter().enumerate().skip(turn.place) {
                if entry.group == turn.group && !self.announce_address(book, entry) {
                    turn.place = place;
                    return;
                }
            }
            (turn.round, turn.place) = (turn.round + 1, 0);
        }
        if now >= turn.advertise_at {
            for router in all.advertised.iter().filter(|router| router.group == turn.group) {
                if !self.announce_router(book, router, ROUTER_LIFETIME_S) {
                    return;
                }
            }
            let soon = now.since(turn.began) < ROUTER_SOON_MS;
            turn.advertise_at = Now(now.0 + if soon { ROUTER_SOON_MS } else { ROUTER_LATER_MS });
        }
    }

    /// Returns true if one of the group's interfaces has gained carrier since the last call. Updates the link
    /// state saved in `turn`.
    fn has_new_carrier(&self, book: &Book, turn: &mut AnnouncementTurn, all: &VirtualAddresses) -> bool {
        if turn.generation == book.routes.generation() {
            return false;
        }
        turn.generation = book.routes.generation();
        let is_up = |port: &PortId| book.routes.port(*port).is_some_and(|info| info.up);
        let ports = all.addresses.iter().filter(|entry| entry.group == turn.group).map(|entry| entry.port);
        let up: Vec<PortId> = ports.filter(is_up).collect();
        let is_new = up.iter().any(|port| !turn.up.contains(port));
        turn.up = up;
        is_new
    }

    /// Sends ARP or neighbour discovery probes to detect another active node. Probes only the group's first
    /// address on each interface, as representative of the rest.
    fn ask_for_group(&mut self, book: &mut Book, group: GroupId, all: &VirtualAddresses) {
        let of_group = || all.addresses.iter().filter(|entry| entry.group == group);
        for (place, entry) in of_group().enumerate() {
            let is_first = of_group().take(place).all(|earlier| earlier.port != entry.port);
            if let Some(own) = book.routes.port(entry.port).filter(|_| is_first).map(|info| info.mac) {
                self.outbox.push(entry.port, |out| build::question(out, entry.address, own));
            }
        }
    }

    /// Advertises a lifetime of zero for routers that were removed from the configuration, if this node is
    /// active for their group.
    pub(super) fn withdraw_routers(&mut self, book: &mut Book, before: &VirtualAddresses) {
        let all = Arc::clone(&self.virtual_addresses.all);
        let is_there = |gone: &Advertised| {
            all.advertised.iter().any(|router| (router.port, router.source) == (gone.port, gone.source))
        };
        for gone in before.advertised.iter().filter(|router| !is_there(router)) {
            let is_held = self.virtual_addresses.holding.turn(gone.group, book.clock).is_some();
            if is_held && book.config.shard == 0 {
                self.announce_router(book, gone, 0);
            }
        }
    }

    /// Queues gratuitous ARP or an unsolicited neighbour advertisement. Returns false if the outbox is too
    /// full and the caller must retry. An unknown interface is skipped and returns true.
    fn announce_address(&mut self, book: &mut Book, entry: &VirtualAddress) -> bool {
        let Some(own) = book.routes.port(entry.port).map(|info| info.mac) else { return true };
        if self.outbox.room() < ROOM_FOR_ANSWERS + 2 {
            return false;
        }
        let (port, address) = (entry.port, entry.address);
        let sent = if address.is_v4() {
            let mut send =
                |form| self.outbox.push(port, |out| build::gratuitous_arp(out, address, own, form));
            u64::from(send(Gratuitous::Request)) + u64::from(send(Gratuitous::Reply))
        } else {
            u64::from(self.outbox.push(port, |out| build::neighbour_advertisement(out, address, own, None)))
        };
        book.counters.virtual_announcements += sent;
        true
    }

    /// Queues a router advertisement. Returns false if the outbox is too full and the caller must retry.
    fn announce_router(&mut self, book: &mut Book, router: &Advertised, lifetime_s: u16) -> bool {
        let Some(own) = book.routes.port(router.port).map(|info| info.mac) else { return true };
        if self.outbox.room() <= ROOM_FOR_ANSWERS {
            return false;
        }
        let sent = self.outbox.push(router.port, |out| advertise(out, router, own, lifetime_s, None));
        book.counters.virtual_announcements += u64::from(sent);
        true
    }
}
