//! The prefix is no way around the policy.

use super::*;
use tidegate_rules::{AddressListSnapshot, AddressRanges};

const REFUSED: site::Delivery = Err(DropReason::Nat64Refused);

fn to(address: &str) -> Tuple {
    Tuple { dst: ip(address), ..to_remote(proto::UDP, 4000) }
}

// Fails if the prefix leads to a node, to an address that no router forwards, or to a private one that it must not stand for.
#[test]
fn own_and_reserved_addresses_are_refused() {
    let own_prefix = "[[nat64]]\nname = 'own'\nfrom = 'inside'\nprefix = 'fd81:64::/96'\n";
    let mut site = site_with(&format!("{NAT64}{own_prefix}{POOL_NAT}"));
    site.active().engine.shard_state.set_peer_addresses([ip("203.0.113.12")].into());
    let own = ["192.0.2.2", "10.2.0.1", PUBLIC_A[V4], "198.18.1.1", "203.0.113.12"];
    for address in
        own.into_iter().chain(["0.1.2.3", "127.0.0.1", "169.254.169.254", "224.0.0.1", "255.255.255.255"])
    {
        let embedded = format!("fd81:64::{address}");
        assert_eq!(site.try_start(Lan, to(&embedded)), REFUSED, "{address}");
        assert_eq!(site.send(Lan, frames::echo(&ping_to(&embedded))).err(), REFUSED.err(), "{address}");
    }
    for address in ["10.9.0.1", "172.31.0.1", "192.168.0.1", "100.127.0.1"] {
        assert_eq!(site.try_start(Lan, to(&format!("64:ff9b::{address}"))), REFUSED, "{address}");
        assert_eq!(site.start(Lan, to(&format!("fd81:64::{address}"))).received.dst, ip(address));
    }
}

/// Sends a frame that NAT64 refuses, and returns true if its sender gets a reset or an error for it.
#[track_caller]
fn is_answered(site: &mut Site, from: Neighbour, tuple: Tuple, tcp_flags: u8) -> bool {
    let frame = match tuple.protocol {
        proto::ICMPV6 => frames::echo(&tuple),
        _ => frames::transport(&tuple, tcp_flags, (1000, 0), ""),
    };
    // Let the rate limit recover, so that it explains no silence.
    site.wait_ms(20);
    assert_eq!(site.send(from, frame).err(), REFUSED.err(), "{tuple:?}");
    let generated = site.take_generated();
    for (to, answer) in &generated {
        assert_eq!((*to, answer.tuple.dst), (from, tuple.src));
        match answer.l4_info {
            L4::Tcp(segment) => assert_eq!((answer.tuple, segment.flags), (tuple.reversed(), RST | ACK)),
            // Linux hides "no route" (code 0) from an ordinary UDP socket.
            L4::IcmpError(error) => {
                assert!(error.code != 0 && error.quoted_tuple.dst == tuple.dst, "{error:?}")
            }
            _ => panic!("{answer:?}"),
        }
    }
    generated.len() == 1
}

fn syn_to(address: &str) -> Tuple {
    Tuple { protocol: proto::TCP, ..to(address) }
}

// Fails if a host with both families waits for its timeout before it tries IPv4.
#[test]
fn zone_with_an_entry_learns_of_every_refusal() {
    let entry = NAT64.replace("from = \"inside\"\n[[", "from = 'inside'\ndestination = '203.0.113.9'\n[[");
    let mut site = site_with(&entry);
    set_rules(&mut site, &rule("deny", "source = 'any'\ndestination = 'any'"), &entry);
    for server in ["10.9.0.1", "127.0.0.1", "192.0.2.2", PUBLIC_A[V4], "203.0.113.10"] {
        let address = format!("64:ff9b::{server}");
        for tuple in [syn_to(&address), to(&address), ping_to(&address)] {
            assert!(is_answered(&mut site, Lan, tuple, SYN), "{tuple:?}");
        }
    }
    assert!(is_answered(&mut site, Lan, Tuple { protocol: 136, ..to(EMBEDDED_REMOTE) }, SYN));
}

