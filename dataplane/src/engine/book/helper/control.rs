//! Parses FTP control connections and opens gates (pinholes) for the data connections that they announce, on
//! this node and on its peers.

use super::gates::{Gate, GatePlace};
use super::{HelperRefusal, Sieve};
use crate::addr::{Tuple, proto};
use crate::engine::Book;
use crate::engine::packet_context::Work;
use crate::engine::packet_context::opens;
use crate::ftp::{FtpTalk, Said, Speaker, renamed};
use crate::names::ZoneId;
use crate::packet::rewrite::replace_payload;
use crate::packet::{Fragment, L4, tcp_flags};
use crate::session::State;
use crate::session::copy::{GateNote, Parent};
use crate::session::record::{WingFacts, mark};
use crate::session::tcp::fact;
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;

/// Lifetime of a gate. This allows time for the server to find the file before it opens the data connection.
const GATE_MS: u32 = 60_000;
/// Time to wait for the data that precedes an out-of-order segment of a control session, if other nodes also
/// forward the session. `EARLY_MS_MAX` limits how long the engine keeps checking whether they do. A data
/// connection that arrives in the meantime is parked for longer than `EARLY_MS`.
const EARLY_MS: u64 = 4;
const EARLY_MS_MAX: u64 = 100;
/// Maximum number of control sessions that one engine parses. Each parser takes 1.4 kB.
const TALKS_MAX: usize = 16_384;
/// Maximum number of data connection announcements accepted from one segment. Real clients wait for a reply
/// to each.
const SAID_MAX: usize = 4;
/// Parsed data connection announcements, each with its sender (client or server) and the TCP sequence number
/// that follows its line.
type SaidLines = ArrayVec<(Speaker, u32, Said), SAID_MAX>;
/// Lowest port allowed for a data connection. Lower ports belong to well-known services.
const PORT_MIN: u16 = 1_024;

/// Returns the highest acknowledgement number sent in each direction, or `None` if it is unknown.
fn acknowledged(wings: &[WingFacts; 2]) -> [Option<u32>; 2] {
    wings.map(|facts| Some(facts.ack_max).filter(|ack| *ack != 0))
}

impl Book {
    /// Sets or clears the flag that makes the FTP ALG parse the session. Clearing the flag also closes the
    /// session's gates. A child carries file data, so it never becomes a control session.
    pub(in crate::engine) fn set_control(&mut self, slot: SlotId, is_control: bool) {
        let was_control = self.sessions.cold(slot).marks & mark::CONTROL != 0;
        if is_control == was_control || is_control && self.parent_of(slot).is_some() {
            return;
        }
        self.sessions.cold_mut(slot).marks ^= mark::CONTROL;
        let hosts = self.control_hosts(slot);
        let change = if is_control { Sieve::add } else { Sieve::remove };
        change(&self.helper.shared.controls, hosts);
        if is_control {
            self.helper.controls += 1;
        } else {
            self.helper.controls -= 1;
            self.helper.talks.remove(&slot);
            self.close_gates(slot);
        }
    }

    fn control_hosts(&self, slot: SlotId) -> u64 {
        let hot = self.sessions.hot(slot);
        self.hosts_hash(hot.low.min(hot.high), hot.low.max(hot.high), 0)
    }

    /// Returns true if a packet without a session may belong to an FTP data connection whose gate or session
    /// a peer has not replicated yet.
    pub(in crate::engine) fn may_be_announced(&self, w: &Work) -> bool {
        let Tuple { src, dst, dst_port, protocol, .. } = w.tuple;
        self.peers_read_format_1
            && protocol == proto::TCP
            && (!opens(w) || dst_port >= PORT_MIN)
            && self.helper.shared.controls.may_hold(self.hosts_hash(src.min(dst), src.max(dst), 0))
    }

