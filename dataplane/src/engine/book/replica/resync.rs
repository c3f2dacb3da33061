//! Table scans for resync: finding the sessions and deletions to send, removing sessions that a peer no
//! longer has, and relaying the last records of a dead peer.

use super::side::side_flag;
use super::tombs::Tomb;
use super::{Book, Peer};
use crate::addr::Tuple;
use crate::port_blocks::PortBlocks;
use crate::session::EndReason;
use crate::session::copy::EndNote;
use crate::session::owner::Boot;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::Now;

/// A dead peer's records are relayed if they were received within this time plus twice the failure detection
/// time.
const ECHO_MS: u64 = 2_000;
/// The scan for a dead peer's last records is spread over this time, so that it does not delay a takeover.
const ECHO_PASS_MS: u64 = 500;
/// Number of slots scanned immediately when the relaying of a dead peer's last records starts.
const ECHO_FIRST: u32 = 1_024;

/// Progress of the scan that relays the last records of dead peers.
pub(super) struct LastChanges {
    peers: u16,
    /// Records received at or after this time are relayed.
    since: Now,
    /// Next slot to scan. `None` once the table is done, after which the scan continues with the tombstones.
    slot: Option<u32>,
    tomb: u32,
    /// Scan budget accrued since the last step, in slots multiplied by [`ECHO_PASS_MS`].
    debt: u64,
}

