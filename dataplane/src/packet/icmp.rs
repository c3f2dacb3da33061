//! Parses ICMP (RFC 792) and ICMPv6 (RFC 4443) queries, errors and other messages.

use super::icmp_type::{HEADER_LEN, Meaning, meaning, query_ports};
use super::payload::{ChecksumCover, Payload, Upper};
use super::{IcmpError, L4, embedded};
use crate::addr::proto;
use crate::drops::DropReason;

/// The minimal ICMPv6 header: type, code and checksum (RFC 4443 section 2.1). An ICMP header for IPv4 always
/// has four more bytes.
const HEADER_LEN_MIN_V6: usize = 4;

/// Parses an ICMP or ICMPv6 message. A fragmented error is rejected, because it could end a session (J9) and
/// its checksum cannot be verified.
pub(super) fn parse(payload: &Payload<'_>, protocol: u8) -> Result<Upper, DropReason> {
    let malformed = DropReason::IcmpMalformed;
    if payload.v4 != (protocol == proto::ICMP) {
        return Err(malformed);
    }
    let cut = payload.cut(malformed);
    let head_min = if payload.v4 { HEADER_LEN } else { HEADER_LEN_MIN_V6 };
    let (kind, code) = match payload.bytes {
        [kind, code, ..] if payload.bytes.len() >= head_min => (*kind, *code),
        _ => return Err(cut),
    };
    let cover = ChecksumCover::Ones { len: payload.bytes.len(), pseudo_header: !payload.v4 };
    let meaning = meaning(protocol, kind);
    if meaning == Meaning::Other {
        return Ok(Upper::portless(L4::IcmpOther { kind, code }, cover));
    }
    let (h, quote) = payload.bytes.split_first_chunk::<HEADER_LEN>().ok_or(cut)?;
    let Meaning::Query { port, reply } = meaning else {
        if !payload.whole {
            return Err(malformed);
        }
        let quoted = embedded::parse(quote, payload.v4).ok_or(malformed)?;
        let error = IcmpError { kind, code, embedded: quoted.tuple, embedded_seq: quoted.seq };
        return Ok(Upper::portless(L4::IcmpError(error), cover));
    };
    // Queries always have code 0 (RFC 792, 4443 and 8335), so rules do not need to match on the code.
    if !reply && code != 0 {
        return Err(malformed);
    }
    let (src_port, dst_port) = query_ports(u16::from_be_bytes([h[4], h[5]]), port, reply);
    Ok(Upper { src_port, dst_port, info: L4::IcmpQuery { reply }, cover })
}
