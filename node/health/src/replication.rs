//! Judges from its progress whether replication with each live peer works. Lag is no failure, so that a flood
//! does not look like one.

use std::collections::{BTreeMap, BTreeSet};
use tidegate_dataplane::time::Now;

/// Time without any acknowledgement after which a link is stalled.
const STALL_MS: u64 = 1_000;
/// Time for which a link must be down or stalled to count as failed, or working to count as recovered.
const CONFIRMATION_MS: u64 = 2_000;
/// Number of consecutive background comparisons with repairs from which the session tables count as diverging.
pub const DIVERGENCE_ROUNDS: u32 = 3;

/// The state of the replication link to a live peer.
#[derive(Clone, Copy, Debug)]
pub struct LinkProgress {
    pub node: u16,
    pub is_connected: bool,
    /// Time since which the peer has acknowledged nothing, although batches are outstanding.
    pub awaiting_ack_since: Option<Now>,
    pub is_resyncing: bool,
}

#[derive(Clone, Copy, Default)]
struct LinkVerdict {
    has_failed: bool,
    contradicted_since: Option<Now>,
}

#[derive(Default)]
pub struct ReplicationMonitor(BTreeMap<u16, LinkVerdict>);

impl ReplicationMonitor {
    /// Returns the peers with which replication has failed. A failed link recovers only once it has caught up.
    pub fn failed_peers(&mut self, links: &[LinkProgress], now: Now) -> BTreeSet<u16> {
        self.0.retain(|node, _| links.iter().any(|link| link.node == *node));
        for link in links {
            let verdict: &mut LinkVerdict = self.0.entry(link.node).or_default();
            let is_failing: bool = !link.is_connected
                || link.awaiting_ack_since.is_some_and(|since| now.ms_since(since) >= STALL_MS)
                || link.is_resyncing && verdict.has_failed;
            if is_failing == verdict.has_failed
                || now.ms_since(*verdict.contradicted_since.get_or_insert(now)) >= CONFIRMATION_MS
            {
                *verdict = LinkVerdict { has_failed: is_failing, contradicted_since: None };
            }
        }
        self.0.iter().filter(|(_, verdict)| verdict.has_failed).map(|(node, _)| *node).collect()
    }
}

/// Decides whether peers keep dropping replies because of `min_age_s`. A switchover does that too, but only to the
/// requests of one moment.
#[derive(Default)]
pub struct WithheldReplies {
    first_and_last_request: Option<(Now, Now)>,
}

impl WithheldReplies {
    const SPREAD_MIN_MS: u64 = 500;
    const RETENTION_MS: u64 = 30_000;

    /// Records the time of a request whose reply was dropped. Returns true while the problem should be reported.
    pub fn update(&mut self, request_at: Option<Now>, now: Now) -> bool {
        let span: &mut Option<(Now, Now)> = &mut self.first_and_last_request;
        if let Some(at) = request_at {
            *span = Some(span.map_or((at, at), |(first, last)| (first, last.max(at))));
        }
        span.take_if(|(_, last)| now.ms_since(*last) >= Self::RETENTION_MS);
        span.is_some_and(|(first, last)| last.ms_since(first) >= Self::SPREAD_MIN_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_repeated_drops_of_replies_are_reported() {
        let mut evidence = WithheldReplies::default();
        let reports =
            [(Some(0), 100), (Some(10), 3_000), (Some(4_000), 4_100), (None, 33_000), (None, 34_000)]
                .map(|(request_ms, now_ms)| evidence.update(request_ms.map(Now), Now(now_ms)));
        assert_eq!(reports, [false, false, true, true, false]);
    }

    #[test]
    fn link_fails_without_progress_and_recovers_after_its_resync() {
        let mut monitor = ReplicationMonitor::default();
        let mut has_failed = |ms, last_ack_ms, is_resyncing| {
            let link = LinkProgress {
                node: 2,
                is_connected: true,
                awaiting_ack_since: Some(Now(last_ack_ms)),
                is_resyncing,
            };
            !monitor.failed_peers(&[link], Now(ms)).is_empty()
        };
        assert!(
            (1..10).all(|s| !has_failed(s * 1_000, s * 1_000 - 900, true)),
            "a flood slows the link down"
        );
        assert_eq!([11_000, 12_999, 13_000].map(|ms| has_failed(ms, 10_000, false)), [false, false, true]);
        assert_eq!([14_000, 20_000].map(|ms| has_failed(ms, ms, true)), [true, true]);
        assert_eq!([21_000, 23_000].map(|ms| has_failed(ms, ms, false)), [true, false]);
    }
}
