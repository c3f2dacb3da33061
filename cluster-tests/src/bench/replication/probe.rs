//! Tests whether a node has sessions by sending replies of random flows through it.
//!
//! The policy permits no new connections from the server side, so a reply only passes a node that has its
//! session.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};
use tidegate_test_support::checksum::checksum;

use super::super::frames::{BenchFlows, FrameSink};
use super::super::testbed::GENERATOR_CPU;
use crate::LabError;
use crate::sys::{Netns, pin_to_cpu};
use crate::traffic::PacketSocket;
use tidegate_test_support::SeededRng;

/// The payload prefix by which the sink recognizes probes (`bpf/bench.bpf.c`).
const PROBE_MAGIC: [u8; 4] = *b"TGpr";
/// The delay after attaching a program, so that the kernel's deferred work does not affect the measurement.
const SETTLE_TIME: Duration = Duration::from_millis(300);
/// The number of frames sent before other threads may use the CPU.
const BURST_FRAMES: usize = 32;
/// How long to wait for probes before resending the missing ones.
const RESEND_INTERVAL: Duration = Duration::from_millis(4);

/// A sender and a sink on either side of a node, with one reply frame for each probed flow.
pub(super) struct SessionProbe {
    sender: PacketSocket,
    sink: FrameSink,
    frames: Vec<Vec<u8>>,
}

impl SessionProbe {
    /// Opens the sender and the sink on the node's bridge ports (`switch_port`) in the switches before and behind
    /// it, so that only the node's latency is measured. `macs` are the MAC addresses of the node's interface
    /// and the server. `flow_numbers` are the flows to probe.
    pub(super) fn open(
        [ingress_switch, egress_switch]: [&Netns; 2],
        switch_port: &str,
        macs: [[u8; 6]; 2],
        flows: &BenchFlows,
        flow_numbers: &[u32],
    ) -> Result<SessionProbe, LabError> {
        let (sender, sink) = (
            PacketSocket::open_sender(ingress_switch, switch_port)?,
            FrameSink::attach(egress_switch, switch_port, flows)?,
        );
        std::thread::sleep(SETTLE_TIME);
        let build_frame =
            |(index, number): (u32, &u32)| build_reply_frame(flows, &macs.concat(), *number, index);
        Ok(SessionProbe { sender, sink, frames: (0..).zip(flow_numbers).map(build_frame).collect() })
    }

    /// Resends each flow's reply until one has arrived for every flow. Fails after `timeout`.
    pub(super) fn wait_until_all_pass(&self, timeout: Duration) -> Result<(), LabError> {
        // Pin the sender. The kernel tends to wake a frame's receiver on the sending CPU, where it would have
        // to wait.
        let run_pinned = || pin_to_cpu(GENERATOR_CPU).and_then(|()| self.send_until_all_pass(timeout));
        let joined = std::thread::scope(|scope| scope.spawn(run_pinned).join());
        joined.map_err(|_| LabError::CheckFailed("the probe's thread panicked".to_owned()))?
    }

    fn send_until_all_pass(&self, timeout: Duration) -> Result<(), LabError> {
        let deadline = Instant::now() + timeout;
        let total = self.frames.len() as u64;
        let mut missing: Vec<usize> = (0..self.frames.len()).collect();
        loop {
            // Until something passes, probe only one flow. More probes would slow down the process that
            // installs the sessions.
            let any_passed = missing.len() < self.frames.len();
            let to_send = if any_passed { &missing[..] } else { &missing[..1] };
            let expected = total - (missing.len() - to_send.len()) as u64;
            self.send(to_send)?;
            let resend_at = Instant::now() + RESEND_INTERVAL;
            while self.sink.probe_count()? < expected && Instant::now() < resend_at {
                std::thread::sleep(Duration::from_micros(50));
            }
            let (now, received) = (Instant::now(), self.sink.probe_count()?);
            if received == total {
                return Ok(());
            }
            if now >= deadline {
                let seconds = timeout.as_secs();
                let text = format!("{} of {total} flows do not pass after {seconds} s", total - received);
                return Err(LabError::CheckFailed(text));
            }
            missing = match received {
                0 => missing,
                1 if !any_passed => missing.split_off(1),
                _ => self.missing_indexes()?,
            };
        }
    }

