//! Classifies ICMP (RFC 792) and ICMPv6 (RFC 4443) message types.

use crate::addr::{ICMP_QUERIES, icmp_query_port, proto};

/// Header length of an error or a query, in both ICMP and ICMPv6.
pub(super) const HEADER_LEN: usize = 8;

/// The class of an ICMP message type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// A query or its reply. Both carry an identifier at the same offset as an echo request.
    Query {
        /// The pseudo port that represents the query type in a tuple.
        port: u16,
        reply: bool,
    },
    Error,
    Other,
}

/// Classifies the ICMP or ICMPv6 message type `kind`.
pub(super) fn meaning(protocol: u8, kind: u8) -> Meaning {
    let query =
        ICMP_QUERIES.iter().find(|(of, query, reply)| *of == protocol && (kind == *query || kind == *reply));
    if let Some((_, query, reply)) = query {
        return Meaning::Query { port: icmp_query_port(protocol, *query), reply: kind == *reply };
    }
    match (protocol, kind) {
        (proto::ICMP, 3 | 4 | 11 | 12) | (proto::ICMPV6, 1..=4) => Meaning::Error,
        _ => Meaning::Other,
    }
}

/// Returns the source and destination pseudo ports of a query or its reply. The identifier is the requester's
/// port.
pub(super) fn query_ports(id: u16, port: u16, reply: bool) -> (u16, u16) {
    if reply { (port, id) } else { (id, port) }
}
