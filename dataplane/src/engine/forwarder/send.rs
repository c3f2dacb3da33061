//! Packet egress: header rewriting, MSS clamping, fragmentation, and the TTL and MTU checks.

use super::translate::put_prefixes;
use crate::drops::DropReason;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::packet::build::{self, ErrorKind};
use crate::packet::rewrite::NewEnds;
use crate::packet::{self, L4};
use crate::route::{Egress, Snapshot, TUNNEL_PORT};
use crate::time::Now;
use tidegate_rules::TcpPolicy;

impl Forwarder {
    /// Rewrites the frame's headers and counts it as forwarded. A packet that exceeds the egress MTU is
    /// fragmented if allowed. `ends` holds the translated addresses and ports, or is `None` without NAT.
    pub(in crate::engine) fn send<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        w: &Work,
        egress: &Egress,
        ends: Option<&NewEnds>,
    ) -> Verdict {
        packet::rewrite::forward(frame.data_mut(), &w.packet, egress.src_mac, egress.dst_mac);
        if let L4::Tcp(t) = &w.packet.l4_info
            && let (Some(mss), Some(p)) = (t.mss, &book.policy)
            && let Some(max) = largest_mss(p.tcp(), &book.routes, w, egress).filter(|max| *max < mss)
        {
            packet::rewrite::lower_mss(frame.data_mut(), &w.packet, t, max);
            self.note_mss(book, w, max);
        }
        if let Some(ends) = ends {
            packet::rewrite::translate(frame.data_mut(), &w.packet, ends);
        }
        put_prefixes(book, frame, w, egress);
        if self.is_too_big(w, egress) {
            let verdict = self.send_fragments(book, frame.data(), w, egress);
            if verdict != Verdict::Consumed {
                return verdict;
            }
        }
        book.counters.forwarded_packets += 1;
        book.counters.forwarded_bytes += u64::from(w.packet.ip_len());
        if self.is_too_big(w, egress) { Verdict::Consumed } else { Verdict::Transmit(egress.port) }
    }

    /// Stores the clamped MSS in the session, so that the session shows the value that the receiver saw.
    #[cold]
    fn note_mss(&mut self, book: &mut Book, w: &Work, mss: u16) {
        if let Some(slot) = book.sessions.find(&w.key, w.hash) {
            let wing = usize::from(book.sessions.hot(slot).first_forward() != w.forward);
            book.sessions.cold_mut(slot).wings[wing].mss = mss;
        }
    }

    /// Fragments an IPv4 packet that is already rewritten for egress, and queues the fragments in the outbox
    /// (RFC 791 section 3.2).
    pub(in crate::engine) fn send_fragments(
        &mut self,
        book: &mut Book,
        data: &[u8],
        w: &Work,
        egress: &Egress,
    ) -> Verdict {
        book.counters.fragmented += 1;
        let mtu = u16::try_from(egress.mtu).unwrap_or(u16::MAX);
        let Some(mut fragments) = build::ipv4_fragments(data, &w.packet, mtu) else {
            return Verdict::Drop(DropReason::TooBig);
        };
        if fragments.count() > self.outbox.room() {
            return Verdict::Drop(DropReason::TransmitFull);
        }
        while self.outbox.push(egress.port, |out| fragments.write_next(out)) {}
        Verdict::Consumed
    }

    #[inline]
    pub(in crate::engine) fn is_too_big(&self, w: &Work, egress: &Egress) -> bool {
        u32::from(w.packet.ip_len()) > egress.mtu
    }

    /// Drops a packet that exceeds the egress MTU and must not be fragmented, and sends an ICMP error (RFC
    /// 1191, RFC 8201).
    pub(in crate::engine) fn refuse_too_big(
        &mut self,
        book: &mut Book,
        data: &[u8],
        w: &Work,
        egress: &Egress,
        now: Now,
    ) -> Verdict {
        let mtu = u16::try_from(egress.mtu).unwrap_or(u16::MAX);
        self.send_icmp(book, data, &w.packet, w.port, ErrorKind::FragmentationNeeded { mtu }, now);
        Verdict::Drop(DropReason::TooBig)
    }

    /// Sends ICMP Time Exceeded and returns a drop verdict if the TTL or hop limit expires here (RFC 1812
    /// section 5.3.1, RFC 4443 section 3.3). Otherwise returns `None`.
    #[inline]
    pub(in crate::engine) fn refuse_ttl(
        &mut self,
        book: &mut Book,
        data: &[u8],
        w: &Work,
        now: Now,
    ) -> Option<Verdict> {
        if w.packet.ttl > 1 {
            return None;
        }
        self.send_icmp(book, data, &w.packet, w.port, ErrorKind::TimeExceeded, now);
        Some(Verdict::Drop(DropReason::TtlExpired))
    }
}

/// Returns the MSS clamp for a SYN on this path (J8), or `None` if there is none. If the path enters or
/// leaves a VPN tunnel, the MSS is also clamped to fit the tunnel MTU, because the hosts of a site-to-site
/// VPN are unaware of the tunnel.
fn largest_mss(tcp: &TcpPolicy, routes: &Snapshot, w: &Work, egress: &Egress) -> Option<u16> {
    let (comes_out, goes_in) = (w.port == TUNNEL_PORT, egress.port == TUNNEL_PORT);
    if !comes_out && !goes_in {
        return tcp.mss_max;
    }
    let behind = comes_out.then(|| routes.tunnel_to(w.packet.tuple.src)).flatten().map(|end| end.mtu);
    let ahead = u16::try_from(egress.mtu).ok().filter(|_| goes_in);
    let headers = if w.packet.v4 { 40 } else { 60 };
    let fitting = behind.into_iter().chain(ahead).map(|mtu| mtu.saturating_sub(headers));
    fitting.chain(tcp.mss_tunnel.or(tcp.mss_max)).min()
}
