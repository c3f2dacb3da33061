//! A simple reference model of one TCP session, written from rows J4 to J7 and
//! `docs/internals/replication.md`. It shares neither code nor structure with the tracker. It handles one
//! pair of endpoints, and evaluates each segment on a clone of the session state.

use std::collections::BTreeMap;

pub const FIN: u8 = 1;
pub const SYN: u8 = 2;
pub const RST: u8 = 4;
pub const ACK: u8 = 16;

/// A TCP segment between the two endpoints.
#[derive(Clone, Copy, Debug)]
pub struct ModelSegment {
    pub from_client: bool,
    pub flags: u8,
    pub seq: u32,
    pub ack: u32,
    pub payload: u32,
    pub window: u16,
    pub scale: Option<u8>,
}

/// The `[tcp]` settings, and the directions that the policy permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Switches {
    pub syn_check: bool,
    pub strict_syn_check: bool,
    pub sequence_check: bool,
    pub rst_sequence_check: bool,
    pub rst_invalidate: bool,
    pub fin_invalidate: bool,
    pub half_close_time_wait: bool,
    /// `None` means "ageout".
    pub time_wait_s: Option<u32>,
    /// The server may open connections to the client.
    pub both_ways: bool,
}

pub const INITIAL_MS: u64 = 20_000;
pub const SERVICE_MS: u64 = 100_000;
const LAST_ACK_MS: u64 = 2_000;
const ALONE_MS: u64 = 5_000;

/// The verdict for a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentFate {
    Forwarded,
    Dropped(&'static str),
}

/// The session as it is shown to an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShownSession {
    pub state: &'static str,
    pub timeout_ms: u64,
    pub remaining_ms: u64,
}

/// The tracked state of one direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModelSide {
    pub syn_number: Option<u32>,
    scale: Option<u8>,
    picked_up: bool,
    syn_acked: bool,
    fin: bool,
    fin_acked: bool,
    rst: bool,
    /// The sequence number after the last byte sent (SND.NXT).
    pub sent: u32,
    /// The highest acknowledgement number that this side has sent.
    pub acked: Option<u32>,
    /// The right edge of this side's receive window: the sequence number after the last byte that the other
    /// side may send.
    pub granted: u32,
    largest_window: u64,
    /// The time at which the node last saw a segment from this side, in milliseconds.
    seen: Option<u64>,
}

impl ModelSide {
    fn silent(&self) -> bool {
        self.syn_number.is_none() && !self.picked_up
    }

    pub fn largest_window(&self) -> u64 {
        self.largest_window
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ModelSession {
    client_began: bool,
    /// The initiator and the responder.
    pub sides: [ModelSide; 2],
    last_packet: u64,
}

/// The classification of a segment against the session's state and windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentPlace {
    Fits,
    Learned,
    Challenge,
    Outside,
    ResetOutside,
    Anew,
}

/// Returns `a - b` in sequence number arithmetic, from -2^31 to 2^31 - 1.
pub fn distance(a: u32, b: u32) -> i64 {
    let round = 1i64 << 32;
    let d = (i64::from(a) - i64::from(b)).rem_euclid(round);
    if d < round / 2 { d } else { d - round }
}

fn farther(a: u32, b: u32) -> u32 {
    if distance(b, a) >= 0 { b } else { a }
}

/// Returns how far a sequence or acknowledgement number may lag behind the highest one seen.
pub fn reach(largest_window: u64) -> i64 {
    let window = largest_window.max(66_000) as i64;
    (2 * window).min(1 << 30)
}

fn end_of(s: &ModelSegment) -> u32 {
    let takes = u64::from(s.payload) + u64::from(s.flags & SYN != 0) + u64::from(s.flags & FIN != 0);
    (u64::from(s.seq) + takes) as u32
}

impl ModelSession {
    pub fn client_began(&self) -> bool {
        self.client_began
    }

    /// Returns the connection state, ignoring resets.
    fn phase(&self) -> &'static str {
        let [a, b] = &self.sides;
        let open = |s: &ModelSide| s.syn_acked || s.picked_up;
        match () {
            () if a.fin && b.fin && a.fin_acked && b.fin_acked => "closed",
            () if a.fin && b.fin => "time_wait",
            () if open(a) && open(b) && (a.fin || b.fin) => "half_closed",
            () if open(a) && open(b) => "established",
            () if a.syn_number.is_some() && b.syn_number.is_some() => "syn_received",
            () => "syn_sent",
        }
    }

