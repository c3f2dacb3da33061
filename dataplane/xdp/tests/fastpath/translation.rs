//! Tests the limits of NAT64 and IPv6 prefix translation on the fast path. The other modules run their own comparisons
//! with these translations too.

use super::eligibility::{Twins, new_flow};
use super::*;
use tidegate_dataplane::route::{RoutingAction, RoutingRule, TableId};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Ipv6Translation {
    None,
    Nat64,
    SourcePrefix,
    DestinationPrefix,
}

impl Ipv6Translation {
    pub(super) const ALL: [Ipv6Translation; 4] =
        [Self::None, Self::Nat64, Self::SourcePrefix, Self::DestinationPrefix];

    pub(super) fn policy(self) -> &'static str {
        match self {
            Self::None => "",
            Self::Nat64 => {
                "[[nat_pool]]\nname = 'nat64'\naddresses = '10.2.0.64'\n\
                 [[nat64]]\nname = 'n'\nfrom = 'a'\nprefix = 'fd64::/96'\naddress = 'nat64'\n"
            }
            Self::SourcePrefix => {
                "[[static_nat]]\nname = 's'\nzone = 'b'\ninside = 'fd01::/64'\noutside = '2001:db8::/64'\n"
            }
            // These prefixes have the same sum, so a host keeps the rest of its address.
            Self::DestinationPrefix => {
                "[[static_nat]]\nname = 'to'\nzone = 'a'\ninside = 'fd02::/64'\noutside = 'fd00:2::/64'\n"
            }
        }
    }

    /// Returns the address to which the client sends.
    pub(super) fn server_address(self, host: u8) -> String {
        match self {
            Self::None | Self::SourcePrefix => format!("fd02::{host}"),
            Self::Nat64 => format!("fd64::10.2.0.{host}"),
            Self::DestinationPrefix => format!("fd00:2::{host}"),
        }
    }
}

/// Removes from `output` what NAT64 may do differently on the two paths: the random IPv4 ID, and Ethernet padding.
pub(super) fn comparable(input: &[u8], mut output: Vec<u8>) -> Vec<u8> {
    let length_at = |offset: usize| usize::from(u16::from_be_bytes([output[offset], output[offset + 1]]));
    match (input[12], output[12]) {
        (8, 0x86) => output.truncate(54 + length_at(18)),
        (0x86, 8) => {
            output.truncate(14 + length_at(16));
            assert_eq!(fold_checksum(sum_words(&output[14..34])), 0, "the header's checksum");
            output[18..20].fill(0);
            output[24..26].fill(0);
        }
        _ => {}
    }
    output
}

fn payload(payload_len: usize) -> PacketOptions {
    PacketOptions { payload_len, ..PacketOptions::default() }
}

/// Returns two nodes whose ports have this MTU, and a flow that the first has offloaded.
fn offloaded_flow(
    translation: Ipv6Translation,
    is_tcp: bool,
    mtu: u32,
    fastpath: KernelFastPath,
) -> (Twins, TestFlow) {
    let mut twins = Twins([(); 2].map(|()| connections::TestNode::new(engine_config(), "", false)));
    twins
        .0
        .iter_mut()
        .for_each(|node| node.engine = build_engine_with_mtu(engine_config(), translation.policy(), mtu));
    twins.0[0].set_fastpath(fastpath);
    let mut flow = TestFlow { translation, ..new_flow(false, is_tcp) };
    // The flag URG makes the engine complete the handshake.
    for (sender, flags) in [(0, 0x02), (1, 0x12), (0, 0x30), (1, 0x10)] {
        twins.send(&mut flow, sender, &PacketOptions { tcp_flags: Some(flags), ..payload(0) });
    }
    assert_eq!(twins.exchange(&mut flow, &payload(1)), [true; 2], "{translation:?}");
    (twins, flow)
}

fn offloaded_udp(translation: Ipv6Translation) -> (Twins, TestFlow) {
    offloaded_flow(translation, false, 1_500, KernelFastPath::new(64))
}

