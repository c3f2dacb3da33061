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
    pub payload_len: u32,
    pub window: u16,
    pub window_scale: Option<u8>,
}

/// The `[tcp]` settings, and the directions that the policy permits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TcpSettings {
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
    pub permits_both_directions: bool,
}

pub const INITIAL_TIMEOUT_MS: u64 = 20_000;
pub const SERVICE_TIMEOUT_MS: u64 = 100_000;
const LAST_ACK_TIMEOUT_MS: u64 = 2_000;
const ONE_WAY_THRESHOLD_MS: u64 = 5_000;

/// The verdict for a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SegmentVerdict {
    Forwarded,
    Dropped(&'static str),
}

/// The session as it is shown to an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedSession {
    pub state: &'static str,
    pub timeout_ms: u64,
    pub remaining_ms: u64,
}

/// The tracked state of one direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct ModelDirection {
    pub isn: Option<u32>,
    window_scale: Option<u8>,
    picked_up: bool,
    syn_acked: bool,
    fin_sent: bool,
    fin_acked: bool,
    rst_sent: bool,
    /// The sequence number after the last byte sent (SND.NXT).
    pub snd_nxt: u32,
    /// The highest acknowledgement number that this side has sent.
    pub max_ack: Option<u32>,
    /// The right edge of this side's receive window: the sequence number after the last byte that the other
    /// side may send.
    pub window_end: u32,
    max_window: u64,
    /// The time at which the node last saw a segment from this side, in milliseconds.
    last_seen_ms: Option<u64>,
}

impl ModelDirection {
    fn is_unseen(&self) -> bool {
        self.isn.is_none() && !self.picked_up
    }

    pub fn max_window(&self) -> u64 {
        self.max_window
    }
}

#[derive(Clone, Copy, Debug)]
pub struct ModelSession {
    is_client_initiated: bool,
    /// The initiator and the responder.
    pub directions: [ModelDirection; 2],
    last_packet_ms: u64,
    /// The initiator's latest SYN for another connection.
    reconnecting_syn: Option<ModelSegment>,
}

/// The classification of a segment against the session's state and windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SegmentClass {
    InWindow,
    Relearned,
    Challenge,
    OutOfWindow,
    RstOutOfWindow,
    NewConnection,
}

/// Returns `a - b` in sequence number arithmetic, from -2^31 to 2^31 - 1.
pub fn seq_diff(a: u32, b: u32) -> i64 {
    let modulus = 1i64 << 32;
    let d = (i64::from(a) - i64::from(b)).rem_euclid(modulus);
    if d < modulus / 2 { d } else { d - modulus }
}

fn seq_max(a: u32, b: u32) -> u32 {
    if seq_diff(b, a) >= 0 { b } else { a }
}

/// Returns how far a sequence or acknowledgement number may lag behind the highest one seen.
pub fn max_seq_lag(max_window: u64) -> i64 {
    let window = max_window.max(66_000) as i64;
    (2 * window).min(1 << 30)
}

fn end_seq(segment: &ModelSegment) -> u32 {
    let seq_len = u64::from(segment.payload_len)
        + u64::from(segment.flags & SYN != 0)
        + u64::from(segment.flags & FIN != 0);
    (u64::from(segment.seq) + seq_len) as u32
}

impl ModelSession {
    fn new(is_client_initiated: bool, now: u64) -> ModelSession {
        ModelSession {
            is_client_initiated,
            directions: Default::default(),
            last_packet_ms: now,
            reconnecting_syn: None,
        }
    }

    pub fn is_client_initiated(&self) -> bool {
        self.is_client_initiated
    }

