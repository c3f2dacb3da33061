//! Session keys, and the encryption and decryption of data messages (WireGuard paper, sections 5.4.5 and
//! 5.4.6).

use super::message::{DATA_HEAD, Kind, TAG};
use super::noise::Agreed;
use super::replay::ReplayWindow;
use crate::drops::TunnelDrop;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use tidegate_dataplane::time::Now;
use tidegate_rules::PEER_MTU_MAX;

/// Keys expire at this age (REJECT_AFTER_TIME, section 6.1). No sender can reach 2^60 messages in that time,
/// so the message counters need no limit.
const REJECT_AFTER_MS: u64 = 180_000;
/// Payloads are padded to a multiple of this many bytes.
const PADDING: usize = 16;
/// Maximum length of an outgoing data message, in bytes.
pub(super) const SEALED_MAX: usize = DATA_HEAD + PEER_MTU_MAX as usize + TAG;

/// The session keys derived from one handshake.
pub(super) struct Keys {
    /// The receiver index by which incoming messages select these keys.
    pub(super) index: u32,
    remote_index: u32,
    pub(super) born: Now,
    /// Sending at or after this time triggers a rekey. `None` if this side was the responder.
    pub(super) renew_at: Option<Now>,
    sent: u64,
    window: ReplayWindow,
    sending: LessSafeKey,
    receiving: LessSafeKey,
}

fn nonce(counter: [u8; 8]) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&counter);
    Nonce::assume_unique_for_key(nonce)
}

impl Keys {
    pub(super) fn new(
        agreed: &Agreed,
        [index, remote_index]: [u32; 2],
        born: Now,
        renew_at: Option<Now>,
    ) -> Option<Box<Keys>> {
        let key = |bytes: &[u8; 32]| UnboundKey::new(&CHACHA20_POLY1305, bytes).ok().map(LessSafeKey::new);
        let (sending, receiving) = (key(&agreed.sending)?, key(&agreed.receiving)?);
        let window = ReplayWindow::default();
        Some(Box::new(Keys { index, remote_index, born, renew_at, sent: 0, window, sending, receiving }))
    }

    #[inline]
    pub(super) fn is_good(&self, now: Now) -> bool {
        now.since(self.born) < REJECT_AFTER_MS
    }

    /// Pads and encrypts a packet into a data message in `out`. Returns `None` if the packet is longer than
    /// `mtu`.
    #[inline]
    pub(super) fn seal<'o>(
        &mut self,
        packet: &[u8],
        mtu: usize,
        out: &'o mut [u8; SEALED_MAX],
    ) -> Option<&'o [u8]> {
        let padded = packet.len().next_multiple_of(PADDING).min(mtu);
        let message = out.get_mut(..DATA_HEAD + padded + TAG).filter(|_| packet.len() <= padded)?;
        let counter = self.sent.to_le_bytes();
        self.sent += 1;
        Kind::Data.write(&[self.remote_index], message);
        message[8..DATA_HEAD].copy_from_slice(&counter);
        let (payload, tag) = message[DATA_HEAD..].split_at_mut(padded);
        payload[..packet.len()].copy_from_slice(packet);
        payload[packet.len()..].fill(0);
        tag.copy_from_slice(
            self.sending.seal_in_place_separate_tag(nonce(counter), Aad::empty(), payload).ok()?.as_ref(),
        );
        Some(message)
    }

    /// Decrypts a data message in place and checks it against the replay window. Returns the payload,
    /// including padding.
    #[inline]
    pub(super) fn open<'m>(&mut self, message: &'m mut [u8]) -> Result<&'m [u8], TunnelDrop> {
        let (head, sealed) = message.split_first_chunk_mut::<DATA_HEAD>().ok_or(TunnelDrop::Malformed)?;
        let counter = *head.last_chunk().ok_or(TunnelDrop::Malformed)?;
        let opened = self.receiving.open_in_place(nonce(counter), Aad::empty(), sealed);
        let payload = opened.map_err(|_| TunnelDrop::Unauthentic)?;
        if self.window.admit(u64::from_le_bytes(counter)) { Ok(payload) } else { Err(TunnelDrop::Replayed) }
    }
}

/// The current, previous and next session keys of a peer (section 6.3).
#[derive(Default)]
pub(super) struct KeyRing {
    /// The keys used for sending.
    current: Option<Box<Keys>>,
    /// Kept for messages that are still in flight.
    previous: Option<Box<Keys>>,
    /// Keys from a handshake in which this side was the responder. They are unconfirmed until the peer sends
    /// a message with them.
    next: Option<Box<Keys>>,
}

impl KeyRing {
    /// Returns the current keys, unless they have expired.
    #[inline]
    pub(super) fn sending(&mut self, now: Now) -> Option<&mut Keys> {
        self.current.as_deref_mut().filter(|keys| keys.is_good(now))
    }

    pub(super) fn current(&self) -> Option<&Keys> {
        self.current.as_deref()
    }

    /// Returns the unexpired keys with the given receiver index.
    #[inline]
    pub(super) fn named(&mut self, index: u32, now: Now) -> Option<&mut Keys> {
        let all = [&mut self.current, &mut self.previous, &mut self.next];
        all.into_iter()
            .filter_map(|keys| keys.as_deref_mut())
            .find(|keys| keys.index == index && keys.is_good(now))
    }

    pub(super) fn indexes(&self) -> impl Iterator<Item = u32> {
        [&self.current, &self.next, &self.previous].into_iter().flatten().map(|keys| keys.index)
    }

    /// Installs the keys from a handshake that this side initiated. If both sides initiated at once, the peer
    /// sends with the keys from its own initiation, so `next` is kept as `previous`.
    pub(super) fn initiated(&mut self, keys: Box<Keys>) {
        let before = self.current.replace(keys);
        self.previous = self.next.take().or(before);
    }

    /// Stores the unconfirmed keys from a handshake that the peer initiated.
    pub(super) fn responded(&mut self, keys: Box<Keys>) {
        self.next = Some(keys);
    }

    /// Promotes `next` to `current` if an authenticated message used its index. Returns true if the keys were
    /// promoted.
    #[inline]
    pub(super) fn confirm(&mut self, index: u32) -> bool {
        let Some(next) = self.next.take_if(|next| next.index == index) else { return false };
        self.previous = self.current.replace(next);
        true
    }

    /// Discards expired keys. Returns true if there were any.
    pub(super) fn expire(&mut self, now: Now) -> bool {
        let all = [&mut self.current, &mut self.previous, &mut self.next];
        all.map(|keys| keys.take_if(|keys| !keys.is_good(now)).is_some()).contains(&true)
    }
}
