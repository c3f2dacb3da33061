//! A call: the initiations that a peer is sent until it answers (section 6.4).

use super::noise::Initiated;
use super::record::Ends;
use tidegate_dataplane::time::Now;

/// Between two initiations, and up to a third of a second more.
const AGAIN_MS: u64 = 5_000;
/// The same for the first ones after a takeover: routers and switches may not know the new holder yet.
const SOON_AGAIN_MS: [u64; 4] = [200, 400, 800, 1_600];
/// After one to where a peer may have moved.
const AFTER_MOVED_MS: u64 = 500;
/// How long a peer is called after it was last needed.
const NEEDED_MS: u64 = 90_000;
/// How long after a takeover, if nobody needs it.
const TAKEOVER_MS: u64 = 10_000;

/// Where the next initiation waits for its turn.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Line {
    /// Of peers that have traffic.
    First,
    Later,
}

pub(super) struct Call {
    /// Initiations so far.
    pub(super) tries: usize,
    is_takeover: bool,
    /// When the next one is due.
    due: Now,
    until: Now,
    /// Where that one waits.
    pub(super) line: Option<Line>,
    /// It goes there, and not to where the peer was.
    pub(super) moved_to: Option<Ends>,
    /// The last one, with its index.
    pub(super) sent: Option<(u32, Box<Initiated>)>,
}

impl Call {
    /// Of a peer that is needed.
    pub(super) fn new(now: Now) -> Call {
        let until = Now(now.0 + NEEDED_MS);
        Call { tries: 0, is_takeover: false, due: now, until, line: None, moved_to: None, sent: None }
    }

    /// Of one whose keys another node had.
    pub(super) fn at_takeover(now: Now) -> Call {
        Call { is_takeover: true, until: Now(now.0 + TAKEOVER_MS), ..Call::new(now) }
    }

    /// The peer is needed still.
    pub(super) fn go_on(&mut self, now: Now) {
        self.until = Now(now.0 + NEEDED_MS);
    }

    /// Whether the peer is called where it was, and not at its `endpoint` in turn.
    pub(super) fn is_hasty(&self) -> bool {
        self.is_takeover && self.tries <= SOON_AGAIN_MS.len()
    }

    /// An initiation has left, or could not. `jitter` is a random number.
    pub(super) fn tried(&mut self, now: Now, jitter: u32) {
        let soon = SOON_AGAIN_MS.get(self.tries).copied().filter(|_| self.is_takeover);
        let pause = match self.moved_to.take() {
            Some(_) => AFTER_MOVED_MS,
            None => soon.unwrap_or(AGAIN_MS + u64::from(jitter % 334)),
        };
        (self.tries, self.due) = (self.tries + 1, Now(now.0 + pause));
    }

    /// The next one is worth sending at once.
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