    /// Returns the connection state, ignoring resets.
    fn phase(&self) -> &'static str {
        let [a, b] = &self.directions;
        let is_open = |s: &ModelDirection| s.syn_acked || s.picked_up;
        match () {
            () if a.fin_sent && b.fin_sent && a.fin_acked && b.fin_acked => "closed",
            () if a.fin_sent && b.fin_sent => "time_wait",
            () if is_open(a) && is_open(b) && (a.fin_sent || b.fin_sent) => "half_closed",
            () if is_open(a) && is_open(b) => "established",
            () if a.isn.is_some() && b.isn.is_some() => "syn_received",
            () => "syn_sent",
        }
    }

    fn state(&self) -> &'static str {
        if self.directions.iter().any(|s| s.rst_sent) { "reset" } else { self.phase() }
    }

    fn is_handshaking(&self) -> bool {
        matches!(self.phase(), "syn_sent" | "syn_received") && !self.directions.iter().any(|s| s.picked_up)
    }

    /// Returns true if the node has not seen both directions recently enough to know what side `dir` may send.
    fn is_window_unknown(&self, dir: usize) -> bool {
        match (self.directions[dir].last_seen_ms, self.directions[1 - dir].last_seen_ms) {
            (Some(own), Some(other)) => own > other + ONE_WAY_THRESHOLD_MS,
            _ => true,
        }
    }

    /// Returns true if a segment that changes no state belongs to the handshake, and therefore restarts the
    /// timeout (J4).
    fn is_handshake_segment(&self, dir: usize, segment: &ModelSegment) -> bool {
        let [own, other] = [self.directions[dir], self.directions[1 - dir]];
        let is_retransmission =
            own.isn.map_or_else(|| ModelSession::acks_syn_of(&other, segment), |isn| isn == segment.seq);
        segment.flags & RST == 0 && (self.is_handshaking() || (segment.flags & SYN != 0 && is_retransmission))
    }

    fn acks_syn_of(other: &ModelDirection, segment: &ModelSegment) -> bool {
        let Some(isn) = other.isn else { return false };
        segment.flags & ACK != 0
            && seq_diff(segment.ack, isn) >= 1
            && seq_diff(other.snd_nxt, segment.ack) >= 0
    }

    /// Records the acknowledgement number and window of a segment from side `dir`.
    fn update_ack_and_window(&mut self, dir: usize, segment: &ModelSegment, is_pickup: bool) {
        let (own, other) = (self.directions[dir], self.directions[1 - dir]);
        let shift = match own.isn {
            None => 14,
            Some(_) if other.isn.is_some() && other.window_scale.is_none() => 0,
            Some(_) => own.window_scale.unwrap_or(0),
        };
        let window = u64::from(segment.window) << shift;
        let window_end = (u64::from(segment.ack) + window.max(1)) as u32;
        let comparable = !is_pickup && (own.picked_up || (own.isn.is_some() && other.isn.is_some()));
        let side = &mut self.directions[dir];
        side.window_end = if comparable { seq_max(side.window_end, window_end) } else { window_end };
        side.max_window = side.max_window.max(window).max(1);
        if ModelSession::acks_syn_of(&other, segment) {
            self.directions[1 - dir].syn_acked = true;
        }
        if is_pickup || own.picked_up || self.directions[1 - dir].syn_acked {
            let side = &mut self.directions[dir];
            side.max_ack = Some(side.max_ack.map_or(segment.ack, |old| seq_max(old, segment.ack)));
        }
    }

    fn track(&mut self, dir: usize, segment: &ModelSegment, now: u64) -> SegmentClass {
        let window_unknown = self.is_window_unknown(dir);
        let class = if segment.flags & RST != 0 {
            self.track_rst(dir, segment, window_unknown)
        } else if segment.flags & SYN != 0 {
            self.track_syn(dir, segment, now)
        } else {
            self.track_data(dir, segment, window_unknown, now)
        };
        if class == SegmentClass::InWindow && !self.directions[dir].is_unseen() {
            if !window_unknown
                && self.directions[dir]
                    .last_seen_ms
                    .is_some_and(|last_seen_ms| now - last_seen_ms > ONE_WAY_THRESHOLD_MS)
            {
                self.directions[1 - dir].last_seen_ms = Some(now);
            }
            self.directions[dir].last_seen_ms = Some(now);
        }
        class
    }

    fn track_rst(&mut self, dir: usize, segment: &ModelSegment, window_unknown: bool) -> SegmentClass {
        let (own, other) = (self.directions[dir], self.directions[1 - dir]);
        let exact = if own.is_unseen() && other.isn.is_some() {
            if !ModelSession::acks_syn_of(&other, segment) {
                return SegmentClass::RstOutOfWindow;
            }
            true
        } else if own.is_unseen() {
            other.max_ack == Some(segment.seq)
        } else {
            own.snd_nxt == segment.seq || (!window_unknown && other.max_ack == Some(segment.seq))
        };
        if exact {
            self.directions[dir].rst_sent = true;
            return SegmentClass::InWindow;
        }
        let lag = seq_diff(own.snd_nxt, segment.seq);
        // An acknowledged FIN's sequence number is one less than the number that the other side expects.
        let expected = other.max_ack.map(|ack| ack.wrapping_sub(u32::from(own.fin_acked)));
        let in_window = seq_diff(other.window_end, segment.seq) >= 0
            && lag <= max_seq_lag(other.max_window)
            && expected.is_none_or(|ack| seq_diff(segment.seq, ack) >= 0);
        if window_unknown || in_window { SegmentClass::Challenge } else { SegmentClass::RstOutOfWindow }
    }

    fn track_syn(&mut self, dir: usize, segment: &ModelSegment, now: u64) -> SegmentClass {
        let (own, other) = (self.directions[dir], self.directions[1 - dir]);
        let is_syn_ack = segment.flags & ACK != 0;
        let is_retransmission = own.isn == Some(segment.seq);
        if !is_syn_ack {
            let is_closed = matches!(self.state(), "time_wait" | "closed" | "reset");
            let unanswered = self.state() == "syn_sent" && dir == 0 && !own.is_unseen() && !is_retransmission;
            let is_midstream_only = own.is_unseen() && other.picked_up && other.isn.is_none();
            if is_closed || unanswered || is_midstream_only {
                return SegmentClass::NewConnection;
            }
        }
        if !self.is_handshaking() {
            return SegmentClass::Challenge;
        }
        if is_syn_ack && own.is_unseen() && other.is_unseen() {
            return self.pick_up_midstream(dir, segment, now);
        }
        if is_syn_ack && !ModelSession::acks_syn_of(&other, segment) {
            return if own.is_unseen() { SegmentClass::OutOfWindow } else { SegmentClass::Challenge };
        }
        if is_retransmission {
            let side = &mut self.directions[dir];
            side.snd_nxt = seq_max(side.snd_nxt, end_seq(segment));
            if is_syn_ack {
                let old = side.max_ack.filter(|_| other.syn_acked);
                side.max_ack = Some(old.map_or(segment.ack, |old| seq_max(old, segment.ack)));
                self.directions[1 - dir].syn_acked = true;
            }
            return SegmentClass::InWindow;
        }
        if !own.is_unseen() && (!is_syn_ack || own.syn_acked) {
            return SegmentClass::Challenge;
        }
        let window = u64::from(segment.window).max(1);
        let side = &mut self.directions[dir];
        side.isn = Some(segment.seq);
        side.window_scale = segment.window_scale.map(|n| n.min(14));
        side.snd_nxt = end_seq(segment);
        side.max_window = window;
        if is_syn_ack {
            side.max_ack = Some(segment.ack);
            side.window_end = (u64::from(segment.ack) + window) as u32;
            self.directions[1 - dir].syn_acked = true;
        } else if let Some(isn) = other.isn {
            side.window_end = (u64::from(isn) + 1 + window) as u32;
        }
        if other.isn.is_some() && !own.syn_acked {
            self.directions[1 - dir].window_end = (u64::from(segment.seq) + 1 + other.max_window) as u32;
        }
        SegmentClass::InWindow
    }

    fn pick_up_midstream(&mut self, dir: usize, segment: &ModelSegment, now: u64) -> SegmentClass {
        let other = self.directions[1 - dir];
        let expected = !other.is_unseen() && other.max_ack == Some(segment.seq);
        self.update_ack_and_window(dir, segment, true);
        let side = &mut self.directions[dir];
        side.snd_nxt = end_seq(segment);
        side.picked_up = true;
        side.fin_sent |= expected && segment.flags & FIN != 0;
        side.last_seen_ms = Some(now);
        SegmentClass::Relearned
    }

    fn track_data(
        &mut self,
        dir: usize,
        segment: &ModelSegment,
        window_unknown: bool,
        now: u64,
    ) -> SegmentClass {
        let (own, other) = (self.directions[dir], self.directions[1 - dir]);
        if own.is_unseen() {
            if other.isn.is_some() {
                return SegmentClass::Challenge;
            }
            return self.pick_up_midstream(dir, segment, now);
        }
        let end = end_seq(segment);
        let max_lag = max_seq_lag(other.max_window);
        let is_near_window = other.is_unseen() || seq_diff(segment.seq, own.snd_nxt).abs() <= max_lag;
        if window_unknown {
            if is_near_window {
                let side = &mut self.directions[dir];
                side.fin_sent |= segment.flags & FIN != 0 && segment.seq == side.snd_nxt;
                side.snd_nxt = seq_max(side.snd_nxt, end);
                side.last_seen_ms = Some(now);
                self.update_ack_and_window(dir, segment, false);
            }
            return SegmentClass::Relearned;
        }
        let max_valid_ack = own.max_ack.map_or(other.snd_nxt, |old| seq_max(other.snd_nxt, old));
        let in_window = seq_diff(other.window_end, segment.seq) >= 0
            && seq_diff(own.snd_nxt, end) <= max_lag
            && seq_diff(max_valid_ack, segment.ack) >= 0
            && seq_diff(other.snd_nxt, segment.ack) <= max_seq_lag(own.max_window);
        if !in_window {
            if is_near_window {
                self.directions[dir].last_seen_ms = Some(now);
            }
            return SegmentClass::OutOfWindow;
        }
        let side = &mut self.directions[dir];
        side.fin_sent |= segment.flags & FIN != 0 && seq_diff(end, side.snd_nxt) >= 0;
        side.snd_nxt = seq_max(side.snd_nxt, end);
        self.update_ack_and_window(dir, segment, false);
        let other = &mut self.directions[1 - dir];
        other.fin_acked |= other.fin_sent && seq_diff(segment.ack, other.snd_nxt) >= 0;
        SegmentClass::InWindow
    }
}

