//! Selects the next handshake job. The three queues take turns, so that a flood in one cannot starve the
//! others.

use super::super::handshake_attempt::{HandshakeAttempt, PendingInitiation};
use super::super::handshake_job::{HandshakeJob, JobInput};
use super::super::message::read_session_index;
use super::super::noise::InitiatorState;
use super::super::peer::Peer;
use super::super::record::UdpEndpoints;
use super::{Device, DeviceOutput, JobOwner, PeerId};
use crate::drops::TunnelDropReason;
use tidegate_dataplane::time::Now;
use tidegate_rules::SecretKey;

/// The queues are those of received responses, due initiations and received initiations.
const HANDSHAKE_QUEUE_COUNT: usize = 3;

impl Device {
    /// Returns true if a handshake queue is not empty.
    pub fn has_handshake_work(&self) -> bool {
        !(self.received_responses.is_empty()
            && self.received_initiations.is_empty()
            && self.due_initiations_by_priority.iter().all(|queue| queue.is_empty()))
    }

    /// Returns the next job, or `None` if the queues are empty. The caller must pass the job's result to
    /// [`Device::commit_handshake_job`] before it takes another job.
    pub fn take_handshake_job(&mut self, now: Now, output: &mut impl DeviceOutput) -> Option<HandshakeJob> {
        let (owner, job): (JobOwner, HandshakeJob) = (0..HANDSHAKE_QUEUE_COUNT).find_map(|_| {
            let queue: usize = self.next_handshake_queue;
            self.next_handshake_queue = (queue + 1) % HANDSHAKE_QUEUE_COUNT;
            match queue {
                0 => self.take_received_response(output),
                1 => self.take_due_initiation(now),
                _ => self.take_received_initiation(),
            }
        })?;
        self.running_job_owner = Some(owner);
        Some(job)
    }

    fn take_received_response(&mut self, output: &mut impl DeviceOutput) -> Option<(JobOwner, HandshakeJob)> {
        loop {
            let (endpoints, response) = self.received_responses.pop_front()?;
            let Some((id, state)) = self.take_initiator_state(read_session_index(&response, 1)) else {
                output.count_drop(TunnelDropReason::NoKeys);
                continue;
            };
            let input: JobInput =
                JobInput::ConsumeResponse { state, peer: self.peer_mut(id)?.settings.clone(), response };
            return Some((JobOwner::Peer(id), HandshakeJob { endpoints, input }));
        }
    }

    /// Takes the handshake state of a pending initiation, in order to check one of its queued responses.
    fn take_initiator_state(&mut self, sender_index: u32) -> Option<(PeerId, Box<InitiatorState>)> {
        let (id, pending): (PeerId, &mut PendingInitiation) = self.pending_initiation(sender_index)?;
        pending.queued_responses = pending.queued_responses.saturating_sub(1);
        Some((id, pending.state.take()?))
    }

    fn take_due_initiation(&mut self, now: Now) -> Option<(JobOwner, HandshakeJob)> {
        loop {
            let id: PeerId =
                self.due_initiations_by_priority.iter_mut().find_map(|queue| queue.pop_front())?;
            if let Some(job) = self.start_initiation(id, now) {
                return Some((JobOwner::Peer(id), job));
            }
        }
    }

    /// Schedules the retransmission of a dequeued initiation, and returns the job that creates the message.
    fn start_initiation(&mut self, id: PeerId, now: Now) -> Option<HandshakeJob> {
        let attempt: &mut HandshakeAttempt = self.peer_mut(id)?.handshake_attempt.as_mut()?;
        // Skip stale entries: the peer may have responded, or may have been served from the other queue.
        attempt.initiation_queue_priority.take()?;
        // A new initiation would invalidate a queued response. If that response fails, the timer retries.
        if attempt.pending_initiation.as_ref().is_some_and(|pending| pending.queued_responses > 0) {
            return None;
        }
        let jitter: u32 = self.random_u32();
        let peer: &mut Peer = self.peer_mut(id)?;
        let endpoints: Option<UdpEndpoints> = peer.next_initiation_endpoints();
        peer.initiation_unanswered_since.get_or_insert(now);
        peer.handshake_attempt.as_mut()?.record_initiation(now, jitter);
        let endpoints: UdpEndpoints = endpoints?;
        let input: JobInput = JobInput::CreateInitiation {
            peer: peer.settings.clone(),
            keypair: self.static_keypair.clone(),
            timestamp: self.clock.next_timestamp(now),
            ephemeral_private: self.random_private_key(),
        };
        Some(HandshakeJob { endpoints, input })
    }

    fn take_received_initiation(&mut self) -> Option<(JobOwner, HandshakeJob)> {
        let (endpoints, initiation) = self.received_initiations.pop_front()?;
        let input: JobInput = JobInput::ConsumeInitiation {
            keypair: self.static_keypair.clone(),
            initiation,
            ephemeral_private: self.random_private_key(),
        };
        Some((JobOwner::UnidentifiedInitiator, HandshakeJob { endpoints, input }))
    }

    fn random_private_key(&mut self) -> SecretKey {
        let mut key: SecretKey = SecretKey([0; 32]);
        (self.entropy)(&mut key.0);
        key
    }
}
