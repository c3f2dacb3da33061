//! The Noise handshake (WireGuard paper, sections 5.4.2 and 5.4.3), implemented by `snow`. This module
//! supplies the cryptographic primitives, so that `snow` generates no random numbers itself and does not
//! compute a public key twice.

use super::record::Timestamp;
use blake2::{Blake2s256, Digest};
use curve25519_dalek::MontgomeryPoint;
use snow::params::{CipherChoice, DHChoice, HashChoice};
use snow::resolvers::{CryptoResolver, RingResolver};
use snow::types::{Cipher, Dh, Hash, Random};
use snow::{Builder, Error, HandshakeState};
use tidegate_rules::{PresharedKey, PublicKey, SecretKey};
use zeroize::Zeroizing;

const CONSTRUCTION: &str = "Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s";
const IDENTIFIER: &[u8] = b"WireGuard v1 zx2c4 Jason@zx2c4.com";
/// The position of the preshared key in the handshake pattern (the `psk2` modifier).
const PSK_POSITION: usize = 2;

/// Derives the public key from a private key.
pub fn public_key(private: &SecretKey) -> PublicKey {
    PublicKey(MontgomeryPoint::mul_base_clamped(private.0).0)
}

/// The transport keys that a completed handshake produces.
pub(super) struct TransportKeys {
    pub(super) sending_key: SecretKey,
    pub(super) receiving_key: SecretKey,
}

#[derive(Clone)]
pub(super) struct KeyPair {
    private: SecretKey,
    pub(super) public: PublicKey,
}

/// The initiator's handshake state while it waits for the response.
pub(super) struct InitiatorState(HandshakeState);

/// The responder's handshake state after it has decrypted an initiation and before it responds.
pub(super) struct ResponderState {
    state: HandshakeState,
    pub(super) initiator_static_public: PublicKey,
    pub(super) initiation_timestamp: Timestamp,
}

impl KeyPair {
    pub(super) fn from_private(private: SecretKey) -> KeyPair {
        KeyPair { public: public_key(&private), private }
    }

    fn noise_builder(&self, ephemeral_private: &SecretKey) -> Option<Builder<'_>> {
        let primitives = Box::new(NoisePrimitives {
            static_keypair: self.clone(),
            ephemeral_private: ephemeral_private.clone(),
        });
        let builder = Builder::with_resolver(CONSTRUCTION.parse().ok()?, primitives);
        builder.prologue(IDENTIFIER).ok()?.local_private_key(&self.private.0).ok()
    }

    /// Writes the Noise message of an initiation to `out`. Returns `None` if `responder_static_public` is
    /// unusable for key agreement.
    pub(super) fn create_initiation(
        &self,
        responder_static_public: &PublicKey,
        timestamp: Timestamp,
        ephemeral_private: &SecretKey,
        out: &mut [u8],
    ) -> Option<InitiatorState> {
        let mut state = self
            .noise_builder(ephemeral_private)?
            .remote_public_key(&responder_static_public.0)
            .ok()?
            .build_initiator()
            .ok()?;
        state.write_message(&timestamp.to_bytes(), out).ok()?;
        Some(InitiatorState(state))
    }

    /// Decrypts the Noise message of an initiation, or returns `None` if it is invalid. `ephemeral_private`
    /// is the key for the response.
    pub(super) fn consume_initiation(
        &self,
        initiation: &[u8],
        ephemeral_private: &SecretKey,
    ) -> Option<ResponderState> {
        let mut state = self.noise_builder(ephemeral_private)?.build_responder().ok()?;
        let mut timestamp = [0; 12];
        state.read_message(initiation, &mut timestamp).ok()?;
        let initiator_static_public = PublicKey(state.get_remote_static()?.try_into().ok()?);
        Some(ResponderState {
            state,
            initiator_static_public,
            initiation_timestamp: Timestamp::from_bytes(timestamp),
        })
    }
}

/// Runs the last step of a handshake with the preshared key, and then overwrites `snow`'s copy of that key.
/// Returns the initiator's sending key and the responder's sending key.
fn finish_handshake(
    state: &mut HandshakeState,
    preshared_key: &PresharedKey,
    last_step: impl FnOnce(&mut HandshakeState) -> Result<usize, Error>,
) -> Option<(SecretKey, SecretKey)> {
    let key: &[u8; 32] = match preshared_key {
        PresharedKey::None => &[0; 32],
        PresharedKey::Known(key) => &key.0,
        PresharedKey::Hidden => return None,
    };
    state.set_psk(PSK_POSITION, key).ok()?;
    let result: Result<usize, Error> = last_step(state);
    state.set_psk(PSK_POSITION, &[0; 32]).ok()?;
    // The compiler would otherwise remove a write to memory that is about to be freed.
    std::hint::black_box(&mut *state);
    result.ok()?;
    let (initiator_key, responder_key): ([u8; 32], [u8; 32]) = state.dangerously_get_raw_split();
    Some((SecretKey(initiator_key), SecretKey(responder_key)))
}