/// A model of the node as the two endpoints observe it.
#[derive(Clone, Debug)]
pub struct TcpModel {
    pub settings: TcpSettings,
    pub session: Option<ModelSession>,
    pub end_counts: BTreeMap<&'static str, u64>,
    pub ignored: u64,
    pub relearned: u64,
}

impl TcpModel {
    pub fn new(settings: TcpSettings) -> TcpModel {
        TcpModel { settings, session: None, end_counts: BTreeMap::new(), ignored: 0, relearned: 0 }
    }

    fn timeout_ms(&self, session: &ModelSession) -> u64 {
        let time_wait_ms = self.settings.time_wait_s.map_or(SERVICE_TIMEOUT_MS, |t| u64::from(t) * 1000);
        match session.phase() {
            "syn_sent" | "syn_received" => INITIAL_TIMEOUT_MS,
            "half_closed" if self.settings.half_close_time_wait => time_wait_ms,
            "time_wait" => time_wait_ms,
            "closed" if self.settings.time_wait_s.is_some() => LAST_ACK_TIMEOUT_MS,
            _ => SERVICE_TIMEOUT_MS,
        }
    }

    /// Returns the session as it would be listed at `now`, or `None` if there is none or it has expired.
    pub fn listed_session(&self, now: u64) -> Option<ListedSession> {
        let session = self.session.as_ref()?;
        let timeout_ms = self.timeout_ms(session);
        let remaining_ms = (session.last_packet_ms + timeout_ms).checked_sub(now)?;
        Some(ListedSession { state: session.state(), timeout_ms, remaining_ms })
    }

