//! Detects from counters that an interface does not forward, whatever the cause.
//!
//! Each check looks for something that traffic cannot produce. Overload and malformed frames make the driver,
//! the XDP program or a worker drop frames, but they neither carry a frame past the program nor stop all
//! transmit completions.

use crate::stats::SocketRingState;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The least time between two samples. The interface is checked about once a second, and after every link
/// event.
const MIN_HEALTH_SAMPLE_INTERVAL: Duration = Duration::from_millis(900);
/// A symptom is reported once this many samples have shown it, with no healthy sample in between.
const SAMPLES_BEFORE_ALARM: u8 = 3;
/// The stack may see a passed frame twice, because IPsec feeds the decrypted packet to the same interface
/// again.
const STACK_FRAMES_PER_XDP_PASS: u64 = 2;
/// An alarm about frames that bypass the XDP program ends when the program receives frames and none has
/// bypassed it for this long.
const XDP_BYPASS_ALARM_HOLD_TIME: Duration = Duration::from_secs(3);
/// If the XDP program receives no frames at all, a bypass alarm ends this long after the last bypassing
/// frame.
const XDP_BYPASS_ALARM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The counters of one interface at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct HealthSample {
    pub(super) is_link_up: bool,
    pub(super) is_zero_copy: bool,
    /// Frames that reached the kernel's stack.
    pub(super) kernel_stack_frames: u64,
    /// Frames that the XDP program passed to the stack.
    pub(super) xdp_passed_frames: u64,
    /// The sockets, by interface index and queue.
    pub(super) sockets_by_ifindex_queue: BTreeMap<(u32, u32), SocketRingState>,
    /// In TC mode, the transmit counters of the interface's root qdisc, where fast-path packets wait too.
    pub(super) qdisc: SocketRingState,
}

/// The evidence that an interface does not forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ForwardingFailureSymptom {
    /// The kernel receives frames that the XDP program never saw.
    Bypass,
    /// Frames given to this transmit queue never complete.
    TransmitStall { queue: u32 },
}

/// The health of one interface, derived from successive samples.
#[derive(Debug, Default)]
pub(super) struct PortHealthMonitor {
    previous_sample: Option<(Instant, HealthSample)>,
    xdp_bypass_samples: u8,
    last_xdp_bypass_at: Option<Instant>,
    /// For each socket, the number of samples in which it was given frames to transmit and completed none.
    tx_stall_samples_by_socket: BTreeMap<(u32, u32), u8>,
    queues_without_buffers: usize,
    is_hoarding_buffers: bool,
}

impl PortHealthMonitor {
    /// Returns true if enough time has passed for the next sample.
    pub(super) fn is_sample_due(&self, now: Instant) -> bool {
        self.previous_sample
            .as_ref()
            .is_none_or(|(at, _)| now.duration_since(*at) >= MIN_HEALTH_SAMPLE_INTERVAL)
    }

    /// Discards what was counted since the last sample, after a repair. The next sample is only a baseline.
    pub(super) fn discard_previous_sample(&mut self) {
        self.previous_sample = None;
    }

    /// Compares a sample with the previous one. Returns true if frames bypass the XDP program and the next
    /// such sample would raise the alarm, so that the caller can still try a repair.
    pub(super) fn observe_sample(&mut self, sample: HealthSample, now: Instant) -> bool {
        let bypass_samples: u8 = self.xdp_bypass_samples;
        if let Some((_, previous)) = self.previous_sample.take() {
            self.track_buffer_imbalance(&previous, &sample);
            self.track_tx_stalls(&previous, &sample);
            self.track_xdp_bypass(&previous, &sample, now);
        }
        self.previous_sample = Some((now, sample));
        self.xdp_bypass_samples > bypass_samples && self.xdp_bypass_samples == SAMPLES_BEFORE_ALARM - 1
    }

