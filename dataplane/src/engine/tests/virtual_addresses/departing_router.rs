//! What the last advertisement of a router takes from the hosts.

use super::*;
use crate::packet::build::{Advertised, HostSettings};
use tidegate_rules::Nat64Prefix;

const ROUTER_ADVERTISEMENT: u8 = 134;
const SHARED_RESOLVER: &str = "fd01::53";
/// The shared resolver, the resolver of group 2 alone, and the NAT64 prefix.
const VALUES: [&str; 3] = [SHARED_RESOLVER, "fd01::2:53", "64:ff9b::"];

fn configure(node: &mut VirtualAddressLab, groups: &[(u8, PortId)]) {
    let router = |&(id, port): &(u8, PortId)| RouterAdvertConfig {
        group: GroupId(id),
        port,
        link_local_source: ip(&format!("fe80::{id}")),
        settings: HostSettings {
            nat64_prefixes: Advertised { current: vec![Nat64Prefix::WELL_KNOWN], withdrawn: Vec::new() },
            resolvers: Advertised {
                current: [SHARED_RESOLVER, &format!("fd01::{id}:53")].map(|it| it.parse().unwrap()).to_vec(),
                withdrawn: Vec::new(),
            },
            ..Default::default()
        },
    };
    let router_adverts: Vec<_> = groups.iter().map(router).collect();
    let addresses = router_adverts.iter().map(|it| VirtualAddress {
        group: it.group,
        port: it.port,
        address: it.link_local_source,
    });
    let addresses = VirtualAddresses { addresses: addresses.collect(), router_adverts, ..Default::default() };
    node.lab.engine.forwarder.set_virtual_addresses(&mut node.lab.engine.shard_state, Arc::new(addresses));
}

/// Lets group 2 depart from a node where it is active. Group 1 is active on the peer. Returns which of `VALUES` its last advertisement withdraws.
fn withdrawn_by(other_port: PortId, depart: impl FnOnce(&mut VirtualAddressLab)) -> [bool; 3] {
    let mut node = VirtualAddressLab::new();
    configure(&mut node, &[(1, other_port), (2, OUT)]);
    node.active_groups.activate(GroupId(2), 1);
    node.active_groups.set_active_peer(GroupId(1), Some(2));
    node.collect_announcements(5_000);
    depart(&mut node);
    let mut adverts = node.collect_announcements(100);
    // As the standby of group 1, the node also probes its port.
    adverts.retain(|(_, _, frame)| frame.get(54) == Some(&ROUTER_ADVERTISEMENT));
    let [(_, OUT, frame)] = &adverts[..] else { panic!("expected one advertisement: {adverts:?}") };
    assert_eq!(frame[60..62], [0, 0], "the router's lifetime");
    VALUES.map(|value| {
        // The option has only the first 96 bits of a prefix.
        let bytes = &ip(value).0.to_be_bytes()[..if value.ends_with("::") { 12 } else { 16 }];
        frame.windows(bytes.len()).any(|it| it == bytes)
    })
}

// Fails if hosts lose a resolver or a prefix that another group still provides, or keep one that none does.
#[test]
fn only_the_last_router_withdraws_a_shared_value() {
    let (own_only, all) = ([false, true, false], [true; 3]);
    assert_eq!(withdrawn_by(OUT, |node| configure(node, &[(1, OUT)])), own_only);
    assert_eq!(withdrawn_by(OUT, |node| node.active_groups.retire(GroupId(2))), own_only);
    assert_eq!(withdrawn_by(OUT, |node| configure(node, &[])), all);
    assert_eq!(
        withdrawn_by(OUT, |node| [1, 2].into_iter().for_each(|id| node.active_groups.retire(GroupId(id)))),
        all
    );
    assert_eq!(withdrawn_by(IN, |node| configure(node, &[(1, IN)])), all);
}

// The failover thread and the worker learn of a removal in either order. Fails if hosts then keep a dead router.
#[test]
fn removed_group_is_withdrawn_once_although_it_was_deactivated_first() {
    let deactivate_and_remove = |node: &mut VirtualAddressLab| {
        node.active_groups.deactivate(GroupId(2));
        node.collect_announcements(10);
        configure(node, &[(1, OUT)]);
    };
    assert_eq!(withdrawn_by(OUT, deactivate_and_remove), [false, true, false]);

    let mut standby = VirtualAddressLab::new();
    configure(&mut standby, &[(1, OUT), (2, OUT)]);
    standby.active_groups.set_active_peer(GroupId(2), Some(2));
    deactivate_and_remove(&mut standby);
    assert_eq!(standby.collect_announcements(100), []);
}