    fn state(&self) -> &'static str {
        if self.sides.iter().any(|s| s.rst) { "reset" } else { self.phase() }
    }

    fn shaking_hands(&self) -> bool {
        matches!(self.phase(), "syn_sent" | "syn_received") && !self.sides.iter().any(|s| s.picked_up)
    }

    /// Returns true if the node has not seen both directions recently enough to know what side `w` may send.
    fn unsure(&self, w: usize) -> bool {
        match (self.sides[w].seen, self.sides[1 - w].seen) {
            (Some(own), Some(other)) => own > other + ALONE_MS,
            _ => true,
        }
    }

    /// Returns true if a segment that changes no state belongs to the handshake, and therefore restarts the
    /// timeout (J4).
    fn opens(&self, w: usize, s: &ModelSegment) -> bool {
        let [own, other] = [self.sides[w], self.sides[1 - w]];
        let repeated =
            own.syn_number.map_or_else(|| ModelSession::acks_syn_of(&other, s), |number| number == s.seq);
        s.flags & RST == 0 && (self.shaking_hands() || (s.flags & SYN != 0 && repeated))
    }

    fn acks_syn_of(other: &ModelSide, s: &ModelSegment) -> bool {
        let Some(number) = other.syn_number else { return false };
        s.flags & ACK != 0 && distance(s.ack, number) >= 1 && distance(other.sent, s.ack) >= 0
    }

    /// Records the acknowledgement number and window of a segment from side `w`.
    fn grants(&mut self, w: usize, s: &ModelSegment, began_here: bool) {
        let (own, other) = (self.sides[w], self.sides[1 - w]);
        let shift = match own.syn_number {
            None => 14,
            Some(_) if other.syn_number.is_some() && other.scale.is_none() => 0,
            Some(_) => own.scale.unwrap_or(0),
        };
        let window = u64::from(s.window) << shift;
        let edge = (u64::from(s.ack) + window.max(1)) as u32;
        let comparable =
            !began_here && (own.picked_up || (own.syn_number.is_some() && other.syn_number.is_some()));
        let side = &mut self.sides[w];
        side.granted = if comparable { farther(side.granted, edge) } else { edge };
        side.largest_window = side.largest_window.max(window).max(1);
        if ModelSession::acks_syn_of(&other, s) {
            self.sides[1 - w].syn_acked = true;
        }
        if began_here || own.picked_up || self.sides[1 - w].syn_acked {
            let side = &mut self.sides[w];
            side.acked = Some(side.acked.map_or(s.ack, |old| farther(old, s.ack)));
        }
    }

    fn judge(&mut self, w: usize, s: &ModelSegment, now: u64) -> SegmentPlace {
        let unsure = self.unsure(w);
        let place = if s.flags & RST != 0 {
            self.judge_rst(w, s, unsure)
        } else if s.flags & SYN != 0 {
            self.judge_syn(w, s, now)
        } else {
            self.judge_plain(w, s, unsure, now)
        };
        if place == SegmentPlace::Fits && !self.sides[w].silent() {
            if !unsure && self.sides[w].seen.is_some_and(|seen| now - seen > ALONE_MS) {
                self.sides[1 - w].seen = Some(now);
            }
            self.sides[w].seen = Some(now);
        }
        place
    }

    fn judge_rst(&mut self, w: usize, s: &ModelSegment, unsure: bool) -> SegmentPlace {
        let (own, other) = (self.sides[w], self.sides[1 - w]);
        let exact = if own.silent() && other.syn_number.is_some() {
            if !ModelSession::acks_syn_of(&other, s) {
                return SegmentPlace::ResetOutside;
            }
            true
        } else if own.silent() {
            other.acked == Some(s.seq)
        } else {
            own.sent == s.seq || (!unsure && other.acked == Some(s.seq))
        };
        if exact {
            self.sides[w].rst = true;
            return SegmentPlace::Fits;
        }
        let behind = distance(own.sent, s.seq);
        // An acknowledged FIN's sequence number is one less than the number that the other side expects.
        let expected = other.acked.map(|number| number.wrapping_sub(u32::from(own.fin_acked)));
        let inside = distance(other.granted, s.seq) >= 0
            && behind <= reach(other.largest_window)
            && expected.is_none_or(|number| distance(s.seq, number) >= 0);
        if unsure || inside { SegmentPlace::Challenge } else { SegmentPlace::ResetOutside }
    }

    fn judge_syn(&mut self, w: usize, s: &ModelSegment, now: u64) -> SegmentPlace {
        let (own, other) = (self.sides[w], self.sides[1 - w]);
        let answers = s.flags & ACK != 0;
        let repeated = own.syn_number == Some(s.seq);
        if !answers {
            let over = matches!(self.state(), "time_wait" | "closed" | "reset");
            let unanswered = self.state() == "syn_sent" && w == 0 && !own.silent() && !repeated;
            let only_strays = own.silent() && other.picked_up && other.syn_number.is_none();
            if over || unanswered || only_strays {
                return SegmentPlace::Anew;
            }
        }
        if !self.shaking_hands() {
            return SegmentPlace::Challenge;
        }
        if answers && own.silent() && other.silent() {
            return self.pick_up(w, s, now);
        }
        if answers && !ModelSession::acks_syn_of(&other, s) {
            return if own.silent() { SegmentPlace::Outside } else { SegmentPlace::Challenge };
        }
        if repeated {
            let side = &mut self.sides[w];
            side.sent = farther(side.sent, end_of(s));
            if answers {
                let old = side.acked.filter(|_| other.syn_acked);
                side.acked = Some(old.map_or(s.ack, |old| farther(old, s.ack)));
                self.sides[1 - w].syn_acked = true;
            }
            return SegmentPlace::Fits;
        }
        if !own.silent() && (!answers || own.syn_acked) {
            return SegmentPlace::Challenge;
        }
        let window = u64::from(s.window).max(1);
        let side = &mut self.sides[w];
        side.syn_number = Some(s.seq);
        side.scale = s.scale.map(|n| n.min(14));
        side.sent = end_of(s);
        side.largest_window = window;
        if answers {
            side.acked = Some(s.ack);
            side.granted = (u64::from(s.ack) + window) as u32;
            self.sides[1 - w].syn_acked = true;
        } else if let Some(number) = other.syn_number {
            side.granted = (u64::from(number) + 1 + window) as u32;
        }
        if other.syn_number.is_some() && !own.syn_acked {
            self.sides[1 - w].granted = (u64::from(s.seq) + 1 + other.largest_window) as u32;
        }
        SegmentPlace::Fits
    }

    fn pick_up(&mut self, w: usize, s: &ModelSegment, now: u64) -> SegmentPlace {
        let other = self.sides[1 - w];
        let expected = !other.silent() && other.acked == Some(s.seq);
        self.grants(w, s, true);
        let side = &mut self.sides[w];
        side.sent = end_of(s);
        side.picked_up = true;
        side.fin |= expected && s.flags & FIN != 0;
        side.seen = Some(now);
        SegmentPlace::Learned
    }

    fn judge_plain(&mut self, w: usize, s: &ModelSegment, unsure: bool, now: u64) -> SegmentPlace {
        let (own, other) = (self.sides[w], self.sides[1 - w]);
        if own.silent() {
            if other.syn_number.is_some() {
                return SegmentPlace::Challenge;
            }
            return self.pick_up(w, s, now);
        }
        let end = end_of(s);
        let back = reach(other.largest_window);
        let near = other.silent() || distance(s.seq, own.sent).abs() <= back;
        if unsure {
            if near {
                let side = &mut self.sides[w];
                side.fin |= s.flags & FIN != 0 && s.seq == side.sent;
                side.sent = farther(side.sent, end);
                side.seen = Some(now);
                self.grants(w, s, false);
            }
            return SegmentPlace::Learned;
        }
        let acknowledgeable = own.acked.map_or(other.sent, |old| farther(other.sent, old));
        let inside = distance(other.granted, s.seq) >= 0
            && distance(own.sent, end) <= back
            && distance(acknowledgeable, s.ack) >= 0
            && distance(other.sent, s.ack) <= reach(own.largest_window);
        if !inside {
            if near {
                self.sides[w].seen = Some(now);
            }
            return SegmentPlace::Outside;
        }
        let side = &mut self.sides[w];
        side.fin |= s.flags & FIN != 0 && distance(end, side.sent) >= 0;
        side.sent = farther(side.sent, end);
        self.grants(w, s, false);
        let other = &mut self.sides[1 - w];
        other.fin_acked |= other.fin && distance(s.ack, other.sent) >= 0;
        SegmentPlace::Fits
    }
}