// Fails if a stranger can discover the prefix, or if a zone without NAT64 hangs behind a shared DNS64.
#[test]
fn zone_without_an_entry_is_answered_only_for_permitted_flows() {
    let entry = NAT64.replace("from = \"inside\"\n[[", "from = 'backup'\n[[");
    let mut site = site_with(&entry);
    for address in [EMBEDDED_REMOTE, "64:ff9b::10.9.0.1"] {
        assert!(is_answered(&mut site, Lan, syn_to(address), SYN), "{address}");
        assert!(!is_answered(&mut site, Lan, Tuple { dst_port: 25, ..syn_to(address) }, SYN), "{address}");
    }
    site.set_routes(&[], &[]);
    assert!(
        !is_answered(&mut site, Lan, syn_to("64:ff9b::10.9.0.1"), SYN),
        "no rule applies without a route"
    );
}

// Fails if the error can be reflected at another host, or reaches one that the firewall must ignore.
#[test]
fn forged_blocked_and_stray_packets_get_no_answer() {
    let everywhere = NAT64.replace("from = \"inside\"\n[[", "from = 'any'\n[[");
    let (mut site, syn) = (site_with(&everywhere), syn_to("64:ff9b::10.9.0.1"));
    assert!(is_answered(&mut site, Lan, syn, SYN));
    for flags in [ACK, RST, SYN | ACK] {
        assert!(!is_answered(&mut site, Lan, syn, flags), "{flags}");
    }
    assert!(!is_answered(&mut site, Lan, Tuple { src: ip(EMBEDDED_REMOTE), ..syn }, SYN));
    assert!(!is_answered(&mut site, ProviderA, syn, SYN), "the source belongs to the LAN");

    let stranger = Tuple { src: ip(REMOTE[V6]), ..syn };
    assert!(is_answered(&mut site, Lan, stranger, SYN));
    let strict = format!("{BASE_POLICY}{everywhere}").replace("[[zone]]", "[[zone]]\nreverse_path = true");
    site.active().set_policy(&strict);
    assert!(!is_answered(&mut site, Lan, stranger, SYN));

    site.active().engine.forwarder.set_policy_behind(true);
    assert!(!is_answered(&mut site, Lan, syn, SYN));
    site.active().engine.forwarder.set_policy_behind(false);
    assert!(is_answered(&mut site, Lan, syn, SYN));
    for prefix in ["fd81:2::10/128", "10.9.0.1/32"] {
        let blocked_addresses = Arc::new(AddressRanges::from_prefixes(&[prefix.parse().unwrap()]));
        site.active().set_address_lists(AddressListSnapshot { blocked_addresses, ..Default::default() });
        assert!(!is_answered(&mut site, Lan, syn, SYN), "{prefix}");
    }
}

// Fails if a packet with an address in the prefix follows the IPv6 default route.
#[test]
fn prefix_is_never_routed_natively() {
    let mut site = site_with(NO_NAT);
    let older = site.open(Lan, to_remote(proto::TCP, 4000));
    let entry = NAT64.replace(
        "from = \"inside\"\n[[",
        "from = 'inside'\nsource = 'fd81:2::10'\ndestination = '203.0.113.9'\n[[",
    );
    set_rules(&mut site, "", &entry);
    assert_eq!(site.request(&older), Err(DropReason::PolicyRevoked));
    let flow = site.open(Lan, to_remote(proto::UDP, 4000));
    for (from, tuple) in [
        (Lan, to("64:ff9b::203.0.113.10")),
        (Lan, Tuple { src: ip(network::OTHER_HOST_V6), ..flow.sent }),
        (Lan, Tuple { protocol: 136, ..flow.sent }),
        (ProviderA, Tuple { src: ip(REMOTE[V6]), ..flow.sent }),
        (ProviderA, Tuple { src_port: 444, ..flow.sent.reversed() }),
    ] {
        assert_eq!(site.try_start(from, tuple), REFUSED, "{tuple:?}");
    }
    assert_eq!(site.try_start(ProviderA, flow.sent.reversed()), Err(DropReason::NatMismatch));
    let forged_error = site.send(ProviderA, frames::time_exceeded(&flow.sent));
    assert_eq!(forged_error.err(), Some(DropReason::IcmpErrorUnmatched));
}

