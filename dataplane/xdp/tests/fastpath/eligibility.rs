//! Checks which kinds of traffic take the fast path, and that the result is always that of the engine.

use super::connections::TestNode;
use super::*;
use tidegate_dataplane::route::{RoutingAction, RoutingRule, TableId};

/// A node with the fast path, and one without.
pub(super) struct Twins(pub(super) [TestNode; 2]);

impl Twins {
    pub(super) fn new(policy: &str) -> Twins {
        Twins([true, false].map(|has_fastpath| TestNode::new(engine_config(), policy, has_fastpath)))
    }

    /// Returns true if the packet takes the fast path.
    pub(super) fn send(&mut self, flow: &mut TestFlow, sender: usize, options: &PacketOptions) -> bool {
        let frame = flow.build_frame(sender, options);
        self.0.iter_mut().for_each(|node| node.advance_ms(100));
        let [actual, expected] = self.0.each_mut().map(|node| node.process_frame(sender, &frame));
        flow.learn_reply_tuple(
            expected.0.as_ref().filter(|_| sender == 0 && flow.translation != Ipv6Translation::None),
        );
        assert_eq!((actual.0, self.0[0].sessions()), (expected.0, self.0[1].sessions()), "{frame:02x?}");
        actual.1
    }

    pub(super) fn exchange(&mut self, flow: &mut TestFlow, options: &PacketOptions) -> [bool; 2] {
        [0, 1].map(|sender| self.send(flow, sender, options))
    }
}

pub(super) fn new_flow(is_ipv4: bool, is_tcp: bool) -> TestFlow {
    TestFlow {
        is_ipv4,
        is_tcp,
        host_number: 2,
        client_port: 4_000,
        translation: Ipv6Translation::None,
        next_seq: [7, 9],
        reply_tuple: None,
    }
}

#[root_test]
fn one_way_flow_is_offloaded_until_its_first_reply() {
    let (mut twins, mut flow, plain) = (Twins::new(""), new_flow(true, false), PacketOptions::default());
    assert_eq!((0..20).position(|_| twins.send(&mut flow, 0, &plain)), Some(11));
    assert_eq!([(); 2].map(|()| twins.exchange(&mut flow, &plain)), [[true, false], [true, true]]);
}

/// The checksum is summed in blocks, one for each bit of the length.
#[root_test]
fn partial_checksum_is_completed_at_every_length() {
    let mut twins = Twins::new("");
    let mut flow = new_flow(true, false);
    (0..2).for_each(|_| _ = twins.exchange(&mut flow, &PacketOptions::default()));
    for payload_len in 1..=1_100 {
        let options = PacketOptions { payload_len, partial_checksum: true, ..PacketOptions::default() };
        assert!(twins.send(&mut flow, 0, &options), "{payload_len}");
    }
}

#[root_test]
fn only_well_formed_sack_options_are_offloaded() {
    let (mut twins, mut flow) = (Twins::new(""), new_flow(true, true));
    for (sender, flags) in [(0, 0x02), (1, 0x12), (0, 0x18 | 0x20)] {
        twins.send(&mut flow, sender, &PacketOptions { tcp_flags: Some(flags), ..PacketOptions::default() });
    }
    for (has_timestamps, blocks) in [(true, 1), (true, 3), (false, 1), (false, 4)] {
        for length in 0..40 {
            let mut options = PacketOptions {
                has_timestamps,
                extra_tcp_options: sack_option(blocks),
                ..PacketOptions::default()
            };
            let is_correct = std::mem::replace(&mut options.extra_tcp_options[3], length) == length;
            assert_eq!(twins.exchange(&mut flow, &options), [is_correct; 2]);
            assert_eq!(twins.exchange(&mut flow, &PacketOptions::default()), [true; 2]);
        }
    }
}

/// Covers the layouts that Linux writes, and every wrong length of the option.
#[root_test]
fn accurate_ecn_is_offloaded() {
    let (mut twins, mut flow) = (Twins::new(""), new_flow(true, true));
    for (sender, flags) in [(0, 0xc2), (1, 0x92), (0, 0x18 | 0x20)] {
        twins.send(&mut flow, sender, &PacketOptions { tcp_flags: Some(flags), ..PacketOptions::default() });
    }
    for variant in 0..=255u8 {
        let length = 2 + (variant & 3) * 3;
        let mut bytes = vec![172 + (variant >> 1 & 2), length];
        bytes.resize(length.into(), 0x77);
        let sack = if variant & 8 == 0 { Vec::new() } else { sack_option(1).split_off(2) };
        bytes.resize((bytes.len() + sack.len()).next_multiple_of(4) - sack.len(), 1);
        let mut options = PacketOptions {
            has_timestamps: variant & 16 != 0,
            has_ae_flag: variant & 32 != 0,
            tcp_flags: Some(0x10 | variant & 0xc0),
            extra_tcp_options: [bytes, sack].concat(),
            ..PacketOptions::default()
        };
        assert_eq!(twins.exchange(&mut flow, &options), [true; 2], "{variant:08b}");
        options.extra_tcp_options[1] = variant >> 4;
        twins.exchange(&mut flow, &options);
    }
}

