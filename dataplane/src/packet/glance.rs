//! The ends of a packet that may be broken: for those who look on, and never for a decision.

use super::icmp_type::{Meaning, meaning, query_ports};
use crate::addr::{Addr, Tuple, proto};

/// Addresses, protocol and ports as they stand in an Ethernet frame; `None`: it is not IP, or too short for addresses. Nothing is
/// verified. Ports are 0 in a later fragment and behind extension headers.
pub fn glance(frame: &[u8]) -> Option<Tuple> {
    let ip = frame.get(14..)?;
    let (src, dst, protocol, upper) = match frame.get(12..14)? {
        [0x08, 0x00] => {
            let address = |at| ip.get(at..)?.first_chunk().copied().map(Addr::from_v4);
            let (src, dst) = (address(12)?, address(16)?);
            let is_later = u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff != 0;
            (src, dst, ip[9], ip.get(usize::from(ip[0] & 0x0f) * 4..).filter(|_| !is_later))
        }
        [0x86, 0xdd] => {
            let address = |at| ip.get(at..)?.first_chunk().copied().map(Addr::from_v6);
            (address(8)?, address(24)?, ip[6], ip.get(40..))
        }
        _ => return None,
    };
    let word = |high: &u8, low: &u8| u16::from_be_bytes([*high, *low]);
    let (src_port, dst_port) = match (protocol, upper.unwrap_or_default()) {
        (proto::TCP | proto::UDP | proto::SCTP, [a, b, c, d, ..]) => (word(a, b), word(c, d)),
        (proto::ICMP | proto::ICMPV6, [kind, _, _, _, a, b, ..]) => match meaning(protocol, *kind) {
            Meaning::Query { port, reply } => query_ports(word(a, b), port, reply),
            _ => (0, 0),
        },
        _ => (0, 0),
    };
    Some(Tuple { src, dst, src_port, dst_port, protocol })
}