/// A model of the node as the two endpoints observe it.
#[derive(Clone, Debug)]
pub struct TcpModel {
    pub switches: Switches,
    pub session: Option<ModelSession>,
    pub ended: BTreeMap<&'static str, u64>,
    pub ignored: u64,
    pub learned: u64,
}

impl TcpModel {
    pub fn new(switches: Switches) -> TcpModel {
        TcpModel { switches, session: None, ended: BTreeMap::new(), ignored: 0, learned: 0 }
    }

    fn timeout_ms(&self, s: &ModelSession) -> u64 {
        let closing = self.switches.time_wait_s.map_or(SERVICE_MS, |t| u64::from(t) * 1000);
        match s.phase() {
            "syn_sent" | "syn_received" => INITIAL_MS,
            "half_closed" if self.switches.half_close_time_wait => closing,
            "time_wait" => closing,
            "closed" if self.switches.time_wait_s.is_some() => LAST_ACK_MS,
            _ => SERVICE_MS,
        }
    }

    /// Returns the session as it would be listed at `now`, or `None` if there is none or it has expired.
    pub fn shown(&self, now: u64) -> Option<ShownSession> {
        let s = self.session.as_ref()?;
        let timeout_ms = self.timeout_ms(s);
        let remaining_ms = (s.last_packet + timeout_ms).checked_sub(now)?;
        Some(ShownSession { state: s.state(), timeout_ms, remaining_ms })
    }