    fn send(&self, indexes: &[usize]) -> Result<(), LabError> {
        for burst in indexes.chunks(BURST_FRAMES) {
            let frames = burst.iter().map(|index| self.frames[*index].as_slice());
            self.sender.send_all(frames).map_err(|source| LabError::system("send frames", source))?;
        }
        Ok(())
    }

    fn missing_indexes(&self) -> Result<Vec<usize>, LabError> {
        let mut missing = Vec::new();
        for index in 0..self.frames.len() {
            if !self.sink.has_received_probe(index as u32)? {
                missing.push(index);
            }
        }
        Ok(missing)
    }
}

/// Builds a reply frame for flow `number`, carrying the probe index `index`.
fn build_reply_frame(flows: &BenchFlows, macs: &[u8], number: u32, index: u32) -> Vec<u8> {
    let (client, client_port) = flows.client_endpoint(number);
    // Pad to the minimum frame size.
    let payload = [&PROBE_MAGIC[..], &index.to_be_bytes(), &[0; 10]].concat();
    let packet = build_udp_packet((flows.server, flows.server_port), (client, client_port), &payload);
    [macs, &[0x08, 0x00], &packet].concat()
}

/// Builds an IPv4 packet that contains a UDP datagram.
fn build_udp_packet(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let udp_length = (8 + payload.len()) as u16;
    let mut ip = vec![0x45, 0];
    ip.extend((20 + udp_length).to_be_bytes());
    ip.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
    ip.extend(from.0.octets());
    ip.extend(to.0.octets());
    let sum = checksum(&ip);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let mut udp = Vec::new();
    udp.extend(from.1.to_be_bytes());
    udp.extend(to.1.to_be_bytes());
    udp.extend(udp_length.to_be_bytes());
    udp.extend([0, 0]);
    udp.extend(payload);
    let pseudo_header = [&[0, 17][..], &udp_length.to_be_bytes()[..]].concat();
    // A checksum of zero is sent as all ones (RFC 768).
    let sum = match checksum(&[&ip[12..20], &pseudo_header, &udp].concat()) {
        0 => 0xffff,
        sum => sum,
    };
    udp[6..8].copy_from_slice(&sum.to_be_bytes());
    ip.extend(udp);
    ip
}

/// Returns up to `count` distinct flow numbers below `total`, chosen pseudo-randomly from `seed`.
pub(super) fn random_flows(count: u32, total: u32, seed: u64) -> Vec<u32> {
    let mut picked = BTreeSet::new();
    let mut rng = SeededRng::new(seed);
    while picked.len() < count.min(total) as usize {
        picked.insert(rng.below(total));
    }
    picked.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a checksum is wrong. The checksum over a valid packet is zero.
    #[test]
    fn udp_packet_has_valid_checksums() {
        let (from, to) = ((Ipv4Addr::new(10, 81, 2, 10), 5000), (Ipv4Addr::new(10, 82, 0, 3), 1031));
        let packet = build_udp_packet(from, to, b"TGprabcd");
        assert_eq!(checksum(&packet[..20]), 0);
        let pseudo_header = [0, 17, 0, 16];
        assert_eq!(checksum(&[&packet[12..20], &pseudo_header, &packet[20..]].concat()), 0);
    }

    #[test]
    fn random_flows_are_distinct_and_in_range() {
        assert_eq!(random_flows(1000, 1000, 7), (0..1000).collect::<Vec<_>>());
        let sample = random_flows(1000, 1_000_000, 7);
        assert_eq!(sample.len(), 1000);
        assert!(sample.iter().all(|number| *number < 1_000_000));
        assert_ne!(sample, random_flows(1000, 1_000_000, 8));
    }
}
