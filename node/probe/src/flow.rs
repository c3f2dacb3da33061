//! The statistics of one flow.

use super::datagrams::DatagramTracker;
use super::longest_span::LongestSpanTracker;
use std::time::Duration;
use tidegate_api::ProbeFlow;

#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub(crate) enum FlowState {
    Running,
    /// No replies are arriving.
    Silent,
    /// The TCP connection has failed and is being reopened.
    Broken,
}

/// The statistics of one flow. All times are relative to the start of the probe.
#[derive(Clone, Debug)]
pub(crate) struct FlowStats {
    name: String,
    protocol: Protocol,
    /// The flow counts as silent after this long without a reply.
    reply_silence_threshold: Duration,
    sent_chunks: u64,
    received_replies: u64,
    reset_count: u64,
    corrupted_bytes: u64,
    /// The last connection error.
    last_error: Option<String>,
    /// True while the TCP connection is established. Always true for UDP.
    is_connected: bool,
    /// Unanswered chunks on the current TCP connection.
    unanswered_tcp_chunks: u64,
    /// Empty for TCP.
    datagram_tracker: DatagramTracker,
    last_reply_at: Duration,
    reply_gaps: LongestSpanTracker,
    /// The end time and duration of the last gap between replies that was longer than `reply_silence_threshold`.
    last_silence_end_and_duration: Option<(Duration, Duration)>,
}

impl FlowStats {
    /// Creates a flow that starts at `now`. A UDP flow always counts as connected.
    pub(crate) fn new(
        name: String,
        protocol: Protocol,
        reply_silence_threshold: Duration,
        now: Duration,
    ) -> FlowStats {
        FlowStats {
            name,
            protocol,
            reply_silence_threshold,
            sent_chunks: 0,
            received_replies: 0,
            reset_count: 0,
            corrupted_bytes: 0,
            last_error: None,
            is_connected: protocol == Protocol::Udp,
            unanswered_tcp_chunks: 0,
            datagram_tracker: DatagramTracker::default(),
            last_reply_at: now,
            reply_gaps: LongestSpanTracker::default(),
            last_silence_end_and_duration: None,
        }
    }

    /// Records a sent chunk and returns its sequence number.
    pub(crate) fn record_sent(&mut self, now: Duration) -> u64 {
        match self.protocol {
            Protocol::Tcp => self.unanswered_tcp_chunks += 1,
            Protocol::Udp => {
                self.datagram_tracker.expire_unanswered(now);
                self.datagram_tracker.record_sent(now);
            }
        }
        self.sent_chunks += 1;
        self.sent_chunks - 1
    }

    /// Records that data arrived from the server, which ends the current gap between replies even if the data
    /// is corrupted.
    pub(crate) fn record_data_arrival(&mut self, now: Duration) {
        let duration = self.time_since_last_reply(now);
        self.reply_gaps.add(now, duration);
        if duration > self.reply_silence_threshold {
            self.last_silence_end_and_duration = Some((now, duration));
        }
        self.last_reply_at = now;
    }

    /// Records a TCP reply and its number of corrupted bytes.
    pub(crate) fn record_tcp_reply(&mut self, corrupted_bytes: usize) {
        self.unanswered_tcp_chunks = self.unanswered_tcp_chunks.saturating_sub(1);
        self.received_replies += 1;
        self.corrupted_bytes += corrupted_bytes as u64;
    }

    /// Records a UDP reply and its number of corrupted bytes.
    pub(crate) fn record_udp_reply(&mut self, seq: u64, corrupted_bytes: usize) {
        self.received_replies += u64::from(self.datagram_tracker.record_reply(seq));
        self.corrupted_bytes += corrupted_bytes as u64;
    }

    /// Counts data that matches no request as corrupted.
    pub(crate) fn record_unexpected_data(&mut self, bytes: usize) {
        self.corrupted_bytes += bytes as u64;
    }

    /// Records a new connection, and returns the sequence number of its first chunk.
    pub(crate) fn record_connected(&mut self) -> u64 {
        (self.is_connected, self.unanswered_tcp_chunks) = (true, 0);
        self.sent_chunks
    }

    /// Records that an established connection broke.
    pub(crate) fn record_reset(&mut self, error: String) {
        self.reset_count += 1;
        self.record_connect_failure(error);
    }

    pub(crate) fn record_connect_failure(&mut self, error: String) {
        (self.is_connected, self.unanswered_tcp_chunks) = (false, 0);
        self.last_error = Some(error);
    }

    /// Returns the number of unanswered chunks on the current TCP connection.
    pub(crate) fn unanswered_tcp_chunks(&self) -> u64 {
        self.unanswered_tcp_chunks
    }

    pub(crate) fn chunks_in_flight(&self) -> u64 {
        match self.protocol {
            Protocol::Tcp => self.unanswered_tcp_chunks,
            Protocol::Udp => self.datagram_tracker.in_flight(),
        }
    }

    /// Counts all datagrams that are still in flight as lost.
    pub(crate) fn mark_in_flight_lost(&mut self) {
        self.datagram_tracker.mark_in_flight_lost();
    }