/// Covers the MTU in each direction, and the length above which an IPv4 packet gets the DF flag.
#[root_test]
fn translated_length_must_fit_the_mtu() {
    for translation in
        [Ipv6Translation::Nat64, Ipv6Translation::SourcePrefix, Ipv6Translation::DestinationPrefix]
    {
        for (is_tcp, mtu) in [(true, 1_500), (false, 1_500), (false, 1_280), (true, 1_290), (false, 1_000)] {
            let (mut twins, mut flow) =
                offloaded_flow(translation, is_tcp, mtu as u32, KernelFastPath::new(64));
            let headers_len = if is_tcp { 60 } else { 48 };
            let longest = [if translation == Ipv6Translation::Nat64 { mtu + 20 } else { mtu }, mtu];
            for ipv6_len in (1_278..1_283).chain(mtu - 1..mtu + 23) {
                for (sender, fits) in longest.map(|it| ipv6_len <= it).into_iter().enumerate() {
                    let next_seq = flow.next_seq;
                    let took_fastpath = twins.send(&mut flow, sender, &payload(ipv6_len - headers_len));
                    assert_eq!(took_fastpath, fits, "{translation:?}, sender {sender}, {ipv6_len} of {mtu}");
                    flow.next_seq = if fits { flow.next_seq } else { next_seq };
                }
                assert_eq!(twins.exchange(&mut flow, &payload(0)), [true; 2]);
            }
        }
    }
}

/// Fails if a reply leaves whole although no router could fragment it, or if a short one can overtake its fragments.
#[root_test]
fn long_reply_without_df_keeps_its_direction_in_the_engine() {
    let (mut twins, mut flow) = offloaded_udp(Ipv6Translation::Nat64);
    let without_df = |ipv4_len: usize| PacketOptions { lacks_dont_fragment: true, ..payload(ipv4_len - 28) };
    assert!(twins.send(&mut flow, 1, &without_df(1_260)));
    assert!(!twins.send(&mut flow, 1, &without_df(1_261)));
    assert_eq!(twins.exchange(&mut flow, &payload(10)), [true, false]);

    // A change of interfaces makes the engine offload the session again.
    for ports in [&PORTS[..1], &PORTS[..]] {
        twins.0[0].engine.shard_state.set_fastpath_ports(ports.iter().copied().collect());
    }
    twins.exchange(&mut flow, &payload(10));
    assert_eq!(twins.exchange(&mut flow, &payload(10)), [true, false]);
}

#[root_test]
fn engine_adds_the_checksum_that_a_reply_lacks() {
    let (mut twins, mut flow) = offloaded_udp(Ipv6Translation::Nat64);
    assert!(!twins.send(&mut flow, 1, &PacketOptions { zero_checksum: true, ..payload(100) }));
    assert!(twins.send(&mut flow, 1, &payload(100)));
}

/// With such a rule, the engine routes every packet anew. Fails if a backlog of replies then sends the requests to the
/// engine too, where later ones would overtake them.
#[root_test]
fn replies_in_the_engine_leave_requests_offloaded_despite_an_ingress_rule() {
    let (mut twins, mut flow) = offloaded_udp(Ipv6Translation::Nat64);
    let mut routes = two_port_routes(compile_policy("", 1).1, 1_500);
    let action = RoutingAction::Lookup { table: TableId::MAIN, suppress_prefix_len: None };
    let rules = ["0.0.0.0/0", "::/0"].into_iter().flat_map(|all| {
        [Some(PORTS[0]), None].map(|ingress_port| RoutingRule {
            ingress_port,
            ..RoutingRule::match_all(all.parse().unwrap(), action.clone())
        })
    });
    routes.set_routing_rules(rules);
    twins.0.iter_mut().for_each(|node| node.engine.shard_state.set_routes(Arc::new(routes.clone().build())));
    assert!((0..3).any(|_| twins.exchange(&mut flow, &payload(10)) == [true; 2]));

    let (node, reply) =
        (&mut twins.0[0], flow.build_frame(1, &PacketOptions { zero_checksum: true, ..payload(10) }));
    let mut backlog = vec![FrameBuffer::new(PORTS[1], reply); BATCH_MAX];
    node.engine.process_batch(&mut backlog, &mut ArrayVec::new(), Now(node.now.0 + 1));
    assert!(node.process_frame(0, &flow.build_frame(0, &payload(10))).1);
}

