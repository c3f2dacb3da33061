//! Encrypts secrets in the Raft log so that witnesses cannot read them. The key is derived from the CA key,
//! which only firewall nodes have. Keys derived from earlier CAs can still decrypt.
//!
//! Encryption is deterministic, because the nonce is an HMAC of the secret. All firewall nodes therefore
//! produce the same ciphertext, and an unchanged policy is recognised as unchanged.

use super::{NodeKey, PkiError};
use data_encoding::BASE64URL_NOPAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;

/// Encrypts and decrypts secrets. Not available on witnesses.
pub struct SecretSealer {
    /// One key per CA, newest first.
    keys: Vec<SecretEncryptionKey>,
}

struct SecretEncryptionKey {
    cipher: LessSafeKey,
    nonce_key: hmac::Key,
}

impl std::fmt::Debug for SecretSealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sealer")
    }
}

impl SecretSealer {
    /// Derives the encryption keys from the PEM keys of the current and all earlier CAs, newest first. Fails
    /// if a key cannot be parsed.
    pub fn new(ca_keys_pem: &str) -> Result<SecretSealer, PkiError> {
        let keys = NodeKey::all_from_pem(ca_keys_pem)?;
        Ok(SecretSealer { keys: keys.iter().filter_map(SecretEncryptionKey::derive).collect() })
    }

    /// Encrypts `secret` with the newest key and returns it in base64url. Returns `None` if there is no key.
    pub fn seal(&self, secret: &str) -> Option<String> {
        let key = self.keys.first()?;
        let tag = hmac::sign(&key.nonce_key, secret.as_bytes());
        let nonce: [u8; NONCE_LEN] = *tag.as_ref().first_chunk()?;
        let mut bytes = secret.as_bytes().to_vec();
        key.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut bytes)
            .ok()?;
        Some(BASE64URL_NOPAD.encode(&[&nonce[..], &bytes].concat()))
    }

    /// Decrypts the output of [`Self::seal`]. Returns `None` if the data was modified or was encrypted with
    /// another cluster's key.
    pub fn unseal(&self, sealed: &str) -> Option<String> {
        let bytes = BASE64URL_NOPAD.decode(sealed.as_bytes()).ok()?;
        let (nonce, body) = bytes.split_first_chunk::<NONCE_LEN>()?;
        self.keys.iter().find_map(|key| {
            let mut body = body.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let secret = key.cipher.open_in_place(nonce, Aad::empty(), &mut body).ok()?;
            String::from_utf8(secret.to_vec()).ok()
        })
    }
}

impl SecretEncryptionKey {
    fn derive(ca_key: &NodeKey) -> Option<SecretEncryptionKey> {
        let cipher = UnboundKey::new(&CHACHA20_POLY1305, &ca_key.derive_secret("seal")).ok()?;
        let nonce_key = hmac::Key::new(hmac::HMAC_SHA256, &ca_key.derive_secret("nonce of a seal"));
        Some(SecretEncryptionKey { cipher: LessSafeKey::new(cipher), nonce_key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealing_is_deterministic_and_key_specific() {
        // With a random nonce, every apply would produce a different policy. Without the old keys, the
        // secrets in the policy could not be decrypted after a CA change.
        let (old, new) = (NodeKey::generate().unwrap().pem(), NodeKey::generate().unwrap().pem());
        let (before, after) =
            (SecretSealer::new(&old).unwrap(), SecretSealer::new(&(new.clone() + &old)).unwrap());
        let sealed = before.seal("secret").unwrap();
        assert_eq!(before.seal("secret").unwrap(), sealed);
        assert_ne!(before.seal("other").unwrap(), sealed);
        assert_ne!(after.seal("secret").unwrap(), sealed);
        assert_eq!(after.unseal(&sealed).as_deref(), Some("secret"));
        assert_eq!(SecretSealer::new(&new).unwrap().unseal(&sealed), None);
        for damaged in ["", "x", &sealed[1..], &sealed[..sealed.len() - 2]] {
            assert_eq!(before.unseal(damaged), None, "{damaged}");
        }
    }
}