    fn end_session(&mut self, reason: &'static str) {
        self.session = None;
        *self.end_counts.entry(reason).or_default() += 1;
    }

    pub fn expire_session(&mut self, now: u64) {
        if self.session.is_some() && self.listed_session(now).is_none() {
            self.end_session("aged");
        }
    }

    /// Returns true if an honest host could have sent `segment` as its next one, whatever it has received so far.
    /// `lacks_engine_segment` is true if it acknowledges everything before a segment that only the engine has seen.
    pub fn is_harmless_if_damaged(&self, segment: &ModelSegment, lacks_engine_segment: bool) -> bool {
        let Some(before) = self.session.filter(|it| it.state() == "established") else { return false };
        let dir = usize::from(before.is_client_initiated != segment.from_client);
        let (own, other, mut after) = (before.directions[dir], before.directions[1 - dir], before);
        after.update_ack_and_window(dir, segment, false);
        segment.flags & (SYN | FIN | RST) == 0
            && segment.seq == own.snd_nxt
            && (lacks_engine_segment || [own.max_ack, Some(other.snd_nxt)].contains(&Some(segment.ack)))
            && after.directions[dir].max_window == own.max_window
    }

    /// Processes a segment that arrives at `now`, and returns the verdict.
    pub fn process_segment(&mut self, segment: &ModelSegment, now: u64) -> SegmentVerdict {
        self.expire_session(now);
        self.track_reconnection(segment, now);
        let Some(before) = self.session else { return self.create_session(segment, now) };
        let dir = usize::from(before.is_client_initiated != segment.from_client);
        let mut after = before;
        let class = after.track(dir, segment, now);
        let is_early_data = segment.payload_len > 0 && before.is_handshaking() && after.is_handshaking();
        if self.settings.strict_syn_check && is_early_data && class != SegmentClass::NewConnection {
            return SegmentVerdict::Dropped("tcp_early_data");
        }
        // An out-of-window segment that is dropped may still update the last-seen time of its direction.
        let phase_changed = before.phase() != after.phase();
        let sent_fin = after.directions[dir].fin_sent;
        let is_activity = match class {
            SegmentClass::NewConnection => return self.create_session(segment, now),
            SegmentClass::OutOfWindow if self.settings.sequence_check => {
                self.session = Some(after);
                return SegmentVerdict::Dropped("tcp_out_of_window");
            }
            SegmentClass::RstOutOfWindow if self.settings.rst_sequence_check => {
                return SegmentVerdict::Dropped("tcp_rst_out_of_window");
            }
            SegmentClass::InWindow => true,
            SegmentClass::Relearned => {
                self.relearned += 1;
                true
            }
            SegmentClass::OutOfWindow => {
                self.ignored += 1;
                true
            }
            SegmentClass::Challenge | SegmentClass::RstOutOfWindow => {
                self.ignored += 1;
                before.is_handshake_segment(dir, segment)
            }
        };
        let may_refresh = match after.phase() {
            "time_wait" | "closed" => false,
            "half_closed" if self.settings.half_close_time_wait => !sent_fin,
            _ => true,
        };
        if phase_changed || (is_activity && may_refresh) {
            after.last_packet_ms = now;
        }
        self.session = Some(after);
        match after.state() {
            "reset" if self.settings.rst_invalidate => self.end_session("reset"),
            "closed" if self.settings.fin_invalidate => self.end_session("closed"),
            _ => {}
        }
        SegmentVerdict::Forwarded
    }