impl Book {
    /// Calls `each` for every replicated session that this node owns, in up to `scan_max` slots from
    /// `cursor`. Returns the next cursor, or `None` at the end of the table.
    pub fn scan_owned(&self, cursor: u32, scan_max: u32, each: &mut dyn FnMut(SlotId)) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            if self.is_sendable(slot) && self.is_mine(slot) {
                each(slot);
            }
        }
        next
    }

    /// Like [`Book::scan_owned`], but also includes other nodes' sessions that this node logged at sequence
    /// number `since` or later. The peer being resynced may have missed those updates, and the owner may not
    /// have had them yet when it sent the session.
    pub fn scan_to_send(
        &self,
        cursor: u32,
        scan_max: u32,
        since: u64,
        each: &mut dyn FnMut(SlotId),
    ) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        let observed =
            |slot| self.replication.as_ref().is_some_and(|r| r.sides.line(slot).newest >= since.max(1));
        for slot in (cursor..end).map(SlotId) {
            if self.is_sendable(slot) && (self.is_mine(slot) || observed(slot)) {
                each(slot);
            }
        }
        next
    }

    /// Calls `each` for every deletion logged at sequence number `since` or later, in up to `scan_max`
    /// tombstones from `cursor`. Returns the next cursor, or `None` at the end.
    ///
    /// The log may have dropped these entries before the peer being resynced read them. Possibly no other
    /// node sends them, because a view change also changes the owner of a deleted session.
    pub fn scan_ends(
        &self,
        cursor: u32,
        scan_max: u32,
        since: u64,
        now: Now,
        each: &mut dyn FnMut(EndNote),
    ) -> Option<u32> {
        let tombs = &self.replication.as_ref()?.log.tombs;
        let end = cursor.saturating_add(scan_max.max(1)).min(tombs.len());
        let received = |at| tombs.get(at).filter(|tomb| tomb.number >= since.max(1));
        (cursor..end).filter_map(received).for_each(|tomb| each(tomb.note(now)));
        (end < tombs.len()).then_some(end)
    }

    /// Counts the unreplicated sessions whose translated source port is in `ports`, in up to `scan_max` slots
    /// from `cursor`. If `end` is set, closes those sessions instead and counts 0. Returns the count and the
    /// next cursor.
    pub fn scan_unknown(
        &mut self,
        ports: PortBlocks,
        cursor: u32,
        scan_max: u32,
        end: bool,
        now: Now,
    ) -> (u32, Option<u32>) {
        if !self.has_translated() {
            return (0, None);
        }
        self.clock = now;
        let (behind, next) = self.sessions.slice(cursor, scan_max);
        let mut unknown = 0;
        for slot in (cursor..behind).map(SlotId) {
            let is_there = self.sessions.hot(slot).in_use() && !self.is_sendable(slot);
            if !is_there || !self.outside_ends(slot).is_some_and(|ends| ports.holds(ends.src_port)) {
                continue;
            }
            match end {
                true => self.end(slot, EndReason::Denied),
                false => unknown += 1,
            }
        }
        (unknown, next)
    }

    /// Returns true if the slot holds a session that is eligible for replication.
    pub(super) fn is_sendable(&self, slot: SlotId) -> bool {
        let young = |r: &super::SessionReplication| r.sides.line(slot).has(side_flag::YOUNG);
        self.sessions.hot(slot).in_use()
            && !self.sessions.is_unsynced(slot)
            && self.replication.as_deref().is_some_and(|r| !young(r))
    }

    /// Records the log head at the start of a resync from the peer. `mark` is the mark-and-sweep generation
    /// of that resync. Mark-and-sweep spares sessions logged after this point, since the resync cannot have
    /// included them.
    pub fn resync_begins(&mut self, peer: Peer, mark: u32) {
        let Some(r) = &mut self.replication else { return };
        let head = r.log.head();
        if let Some(known) = r.marks.get_mut(usize::from(peer.0))
            && known.is_none_or(|(old, _)| old < mark)
        {
            *known = Some((mark, head));
        }
    }

    /// Runs mark-and-sweep after a resync from `peer`, over the sessions that the peer owns in up to
    /// `scan_max` slots from `cursor`. `boot_mark` is the first mark-and-sweep generation of the peer's
    /// current incarnation, and `since_mark` is the generation of this resync. Returns the next cursor, or
    /// `None` at the end of the table.
    ///
    /// - A session that the peer sent in its current incarnation, but not since this resync began, no longer
    ///   exists there. It is removed without a tombstone.
    /// - If the latest packet of such a session was not reported by that peer, the session is instead sent to
    ///   the peer, which replies with its own state.
    /// - A session that the peer's current incarnation never sent is also sent to the peer.
    /// - A session that this node logged since the resync began is left alone.
    #[expect(clippy::too_many_arguments)]
    pub fn sweep_unmarked(
        &mut self,
        peer: Peer,
        sender: Boot,
        boot_mark: u32,
        since_mark: u32,
        cursor: u32,
        scan_max: u32,
        now: Now,
    ) -> Option<u32> {
        self.clock = now;
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            if !self.is_sendable(slot) {
                continue;
            }
            let id = self.sessions.cold(slot).id();
            if self.view.as_ref().is_none_or(|v| v.me == sender || v.owner(id) != sender) {
                continue;
            }
            self.sweep_marked_slot(slot, peer, boot_mark, since_mark);
        }
        next
    }

    fn sweep_marked_slot(&mut self, slot: SlotId, peer: Peer, boot_mark: u32, since_mark: u32) {
        let Some(r) = &self.replication else { return };
        let begun = r.marks.get(usize::from(peer.0)).copied().flatten();
        let sent_since =
            begun.is_some_and(|(mark, head)| mark >= since_mark && r.sides.line(slot).newest >= head);
        let mark = r.sides.sent_line(slot, peer).map(|line| line.mark).filter(|mark| *mark >= boot_mark);
        if sent_since || mark.is_some_and(|mark| mark >= since_mark) {
            return;
        }
        // Remove the session only if the owner itself reported the latest packet. The owner then knew
        // everything that this node knows.
        let side = r.sides.line(slot);
        let heard = side.has(side_flag::HEARD) && side.heard_ms == self.sessions.hot(slot).last_seen_ms;
        if mark.is_some() && heard && side.heard_from == peer.0 {
            self.counters.replication.swept += 1;
            self.free(slot);
        } else if self.log_slot(slot) {
            self.counters.replication.returned += 1;
        }
    }

    /// Marks a peer's incarnation as dead and starts relaying its recent records, which may not have reached
    /// every node. The records are logged as local changes, a few on each call of the sweep.
    pub fn peer_died(&mut self, peer: Peer, it: Boot, now: Now) {
        let Some(r) = &mut self.replication else { return };
        r.sides.died(peer, it);
        self.relay_last_changes(peer, now);
    }

    /// Handles the loss of the connection to a peer's incarnation. If that incarnation is neither alive in
    /// the view nor marked dead, no death will be reported for it, so its recent records are relayed now.
    pub fn link_ended(&mut self, peer: Peer, it: Boot, now: Now) {
        let is_alive = self.view.as_ref().is_none_or(|view| view.is_alive(it));
        let is_dead = self.replication.as_deref().is_none_or(|r| r.sides.is_dead(peer, it));
        if !is_alive && !is_dead {
            self.relay_last_changes(peer, now);
        }
    }

    fn relay_last_changes(&mut self, peer: Peer, now: Now) {
        self.clock = now;
        let lately_ms = ECHO_MS + 2 * self.view.as_ref().map_or(0, |v| u64::from(v.detection_ms));
        let Some(r) = &mut self.replication else { return };
        let before = r.echo.take().map_or((0, now), |e| (e.peers, e.since));
        let since = Now(before.1.0.min(now.0.saturating_sub(lately_ms)));
        r.echo = Some(LastChanges { peers: before.0 | peer.bit(), since, slot: Some(0), tomb: 0, debt: 0 });
        self.echo_slice(ECHO_FIRST, now);
    }

    /// Relays a session update or deletion that was still in flight when the peer that sent it died.
    #[cold]
    pub(super) fn relay(&mut self, id: SessionId, tuple: &Tuple) {
        let foreign = |r: &super::SessionReplication| {
            let at = r.foreign.find(id)?;
            r.foreign.get(at).map(|tomb| tomb.note(self.clock))
        };
        let received = match (self.sessions.find_id(id, tuple), self.replication.as_deref().and_then(foreign))
        {
            (Some(slot), _) => self.log_slot(slot),
            (None, Some(note)) => {
                self.bury_and_log(&note);
                true
            }
            (None, None) => false,
        };
        self.counters.replication.echoed += u64::from(received);
    }

    /// Advances the relaying of dead peers' last records, in proportion to `elapsed_ms`.
    pub(in crate::engine) fn echo(&mut self, elapsed_ms: u64, now: Now) {
        let slots = u64::from(self.sessions.slots_used().max(ECHO_FIRST));
        let Some(echo) = self.replication.as_mut().and_then(|r| r.echo.as_mut()) else { return };
        echo.debt += elapsed_ms * slots;
        let owed = echo.debt / ECHO_PASS_MS;
        echo.debt %= ECHO_PASS_MS;
        if owed > 0 {
            self.echo_slice(u32::try_from(owed).unwrap_or(u32::MAX), now);
        }
    }

    fn echo_slice(&mut self, slots: u32, now: Now) {
        let Some(mut echo) = self.replication.as_mut().and_then(|r| r.echo.take()) else { return };
        if let Some(cursor) = echo.slot {
            let (end, next) = self.sessions.slice(cursor, slots);
            for slot in (cursor..end).map(SlotId) {
                if self.is_last_change(slot, &echo, now) && self.log_slot(slot) {
                    self.counters.replication.echoed += 1;
                }
            }
            echo.slot = next;
        }
        if echo.slot.is_none() {
            let end =
                echo.tomb.saturating_add(slots).min(self.replication.as_ref().map_or(0, |r| r.foreign.len()));
            for at in echo.tomb..end {
                let tomb = self.replication.as_ref().and_then(|r| r.foreign.get(at));
                let is_last_change = |tomb: &&Tomb| {
                    tomb.decided_ms >= echo.since.0
                        && tomb.from.is_some_and(|from| echo.peers & Peer(from).bit() != 0)
                };
                if let Some(note) = tomb.filter(is_last_change).map(|tomb| tomb.note(now)) {
                    self.bury_and_log(&note);
                    self.counters.replication.echoed += 1;
                }
            }
            echo.tomb = end;
        }
        if let Some(r) = &mut self.replication
            && (echo.slot.is_some() || echo.tomb < r.foreign.len())
        {
            r.echo = Some(echo);
        }
    }

    /// Returns true if one of the dead peers in `echo` recently sent this session.
    fn is_last_change(&self, slot: SlotId, echo: &LastChanges, now: Now) -> bool {
        let Some(r) = &self.replication else { return false };
        let senders = r.sides.line(slot).senders & echo.peers;
        let said_ms = now.since(echo.since);
        let lately = |peer: Peer| {
            let line = r.sides.sent_line(slot, peer).filter(|_| senders & peer.bit() != 0);
            line.is_some_and(|line| u64::from(now.ms32().wrapping_sub(line.sent_ms)) <= said_ms)
        };
        senders != 0 && self.is_sendable(slot) && (0..super::PEERS_MAX as u8).map(Peer).any(lately)
    }

    /// Calls `each` for every peer with which a resync is needed, and clears the list. Such a peer sent
    /// sessions that were rejected because their origin (the node that created them) seemed alive. The origin
    /// has since died, so this node is missing those sessions.
    pub fn take_resync_wishes(&mut self, mut each: impl FnMut(Peer)) {
        let Some(r) = &mut self.replication else { return };
        let wishes = std::mem::take(&mut r.wishes);
        (0..super::PEERS_MAX as u8).map(Peer).filter(|p| wishes & p.bit() != 0).for_each(&mut each);
    }
}
