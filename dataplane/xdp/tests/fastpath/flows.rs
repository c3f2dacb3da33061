//! Builds the frames of test flows.

use super::*;
pub(super) use tidegate_test_support::checksum::{fold_checksum, sum_words};

/// A test flow and the next sequence numbers of its two endpoints.
pub(super) struct TestFlow {
    pub(super) is_ipv4: bool,
    pub(super) is_tcp: bool,
    pub(super) host_number: u8,
    pub(super) client_port: u16,
    /// How the policy translates the flow, if it is IPv6.
    pub(super) translation: Ipv6Translation,
    pub(super) next_seq: [u32; 2],
    /// The reply tuple, once it is known. With NAT, the engine chooses the ports.
    pub(super) reply_tuple: Option<Tuple>,
}

/// The ways in which a packet deviates from a plain one.
#[derive(Default)]
pub(super) struct PacketOptions {
    pub(super) payload_len: usize,
    /// Bytes that precede those of `payload_len`.
    pub(super) payload: Vec<u8>,
    pub(super) tcp_flags: Option<u8>,
    pub(super) has_ae_flag: bool,
    pub(super) ttl: Option<u8>,
    pub(super) partial_checksum: bool,
    pub(super) checksum_override: Option<u16>,
    pub(super) has_timestamps: bool,
    pub(super) extra_tcp_options: Vec<u8>,
    /// Replaces the protocol and everything after the IP header.
    pub(super) raw_payload: Option<(u8, Vec<u8>)>,
    pub(super) zero_checksum: bool,
    pub(super) padding_len: usize,
    pub(super) is_fragment: bool,
    pub(super) lacks_dont_fragment: bool,
    pub(super) traffic_class: u8,
    pub(super) foreign_dst_mac: bool,
}

impl TestFlow {
    pub(super) fn host_address(&self, side: usize) -> String {
        match self.is_ipv4 {
            true => format!("10.{}.0.{}", side + 1, self.host_number),
            false if side == 0 => format!("fd01::{}", self.host_number),
            false => self.translation.server_address(self.host_number),
        }
    }

    /// Makes the server answer the packet that it has received.
    pub(super) fn learn_reply_tuple(&mut self, received: Option<&Vec<u8>>) {
        let tuple = || tidegate_dataplane::packet::peek_tuple(received?).map(|it| it.reversed());
        self.reply_tuple = self.reply_tuple.or_else(tuple);
    }

