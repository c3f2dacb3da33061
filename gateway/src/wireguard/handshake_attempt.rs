//! Retransmission of handshake initiations until the peer responds (WireGuard paper, section 6.4).

use super::noise::InitiatorState;
use super::record::UdpEndpoints;
use tidegate_dataplane::time::Now;

/// Delay before retransmitting a handshake initiation. Up to 333 ms of jitter is added.
const REKEY_TIMEOUT_MS: u64 = 5_000;
/// Shorter delays for the first retransmissions after a takeover, when routers and switches may not have
/// learned the new active node yet.
const TAKEOVER_RETRY_DELAYS_MS: [u64; 4] = [200, 400, 800, 1_600];
/// Retransmission delay after an initiation to an address to which the peer may have moved.
const ROAMING_RETRY_DELAY_MS: u64 = 500;
/// Initiations continue for this long after the peer last needed new keys.
const REKEY_ATTEMPT_TIME_MS: u64 = 90_000;
/// Initiations continue for this long after a takeover, unless traffic to or from the peer extends the
/// attempt.
const TAKEOVER_ATTEMPT_DURATION_MS: u64 = 10_000;
/// Maximum number of responses that are checked per initiation. A peer sends one, but each wrong response
/// costs a handshake computation.
const MAX_RESPONSES_PER_INITIATION: u8 = 4;

/// The priority queue in which a pending initiation waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum InitiationPriority {
    /// For peers that have traffic.
    High,
    Low,
}

/// An initiation that was sent and waits for its response.
pub(super) struct PendingInitiation {
    pub(super) sender_index: u32,
    /// `None` while a handshake job uses the state to check a response.
    pub(super) state: Option<Box<InitiatorState>>,
    /// Number of admitted responses that still wait in the device's queue.
    pub(super) queued_responses: u8,
    admitted_responses: u8,
}

impl PendingInitiation {
    pub(super) fn new(sender_index: u32, state: Box<InitiatorState>) -> PendingInitiation {
        PendingInitiation { sender_index, state: Some(state), queued_responses: 0, admitted_responses: 0 }
    }

    /// Counts a response as queued. Returns false if the initiation has reached its limit of responses.
    pub(super) fn try_admit_response(&mut self) -> bool {
        if self.admitted_responses >= MAX_RESPONSES_PER_INITIATION {
            return false;
        }
        self.admitted_responses += 1;
        self.queued_responses += 1;
        true
    }
}

pub(super) struct HandshakeAttempt {
    /// Number of initiations attempted so far.
    pub(super) initiation_count: usize,
    is_after_takeover: bool,
    /// Time at which the next initiation is due.
    next_initiation_at: Now,
    deadline: Now,
    /// The queue that holds the next initiation, or `None` if it is not queued.
    pub(super) initiation_queue_priority: Option<InitiationPriority>,
    /// If set, the next initiation goes to this endpoint instead of the peer's last known one.
    pub(super) endpoint_override: Option<UdpEndpoints>,
    /// The last initiation that was sent.
    pub(super) pending_initiation: Option<PendingInitiation>,
}

impl HandshakeAttempt {
    /// Starts a handshake attempt for a peer that needs new keys.
    pub(super) fn new(now: Now) -> HandshakeAttempt {
        let deadline = Now(now.0 + REKEY_ATTEMPT_TIME_MS);
        HandshakeAttempt {
            initiation_count: 0,
            is_after_takeover: false,
            next_initiation_at: now,
            deadline,
            initiation_queue_priority: None,
            endpoint_override: None,
            pending_initiation: None,
        }
    }

    /// Starts a handshake attempt for a peer whose session keys were on another node.
    pub(super) fn for_takeover(now: Now) -> HandshakeAttempt {
        HandshakeAttempt {
            is_after_takeover: true,
            deadline: Now(now.0 + TAKEOVER_ATTEMPT_DURATION_MS),
            ..HandshakeAttempt::new(now)
        }
    }

    /// Extends the attempt's deadline, because the peer still needs new keys.
    pub(super) fn extend_deadline(&mut self, now: Now) {
        self.deadline = Now(now.0 + REKEY_ATTEMPT_TIME_MS);
    }

    /// Returns true during the fast retries after a takeover. These prefer the peer's last known address
    /// instead of alternating with its configured `endpoint`. `endpoint_override` still has priority.
    pub(super) fn is_takeover_fast_retry(&self) -> bool {
        self.is_after_takeover && self.initiation_count <= TAKEOVER_RETRY_DELAYS_MS.len()
    }

    /// Counts an initiation, whether or not it could be sent, and schedules the next one. `jitter` is a
    /// random number.
    pub(super) fn record_initiation(&mut self, now: Now, jitter: u32) {
        let fast_retry_ms =
            TAKEOVER_RETRY_DELAYS_MS.get(self.initiation_count).copied().filter(|_| self.is_after_takeover);
        let delay_ms = match self.endpoint_override.take() {
            Some(_) => ROAMING_RETRY_DELAY_MS,
            None => fast_retry_ms.unwrap_or(REKEY_TIMEOUT_MS + u64::from(jitter % 334)),
        };
        (self.initiation_count, self.next_initiation_at) = (self.initiation_count + 1, Now(now.0 + delay_ms));
    }

    /// Makes the next initiation due immediately.
    pub(super) fn retry_now(&mut self, now: Now) {
        self.next_initiation_at = now;
    }

    pub(super) fn is_due(&self, now: Now) -> bool {
        self.initiation_queue_priority.is_none() && now >= self.next_initiation_at
    }

    pub(super) fn is_expired(&self, now: Now) -> bool {
        self.is_due(now) && now >= self.deadline
    }
}
