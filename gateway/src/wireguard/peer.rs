//! One peer, and its timers (section 6).

use super::call::Call;
use super::keys::{KeyRing, SEALED_MAX};
use super::load::COOKIE_MS;
use super::macs::{Cookie, Mac1, MacKeys};
use super::record::{Ends, PeerRecord, Timestamp};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{PresharedKey, WireGuardPeer};

/// A packet that nothing answers is answered by a keepalive after this.
const KEEPALIVE_MS: u64 = 10_000;
/// So a peer that says nothing for this long has lost its keys; and one that does not answer calls is gone.
const SILENCE_MS: u64 = 15_000;
/// An initiator that only receives renews keys of this age.
const RENEW_AT_LAST_MS: u64 = 165_000;
/// Indexes in a record: those of the keys that a peer may be using.
pub(super) const INDEXES_MAX: usize = 4;

/// A peer as operators see it.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// What the policy says of it.
    pub settings: Arc<WireGuardPeer>,
    /// Where it was heard from last.
    pub endpoint: Option<SocketAddr>,
    /// When the keys in use were made; `None`: it has no tunnel here.
    pub handshake: Option<Now>,
    /// Packets and bytes from it, and to it.
    pub traffic: [(u64, u64); 2],
}

/// What a peer's timers ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Due {
    pub(super) call: bool,
    pub(super) keepalive: bool,
}

/// Something that happens at most once in a while.
#[derive(Default)]
pub(super) struct Seldom(Option<Now>);

impl Seldom {
    /// Whether it may now; then it does.
    pub(super) fn may(&mut self, every_ms: u64, now: Now) -> bool {
        let may = self.0.is_none_or(|last| now.since(last) >= every_ms);
        if may {
            self.0 = Some(now);
        }
        may
    }
}

pub(super) struct Peer {
    pub(super) settings: Arc<WireGuardPeer>,
    pub(super) keys: KeyRing,
    /// Of its last authentic message, here or at another node.
    pub(super) ends: Option<Ends>,
    /// Where its `endpoint` is.
    pub(super) places: Vec<Ends>,
    /// Indexes of keys that another node had, until the peer uses ours.
    pub(super) inherited: Vec<u32>,
    /// The indexes that the device finds it by.
    pub(super) listed: Vec<u32>,
    /// The highest of its initiations.
    pub(super) timestamp: Timestamp,
    /// When its record was written, and the number of that change.
    pub(super) written_ms: u64,
    pub(super) change: u64,
    pub(super) call: Option<Call>,
    /// Since when calls have come to nothing.
    pub(super) unanswered_since: Option<Now>,
    /// Packets that wait for keys.
    pub(super) staged: Vec<Vec<u8>>,
    /// Since when it has a tunnel, and from where.
    pub(super) up: Option<(Now, SocketAddr)>,
    pub(super) traffic: [(u64, u64); 2],
    /// Answers to its initiations.
    pub(super) responses: Seldom,
    /// Answers to messages with inherited indexes: keepalives, and calls to where they came from.
    pub(super) reminders: Seldom,
    pub(super) moves: Seldom,
    /// Answers to those who send to it while it is gone.
    pub(super) errors: Seldom,
    macs: MacKeys,
    /// Of the last handshake that it was sent.
    mac1: Option<Mac1>,
    cookie: Option<(Cookie, Now)>,
    last_sent: Now,
    last_heard: Now,
    /// Since when a packet of it is not answered, and one to it.
    owed_since: Option<Now>,
    awaited_since: Option<Now>,
}

impl Peer {
    pub(super) fn new(settings: Arc<WireGuardPeer>) -> Peer {
        Peer {
            macs: MacKeys::of(&settings.public_key),
            settings,
            keys: KeyRing::default(),
            ends: None,
            places: Vec::new(),
            inherited: Vec::new(),
            listed: Vec::new(),
            timestamp: Timestamp::default(),
            written_ms: 0,
            change: 0,
            call: None,
            unanswered_since: None,
            staged: Vec::new(),
            up: None,
            traffic: Default::default(),
            responses: Seldom::default(),
            reminders: Seldom::default(),
            moves: Seldom::default(),
            errors: Seldom::default(),
            mac1: None,
            cookie: None,
            last_sent: Now(0),
            last_heard: Now(0),
            owed_since: None,
            awaited_since: None,
        }
    }

