//! Per-peer state and timers (WireGuard paper, section 6).

use super::call::Call;
use super::keys::{KeyRing, SEALED_MAX};
use super::load::COOKIE_MS;
use super::macs::{Cookie, Mac1, MacKeys};
use super::record::{Ends, PeerRecord, Timestamp};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{PresharedKey, WireGuardPeer};

/// A keepalive is sent if nothing else has been sent this long after a received packet (KEEPALIVE_TIMEOUT).
const KEEPALIVE_MS: u64 = 10_000;
/// Because of keepalives, a peer that is silent for this long after a packet to it is assumed to have lost
/// its keys. A peer that ignores initiations for this long is considered unreachable.
const SILENCE_MS: u64 = 15_000;
/// If this side initiated the handshake and has only been receiving, it starts a new handshake when a message
/// arrives after the keys have reached this age.
const RENEW_AT_LAST_MS: u64 = 165_000;
/// Maximum number of session indexes in a replicated record. They identify the keys that the peer may be
/// using.
pub(super) const INDEXES_MAX: usize = 4;

/// A peer's state as shown to operators.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The peer's configuration in the policy.
    pub settings: Arc<WireGuardPeer>,
    /// The source address of the peer's last authenticated data message or handshake response.
    pub endpoint: Option<SocketAddr>,
    /// Creation time of the current keys, or `None` if the peer has no tunnel on this node.
    pub handshake: Option<Now>,
    /// `(packets, bytes)`: first received from the peer, then sent to it.
    pub traffic: [(u64, u64); 2],
}

/// The actions that a peer's timers require: starting a handshake (`call`) or sending a keepalive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Due {
    pub(super) call: bool,
    pub(super) keepalive: bool,
}

/// A rate limiter that allows one action per interval.
#[derive(Default)]
pub(super) struct Seldom(Option<Now>);

impl Seldom {
    /// Returns true at most once per `every_ms`, and restarts the interval when it does.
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
    /// The local and remote addresses of the peer's last authenticated data message or handshake response,
    /// received by this node or another.
    pub(super) ends: Option<Ends>,
    /// The resolved addresses of the peer's configured `endpoint`.
    pub(super) places: Vec<Ends>,
    /// Indexes of session keys that another node held, or that this node discarded when it became inactive.
    /// They are kept until the peer uses this node's new keys.
    pub(super) inherited: Vec<u32>,
    /// The indexes under which this peer is registered in `Device::by_index`.
    pub(super) listed: Vec<u32>,
    /// The highest timestamp in any initiation accepted from the peer.
    pub(super) timestamp: Timestamp,
    /// The write time of the peer's replicated record. `change` is the local sequence number of its latest
    /// change.
    pub(super) written_ms: u64,
    pub(super) change: u64,
    pub(super) call: Option<Call>,
    /// Time of the first initiation that has not been followed by a successful handshake.
    pub(super) unanswered_since: Option<Now>,
    /// Outgoing packets that wait for session keys.
    pub(super) staged: Vec<Vec<u8>>,
    /// The time at which the tunnel came up, and the peer's address at that time.
    pub(super) up: Option<(Now, SocketAddr)>,
    pub(super) traffic: [(u64, u64); 2],
    /// Rate limit for handshake responses to the peer.
    pub(super) responses: Seldom,
    /// Rate limits for reactions to messages that use keys from before a takeover: keepalives (`reminders`),
    /// and initiations to the messages' source address (`moves`).
    pub(super) reminders: Seldom,
    pub(super) moves: Seldom,
    /// Rate limit for ICMP errors to hosts that send to the peer while it is unreachable.
    pub(super) errors: Seldom,
    macs: MacKeys,
    /// The `mac1` of the last handshake message sent to the peer, needed to decrypt a cookie reply.
    mac1: Option<Mac1>,
    cookie: Option<(Cookie, Now)>,
    last_sent: Now,
    last_heard: Now,
    /// Time of the first packet received since the last transmission (`owed_since`), and of the first packet
    /// sent since the last reception (`awaited_since`). Keepalives start neither timer.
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

    /// Encrypts a packet, or a keepalive if `packet` is empty, and updates the timers. Returns the addresses
    /// to use and the data message, or `None` if there is no endpoint, there are no valid keys or the packet
    /// exceeds the MTU.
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

    /// Updates the timers and the endpoint after an authenticated message. Returns true if the addresses
    /// changed.
    #[inline]
    pub(super) fn heard(&mut self, ends: Ends, has_packet: bool, now: Now) -> bool {
        (self.last_heard, self.awaited_since) = (now, None);
        if has_packet {
            self.owed_since.get_or_insert(now);
        }
        self.ends.replace(ends) != Some(ends)
    }

    /// Writes the MACs into an outgoing handshake message, using the peer's cookie if it has not expired.
    pub(super) fn finish(&mut self, handshake: &mut [u8], now: Now) {
        let cookie = self.cookie.as_ref().filter(|(_, got)| now.since(*got) < COOKIE_MS);
        self.mac1 = Some(self.macs.finish(handshake, cookie.map(|(cookie, _)| cookie)));
    }

    /// Stores the cookie from a cookie reply. Returns `Some(true)` if the cookie changed, and `None` if the
    /// reply does not match the last handshake message sent.
    pub(super) fn take_cookie(&mut self, reply: &[u8], now: Now) -> Option<bool> {
        let cookie = self.macs.cookie_in(reply, self.mac1.as_ref()?)?;
        self.mac1 = None;
        Some(self.cookie.replace((cookie, now)).is_none_or(|(before, _)| before != cookie))
    }

    /// Returns true if an initiation is possible: the preshared key, if there is one, is available (not
    /// `Hidden`), and the peer has a last known or configured endpoint.
    pub(super) fn can_be_called(&self) -> bool {
        self.settings.preshared_key != PresharedKey::Hidden
            && (self.ends.is_some() || self.settings.endpoint.is_some())
    }

    /// Returns true if a peer without keys is unreachable, so that queueing packets for it is pointless.
    pub(super) fn is_gone(&self, now: Now) -> bool {
        !self.can_be_called() || self.unanswered_since.is_some_and(|since| now.since(since) >= SILENCE_MS)
    }

    /// Returns the addresses for the next initiation. Retries rotate through the last known endpoint and the
    /// resolved addresses of the configured `endpoint`. An address to which the peer may have moved has
    /// priority.
    pub(super) fn way_to_call(&self) -> Option<Ends> {
        let call = self.call.as_ref()?;
        let places = self.places.iter().copied().filter(|place| Some(*place) != self.ends);
        let all: Vec<Ends> = self.ends.into_iter().chain(places).collect();
        let turn = if call.is_hasty() { 0 } else { call.tries.checked_rem(all.len()).unwrap_or(0) };
        call.moved_to.or(all.get(turn).copied())
    }

    /// Checks the timers and returns the actions that are due. The timer for an unanswered packet
    /// (`awaited_since`) is cleared when it fires.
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

    /// Returns the receiver indexes that the peer's messages may carry: first the local keys', then the
    /// inherited ones.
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
