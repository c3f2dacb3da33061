//! Detects addresses that are invalid for transit traffic, by running a synthetic packet through the
//! dataplane's parser.

use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::packet::{ParseOptions, checksum, parse};

/// Returns the reason for which the parser would drop the flow's packets regardless of policy and routes: a
/// martian address, or identical endpoints (LAND attack).
pub(super) fn parser_drop_reason(flow: &Tuple) -> Option<DropReason> {
    let parse_error = parse(&synthetic_frame(flow), ParseOptions::default()).err();
    // Ignore other errors: the synthetic packet only represents the addresses and ports.
    parse_error.filter(|reason| matches!(reason, DropReason::Martian | DropReason::Land))
}

/// Builds an Ethernet frame with a UDP datagram between the flow's endpoints. For ICMP both ports are equal,
/// because an ICMP query has no ports that distinguish its endpoints.
fn synthetic_frame(flow: &Tuple) -> Vec<u8> {
    let Tuple { src, dst, src_port, dst_port, protocol } = *flow;
    let source_port = if matches!(protocol, proto::ICMP | proto::ICMPV6) { dst_port } else { src_port };
    let mut udp = [0; 8];
    udp[..2].copy_from_slice(&source_port.to_be_bytes());
    udp[2..4].copy_from_slice(&dst_port.to_be_bytes());
    udp[5] = 8;
    let (ethertype, ip) = match (src.to_v4(), dst.to_v4()) {
        (Some(src), Some(dst)) => {
            let mut ip = [0x45, 0, 0, 28, 0, 0, 0, 0, 64, proto::UDP, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
            ip[12..16].copy_from_slice(&src);
            ip[16..].copy_from_slice(&dst);
            let sum = checksum::fold_and_complement(checksum::ones_complement_sum(&ip));
            ip[10..12].copy_from_slice(&sum.to_be_bytes());
            ([8, 0], ip.to_vec())
        }
        _ => {
            let bytes = |address: Addr| address.0.to_be_bytes();
            let header = [0x60, 0, 0, 0, 0, 8, proto::UDP, 64];
            ([0x86, 0xdd], [&header[..], &bytes(src), &bytes(dst)].concat())
        }
    };
    [&[0; 12][..], &ethertype, &ip, &udp].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    /// Fails if an address that the parser drops is reported as valid, or a valid address as dropped.
    #[test]
    fn martian_addresses_are_detected() {
        let drop_reason = |src: &str, dst: &str| {
            let ip = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
            parser_drop_reason(&Tuple {
                src: ip(src),
                dst: ip(dst),
                src_port: 1,
                dst_port: 2,
                protocol: proto::TCP,
            })
        };
        let good = ["10.0.0.1", "2001:db8::1"];
        for bad in ["0.1.2.3", "127.0.0.1", "169.254.1.1", "240.0.0.1", "255.255.255.255", "::1", "fe80::1"] {
            let good = good[usize::from(bad.contains(':'))];
            assert_eq!(
                [drop_reason(bad, good), drop_reason(good, bad)],
                [Some(DropReason::Martian); 2],
                "{bad} and {good}"
            );
        }
        assert_eq!(
            [drop_reason("10.0.0.1", "192.0.2.1"), drop_reason("2001:db8::1", "2001:db8::2")],
            [None; 2]
        );
    }
}
