//! Extracts the tuple from a possibly malformed packet. For diagnostics and the node's own packets only.

use super::icmp_type::{IcmpClass, classify_icmp_type, query_pseudo_ports};
use crate::addr::{Addr, Tuple, proto};

/// Returns the addresses, protocol and ports in an Ethernet frame, without any validation. Returns `None` if
/// the frame is not IP or is too short to contain the addresses. The ports are 0 for a non-first fragment and
/// for a packet with extension headers.
pub fn peek_tuple(frame: &[u8]) -> Option<Tuple> {
    let ip = frame.get(14..)?;
    let (src, dst, protocol, upper) = match frame.get(12..14)? {
        [0x08, 0x00] => {
            let address = |at| ip.get(at..)?.first_chunk().copied().map(Addr::from_v4);
            let (src, dst) = (address(12)?, address(16)?);
            let is_later_fragment = u16::from_be_bytes([ip[6], ip[7]]) & 0x1fff != 0;
            (src, dst, ip[9], ip.get(usize::from(ip[0] & 0x0f) * 4..).filter(|_| !is_later_fragment))
        }
        [0x86, 0xdd] => {
            let address = |at| ip.get(at..)?.first_chunk().copied().map(Addr::from_v6);
            (address(8)?, address(24)?, ip[6], ip.get(40..))
        }
        _ => return None,
    };
    let read_u16 = |high: &u8, low: &u8| u16::from_be_bytes([*high, *low]);
    let (src_port, dst_port) = match (protocol, upper.unwrap_or_default()) {
        (proto::TCP | proto::UDP | proto::SCTP, [a, b, c, d, ..]) => (read_u16(a, b), read_u16(c, d)),
        (proto::ICMP | proto::ICMPV6, [kind, _, _, _, a, b, ..]) => match classify_icmp_type(protocol, *kind)
        {
            IcmpClass::Query { pseudo_port, is_reply } => {
                query_pseudo_ports(read_u16(a, b), pseudo_port, is_reply)
            }
            _ => (0, 0),
        },
        _ => (0, 0),
    };
    Some(Tuple { src, dst, src_port, dst_port, protocol })
}
