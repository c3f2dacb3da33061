//! Builds TCP resets (RFC 9293 sections 3.5.2 and 3.10.7.1), and the challenges that provoke a reset.

use super::FrameHeaders;
use crate::addr::{Mac, Tuple, proto};
use crate::packet::network::DEFAULT_TTL;
use crate::packet::{Fragment, L4, Packet, checksum, tcp, tcp_flags};

/// A TCP reset, sent as if from one endpoint of a connection to the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpReset {
    /// The source and destination of the reset.
    pub tuple: Tuple,
    /// The sequence number. `None` is written as 0.
    pub seq: Option<u32>,
    /// The acknowledgement number. If it is `None`, the ACK flag is not set.
    pub ack: Option<u32>,
}

impl TcpReset {
    /// Returns the reset that a closed port at the destination would send in response to segment `packet`.
    /// Returns `None` unless `packet` is an unfragmented TCP segment without RST, since a reset is never
    /// answered.
    pub fn in_response_to(packet: &Packet) -> Option<TcpReset> {
        let L4::Tcp(segment) = packet.l4_info else { return None };
        if segment.flags & tcp_flags::RST != 0 || packet.fragmentation != Fragment::Unfragmented {
            return None;
        }
        let tuple = packet.tuple.reversed();
        Some(match segment.flags & tcp_flags::ACK != 0 {
            true => TcpReset { tuple, seq: Some(segment.ack), ack: None },
            false => TcpReset {
                tuple,
                seq: None,
                ack: Some(segment.seq.wrapping_add(segment.sequence_space_len())),
            },
        })
    }

    /// Writes the reset as an Ethernet frame and returns its length, or `None` if `out` is too short.
    pub fn write(&self, out: &mut [u8], src_mac: Mac, dst_mac: Mac) -> Option<usize> {
        let flags = if self.ack.is_some() { tcp_flags::RST | tcp_flags::ACK } else { tcp_flags::RST };
        EmptySegment { tuple: self.tuple, seq: self.seq.unwrap_or(0), ack: self.ack.unwrap_or(0), flags }
            .write(out, src_mac, dst_mac)
    }

    /// Like `write`, for a keepalive in place of the reset (RFC 9293 section 3.8.4).
    pub fn write_keepalive(&self, out: &mut [u8], src_mac: Mac, dst_mac: Mac) -> Option<usize> {
        EmptySegment {
            tuple: self.tuple,
            seq: self.seq?.wrapping_sub(1),
            ack: self.ack?,
            flags: tcp_flags::ACK,
        }
        .write(out, src_mac, dst_mac)
    }
}

/// Writes the [reset](TcpReset::in_response_to) that responds to segment `packet`, if there is one.
pub fn tcp_reset(out: &mut [u8], packet: &Packet, src_mac: Mac, dst_mac: Mac) -> Option<usize> {
    TcpReset::in_response_to(packet)?.write(out, src_mac, dst_mac)
}

/// A bare ACK that answers a SYN with an unacceptable acknowledgement number. The client must respond with a
/// RST whose sequence number is `cookie`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SynChallenge {
    /// The source and destination of the challenge.
    pub tuple: Tuple,
    pub cookie: u32,
}

impl SynChallenge {
    /// Writes the challenge as an Ethernet frame and returns its length, or `None` if `out` is too short.
    pub fn write(&self, out: &mut [u8], src_mac: Mac, dst_mac: Mac) -> Option<usize> {
        // The sequence number must be 0. Linux connection tracking in front of the client considers the RST
        // valid only if its acknowledgement field, which is 0, equals the end of this segment.
        EmptySegment { tuple: self.tuple, seq: 0, ack: self.cookie, flags: tcp_flags::ACK }
            .write(out, src_mac, dst_mac)
    }
}

/// A TCP segment without options or payload, and with a window of 0.
struct EmptySegment {
    tuple: Tuple,
    seq: u32,
    ack: u32,
    flags: u8,
}

impl EmptySegment {
    fn write(&self, out: &mut [u8], src_mac: Mac, dst_mac: Mac) -> Option<usize> {
        let Tuple { src, dst, src_port, dst_port, .. } = self.tuple;
        let headers = FrameHeaders {
            src_mac,
            dst_mac,
            src,
            dst,
            protocol: proto::TCP,
            traffic_class: 0,
            hop_limit: DEFAULT_TTL,
        };
        let start = headers.write(out, tcp::HEADER_LEN)?;
        let header = out.get_mut(start..)?.first_chunk_mut::<{ tcp::HEADER_LEN }>()?;
        header[..2].copy_from_slice(&src_port.to_be_bytes());
        header[2..4].copy_from_slice(&dst_port.to_be_bytes());
        header[4..8].copy_from_slice(&self.seq.to_be_bytes());
        header[8..12].copy_from_slice(&self.ack.to_be_bytes());
        header[12..14].copy_from_slice(&[(tcp::HEADER_LEN as u8 / 4) << 4, self.flags]);
        // Window, checksum, urgent pointer.
        header[14..].fill(0);
        let field = checksum::fold_and_complement(
            checksum::ones_complement_sum(header) + headers.pseudo_header_sum(tcp::HEADER_LEN),
        );
        header[tcp::CHECKSUM_OFFSET..tcp::CHECKSUM_OFFSET + 2].copy_from_slice(&field.to_be_bytes());
        Some(start + tcp::HEADER_LEN)
    }
}
