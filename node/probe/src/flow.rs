//! The statistics of one flow.

use super::datagrams::Datagrams;
use super::longest::Longest;
use std::time::Duration;
use tidegate_api::ProbeFlow;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlowState {
    Running,
    /// No replies are arriving.
    Silent,
    /// The TCP connection has failed and is being reopened.
    Broken,
}

impl FlowState {
    pub(crate) fn name(self) -> &'static str {
        match self {
            FlowState::Running => "running",
            FlowState::Silent => "silent",
            FlowState::Broken => "broken",
        }
    }
}

/// The statistics of one flow. All times are relative to the start of the probe.
#[derive(Clone, Debug)]
pub(crate) struct FlowBook {
    name: String,
    protocol: Protocol,
    /// The flow counts as silent after this long without a reply.
    silent_after: Duration,
    sent: u64,
    received: u64,
    resets: u64,
    corrupted_bytes: u64,
    /// The last connection error.
    problem: Option<String>,
    /// True while the TCP connection is established. Always true for UDP.
    connected: bool,
    /// Unanswered chunks on the current TCP connection.
    unanswered: u64,
    /// Empty for TCP.
    datagrams: Datagrams,
    heard_at: Duration,
    gaps: Longest,
    /// The end time and duration of the last gap between replies that was longer than `silent_after`.
    silence: Option<(Duration, Duration)>,
}

impl FlowBook {
    /// Creates a flow that starts at `now`. A UDP flow always counts as connected.
    pub(crate) fn new(name: String, protocol: Protocol, silent_after: Duration, now: Duration) -> FlowBook {
        FlowBook {
            name,
            protocol,
            silent_after,
            sent: 0,
            received: 0,
            resets: 0,
            corrupted_bytes: 0,
            problem: None,
            connected: protocol == Protocol::Udp,
            unanswered: 0,
            datagrams: Datagrams::default(),
            heard_at: now,
            gaps: Longest::default(),
            silence: None,
        }
    }

    /// Records a sent chunk and returns its sequence number.
    pub(crate) fn send(&mut self, now: Duration) -> u64 {
        match self.protocol {
            Protocol::Tcp => self.unanswered += 1,
            Protocol::Udp => {
                self.datagrams.look(now);
                self.datagrams.send(now);
            }
        }
        self.sent += 1;
        self.sent - 1
    }

    /// Records that data arrived from the server, which ends the current gap between replies even if the data
    /// is corrupted.
    pub(crate) fn hear(&mut self, now: Duration) {
        let lasted = self.gap(now);
        self.gaps.add(now, lasted);
        if lasted > self.silent_after {
            self.silence = Some((now, lasted));
        }
        self.heard_at = now;
    }

    /// Records a TCP reply and its number of corrupted bytes.
    pub(crate) fn take_chunk(&mut self, wrong_bytes: usize) {
        self.unanswered = self.unanswered.saturating_sub(1);
        self.received += 1;
        self.corrupted_bytes += wrong_bytes as u64;
    }

    /// Records a UDP reply and its number of corrupted bytes.
    pub(crate) fn take_datagram(&mut self, number: u64, wrong_bytes: usize) {
        self.received += u64::from(self.datagrams.come_back(number));
        self.corrupted_bytes += wrong_bytes as u64;
    }

    /// Counts data that matches no request as corrupted.
    pub(crate) fn take_rubbish(&mut self, bytes: usize) {
        self.corrupted_bytes += bytes as u64;
    }

    /// Records a new connection, and returns the sequence number of its first chunk.
    pub(crate) fn connect(&mut self) -> u64 {
        (self.connected, self.unanswered) = (true, 0);
        self.sent
    }

    /// Records that an established connection broke.
    pub(crate) fn reset(&mut self, problem: String) {
        self.resets += 1;
        self.fail(problem);
    }

    /// Records a failed connection attempt.
    pub(crate) fn fail(&mut self, problem: String) {
        (self.connected, self.unanswered) = (false, 0);
        self.problem = Some(problem);
    }

    /// Returns the number of unanswered chunks on the current TCP connection.
    pub(crate) fn unanswered(&self) -> u64 {
        self.unanswered
    }

    /// Returns the number of chunks in flight.
    pub(crate) fn missing(&self) -> u64 {
        match self.protocol {
            Protocol::Tcp => self.unanswered,
            Protocol::Udp => self.datagrams.missing(),
        }
    }

    /// Counts all datagrams that are still in flight as lost.
    pub(crate) fn end(&mut self) {
        self.datagrams.end();
    }

