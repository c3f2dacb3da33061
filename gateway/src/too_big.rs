//! Fragmentation and ICMP errors for packets that cannot be sent into a tunnel (RFC 9484 section 10.1).
//!
//! The dataplane's packet functions work on Ethernet frames. Tunnel packets have no link header, so this
//! module adds a dummy header and strips it from the result.

use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::packet::build::{IcmpErrorKind, icmp_error, ipv4_fragments};
use tidegate_dataplane::packet::{self, Packet, ParseOptions};

/// Length of an Ethernet header without a VLAN tag.
const ETHERNET_HEADER_LEN: usize = 14;
const ETHERTYPES_IPV4_AND_IPV6: [[u8; 2]; 2] = [[0x08, 0x00], [0x86, 0xdd]];
/// Maximum length of a generated ICMP error frame. The IP packet is at most 1,280 bytes.
const MAX_ICMP_ERROR_FRAME_LEN: usize = ETHERNET_HEADER_LEN + 1_280;
/// Placeholder for both MAC addresses of the dummy header. Its value is irrelevant.
const DUMMY_MAC: Mac = Mac([2, 0, 0, 0, 0, 1]);

fn wrap_in_ethernet(packet: &[u8]) -> Option<(Vec<u8>, Packet)> {
    let is_v6 = packet.first()? >> 4 == 6;
    let frame =
        [&DUMMY_MAC.0[..], &DUMMY_MAC.0, &ETHERTYPES_IPV4_AND_IPV6[usize::from(is_v6)], packet].concat();
    let parsed = packet::parse(&frame, ParseOptions { accepts_partial_checksums: false }).ok()?;
    Some((frame, parsed))
}

/// Builds an ICMP "network unreachable" error for `packet`. Returns `None` if no ICMP error may be sent for
/// it.
pub fn build_net_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    build_icmp_error(packet, IcmpErrorKind::NetUnreachable)
}

/// Builds an ICMP "host unreachable" error for a packet whose destination peer is down. Returns `None` if no
/// ICMP error may be sent for it.
pub fn build_host_unreachable(packet: &[u8]) -> Option<Vec<u8>> {
    build_icmp_error(packet, IcmpErrorKind::HostUnreachable)
}

/// Builds an ICMP error whose source address is the destination of `packet`.
fn build_icmp_error(packet: &[u8], kind: IcmpErrorKind) -> Option<Vec<u8>> {
    let (frame, parsed) = wrap_in_ethernet(packet)?;
    let mut out = vec![0; MAX_ICMP_ERROR_FRAME_LEN];
    let source: Addr = parsed.tuple.dst;
    let length = icmp_error(&mut out, &frame, &parsed, kind, DUMMY_MAC, DUMMY_MAC, source)?;
    Some(out.get(ETHERNET_HEADER_LEN..length)?.to_vec())
}

/// The result of handling a packet that exceeds the tunnel's MTU.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OversizeAction {
    /// IPv4 fragments to send instead of the packet.
    Fragments(Vec<Vec<u8>>),
    /// An ICMP error that reports the MTU to the packet's sender.
    IcmpError(Vec<u8>),
    /// The packet is dropped, and no ICMP error may be sent.
    Drop,
}

/// Handles a packet that exceeds `tunnel_mtu`. Fragments an IPv4 packet if that is allowed, as on any
/// link, and otherwise builds an ICMP error.
pub fn fragment_or_reject_oversized(packet: &[u8], tunnel_mtu: usize) -> OversizeAction {
    let mtu = u16::try_from(tunnel_mtu).unwrap_or(u16::MAX);
    let try_fragment = || {
        let (frame, parsed) = wrap_in_ethernet(packet)?;
        let mut writer = ipv4_fragments(&frame, &parsed, mtu)?;
        let mut fragments = Vec::new();
        let mut out = vec![0; ETHERNET_HEADER_LEN + usize::from(mtu)];
        while let Some(length) = writer.write_next(&mut out) {
            fragments.push(out.get(ETHERNET_HEADER_LEN..length)?.to_vec());
        }
        Some(fragments)
    };
    if let Some(fragments) = try_fragment() {
        return OversizeAction::Fragments(fragments);
    }
    build_icmp_error(packet, IcmpErrorKind::FragmentationNeeded { mtu })
        .map_or(OversizeAction::Drop, OversizeAction::IcmpError)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an IPv4 UDP packet with a valid header checksum.
    fn udp_packet(payload_len: usize, dont_fragment: bool) -> Vec<u8> {
        let length = (28 + payload_len) as u16;
        let mut packet = vec![0x45, 0, 0, 0, 0, 7, if dont_fragment { 0x40 } else { 0 }, 0, 64, 17, 0, 0];
        packet[2..4].copy_from_slice(&length.to_be_bytes());
        packet.extend([10, 0, 0, 1, 10, 0, 0, 2, 0, 9, 0, 9]);
        packet.extend((8 + payload_len as u16).to_be_bytes());
        // Zero disables the UDP checksum.
        packet.extend([0, 0]);
        packet.extend(vec![7; payload_len]);
        let folded = tidegate_test_support::checksum::checksum(&packet[..20]);
        packet[10..12].copy_from_slice(&folded.to_be_bytes());
        packet
    }

    #[test]
    fn oversized_packets_get_fragmented_or_icmp_error() {
        // Fails if oversized packets are dropped silently, which would stall a download on a path with a
        // 1300-byte MTU.
        let OversizeAction::Fragments(fragments) =
            fragment_or_reject_oversized(&udp_packet(1_200, false), 1_000)
        else {
            panic!("not cut")
        };
        assert!(fragments.len() == 2 && fragments.iter().all(|fragment| fragment.len() <= 1_000));
        let OversizeAction::IcmpError(error) = fragment_or_reject_oversized(&udp_packet(1_200, true), 1_000)
        else {
            panic!("nobody is told")
        };
        assert_eq!(
            (error[9], &error[12..20], &error[20..22]),
            (1, &[10, 0, 0, 2, 10, 0, 0, 1][..], &[3, 4][..])
        );
        assert_eq!(error[26..28], 1_000_u16.to_be_bytes());
        assert_eq!(fragment_or_reject_oversized(&[0; 3], 1_000), OversizeAction::Drop);
        let unreachable = build_net_unreachable(&udp_packet(8, true)).unwrap();
        assert_eq!(unreachable[20..22], [3, 0]);
    }
}