    pub(super) fn build_frame(&mut self, sender: usize, packet_options: &PacketOptions) -> Vec<u8> {
        let reply_tuple = self.reply_tuple.filter(|_| sender == 1);
        let ports = match reply_tuple {
            Some(reply_tuple) => [reply_tuple.src_port, reply_tuple.dst_port],
            None => [[self.client_port, 53], [53, self.client_port]][sender],
        };
        let mut transport: Vec<u8> = ports.iter().flat_map(|port| port.to_be_bytes()).collect();
        let payload_len = packet_options.payload.len() + packet_options.payload_len;
        let checksum_offset = if self.is_tcp {
            let flags = packet_options.tcp_flags.unwrap_or(0x10);
            transport.extend(self.next_seq[sender].to_be_bytes());
            transport.extend(if flags & 0x10 == 0 { 0 } else { self.next_seq[1 - sender] }.to_be_bytes());
            let timestamps: &[u8] =
                if packet_options.has_timestamps { &[1, 1, 8, 10, 1, 2, 3, 4, 5, 6, 7, 8] } else { &[] };
            let tcp_options = [timestamps, &packet_options.extra_tcp_options].concat();
            transport.extend([
                (5 + tcp_options.len() as u8 / 4) << 4 | u8::from(packet_options.has_ae_flag),
                flags,
                0xf0,
                0,
                0,
                0,
                0,
                0,
            ]);
            transport.extend(tcp_options);
            let seq_len = payload_len as u32 + u32::from(flags & 2 != 0) + u32::from(flags & 1 != 0);
            self.next_seq[sender] = self.next_seq[sender].wrapping_add(seq_len);
            16
        } else {
            transport.extend((8 + payload_len as u16).to_be_bytes());
            transport.extend([0, 0]);
            6
        };
        transport.extend(&packet_options.payload);
        transport.extend((0..packet_options.payload_len).map(|n| n as u8 ^ 0x5a));
        let protocol = if self.is_tcp { 6 } else { 17 };
        let hosts = match reply_tuple {
            Some(reply_tuple) => [reply_tuple.src, reply_tuple.dst].map(|address| address.to_string()),
            None => [sender, 1 - sender].map(|side| self.host_address(side)),
        };
        let address_bytes: Vec<u8> = hosts
            .iter()
            .flat_map(|host| match host.parse().unwrap() {
                IpAddr::V4(v4) => v4.octets().to_vec(),
                IpAddr::V6(v6) => v6.octets().to_vec(),
            })
            .collect();
        let pseudo_header_sum =
            !fold_checksum(sum_words(&address_bytes) + protocol as u32 + transport.len() as u32);
        let full_checksum = fold_checksum(u32::from(pseudo_header_sum) + sum_words(&transport));
        let full_checksum = if full_checksum == 0 { 0xffff } else { full_checksum };
        let checksum = packet_options.checksum_override.unwrap_or(if packet_options.partial_checksum {
            pseudo_header_sum
        } else {
            full_checksum
        });
        if !packet_options.zero_checksum {
            transport[checksum_offset..checksum_offset + 2].copy_from_slice(&checksum.to_be_bytes());
        }
        let (protocol, transport) = packet_options.raw_payload.clone().unwrap_or((protocol, transport));
        let ttl = packet_options.ttl.unwrap_or(64);
        let port = PORTS[sender];
        let mut frame =
            if packet_options.foreign_dst_mac { vec![2, 9, 9, 9, 9, 9] } else { port_mac(port).0.to_vec() };
        frame.extend([2, 0, 0, if self.is_ipv4 { 1 } else { 2 }, port.0, self.host_number]);
        let class = packet_options.traffic_class;
        if address_bytes.len() == 8 {
            let flags = match packet_options {
                PacketOptions { is_fragment: true, .. } => 0x20,
                PacketOptions { lacks_dont_fragment: true, .. } => 0,
                _ => 0x40,
            };
            let mut ip = vec![0x45, class];
            ip.extend((20 + transport.len() as u16).to_be_bytes());
            ip.extend([0, 7, flags, 0, ttl, protocol, 0, 0]);
            ip.extend(address_bytes);
            let header_checksum = fold_checksum(sum_words(&ip));
            ip[10..12].copy_from_slice(&header_checksum.to_be_bytes());
            frame.extend([8, 0]);
            frame.extend(ip);
        } else {
            frame.extend([0x86, 0xdd, 0x60 | class >> 4, class << 4, 0, class]);
            frame.extend((transport.len() as u16).to_be_bytes());
            frame.extend([protocol, ttl]);
            frame.extend(address_bytes);
        }
        frame.extend(transport);
        frame.resize(frame.len() + packet_options.padding_len, 0xee);
        frame
    }
}

pub(super) fn sack_option(blocks: u8) -> Vec<u8> {
    [1, 1, 5, 2 + 8 * blocks].into_iter().chain(2..2 + 8 * blocks).collect()
}

pub(super) fn random_packet_options(random: &mut SeededRng, is_tcp: bool) -> PacketOptions {
    let mut packet_options = PacketOptions {
        payload_len: [0, 1, 18, 100, 511, 512, 513, 1400][random.below(8) as usize],
        has_timestamps: random.one_in(2),
        partial_checksum: random.one_in(4),
        padding_len: random.below(5) as usize * 3,
        traffic_class: random.next_u64() as u8,
        ..PacketOptions::default()
    };
    match random.below(40) {
        0 => packet_options.tcp_flags = Some(random.next_u64() as u8),
        1 => packet_options.tcp_flags = Some(0x18),
        2 => packet_options.ttl = Some(random.below(3) as u8),
        // Such a FIN must be dropped. Damage that may pass is tested in `damage.rs`.
        3 if is_tcp => {
            packet_options.tcp_flags = Some(0x11);
            packet_options.checksum_override = Some(random.next_u64() as u16);
        }
        4 => packet_options.extra_tcp_options = sack_option(1 + random.below(3) as u8),
        5 if !is_tcp => packet_options.zero_checksum = true,
        6 => packet_options.is_fragment = true,
        7 => packet_options.foreign_dst_mac = true,
        8 => packet_options.payload_len = 1_600,
        _ => {}
    }
    packet_options
}
