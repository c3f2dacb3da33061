//! Classifies ICMP (RFC 792) and ICMPv6 (RFC 4443) message types.

use crate::addr::{ICMP_QUERY_TYPES, icmp_query_port, proto};

/// Header length of an error or a query, in both ICMP and ICMPv6.
pub(super) const HEADER_LEN: usize = 8;
/// Maximum length of an ICMP error, including the IP header (RFC 1812 section 4.3.2.3).
pub(super) const ERROR_LEN_MAX_V4: usize = 576;
/// An ICMPv6 error must fit the IPv6 minimum MTU (RFC 4443 section 2.4 (c)).
pub(super) const ERROR_LEN_MAX_V6: usize = 1280;

/// The class of an ICMP message type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IcmpClass {
    /// A query or its reply. Both carry an identifier at the same offset as an echo request.
    Query {
        /// The pseudo port that represents the query type in a tuple.
        pseudo_port: u16,
        is_reply: bool,
    },
    Error,
    Other,
}

/// Classifies the ICMP or ICMPv6 message type `kind`.
pub(super) fn classify_icmp_type(protocol: u8, kind: u8) -> IcmpClass {
    let query = ICMP_QUERY_TYPES.iter().find(|(query_protocol, query_type, reply_type)| {
        *query_protocol == protocol && (kind == *query_type || kind == *reply_type)
    });
    if let Some((_, query_type, reply_type)) = query {
        return IcmpClass::Query {
            pseudo_port: icmp_query_port(protocol, *query_type),
            is_reply: kind == *reply_type,
        };
    }
    match (protocol, kind) {
        (proto::ICMP, 3 | 4 | 11 | 12) | (proto::ICMPV6, 1..=4) => IcmpClass::Error,
        _ => IcmpClass::Other,
    }
}

/// Returns the source and destination pseudo ports of a query or its reply. The identifier is the requester's
/// port.
pub(super) fn query_pseudo_ports(id: u16, pseudo_port: u16, is_reply: bool) -> (u16, u16) {
    if is_reply { (pseudo_port, id) } else { (id, pseudo_port) }
}
