//! Chooses the member of a bond on which a frame leaves.
//!
//! The XDP fast path computes the same function, so a flow keeps its member when it moves between the two paths.

use super::TransmitPath;

const ETHERNET_HEADER_LEN: usize = 14;
const IPV6_HEADER_LEN: usize = 40;
const PROTOCOL_TCP: u8 = 6;
const PROTOCOL_UDP: u8 = 17;

/// How one worker transmits on an interface whose device is a bond in native mode.
pub(super) struct BondEgress {
    /// VLAN ID on the bond, or 0 for untagged frames.
    pub(super) vlan: u16,
    /// The active members, sorted by ifindex.
    pub(super) members: Vec<ActiveMember>,
}

#[derive(Clone, Copy)]
pub(super) struct ActiveMember {
    pub(super) ifindex: u32,
    pub(super) path: TransmitPath,
    /// The index in the worker's queues of the queue that `path` names, if that queue is open.
    pub(super) tx_queue_index: Option<usize>,
}

impl BondEgress {
    /// Returns the member for an outgoing, untagged frame, or `None` if no member is active.
    pub(super) fn choose_member(&self, frame: &[u8]) -> Option<ActiveMember> {
        self.members.get(member_index(frame, self.members.len() as u32)).copied()
    }
}

/// Returns the position of the frame's member among `member_count` active members.
fn member_index(frame: &[u8], member_count: u32) -> usize {
    let mut hash: u32 = fold_flow(frame).unwrap_or(0);
    hash = (hash ^ (hash >> 16)).wrapping_mul(0x9e37_79b1);
    hash = (hash ^ (hash >> 15)).wrapping_mul(0x85eb_ca6b);
    (((hash >> 16) * member_count) >> 16) as usize
}

/// Returns the XOR of the 32-bit words of both addresses and, for unfragmented TCP and UDP, of the ports.
/// Returns `None` if the frame has no IP header.
fn fold_flow(frame: &[u8]) -> Option<u32> {
    let (ethernet, ip): (&[u8], &[u8]) = frame.split_at_checked(ETHERNET_HEADER_LEN)?;
    let (addresses, protocol, header_len, is_fragment): (&[u8], u8, usize, bool) = match ethernet[12..] {
        [0x08, 0x00] => {
            let header: &[u8] = ip.get(..20)?;
            let is_fragment: bool = u16::from_be_bytes([header[6], header[7]]) & 0x3fff != 0;
            (&header[12..], header[9], usize::from(header[0] & 0x0f) * 4, is_fragment)
        }
        // The next header of an IPv6 fragment is neither TCP nor UDP.
        [0x86, 0xdd] => {
            let header: &[u8] = ip.get(..IPV6_HEADER_LEN)?;
            (&header[8..], header[6], IPV6_HEADER_LEN, false)
        }
        _ => return None,
    };
    let has_ports: bool = !is_fragment && matches!(protocol, PROTOCOL_TCP | PROTOCOL_UDP);
    let ports: &[u8] = ip.get(header_len..header_len + 4).filter(|_| has_ports).unwrap_or_default();
    Some(xor_words(addresses) ^ xor_words(ports))
}

fn xor_words(mut bytes: &[u8]) -> u32 {
    let mut folded: u32 = 0;
    while let Some((word, rest)) = bytes.split_first_chunk::<4>() {
        folded ^= u32::from_ne_bytes(*word);
        bytes = rest;
    }
    folded
}
