//! Builds IPv4 and IPv6 frames for arbitrary tuples. `Site::send` fills in the MAC addresses.

use super::*;

const DEFAULT_TTL: u8 = 64;

/// Builds a TCP segment or a UDP datagram. `flags`, `seq` and `ack` apply only to TCP.
pub(super) fn transport(tuple: &Tuple, flags: u8, seq_ack: (u32, u32), payload: &str) -> Vec<u8> {
    transport_with_ttl(tuple, DEFAULT_TTL, flags, seq_ack, payload)
}

/// Builds a UDP datagram whose TTL expires at the firewall.
pub(super) fn expiring_datagram(tuple: &Tuple) -> Vec<u8> {
    transport_with_ttl(tuple, 1, 0, (0, 0), "")
}

/// Builds an ICMP "time exceeded" error with which the receiver of a UDP datagram answers its sender.
pub(super) fn time_exceeded(quoted: &Tuple) -> Vec<u8> {
    time_exceeded_at(quoted.dst, quoted)
}

pub(super) fn time_exceeded_at(router: Addr, quoted: &Tuple) -> Vec<u8> {
    let (protocol, icmp_type) = if quoted.src.is_v4() { (proto::ICMP, 11) } else { (proto::ICMPV6, 3) };
    let mut message = vec![icmp_type, 0, 0, 0, 0, 0, 0, 0];
    message.extend(&transport(quoted, 0, (0, 0), "")[14..]);
    ip_frame(&Tuple { src: router, protocol, ..quoted.reversed() }, DEFAULT_TTL, 2, message)
}

/// Builds an echo request, or the reply if the tuple's source port is the pseudo port.
pub(super) fn echo(tuple: &Tuple) -> Vec<u8> {
    let is_reply = tuple.src_port == crate::addr::ICMP_ECHO_PSEUDO_PORT;
    let [high, low] = if is_reply { tuple.dst_port } else { tuple.src_port }.to_be_bytes();
    let types = if tuple.src.is_v4() { [8, 0] } else { [128, 129] };
    ip_frame(tuple, DEFAULT_TTL, 2, vec![types[usize::from(is_reply)], 0, 0, 0, high, low, 0, 1])
}

/// Builds a segment of the handshake that announces the MSS 1460.
pub(super) fn with_mss(tuple: &Tuple, flags: u8, seq_ack: (u32, u32)) -> Vec<u8> {
    let frame = transport(tuple, flags, seq_ack, "");
    let mut l4 = [&frame[frame.len() - 20..], &[2, 4, 5, 0xb4]].concat();
    l4[12] = 0x60;
    l4[16..18].fill(0);
    ip_frame(tuple, DEFAULT_TTL, 16, l4)
}

fn transport_with_ttl(tuple: &Tuple, ttl: u8, flags: u8, (seq, ack): (u32, u32), payload: &str) -> Vec<u8> {
    let mut l4 = [tuple.src_port.to_be_bytes(), tuple.dst_port.to_be_bytes()].concat();
    let checksum_offset = if tuple.protocol == proto::TCP {
        l4.extend([seq.to_be_bytes(), ack.to_be_bytes()].concat());
        l4.extend([0x50, flags, 0xea, 0x60, 0, 0, 0, 0]);
        16
    } else {
        l4.extend((8 + payload.len() as u16).to_be_bytes());
        l4.extend([0, 0]);
        6
    };
    l4.extend(payload.bytes());
    ip_frame(tuple, ttl, checksum_offset, l4)
}

/// Wraps `l4` in IP and Ethernet headers, and fills in its checksum, which must be zero.
fn ip_frame(tuple: &Tuple, ttl: u8, checksum_offset: usize, mut l4: Vec<u8>) -> Vec<u8> {
    let (IpAddr::V6(src), IpAddr::V6(dst)) = (tuple.src.to_ip(), tuple.dst.to_ip()) else {
        let (src, dst) = (tuple.src.to_string(), tuple.dst.to_string());
        return ipv4(&src, &dst, ttl, tuple.protocol, Some(checksum_offset), &l4);
    };
    let addresses = [src.octets(), dst.octets()].concat();
    let pseudo_header = sum_words(&addresses) + u32::from(tuple.protocol) + l4.len() as u32;
    let checksum = match fold_checksum(pseudo_header + sum_words(&l4)) {
        0 => 0xffff,
        checksum => checksum,
    };
    l4[checksum_offset..][..2].copy_from_slice(&checksum.to_be_bytes());
    let mut frame = vec![0; 12];
    frame.extend([0x86, 0xdd, 0x60, 0, 0, 0]);
    frame.extend((l4.len() as u16).to_be_bytes());
    frame.extend([tuple.protocol, ttl]);
    frame.extend(addresses);
    frame.extend(l4);
    frame
}
