//! Session keys, and the encryption and decryption of data messages (WireGuard paper, sections 5.4.5 and
//! 5.4.6).

use super::message::{DATA_HEADER_LEN, MessageType, TAG_LEN};
use super::noise::TransportKeys;
use super::replay::ReplayWindow;
use crate::drops::TunnelDropReason;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tidegate_dataplane::time::Now;
use tidegate_rules::PEER_MTU_MAX;

/// Keys expire at this age (REJECT_AFTER_TIME, section 6.1). No sender can reach 2^60 messages in that time,
/// so the message counters need no limit.
const REJECT_AFTER_TIME_MS: u64 = 180_000;
/// Payloads are padded to a multiple of this many bytes.
const PADDING_MULTIPLE: usize = 16;
/// Maximum length of an outgoing data message, in bytes.
pub(super) const MAX_DATA_MESSAGE_LEN: usize = DATA_HEADER_LEN + PEER_MTU_MAX as usize + TAG_LEN;

/// The session keys derived from one handshake.
pub(super) struct SessionKeys {
    /// The receiver index by which incoming messages select these keys.
    pub(super) local_index: u32,
    /// The receiver index in outgoing messages.
    pub(super) remote_index: u32,
    pub(super) created_at: Now,
    /// Sending at or after this time triggers a rekey. `None` if this side was the responder.
    pub(super) rekey_at: Option<Now>,
    sending_counter: u64,
    replay_window: ReplayWindow,
    sending_key: LessSafeKey,
    receiving_key: LessSafeKey,
}

fn nonce_from_counter(counter: [u8; 8]) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter);
    Nonce::assume_unique_for_key(nonce)
}

fn cipher_key(bytes: &[u8; 32]) -> Option<LessSafeKey> {
    UnboundKey::new(&CHACHA20_POLY1305, bytes).ok().map(LessSafeKey::new)
}

impl Drop for SessionKeys {
    /// Overwrites both keys in place, because `ring` offers no way to erase a key.
    fn drop(&mut self) {
        for key in [&mut self.sending_key, &mut self.receiving_key] {
            if let Some(zero_key) = cipher_key(&[0; 32]) {
                *key = zero_key;
            }
            // The compiler would otherwise remove a write to memory that is about to be freed.
            std::hint::black_box(key);
        }
    }
}

impl SessionKeys {
    pub(super) fn new(
        transport_keys: &TransportKeys,
        [local_index, remote_index]: [u32; 2],
        created_at: Now,
        rekey_at: Option<Now>,
    ) -> Option<Box<SessionKeys>> {
        let sending_key: LessSafeKey = cipher_key(&transport_keys.sending_key.0)?;
        let receiving_key: LessSafeKey = cipher_key(&transport_keys.receiving_key.0)?;
        let replay_window = ReplayWindow::default();
        Some(Box::new(SessionKeys {
            local_index,
            remote_index,
            created_at,
            rekey_at,
            sending_counter: 0,
            replay_window,
            sending_key,
            receiving_key,
        }))
    }

    #[inline]
    pub(super) fn is_unexpired(&self, now: Now) -> bool {
        now.ms_since(self.created_at) < REJECT_AFTER_TIME_MS
    }

