//! Packets that do not go into a tunnel, and what their sender is told or gets done instead (RFC 9484 section 10.1).
//!
//! The packet path knows frames. Packets of tunnels have no link header, so they get one here, and what comes out loses it.

use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::packet::build::{ErrorKind, icmp_error, ipv4_fragments};
use tidegate_dataplane::packet::{self, Packet, ParseOptions};

/// Length of the link header, without VLAN.
const LINK: usize = 14;
const ETHERTYPES: [[u8; 2]; 2] = [[0x08, 0x00], [0x86, 0xdd]];
/// Longest frame that is made here: an ICMP error has at most 1,280 bytes.
const ERROR_MAX: usize = LINK + 1_280;
/// Nobody's; neither is looked at.
const HOST: Mac = Mac([2, 0, 0, 0, 0, 1]);

fn framed(packet: &[u8]) -> Option<(Vec<u8>, Packet)> {
    let is_v6 = packet.first()? >> 4 == 6;
    let frame = [&HOST.0[..], &HOST.0, &ETHERTYPES[usize::from(is_v6)], packet].concat();
    let parsed = packet::parse(&frame, ParseOptions { partial_checksums: false }).ok()?;
    Some((frame, parsed))
}

/// Says that nothing leads to a packet's destination; `None`: no error may be sent about it.
pub fn no_route(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ErrorKind::NetUnreachable)
}

/// Says that the peer which has a packet's destination is gone; `None`: no error may be sent about it.
pub fn host_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    error_about(packet, ErrorKind::HostUnreachable)
}

/// As from the packet's destination.
fn error_about(packet: &[u8], kind: ErrorKind) -> Option<Vec<u8>> {
    let (frame, parsed) = framed(packet)?;
    let mut out = vec![0; ERROR_MAX];
    let source: Addr = parsed.tuple.dst;
    let length = icmp_error(&mut out, &frame, &parsed, kind, HOST, HOST, source)?;
    Some(out.get(LINK..length)?.to_vec())
}

/// What becomes of a packet that is longer than the tunnel carries.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TooLong {
    /// It goes in pieces.
    Pieces(Vec<Vec<u8>>),
    /// Its sender is told how long it may be.
    Told(Vec<u8>),
    /// It is lost, and nobody may be told.
    Lost,
}

/// IPv4 packets are cut where that is allowed, like on any link.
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

    /// A UDP packet over IPv4, its checksum right.
    fn udp(payload: usize, dont_fragment: bool) -> Vec<u8> {
        let length = (28 + payload) as u16;
        let mut packet = vec![0x45, 0, 0, 0, 0, 7, if dont_fragment { 0x40 } else { 0 }, 0, 64, 17, 0, 0];
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet.extend([10, 0, 0, 1, 10, 0, 0, 2, 0, 9, 0, 9]);
        packet.extend((8 + payload as u16).to_be_bytes());
        // UDP without a checksum.
        packet.extend([0, 0]);
        packet.extend(vec![7; payload]);
        let sum: u32 = packet[..20].chunks(2).map(|it| u32::from(u16::from_be_bytes([it[0], it[1]]))).sum();
        let folded = !((sum & 0xffff) + (sum >> 16)) as u16;
        packet[10..12].copy_from_slice(&folded.to_be_bytes());
        packet
    }

    #[test]
    fn packets_are_cut_or_their_sender_is_told() {
        // Drop them in silence, and a download stands still on a path of 1300 bytes.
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
