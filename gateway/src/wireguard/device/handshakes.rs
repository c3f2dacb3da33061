//! Commits the results of handshake jobs. The device may have changed while a job ran, so each result is
//! validated again.

use super::super::ecn::NOT_ECT;
use super::super::handshake_attempt::{HandshakeAttempt, PendingInitiation};
use super::super::handshake_job::{FinishedHandshakeJob, HandshakeJob, JobInput, JobOutput};
use super::super::keys::SessionKeys;
use super::super::message::{INITIATION_LEN, MessageType, RESPONSE_LEN, read_session_index};
use super::super::noise::{InitiatorState, ResponderState, TransportKeys};
use super::super::peer::Peer;
use super::super::record::UdpEndpoints;
use super::{Device, DeviceOutput, JobOwner, PeerId, UnknownInitiator};
use crate::drops::TunnelDropReason;
use tidegate_dataplane::time::Now;
use tidegate_rules::PublicKey;

/// An initiator rekeys when it sends with keys of this age (REKEY_AFTER_TIME, section 6.2), or up to
/// `REKEY_AFTER_TIME_JITTER_MS` earlier. The jitter is needed because all keys have the same age after a
/// takeover.
const REKEY_AFTER_TIME_MS: u64 = 120_000;
const REKEY_AFTER_TIME_JITTER_MS: u32 = 30_000;
/// Minimum interval between handshake responses to one peer.
const MIN_HANDSHAKE_RESPONSE_INTERVAL_MS: u64 = 20;

impl Device {
    /// Takes, runs and commits one job, including its follow-up job. This suits a caller that does not share
    /// the device between threads.
    pub fn run_handshake_step(&mut self, now: Now, output: &mut impl DeviceOutput) {
        let mut next_job: Option<HandshakeJob> = self.take_handshake_job(now, output);
        while let Some(job) = next_job {
            next_job = self.commit_handshake_job(job.run(), now, output);
        }
    }

    /// Applies the result of a job, unless the job was cancelled while it ran. Returns a follow-up job, which
    /// the caller must run and commit before it takes another job.
    pub fn commit_handshake_job(
        &mut self,
        job: FinishedHandshakeJob,
        now: Now,
        output: &mut impl DeviceOutput,
    ) -> Option<HandshakeJob> {
        let endpoints: UdpEndpoints = job.endpoints;
        let result: Result<(), TunnelDropReason> = match (job.output, self.running_job_owner.take()) {
            (JobOutput::InitiationCreated { state, initiation }, owner) => {
                if let (Some(JobOwner::Peer(id)), Some(state)) = (owner, state) {
                    self.send_initiation(id, endpoints, state, initiation, now, output);
                }
                Ok(())
            }
            (JobOutput::ResponseConsumed { state, keys, response }, Some(JobOwner::Peer(_))) => {
                self.accept_response(endpoints, state, keys, &response, now, output)
            }
            (JobOutput::InitiationConsumed { state, initiation }, Some(JobOwner::UnidentifiedInitiator)) => {
                match self.accept_initiation(endpoints, state, read_session_index(&initiation, 0), now) {
                    Ok(follow_up) => return Some(follow_up),
                    Err(reason) => {
                        self.handshake_load.record_failed_initiation(now);
                        Err(reason)
                    }
                }
            }
            (JobOutput::ResponseCreated { keys, mut response, remote_index }, Some(JobOwner::Peer(id))) => {
                self.install_responder_keys(id, keys, remote_index, &mut response, now)
                    .map(|()| {
                        self.handshake_counts.responses_sent +=
                            u64::from(output.send_datagram(endpoints, NOT_ECT, &response));
                    })
                    .inspect_err(|_| self.handshake_load.record_failed_initiation(now))
            }
            _ => Err(TunnelDropReason::NoKeys),
        };
        result.unwrap_or_else(|reason| output.count_drop(reason));
        None
    }

    /// Returns a random unused session index. A fixed index would let observers track a roaming device across
    /// networks.
    fn random_unused_session_index(&mut self) -> u32 {
        let mut index: u32 = self.random_u32();
        while self.peer_by_session_index.contains_key(&index) {
            index = index.wrapping_add(1);
        }
        index
    }

    /// Sends an initiation, unless its attempt has ended or a newer initiation is already queued.
    fn send_initiation(
        &mut self,
        id: PeerId,
        endpoints: UdpEndpoints,
        state: Box<InitiatorState>,
        mut message: [u8; INITIATION_LEN],
        now: Now,
        output: &mut impl DeviceOutput,
    ) {
        let sender_index: u32 = self.random_unused_session_index();
        let Some(peer) = self.peer_mut(id) else { return };
        let attempt: Option<&mut HandshakeAttempt> = peer.handshake_attempt.as_mut();
        let Some(attempt) = attempt.filter(|attempt| attempt.initiation_queue_priority.is_none()) else {
            return;
        };
        attempt.pending_initiation = Some(PendingInitiation::new(sender_index, state));
        MessageType::Initiation.write_header(&[sender_index], &mut message);
        peer.write_macs(&mut message, now);
        self.handshake_counts.initiations_sent +=
            u64::from(output.send_datagram(endpoints, NOT_ECT, &message));
        self.refresh_indexes_and_tunnel_state(id, now);
    }

