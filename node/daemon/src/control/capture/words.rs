//! Converts a captured packet to its API form, including the comment that describes it in the capture file.

use super::super::taps::{port_name, shown_ports};
use crate::parts::view::NamesView;
use data_encoding::BASE64;
use std::fmt::Write;
use std::net::SocketAddr;
use tidegate_api::CapturedPacket;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::{PacketFate, Sighting, TappedPacket};

pub(super) fn captured(packet: &TappedPacket, data: &[u8], names: &NamesView) -> CapturedPacket {
    CapturedPacket {
        at_us: packet.at_us,
        port: port_name(names, packet.port),
        leaves: matches!(packet.fate, PacketFate::Left(_) | PacketFate::Written),
        length_bytes: packet.length,
        data: BASE64.encode(data),
        comment: comment(packet, names),
    }
}

/// Builds the packet comment. Do not change the wording, because users' display filters match on it.
fn comment(packet: &TappedPacket, names: &NamesView) -> String {
    let mut text = match packet.fate {
        PacketFate::Forwarded(to) => format!("forwarded to {}", port_name(names, to)),
        PacketFate::Left(from) => format!("sent, came by {}", port_name(names, from)),
        PacketFate::Dropped(reason) => format!("dropped: {}", reason.name()),
        PacketFate::Taken => "taken by the node".to_owned(),
        PacketFate::Written => "sent, written by the node".to_owned(),
    };
    let Sighting { tuple, translated, session, rule, has_waited, .. } = packet.seen;
    // Writing to a `String` cannot fail.
    if let Some(session) = session {
        let _ = write!(text, "; session {session}");
    }
    if let Some(rule) = rule {
        let _ = write!(text, "; rule {}", names.names.rule_name(rule));
    }
    if let Some((came, left)) = tuple.zip(translated) {
        let _ = write!(text, "; translated from {} to {}", ends(&came), ends(&left));
    }
    if has_waited {
        text.push_str("; has waited for another node");
    }
    text
}

fn ends(tuple: &Tuple) -> String {
    let end = |address: Addr, port: Option<u16>| match port {
        Some(port) => SocketAddr::new(address.to_ip(), port).to_string(),
        None => address.to_string(),
    };
    let [source, destination] = shown_ports(tuple);
    format!("{} -> {}", end(tuple.src, source), end(tuple.dst, destination))
}