    /// Replaces an open connection's session if the responder accepts a new SYN of the initiator.
    fn track_reconnection(&mut self, segment: &ModelSegment, now: u64) {
        let Some(session) =
            self.session.as_mut().filter(|it| matches!(it.state(), "established" | "half_closed"))
        else {
            return;
        };
        let flags: u8 = segment.flags & (SYN | ACK | RST);
        if segment.from_client == session.is_client_initiated {
            if flags == SYN && segment.seq != session.directions[0].isn.unwrap_or(0) {
                session.reconnecting_syn = Some(*segment);
            }
        } else if let Some(syn) = session.reconnecting_syn.filter(|_| flags == SYN | ACK) {
            let mut replacement = ModelSession::new(syn.from_client, now);
            replacement.track(0, &syn, now);
            if ModelSession::acks_syn_of(&replacement.directions[0], segment) {
                self.end_session("superseded");
                self.session = Some(replacement);
            }
        }
    }

    /// Processes a segment that has no session, or that starts a new session in place of the old one.
    fn create_session(&mut self, segment: &ModelSegment, now: u64) -> SegmentVerdict {
        let pure_syn = segment.flags & (SYN | ACK | RST) == SYN;
        let may_pick_up = !self.settings.syn_check && segment.flags & ACK != 0 && segment.flags & RST == 0;
        if !pure_syn && !may_pick_up {
            return SegmentVerdict::Dropped("tcp_no_session");
        }
        if self.settings.strict_syn_check && segment.payload_len > 0 {
            return SegmentVerdict::Dropped("tcp_early_data");
        }
        if !segment.from_client && !self.settings.permits_both_directions {
            return SegmentVerdict::Dropped("policy_default");
        }
        if self.session.is_some() {
            self.end_session("superseded");
        }
        let mut session = ModelSession::new(segment.from_client, now);
        if session.track(0, segment, now) == SegmentClass::Relearned {
            self.relearned += 1;
        }
        self.session = Some(session);
        SegmentVerdict::Forwarded
    }
}