    /// Completes a handshake that this side initiated. A valid response cannot be a replay, so its source
    /// address becomes the peer's endpoint.
    fn accept_response(
        &mut self,
        endpoints: UdpEndpoints,
        state: Box<InitiatorState>,
        transport_keys: Option<TransportKeys>,
        response: &[u8; RESPONSE_LEN],
        now: Now,
        output: &mut impl DeviceOutput,
    ) -> Result<(), TunnelDropReason> {
        let indexes: [u32; 2] = [read_session_index(response, 1), read_session_index(response, 0)];
        let (id, pending): (PeerId, &mut PendingInitiation) =
            self.pending_initiation(indexes[0]).ok_or(TunnelDropReason::NoKeys)?;
        let Some(transport_keys) = transport_keys else {
            // The genuine response may still arrive.
            pending.state = Some(state);
            return Err(TunnelDropReason::AuthenticationFailed);
        };
        let rekey_at: Now =
            Now(now.0 + REKEY_AFTER_TIME_MS - u64::from(self.random_u32() % REKEY_AFTER_TIME_JITTER_MS));
        let keys: Box<SessionKeys> = SessionKeys::new(&transport_keys, indexes, now, Some(rekey_at))
            .ok_or(TunnelDropReason::AuthenticationFailed)?;
        let peer: &mut Peer = self.peer_mut(id).ok_or(TunnelDropReason::NoKeys)?;
        peer.keys.install_as_initiator(keys);
        peer.on_authenticated_message(endpoints, false, now);
        self.handshake_counts.valid_responses_received += 1;
        // The responder does not send with the new keys until it has received a message that uses them.
        self.send_keepalive(id, now, output);
        self.on_session_established(id, now, output);
        Ok(())
    }

    /// Checks the sender and the timestamp of a decrypted initiation, and returns the job that creates the
    /// response. Does not update the peer's endpoint, because an attacker may have captured and delayed the
    /// initiation.
    fn accept_initiation(
        &mut self,
        endpoints: UdpEndpoints,
        state: Option<Box<ResponderState>>,
        remote_index: u32,
        now: Now,
    ) -> Result<HandshakeJob, TunnelDropReason> {
        let state: Box<ResponderState> = state.ok_or(TunnelDropReason::AuthenticationFailed)?;
        let public_key: PublicKey = state.initiator_static_public;
        let Some(id) = self.peer_by_public_key.get(&public_key).copied() else {
            let initiations: u64 = self.latest_unknown_initiator.map_or(0, |latest| latest.initiations) + 1;
            self.latest_unknown_initiator =
                Some(UnknownInitiator { public_key, source: endpoints.remote, initiations });
            return Err(TunnelDropReason::UnknownPeer);
        };
        let peer: &mut Peer = self.peer_mut(id).ok_or(TunnelDropReason::UnknownPeer)?;
        if state.initiation_timestamp <= peer.greatest_initiation_timestamp {
            return Err(TunnelDropReason::Replayed);
        }
        if !peer.response_throttle.try_acquire(MIN_HANDSHAKE_RESPONSE_INTERVAL_MS, now) {
            return Err(TunnelDropReason::UnderLoad);
        }
        peer.greatest_initiation_timestamp = state.initiation_timestamp;
        let input: JobInput = JobInput::CreateResponse { state, peer: peer.settings.clone(), remote_index };
        self.running_job_owner = Some(JobOwner::Peer(id));
        Ok(HandshakeJob { endpoints, input })
    }

    /// Stores the unconfirmed keys of a handshake that the peer initiated, and writes the header and MACs of
    /// the response.
    fn install_responder_keys(
        &mut self,
        id: PeerId,
        transport_keys: Option<TransportKeys>,
        remote_index: u32,
        response: &mut [u8; RESPONSE_LEN],
        now: Now,
    ) -> Result<(), TunnelDropReason> {
        let indexes: [u32; 2] = [self.random_unused_session_index(), remote_index];
        let keys: Box<SessionKeys> = transport_keys
            .and_then(|transport_keys| SessionKeys::new(&transport_keys, indexes, now, None))
            .ok_or(TunnelDropReason::AuthenticationFailed)?;
        let peer: &mut Peer = self.peer_mut(id).ok_or(TunnelDropReason::UnknownPeer)?;
        peer.keys.install_as_responder(keys);
        MessageType::Response.write_header(&indexes, response);
        peer.write_macs(response, now);
        self.refresh_indexes_and_tunnel_state(id, now);
        self.mark_record_modified_locally(id, now);
        Ok(())
    }
}
