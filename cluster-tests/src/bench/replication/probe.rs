//! Tests whether a node has sessions by sending replies of random flows through it.
//!
//! The policy permits no new connections from the server side, so a reply only passes a node that has its
//! session.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use super::super::bed::GENERATOR_CPU;
use super::super::frames::{BenchFlows, FrameSink};
use crate::LabError;
use crate::policies::Draw;
use crate::sys::{Netns, pin};
use crate::traffic::RawWire;

/// The payload prefix by which the sink recognizes probes (`bpf/bench.bpf.c`).
const MAGIC: [u8; 4] = *b"TGpr";
/// The delay after attaching a program, so that the kernel's deferred work does not affect the measurement.
const SETTLE: Duration = Duration::from_millis(300);
/// The number of frames sent before other threads may use the CPU.
const BURST: usize = 32;
/// How long to wait for probes before resending the missing ones.
const AGAIN: Duration = Duration::from_millis(4);

/// A sender and a sink on either side of a node, with one reply frame for each probed flow.
pub(super) struct WireProbe {
    to_node: RawWire,
    from_node: FrameSink,
    frames: Vec<Vec<u8>>,
}

impl WireProbe {
    /// Opens the sender and the sink on the node's bridge ports (`socket`) in the switches before and behind
    /// it, so that only the node's latency is measured. `macs` are the MAC addresses of the node's interface
    /// and the server. `numbers` are the flows to probe.
    pub(super) fn open(
        [before, behind]: [&Netns; 2],
        socket: &str,
        macs: [[u8; 6]; 2],
        flows: &BenchFlows,
        numbers: &[u32],
    ) -> Result<WireProbe, LabError> {
        let (to_node, from_node) =
            (RawWire::open_to_send(before, socket)?, FrameSink::attach(behind, socket, flows)?);
        std::thread::sleep(SETTLE);
        let frame = |(place, number): (u32, &u32)| frame(flows, &macs.concat(), *number, place);
        Ok(WireProbe { to_node, from_node, frames: (0..).zip(numbers).map(frame).collect() })
    }

    /// Resends each flow's reply until one has arrived for every flow. Returns the time of the last arrival,
    /// or fails after the timeout `patience`.
    pub(super) fn until_all_pass(&self, patience: Duration) -> Result<Instant, LabError> {
        // Pin the sender. The kernel tends to wake a frame's receiver on the sending CPU, where it would have
        // to wait.
        let pinned = || pin(GENERATOR_CPU).and_then(|()| self.send_until_all_pass(patience));
        let ended = std::thread::scope(|scope| scope.spawn(pinned).join());
        ended.map_err(|_| LabError::Check("the probe's thread panicked".to_owned()))?
    }

    fn send_until_all_pass(&self, patience: Duration) -> Result<Instant, LabError> {
        let deadline = Instant::now() + patience;
        let all = self.frames.len() as u64;
        let mut missing: Vec<usize> = (0..self.frames.len()).collect();
        loop {
            // Until something passes, probe only one flow. More probes would slow down the process that
            // installs the sessions.
            let has_begun = missing.len() < self.frames.len();
            let asked = if has_begun { &missing[..] } else { &missing[..1] };
            let expected = all - (missing.len() - asked.len()) as u64;
            self.send(asked)?;
            let end = Instant::now() + AGAIN;
            while self.from_node.probes_arrived()? < expected && Instant::now() < end {
                std::thread::sleep(Duration::from_micros(50));
            }
            let (now, arrived) = (Instant::now(), self.from_node.probes_arrived()?);
            if arrived == all {
                return Ok(now);
            }
            if now >= deadline {
                let seconds = patience.as_secs();
                let text = format!("{} of {all} flows do not pass after {seconds} s", all - arrived);
                return Err(LabError::Check(text));
            }
            missing = match arrived {
                0 => missing,
                1 if !has_begun => missing.split_off(1),
                _ => self.missing()?,
            };
        }
    }

