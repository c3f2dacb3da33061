//! The elliptic curve operations of handshakes. A job owns all its inputs, so it runs without access to the
//! device, and therefore without the lock that data packets need.

use super::message::{INITIATION_LEN, INITIATION_NOISE_RANGE, RESPONSE_LEN, RESPONSE_NOISE_RANGE};
use super::noise::{InitiatorState, KeyPair, ResponderState, TransportKeys};
use super::record::{Timestamp, UdpEndpoints};
use std::sync::Arc;
use tidegate_rules::{SecretKey, WireGuardPeer};

/// One expensive step of a handshake, which costs as much as dozens of data packets.
pub struct HandshakeJob {
    /// The addresses of the message that the job creates or consumes.
    pub(super) endpoints: UdpEndpoints,
    pub(super) input: JobInput,
}

/// The result of a [`HandshakeJob`], to be passed back to the device.
pub struct FinishedHandshakeJob {
    pub(super) endpoints: UdpEndpoints,
    pub(super) output: JobOutput,
}

pub(super) enum JobInput {
    CreateInitiation {
        keypair: Arc<KeyPair>,
        peer: Arc<WireGuardPeer>,
        timestamp: Timestamp,
        ephemeral_private: SecretKey,
    },
    ConsumeResponse {
        state: Box<InitiatorState>,
        peer: Arc<WireGuardPeer>,
        response: [u8; RESPONSE_LEN],
    },
    ConsumeInitiation {
        keypair: Arc<KeyPair>,
        initiation: [u8; INITIATION_LEN],
        ephemeral_private: SecretKey,
    },
    CreateResponse {
        state: Box<ResponderState>,
        peer: Arc<WireGuardPeer>,
        remote_index: u32,
    },
}

/// In each variant, `None` means that key agreement or authentication failed. Created messages do not yet have
/// their header and MACs.
pub(super) enum JobOutput {
    InitiationCreated { state: Option<Box<InitiatorState>>, initiation: [u8; INITIATION_LEN] },
    ResponseConsumed { state: Box<InitiatorState>, keys: Option<TransportKeys>, response: [u8; RESPONSE_LEN] },
    InitiationConsumed { state: Option<Box<ResponderState>>, initiation: [u8; INITIATION_LEN] },
    ResponseCreated { keys: Option<TransportKeys>, response: [u8; RESPONSE_LEN], remote_index: u32 },
}

impl HandshakeJob {
    /// Performs the computation. The caller should not hold a lock on the device.
    pub fn run(self) -> FinishedHandshakeJob {
        let output: JobOutput = match self.input {
            JobInput::CreateInitiation { keypair, peer, timestamp, ephemeral_private } => {
                let mut initiation: [u8; INITIATION_LEN] = [0; INITIATION_LEN];
                let out: &mut [u8] = &mut initiation[INITIATION_NOISE_RANGE];
                let state: Option<Box<InitiatorState>> = keypair
                    .create_initiation(&peer.public_key, timestamp, &ephemeral_private, out)
                    .map(Box::new);
                JobOutput::InitiationCreated { state, initiation }
            }
            JobInput::ConsumeResponse { mut state, peer, response } => {
                let keys: Option<TransportKeys> =
                    state.consume_response(&peer.preshared_key, &response[RESPONSE_NOISE_RANGE]);
                JobOutput::ResponseConsumed { state, keys, response }
            }
            JobInput::ConsumeInitiation { keypair, initiation, ephemeral_private } => {
                let state: Option<Box<ResponderState>> = keypair
                    .consume_initiation(&initiation[INITIATION_NOISE_RANGE], &ephemeral_private)
                    .map(Box::new);
                JobOutput::InitiationConsumed { state, initiation }
            }
            JobInput::CreateResponse { mut state, peer, remote_index } => {
                let mut response: [u8; RESPONSE_LEN] = [0; RESPONSE_LEN];
                let keys: Option<TransportKeys> =
                    state.create_response(&peer.preshared_key, &mut response[RESPONSE_NOISE_RANGE]);
                JobOutput::ResponseCreated { keys, response, remote_index }
            }
        };
        FinishedHandshakeJob { endpoints: self.endpoints, output }
    }
}
