//! Minimal Ethernet frame parsing and corruption for the impairment switch.

use tidegate_test_support::SeededRng;
use tidegate_test_support::checksum::fold_checksum;

const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const IPPROTO_UDP: u8 = 17;
const ETHERNET_HEADER_BYTES: usize = 14;
const UDP_HEADER_BYTES: usize = 8;

/// Returns the source MAC address.
pub(super) fn source_mac(frame: &[u8]) -> Option<[u8; 6]> {
    frame.get(6..12)?.try_into().ok()
}

/// Returns the destination MAC address, or `None` for multicast and broadcast.
pub(super) fn unicast_destination_mac(frame: &[u8]) -> Option<[u8; 6]> {
    let mac: [u8; 6] = frame.get(0..6)?.try_into().ok()?;
    (mac[0] & 1 == 0).then_some(mac)
}

/// Flips one random bit after the IP header. For UDP, the bit is in the payload and the checksum is updated
/// to match. For other protocols, the receiver's checksum detects the error. Returns false if the frame was
/// left unchanged, for example because it is not IP.
pub(super) fn corrupt(frame: &mut [u8], rng: &mut SeededRng) -> bool {
    let Some((at, is_udp)) = locate_transport(frame) else { return false };
    if is_udp {
        return frame.get_mut(at..).is_some_and(|udp| corrupt_udp(udp, rng));
    }
    match frame.len().saturating_sub(at) {
        0 => false,
        length => {
            frame[at + rng.below(length)] ^= 1_u8 << rng.below(8);
            true
        }
    }
}

/// Returns the offset of the IP payload, and whether it is an unfragmented UDP datagram.
fn locate_transport(frame: &[u8]) -> Option<(usize, bool)> {
    let ip = frame.get(ETHERNET_HEADER_BYTES..)?;
    let ethertype: [u8; 2] = frame.get(12..14)?.try_into().ok()?;
    match ethertype {
        ETHERTYPE_IPV4 => {
            let header_len = usize::from(ip.first()? & 15) * 4;
            let is_unfragmented = ip.get(6)? & 0x3f == 0 && *ip.get(7)? == 0;
            Some((ETHERNET_HEADER_BYTES + header_len, *ip.get(9)? == IPPROTO_UDP && is_unfragmented))
        }
        ETHERTYPE_IPV6 => Some((ETHERNET_HEADER_BYTES + 40, *ip.get(6)? == IPPROTO_UDP)),
        _ => None,
    }
}

fn corrupt_udp(udp: &mut [u8], rng: &mut SeededRng) -> bool {
    let Some(header) = udp.first_chunk::<UDP_HEADER_BYTES>() else { return false };
    let length = usize::from(u16::from_be_bytes([header[4], header[5]])).min(udp.len());
    let checksum = u16::from_be_bytes([header[6], header[7]]);
    let Some(payload_len @ 1..) = length.checked_sub(UDP_HEADER_BYTES) else { return false };
    let at = UDP_HEADER_BYTES + rng.below(payload_len);
    let word_offset = at & !1;
    let before = word_at(udp, word_offset, length);
    udp[at] ^= 1_u8 << rng.below(8);
    if checksum != 0 {
        // RFC 1624 equation 3. A result of zero would mean that there is no checksum.
        let checksum = !fold_checksum(
            u32::from(!checksum) + u32::from(!before) + u32::from(word_at(udp, word_offset, length)),
        );
        let checksum = if checksum == 0xffff { 0xffff } else { !checksum };
        udp[6..8].copy_from_slice(&checksum.to_be_bytes());
    }
    true
}

/// Returns a 16-bit word of the datagram as the checksum sees it: an odd final byte is padded with zero.
fn word_at(udp: &[u8], at: usize, length: usize) -> u16 {
    u16::from_be_bytes([udp[at], if at + 1 < length { udp[at + 1] } else { 0 }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use etherparse::{PacketBuilder, SlicedPacket, TransportSlice};

    fn udp_frame(v6: bool, payload: &[u8]) -> Vec<u8> {
        let ethernet = PacketBuilder::ethernet2([2; 6], [4; 6]);
        let ip = match v6 {
            false => ethernet.ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64),
            true => ethernet.ipv6([1; 16], [2; 16], 64),
        };
        let mut frame = Vec::new();
        ip.udp(7, 9).write(&mut frame, payload).unwrap();
        frame
    }

    /// Fails if corruption changes anything but one payload bit and the checksum, or if the receiver's kernel
    /// would drop the datagram.
    #[test]
    fn corruption_flips_one_bit_with_valid_checksum() {
        let mut rng = SeededRng::new(1);
        for (v6, length) in (1..40).flat_map(|length| [(false, length), (true, length)]) {
            let before = udp_frame(v6, &vec![0xa7; length]);
            let mut after = before.clone();
            assert!(corrupt(&mut after, &mut rng));
            let payload_offset = before.len() - length;
            let flipped_bits = |range: std::ops::Range<usize>| -> u32 {
                before[range.clone()].iter().zip(&after[range]).map(|(a, b)| (a ^ b).count_ones()).sum()
            };
            assert_eq!(
                (flipped_bits(0..payload_offset - 2), flipped_bits(payload_offset..before.len())),
                (0, 1)
            );
            let packet = SlicedPacket::from_ethernet(&after).unwrap();
            let Some(TransportSlice::Udp(udp)) = packet.transport else { panic!("UDP") };
            let expected = match packet.net.as_ref().unwrap() {
                etherparse::NetSlice::Ipv4(ip) => udp.to_header().calc_checksum_ipv4_raw(
                    ip.header().source(),
                    ip.header().destination(),
                    udp.payload(),
                ),
                etherparse::NetSlice::Ipv6(ip) => udp.to_header().calc_checksum_ipv6_raw(
                    ip.header().source(),
                    ip.header().destination(),
                    udp.payload(),
                ),
                etherparse::NetSlice::Arp(_) => panic!("IP"),
            };
            assert_eq!(udp.checksum(), expected.unwrap(), "{length}");
        }
    }

    /// Fails if an ARP frame is corrupted, which could poison a neighbour table, or if a truncated frame
    /// causes a panic.
    #[test]
    fn corruption_skips_arp_and_tolerates_truncation() {
        let mut rng = SeededRng::new(1);
        let arp = [[0xff; 6].as_slice(), &[4; 6], &[8, 6], &[1; 28]].concat();
        let mut frame = arp.clone();
        assert!(!corrupt(&mut frame, &mut rng));
        assert_eq!(frame, arp);
        let full_frame = udp_frame(false, &[1; 9]);
        for length in 0..full_frame.len() {
            corrupt(&mut full_frame[..length].to_vec(), &mut rng);
        }
    }
}
