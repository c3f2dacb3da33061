//! Generates rate-limited ICMP errors and TCP resets for the senders of dropped packets.

use crate::addr::Mac;
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame};
use crate::packet::build::{self, ErrorKind};
use crate::packet::{self, L4, Packet, ParseOptions};
use crate::route::PortId;
use crate::time::Now;

impl Forwarder {
    /// Answers a packet with a TCP RST or an ICMP unreachable, subject to the rate limit. Used for `reject`
    /// rules (J1) and for TCP segments that have no session.
    pub(in crate::engine) fn send_refusal(&mut self, book: &mut Book, data: &[u8], w: &Work, now: Now) {
        if !matches!(w.packet.l4_info, L4::Tcp(_)) {
            let kind = if w.packet.l4_info == L4::Udp {
                ErrorKind::PortUnreachable
            } else {
                ErrorKind::AdminProhibited
            };
            return self.send_icmp(book, data, &w.packet, w.port, kind, now);
        }
        if !self.icmp_limit.take(now) {
            book.counters.icmp_errors_limited += 1;
            return;
        }
        let Some((own, peer)) = self.macs(book, data, w.port) else { return };
        // Parse the frame again to get the addresses and ports as received.
        let Some(came) = as_it_came(book, data, w.port) else { return };
        if self.outbox.push(w.port, |out| build::tcp_reset(out, &came, own, peer)) {
            book.counters.resets_sent += 1;
        }
    }

    /// Counts a frame whose neighbour resolution failed, and sends ICMP host unreachable to its sender (RFC
    /// 1812 section 5.2.7.1). The worker frees the frame.
    pub fn neighbour_failed<F: Frame>(&mut self, book: &mut Book, frame: &F, now: Now) {
        book.count_drop(DropReason::NeighbourUnresolved);
        self.tap_drop(book, frame, DropReason::NeighbourUnresolved);
        if let Some(p) = as_it_came(book, frame.data(), frame.port()) {
            self.send_icmp(book, frame.data(), &p, frame.port(), ErrorKind::HostUnreachable, now);
        }
    }

    /// Sends a rate-limited ICMP error out of the packet's ingress interface, to the neighbour that sent the
    /// packet (RFC 1812 section 4.3.2.8, RFC 4443 section 2.4 f). Sends nothing if the interface has no
    /// address of the packet's family.
    pub(in crate::engine) fn send_icmp(
        &mut self,
        book: &mut Book,
        data: &[u8],
        p: &Packet,
        port: PortId,
        kind: ErrorKind,
        now: Now,
    ) {
        let source = book.routes.port(port).and_then(|i| if p.v4 { i.ipv4 } else { i.ipv6 });
        let (Some(source), Some((own, peer))) = (source, self.macs(book, data, port)) else { return };
        if !self.icmp_limit.take(now) {
            book.counters.icmp_errors_limited += 1;
            return;
        }
        if self.outbox.push(port, |out| build::icmp_error(out, data, p, kind, own, peer, source)) {
            book.counters.icmp_errors_sent += 1;
        }
    }

    /// Returns the source and destination MAC addresses for a reply to a received frame.
    fn macs(&self, book: &Book, data: &[u8], port: PortId) -> Option<(Mac, Mac)> {
        let own = book.routes.port(port)?.mac;
        let peer = data.get(6..12)?.try_into().ok()?;
        Some((own, Mac(peer)))
    }
}

/// Parses a frame as it was received, without reversing NAT.
fn as_it_came(book: &Book, data: &[u8], port: PortId) -> Option<Packet> {
    let partial_checksums = book.routes.port(port).is_some_and(|port| port.partial_checksums);
    packet::parse(data, ParseOptions { partial_checksums }).ok()
}
