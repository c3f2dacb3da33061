//! Per-peer state and timers (WireGuard paper, section 6).

use super::handshake_attempt::HandshakeAttempt;
use super::keys::{KeyRing, MAX_DATA_MESSAGE_LEN};
use super::load::COOKIE_LIFETIME_MS;
use super::macs::{Cookie, Mac1, MacKeys};
use super::record::{PeerRecord, Timestamp, UdpEndpoints};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{PresharedKey, WireGuardPeer};

/// A keepalive is sent if nothing else has been sent this long after a received packet (KEEPALIVE_TIMEOUT).
const KEEPALIVE_TIMEOUT_MS: u64 = 10_000;
/// Because of keepalives, a peer that is silent for this long after a packet to it is assumed to have lost
/// its keys. A peer that ignores initiations for this long is considered unreachable.
const KEEPALIVE_PLUS_REKEY_TIMEOUT_MS: u64 = 15_000;
/// If this side initiated the handshake and has only been receiving, it starts a new handshake when a message
/// arrives after the keys have reached this age.
const REKEY_AFTER_TIME_RECEIVING_MS: u64 = 165_000;
/// Maximum number of session indexes in a replicated record. They identify the keys that the peer may be
/// using.
pub(super) const MAX_REPLICATED_SESSION_INDEXES: usize = 4;

/// A peer's state as shown to operators.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The peer's configuration in the policy.
    pub settings: Arc<WireGuardPeer>,
    /// The source address of the peer's last authenticated data message or handshake response.
    pub endpoint: Option<SocketAddr>,
    /// True if this node has session keys for sending to the peer.
    pub is_connected: bool,
    /// Time of the latest handshake that this node completed with the peer, even if its keys are gone.
    pub latest_handshake: Option<Now>,
    /// `(packets, bytes)`: first received from the peer, then sent to it.
    pub rx_tx_packets_and_bytes: [(u64, u64); 2],
}

/// The actions that a peer's timers require.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct TimerActions {
    pub(super) start_handshake: bool,
    pub(super) send_keepalive: bool,
}

/// A rate limiter that allows one action per interval.
#[derive(Default)]
pub(super) struct Throttle(Option<Now>);

impl Throttle {
    /// Returns true at most once per `interval_ms`, and restarts the interval when it does.
    pub(super) fn try_acquire(&mut self, interval_ms: u64, now: Now) -> bool {
        let is_allowed = self.0.is_none_or(|last| now.ms_since(last) >= interval_ms);
        if is_allowed {
            self.0 = Some(now);
        }
        is_allowed
    }
}

pub(super) struct Peer {
    pub(super) settings: Arc<WireGuardPeer>,
    pub(super) keys: KeyRing,
    /// The local and remote addresses of the peer's last authenticated data message or handshake response,
    /// received by this node or another.
    pub(super) endpoints: Option<UdpEndpoints>,
    /// The resolved addresses of the peer's configured `endpoint`.
    pub(super) resolved_endpoints: Vec<UdpEndpoints>,
    /// Indexes of session keys that another node held, or that this node discarded when it became inactive.
    /// They are kept until the peer uses this node's new keys.
    pub(super) inherited_session_indexes: Vec<u32>,
    /// The indexes under which this peer is registered in `Device::peer_by_session_index`.
    pub(super) registered_session_indexes: Vec<u32>,
    /// The index under which this peer is registered in `Device::peers_by_remote_index`.
    pub(super) registered_remote_index: Option<u32>,
    /// The highest timestamp in any initiation accepted from the peer since `timestamp_reset_unix_ms`.
    pub(super) greatest_initiation_timestamp: Timestamp,
    pub(super) timestamp_reset_unix_ms: Option<u64>,
    pub(super) latest_handshake: Option<Now>,
    /// The write time of the peer's replicated record.
    pub(super) replicated_record_written_ms: u64,
    /// The local sequence number of the record's latest change.
    pub(super) record_change_seq: u64,
    pub(super) handshake_attempt: Option<HandshakeAttempt>,
    /// Time of the first initiation of the current handshake attempt.
    pub(super) initiation_unanswered_since: Option<Now>,
    /// Outgoing packets that wait for session keys.
    pub(super) staged_packets: Vec<Vec<u8>>,
    /// The time at which the tunnel came up, and the peer's address at that time.
    pub(super) tunnel_up_since_and_source: Option<(Now, SocketAddr)>,
    pub(super) rx_tx_packets_and_bytes: [(u64, u64); 2],
    /// Rate limit for handshake responses to the peer.
    pub(super) response_throttle: Throttle,
    /// Rate limit for keepalives in reply to messages that use keys from before a takeover.
    pub(super) pre_takeover_key_keepalive_throttle: Throttle,
    /// Rate limit for initiations to a new source address of such messages.
    pub(super) roaming_initiation_throttle: Throttle,
    /// Rate limit for ICMP errors to hosts that send to the peer while it is unreachable.
    pub(super) icmp_error_throttle: Throttle,
    mac_keys: MacKeys,
    /// The `mac1` of the last handshake message sent to the peer, needed to decrypt a cookie reply.
    last_sent_mac1: Option<Mac1>,
    last_received_cookie: Option<(Cookie, Now)>,
    last_sent_at: Now,
    last_received: Now,
    /// Time of the first packet received since the last transmission. Keepalives do not count.
    reply_owed_since: Option<Now>,
    /// Time of the first packet sent since the last reception. Keepalives do not count.
    reply_awaited_since: Option<Now>,
}

