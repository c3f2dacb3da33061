//! Retransmission of handshake initiations until the peer responds (WireGuard paper, section 6.4).

use super::noise::Initiated;
use super::record::Ends;
use tidegate_dataplane::time::Now;

/// Delay before retransmitting a handshake initiation. Up to 333 ms of jitter is added.
const AGAIN_MS: u64 = 5_000;
/// Shorter delays for the first retransmissions after a takeover, when routers and switches may not have
/// learned the new active node yet.
const SOON_AGAIN_MS: [u64; 4] = [200, 400, 800, 1_600];
/// Retransmission delay after an initiation to an address to which the peer may have moved.
const AFTER_MOVED_MS: u64 = 500;
/// Initiations continue for this long after the peer last needed new keys.
const NEEDED_MS: u64 = 90_000;
/// Initiations continue for this long after a takeover, unless traffic to or from the peer extends the
/// attempt.
const TAKEOVER_MS: u64 = 10_000;

/// The priority queue in which a pending initiation waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Line {
    /// High priority, for peers that have traffic.
    First,
    Later,
}

pub(super) struct Call {
    /// Number of initiations attempted so far.
    pub(super) tries: usize,
    is_takeover: bool,
    /// Time at which the next initiation is due.
    due: Now,
    until: Now,
    /// The queue that holds the next initiation, or `None` if it is not queued.
    pub(super) line: Option<Line>,
    /// If set, the next initiation goes to this endpoint instead of the peer's last known one.
    pub(super) moved_to: Option<Ends>,
    /// Sender index and handshake state of the last initiation.
    pub(super) sent: Option<(u32, Box<Initiated>)>,
}

impl Call {
    /// Starts a handshake attempt for a peer that needs new keys.
    pub(super) fn new(now: Now) -> Call {
        let until = Now(now.0 + NEEDED_MS);
        Call { tries: 0, is_takeover: false, due: now, until, line: None, moved_to: None, sent: None }
    }

    /// Starts a handshake attempt for a peer whose session keys were on another node.
    pub(super) fn at_takeover(now: Now) -> Call {
        Call { is_takeover: true, until: Now(now.0 + TAKEOVER_MS), ..Call::new(now) }
    }

    /// Extends the attempt's deadline, because the peer still needs new keys.
    pub(super) fn go_on(&mut self, now: Now) {
        self.until = Now(now.0 + NEEDED_MS);
    }

    /// Returns true during the fast retries after a takeover. These prefer the peer's last known address
    /// instead of alternating with its configured `endpoint`. `moved_to` still has priority.
    pub(super) fn is_hasty(&self) -> bool {
        self.is_takeover && self.tries <= SOON_AGAIN_MS.len()
    }

    /// Counts an initiation, whether or not it could be sent, and schedules the next one. `jitter` is a
    /// random number.
    pub(super) fn tried(&mut self, now: Now, jitter: u32) {
        let soon = SOON_AGAIN_MS.get(self.tries).copied().filter(|_| self.is_takeover);
        let pause = match self.moved_to.take() {
            Some(_) => AFTER_MOVED_MS,
            None => soon.unwrap_or(AGAIN_MS + u64::from(jitter % 334)),
        };
        (self.tries, self.due) = (self.tries + 1, Now(now.0 + pause));
    }

    /// Makes the next initiation due immediately.
    pub(super) fn hurry(&mut self, now: Now) {
        self.due = now;
    }

    pub(super) fn is_due(&self, now: Now) -> bool {
        self.line.is_none() && now >= self.due
    }

    pub(super) fn is_over(&self, now: Now) -> bool {
        self.is_due(now) && now >= self.until
    }
}