/// Covers partial checksums of inner packets, every single-bit error in the headers, and truncation.
#[root_test]
fn tunnels_match_engine_only() {
    let static_nat =
        "[[static_nat]]\nname = \"s\"\nzone = \"b\"\ninside = \"10.1.0.2\"\noutside = \"10.2.0.5\"\n";
    let tunnels: [(u8, &[u8], usize); 6] = [
        (50, &[0, 0, 1, 0, 0, 0, 0, 1], 14),
        (47, &[0, 0, 8, 0], 14),
        (47, &[0x30, 0, 0x65, 0x58, 1, 2, 3, 4, 5, 6, 7, 8], 0),
        (17, &[8, 0, 0, 0, 0, 0, 7, 0], 0),
        (17, &[1, 0, 0x65, 0x58, 0, 0, 7, 0, 1, 2, 3, 0], 0),
        (17, &[], 14),
    ];
    for (is_ipv4, policy) in [(true, ""), (false, ""), (true, static_nat)] {
        let (mut twins, mut flow) = (Twins::new(policy), new_flow(is_ipv4, false));
        for ((protocol, header, inner_start), variant) in
            tunnels.into_iter().flat_map(|it| (0..8).map(move |variant| (it, variant)))
        {
            let inner = PacketOptions {
                partial_checksum: variant & 4 != 0,
                payload_len: 5,
                ..PacketOptions::default()
            };
            let payload =
                [header, &new_flow(variant & 1 == 0, variant & 2 == 0).build_frame(0, &inner)[inner_start..]]
                    .concat();
            let mut send = |payload: &[u8]| {
                let udp: &[u8] =
                    if protocol == 17 { &[9, 9, 0x12, 0xb5, 0, 8 + payload.len() as u8, 0, 0] } else { &[] };
                twins.send(
                    &mut flow,
                    0,
                    &PacketOptions {
                        raw_payload: Some((protocol, [udp, payload].concat())),
                        ..PacketOptions::default()
                    },
                )
            };
            for bit in 0..payload.len() * 8 {
                let mut damaged = payload.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                send(&damaged);
            }
            (0..payload.len()).for_each(|len| _ = send(&payload[..len]));
            assert_eq!(send(&payload), protocol == 50 || !inner.partial_checksum, "{payload:02x?} {policy}");
        }
    }
}

/// The outer checksum of these packets is complete, but only becomes correct with the inner one. Fails if the fast path
/// forwards such a packet unchanged, or if it leaves a correct one to the engine.
#[root_test]
fn inner_checksum_is_completed_behind_an_outer_one() {
    let vxlan = [8, 0, 0, 0, 0, 0, 7, 0];
    let geneve = [1, 0, 0x65, 0x58, 0, 0, 7, 0, 1, 2, 3, 0];
    for (is_ipv4, policy) in [(true, ""), (false, ""), (true, NAT_RULES)] {
        let (mut twins, mut flow) = (Twins::new(policy), new_flow(is_ipv4, false));
        (0..20).for_each(|_| _ = twins.send(&mut flow, 0, &PacketOptions::default()));
        for (header, inner_start) in [(&vxlan[..], 0), (&geneve, 0), (&[], 14)] {
            for variant in 0..4 {
                let [complete, partial] = [false, true].map(|partial_checksum| {
                    let inner =
                        PacketOptions { partial_checksum, payload_len: 700, ..PacketOptions::default() };
                    let mut inner_flow = new_flow(variant & 1 == 0, variant & 2 == 0);
                    [header, &inner_flow.build_frame(0, &inner)[inner_start..]].concat()
                });
                let options = PacketOptions { payload: complete.clone(), ..PacketOptions::default() };
                let mut frame = flow.build_frame(0, &options);
                let (expected, took_fastpath) = twins.0[0].process_frame(0, &frame);
                assert!(took_fastpath);
                frame.splice(frame.len() - complete.len().., partial);
                assert_eq!(twins.0[0].process_frame(0, &frame).0, expected, "{header:?} {variant}");
            }
        }
    }
}

#[root_test]
fn ingress_rule_selects_next_hop_of_its_direction() {
    let (mut twins, mut flow, plain) = (Twins::new(""), new_flow(true, false), PacketOptions::default());
    twins.exchange(&mut flow, &plain);
    let record = twins.0[0]
        .engine
        .shard_state
        .replica_reader()
        .session_record(tidegate_dataplane::table::SlotId(0), twins.0[0].now)
        .unwrap();
    let (mut routes, default) =
        (two_port_routes(record.origin.ingress_zones.map(Some), 1_500), "0.0.0.0/0".parse().unwrap());
    let rule = |table, ingress_port| RoutingRule {
        ingress_port,
        ..RoutingRule::match_all(default, RoutingAction::Lookup { table, suppress_prefix_len: None })
    };
    routes.set_routing_rules([rule(TableId(1), Some(PORTS[0])), rule(TableId::MAIN, None)]);
    for (prefix, gateway, is_related) in [
        ("10.2.0.0/16", "10.2.0.4", true),
        ("10.2.9.0/24", "10.2.0.5", false),
        ("10.2.0.2/32", "10.2.0.5", true),
    ] {
        let hop =
            NextHop { port: Some(PORTS[1]), gateway: Some(parse_address(gateway)), weight: 1, mtu: None };
        routes.route_in_table(TableId(1), prefix.parse().unwrap(), Route::Via(vec![hop]));
        twins
            .0
            .iter_mut()
            .for_each(|node| node.engine.shard_state.set_routes(Arc::new(routes.clone().build())));
        assert_eq!(
            [(); 2].map(|()| twins.exchange(&mut flow, &plain)),
            [[!is_related; 2], [true; 2]],
            "{prefix}"
        );
    }
}