/// Fails if a packet passes with the tuple that its direction has on the other side of the node.
#[root_test]
fn untranslated_tuples_do_not_match() {
    for translation in
        [Ipv6Translation::Nat64, Ipv6Translation::SourcePrefix, Ipv6Translation::DestinationPrefix]
    {
        let (mut twins, mut flow) = offloaded_udp(translation);
        for sender in [0, 1] {
            let frame = flow.build_frame(sender, &payload(10));
            let [_, (sent, _)] = twins.0.each_mut().map(|node| node.process_frame(sender, &frame));
            let tuple = tidegate_dataplane::packet::peek_tuple(&sent.unwrap());
            // The builder takes the tuple of a reply as it is given.
            let mut forged =
                TestFlow { reply_tuple: tuple, ..new_flow(false, false) }.build_frame(1, &payload(10));
            forged[..6].copy_from_slice(&port_mac(PORTS[sender]).0);
            let [actual, expected] = twins.0.each_mut().map(|node| node.process_frame(sender, &forged));
            assert_eq!(actual, expected, "{translation:?}, sender {sender}");
        }
    }
}

/// Both hosts have a public address, so each packet changes both of its addresses.
#[root_test]
fn hairpin_traffic_stays_in_the_engine() {
    let translation = Ipv6Translation::DestinationPrefix;
    let mut twins = Twins::new(&[translation.policy(), Ipv6Translation::SourcePrefix.policy()].concat());
    let mut flow = TestFlow { translation, ..new_flow(false, false) };
    assert_eq!([(); 4].map(|()| twins.exchange(&mut flow, &payload(10))), [[false; 2]; 4]);
    assert_eq!(twins.0[0].sessions()[0].directions.map(|it| it.packets), [4, 4]);
}

/// Fails if the fast path keeps the old prefix, or if its index does not learn the new one.
#[root_test]
fn session_follows_a_new_public_prefix() {
    let (mut twins, mut flow) = offloaded_udp(Ipv6Translation::SourcePrefix);
    let text = Ipv6Translation::SourcePrefix.policy().replace("2001:db8::", "2001:db8:7::");
    twins.0.iter_mut().for_each(|node| _ = node.engine.set_policy(compile_policy(&text, 2).0));
    flow.reply_tuple = None;
    assert!((0..20).any(|_| twins.exchange(&mut flow, &payload(10)) == [true; 2]));
    assert!(flow.reply_tuple.unwrap().dst.to_string().starts_with("2001:db8:7:"));
}

#[root_test]
fn jumbo_frames_are_translated() {
    for (translation, is_tcp) in [
        (Ipv6Translation::Nat64, true),
        (Ipv6Translation::Nat64, false),
        (Ipv6Translation::SourcePrefix, true),
    ] {
        let mut fastpath = KernelFastPath::at_hook(Hook::Xdp, 64, 1);
        PORTS.into_iter().for_each(|port| fastpath.maps.set_accepts_multi_buffer(port, true).unwrap());
        let (mut twins, mut flow) = offloaded_flow(translation, is_tcp, 9_000, fastpath);
        for payload_len in (3_400..8_940).step_by(277) {
            assert_eq!(twins.exchange(&mut flow, &payload(payload_len)), [true; 2], "{payload_len}");
            assert!(twins.send(
                &mut flow,
                0,
                &PacketOptions { partial_checksum: true, ..payload(payload_len) }
            ));
        }
    }
}

/// Some NICs report the sum of the whole packet. Fails if a container behind the node would find that sum wrong.
#[root_test]
fn sum_from_the_nic_stays_valid() {
    for (translation, is_tcp) in Ipv6Translation::ALL.into_iter().flat_map(|it| [(it, true), (it, false)]) {
        let (mut twins, mut flow) =
            offloaded_flow(translation, is_tcp, 1_500, KernelFastPath::at_hook(Hook::Tc, 64, 1));
        for sender in [0, 1] {
            let frame = flow.build_frame(sender, &PacketOptions { traffic_class: 0xb9, ..payload(101) });
            let (mut output, fastpath) = (frame.clone(), twins.0[0].fastpath.as_ref().unwrap());
            match fastpath.programs[sender].test_run_with_packet_sum(&mut output) {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
                    return println!("skipped: this test needs Linux 6.11");
                }
                result => result.unwrap_or_else(|error| panic!("{translation:?}, sender {sender}: {error}")),
            }
            assert_eq!(Some(comparable(&frame, output)), twins.0[1].process_frame(sender, &frame).0);
        }
    }
}
