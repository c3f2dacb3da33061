//! Derives the key for the cookies of SYN challenges from the CA key, which all firewall nodes have and
//! witnesses do not.

use super::{NodeKey, PkiError};

/// Derives a SipHash key from the first of the PEM keys, which is that of the active CA. Fails if that key
/// cannot be parsed.
pub(crate) fn derive_syn_cookie_key(ca_keys_pem: &str) -> Result<[u64; 2], PkiError> {
    let secret: [u8; 32] = NodeKey::from_pem(ca_keys_pem)?.derive_secret("SYN cookie");
    let (words, _): (&[[u8; 8]], &[u8]) = secret.as_chunks::<8>();
    Ok([u64::from_le_bytes(words[0]), u64::from_le_bytes(words[1])])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_depends_only_on_active_ca() {
        let (old, new) = (NodeKey::generate().unwrap().pem(), NodeKey::generate().unwrap().pem());
        let key = |pem: &str| derive_syn_cookie_key(pem).unwrap();
        assert_eq!(key(&(new.clone() + &old)), key(&new));
        assert_ne!(key(&new), key(&old));
        assert!(derive_syn_cookie_key("").is_err());
    }
}