impl Peer {
    pub(super) fn new(settings: Arc<WireGuardPeer>) -> Peer {
        Peer {
            mac_keys: MacKeys::from_public_key(&settings.public_key),
            settings,
            keys: KeyRing::default(),
            endpoints: None,
            resolved_endpoints: Vec::new(),
            inherited_session_indexes: Vec::new(),
            registered_session_indexes: Vec::new(),
            registered_remote_index: None,
            greatest_initiation_timestamp: Timestamp::default(),
            timestamp_reset_unix_ms: None,
            latest_handshake: None,
            replicated_record_written_ms: 0,
            record_change_seq: 0,
            handshake_attempt: None,
            initiation_unanswered_since: None,
            staged_packets: Vec::new(),
            tunnel_up_since_and_source: None,
            rx_tx_packets_and_bytes: Default::default(),
            response_throttle: Throttle::default(),
            pre_takeover_key_keepalive_throttle: Throttle::default(),
            roaming_initiation_throttle: Throttle::default(),
            icmp_error_throttle: Throttle::default(),
            last_sent_mac1: None,
            last_received_cookie: None,
            last_sent_at: Now(0),
            last_received: Now(0),
            reply_owed_since: None,
            reply_awaited_since: None,
        }
    }

    /// Encrypts a packet, or a keepalive if `packet` is empty, and updates the timers. Returns the addresses
    /// to use and the data message, or `None` if there is no endpoint, there are no valid keys or the packet
    /// exceeds the MTU.
    #[inline]
    pub(super) fn encrypt<'o>(
        &mut self,
        packet: &[u8],
        now: Now,
        out: &'o mut [u8; MAX_DATA_MESSAGE_LEN],
    ) -> Option<(UdpEndpoints, &'o [u8])> {
        let encrypted =
            (self.endpoints?, self.keys.sending_keys(now)?.encrypt(packet, self.settings.mtu.into(), out)?);
        (self.last_sent_at, self.reply_owed_since) = (now, None);
        if !packet.is_empty() {
            self.reply_awaited_since.get_or_insert(now);
        }
        Some(encrypted)
    }

    /// Updates the timers and the endpoint after an authenticated message. Returns true if the addresses
    /// changed.
    #[inline]
    pub(super) fn on_authenticated_message(
        &mut self,
        endpoints: UdpEndpoints,
        has_packet: bool,
        now: Now,
    ) -> bool {
        (self.last_received, self.reply_awaited_since) = (now, None);
        if has_packet {
            self.reply_owed_since.get_or_insert(now);
        }
        self.endpoints.replace(endpoints) != Some(endpoints)
    }

    /// Writes the MACs into an outgoing handshake message, using the peer's cookie if it has not expired.
    pub(super) fn write_macs(&mut self, handshake: &mut [u8], now: Now) {
        let cookie = self
            .last_received_cookie
            .as_ref()
            .filter(|(_, received_at)| now.ms_since(*received_at) < COOKIE_LIFETIME_MS);
        self.last_sent_mac1 = Some(self.mac_keys.write_macs(handshake, cookie.map(|(cookie, _)| cookie)));
    }

    /// Stores the cookie from a cookie reply. Returns `Some(true)` if the cookie changed, and `None` if the
    /// reply does not match the last handshake message sent.
    pub(super) fn consume_cookie_reply(&mut self, reply: &[u8], now: Now) -> Option<bool> {
        let cookie = self.mac_keys.decrypt_cookie(reply, self.last_sent_mac1.as_ref()?)?;
        self.last_sent_mac1 = None;
        Some(self.last_received_cookie.replace((cookie, now)).is_none_or(|(before, _)| before != cookie))
    }

    /// Returns true if an initiation is possible: the preshared key, if there is one, is available (not
    /// `Hidden`), and the peer has a last known or configured endpoint.
    pub(super) fn can_initiate(&self) -> bool {
        self.settings.preshared_key != PresharedKey::Hidden
            && (self.endpoints.is_some() || self.settings.endpoint.is_some())
    }

    /// Returns true if a peer without keys is unreachable, so that queueing packets for it is pointless.
    pub(super) fn is_unreachable(&self, now: Now) -> bool {
        !self.can_initiate()
            || self
                .initiation_unanswered_since
                .is_some_and(|since| now.ms_since(since) >= KEEPALIVE_PLUS_REKEY_TIMEOUT_MS)
    }

    /// Returns the addresses for the next initiation. Retries rotate through the last known endpoint and the
    /// resolved addresses of the configured `endpoint`. An address to which the peer may have moved has
    /// priority.
    pub(super) fn next_initiation_endpoints(&self) -> Option<UdpEndpoints> {
        let attempt = self.handshake_attempt.as_ref()?;
        let resolved_endpoints =
            self.resolved_endpoints.iter().copied().filter(|resolved| Some(*resolved) != self.endpoints);
        let candidates: Vec<UdpEndpoints> = self.endpoints.into_iter().chain(resolved_endpoints).collect();
        let position = if attempt.is_takeover_fast_retry() {
            0
        } else {
            attempt.initiation_count.checked_rem(candidates.len()).unwrap_or(0)
        };
        attempt.endpoint_override.or(candidates.get(position).copied())
    }

    /// Checks the timers and returns the actions that are due. The timer for an unanswered packet
    /// (`reply_awaited_since`) is cleared when it fires.
    pub(super) fn poll_timers(&mut self, now: Now) -> TimerActions {
        let has_elapsed = |since: Option<Now>, ms: u64| since.is_some_and(|since| now.ms_since(since) >= ms);
        let persistent_keepalive_ms = u64::from(self.settings.keepalive_s) * 1_000;
        let Some(keys) = self.keys.current() else {
            (self.reply_owed_since, self.reply_awaited_since) = (None, None);
            return TimerActions { start_handshake: persistent_keepalive_ms > 0, send_keepalive: false };
        };
        let needs_rekey = keys.rekey_at.is_some_and(|at| {
            self.last_sent_at >= at
                || self.last_received.ms_since(keys.created_at) >= REKEY_AFTER_TIME_RECEIVING_MS
        });
        let is_silent = self
            .reply_awaited_since
            .take_if(|since| now.ms_since(*since) >= KEEPALIVE_PLUS_REKEY_TIMEOUT_MS)
            .is_some();
        let is_persistent_keepalive_due =
            persistent_keepalive_ms > 0 && has_elapsed(Some(self.last_sent_at), persistent_keepalive_ms);
        TimerActions {
            start_handshake: needs_rekey || is_silent,
            send_keepalive: is_persistent_keepalive_due
                || has_elapsed(self.reply_owed_since, KEEPALIVE_TIMEOUT_MS),
        }
    }

    /// Returns the receiver indexes that the peer's messages may carry: first the local keys', then the
    /// inherited ones.
    pub(super) fn receiver_indexes(&self) -> impl Iterator<Item = u32> {
        self.keys.receiver_indexes().chain(self.inherited_session_indexes.iter().copied())
    }

    pub(super) fn to_record(&self) -> PeerRecord {
        PeerRecord {
            public_key: self.settings.public_key,
            written_at_unix_ms: self.replicated_record_written_ms,
            endpoints: self.endpoints,
            receiver_indexes: self.receiver_indexes().take(MAX_REPLICATED_SESSION_INDEXES).collect(),
            latest_initiation_timestamp: self.greatest_initiation_timestamp,
            timestamp_reset_unix_ms: self.timestamp_reset_unix_ms,
        }
    }

    pub(super) fn status(&self) -> PeerStatus {
        PeerStatus {
            settings: self.settings.clone(),
            endpoint: self.endpoints.map(|endpoints| endpoints.remote),
            is_connected: self.keys.current().is_some(),
            latest_handshake: self.latest_handshake,
            rx_tx_packets_and_bytes: self.rx_tx_packets_and_bytes,
        }
    }
}