impl ResponderState {
    /// Writes the Noise message of the response to `out`, and returns the transport keys.
    pub(super) fn create_response(
        &mut self,
        preshared_key: &PresharedKey,
        out: &mut [u8],
    ) -> Option<TransportKeys> {
        let (receiving_key, sending_key): (SecretKey, SecretKey) =
            finish_handshake(&mut self.state, preshared_key, |state| state.write_message(&[], out))?;
        Some(TransportKeys { sending_key, receiving_key })
    }
}

impl InitiatorState {
    /// Decrypts the Noise message of a response and returns the transport keys. An invalid response returns
    /// `None`, and a valid one is still accepted afterwards.
    pub(super) fn consume_response(
        &mut self,
        preshared_key: &PresharedKey,
        response: &[u8],
    ) -> Option<TransportKeys> {
        let (sending_key, receiving_key): (SecretKey, SecretKey) =
            finish_handshake(&mut self.0, preshared_key, |state| state.read_message(response, &mut []))?;
        Some(TransportKeys { sending_key, receiving_key })
    }
}

/// Supplies `snow` with the cryptographic primitives for one handshake.
struct NoisePrimitives {
    static_keypair: KeyPair,
    ephemeral_private: SecretKey,
}

impl CryptoResolver for NoisePrimitives {
    fn resolve_rng(&self) -> Option<Box<dyn Random>> {
        Some(Box::new(EphemeralKeyRng { key: self.ephemeral_private.clone(), is_used: false }))
    }

    fn resolve_dh(&self, _: &DHChoice) -> Option<Box<dyn Dh>> {
        Some(Box::new(self.static_keypair.clone()))
    }

    fn resolve_hash(&self, _: &HashChoice) -> Option<Box<dyn Hash>> {
        Some(Box::new(Blake2s(Blake2s256::new())))
    }

    fn resolve_cipher(&self, choice: &CipherChoice) -> Option<Box<dyn Cipher>> {
        RingResolver.resolve_cipher(choice)
    }
}

/// A single-use random source that returns the pre-generated ephemeral key.
struct EphemeralKeyRng {
    key: SecretKey,
    is_used: bool,
}

impl Random for EphemeralKeyRng {
    fn try_fill_bytes(&mut self, out: &mut [u8]) -> Result<(), Error> {
        if std::mem::replace(&mut self.is_used, true) || out.len() != self.key.0.len() {
            return Err(Error::Rng);
        }
        out.copy_from_slice(&self.key.0);
        Ok(())
    }
}

impl Dh for KeyPair {
    fn name(&self) -> &'static str {
        "25519"
    }

    fn pub_len(&self) -> usize {
        32
    }

    fn priv_len(&self) -> usize {
        32
    }

    /// Does nothing: `snow` sets only the static key, and every key pair is already initialized with that
    /// key.
    fn set(&mut self, private: &[u8]) {
        debug_assert!(private == self.private.0);
    }

    fn generate(&mut self, random: &mut dyn Random) -> Result<(), Error> {
        random.try_fill_bytes(&mut self.private.0)?;
        self.public = public_key(&self.private);
        Ok(())
    }

    fn pubkey(&self) -> &[u8] {
        &self.public.0
    }

    fn privkey(&self) -> &[u8] {
        &self.private.0
    }

    fn dh(&self, public: &[u8], out: &mut [u8]) -> Result<(), Error> {
        let point: MontgomeryPoint = MontgomeryPoint(*public.first_chunk().ok_or(Error::Dh)?);
        let shared_secret: Zeroizing<[u8; 32]> = Zeroizing::new(point.mul_clamped(self.private.0).0);
        // Reject low-order points, for which the shared secret is predictable (RFC 7748 section 6.1).
        if MontgomeryPoint(*shared_secret) == MontgomeryPoint([0; 32]) {
            return Err(Error::Dh);
        }
        *out.first_chunk_mut().ok_or(Error::Dh)? = *shared_secret;
        Ok(())
    }
}

struct Blake2s(Blake2s256);

impl Hash for Blake2s {
    fn name(&self) -> &'static str {
        "BLAKE2s"
    }

    fn block_len(&self) -> usize {
        64
    }

    fn hash_len(&self) -> usize {
        32
    }

    fn reset(&mut self) {
        self.0 = Blake2s256::new();
    }

    fn input(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn result(&mut self, out: &mut [u8]) {
        out[..32].copy_from_slice(&std::mem::take(&mut self.0).finalize());
    }
}