    /// Returns the evidence that the interface does not forward, or `None` if there is none.
    pub(super) fn forwarding_failure_symptom(&self) -> Option<ForwardingFailureSymptom> {
        if self.xdp_bypass_samples >= SAMPLES_BEFORE_ALARM {
            return Some(ForwardingFailureSymptom::Bypass);
        }
        let stalled =
            self.tx_stall_samples_by_socket.iter().find(|(_, samples)| **samples >= SAMPLES_BEFORE_ALARM);
        stalled.map(|((_, queue), _)| ForwardingFailureSymptom::TransmitStall { queue: *queue })
    }

    /// Returns the number of receive queues that have had no buffer since the previous sample.
    pub(super) fn queues_without_buffers(&self) -> usize {
        self.queues_without_buffers
    }

    /// Returns true if a socket of this interface held far more than its share of packet buffers in the last
    /// two samples, while its worker was running short.
    pub(super) fn is_hoarding_buffers(&self) -> bool {
        self.is_hoarding_buffers
    }

    fn track_xdp_bypass(&mut self, previous: &HealthSample, sample: &HealthSample, now: Instant) {
        let in_stack: u64 = sample.kernel_stack_frames.saturating_sub(previous.kernel_stack_frames);
        let passed: u64 = sample.xdp_passed_frames.saturating_sub(previous.xdp_passed_frames);
        if in_stack > passed * STACK_FRAMES_PER_XDP_PASS {
            self.xdp_bypass_samples = self.xdp_bypass_samples.saturating_add(1);
            self.last_xdp_bypass_at = Some(now);
            return;
        }
        let program_ran: bool = passed > 0
            || old_and_new_socket_states(previous, sample)
                .any(|(_, old, new)| old.rx_packets != new.rx_packets);
        let hold: Duration = match (program_ran, self.xdp_bypass_samples >= SAMPLES_BEFORE_ALARM) {
            (true, false) => Duration::ZERO,
            (true, true) => XDP_BYPASS_ALARM_HOLD_TIME,
            (false, _) => XDP_BYPASS_ALARM_IDLE_TIMEOUT,
        };
        if self.last_xdp_bypass_at.is_some_and(|at| now.duration_since(at) >= hold) {
            (self.xdp_bypass_samples, self.last_xdp_bypass_at) = (0, None);
        }
    }

    fn track_tx_stalls(&mut self, previous: &HealthSample, sample: &HealthSample) {
        // No interface has the index 0.
        let qdisc = ((0, 0), &previous.qdisc, &sample.qdisc);
        for (key, old, new) in old_and_new_socket_states(previous, sample).chain([qdisc]) {
            if new.tx_completed != old.tx_completed || old.tx_pending == 0 {
                self.tx_stall_samples_by_socket.remove(&key);
                continue;
            }
            // Some zero-copy drivers report completions only in large batches. There, pending frames alone
            // prove nothing.
            let is_waiting: bool = new.tx_failures != old.tx_failures
                || (new.tx_pending > old.tx_pending && !sample.is_zero_copy);
            if is_waiting && previous.is_link_up && sample.is_link_up {
                let samples: &mut u8 = self.tx_stall_samples_by_socket.entry(key).or_default();
                *samples = samples.saturating_add(1);
            }
        }
    }

    fn track_buffer_imbalance(&mut self, previous: &HealthSample, sample: &HealthSample) {
        let pairs = || old_and_new_socket_states(previous, sample);
        let is_starved = |old: &SocketRingState, new: &SocketRingState| {
            old.rx_buffers_held_by_kernel == 0
                && new.rx_buffers_held_by_kernel == 0
                && old.rx_packets == new.rx_packets
        };
        self.queues_without_buffers = pairs().filter(|(_, old, new)| is_starved(old, new)).count();
        self.is_hoarding_buffers =
            pairs().any(|(_, old, new)| old.holds_excess_rx_buffers && new.holds_excess_rx_buffers);
    }
}

/// Returns the old and the new state of each socket that is in both samples.
fn old_and_new_socket_states<'a>(
    previous: &'a HealthSample,
    sample: &'a HealthSample,
) -> impl Iterator<Item = ((u32, u32), &'a SocketRingState, &'a SocketRingState)> {
    sample
        .sockets_by_ifindex_queue
        .iter()
        .filter_map(|(key, new)| Some((*key, previous.sockets_by_ifindex_queue.get(key)?, new)))
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
