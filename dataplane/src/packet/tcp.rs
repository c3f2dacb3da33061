//! Parses TCP (RFC 9293) headers, flags, and the SYN options that connection tracking needs.

use super::payload::{ChecksumCoverage, UpperLayerHeader, UpperLayerPayload};
use super::{L4, TcpHeaderFields, tcp_flags};
use crate::drops::DropReason;

/// Length of a header without options.
pub(super) const HEADER_LEN: usize = 20;
/// Offset of the checksum field.
pub(super) const CHECKSUM_OFFSET: usize = 16;

const OPTION_END: u8 = 0;
const OPTION_NOP: u8 = 1;
const OPTION_MSS: u8 = 2;
const OPTION_WINDOW_SCALE: u8 = 3;
const OPTION_SACK_PERMITTED: u8 = 4;
/// Larger shift counts are clamped to this value (RFC 7323 section 2.3).
const WINDOW_SCALE_MAX: u8 = 14;

/// Parses and validates the TCP header and its options.
#[inline]
pub(super) fn parse(payload: &UpperLayerPayload<'_>) -> Result<UpperLayerHeader, DropReason> {
    let truncated = payload.drop_reason_for_truncation(DropReason::TcpMalformed);
    let h = payload.bytes.first_chunk::<HEADER_LEN>().ok_or(truncated)?;
    let src_port = u16::from_be_bytes([h[0], h[1]]);
    let dst_port = u16::from_be_bytes([h[2], h[3]]);
    let header_len = usize::from(h[12] >> 4) * 4;
    if header_len < HEADER_LEN || src_port == 0 || dst_port == 0 {
        return Err(DropReason::TcpMalformed);
    }
    let options = payload.bytes.get(HEADER_LEN..header_len).ok_or(truncated)?;
    let mut tcp = TcpHeaderFields {
        seq: u32::from_be_bytes([h[4], h[5], h[6], h[7]]),
        ack: u32::from_be_bytes([h[8], h[9], h[10], h[11]]),
        flags: h[13],
        window: u16::from_be_bytes([h[14], h[15]]),
        payload_len: (payload.bytes.len() - header_len) as u16,
        ..TcpHeaderFields::default()
    };
    if !flags_are_valid(tcp.flags) {
        return Err(DropReason::TcpFlags);
    }
    parse_options(options, payload.offset_in_frame + HEADER_LEN, &mut tcp)?;
    let checksum_coverage =
        ChecksumCoverage::Offloadable { len: payload.bytes.len(), field_offset: CHECKSUM_OFFSET };
    Ok(UpperLayerHeader { src_port, dst_port, l4_info: L4::Tcp(tcp), checksum_coverage })
}

/// Returns true if a real TCP stack could send these flags. At most one of SYN, FIN and RST may be set, and a
/// segment without SYN or RST must have ACK. PSH, URG, ECE and CWR are not checked.
#[inline]
fn flags_are_valid(flags: u8) -> bool {
    use tcp_flags::{ACK, FIN, RST, SYN};
    match flags & (SYN | FIN | RST) {
        SYN | RST => true,
        0 | FIN => flags & ACK != 0,
        _ => false,
    }
}

/// Validates the options, which start at frame offset `offset`. Their values are read only from a SYN, the
/// only segment that negotiates them (RFC 9293 section 3.2). If an option is repeated, the last one wins, as
/// in Linux.
#[inline]
fn parse_options(options: &[u8], offset: usize, tcp: &mut TcpHeaderFields) -> Result<(), DropReason> {
    let syn = tcp.flags & tcp_flags::SYN != 0;
    let mut rest = options;
    while let [kind, tail @ ..] = rest {
        let option_offset = offset + options.len() - rest.len();
        rest = match *kind {
            OPTION_END => break,
            OPTION_NOP => tail,
            kind => {
                let len = usize::from(*tail.first().ok_or(DropReason::TcpMalformed)?);
                let option = rest.get(..len).filter(|_| len >= 2).ok_or(DropReason::TcpMalformed)?;
                if syn {
                    parse_syn_option(kind, option, option_offset, tcp)?;
                }
                rest.get(len..).unwrap_or(&[])
            }
        };
    }
    #[cfg(all(feature = "injected-panic", fuzzing))]
    super::injected_bug::panic_on_trigger_syn(tcp);
    Ok(())
}

/// Stores one SYN option in `tcp`. `option_offset` is the option's offset in the frame.
fn parse_syn_option(
    kind: u8,
    option: &[u8],
    option_offset: usize,
    tcp: &mut TcpHeaderFields,
) -> Result<(), DropReason> {
    match (kind, option) {
        (OPTION_MSS, [_, _, high, low]) => {
            tcp.mss = Some(u16::from_be_bytes([*high, *low]));
            tcp.mss_offset = (option_offset + 2) as u16;
        }
        (OPTION_WINDOW_SCALE, [_, _, shift]) => tcp.window_scale = Some((*shift).min(WINDOW_SCALE_MAX)),
        (OPTION_SACK_PERMITTED, [_, _]) => tcp.sack_permitted = true,
        (OPTION_MSS | OPTION_WINDOW_SCALE | OPTION_SACK_PERMITTED, _) => {
            return Err(DropReason::TcpMalformed);
        }
        _ => {}
    }
    Ok(())
}
