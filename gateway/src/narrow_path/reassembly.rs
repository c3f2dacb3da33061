//! Reassembles fragmented UDP datagrams.
//!
//! The UDP checksum of the result is not verified, because WireGuard authenticates every message.

use super::fragments::{DatagramFragment, DatagramKey};
use crate::datagram::{DatagramHeader, MAX_HEADER_LEN, UDP_HEADER_LEN};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use tidegate_dataplane::time::Now;

/// Maximum length of a datagram, including its UDP header.
pub(super) const MAX_DATAGRAM_BYTES: usize = 4_096;
const MAX_FRAGMENTS_PER_DATAGRAM: usize = 16;
/// Maximum number of incomplete datagrams. A further datagram replaces the oldest one.
pub(super) const MAX_INCOMPLETE_DATAGRAMS: usize = 256;
pub(super) const REASSEMBLY_TIMEOUT_MS: u64 = 2_000;
/// The ECN codepoint "congestion experienced".
const ECN_CE: u8 = 3;

struct IncompleteDatagram {
    key: DatagramKey,
    started_at: Now,
    ecn: u8,
    bytes: Vec<u8>,
    /// The disjoint ranges of `bytes` that have arrived.
    received: Vec<Range<usize>>,
    /// The datagram's length, once its last fragment has arrived.
    total_len: Option<usize>,
}

impl IncompleteDatagram {
    /// Adds a fragment. Returns false if it exceeds a limit or contradicts the earlier fragments (RFC 5722).
    fn add(&mut self, fragment: &DatagramFragment<'_>) -> bool {
        let range: Range<usize> = fragment.offset..fragment.offset + fragment.data.len();
        if range.end > self.total_len.unwrap_or(MAX_DATAGRAM_BYTES)
            || (fragment.is_last && range.end < self.bytes.len())
            || self.received.len() == MAX_FRAGMENTS_PER_DATAGRAM
            || self.received.iter().any(|other| other.start < range.end && range.start < other.end)
        {
            return false;
        }
        if fragment.is_last {
            self.total_len = Some(range.end);
        }
        // A congestion mark on any fragment applies to the datagram (RFC 3168 section 5.3).
        if fragment.ecn == ECN_CE {
            self.ecn = ECN_CE;
        }
        self.bytes.resize(self.bytes.len().max(range.end), 0);
        self.bytes[range.clone()].copy_from_slice(fragment.data);
        self.received.push(range);
        true
    }

    fn is_complete(&self) -> bool {
        self.total_len == Some(self.received.iter().map(|range| range.len()).sum::<usize>())
    }

    /// Returns the complete datagram as an unfragmented IP packet, or `None` if its UDP length is wrong.
    fn to_packet(&self) -> Option<Vec<u8>> {
        let udp: &[u8; UDP_HEADER_LEN] = self.bytes.first_chunk()?;
        let payload: &[u8] =
            self.bytes.get(UDP_HEADER_LEN..usize::from(u16::from_be_bytes([udp[4], udp[5]])))?;
        let header: DatagramHeader = DatagramHeader {
            src: SocketAddr::new(self.key.0, u16::from_be_bytes([udp[0], udp[1]])),
            dst: SocketAddr::new(self.key.1, u16::from_be_bytes([udp[2], udp[3]])),
            ecn: self.ecn,
        };
        let mut headers: [u8; MAX_HEADER_LEN] = [0; MAX_HEADER_LEN];
        let headers_len: usize = header.write(payload, &mut headers)?;
        Some([&headers[..headers_len], payload].concat())
    }
}

/// Collects fragments until their datagrams are complete. Its methods call `on_discard` once for each
/// datagram that they give up.
#[derive(Default)]
pub struct Reassembler {
    oldest_first: VecDeque<IncompleteDatagram>,
}

impl Reassembler {
    /// Adds a fragment. If that completes its datagram, returns the datagram as an unfragmented IP packet.
    pub fn add(
        &mut self,
        fragment: &DatagramFragment<'_>,
        now: Now,
        mut on_discard: impl FnMut(),
    ) -> Option<Vec<u8>> {
        let known_index: Option<usize> = self.oldest_first.iter().rposition(|it| it.key == fragment.key);
        if known_index.is_none() {
            if self.oldest_first.len() == MAX_INCOMPLETE_DATAGRAMS {
                self.oldest_first.pop_front();
                on_discard();
            }
            self.oldest_first.push_back(IncompleteDatagram {
                key: fragment.key,
                started_at: now,
                ecn: fragment.ecn,
                bytes: Vec::new(),
                received: Vec::new(),
                total_len: None,
            });
        }
        let index: usize = known_index.unwrap_or(self.oldest_first.len() - 1);
        let is_valid: bool = self.oldest_first[index].add(fragment);
        if is_valid && !self.oldest_first[index].is_complete() {
            return None;
        }
        let packet: Option<Vec<u8>> =
            self.oldest_first.remove(index).filter(|_| is_valid).and_then(|datagram| datagram.to_packet());
        if packet.is_none() {
            on_discard();
        }
        packet
    }

    /// Discards the datagrams whose missing fragments are overdue.
    pub fn expire(&mut self, now: Now, mut on_discard: impl FnMut()) {
        while self.oldest_first.front().is_some_and(|it| now.ms_since(it.started_at) >= REASSEMBLY_TIMEOUT_MS)
        {
            self.oldest_first.pop_front();
            on_discard();
        }
    }
}