    /// Parses a packet of a control session and opens the gates that it announces. Runs before the packet is
    /// forwarded, so that the data connection cannot arrive before its gate.
    #[cold]
    pub(in crate::engine) fn read_control(
        &mut self,
        data: &[u8],
        w: &Work,
        slot: SlotId,
        wing: usize,
        now: Now,
    ) {
        let L4::Tcp(t) = &w.packet.l4_info else { return };
        if w.packet.fragment != Fragment::Whole || t.flags & tcp_flags::SYN != 0 {
            return;
        }
        let state = State::from_u8(self.sessions.hot(slot).state);
        if state == State::HalfClosed || state.is_closing() {
            return self.close_gates(slot);
        }
        let end = usize::from(w.packet.end);
        let bytes = data.get(end - usize::from(t.payload_len)..end).unwrap_or_default();
        if !self.helper.talks.contains_key(&slot) {
            if bytes.is_empty() {
                return;
            }
            if self.helper.talks.len() >= TALKS_MAX {
                self.counters.helper.refused[HelperRefusal::Full as usize] += 1;
                return;
            }
        }
        let wings = &self.sessions.cold(slot).wings;
        let first = |facts: &WingFacts| facts.has(fact::SYN).then(|| facts.isn.wrapping_add(1));
        let firsts = [first(&wings[0]), first(&wings[1])];
        let acked = acknowledged(wings);
        let talk: &mut FtpTalk =
            self.helper.talks.entry(slot).or_insert_with(|| Box::new(FtpTalk::new(firsts)));
        let mut heard = SaidLines::new();
        let sender = if wing == 0 { Speaker::Client } else { Speaker::Server };
        talk.take(sender, t.seq, bytes, acked, &mut |wing, number, said| {
            // No real client exceeds `SAID_MAX` in one segment, so ignore the excess.
            let _ = heard.try_push((wing, number, said));
        });
        if talk.waits() {
            self.helper.early.entry(slot).or_insert(now);
        }
        self.announce_all(slot, heard, now);
    }

    /// Parses buffered out-of-order segments of control sessions that other nodes also forward. After
    /// `EARLY_MS`, the missing data is assumed to have passed through another node.
    #[cold]
    pub(super) fn read_early_lines(&mut self, now: Now) {
        let mut waiting = std::mem::take(&mut self.helper.early);
        waiting.retain(|slot, since| {
            let waited = now.since(*since);
            if waited >= EARLY_MS && self.is_shared_way(*slot) {
                self.go_on_reading(*slot, now);
                return false;
            }
            waited < EARLY_MS_MAX
        });
        self.helper.early = waiting;
    }

    fn go_on_reading(&mut self, slot: SlotId, now: Now) {
        let Some(talk) = self.helper.talks.get_mut(&slot) else { return };
        let mut heard = SaidLines::new();
        talk.go_on(&mut |wing, number, said| _ = heard.try_push((wing, number, said)));
        self.announce_all(slot, heard, now);
    }

    /// Returns true if other nodes have also forwarded packets of the session.
    fn is_shared_way(&self, slot: SlotId) -> bool {
        self.replication.as_ref().is_some_and(|r| r.others(slot).0 != [0; 2])
    }

    /// Returns the time within which the sweep must run to parse buffered out-of-order segments of FTP
    /// control sessions, or `None` if there are none.
    pub fn reads_again_ms(&self) -> Option<u32> {
        (!self.helper.early.is_empty()).then_some(EARLY_MS as u32)
    }

    fn announce_all(&mut self, slot: SlotId, heard: SaidLines, now: Now) {
        for (wing, number, said) in heard {
            match self.announce(slot, wing, number, said, now) {
                Ok(true) => {
                    self.counters.helper.opened += 1;
                    self.log_change(slot);
                }
                Ok(false) => {}
                Err(why) => self.counters.helper.refused[why as usize] += 1,
            }
        }
    }

    /// Validates the announcement of a data connection and opens its gate. Returns `Ok(false)` if the same or
    /// a later announcement has already opened the gate.
    fn announce(
        &self,
        slot: SlotId,
        wing: Speaker,
        number: u32,
        said: Said,
        now: Now,
    ) -> Result<bool, HelperRefusal> {
        let (tuple, real) = (self.sessions.first_tuple(slot), self.real_tuple(slot));
        let own = if wing == Speaker::Client { [tuple.src; 2] } else { [tuple.dst, real.dst] };
        let Said::Announces(found) = said else { return Err(HelperRefusal::Unclear) };
        if found.address.is_some_and(|address| !own.contains(&address)) {
            return Err(HelperRefusal::ThirdParty);
        }
        if wing == Speaker::Client && self.outside_ends(slot).is_some_and(|ends| ends.src != tuple.src) {
            return Err(HelperRefusal::Translated);
        }
        if found.port < PORT_MIN {
            return Err(HelperRefusal::LowPort);
        }
        let note = GateNote {
            parent: self.sessions.cold(slot).id(),
            tuple,
            zones: self.sessions.hot(slot).zone,
            reversed: wing == Speaker::Client,
            port: found.port,
            number,
            left_ms: GATE_MS,
        };
        self.open_gate(&note, true, now)
    }