    /// The data message of a packet, or of none as a keepalive, and where it goes. `None`: there are no keys, or it is too long.
    #[inline]
    pub(super) fn seal<'o>(
        &mut self,
        packet: &[u8],
        now: Now,
        out: &'o mut [u8; SEALED_MAX],
    ) -> Option<(Ends, &'o [u8])> {
        let sealed = (self.ends?, self.keys.sending(now)?.seal(packet, self.settings.mtu.into(), out)?);
        (self.last_sent, self.owed_since) = (now, None);
        if !packet.is_empty() {
            self.awaited_since.get_or_insert(now);
        }
        Some(sealed)
    }

    /// An authentic message has come; `true`: by other ends than the last one.
    #[inline]
    pub(super) fn heard(&mut self, ends: Ends, has_packet: bool, now: Now) -> bool {
        (self.last_heard, self.awaited_since) = (now, None);
        if has_packet {
            self.owed_since.get_or_insert(now);
        }
        self.ends.replace(ends) != Some(ends)
    }

    /// Fills in the MACs of a handshake to it.
    pub(super) fn finish(&mut self, handshake: &mut [u8], now: Now) {
        let cookie = self.cookie.as_ref().filter(|(_, got)| now.since(*got) < COOKIE_MS);
        self.mac1 = Some(self.macs.finish(handshake, cookie.map(|(cookie, _)| cookie)));
    }

    /// Takes its cookie reply. `None`: it answers nothing of ours; `true`: the cookie is a new one.
    pub(super) fn take_cookie(&mut self, reply: &[u8], now: Now) -> Option<bool> {
        let cookie = self.macs.cookie_in(reply, self.mac1.as_ref()?)?;
        self.mac1 = None;
        Some(self.cookie.replace((cookie, now)).is_none_or(|(before, _)| before != cookie))
    }

    /// Whether a call could ever reach it.
    pub(super) fn can_be_called(&self) -> bool {
        self.settings.preshared_key != PresharedKey::Hidden
            && (self.ends.is_some() || self.settings.endpoint.is_some())
    }

    /// Of one without keys: whether a packet would wait for them in vain.
    pub(super) fn is_gone(&self, now: Now) -> bool {
        !self.can_be_called() || self.unanswered_since.is_some_and(|since| now.since(since) >= SILENCE_MS)
    }

    /// Where the next initiation goes: to where it was and to its `endpoint` in turn.
    pub(super) fn way_to_call(&self) -> Option<Ends> {
        let call = self.call.as_ref()?;
        let places = self.places.iter().copied().filter(|place| Some(*place) != self.ends);
        let all: Vec<Ends> = self.ends.into_iter().chain(places).collect();
        let turn = if call.is_hasty() { 0 } else { call.tries.checked_rem(all.len()).unwrap_or(0) };
        call.moved_to.or(all.get(turn).copied())
    }

    /// What its timers ask for now.
    pub(super) fn due(&mut self, now: Now) -> Due {
        let is_over = |since: Option<Now>, ms: u64| since.is_some_and(|since| now.since(since) >= ms);
        let keepalive_ms = u64::from(self.settings.keepalive_s) * 1_000;
        let Some(keys) = self.keys.current() else {
            (self.owed_since, self.awaited_since) = (None, None);
            return Due { call: keepalive_ms > 0, keepalive: false };
        };
        let is_old = keys
            .renew_at
            .is_some_and(|at| self.last_sent >= at || self.last_heard.since(keys.born) >= RENEW_AT_LAST_MS);
        let is_silent = self.awaited_since.take_if(|since| now.since(*since) >= SILENCE_MS).is_some();
        let is_kept_alive = keepalive_ms > 0 && is_over(Some(self.last_sent), keepalive_ms);
        Due { call: is_old || is_silent, keepalive: is_kept_alive || is_over(self.owed_since, KEEPALIVE_MS) }
    }

    /// Those that its messages may name.
    pub(super) fn indexes(&self) -> impl Iterator<Item = u32> {
        self.keys.indexes().chain(self.inherited.iter().copied())
    }

    pub(super) fn record(&self) -> PeerRecord {
        PeerRecord {
            key: self.settings.public_key,
            written_ms: self.written_ms,
            ends: self.ends,
            indexes: self.indexes().take(INDEXES_MAX).collect(),
            timestamp: self.timestamp,
        }
    }

    pub(super) fn status(&self) -> PeerStatus {
        PeerStatus {
            settings: self.settings.clone(),
            endpoint: self.ends.map(|ends| ends.remote),
            handshake: self.keys.current().map(|keys| keys.born),
            traffic: self.traffic,
        }
    }
}