    /// Returns the duration of the last gap longer than `silent_after`, if that gap ended after `from`.
    pub(crate) fn silence_since(&self, from: Duration) -> Option<Duration> {
        self.silence.filter(|(end, _)| *end > from).map(|(_, lasted)| lasted)
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn resets(&self) -> u64 {
        self.resets
    }

    pub(crate) fn corrupted_bytes(&self) -> u64 {
        self.corrupted_bytes
    }

    pub(crate) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    pub(crate) fn state(&self, now: Duration) -> FlowState {
        match self.gap(now) > self.silent_after {
            // A flow that is still making its first connection attempt is not broken.
            _ if !self.connected && self.problem.is_some() => FlowState::Broken,
            true => FlowState::Silent,
            false => FlowState::Running,
        }
    }

    /// Returns the time since the last reply, or since the flow started if there was none.
    pub(crate) fn gap(&self, now: Duration) -> Duration {
        now.saturating_sub(self.heard_at)
    }

    /// Returns the longest gap from `since` on, including the current one.
    pub(crate) fn gap_max(&self, now: Duration, since: Duration) -> Duration {
        self.gaps.since(since).max(self.gap(now))
    }

    /// Returns the end of the longest gap, or `now` if that is the current gap.
    fn gap_max_end(&self, now: Duration, since: Duration) -> Duration {
        let present = now.saturating_sub(self.heard_at);
        self.gaps.span_since(since).filter(|(_, lasted)| *lasted >= present).map_or(now, |(end, _)| end)
    }

    pub(crate) fn report(&self, now: Duration, since: Duration) -> ProbeFlow {
        ProbeFlow {
            flow: self.name.clone(),
            protocol: self.protocol.name().to_owned(),
            state: self.state(now).name().to_owned(),
            sent: self.sent,
            received: self.received,
            lost: self.datagrams.lost,
            resets: self.resets,
            corrupted_bytes: self.corrupted_bytes,
            gap_ms: ms(self.gap(now)),
            gap_max_ms: ms(self.gap_max(now, since)),
            gap_max_end_ms: self.gap_max_end(now, since).as_millis() as u64,
            doubled: self.datagrams.doubled,
            overtaken: self.datagrams.overtaken,
            late: self.datagrams.late,
            problem: self.problem.clone(),
        }
    }
}

/// Converts to milliseconds, rounded to one decimal.
pub(crate) fn ms(duration: Duration) -> f64 {
    (duration.as_secs_f64() * 10_000.0).round() / 10.0
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENT_AFTER: Duration = Duration::from_millis(250);

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn flow(protocol: Protocol) -> FlowBook {
        FlowBook::new("a > b".to_owned(), protocol, SILENT_AFTER, at(1_000))
    }

    /// Fails if a stalled stream counts as reset, or if a gap is reported only after it ends.
    #[test]
    fn a_stream_that_stands_still_is_silent_and_goes_on() {
        let mut flow = flow(Protocol::Tcp);
        assert_eq!(flow.connect(), 0);
        for number in 0..3 {
            assert_eq!(flow.send(at(1_000 + number * 20)), number);
        }
        flow.hear(at(1_001));
        flow.take_chunk(0);
        assert_eq!(flow.state(at(1_200)), FlowState::Running);
        assert_eq!(flow.state(at(1_700)), FlowState::Silent);
        let standing = flow.report(at(1_701), at(0));
        assert_eq!((standing.gap_ms, standing.gap_max_ms, standing.resets), (700.0, 700.0, 0));
        flow.hear(at(1_901));
        assert_eq!(flow.silence_since(at(1_900)), Some(at(900)));
        assert_eq!(flow.silence_since(at(1_901)), None);
        let over = flow.report(at(1_911), at(0));
        assert_eq!((over.state.as_str(), over.gap_ms, over.gap_max_ms), ("running", 10.0, 900.0));
        // A later `since` sees only the current gap.
        assert_eq!(flow.report(at(1_911), at(1_902)).gap_max_ms, 10.0);
    }

    /// Fails if a broken connection is not counted as a reset, if a failed attempt is, or if the old
    /// connection's chunks are still awaited.
    #[test]
    fn a_broken_connection_is_a_reset_and_its_numbers_go_on() {
        let mut flow = flow(Protocol::Tcp);
        flow.fail("refused".to_owned());
        flow.connect();
        flow.send(at(1_000));
        flow.reset("reset by peer".to_owned());
        flow.fail("refused".to_owned());
        let broken = flow.report(at(1_010), at(0));
        assert_eq!((broken.state.as_str(), broken.resets, flow.missing()), ("broken", 1, 0));
        assert_eq!(broken.problem.as_deref(), Some("refused"));
        assert_eq!(flow.connect(), 1);
        assert_eq!(flow.state(at(1_010)), FlowState::Running);
    }

    /// Fails if datagrams time out only when a reply arrives.
    #[test]
    fn datagrams_that_find_no_way_are_lost() {
        let mut flow = flow(Protocol::Udp);
        for number in 0..600 {
            flow.send(at(1_000 + number * 10));
        }
        let lost = flow.report(at(7_000), at(0)).lost;
        assert!((90..100).contains(&lost), "{lost}");
        flow.end();
        let ended = flow.report(at(7_000), at(0));
        assert_eq!((ended.sent, ended.received, ended.lost), (600, 0, 600));
    }
}