    fn open_gate(&self, note: &GateNote, own: bool, now: Now) -> Result<bool, HelperRefusal> {
        let GateNote { parent, tuple, reversed, number, .. } = *note;
        let parent = Parent { id: parent, ports: [tuple.src_port, tuple.dst_port], reversed };
        let place = self.place(&tuple, note.zones[0], reversed, note.port);
        let gate = Gate {
            parent,
            control: tuple,
            zones: parent.zones(note.zones),
            number,
            until: Now(now.0 + u64::from(note.left_ms.min(GATE_MS))),
            hash: self.hosts_hash(place.from, place.to, place.port),
            own,
            used: false,
        };
        self.helper.shared.gates.open(place, gate)
    }

    /// Calls `each` for every open gate of a control session, provided that all nodes support cluster format
    /// 1. Replication sends the gates after the session's record.
    pub fn gates(&self, slot: SlotId, now: Now, each: &mut dyn FnMut(&GateNote)) {
        let (cold, shared) = (self.sessions.cold(slot), &self.helper.shared);
        if cold.marks & mark::CONTROL == 0 || !self.peers_read_format_1 || shared.gates.is_empty() {
            return;
        }
        let (tuple, zones): (Tuple, [ZoneId; 2]) =
            (self.sessions.first_tuple(slot), self.sessions.hot(slot).zone);
        for reversed in [false, true] {
            let place = self.place(&tuple, zones[0], reversed, 0);
            for (at, gate) in shared.gates.open_of(cold.id(), &place, now) {
                let left_ms = gate.until.since(now) as u32;
                let (parent, port, number) = (cold.id(), at.port, gate.number);
                each(&GateNote { parent, tuple, zones, reversed, port, number, left_ms });
            }
        }
    }

    /// Opens a gate received from a peer. The control session is checked against the policy when the data
    /// connection arrives.
    pub fn apply_gate(&mut self, note: &GateNote, now: Now) {
        if self.replication.is_some() && note.port >= PORT_MIN {
            // If the gate table is full, the data connection finds no gate here. Refusals are counted only on
            // the node that saw the announcement.
            let _ = self.open_gate(note, false, now);
        }
    }

    fn close_gates(&mut self, slot: SlotId) {
        let (id, tuple, shared) =
            (self.sessions.cold(slot).id(), self.sessions.first_tuple(slot), &self.helper.shared);
        if !shared.gates.is_empty() {
            let from = self.sessions.hot(slot).zone[0];
            for reversed in [false, true] {
                shared.gates.close(id, &self.place(&tuple, from, reversed, 0));
            }
            self.counters.helper.unused += shared.gates.take_unused();
        }
    }

    /// Returns the gate key for a data connection of `control`: from server to client if `reversed` (active
    /// FTP), otherwise from client to server.
    fn place(&self, control: &Tuple, from: ZoneId, reversed: bool, port: u16) -> GatePlace {
        if reversed {
            return GatePlace { from: self.real_flow(from, *control).dst, to: control.src, port };
        }
        GatePlace { from: control.src, to: control.dst, port }
    }

    /// Rewrites the server's real address in an outgoing FTP reply to the public address that the client
    /// connected to.
    #[cold]
    pub(in crate::engine) fn rename_server(&self, data: &mut [u8], w: &Work, slot: SlotId) {
        let (named, real) = (self.sessions.first_tuple(slot).dst, self.real_tuple(slot).dst);
        let L4::Tcp(t) = &w.packet.l4_info else { return };
        if named == real || w.packet.fragment != Fragment::Whole {
            return;
        }
        let end = usize::from(w.packet.end);
        let start = end - usize::from(t.payload_len);
        if let Some((at, line)) = data.get(start..end).and_then(|bytes| renamed(bytes, real, named)) {
            replace_payload(data, &w.packet, start + at, &line);
        }
    }
}
