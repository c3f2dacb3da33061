//! Fragmentation and ICMP errors for packets that cannot be sent into a tunnel (RFC 9484 section 10.1).
//!
//! The dataplane's packet functions work on Ethernet frames. Tunnel packets have no link header, so this
//! module adds a dummy header and strips it from the result.

use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::packet::build::{ErrorKind, icmp_error, ipv4_fragments};
use tidegate_dataplane::packet::{self, Packet, ParseOptions};

/// Length of an Ethernet header without a VLAN tag.
const LINK: usize = 14;
const ETHERTYPES: [[u8; 2]; 2] = [[0x08, 0x00], [0x86, 0xdd]];
/// Maximum length of a generated ICMP error frame. The IP packet is at most 1,280 bytes.
const ERROR_MAX: usize = LINK + 1_280;
/// Placeholder for both MAC addresses of the dummy header. Its value is irrelevant.
const HOST: Mac = Mac([2, 0, 0, 0, 0, 1]);

fn framed(packet: &[u8]) -> Option<(Vec<u8>, Packet)> {
    let is_v6 = packet.first()? >> 4 == 6;
    let frame = [&HOST.0[..], &HOST.0, &ETHERTYPES[usize::from(is_v6)], packet].concat();
    let parsed = packet::parse(&frame, ParseOptions { partial_checksums: false }).ok()?;
    Some((frame, parsed))
}

/// Builds an ICMP "network unreachable" error for `packet`. Returns `None` if no ICMP error may be sent for
/// it.
pub fn no_route(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ErrorKind::NetUnreachable)
}

/// Builds an ICMP "host unreachable" error for a packet whose destination peer is down. Returns `None` if no
/// ICMP error may be sent for it.
pub fn host_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ErrorKind::HostUnreachable)
}

/// Builds an ICMP error whose source address is the destination of `packet`.
fn error_about(packet: &[u8], kind: ErrorKind) -> Option<Vec<u8>> {
    let (frame, parsed) = framed(packet)?;
    let mut out = vec![0; ERROR_MAX];
    let source: Addr = parsed.tuple.dst;
    let length = icmp_error(&mut out, &frame, &parsed, kind, HOST, HOST, source)?;
    Some(out.get(LINK..length)?.to_vec())
}

/// The result of handling a packet that exceeds the tunnel's MTU.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TooLong {
    /// IPv4 fragments to send instead of the packet.
    Pieces(Vec<Vec<u8>>),
    /// An ICMP error that reports the MTU to the packet's sender.
    Told(Vec<u8>),
    /// The packet is dropped, and no ICMP error may be sent.
    Lost,
}

/// Handles a packet that exceeds the MTU `longest`. Fragments an IPv4 packet if that is allowed, as on any
/// link, and otherwise builds an ICMP error.
pub fn too_long(packet: &[u8], longest: usize) -> TooLong {
    let mtu = u16::try_from(longest).unwrap_or(u16::MAX);
    let pieces = || {
        let (frame, parsed) = framed(packet)?;
        let mut writer = ipv4_fragments(&frame, &parsed, mtu)?;
        let mut pieces = Vec::new();
        let mut out = vec![0; LINK + usize::from(mtu)];
        while let Some(length) = writer.write_next(&mut out) {
            pieces.push(out.get(LINK..length)?.to_vec());
        }
        Some(pieces)
    };
    if let Some(pieces) = pieces() {
        return TooLong::Pieces(pieces);
    }
    error_about(packet, ErrorKind::FragmentationNeeded { mtu }).map_or(TooLong::Lost, TooLong::Told)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an IPv4 UDP packet with a valid header checksum.
    fn udp(payload: usize, dont_fragment: bool) -> Vec<u8> {
        let length = (28 + payload) as u16;
        let mut packet = vec![0x45, 0, 0, 0, 0, 7, if dont_fragment { 0x40 } else { 0 }, 0, 64, 17, 0, 0];
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet.extend([10, 0, 0, 1, 10, 0, 0, 2, 0, 9, 0, 9]);
        packet.extend((8 + payload as u16).to_be_bytes());
        // Zero disables the UDP checksum.
        packet.extend([0, 0]);
        packet.extend(vec![7; payload]);
        let sum: u32 = packet[..20].chunks(2).map(|it| u32::from(u16::from_be_bytes([it[0], it[1]]))).sum();
        let folded = !((sum & 0xffff) + (sum >> 16)) as u16;
        packet[10..12].copy_from_slice(&folded.to_be_bytes());
        packet
    }

    #[test]
    fn packets_are_cut_or_their_sender_is_told() {
        // Fails if oversized packets are dropped silently, which would stall a download on a path with a
        // 1300-byte MTU.
        let TooLong::Pieces(pieces) = too_long(&udp(1_200, false), 1_000) else { panic!("not cut") };
        assert!(pieces.len() == 2 && pieces.iter().all(|piece| piece.len() <= 1_000));
        let TooLong::Told(error) = too_long(&udp(1_200, true), 1_000) else { panic!("nobody is told") };
        assert_eq!(
            (error[9], &error[12..20], &error[20..22]),
            (1, &[10, 0, 0, 2, 10, 0, 0, 1][..], &[3, 4][..])
        );
        assert_eq!(error[26..28], 1_000_u16.to_be_bytes());
        assert_eq!(too_long(&[0; 3], 1_000), TooLong::Lost);
        let unreachable = no_route(&udp(8, true)).unwrap();
        assert_eq!(unreachable[20..22], [3, 0]);
    }
}
