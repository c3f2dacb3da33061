//! Converts a captured packet to its API form, including the comment that describes it in the capture file.

use super::super::taps::{l4_ports_for_display, port_name};
use crate::core::display::NameResolver;
use data_encoding::BASE64;
use std::fmt::Write;
use std::net::SocketAddr;
use tidegate_api::CapturedPacket;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::{PacketDisposition, TappedPacket, TappedPacketMetadata};

pub(super) fn to_captured_packet(packet: &TappedPacket, data: &[u8], names: &NameResolver) -> CapturedPacket {
    CapturedPacket {
        node_timestamp_us: packet.timestamp_us,
        interface: port_name(names, packet.port),
        is_egress: matches!(
            packet.disposition,
            PacketDisposition::Transmitted(_) | PacketDisposition::Generated
        ),
        original_length_bytes: packet.frame_len,
        frame_base64: BASE64.encode(data),
        comment: build_comment(packet, names),
    }
}

/// Builds the packet comment. Do not change the wording, because users' display filters match on it.
fn build_comment(packet: &TappedPacket, names: &NameResolver) -> String {
    let mut text = match packet.disposition {
        PacketDisposition::Forwarded(to) => format!("forwarded to {}", port_name(names, to)),
        PacketDisposition::Transmitted(from) => format!("sent, came by {}", port_name(names, from)),
        PacketDisposition::Dropped(reason) => format!("dropped: {}", reason.name()),
        PacketDisposition::Consumed => "taken by the node".to_owned(),
        PacketDisposition::Generated => "sent, written by the node".to_owned(),
    };
    let TappedPacketMetadata { tuple, translated_tuple, session, rule, was_queued_for_peer, .. } =
        packet.metadata;
    // Writing to a `String` cannot fail.
    if let Some(session) = session {
        let _ = write!(text, "; session {session}");
    }
    if let Some(rule) = rule {
        let _ = write!(text, "; rule {}", names.name_registry.rule_name(rule));
    }
    if let Some((original, after_nat)) = tuple.zip(translated_tuple) {
        let _ = write!(
            text,
            "; translated from {} to {}",
            format_endpoints(&original),
            format_endpoints(&after_nat)
        );
    }
    if was_queued_for_peer {
        text.push_str("; has waited for another node");
    }
    text
}

fn format_endpoints(tuple: &Tuple) -> String {
    let format_endpoint = |address: Addr, port: Option<u16>| match port {
        Some(port) => SocketAddr::new(address.to_ip(), port).to_string(),
        None => address.to_string(),
    };
    let [source, destination] = l4_ports_for_display(tuple);
    format!("{} -> {}", format_endpoint(tuple.src, source), format_endpoint(tuple.dst, destination))
}