// Fails if a rule, a list or a block stops only new flows, or only the IPv4 clients.
#[test]
fn ipv4_denials_end_live_sessions() {
    let tables = format!("{NAT64}[[address_list]]\nname = 'bad'\n");
    let ranges = |prefix: &str| Arc::new(AddressRanges::from_prefixes(&[prefix.parse().unwrap()]));
    let blocked = |prefix| AddressListSnapshot { blocked_addresses: ranges(prefix), ..Default::default() };
    let listed =
        |prefix| AddressListSnapshot { lists: [("bad".into(), ranges(prefix))].into(), ..Default::default() };
    for (keys, lists) in [
        ("source = '10.2.0.0/24'\ndestination = '203.0.113.9'", AddressListSnapshot::default()),
        ("source = 'any'\ndestination = '::/0'", AddressListSnapshot::default()),
        ("", listed("203.0.113.9/32")),
        ("", listed("64::/16")),
        ("", blocked("203.0.113.9/32")),
        ("", blocked("64::/16")),
        ("", blocked("fd81:2::10/128")),
    ] {
        let mut site = site_with(&tables);
        set_rules(&mut site, &rule("deny", "source = 'any'\ndestination = 'bad'"), &tables);
        site.open(Lan, to_remote(proto::TCP, 4000));
        if !keys.is_empty() {
            set_rules(&mut site, &rule("deny", keys), &tables);
        }
        site.active().set_address_lists(lists.clone());
        site.wait_ms(2_000);
        assert!(site.active().sessions().is_empty(), "{keys} {lists:?}");
        let new_flow = site.try_start(Lan, to_remote(proto::TCP, 4001));
        assert!(matches!(new_flow, Err(DropReason::PolicyDeny | DropReason::Blocked)), "{keys} {lists:?}");
    }
}

// Fails if a host gets its reset in the wrong family.
#[test]
fn reject_resets_each_host_in_its_family() {
    let mut site = site_with(NAT64);
    let flow = site.open(Lan, to_remote(proto::TCP, 4000));
    set_rules(&mut site, &rule("reject", "source = 'any'\ndestination = '203.0.113.9'"), NAT64);
    assert_eq!(site.request(&flow), Err(DropReason::PolicyRevoked));
    assert_eq!(site.take_resets(), [(Lan, flow.sent.reversed(), 5001), (ProviderA, flow.received, 1001)]);
    assert_eq!(site.request(&flow), Err(DropReason::TcpNoSession));
    assert_eq!(site.take_resets()[0], (Lan, flow.sent.reversed(), 5001));
    assert_eq!(site.try_start(Lan, to_remote(proto::TCP, 4001)), Err(DropReason::PolicyReject));
    assert_eq!(site.take_resets(), [(Lan, to_remote(proto::TCP, 4001).reversed(), 0)]);
}

// Fails if the check looks for an IPv4 route to the client.
#[test]
fn reverse_path_check_uses_the_ipv6_route() {
    let mut site = site_with(NAT64);
    site.active()
        .set_policy(&format!("{BASE_POLICY}{NAT64}").replace("[[zone]]", "[[zone]]\nreverse_path = true"));
    site.open(Lan, to_remote(proto::TCP, 4000));
    let forged = Tuple { src: ip(REMOTE[V6]), ..to_remote(proto::TCP, 4000) };
    assert_eq!(site.try_start(Lan, forged), Err(DropReason::ReversePath));
}
