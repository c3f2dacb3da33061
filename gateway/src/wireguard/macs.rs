//! The `mac1` and `mac2` fields of handshake messages, and the cookies that key `mac2` (WireGuard paper,
//! sections 5.4.4 and 5.4.7).

use super::message::{COOKIE_REPLY, Kind, TAG, index};
use blake2::digest::consts::U16;
use blake2::digest::{KeyInit, Mac};
use blake2::{Blake2s256, Blake2sMac, Digest};
use chacha20poly1305::{AeadInPlace, Tag, XChaCha20Poly1305, XNonce};
use std::net::{IpAddr, SocketAddr};
use tidegate_rules::PublicKey;

/// Proof that a sender can receive packets at its source address.
pub(super) type Cookie = [u8; TAG];
pub(super) type Mac1 = [u8; TAG];
/// Length in bytes of the nonce in a cookie reply. The nonce follows the message type and receiver index.
pub(super) const NONCE: usize = 24;

/// Returns a keyed BLAKE2s state that has absorbed `text`. The key must be at most 32 bytes long.
fn keyed<const N: usize>(key: &[u8; N], text: &[u8]) -> Blake2sMac<U16> {
    const { assert!(N <= 32) };
    let mac =
        <Blake2sMac<U16> as KeyInit>::new_from_slice(key).expect("BLAKE2s takes keys of up to 32 bytes");
    mac.chain_update(text)
}

fn mac<const N: usize>(key: &[u8; N], text: &[u8]) -> [u8; TAG] {
    keyed(key, text).finalize().into_bytes().into()
}

/// Returns true if `text` ends with a valid MAC of the preceding bytes. The comparison is constant-time.
fn ends_with_mac<const N: usize>(key: &[u8; N], text: &[u8]) -> bool {
    text.split_last_chunk::<TAG>().is_some_and(|(text, mac)| keyed(key, text).verify_slice(mac).is_ok())
}

/// Derives the cookie for a source address and port. The cookie is valid until the secret is rotated.
pub(super) fn cookie(secret: &[u8; 32], source: SocketAddr) -> Cookie {
    let mut text = [0; 18];
    let ip = match source.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    text[..16].copy_from_slice(&ip.octets());
    text[16..].copy_from_slice(&source.port().to_be_bytes());
    mac(secret, &text)
}

/// Returns true if the handshake message's `mac2` is valid for the cookie.
pub(super) fn has_mac2(handshake: &[u8], cookie: &Cookie) -> bool {
    ends_with_mac(cookie, handshake)
}

/// The `mac1` and cookie encryption keys, which anyone can derive from a public key. A valid `mac1` proves
/// that the sender knows the recipient's public key.
pub(super) struct MacKeys {
    mac1: [u8; 32],
    cookies: [u8; 32],
}

impl MacKeys {
    pub(super) fn of(owner: &PublicKey) -> MacKeys {
        let derive =
            |label: &[u8; 8]| Blake2s256::new_with_prefix(label).chain_update(owner.0).finalize().into();
        MacKeys { mac1: derive(b"mac1----"), cookies: derive(b"cookie--") }
    }

    /// Returns true if the handshake message's `mac1` is valid for this public key.
    pub(super) fn has_mac1(&self, handshake: &[u8]) -> bool {
        ends_with_mac(&self.mac1, &handshake[..handshake.len() - TAG])
    }

    /// Writes `mac1` and `mac2` into a handshake message addressed to this public key, and returns `mac1`.
    /// Without a cookie, `mac2` is zero.
    pub(super) fn finish(&self, handshake: &mut [u8], cookie: Option<&Cookie>) -> Mac1 {
        let (first, second) = (handshake.len() - 2 * TAG, handshake.len() - TAG);
        let mac1 = mac(&self.mac1, &handshake[..first]);
        handshake[first..second].copy_from_slice(&mac1);
        let mac2 = cookie.map_or([0; TAG], |cookie| mac(cookie, &handshake[..second]));
        handshake[second..].copy_from_slice(&mac2);
        mac1
    }

    /// Builds the cookie reply with which the owner of this public key asks the sender to retry `handshake`.
    pub(super) fn cookie_reply(
        &self,
        handshake: &[u8],
        mut cookie: Cookie,
        nonce: &[u8; NONCE],
    ) -> Option<[u8; COOKIE_REPLY]> {
        let mac1 = &handshake[handshake.len() - 2 * TAG..][..TAG];
        let tag =
            self.cipher().encrypt_in_place_detached(XNonce::from_slice(nonce), mac1, &mut cookie).ok()?;
        let mut reply = [0; COOKIE_REPLY];
        Kind::CookieReply.write(&[index(handshake, 0)], &mut reply);
        reply[8..32].copy_from_slice(nonce);
        reply[32..48].copy_from_slice(&cookie);
        reply[48..].copy_from_slice(&tag);
        Some(reply)
    }

    /// Decrypts the cookie in a cookie reply. Returns `None` unless the reply is authentic and belongs to the
    /// handshake message with this `mac1`.
    pub(super) fn cookie_in(&self, reply: &[u8], mac1: &Mac1) -> Option<Cookie> {
        let mut cookie: Cookie = reply.get(32..48)?.try_into().ok()?;
        let (nonce, tag) =
            (XNonce::from_slice(reply.get(8..32)?), Tag::from_slice(reply.get(48..COOKIE_REPLY)?));
        self.cipher().decrypt_in_place_detached(nonce, mac1, &mut cookie, tag).ok()?;
        Some(cookie)
    }

    fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new(&self.cookies.into())
    }
}