    fn end(&mut self, why: &'static str) {
        self.session = None;
        *self.ended.entry(why).or_default() += 1;
    }

    /// Processes a segment that arrives at `now`, and returns the verdict.
    pub fn arrive(&mut self, s: &ModelSegment, now: u64) -> SegmentFate {
        if self.session.is_some() && self.shown(now).is_none() {
            self.end("aged");
        }
        let Some(before) = self.session else { return self.first(s, now) };
        let w = usize::from(before.client_began != s.from_client);
        let mut after = before;
        let place = after.judge(w, s, now);
        let early = s.payload > 0 && before.shaking_hands() && after.shaking_hands();
        if self.switches.strict_syn_check && early && place != SegmentPlace::Anew {
            return SegmentFate::Dropped("tcp_early_data");
        }
        // An out-of-window segment that is dropped may still update the last-seen time of its direction.
        let moved = before.phase() != after.phase();
        let sent_fin = after.sides[w].fin;
        let counts = match place {
            SegmentPlace::Anew => return self.first(s, now),
            SegmentPlace::Outside if self.switches.sequence_check => {
                self.session = Some(after);
                return SegmentFate::Dropped("tcp_out_of_window");
            }
            SegmentPlace::ResetOutside if self.switches.rst_sequence_check => {
                return SegmentFate::Dropped("tcp_rst_out_of_window");
            }
            SegmentPlace::Fits => true,
            SegmentPlace::Learned => {
                self.learned += 1;
                true
            }
            SegmentPlace::Outside => {
                self.ignored += 1;
                true
            }
            SegmentPlace::Challenge | SegmentPlace::ResetOutside => {
                self.ignored += 1;
                before.opens(w, s)
            }
        };
        let lengthens = match after.phase() {
            "time_wait" | "closed" => false,
            "half_closed" if self.switches.half_close_time_wait => !sent_fin,
            _ => true,
        };
        if moved || (counts && lengthens) {
            after.last_packet = now;
        }
        self.session = Some(after);
        match after.state() {
            "reset" if self.switches.rst_invalidate => self.end("reset"),
            "closed" if self.switches.fin_invalidate => self.end("closed"),
            _ => {}
        }
        SegmentFate::Forwarded
    }

    /// Processes a segment that has no session, or that starts a new session in place of the old one.
    fn first(&mut self, s: &ModelSegment, now: u64) -> SegmentFate {
        let pure_syn = s.flags & (SYN | ACK | RST) == SYN;
        let stray_may_begin = !self.switches.syn_check && s.flags & ACK != 0 && s.flags & RST == 0;
        if !pure_syn && !stray_may_begin {
            return SegmentFate::Dropped("tcp_no_session");
        }
        if self.switches.strict_syn_check && s.payload > 0 {
            return SegmentFate::Dropped("tcp_early_data");
        }
        if !s.from_client && !self.switches.both_ways {
            return SegmentFate::Dropped("policy_default");
        }
        if self.session.is_some() {
            self.end("superseded");
        }
        let sides = [ModelSide::default(); 2];
        let mut session = ModelSession { client_began: s.from_client, sides, last_packet: now };
        if session.judge(0, s, now) == SegmentPlace::Learned {
            self.learned += 1;
        }
        self.session = Some(session);
        SegmentFate::Forwarded
    }
}
