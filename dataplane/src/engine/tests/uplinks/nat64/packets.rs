//! What the hosts receive: pings, errors, MTUs, and the packets in a capture.

use super::*;
use crate::engine::tests::taps::CAPTURE;
use crate::packet::Packet;

fn quoted(error: &Packet) -> Tuple {
    let L4::IcmpError(error) = error.l4_info else { panic!("{error:?}") };
    error.quoted_tuple
}

// Fails if a ping counts as ICMPv6, which the site's rules do not permit.
#[test]
fn ping_counts_as_icmp() {
    let (mut site, ping) = (site_with(NAT64), ping_to(EMBEDDED_REMOTE));
    let (_, request) = site.send(Lan, frames::echo(&ping)).unwrap();
    assert_eq!(
        request.tuple,
        Tuple { src: ip(PUBLIC_A[V4]), dst: ip(REMOTE[V4]), protocol: proto::ICMP, ..ping }
    );
    let (to, reply) = site.send(ProviderA, frames::echo(&request.tuple.reversed())).unwrap();
    assert_eq!((to, reply.tuple, reply.ttl), (Lan, ping.reversed(), 63));
    assert_eq!(site.send(Lan, frames::echo(&ping_to(REMOTE[V6]))).err(), Some(DropReason::PolicyDefault));
}

// Fails if traceroute shows the server as every hop, or if an error reveals the client's network to the server.
#[test]
fn errors_name_the_router_or_the_public_address() {
    let mut site = site_with(NAT64);
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    for (router, shown) in [("198.18.9.9", "64:ff9b::198.18.9.9"), (REMOTE[V4], EMBEDDED_REMOTE)] {
        let (to, error) = site.send(ProviderA, frames::time_exceeded_at(ip(router), &flow.received)).unwrap();
        assert_eq!(
            (to, error.tuple.src, error.tuple.dst, quoted(&error)),
            (Lan, ip(shown), flow.sent.src, flow.sent)
        );
    }
    let (to, error) =
        site.send(Lan, frames::time_exceeded_at(ip("fd81:2::77"), &flow.sent.reversed())).unwrap();
    assert_eq!(
        (to, error.tuple.src, quoted(&error)),
        (ProviderA, flow.received.src, flow.received.reversed())
    );
}

// Fails if the node's own error goes to a host in the family of the other, or if the untranslated length counts.
#[test]
fn own_errors_use_the_senders_family() {
    let mut site = site_with(NAT64);
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    let datagram = |tuple: Tuple, payload_len| frames::transport(&tuple, 0, (0, 0), &"x".repeat(payload_len));
    for (from, tuple, len_max) in [(Lan, flow.sent, 1472), (ProviderA, flow.received.reversed(), 1452)] {
        assert_eq!(site.send(from, datagram(tuple, len_max)).unwrap().1.ip_len(), 1500);
        assert_eq!(site.send(from, datagram(tuple, len_max + 1)).err(), Some(DropReason::TooBig));
        assert_eq!(site.send(from, frames::expiring_datagram(&tuple)).err(), Some(DropReason::TtlExpired));
        let errors: Vec<_> =
            site.take_generated().iter().map(|(to, it)| (*to, it.tuple.dst, quoted(it))).collect();
        assert_eq!(errors, [(from, tuple.src, tuple); 2]);
    }
    assert!(site.send(Lan, datagram(to_remote(proto::UDP, 4001), 1472)).is_ok(), "a first packet fits too");
}

// Fails if one direction leaves no room for the IPv6 header.
#[test]
fn mss_clamp_subtracts_60_in_both_directions() {
    let (mut site, sent) =
        (site_with(&format!("{NAT64}[mss]\nall_tcp = 'mtu'\n")), to_remote(proto::TCP, 4000));
    let (_, syn) = site.send(Lan, frames::with_mss(&sent, SYN, (1000, 0))).unwrap();
    let (_, syn_ack) =
        site.send(ProviderA, frames::with_mss(&syn.tuple.reversed(), SYN | ACK, (5000, 1001))).unwrap();
    for packet in [syn, syn_ack] {
        assert!(matches!(packet.l4_info, L4::Tcp(segment) if segment.mss == Some(1440)), "{packet:?}");
    }
}

// Fails if a capture shows the packets as taken and written by the node, or misses them under the server's address.
#[test]
fn capture_shows_both_families_as_forwarded() {
    use PacketDisposition::{Forwarded, Transmitted};
    let mut site = site_with(NAT64);
    let [source, destination] = [HOST[V6], REMOTE[V4]].map(|it| Some(ip(it).to_ip().into()));
    let owner =
        site.active().add_tap(CAPTURE, SessionFilter { source, destination, ..SessionFilter::default() });
    site.open(Lan, to_remote(proto::UDP, 4000));
    let (request, reply) =
        ([(IN, Forwarded(WAN1)), (WAN1, Transmitted(IN))], [(WAN1, Forwarded(IN)), (IN, Transmitted(WAN1))]);
    assert_eq!(site.active().take_dispositions(&owner), [request, reply, request].concat());
}

// Fails if the fast path takes an IPv6 packet from the server's address for a reply.
#[test]
fn sessions_are_offloaded_under_both_tuples() {
    let (mut site, fastpath) = offload::site_with_fastpath(NAT64);
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    let tuples = [flow.sent, flow.received.reversed(), flow.sent.reversed(), flow.received];
    assert_eq!(tuples.map(|tuple| offload::forwards(&fastpath, &tuple)), [true, true, false, false]);
}