    /// Returns the duration of the last gap longer than `reply_silence_threshold`, if that gap ended after `from`.
    pub(crate) fn last_silence_duration_since(&self, from: Duration) -> Option<Duration> {
        self.last_silence_end_and_duration.filter(|(end, _)| *end > from).map(|(_, duration)| duration)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn reset_count(&self) -> u64 {
        self.reset_count
    }

    pub(crate) fn corrupted_bytes(&self) -> u64 {
        self.corrupted_bytes
    }

    pub(crate) fn last_error(&self) -> Option<&str> {
        self.last_error.as_deref()
    }

    pub(crate) fn state(&self, now: Duration) -> FlowState {
        match self.time_since_last_reply(now) > self.reply_silence_threshold {
            // A flow that is still making its first connection attempt is not broken.
            _ if !self.is_connected && self.last_error.is_some() => FlowState::Broken,
            true => FlowState::Silent,
            false => FlowState::Running,
        }
    }

    /// Returns the time since the last reply, or since the flow started if there was none.
    pub(crate) fn time_since_last_reply(&self, now: Duration) -> Duration {
        now.saturating_sub(self.last_reply_at)
    }

    /// Returns the longest gap from `since` on, including the current one.
    pub(crate) fn longest_gap(&self, now: Duration, since: Duration) -> Duration {
        self.reply_gaps.longest_duration_since(since).max(self.time_since_last_reply(now))
    }

    /// Returns the end of the longest gap, or `now` if that is the current gap.
    fn longest_gap_end(&self, now: Duration, since: Duration) -> Duration {
        let current = now.saturating_sub(self.last_reply_at);
        self.reply_gaps
            .longest_span_since(since)
            .filter(|(_, duration)| *duration >= current)
            .map_or(now, |(end, _)| end)
    }

    pub(crate) fn report(&self, now: Duration, since: Duration) -> ProbeFlow {
        ProbeFlow {
            protocol_and_endpoints: self.name.clone(),
            protocol: self.protocol.into_str().to_owned(),
            state: self.state(now).into_str().to_owned(),
            sent: self.sent_chunks,
            received: self.received_replies,
            lost: self.datagram_tracker.lost_datagrams,
            resets: self.reset_count,
            corrupted_bytes: self.corrupted_bytes,
            since_last_reply_ms: to_rounded_ms(self.time_since_last_reply(now)),
            longest_reply_gap_ms: to_rounded_ms(self.longest_gap(now, since)),
            longest_gap_ended_at_ms: self.longest_gap_end(now, since).as_millis() as u64,
            duplicated: self.datagram_tracker.duplicate_replies,
            reordered: self.datagram_tracker.reordered_replies,
            late_replies: self.datagram_tracker.late_replies,
            last_error: self.last_error.clone(),
        }
    }
}

/// Converts to milliseconds, rounded to one decimal.
pub(crate) fn to_rounded_ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE_THRESHOLD: Duration = Duration::from_millis(250);

    fn at_ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn new_flow(protocol: Protocol) -> FlowStats {
        FlowStats::new("a > b".to_owned(), protocol, SILENCE_THRESHOLD, at_ms(1_000))
    }

    /// Fails if a stalled stream counts as reset, or if a gap is reported only after it ends.
    #[test]
    fn stalled_stream_goes_silent_then_recovers() {
        let mut flow = new_flow(Protocol::Tcp);
        assert_eq!(flow.record_connected(), 0);
        for seq in 0..3 {
            assert_eq!(flow.record_sent(at_ms(1_000 + seq * 20)), seq);
        }
        flow.record_data_arrival(at_ms(1_001));
        flow.record_tcp_reply(0);
        assert_eq!(flow.state(at_ms(1_200)), FlowState::Running);
        assert_eq!(flow.state(at_ms(1_700)), FlowState::Silent);
        let stalled = flow.report(at_ms(1_701), at_ms(0));
        assert_eq!(
            (stalled.since_last_reply_ms, stalled.longest_reply_gap_ms, stalled.resets),
            (700.0, 700.0, 0)
        );
        flow.record_data_arrival(at_ms(1_901));
        assert_eq!(flow.last_silence_duration_since(at_ms(1_900)), Some(at_ms(900)));
        assert_eq!(flow.last_silence_duration_since(at_ms(1_901)), None);
        let recovered = flow.report(at_ms(1_911), at_ms(0));
        assert_eq!(
            (recovered.state.as_str(), recovered.since_last_reply_ms, recovered.longest_reply_gap_ms),
            ("running", 10.0, 900.0)
        );
        // A later `since` sees only the current gap.
        assert_eq!(flow.report(at_ms(1_911), at_ms(1_902)).longest_reply_gap_ms, 10.0);
    }

    /// Fails if a broken connection is not counted as a reset, if a failed attempt is, or if the old
    /// connection's chunks are still awaited.
    #[test]
    fn broken_connection_counts_reset_and_continues_sequence() {
        let mut flow = new_flow(Protocol::Tcp);
        flow.record_connect_failure("refused".to_owned());
        flow.record_connected();
        flow.record_sent(at_ms(1_000));
        flow.record_reset("reset by peer".to_owned());
        flow.record_connect_failure("refused".to_owned());
        let broken = flow.report(at_ms(1_010), at_ms(0));
        assert_eq!((broken.state.as_str(), broken.resets, flow.chunks_in_flight()), ("broken", 1, 0));
        assert_eq!(broken.last_error.as_deref(), Some("refused"));
        assert_eq!(flow.record_connected(), 1);
        assert_eq!(flow.state(at_ms(1_010)), FlowState::Running);
    }

    /// Fails if datagrams time out only when a reply arrives.
    #[test]
    fn unanswered_datagrams_time_out_as_lost() {
        let mut flow = new_flow(Protocol::Udp);
        for seq in 0..600 {
            flow.record_sent(at_ms(1_000 + seq * 10));
        }
        let lost = flow.report(at_ms(7_000), at_ms(0)).lost;
        assert!((90..100).contains(&lost), "{lost}");
        flow.mark_in_flight_lost();
        let ended = flow.report(at_ms(7_000), at_ms(0));
        assert_eq!((ended.sent, ended.received, ended.lost), (600, 0, 600));
    }
}
