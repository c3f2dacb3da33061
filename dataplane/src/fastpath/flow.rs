//! How a fast-path entry stores the tuples of its session.

use crate::addr::{Addr, Tuple};

/// Size of the record that a translated IPv6 session has beside its entry, in 64-bit words.
pub const TRANSLATION_WORDS: usize = 2;
/// The length of an IPv6 header less that of an IPv4 header.
const HEADER_GROWTH: i32 = 20;

/// A flow's original direction in network byte order: the addresses, then the ports and protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PackedTuple(pub(super) [u64; 5]);

/// What differs between the two tuples of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rewrite {
    None,
    Ipv4Nat,
    Nat64,
    SourcePrefix,
    DestinationPrefix,
}

impl Rewrite {
    /// Returns the bytes by which a packet grows in each direction.
    pub(super) fn growth(self) -> [i32; 2] {
        if self == Rewrite::Nat64 { [-HEADER_GROWTH, HEADER_GROWTH] } else { [0; 2] }
    }
}

/// The tuples with which a session's original direction arrives and leaves. Replies match the reverse of `post_nat`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct FastPathFlow {
    pub(super) pre_nat: PackedTuple,
    pub(super) post_nat: PackedTuple,
}

impl FastPathFlow {
    /// Two IPv6 tuples may differ in only one address.
    pub(super) fn new([pre_nat, post_nat]: &[Tuple; 2]) -> FastPathFlow {
        FastPathFlow { pre_nat: pre_nat.into(), post_nat: post_nat.into() }
    }

    /// Returns the lookup keys of the flow: one tuple, or two with NAT.
    pub(super) fn lookup_keys(&self) -> impl Iterator<Item = &PackedTuple> {
        let nat_key = Some(&self.post_nat).filter(|post_nat| **post_nat != self.pre_nat);
        std::iter::once(&self.pre_nat).chain(nat_key)
    }

    pub(super) fn rewrite(&self) -> Rewrite {
        let (pre, post) = (self.pre_nat.0, self.post_nat.0);
        match (pre[0], post[0]) {
            _ if pre == post => Rewrite::None,
            (0, _) => Rewrite::Ipv4Nat,
            (_, 0) => Rewrite::Nat64,
            _ if pre[..2] == post[..2] => Rewrite::DestinationPrefix,
            _ => Rewrite::SourcePrefix,
        }
    }

    /// Returns the first words of the entry, and the record beside it if the flow needs one. IPv4 leaves the upper half of
    /// each address unused, so its translated addresses and ports are stored there.
    pub(super) fn pack(&self, rewrite: Rewrite) -> ([u64; 5], Option<[u64; TRANSLATION_WORDS]>) {
        let (pre, post) = (self.pre_nat.0, self.post_nat.0);
        let (ipv4_addresses, ports): (u64, u64) = (post[1] | post[3] << 32, post[4] & 0xffff_ffff);
        match rewrite {
            Rewrite::None => (pre, None),
            Rewrite::Ipv4Nat => ([ipv4_addresses, pre[1], ports, pre[3], pre[4]], None),
            Rewrite::Nat64 => (pre, Some([ipv4_addresses, ports])),
            Rewrite::SourcePrefix => (pre, Some([post[0], post[1]])),
            Rewrite::DestinationPrefix => (pre, Some([post[2], post[3]])),
        }
    }

    pub(super) fn unpack(
        words: [u64; 5],
        rewrite: Rewrite,
        translation: impl FnOnce() -> [u64; TRANSLATION_WORDS],
    ) -> FastPathFlow {
        let [a, b, c, d, ports_and_protocol] = words;
        let ipv4 = |[addresses, ports]: [u64; 2]| {
            [0, addresses & 0xffff_ffff, 0, addresses >> 32, ports | ports_and_protocol >> 32 << 32]
        };
        let (pre, post): ([u64; 5], [u64; 5]) = match rewrite {
            Rewrite::None => (words, words),
            Rewrite::Ipv4Nat => ([0, b, 0, d, ports_and_protocol], ipv4([a, c])),
            Rewrite::Nat64 => (words, ipv4(translation())),
            Rewrite::SourcePrefix => {
                let [high, low] = translation();
                (words, [high, low, c, d, ports_and_protocol])
            }
            Rewrite::DestinationPrefix => {
                let [high, low] = translation();
                (words, [a, b, high, low, ports_and_protocol])
            }
        };
        FastPathFlow { pre_nat: PackedTuple(pre), post_nat: PackedTuple(post) }
    }
}

impl From<&Tuple> for PackedTuple {
    fn from(tuple: &Tuple) -> Self {
        let ([a, b], [c, d]) = (pack_address(tuple.src), pack_address(tuple.dst));
        let ports = u64::from(tuple.src_port.to_be()) | u64::from(tuple.dst_port.to_be()) << 16;
        PackedTuple([a, b, c, d, ports | u64::from(tuple.protocol) << 32])
    }
}

/// Splits an address into two `u64` values. An IPv4 address occupies only the second.
fn pack_address(addr: Addr) -> [u64; 2] {
    match addr.to_v4() {
        Some(v4) => [0, u64::from(u32::from_ne_bytes(v4))],
        None => {
            let bits = addr.0.to_be();
            [bits as u64, (bits >> 64) as u64]
        }
    }
}