    fn send(&self, places: &[usize]) -> Result<(), LabError> {
        for burst in places.chunks(BURST) {
            let frames = burst.iter().map(|place| self.frames[*place].as_slice());
            self.to_node.send_all(frames).map_err(|source| LabError::system("send frames", source))?;
        }
        Ok(())
    }

    fn missing(&self) -> Result<Vec<usize>, LabError> {
        let mut missing = Vec::new();
        for place in 0..self.frames.len() {
            if !self.from_node.has_arrived(place as u32)? {
                missing.push(place);
            }
        }
        Ok(missing)
    }
}

/// Builds a reply frame for flow `number`, carrying the probe index `place`.
fn frame(flows: &BenchFlows, macs: &[u8], number: u32, place: u32) -> Vec<u8> {
    let (client, client_port) = flows.client(number);
    // Pad to the minimum frame size.
    let payload = [&MAGIC[..], &place.to_be_bytes(), &[0; 10]].concat();
    let packet = datagram((flows.server, flows.server_port), (client, client_port), &payload);
    [macs, &[0x08, 0x00], &packet].concat()
}

/// Builds an IPv4 packet that contains a UDP datagram.
fn datagram(from: (Ipv4Addr, u16), to: (Ipv4Addr, u16), payload: &[u8]) -> Vec<u8> {
    let udp_length = (8 + payload.len()) as u16;
    let mut ip = vec![0x45, 0];
    ip.extend((20 + udp_length).to_be_bytes());
    ip.extend([0, 0, 0x40, 0, 64, 17, 0, 0]);
    ip.extend(from.0.octets());
    ip.extend(to.0.octets());
    let sum = checksum(&[&ip]);
    ip[10..12].copy_from_slice(&sum.to_be_bytes());
    let mut udp = Vec::new();
    udp.extend(from.1.to_be_bytes());
    udp.extend(to.1.to_be_bytes());
    udp.extend(udp_length.to_be_bytes());
    udp.extend([0, 0]);
    udp.extend(payload);
    let pseudo = [&[0, 17][..], &udp_length.to_be_bytes()[..]].concat();
    // A checksum of zero is sent as all ones (RFC 768).
    let sum = match checksum(&[&ip[12..20], &pseudo, &udp]) {
        0 => 0xffff,
        sum => sum,
    };
    udp[6..8].copy_from_slice(&sum.to_be_bytes());
    ip.extend(udp);
    ip
}

/// Computes the Internet checksum. All pieces except the last must have an even length.
fn checksum(pieces: &[&[u8]]) -> u16 {
    let words = pieces.iter().flat_map(|piece| piece.chunks(2));
    let sum: u32 =
        words.map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or(0))).sum();
    let folded = (sum & 0xffff) + (sum >> 16);
    !((folded & 0xffff) + (folded >> 16)) as u16
}

/// Returns up to `count` distinct flow numbers below `among`, chosen pseudo-randomly from `seed`.
pub(super) fn random_flows(count: u32, among: u32, seed: u64) -> Vec<u32> {
    let mut picked = BTreeSet::new();
    let mut draw = Draw::new(seed);
    while picked.len() < count.min(among) as usize {
        picked.insert(draw.below(among));
    }
    picked.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a checksum is wrong. The checksum over a valid packet is zero.
    #[test]
    fn checksums_are_those_of_the_rfc() {
        let (from, to) = ((Ipv4Addr::new(10, 81, 2, 10), 5000), (Ipv4Addr::new(10, 82, 0, 3), 1031));
        let packet = datagram(from, to, b"TGprabcd");
        assert_eq!(checksum(&[&packet[..20]]), 0);
        let pseudo = [0, 17, 0, 16];
        assert_eq!(checksum(&[&packet[12..20], &pseudo, &packet[20..]]), 0);
    }

    #[test]
    fn random_flows_are_different_and_exist() {
        assert_eq!(random_flows(1000, 1000, 7), (0..1000).collect::<Vec<_>>());
        let some = random_flows(1000, 1_000_000, 7);
        assert_eq!(some.len(), 1000);
        assert!(some.iter().all(|number| *number < 1_000_000));
        assert_ne!(some, random_flows(1000, 1_000_000, 8));
    }
}