    /// Pads and encrypts a packet into a data message in `out`. Returns `None` if the packet is longer than
    /// `mtu`.
    #[inline]
    pub(super) fn encrypt<'o>(
        &mut self,
        packet: &[u8],
        mtu: usize,
        out: &'o mut [u8; MAX_DATA_MESSAGE_LEN],
    ) -> Option<&'o [u8]> {
        let padded_len = packet.len().next_multiple_of(PADDING_MULTIPLE).min(mtu);
        let message =
            out.get_mut(..DATA_HEADER_LEN + padded_len + TAG_LEN).filter(|_| packet.len() <= padded_len)?;
        let counter = self.sending_counter.to_le_bytes();
        self.sending_counter += 1;
        MessageType::TransportData.write_header(&[self.remote_index], message);
        message[8..DATA_HEADER_LEN].copy_from_slice(&counter);
        let (payload, tag) = message[DATA_HEADER_LEN..].split_at_mut(padded_len);
        payload[..packet.len()].copy_from_slice(packet);
        payload[packet.len()..].fill(0);
        tag.copy_from_slice(
            self.sending_key
                .seal_in_place_separate_tag(nonce_from_counter(counter), Aad::empty(), payload)
                .ok()?
                .as_ref(),
        );
        Some(message)
    }

    /// Decrypts a data message in place and checks it against the replay window. Returns the payload,
    /// including padding.
    #[inline]
    pub(super) fn decrypt<'m>(&mut self, message: &'m mut [u8]) -> Result<&'m mut [u8], TunnelDropReason> {
        let (header, ciphertext) =
            message.split_first_chunk_mut::<DATA_HEADER_LEN>().ok_or(TunnelDropReason::Malformed)?;
        let counter = *header.last_chunk().ok_or(TunnelDropReason::Malformed)?;
        let decrypted =
            self.receiving_key.open_in_place(nonce_from_counter(counter), Aad::empty(), ciphertext);
        let payload = decrypted.map_err(|_| TunnelDropReason::AuthenticationFailed)?;
        if self.replay_window.check_and_update(u64::from_le_bytes(counter)) {
            Ok(payload)
        } else {
            Err(TunnelDropReason::Replayed)
        }
    }
}

/// The current, previous and next session keys of a peer (section 6.3).
#[derive(Default)]
pub(super) struct KeyRing {
    /// The keys used for sending.
    current: Option<Box<SessionKeys>>,
    /// Kept for messages that are still in flight.
    previous: Option<Box<SessionKeys>>,
    /// Keys from a handshake in which this side was the responder. They are unconfirmed until the peer sends
    /// a message with them.
    next: Option<Box<SessionKeys>>,
}

impl KeyRing {
    /// Returns the current keys, unless they have expired.
    #[inline]
    pub(super) fn sending_keys(&mut self, now: Now) -> Option<&mut SessionKeys> {
        self.current.as_deref_mut().filter(|keys| keys.is_unexpired(now))
    }

    pub(super) fn current(&self) -> Option<&SessionKeys> {
        self.current.as_deref()
    }

    /// Returns the unexpired keys with the given receiver index.
    #[inline]
    pub(super) fn find_by_receiver_index(
        &mut self,
        receiver_index: u32,
        now: Now,
    ) -> Option<&mut SessionKeys> {
        let slots = [&mut self.current, &mut self.previous, &mut self.next];
        slots
            .into_iter()
            .filter_map(|keys| keys.as_deref_mut())
            .find(|keys| keys.local_index == receiver_index && keys.is_unexpired(now))
    }

    pub(super) fn receiver_indexes(&self) -> impl Iterator<Item = u32> {
        [&self.current, &self.next, &self.previous].into_iter().flatten().map(|keys| keys.local_index)
    }

    /// Installs the keys from a handshake that this side initiated. If both sides initiated at once, the peer
    /// sends with the keys from its own initiation, so `next` is kept as `previous`.
    pub(super) fn install_as_initiator(&mut self, keys: Box<SessionKeys>) {
        let old_current = self.current.replace(keys);
        self.previous = self.next.take().or(old_current);
    }

    /// Stores the unconfirmed keys from a handshake that the peer initiated.
    pub(super) fn install_as_responder(&mut self, keys: Box<SessionKeys>) {
        self.next = Some(keys);
    }

    /// Promotes `next` to `current` if an authenticated message used its index. Returns true if the keys were
    /// promoted.
    #[inline]
    pub(super) fn promote_next_keys_if_used(&mut self, receiver_index: u32) -> bool {
        let Some(next) = self.next.take_if(|next| next.local_index == receiver_index) else { return false };
        self.previous = self.current.replace(next);
        true
    }

    /// Discards expired keys. Returns true if there were any.
    pub(super) fn discard_expired(&mut self, now: Now) -> bool {
        let slots = [&mut self.current, &mut self.previous, &mut self.next];
        slots.map(|keys| keys.take_if(|keys| !keys.is_unexpired(now)).is_some()).contains(&true)
    }
}
