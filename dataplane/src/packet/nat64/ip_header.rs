//! Reads the IP header of one family, and writes that of the other (RFC 7915 sections 4.1 and 5.1).

use crate::addr::Tuple;
use crate::packet::{checksum, ipv4, ipv6};

const FRAGMENT_HEADER_LEN: usize = 8;
/// The length that a packet of the IPv6 minimum MTU has in IPv4. Its sender cannot be asked for a smaller one.
const IPV4_LEN_WITHOUT_DF_MAX: u32 = 1260;

/// The fields that both families have, apart from the addresses, the protocol and the length.
#[derive(Clone, Copy, Debug)]
pub(super) struct IpFields {
    /// DSCP and ECN.
    pub(super) traffic_class: u8,
    pub(super) hop_limit: u8,
    /// IPv4 takes the low 16 bits.
    pub(super) id: u32,
    pub(super) fragment: Option<FragmentPosition>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct FragmentPosition {
    /// In bytes, a multiple of 8.
    pub(super) offset: u32,
    pub(super) has_more: bool,
}

/// Returns how many bytes longer a packet is in IPv6 than in IPv4.
#[inline]
pub(super) fn header_growth(is_fragment: bool) -> u32 {
    (ipv6::HEADER_LEN - ipv4::HEADER_LEN + if is_fragment { FRAGMENT_HEADER_LEN } else { 0 }) as u32
}

/// Returns true if a packet gets the DF flag when it is translated to IPv4.
#[inline]
pub(super) fn needs_dont_fragment(ipv4_len: u32, is_fragment: bool) -> bool {
    !is_fragment && ipv4_len > IPV4_LEN_WITHOUT_DF_MAX
}

/// Returns the bytes of the source and the destination address.
#[inline]
pub(super) fn addresses(ip: &[u8]) -> Option<&[u8]> {
    ip.get(if ip.first()? >> 4 == 4 {
        12..ipv4::HEADER_LEN
    } else {
        ipv6::SOURCE_ADDRESS_OFFSET..ipv6::HEADER_LEN
    })
}

impl IpFields {
    /// Reads the fixed header at the start of `ip`. The caller must add the fragment fields.
    #[inline]
    pub(super) fn read(ip: &[u8]) -> Option<IpFields> {
        let h: &[u8; 9] = ip.first_chunk()?;
        let (traffic_class, hop_limit, id): (u8, u8, u16) = match h[0] >> 4 {
            4 => (h[1], h[8], u16::from_be_bytes([h[4], h[5]])),
            _ => (h[0] << 4 | h[1] >> 4, h[7], 0),
        };
        Some(IpFields { traffic_class, hop_limit, id: id.into(), fragment: None })
    }

    /// Returns the length of the header that `write` writes for `tuple`.
    #[inline]
    pub(super) fn header_len(&self, tuple: &Tuple) -> usize {
        ipv4::HEADER_LEN + if tuple.dst.is_v4() { 0 } else { header_growth(self.fragment.is_some()) as usize }
    }

    /// Writes the header of a packet with the addresses and the protocol of `tuple`, and returns its length.
    #[inline]
    pub(super) fn write(&self, out: &mut [u8], tuple: &Tuple, payload_len: usize) -> Option<usize> {
        let header_len: usize = self.header_len(tuple);
        match (tuple.src.to_v4(), tuple.dst.to_v4()) {
            (Some(src), Some(dst)) => {
                let total_len: u16 = u16::try_from(header_len + payload_len).ok()?;
                self.write_ipv4(out.first_chunk_mut()?, [src, dst], tuple.protocol, total_len);
            }
            (None, None) => {
                let payload_len: u16 = u16::try_from(header_len - ipv6::HEADER_LEN + payload_len).ok()?;
                self.write_ipv6(out.get_mut(..header_len)?, tuple, payload_len);
            }
            _ => return None,
        }
        Some(header_len)
    }

    #[inline]
    fn write_ipv4(
        &self,
        h: &mut [u8; ipv4::HEADER_LEN],
        [src, dst]: [[u8; 4]; 2],
        protocol: u8,
        total_len: u16,
    ) {
        let FragmentPosition { offset, has_more } = self.fragment.unwrap_or_default();
        let has_df: bool = needs_dont_fragment(total_len.into(), self.fragment.is_some());
        let flags: u16 = (u16::from(has_df) * ipv4::FLAG_DONT_FRAGMENT)
            | (u16::from(has_more) * ipv4::FLAG_MORE_FRAGMENTS)
            | (offset / 8) as u16 & ipv4::FRAGMENT_OFFSET_MASK;
        h[..2].copy_from_slice(&[0x45, self.traffic_class]);
        h[2..4].copy_from_slice(&total_len.to_be_bytes());
        h[4..6].copy_from_slice(&(self.id as u16).to_be_bytes());
        h[6..8].copy_from_slice(&flags.to_be_bytes());
        h[8..12].copy_from_slice(&[self.hop_limit, protocol, 0, 0]);
        h[12..16].copy_from_slice(&src);
        h[16..].copy_from_slice(&dst);
        let field: u16 = checksum::fold_and_complement(checksum::sum_ipv4_header(h));
        h[10..12].copy_from_slice(&field.to_be_bytes());
    }

    /// `h` must have the length that `header_len` returns.
    #[inline]
    fn write_ipv6(&self, h: &mut [u8], tuple: &Tuple, payload_len: u16) {
        let next_header: u8 = if self.fragment.is_some() { ipv6::FRAGMENT } else { tuple.protocol };
        h[..4].copy_from_slice(&[0x60 | self.traffic_class >> 4, self.traffic_class << 4, 0, 0]);
        h[4..6].copy_from_slice(&payload_len.to_be_bytes());
        h[6..8].copy_from_slice(&[next_header, self.hop_limit]);
        h[8..24].copy_from_slice(&tuple.src.0.to_be_bytes());
        h[24..40].copy_from_slice(&tuple.dst.0.to_be_bytes());
        if let Some(FragmentPosition { offset, has_more }) = self.fragment {
            h[40..42].copy_from_slice(&[tuple.protocol, 0]);
            h[42..44].copy_from_slice(&(offset as u16 | u16::from(has_more)).to_be_bytes());
            h[44..48].copy_from_slice(&self.id.to_be_bytes());
        }
    }
}
